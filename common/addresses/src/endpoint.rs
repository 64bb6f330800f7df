//! A web server that answers with the addresses of the name servers.
//!
//! Invariants:
//! - an answer counts only as a whole: one wrong address, and nothing of it is used;
//! - its size, its number of addresses and the time for it are limited, and a refusal names the
//!   limit.

use crate::{is_address, is_url, split};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, CONNECTION, HOST, LOCATION, USER_AGENT};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use ringmq_text::Text;
use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;
use tokio::net::TcpStream;

/// Most addresses in an answer. Clients note for each broker which name servers know it, and have
/// room for the name servers of two answers.
pub const ADDRESSES_MAX: usize = 32;
/// Longest answer, in bytes: enough for the longest names.
pub const ANSWER_BYTES_MAX: usize = 16 << 10;
/// Characters of a wrong answer that an error shows.
const SHOWN: usize = 60;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    url: Uri,
    limit: Duration,
}

impl Endpoint {
    /// Reads a URL. `limit` is the longest time for an answer.
    pub fn new(url: &str, limit: Duration) -> Result<Endpoint, String> {
        let wrong = |why: &str| Err(format!("{url:?} {why}"));
        if !is_url(url) {
            return wrong("is not a URL, such as http://config.example/namesrv");
        }
        let Ok(uri) = url.trim().parse::<Uri>() else { return wrong("is not a valid URL") };
        match uri.scheme_str() {
            Some("http") => {}
            Some("https") => return wrong("needs TLS, which is not supported: use http://"),
            _ => return wrong("does not begin with http://"),
        }
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            return wrong("has a user name, which is not supported");
        }
        Ok(Endpoint { url: uri, limit })
    }

    /// Asks for the addresses. The error says why there are none.
    pub async fn ask(&self) -> Result<Vec<String>, String> {
        let answer = tokio::time::timeout(self.limit, self.get()).await;
        let answer =
            answer.map_err(|_| format!("no complete response within {:?}", self.limit))??;
        // The response is often a file that somebody edits.
        let text = Text::decode(&answer).map_err(|error| format!("in the response, {error}"))?;
        read_answer(&text.lossy())
    }

    async fn get(&self) -> Result<Vec<u8>, String> {
        let host = self.url.host().unwrap_or_default();
        let port = self.url.port_u16().unwrap_or(80);
        let found = tokio::net::lookup_host(format!("{host}:{port}")).await;
        let found = found.map_err(|error| format!("cannot look up {host}: {error}"))?;
        let stream = connect(&found.collect::<Vec<_>>(), self.limit).await?;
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
        let answering = async {
            let response = sender.send_request(request).await.map_err(failed)?;
            refuse_other_status(&response)?;
            read_body(response.into_body()).await
        };
        let driving = async {
            // The request reports an error, too.
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            answer = answering => answer,
            never = driving => never,
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.url.fmt(f)
    }
}

/// Connects to the first address that answers. Each has a part of the limit, so that a silent one
/// leaves time for the others.
async fn connect(found: &[SocketAddr], limit: Duration) -> Result<TcpStream, String> {
    let part = limit / u32::try_from(found.len() + 1).unwrap_or(u32::MAX);
    let mut why = "the name has no address".to_owned();
    for at in found {
        why = match tokio::time::timeout(part, TcpStream::connect(at)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => format!("{at}: {error}"),
            Err(_) => format!("{at} did not respond within {part:?}"),
        };
    }
    Err(format!("cannot connect: {why}"))
}

fn refuse_other_status(response: &Response<Incoming>) -> Result<(), String> {
    let status = response.status();
    if status.is_redirection() {
        let target = response.headers().get(LOCATION);
        let target = target.map(|to| String::from_utf8_lossy(to.as_bytes()).into_owned());
        let target = target.map_or_else(String::new, |to| format!(" to {}", shown(&to)));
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

async fn read_body(mut body: Incoming) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(frame) =
        std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        let frame = frame.map_err(|error| format!("the response is truncated: {error}"))?;
        let Some(data) = frame.data_ref() else { continue };
        if bytes.len() + data.len() > ANSWER_BYTES_MAX {
            return Err(format!("the response is longer than {ANSWER_BYTES_MAX} bytes"));
        }
        bytes.extend_from_slice(data);
    }
    Ok(bytes)
}

