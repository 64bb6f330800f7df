//! An HTTP endpoint that serves the addresses of the name servers.
//!
//! Invariants:
//! - a response is used completely or not at all: one invalid address rejects it;
//! - its size, its number of addresses and its duration are limited, and an error names the limit.

use crate::{is_address, is_url, split};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

/// Maximum number of addresses in a response. Clients track for each broker which name servers know
/// it, and have capacity for the name servers of two responses.
pub const ADDRESSES_MAX: usize = 32;
/// Longest response, in bytes: enough for the longest names.
pub const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// Characters of an invalid response that an error shows.
const EXCERPT_CHARS: usize = 60;

/// An HTTP URL from which the addresses of the name servers are fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveryEndpoint {
    url: Uri,
    timeout: Duration,
}

impl DiscoveryEndpoint {
    /// Parses a URL. `timeout` limits each request.
    pub fn new(url: &str, timeout: Duration) -> Result<DiscoveryEndpoint, String> {
        let invalid = |reason: &str| Err(format!("{url:?} {reason}"));
        if !is_url(url) {
            return invalid("is not a URL, such as http://config.example/namesrv");
        }
        let Ok(uri) = url.trim().parse::<Uri>() else { return invalid("is not a valid URL") };
        match uri.scheme_str() {
            Some("http") => {}
            Some("https") => return invalid("needs TLS, which is not supported: use http://"),
            _ => return invalid("does not begin with http://"),
        }
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return invalid("has a user name, which is not supported");
        }
        Ok(DiscoveryEndpoint { url: uri, timeout })
    }

    /// Fetches the addresses of the name servers. The error says why there are none.
    pub async fn fetch_addresses(&self) -> Result<Vec<String>, String> {
        let response = tokio::time::timeout(self.timeout, self.http_get()).await;
        let response =
            response.map_err(|_| format!("no complete response within {:?}", self.timeout))??;
        // The response is often a file that somebody edits.
        let text = ringmq_text::decode(&response);
        parse_addresses(&text.map_err(|error| format!("in the response, {error}"))?)
    }

    async fn http_get(&self) -> Result<Bytes, String> {
        let host = self.url.host().unwrap_or_default();
        let port = self.url.port_u16().unwrap_or(80);
        let found = tokio::net::lookup_host(format!("{host}:{port}")).await;
        let found = found.map_err(|error| format!("cannot look up {host}: {error}"))?;
        let stream = connect(&found.collect::<Vec<_>>(), self.timeout).await?;
        let failed = |error: hyper::Error| format!("no HTTP response: {error}");
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
        let path = self.url.path_and_query().map_or("/", |path| path.as_str());
        let request = Request::get(path)
            .header(HOST, self.url.authority().map_or("", |authority| authority.as_str()))
            .header(USER_AGENT, concat!("ringmq/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, "text/plain, */*")
            .header(CONNECTION, "close")
            .body(String::new())
            .map_err(|error| format!("the request failed: {error}"))?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(failed)?;
            check_status(&response)?;
            read_body(response.into_body()).await
        };
        let driver = async {
            // A connection error is also reported by the request.
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            response = exchange => response,
            never = driver => never,
        }
    }
}

impl fmt::Display for DiscoveryEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(f)
    }
}

/// Connects to the first address that accepts. Each gets a share of the timeout, so that an
/// unresponsive one leaves time for the others.
async fn connect(addresses: &[SocketAddr], timeout: Duration) -> Result<TcpStream, String> {
    let part = timeout / u32::try_from(addresses.len() + 1).unwrap_or(u32::MAX);
    let mut reason = "the name has no address".to_owned();
    for address in addresses {
        reason = match tokio::time::timeout(part, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => format!("{address}: {error}"),
            Err(_) => format!("{address} did not respond within {part:?}"),
        };
    }
    Err(format!("cannot connect: {reason}"))
}

fn check_status(response: &Response<Incoming>) -> Result<(), String> {
    let status = response.status();
    if status.is_redirection() {
        let target = response.headers().get(LOCATION);
        let target = target.map(|to| String::from_utf8_lossy(to.as_bytes()).into_owned());
        let target = target.map_or_else(String::new, |to| format!(" to {}", quoted_excerpt(&to)));
        return Err(format!(
            "it returned {status} and redirects{target}; redirects are not followed, so set the \
             URL that has the addresses"
        ));
    }
    if status != StatusCode::OK {
        return Err(format!("it returned {status}"));
    }
    Ok(())
}

async fn read_body(body: Incoming) -> Result<Bytes, String> {
    match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(format!("the response is longer than {RESPONSE_BYTES_MAX} bytes"))
        }
        Err(error) => Err(format!("the response is truncated: {error}")),
    }
}

fn parse_addresses(text: &str) -> Result<Vec<String>, String> {
    let mut addresses: Vec<String> = Vec::new();
    for address in split(text) {
        if !is_address(address) {
            let address = quoted_excerpt(address);
            return Err(format!("the response has {address} where host:port is expected"));
        }
        if !addresses.iter().any(|known| known == address) {
            addresses.push(address.to_owned());
        }
    }
    match addresses.len() {
        0 => Err("the response is empty".to_owned()),
        1..=ADDRESSES_MAX => Ok(addresses),
        count => {
            Err(format!("the response has {count} addresses; at most {ADDRESSES_MAX} are used"))
        }
    }
}

/// The beginning of an untrusted text, quoted.
fn quoted_excerpt(text: &str) -> String {
    match text.char_indices().nth(EXCERPT_CHARS) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Fetches addresses from a local server that sends this raw HTTP response.
    async fn fetch_from(response: &str) -> Result<Vec<String>, String> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/ns?a=b", listener.local_addr().unwrap());
        let serving = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                stream.read_buf(&mut request).await.unwrap();
            }
            assert!(request.starts_with(b"GET /ns?a=b HTTP/1.1\r\n"));
            // The client may close the connection before it has read all.
            let _ = stream.write_all(response.as_bytes()).await;
        };
        let endpoint = DiscoveryEndpoint::new(&url, TIMEOUT).unwrap();
        tokio::join!(endpoint.fetch_addresses(), serving).0
    }

    fn http_response(status: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn any_response_but_an_address_list_is_rejected_with_the_reason() {
        let found = fetch_from(&http_response("200 OK", "a:1; [::1]:2;a:1\r\n")).await;
        assert_eq!(found.unwrap(), ["a:1", "[::1]:2"]);
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\na:\r\n1\r\n1\r\n0\r\n\r\n";
        assert_eq!(fetch_from(chunked).await.unwrap(), ["a:1"]);
        let unframed = "HTTP/1.0 200 OK\r\n\r\na:1";
        assert_eq!(fetch_from(unframed).await.unwrap(), ["a:1"]);
        let many = |count: usize| (0..count).map(|n| format!("a:{n};")).collect::<String>();
        assert_eq!(
            fetch_from(&http_response("200 OK", &many(ADDRESSES_MAX))).await.unwrap().len(),
            32
        );
        let moved = "HTTP/1.1 302 Found\r\nLocation: http://b/\r\nContent-Length: 0\r\n\r\n";
        for (response, reason) in [
            (http_response("200 OK", " \n"), "the response is empty"),
            (http_response("204 No Content", ""), "204 No Content"),
            (http_response("503 Service Unavailable", "a:1"), "503 Service Unavailable"),
            (
                http_response("200 OK", "<html>\n<p>Sorry</p>"),
                "\"<html>\" where host:port is expected",
            ),
            (http_response("200 OK", &many(33)), "33 addresses; at most 32"),
            (http_response("200 OK", &"a:1;".repeat(5000)), "longer than 16384 bytes"),
            (moved.to_owned(), "redirects to \"http://b/\"; redirects are not followed"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\na:1".to_owned(), "is truncated"),
            ("hello".to_owned(), "no HTTP response"),
            (String::new(), "no HTTP response"),
        ] {
            let error = fetch_from(&response).await.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[tokio::test]
    async fn an_unresponsive_web_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let error = DiscoveryEndpoint::new(&url, Duration::from_millis(20))
            .unwrap()
            .fetch_addresses()
            .await;
        assert_eq!(error.unwrap_err(), "no complete response within 20ms");
        let closed = listener.local_addr().unwrap();
        drop(listener);
        let error =
            DiscoveryEndpoint::new(&url, TIMEOUT).unwrap().fetch_addresses().await.unwrap_err();
        assert!(error.contains("cannot connect"), "{error}");
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = other.local_addr().unwrap();
        let stream = connect(&[closed, open], TIMEOUT).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
    }

    #[test]
    fn unusable_urls_are_rejected() {
        for (url, reason) in [
            ("https://a/b", "TLS"),
            ("ftp://a/b", "http://"),
            ("a:1", "not a URL"),
            ("http://", "not a valid URL"),
            ("http://me:secret@a/", "user name"),
        ] {
            let error = DiscoveryEndpoint::new(url, TIMEOUT).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        let endpoint = DiscoveryEndpoint::new(" http://[::1]:8/x", TIMEOUT).unwrap();
        assert_eq!(endpoint.to_string(), "http://[::1]:8/x");
    }
}
