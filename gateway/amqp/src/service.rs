//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{Amqp, charges, client, transactions};
use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Serves one connection until it ends.
pub fn serve(
    amqp: Arc<Amqp>,
    stream: TcpStream,
    needs_tls: bool,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(client::serve(amqp, stream, needs_tls))
}

/// Starts the task that tells other gateways what users store in temporary destinations.
pub fn spawn(amqp: &Arc<Amqp>, tasks: &mut JoinSet<()>) {
    tasks.spawn(charges::maintain(Arc::clone(amqp)));
}

/// Completes the transactions of gateways that died.
pub fn take_over(amqp: &Arc<Amqp>) -> BoxFuture<'_, ringmq::Result<()>> {
    Box::pin(transactions::take_over(amqp))
}

/// Closes all connections, and waits up to `limit` for them to end.
pub fn close(amqp: &Amqp, limit: Duration) -> BoxFuture<'_, ()> {
    Box::pin(amqp.close(limit))
}
