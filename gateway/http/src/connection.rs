//! HTTP/1.1 connections, with or without TLS.
//!
//! Invariants:
//! - a body is read only after its sender, URL and declared length have passed;
//! - a gateway that stops responds to the requests that it has begun.

use crate::access::{Caller, refuse_web_pages};
use crate::operation::{OPENAPI_PATH, Operation};
use crate::problem::{Problem, Result};
use crate::timeouts::{Phase, TimedStream};
use crate::{receive, send};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringmq_gateway_base::socket::{self, Stream, Visitor};
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_gateway_base::{Base, Config, tls};
use std::convert::Infallible;
use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

const OPENAPI: &str = include_str!("../openapi.json");
/// Of the request line and the headers.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// For this many bytes of a body, a client gets one second beyond `http_api_read_timeout`.
const BODY_BYTES_PER_SECOND_MIN: usize = 16 << 10;

/// The HTTP API of a gateway.
#[derive(Clone)]
pub struct HttpApi {
    base: Arc<Base>,
    /// Has a receiver for each connection that may owe a response.
    serving: watch::Sender<()>,
}

struct Connection {
    base: Arc<Base>,
    visitor: Visitor,
    phase: Mutex<Phase>,
    caller: tokio::sync::Mutex<Option<Caller>>,
}

impl HttpApi {
    /// Makes one without connections.
    pub fn new(base: Arc<Base>) -> HttpApi {
        HttpApi { base, serving: watch::Sender::new(()) }
    }

    /// Serves a connection until it ends.
    pub fn serve(self, stream: TcpStream) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let HttpApi { base, serving } = self;
            let limit = base.config.http_api_read_timeout;
            let opened = socket::open((&base.tls, tls::HTTP), (stream, false), limit).await?;
            let Some((mut stream, visitor)) = opened else { return Ok(()) };
            let serving = serving.subscribe();
            let connection = Connection {
                base,
                visitor,
                phase: Mutex::new(Phase::Idle),
                caller: Default::default(),
            };
            let served = connection.serve(&mut stream).await;
            // hyper has responded to a request that it cannot parse.
            served.or_else(|error| if error.is_parse() { Ok(()) } else { Err(error) }).map_err(
                |error| {
                    io::Error::other(
                        error.source().map_or_else(|| error.to_string(), ToString::to_string),
                    )
                },
            )?;
            drop(serving);
            // Closing with unread input resets the connection, and a client that is still sending its
            // body would never see why it was refused.
            let _ = timeout(limit, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
            Ok(())
        })
    }

    /// Waits at most `limit` for the last responses of a gateway that stops.
    pub async fn close(&self, limit: Duration) {
        let _ = timeout(limit, self.serving.closed()).await;
    }
}

impl Connection {
    async fn serve(self, stream: &mut Stream) -> hyper::Result<()> {
        let config = &self.base.config;
        let stream = TokioIo::new(TimedStream::new(stream, config, &self.phase));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(config.idle_timeout)
            .max_header_size(HEAD_BYTES_MAX)
            .serve_connection(stream, service_fn(|request| self.respond(request)));
        let mut served = pin!(served);
        tokio::select! {
            ended = &mut served => return ended,
            () = self.base.stops() => {}
        }
        served.as_mut().graceful_shutdown();
        served.await
    }

    fn enter(&self, phase: Phase) {
        *self.phase.lock().expect("nothing panics with it locked") = phase;
    }

    fn respond(
        &self,
        request: Request<Incoming>,
    ) -> BoxFuture<'_, std::result::Result<Response<String>, Infallible>> {
        self.enter(Phase::Serving);
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let response = self.handle(&head, &mut body).await.unwrap_or_else(|problem| {
                let mut response = problem.into_response();
                if !body.is_end_stream() {
                    // hyper would close it without notice, and the client's next request would fail.
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            });
            self.enter(Phase::Idle);
            Ok(response)
        })
    }

    async fn handle(&self, head: &Parts, body: &mut Incoming) -> Result<Response<String>> {
        let base = &*self.base;
        if head.method == Method::GET && head.uri.path() == OPENAPI_PATH {
            return Ok(ok(OPENAPI.to_owned()));
        }
        refuse_web_pages(&base.config, &head.headers)?;
        let mut last = self.caller.lock().await;
        let caller = Caller::authenticate(base, &self.visitor, &head.headers, last.take()).await?;
        let caller = last.insert(caller);
        let operation = Operation::parse(&head.method, &head.uri)?;
        let body = read_body(body, &operation, &base.config).await?;
        // An upload can take minutes.
        caller.check()?;
        let is_large = body.len() > LARGE_BYTES;
        base.figures.stalls.aside(is_large, pin!(run(base, caller, operation, body))).await
    }
}

async fn run(
    base: &Base,
    caller: &mut Caller,
    operation: Operation,
    body: Vec<u8>,
) -> Result<Response<String>> {
    let producer = &caller.agent.producer;
    match operation {
        Operation::Send(options) => send::one(producer, options.message(body)).await.map(ok),
        Operation::SendBatch(options) => {
            send::batch(producer, options.batch(&body)?, base.config.send_timeout).await.map(ok)
        }
        // Boxed, because every send would otherwise copy its size.
        Operation::Receive(receive) => Box::pin(receive.run(base, caller)).await.map(ok),
        Operation::Settle { group, settlement } => {
            let handles = receive::read_handles(&body)?;
            settlement.run(&base.group(&caller.agent, &group), &handles).await?;
            let mut response = Response::default();
            *response.status_mut() = StatusCode::NO_CONTENT;
            Ok(response)
        }
    }
}

fn ok(json: String) -> Response<String> {
    let mut response = Response::new(json);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

async fn read_body(body: &mut Incoming, operation: &Operation, config: &Config) -> Result<Vec<u8>> {
    let (bytes_max, advice) = operation.body_limit(config);
    let begun = Instant::now();
    let mut bytes = Vec::new();
    loop {
        if body.size_hint().lower().saturating_add(bytes.len() as u64) > bytes_max as u64 {
            let detail = format!("the body has more than {bytes_max} bytes: {advice}");
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        if body.is_end_stream() {
            return Ok(bytes);
        }
        let limit = config.http_api_read_timeout;
        let earned = Duration::from_secs((bytes.len() / BODY_BYTES_PER_SECOND_MIN) as u64);
        let frame = timeout_at(Instant::now().min(begun + earned) + limit, body.frame()).await.map_err(|_| {
            let detail = format!("the body paused for {limit:?} (http_api_read_timeout), or is slower than {BODY_BYTES_PER_SECOND_MIN} bytes per second");
            Problem::new(StatusCode::REQUEST_TIMEOUT, detail)
        })?;
        let Some(frame) = frame.transpose().map_err(Problem::bad_request)? else {
            return Ok(bytes);
        };
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
}
