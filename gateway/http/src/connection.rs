//! HTTP/1.1 connections, with or without TLS.
//!
//! Invariants:
//! - a body is read only after its sender, URL and declared length are validated;
//! - a send that has arrived is completed, also if its client leaves;
//! - a gateway that stops responds to the requests that it has begun.

use crate::access::{HttpCaller, reject_browser_requests};
use crate::batch::CheckedBatch;
use crate::headers::{HeaderProperties, body_coding};
use crate::lag::LagCache;
use crate::operation::{ApiOperation, OPENAPI_PATH, is_read_only, route_label};
use crate::problem::{HttpProblem, Result};
use crate::timeouts::{RequestPhase, SharedStream, TimedStream};
use crate::{body, receive, send};
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringmq::gateway::{stored_topic, without_group_creation};
use ringmq_access::Action;
use ringmq_gateway_base::budget::{BudgetShare, Reservation};
use ringmq_gateway_base::socket::{self, PeerIdentity};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::{GatewayBase, tls};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

const OPENAPI: &str = include_str!("../openapi.json");
/// Maximum size of the request line and the headers.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// A connection keeps its read buffer, which hyper would let grow to 400 KiB.
const READ_BUFFER_BYTES_MAX: usize = HEAD_BYTES_MAX + (8 << 10);

/// The HTTP API of a gateway.
#[derive(Clone)]
pub struct HttpApi {
    base: Arc<GatewayBase>,
    /// Has a receiver for each connection that may owe a response.
    active_connections: watch::Sender<()>,
    lag_cache: Arc<LagCache>,
}

struct HttpConnection {
    base: Arc<GatewayBase>,
    lag_cache: Arc<LagCache>,
    peer: PeerIdentity,
    stream: Mutex<SharedStream>,
    phase: Mutex<RequestPhase>,
    caller: tokio::sync::Mutex<Option<HttpCaller>>,
}

/// A response body that counts against the budget until it is written.
struct ReservedBody {
    json: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBody {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl HttpApi {
    /// Creates the API, without connections.
    pub fn new(base: Arc<GatewayBase>) -> HttpApi {
        HttpApi { base, active_connections: watch::Sender::new(()), lag_cache: Arc::default() }
    }

    /// Serves a connection until it ends.
    pub fn serve(self, stream: TcpStream) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let HttpApi { base, active_connections: serving, lag_cache } = self;
            let max_wait = base.config.http_api_read_timeout;
            let opened =
                socket::accept_plain_or_tls(&base, tls::ALPN_HTTP, stream, false, max_wait).await?;
            let Some((stream, peer)) = opened else { return Ok(()) };
            let serving = serving.subscribe();
            let connection = HttpConnection {
                base,
                lag_cache,
                peer,
                stream: SharedStream::new(stream),
                phase: Mutex::new(RequestPhase::Idle),
                caller: Default::default(),
            };
            let served = connection.serve().await;
            let HttpConnection { stream, caller, .. } = connection;
            let mut stream = SharedStream::into_inner(stream);
            drop(caller);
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
    async fn serve(&self) -> hyper::Result<()> {
        let config = &self.base.config;
        let stream = TokioIo::new(TimedStream::new(&self.stream, config, &self.phase));
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(config.idle_timeout)
            .max_header_size(HEAD_BYTES_MAX)
            .max_buf_size(READ_BUFFER_BYTES_MAX)
            .half_close(true)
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
    ) -> BoxFuture<'_, std::result::Result<Response<Full<Bytes>>, Infallible>> {
        self.set_phase(RequestPhase::Serving);
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let response = self.handle(&head, &mut body).await.unwrap_or_else(|problem| {
                let mut response = problem.into_response().map(Bytes::from);
                if !body.is_end_stream() {
                    // hyper would close the connection without notice, and the client's next
                    // request would fail.
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            });
            let route = route_label(head.uri.path());
            self.base.metrics.count_http_request(route, response.status().as_u16());
            self.set_phase(RequestPhase::Idle);
            Ok(response.map(Full::new))
        })
    }

