//! A minimal client of RocketMQ's gRPC protocol that sends and receives raw protobuf fields. It
//! shares no code with the gateway, so that a mistake cannot hide in both.

use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ringmq_test_kit::WAIT_TIMEOUT;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

/// An encoded protobuf message, built and read by field number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtoMessage(Vec<u8>);

impl ProtoMessage {
    /// An empty message.
    pub fn new() -> ProtoMessage {
        ProtoMessage::default()
    }

    /// Adds a varint field.
    pub fn with_varint(mut self, field: u8, value: u64) -> ProtoMessage {
        for mut value in [u64::from(field) << 3, value] {
            while value > 0x7f {
                self.0.push(value as u8 | 0x80);
                value >>= 7;
            }
            self.0.push(value as u8);
        }
        self
    }

    /// Adds a string or bytes field of at most 2 MiB.
    pub fn with_bytes(mut self, field: u8, value: impl AsRef<[u8]>) -> ProtoMessage {
        let value = value.as_ref();
        let low = |bits: usize| (bits & 0x7f) as u8 | 0x80;
        let key = usize::from(field) << 3 | 2;
        self.0.extend([low(key), (key >> 7) as u8, low(value.len()), low(value.len() >> 7)]);
        self.0.push((value.len() >> 14) as u8);
        self.0.extend_from_slice(value);
        self
    }

    /// Adds a nested message.
    pub fn with_nested(self, field: u8, value: &ProtoMessage) -> ProtoMessage {
        self.with_bytes(field, &value.0)
    }

    /// Adds a `Resource` message with the name of a topic or group.
    pub fn with_resource(self, field: u8, name: &str) -> ProtoMessage {
        self.with_nested(field, &ProtoMessage::new().with_bytes(2, name))
    }

    /// The values of a field, each as its varint or length, and its bytes.
    fn values(&self, field: u8) -> Vec<(u64, &[u8])> {
        let mut rest = &*self.0;
        let mut found = Vec::new();
        while !rest.is_empty() {
            let key = read_varint(&mut rest);
            let number = read_varint(&mut rest);
            let bytes = if key & 7 == 2 { number as usize } else { 0 };
            let (value, others) = rest.split_at(bytes);
            rest = others;
            if key >> 3 == u64::from(field) {
                found.push((number, value));
            }
        }
        found
    }

    /// The value of a varint field; 0 if it is absent.
    pub fn number_at(&self, field: u8) -> u64 {
        self.values(field).first().map_or(0, |(number, _)| *number)
    }

    /// The value of a string field; empty if it is absent.
    pub fn text_at(&self, field: u8) -> String {
        let text = self.values(field).first().map_or(&[][..], |(_, bytes)| bytes);
        String::from_utf8_lossy(text).into_owned()
    }

    /// The messages of a repeated field.
    pub fn repeated_at(&self, field: u8) -> Vec<ProtoMessage> {
        self.values(field).into_iter().map(|(_, bytes)| ProtoMessage(bytes.to_vec())).collect()
    }

    /// The nested message in a field; empty if it is absent.
    pub fn nested_at(&self, field: u8) -> ProtoMessage {
        ProtoMessage(self.values(field).first().map_or(&[][..], |(_, bytes)| bytes).to_vec())
    }

    /// The code in a response's status.
    pub fn status_code(&self) -> u64 {
        self.nested_at(1).number_at(1)
    }

    /// The text in a response's status.
    pub fn status_message(&self) -> String {
        self.nested_at(1).text_at(2)
    }
}

/// The request of `SendMessage` for one normal message.
pub fn send_request(topic: &str, body: &[u8]) -> ProtoMessage {
    send_request_with(topic, &ProtoMessage::new().with_bytes(3, "id").with_varint(6, 1), body)
}

/// The request of `SendMessage` for one message with these system properties.
pub fn send_request_with(topic: &str, system: &ProtoMessage, body: &[u8]) -> ProtoMessage {
    let message = ProtoMessage::new().with_resource(1, topic).with_nested(3, system);
    ProtoMessage::new().with_nested(1, &message.with_bytes(4, body))
}

/// A simple consumer's request of `ReceiveMessage`, for at most `max` messages.
pub fn receive_request(
    group: &str,
    topic: &str,
    max: u64,
    invisible_s: u64,
    wait_s: u64,
) -> ProtoMessage {
    let seconds = |seconds| ProtoMessage::new().with_varint(1, seconds);
    let queue = ProtoMessage::new().with_resource(1, topic);
    let request = ProtoMessage::new().with_resource(1, group).with_nested(2, &queue);
    request
        .with_varint(4, max)
        .with_nested(5, &seconds(invisible_s))
        .with_nested(7, &seconds(wait_s))
}

