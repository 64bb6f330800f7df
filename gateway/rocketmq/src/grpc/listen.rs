//! Connections: TLS or not by the first byte, then HTTP/2.

use super::request_body::{BudgetedBody, RequestPermitSlot};
use super::service::GrpcService;
use super::wire::messaging_service_server::MessagingServiceServer;
use crate::RocketMqGateway;
use crate::authentication::ConnectionAuthenticator;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ringmq_gateway_base::{socket, tls};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tonic::codegen::Service as _;

/// Maximum number of concurrent requests on a connection. Clients queue further ones.
const STREAMS_MAX: usize = 1_024;
/// The smallest and the largest window of HTTP/2.
const WINDOW_RANGE: [usize; 2] = [65_535, i32::MAX as usize];

/// Serves a connection until it ends.
pub(crate) async fn serve(rocketmq: Arc<RocketMqGateway>, stream: TcpStream) -> io::Result<()> {
    let peer = stream.peer_addr()?;
    let idle = rocketmq.config.idle_timeout;
    let host = rocketmq
        .config
        .advertise
        .map(|to| SocketAddr::new(to.ip, rocketmq.config.grpc_port.unwrap_or(0)));
    let host = host.unwrap_or(stream.local_addr()?);
    let Some((stream, peer_identity)) =
        socket::accept_plain_or_tls(&rocketmq, tls::ALPN_DEFAULT, stream, false, idle).await?
    else {
        return Ok(());
    };
    let peer = SocketAddr::new(peer_identity.address, peer.port());
    let service = GrpcService {
        rocketmq: Arc::clone(&rocketmq),
        authenticator: Arc::new(ConnectionAuthenticator::new(peer_identity)),
        peer,
        gateway_address: host,
        unsent_bytes: Arc::default(),
        rejected_lite_client_id: Arc::default(),
    };
    serve_http2(&rocketmq, stream, service).await
}

async fn serve_http2(
    rocketmq: &Arc<RocketMqGateway>,
    stream: socket::ClientStream,
    service: GrpcService,
) -> io::Result<()> {
    let config = &rocketmq.config;
    let streams = config.requests_max.min(STREAMS_MAX);
    let max_bytes = config.request_bytes_max;
    let budget = Arc::new(Semaphore::new(max_bytes));
    let has_request = Arc::new(AtomicBool::new(false));
    let authenticator = Arc::clone(&service.authenticator);
    let gateway = Arc::clone(rocketmq);
    let server = MessagingServiceServer::new(service);
    let server = server.max_decoding_message_size(config.frame_bytes_max);
    let saw_request = Arc::clone(&has_request);
    let metrics = Arc::clone(&rocketmq.metrics);
    let handler = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        saw_request.store(true, Relaxed);
        let mut server = server.clone();
        let permit = RequestPermitSlot::default();
        let metrics = Arc::clone(&metrics);
        let share = authenticator.budget_share(&gateway, "grpc");
        let request =
            request.map(|body| BudgetedBody::new(body, &budget, max_bytes, share, &permit));
        async move {
            let response = metrics.stalls.run_measuring_polls(server.call(request)).await;
            permit.lock().expect("nothing panics with it locked").take();
            response
        }
    });
    let window = |streams: usize| {
        config.grpc_window_bytes.saturating_mul(streams).clamp(WINDOW_RANGE[0], WINDOW_RANGE[1])
            as u32
    };
    let served = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams as u32)
        .initial_stream_window_size(window(1))
        .initial_connection_window_size(window(streams + 1))
        .max_header_list_size(config.header_bytes_max as u32)
        .keep_alive_interval(config.idle_timeout / 2)
        .keep_alive_timeout(config.write_timeout)
        .serve_connection(TokioIo::new(stream), handler);
    let idle_timeout = async {
        tokio::time::sleep(config.idle_timeout).await;
        if has_request.load(Relaxed) {
            // From now on, HTTP/2 keep-alive pings detect a dead client.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        ended = served => ended.map_err(io::Error::other),
        () = idle_timeout => Err(io::Error::new(io::ErrorKind::TimedOut, "the client exceeded the idle \
            timeout")),
    }
}
