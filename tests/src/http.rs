//! A client of the HTTP API on one connection. It shares no code with the gateway.

use data_encoding::BASE64;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A blocking connection to the gateway's HTTP API.
#[derive(Debug)]
pub struct HttpTestClient {
    stream: BufReader<TcpStream>,
    /// Headers sent with each request.
    pub headers: BTreeMap<&'static str, String>,
}

/// A response of the HTTP API.
#[derive(Debug)]
pub struct HttpResponse {
    /// Its status code.
    pub status: u16,
    /// Its status line and headers, in lower case.
    pub head: String,
    /// Its body; null if it has none.
    pub json: Value,
}

impl HttpTestClient {
    /// Connects without TLS.
    pub fn connect(gateway: &ServerProcess) -> HttpTestClient {
        let address = gateway.address_of("http_api");
        HttpTestClient::try_connect(address, WAIT_TIMEOUT).expect("it listens")
    }

    /// Like `connect`, but returns `None` if the gateway is offline. `timeout` applies to each read
    /// and write.
    pub fn try_connect(address: SocketAddr, timeout: Duration) -> Option<HttpTestClient> {
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        stream.set_read_timeout(Some(timeout)).and(stream.set_write_timeout(Some(timeout))).ok()?;
        Some(HttpTestClient {
            stream: BufReader::new(stream),
            headers: [("Host", address.to_string())].into(),
        })
    }

    /// Sends these credentials with each request.
    pub fn with_credentials(mut self, name: &str, password: &str) -> HttpTestClient {
        let encoded = BASE64.encode(format!("{name}:{password}").as_bytes());
        self.headers.insert("Authorization", format!("Basic {encoded}"));
        self
    }

    /// Posts to a path below `/v1/`.
    pub fn post(&mut self, path: &str, body: impl AsRef<[u8]>) -> HttpResponse {
        self.send_post(path, body).and_then(|()| self.read_response()).expect("a response")
    }

    /// Posts without waiting for the response. `None`: the connection has failed.
    pub fn send_post(&mut self, path: &str, body: impl AsRef<[u8]>) -> Option<()> {
        let body = body.as_ref();
        self.write([self.head("POST", path, body.len()).as_bytes(), body].concat())
    }

    /// Gets a path below `/v1/`.
    pub fn get(&mut self, path: &str) -> HttpResponse {
        self.send_head("GET", path, 0).and_then(|()| self.read_response()).expect("a response")
    }

    /// Sends the head of a request whose body has this length.
    pub fn send_head(&mut self, method: &str, path: &str, body_bytes: usize) -> Option<()> {
        self.write(self.head(method, path, body_bytes))
    }

    fn head(&self, method: &str, path: &str, body_bytes: usize) -> String {
        let mut head = format!("{method} /v1/{path} HTTP/1.1\r\nContent-Length: {body_bytes}\r\n");
        head.extend(self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
        head + "\r\n"
    }

    /// Closes the sending side.
    pub fn shutdown_write(&mut self) {
        self.stream.get_ref().shutdown(std::net::Shutdown::Write).expect("it is open");
    }

    /// Sends raw bytes.
    pub fn write(&mut self, bytes: impl AsRef<[u8]>) -> Option<()> {
        self.stream.get_mut().write_all(bytes.as_ref()).ok()
    }

    /// Reads the next response. `None`: the connection was closed, or the read timed out.
    pub fn read_response(&mut self) -> Option<HttpResponse> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            self.stream.read_line(&mut head).ok().filter(|bytes| *bytes > 0)?;
        }
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a number"))];
        self.stream.read_exact(&mut body).ok()?;
        let json = if body.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&body).expect("JSON")
        };
        Some(HttpResponse { status: head[9..12].parse().expect("a status"), head, json })
    }
}

impl HttpResponse {
    /// The messages of a receive that has succeeded.
    pub fn messages(&self) -> &[Value] {
        self.json["messages"].as_array().unwrap_or_else(|| panic!("{self:?}"))
    }
}

/// The body that acknowledges, releases or extends these messages.
pub fn receipt_handles_body(messages: &[Value]) -> String {
    let handles: Vec<_> = messages.iter().map(|message| &message["receipt_handle"]).collect();
    json!({ "receipt_handles": handles }).to_string()
}