fn read_varint(rest: &mut &[u8]) -> u64 {
    let bytes = rest.iter().position(|byte| byte & 0x80 == 0).expect("a whole number") + 1;
    let (number, others) = rest.split_at(bytes);
    *rest = others;
    number.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f))
}

/// An HTTP body of one data frame.
#[derive(Debug)]
struct SingleFrameBody(Option<Bytes>);

impl Body for SingleFrameBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|data| Ok(Frame::data(data))))
    }
}

/// A blocking gRPC connection to the gateway.
#[derive(Debug)]
pub struct GrpcTestClient {
    runtime: Runtime,
    sender: SendRequest<SingleFrameBody>,
    client_id: &'static str,
    /// Further headers of each request.
    pub headers: Vec<(&'static str, String)>,
}

impl GrpcTestClient {
    /// Connects as the client with this id, without TLS.
    pub fn connect(address: &str, client_id: &'static str) -> GrpcTestClient {
        GrpcTestClient::try_connect(address.parse().expect("an address"), client_id)
            .expect("it speaks HTTP/2")
    }

    /// Like `connect`, but returns `None` if the gateway is offline.
    pub fn try_connect(address: SocketAddr, client_id: &'static str) -> Option<GrpcTestClient> {
        let runtime = Runtime::new().expect("a runtime");
        let sender = runtime.block_on(async {
            let stream = TcpStream::connect(address).await.ok()?;
            let (sender, connection) =
                handshake(TokioExecutor::new(), TokioIo::new(stream)).await.ok()?;
            tokio::spawn(connection);
            Some(sender)
        })?;
        Some(GrpcTestClient { runtime, sender, client_id, headers: Vec::new() })
    }

    fn build_request(
        &self,
        method: &str,
        request: &ProtoMessage,
    ) -> hyper::Request<SingleFrameBody> {
        let length = (request.0.len() as u32).to_be_bytes();
        let data = [&[0], &length[..], &request.0].concat();
        let request = hyper::Request::post(format!(
            "http://gateway/apache.rocketmq.v2.MessagingService/{method}"
        ));
        let request = request.header("content-type", "application/grpc");
        let request = request.header("te", "trailers").header("x-mq-client-id", self.client_id);
        let request =
            self.headers.iter().fold(request, |all, (name, value)| all.header(*name, value));
        request.body(SingleFrameBody(Some(data.into()))).expect("a request")
    }

    /// Calls a method. Returns all messages of the response, or the gRPC error status.
    pub fn call(
        &mut self,
        method: &str,
        request: &ProtoMessage,
    ) -> Result<Vec<ProtoMessage>, String> {
        self.try_call(method, request, WAIT_TIMEOUT).expect("a whole answer in time")
    }

    /// Like `call`, within `time_limit`. `None`: the connection failed, or the call timed out.
    pub fn try_call(
        &mut self,
        method: &str,
        request: &ProtoMessage,
        time_limit: Duration,
    ) -> Option<Result<Vec<ProtoMessage>, String>> {
        let sending = self.sender.send_request(self.build_request(method, request));
        self.runtime.block_on(async {
            timeout(time_limit, async { read_response(sending.await.ok()?).await }).await.ok()?
        })
    }

    /// Calls a method, and cancels the call when the response headers arrive.
    pub fn call_and_cancel(&mut self, method: &str, request: &ProtoMessage) {
        let sending = self.sender.send_request(self.build_request(method, request));
        drop(self.runtime.block_on(sending).expect("it answers"));
    }

    /// Like `call`, for a response of exactly one message.
    pub fn call_unary(&mut self, method: &str, request: &ProtoMessage) -> ProtoMessage {
        let mut response = self.call(method, request).expect("an answer");
        assert_eq!(response.len(), 1, "{response:?}");
        response.remove(0)
    }

    /// Asks for the route of a topic.
    pub fn query_route(&mut self, topic: &str) -> ProtoMessage {
        self.call_unary("QueryRoute", &ProtoMessage::new().with_resource(1, topic))
    }
}

async fn read_response(
    response: hyper::Response<Incoming>,
) -> Option<Result<Vec<ProtoMessage>, String>> {
    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    let mut trailers = head.headers;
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
    let mut rest = &*bytes;
    let mut messages = Vec::new();
    while let Some((prefix, others)) = rest.split_first_chunk::<5>() {
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        messages.push(ProtoMessage(others[..length].to_vec()));
        rest = &others[length..];
    }
    Some(Ok(messages))
}
