//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{Amqp, client, transactions};
use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;

/// Serves one connection until it ends.
pub fn serve(
    amqp: Arc<Amqp>,
    stream: TcpStream,
    needs_tls: bool,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(client::serve(amqp, stream, needs_tls))
}

/// Completes the transactions of gateways that died.
pub fn take_over(amqp: &Arc<Amqp>) -> BoxFuture<'_, ringmq::Result<()>> {
    Box::pin(transactions::take_over(amqp))
}

/// Closes all connections, and waits up to `limit` for them to end.
pub fn close(amqp: &Amqp, limit: Duration) -> BoxFuture<'_, ()> {
    Box::pin(amqp.close(limit))
}
