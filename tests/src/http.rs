//! A client of the HTTP API on one connection. It shares no code with the gateway.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::{PATIENCE, Process};
use crate::signatures::base64;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A connection.
#[derive(Debug)]
pub struct Http {
    stream: BufReader<TcpStream>,
    /// Of each request.
    pub headers: BTreeMap<&'static str, String>,
}

/// What came back.
#[derive(Debug)]
pub struct HttpResponse {
    /// Its status code.
    pub status: u16,
    /// Its status line and headers, in lower case.
    pub head: String,
    /// Its body; null if it has none.
    pub json: Value,
}

impl Http {
    /// Connects without TLS.
    pub fn connect(gateway: &Process) -> Http {
        let address = gateway.value("http_api").parse().expect("an address");
        Http::try_connect(address, PATIENCE).expect("it listens")
    }

    /// The same with a gateway that may be offline. `limit` applies to each read and write.
    pub fn try_connect(address: SocketAddr, limit: Duration) -> Option<Http> {
        let stream = TcpStream::connect_timeout(&address, limit).ok()?;
        stream.set_read_timeout(Some(limit)).and(stream.set_write_timeout(Some(limit))).ok()?;
        Some(Http {
            stream: BufReader::new(stream),
            headers: [("Host", address.to_string())].into(),
        })
    }

    /// Sends these credentials with each request.
    pub fn user(mut self, name: &str, password: &str) -> Http {
        let encoded = base64(format!("{name}:{password}").as_bytes());
        self.headers.insert("Authorization", format!("Basic {encoded}"));
        self
    }

    /// Posts to a path below `/v1/`.
    pub fn post(&mut self, path: &str, body: impl AsRef<[u8]>) -> HttpResponse {
        self.begin(path, body).and_then(|()| self.read()).expect("a response")
    }

    /// The same without waiting for the response. `None`: the connection has failed.
    pub fn begin(&mut self, path: &str, body: impl AsRef<[u8]>) -> Option<()> {
        let body = body.as_ref();
        let mut head = format!("POST /v1/{path} HTTP/1.1\r\nContent-Length: {}\r\n", body.len());
        head.extend(self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
        self.write([head.as_bytes(), b"\r\n", body].concat())
    }

    /// Sends any bytes.
    pub fn write(&mut self, bytes: impl AsRef<[u8]>) -> Option<()> {
        self.stream.get_mut().write_all(bytes.as_ref()).ok()
    }

    /// `None`: the connection has ended, or the time is over.
    pub fn read(&mut self) -> Option<HttpResponse> {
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
pub fn handles(messages: &[Value]) -> String {
    let handles: Vec<_> = messages.iter().map(|message| &message["receipt_handle"]).collect();
    json!({ "receipt_handles": handles }).to_string()
}
