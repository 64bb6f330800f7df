//! Connections: TLS or not by the first byte, then HTTP/2.

use super::incoming::{Incoming, Place};
use super::service::Service;
use super::wire::messaging_service_server::MessagingServiceServer;
use crate::RocketMq;
use crate::signatures::Senders;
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

/// Most requests of a connection at a time. Clients keep further ones to themselves.
const STREAMS_MAX: usize = 1_024;
/// The smallest and the largest window of HTTP/2.
const WINDOWS: [usize; 2] = [65_535, i32::MAX as usize];

/// Serves a connection until it ends.
pub(crate) async fn serve(rocketmq: Arc<RocketMq>, stream: TcpStream) -> io::Result<()> {
    let (peer, idle) = (stream.peer_addr()?, rocketmq.config.idle_timeout);
    let host = rocketmq
        .config
        .advertise
        .map(|ip| SocketAddr::new(ip, rocketmq.config.grpc_port.unwrap_or(0)));
    let host = host.unwrap_or(stream.local_addr()?);
    let Some((stream, visitor)) =
        socket::open((&rocketmq.tls, tls::ANY), (stream, false), idle).await?
    else {
        return Ok(());
    };
    let service = Service {
        rocketmq: Arc::clone(&rocketmq),
        senders: Senders::new(visitor),
        peer,
        host,
        waiting: Arc::default(),
        lite_client: Arc::default(),
    };
    http(&rocketmq, stream, service).await
}

async fn http(rocketmq: &RocketMq, stream: socket::Stream, service: Service) -> io::Result<()> {
    let config = &rocketmq.config;
    let streams = config.requests_max.min(STREAMS_MAX);
    let most = config.request_bytes_max;
    let room = Arc::new(Semaphore::new(most));
    let has_asked = Arc::new(AtomicBool::new(false));
    let server = MessagingServiceServer::new(service);
    let server = server.max_decoding_message_size(config.frame_bytes_max);
    let (asked, figures) = (Arc::clone(&has_asked), Arc::clone(&rocketmq.figures));
    let answer = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        asked.store(true, Relaxed);
        let (mut server, place, figures) = (server.clone(), Place::default(), Arc::clone(&figures));
        let request = request.map(|body| Incoming::new(body, &room, most, &place));
        async move {
            let answered = figures.stalls.watch(server.call(request)).await;
            place.lock().expect("nothing panics with it locked").take();
            answered
        }
    });
    let window = |streams: usize| {
        config.grpc_window_bytes.saturating_mul(streams).clamp(WINDOWS[0], WINDOWS[1]) as u32
    };
    let served = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams as u32)
        .initial_stream_window_size(window(1))
        .initial_connection_window_size(window(streams + 1))
        .max_header_list_size(config.header_bytes_max as u32)
        .keep_alive_interval(config.idle_timeout / 2)
        .keep_alive_timeout(config.write_timeout)
        .serve_connection(TokioIo::new(stream), answer);
    let silent = async {
        tokio::time::sleep(config.idle_timeout).await;
        if has_asked.load(Relaxed) {
            // From now on, HTTP/2 asks the client whether it is there.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        ended = served => ended.map_err(io::Error::other),
        () = silent => Err(io::Error::new(io::ErrorKind::TimedOut, "the client exceeded the idle \
            timeout")),
    }
}
