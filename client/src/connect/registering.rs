//! The tasks that register a client, one for each broker.

use crate::pool::ConnectionPool;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Keeps this client registered with every broker that it is connected to.
pub(super) async fn keep_registered(pool: Arc<ConnectionPool>, timeout: Duration) {
    let mut opened = pool.connections_opened.subscribe();
    let mut known = HashSet::new();
    let mut tasks = JoinSet::new();
    loop {
        opened.borrow_and_update();
        for broker in pool.connected_brokers() {
            if known.insert(Arc::clone(&broker)) {
                tasks.spawn(keep_registered_at(Arc::clone(&pool), broker, timeout));
            }
        }
        if opened.changed().await.is_err() {
            return;
        }
    }
}

async fn keep_registered_at(pool: Arc<ConnectionPool>, broker: Arc<str>, timeout: Duration) {
    let mut opened = pool.connections_opened.subscribe();
    loop {
        opened.borrow_and_update();
        let Some(connection) = pool.any_connected(&broker) else {
            if opened.changed().await.is_err() {
                return;
            }
            continue;
        };
        pool.registrations.announce(&broker, &connection, timeout).await;
    }
}