fn read_answer(text: &str) -> Result<Vec<String>, String> {
    let mut addresses: Vec<String> = Vec::new();
    for address in split(text) {
        if !is_address(address) {
            let address = shown(address);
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

/// The beginning of a text from outside, quoted.
fn shown(text: &str) -> String {
    match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    const LIMIT: Duration = Duration::from_secs(60);

    /// What is made of this answer of a web server.
    async fn asked(answer: &str) -> Result<Vec<String>, String> {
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
            let _ = stream.write_all(answer.as_bytes()).await;
        };
        let endpoint = Endpoint::new(&url, LIMIT).unwrap();
        tokio::join!(endpoint.ask(), serving).0
    }

    fn page(status: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn an_answer_is_a_list_of_addresses_and_all_else_is_refused_with_the_reason() {
        let found = asked(&page("200 OK", "a:1; [::1]:2;a:1\r\n")).await;
        assert_eq!(found.unwrap(), ["a:1", "[::1]:2"]);
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\na:\r\n1\r\n1\r\n0\r\n\r\n";
        assert_eq!(asked(chunked).await.unwrap(), ["a:1"]);
        let unframed = "HTTP/1.0 200 OK\r\n\r\na:1";
        assert_eq!(asked(unframed).await.unwrap(), ["a:1"]);
        let many = |count: usize| (0..count).map(|n| format!("a:{n};")).collect::<String>();
        assert_eq!(asked(&page("200 OK", &many(ADDRESSES_MAX))).await.unwrap().len(), 32);
        let moved = "HTTP/1.1 302 Found\r\nLocation: http://b/\r\nContent-Length: 0\r\n\r\n";
        for (answer, reason) in [
            (page("200 OK", " \n"), "the response is empty"),
            (page("204 No Content", ""), "204 No Content"),
            (page("503 Service Unavailable", "a:1"), "503 Service Unavailable"),
            (page("200 OK", "<html>\n<p>Sorry</p>"), "\"<html>\" where host:port is expected"),
            (page("200 OK", &many(33)), "33 addresses; at most 32"),
            (page("200 OK", &"a:1;".repeat(5000)), "longer than 16384 bytes"),
            (moved.to_owned(), "redirects to \"http://b/\"; redirects are not followed"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\na:1".to_owned(), "is truncated"),
            ("hello".to_owned(), "no HTTP response"),
            (String::new(), "no HTTP response"),
        ] {
            let error = asked(&answer).await.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[tokio::test]
    async fn a_silent_web_server_is_left_in_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let error = Endpoint::new(&url, Duration::from_millis(20)).unwrap().ask().await;
        assert_eq!(error.unwrap_err(), "no complete response within 20ms");
        let closed = listener.local_addr().unwrap();
        drop(listener);
        let error = Endpoint::new(&url, LIMIT).unwrap().ask().await.unwrap_err();
        assert!(error.contains("cannot connect"), "{error}");
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = other.local_addr().unwrap();
        let stream = connect(&[closed, open], LIMIT).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
    }

    #[test]
    fn urls_that_cannot_work_are_refused() {
        for (url, reason) in [
            ("https://a/b", "TLS"),
            ("ftp://a/b", "http://"),
            ("a:1", "not a URL"),
            ("http://", "not a valid URL"),
            ("http://me:secret@a/", "user name"),
        ] {
            let error = Endpoint::new(url, LIMIT).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        let endpoint = Endpoint::new(" http://[::1]:8/x", LIMIT).unwrap();
        assert_eq!(endpoint.to_string(), "http://[::1]:8/x");
    }
}
