//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{AmqpState, charges, client, transactions};
use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Serves one connection until it ends.
pub fn serve(
    amqp: Arc<AmqpState>,
    stream: TcpStream,
    needs_tls: bool,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(client::serve(amqp, stream, needs_tls))
}

/// Starts the task that publishes users' quota usage in temporary destinations to other gateways.
pub fn spawn_quota_ledger_task(amqp: &Arc<AmqpState>, tasks: &mut JoinSet<()>) {
    tasks.spawn(charges::maintain_ledgers(Arc::clone(amqp)));
}

/// Completes the transactions of gateways that died.
pub fn take_over_transactions(amqp: &Arc<AmqpState>) -> BoxFuture<'_, ringmq::Result<()>> {
    Box::pin(transactions::resolve_orphaned_transactions(amqp))
}

/// Closes all connections, and waits up to `timeout` for them to end.
pub fn close(amqp: &AmqpState, timeout: Duration) -> BoxFuture<'_, ()> {
    Box::pin(amqp.close(timeout))
}
