//! The tasks that register a client, one for each broker.

use crate::pool::Pool;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Tells each broker to which there are connections who this client is.
pub(super) async fn keep_registered(pool: Arc<Pool>, limit: Duration) {
    let mut opened = pool.opened.subscribe();
    let (mut known, mut tasks) = (HashSet::new(), JoinSet::new());
    loop {
        opened.borrow_and_update();
        for broker in pool.connected_brokers() {
            if known.insert(Arc::clone(&broker)) {
                tasks.spawn(keep_registered_at(Arc::clone(&pool), broker, limit));
            }
        }
        if opened.changed().await.is_err() {
            return;
        }
    }
}

async fn keep_registered_at(pool: Arc<Pool>, broker: Arc<str>, limit: Duration) {
    let mut opened = pool.opened.subscribe();
    loop {
        opened.borrow_and_update();
        let Some(connection) = pool.any_ready(&broker) else {
            if opened.changed().await.is_err() {
                return;
            }
            continue;
        };
        pool.registrations.announce(&broker, &connection, limit).await;
    }
}
