//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{Listening, RocketMq, grpc, register, remoting};
use futures_util::future::BoxFuture;
use ringmq_gateway_base::Base;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Creates the state that all connections share. `listeners` gets the port of each broker.
pub fn open(
    base: Arc<Base>,
    listeners: mpsc::UnboundedSender<Listening>,
) -> BoxFuture<'static, anyhow::Result<Arc<RocketMq>>> {
    Box::pin(RocketMq::open(base, listeners))
}

/// Serves one remoting connection as this broker, or as a name server if there is none.
pub fn serve_remoting(
    rocketmq: Arc<RocketMq>,
    stream: TcpStream,
    broker: Option<Arc<str>>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(remoting::serve(rocketmq, stream, broker))
}

/// Serves one gRPC connection until it ends.
pub fn serve_grpc(
    rocketmq: Arc<RocketMq>,
    stream: TcpStream,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(grpc::serve(rocketmq, stream))
}

/// Keeps `address` registered with the name servers, which forward RocketMQ's clients to it.
pub fn keep_registered(base: Arc<Base>, address: SocketAddr) -> BoxFuture<'static, ()> {
    Box::pin(register::keep(base, address))
}

/// Removes expired clients, locks and consumers.
pub fn expire(rocketmq: &Arc<RocketMq>) -> BoxFuture<'_, ()> {
    Box::pin(rocketmq.look_after())
}
