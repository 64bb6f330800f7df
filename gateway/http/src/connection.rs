//! HTTP/1.1 connections, with or without TLS.
//!
//! Invariants:
//! - a body is read only after its sender, URL and declared length are validated;
//! - a gateway that stops responds to the requests that it has begun.

use crate::access::{HttpCaller, reject_browser_requests};
use crate::operation::{ApiOperation, OPENAPI_PATH};
use crate::problem::{HttpProblem, Result};
use crate::timeouts::{RequestPhase, TimedStream};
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
use ringmq_gateway_base::socket::{self, ClientStream, PeerIdentity};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::{Config, GatewayBase, tls};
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
/// Maximum size of the request line and the headers.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// For this many bytes of a body, a client gets one second beyond `http_api_read_timeout`.
const BODY_BYTES_PER_SECOND_MIN: usize = 16 << 10;

/// The HTTP API of a gateway.
#[derive(Clone)]
pub struct HttpApi {
    base: Arc<GatewayBase>,
    /// Has a receiver for each connection that may owe a response.
    active_connections: watch::Sender<()>,
}

struct HttpConnection {
    base: Arc<GatewayBase>,
    peer: PeerIdentity,
    phase: Mutex<RequestPhase>,
    caller: tokio::sync::Mutex<Option<HttpCaller>>,
}

impl HttpApi {
    /// Creates the API, without connections.
    pub fn new(base: Arc<GatewayBase>) -> HttpApi {
        HttpApi { base, active_connections: watch::Sender::new(()) }
    }

    /// Serves a connection until it ends.
    pub fn serve(self, stream: TcpStream) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let HttpApi { base, active_connections: serving } = self;
            let max_wait = base.config.http_api_read_timeout;
            let opened =
                socket::accept_plain_or_tls(&base.tls, tls::ALPN_HTTP, stream, false, max_wait)
                    .await?;
            let Some((mut stream, peer)) = opened else { return Ok(()) };
            let serving = serving.subscribe();
            let connection = HttpConnection {
                base,
                peer,
                phase: Mutex::new(RequestPhase::Idle),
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
            // Closing with unread input resets the connection, and a client that is still sending
            // its body would never see why it was rejected.
            let _ = timeout(max_wait, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
            Ok(())
        })
    }

    /// Waits at most `max_wait` for the last responses of a gateway that stops.
    pub async fn close(&self, max_wait: Duration) {
        let _ = timeout(max_wait, self.active_connections.closed()).await;
    }
}

impl HttpConnection {
    async fn serve(self, stream: &mut ClientStream) -> hyper::Result<()> {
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
            () = self.base.wait_for_shutdown() => {}
        }
        served.as_mut().graceful_shutdown();
        served.await
    }

    fn set_phase(&self, phase: RequestPhase) {
        *self.phase.lock().expect("nothing panics with it locked") = phase;
    }

    fn respond(
        &self,
        request: Request<Incoming>,
    ) -> BoxFuture<'_, std::result::Result<Response<String>, Infallible>> {
        self.set_phase(RequestPhase::Serving);
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let response = self.handle(&head, &mut body).await.unwrap_or_else(|problem| {
                let mut response = problem.into_response();
                if !body.is_end_stream() {
                    // hyper would close the connection without notice, and the client's next
                    // request would fail.
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            });
            self.set_phase(RequestPhase::Idle);
            Ok(response)
        })
    }

    async fn handle(&self, head: &Parts, body: &mut Incoming) -> Result<Response<String>> {
        let base = &*self.base;
        if head.method == Method::GET && head.uri.path() == OPENAPI_PATH {
            return Ok(json_response(OPENAPI.to_owned()));
        }
        reject_browser_requests(&base.config, &head.headers)?;
        let mut last = self.caller.lock().await;
        let caller = HttpCaller::authenticate(base, &self.peer, &head.headers, last.take()).await?;
        let caller = last.insert(caller);
        let operation = ApiOperation::parse(&head.method, &head.uri)?;
        let body = read_body(body, &operation, &base.config).await?;
        // Checked again, because an upload can take minutes.
        caller.check_not_revoked()?;
        let is_large = body.len() > OFFLOAD_THRESHOLD_BYTES;
        base.metrics
            .stalls
            .offload_if(is_large, pin!(execute_operation(base, caller, operation, body)))
            .await
    }
}

async fn execute_operation(
    base: &GatewayBase,
    caller: &mut HttpCaller,
    operation: ApiOperation,
    body: Vec<u8>,
) -> Result<Response<String>> {
    let producer = &caller.user_client.producer;
    match operation {
        ApiOperation::Send(options) => {
            send::send_one(producer, options.build_message(body)).await.map(json_response)
        }
        ApiOperation::SendBatch(options) => {
            send::send_batch(producer, options.parse_batch(&body)?, base.config.send_timeout)
                .await
                .map(json_response)
        }
        // Boxed, because every send would otherwise copy its size.
        ApiOperation::Receive(receive) => {
            Box::pin(receive.run(base, caller)).await.map(json_response)
        }
        ApiOperation::Settle { group, settlement } => {
            let handles = receive::read_handles(&body)?;
            settlement.run(&base.group_access(&caller.user_client, &group), &handles).await?;
            let mut response = Response::default();
            *response.status_mut() = StatusCode::NO_CONTENT;
            Ok(response)
        }
    }
}

fn json_response(json: String) -> Response<String> {
    let mut response = Response::new(json);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

async fn read_body(
    body: &mut Incoming,
    operation: &ApiOperation,
    config: &Config,
) -> Result<Vec<u8>> {
    let (bytes_max, advice) = operation.body_limit(config);
    let started_at = Instant::now();
    let mut bytes = Vec::new();
    loop {
        if body.size_hint().lower().saturating_add(bytes.len() as u64) > bytes_max as u64 {
            let detail = format!("the body has more than {bytes_max} bytes: {advice}");
            return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        if body.is_end_stream() {
            return Ok(bytes);
        }
        let max_wait = config.http_api_read_timeout;
        let earned = Duration::from_secs((bytes.len() / BODY_BYTES_PER_SECOND_MIN) as u64);
        let frame = timeout_at(Instant::now().min(started_at + earned) + max_wait, body.frame()).await.map_err(|_| {
            let detail = format!("the body paused for {max_wait:?} (http_api_read_timeout), or is slower than {BODY_BYTES_PER_SECOND_MIN} bytes per second");
            HttpProblem::new(StatusCode::REQUEST_TIMEOUT, detail)
        })?;
        let Some(frame) = frame.transpose().map_err(HttpProblem::bad_request)? else {
            return Ok(bytes);
        };
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
}
