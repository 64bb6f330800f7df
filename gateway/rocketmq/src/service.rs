//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{BrokerListener, RocketMqGateway, grpc, register, remoting};
use futures_util::future::BoxFuture;
use ringmq_gateway_base::GatewayBase;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Creates the state that all connections share. `listeners` gets the port of each broker.
pub fn open(
    base: Arc<GatewayBase>,
    listeners: mpsc::UnboundedSender<BrokerListener>,
) -> BoxFuture<'static, anyhow::Result<Arc<RocketMqGateway>>> {
    Box::pin(RocketMqGateway::open(base, listeners))
}

/// Serves one remoting connection as this broker, or as a name server if there is none.
pub fn serve_remoting(
    rocketmq: Arc<RocketMqGateway>,
    stream: TcpStream,
    broker: Option<Arc<str>>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(remoting::serve(rocketmq, stream, broker))
}

/// Serves one gRPC connection until it ends.
pub fn serve_grpc(
    rocketmq: Arc<RocketMqGateway>,
    stream: TcpStream,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(grpc::serve(rocketmq, stream))
}

/// Keeps `address` registered with the name servers, which forward RocketMQ's clients to it.
pub fn keep_registered(base: Arc<GatewayBase>, address: SocketAddr) -> BoxFuture<'static, ()> {
    Box::pin(register::keep_registered(base, address))
}

/// Removes expired clients, locks and consumers.
pub fn expire(rocketmq: &Arc<RocketMqGateway>) -> BoxFuture<'_, ()> {
    Box::pin(rocketmq.expire_and_refresh())
}
