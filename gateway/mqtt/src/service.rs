//! What the gateway's server calls. The futures are boxed, so that the protocol is compiled in this
//! crate, and a connection takes only the memory that its own protocol needs.

use crate::{MqttGateway, client_ids, connection, retained_writes, session_store};
use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Serves one connection until it ends.
pub fn serve(
    mqtt: Arc<MqttGateway>,
    stream: TcpStream,
    needs_tls: bool,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(connection::serve(mqtt, stream, needs_tls))
}

/// Starts the tasks that watch other gateways and deletions, and checkpoint sessions.
pub fn spawn_background_tasks(mqtt: &Arc<MqttGateway>, tasks: &mut JoinSet<()>) {
    tasks.spawn(client_ids::watch_gateways(Arc::clone(mqtt)));
    tasks.spawn(retained_writes::run_orphan_sweeper(Arc::clone(mqtt)));
    tasks.spawn(session_store::run_maintenance(Arc::clone(mqtt)));
}

/// Disconnects the clients over `mqtt_drain_time`, and waits up to `timeout` for their sessions.
pub fn close(mqtt: &MqttGateway, timeout: Duration) -> BoxFuture<'_, ()> {
    Box::pin(mqtt.close(mqtt.config.mqtt_drain_time, timeout))
}