    async fn handle(&self, head: &Parts, body: &mut Incoming) -> Result<Response<Bytes>> {
        let base = &*self.base;
        if is_read_only(&head.method) && head.uri.path() == OPENAPI_PATH {
            return Ok(json_response(OPENAPI));
        }
        reject_browser_requests(&base.config, &head.headers)?;
        let proxies = &base.config.trusted_proxies;
        let forwarded = head.headers.get_all("x-forwarded-for");
        let address =
            proxies.forwarded_for(self.peer.address, forwarded.iter().map(HeaderValue::as_bytes));
        let peer = PeerIdentity {
            address: address.map_err(HttpProblem::bad_request)?,
            ..self.peer.clone()
        };
        let mut last = self.caller.lock().await;
        let mut caller = HttpCaller::authenticate(base, &peer, &head.headers, last.take()).await?;
        let response = self.handle_for(&mut caller, head, body).await;
        // A proxy's idle connection belongs to no user, and its next request has another address.
        *last = (!proxies.contains(self.peer.address)).then_some(caller);
        response
    }

    async fn handle_for(
        &self,
        caller: &mut HttpCaller,
        head: &Parts,
        body: &mut Incoming,
    ) -> Result<Response<Bytes>> {
        let base = &*self.base;
        let operation = ApiOperation::parse(&head.method, &head.uri)?;
        let share = base.budget.share(caller.user_client.user(), "http");
        let limit = operation.body_limit(&base.config);
        let coding = body_coding(&head.headers)?;
        let (body, _reservation) = body::read(base, &share, body, coding, limit).await?;
        // Checked again, because an upload can take minutes.
        caller.check_not_revoked()?;
        let is_large = body.len() > OFFLOAD_THRESHOLD_BYTES;
        let result = {
            let executing = pin!(self.execute(caller, &operation, &head.headers, body, &share));
            base.metrics.stalls.offload_if(is_large, executing).await
        };
        if let (Err(problem), ApiOperation::Send(to) | ApiOperation::SendBatch(to)) =
            (&result, &operation)
            && !problem.may_have_stored()
            && let Some(denial) =
                caller.user_client.denial_if_hidden(base, Action::Publish, &to.topic).await
        {
            return Err(HttpProblem::new(StatusCode::FORBIDDEN, denial));
        }
        result
    }

    async fn execute(
        &self,
        caller: &mut HttpCaller,
        operation: &ApiOperation,
        headers: &HeaderMap,
        body: Vec<u8>,
        share: &BudgetShare,
    ) -> Result<Response<Bytes>> {
        let base = &*self.base;
        let producer = &caller.user_client.producer;
        // The others are boxed, because every send would otherwise copy their size.
        match operation {
            ApiOperation::Send(options) => {
                let message = options.build_message(body, &HeaderProperties::read(headers)?);
                send::send_one(producer, message).await.map(json_response)
            }
            ApiOperation::SendBatch(options) => {
                let headers = HeaderProperties::read(headers)?;
                let batch = CheckedBatch::check(options, &headers, &body)?;
                Box::pin(batch.send(base, producer)).await.map(json_response)
            }
            ApiOperation::Receive(_) if !matches!(body.trim_ascii(), b"" | b"{}") => {
                Err(HttpProblem::bad_request("a receive has its parameters in the URL"))
            }
            ApiOperation::Receive(receive) => {
                let client_left = SharedStream::wait_until_closed(&self.stream);
                let (json, _reservation) =
                    Box::pin(receive.run(base, caller, share, client_left)).await?;
                Ok(json_response(Bytes::from_owner(ReservedBody { json, _reservation })))
            }
            ApiOperation::Settle { group, settlement } => {
                let handles = receive::read_handles(&body)?;
                for topic in BTreeSet::from_iter(handles.iter().filter_map(stored_topic)) {
                    let user = &caller.user_client;
                    if let Some(denial) =
                        user.denial_if_hidden(base, Action::Subscribe, topic).await
                    {
                        return Err(HttpProblem::new(StatusCode::FORBIDDEN, denial));
                    }
                }
                let group = without_group_creation(base.group_access(&caller.user_client, group));
                settlement.run(&group, &handles).await?;
                let mut response = Response::default();
                *response.status_mut() = StatusCode::NO_CONTENT;
                Ok(response)
            }
            ApiOperation::Lag(lag) => Box::pin(lag.run(base, &self.lag_cache, &caller.user_client))
                .await
                .map(json_response),
        }
    }
}

fn json_response(json: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(json.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
