//! A client of RocketMQ's gRPC protocol with nothing in it: fields out, fields in. It shares no code
//! with the gateway, so that a mistake cannot hide in both.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::server::PATIENCE;
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// A message of protobuf.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fields(Vec<u8>);

impl Fields {
    /// No fields.
    pub fn new() -> Fields {
        Fields::default()
    }

    /// Adds a number.
    pub fn number(mut self, field: u8, value: u64) -> Fields {
        for mut value in [u64::from(field) << 3, value] {
            while value > 0x7f {
                self.0.push(value as u8 | 0x80);
                value >>= 7;
            }
            self.0.push(value as u8);
        }
        self
    }

    /// Adds a text or bytes of at most 2 MiB.
    pub fn text(mut self, field: u8, value: impl AsRef<[u8]>) -> Fields {
        let (value, low) = (value.as_ref(), |bits: usize| (bits & 0x7f) as u8 | 0x80);
        let key = usize::from(field) << 3 | 2;
        self.0.extend([low(key), (key >> 7) as u8, low(value.len()), low(value.len() >> 7)]);
        self.0.push((value.len() >> 14) as u8);
        self.0.extend_from_slice(value);
        self
    }

    /// Adds a message.
    pub fn part(self, field: u8, value: &Fields) -> Fields {
        self.text(field, &value.0)
    }

    /// Adds a name, as topics and groups have it.
    pub fn name(self, field: u8, name: &str) -> Fields {
        self.part(field, &Fields::new().text(2, name))
    }

    /// The values of a field, each as a number with its bytes.
    fn values(&self, wanted: u8) -> Vec<(u64, &[u8])> {
        let (mut rest, mut found) = (&*self.0, Vec::new());
        while !rest.is_empty() {
            let key = varint(&mut rest);
            let number = varint(&mut rest);
            let bytes = if key & 7 == 2 { number as usize } else { 0 };
            let (value, others) = rest.split_at(bytes);
            rest = others;
            if key >> 3 == u64::from(wanted) {
                found.push((number, value));
            }
        }
        found
    }

    /// A number, 0 if there is none.
    pub fn get_number(&self, field: u8) -> u64 {
        self.values(field).first().map_or(0, |(number, _)| *number)
    }

    /// A text.
    pub fn get_text(&self, field: u8) -> String {
        let text = self.values(field).first().map_or(&[][..], |(_, bytes)| bytes);
        String::from_utf8_lossy(text).into_owned()
    }

    /// The messages of a repeated field.
    pub fn get_parts(&self, field: u8) -> Vec<Fields> {
        self.values(field).into_iter().map(|(_, bytes)| Fields(bytes.to_vec())).collect()
    }

    /// A message.
    pub fn get_part(&self, field: u8) -> Fields {
        Fields(self.values(field).first().map_or(&[][..], |(_, bytes)| bytes).to_vec())
    }
}

fn varint(rest: &mut &[u8]) -> u64 {
    let bytes = rest.iter().position(|byte| byte & 0x80 == 0).expect("a whole number") + 1;
    let (number, others) = rest.split_at(bytes);
    *rest = others;
    number.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f))
}

/// One piece of data.
#[derive(Debug)]
struct Once(Option<Bytes>);

impl Body for Once {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|data| Ok(Frame::data(data))))
    }
}

/// A connection.
#[derive(Debug)]
pub struct Grpc {
    runtime: Runtime,
    sender: SendRequest<Once>,
    client: &'static str,
    /// Further headers of each request.
    pub headers: Vec<(&'static str, String)>,
}

impl Grpc {
    /// Connects as the client with this id, without TLS.
    pub fn connect(address: &str, client: &'static str) -> Grpc {
        Grpc::try_connect(address.parse().expect("an address"), client).expect("it speaks HTTP/2")
    }

    /// The same with a gateway that may be offline.
    pub fn try_connect(address: SocketAddr, client: &'static str) -> Option<Grpc> {
        let runtime = Runtime::new().expect("a runtime");
        let sender = runtime.block_on(async {
            let stream = TcpStream::connect(address).await.ok()?;
            let (sender, connection) =
                handshake(TokioExecutor::new(), TokioIo::new(stream)).await.ok()?;
            tokio::spawn(connection);
            Some(sender)
        })?;
        Some(Grpc { runtime, sender, client, headers: Vec::new() })
    }

    fn request(&self, method: &str, request: &Fields) -> hyper::Request<Once> {
        let length = (request.0.len() as u32).to_be_bytes();
        let data = [&[0], &length[..], &request.0].concat();
        let request = hyper::Request::post(format!(
            "http://gateway/apache.rocketmq.v2.MessagingService/{method}"
        ));
        let request = request.header("content-type", "application/grpc");
        let request = request.header("te", "trailers").header("x-mq-client-id", self.client);
        let request =
            self.headers.iter().fold(request, |all, (name, value)| all.header(*name, value));
        request.body(Once(Some(data.into()))).expect("a request")
    }

    /// Asks, and returns all messages of the answer, or the status of gRPC that is an error.
    pub fn call(&mut self, method: &str, request: &Fields) -> Result<Vec<Fields>, String> {
        self.try_call(method, request, PATIENCE).expect("a whole answer in time")
    }

    /// The same within `limit`. `None`: the connection has failed, or the time is over.
    pub fn try_call(
        &mut self,
        method: &str,
        request: &Fields,
        limit: Duration,
    ) -> Option<Result<Vec<Fields>, String>> {
        let sending = self.sender.send_request(self.request(method, request));
        self.runtime.block_on(async {
            timeout(limit, async { read(sending.await.ok()?).await }).await.ok()?
        })
    }

    /// Asks, and gives the answer up when it begins.
    pub fn give_up(&mut self, method: &str, request: &Fields) {
        let sending = self.sender.send_request(self.request(method, request));
        drop(self.runtime.block_on(sending).expect("it answers"));
    }

    /// As `call`, for an answer of one message.
    pub fn ask(&mut self, method: &str, request: &Fields) -> Fields {
        let mut answer = self.call(method, request).expect("an answer");
        assert_eq!(answer.len(), 1, "{answer:?}");
        answer.remove(0)
    }
}

async fn read(answer: hyper::Response<Incoming>) -> Option<Result<Vec<Fields>, String>> {
    let (head, mut body) = answer.into_parts();
    let (mut bytes, mut trailers) = (Vec::new(), head.headers);
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame.ok()?.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => trailers.extend(frame.into_trailers().unwrap_or_default()),
        }
    }
    let status = trailers.get("grpc-status").map_or("none", |status| status.to_str().unwrap_or(""));
    if status != "0" {
        return Some(Err(status.to_owned()));
    }
    let (mut rest, mut messages) = (&*bytes, Vec::new());
    while let Some((prefix, others)) = rest.split_first_chunk::<5>() {
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        messages.push(Fields(others[..length].to_vec()));
        rest = &others[length..];
    }
    Some(Ok(messages))
}
