//! State shared by all AMQP connections: reserved client ids, the consumers of subscriptions, and
//! the shutdown signal.

use super::charges::{self, StorageQuotaLedgers};
use super::decisions::CommitDecisionStore;
use super::error::{AmqpCondition, AmqpError};
use super::expiry::ExpirySweptQueues;
use super::queue_groups::CheckedQueues;
use super::subscriptions::SubscriberCounts;
use ringmq_gateway_base::GatewayBase;
use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How often shutdown checks whether all connections have ended.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A user and the id of its client: users cannot take each other's ids.
type UserAndClientId = (Arc<str>, Arc<str>);

/// The state shared by all AMQP connections of a gateway.
pub struct AmqpState {
    base: Arc<GatewayBase>,
    reserved_client_ids: Arc<Mutex<HashSet<UserAndClientId>>>,
    /// Consumer counts of named subscriptions.
    pub(super) subscriber_counts: Arc<SubscriberCounts>,
    pub(crate) commit_decisions: CommitDecisionStore,
    pub(super) expiry_swept_queues: ExpirySweptQueues,
    pub(super) checked_queues: CheckedQueues,
    pub(super) quota_ledgers: StorageQuotaLedgers,
    /// Each connection has a receiver, so it shows when all have ended.
    closing: watch::Sender<bool>,
}

/// Reserves a client id until it is dropped.
pub(super) struct ClientIdGuard {
    clients: Arc<Mutex<HashSet<UserAndClientId>>>,
    client: UserAndClientId,
}

impl Drop for ClientIdGuard {
    fn drop(&mut self) {
        lock(&self.clients).remove(&self.client);
    }
}

fn lock(clients: &Mutex<HashSet<UserAndClientId>>) -> MutexGuard<'_, HashSet<UserAndClientId>> {
    clients.lock().expect("nothing panics with it locked")
}

impl Deref for AmqpState {
    type Target = GatewayBase;

    fn deref(&self) -> &GatewayBase {
        &self.base
    }
}

impl AmqpState {
    /// The state of a gateway without connections.
    pub fn new(base: Arc<GatewayBase>) -> AmqpState {
        let (clients, consumers, decisions) = Default::default();
        AmqpState {
            base,
            reserved_client_ids: clients,
            subscriber_counts: consumers,
            commit_decisions: decisions,
            expiry_swept_queues: ExpirySweptQueues::default(),
            checked_queues: CheckedQueues::default(),
            quota_ledgers: StorageQuotaLedgers::default(),
            closing: watch::Sender::new(false),
        }
    }

    /// Reserves a client id. Fails if another connection of the user has it.
    pub(super) fn reserve_client_id(
        &self,
        user: &Arc<str>,
        id: &str,
    ) -> Result<ClientIdGuard, AmqpError> {
        let client = (Arc::clone(user), Arc::from(id));
        if !lock(&self.reserved_client_ids).insert(client.clone()) {
            let text = format!("another connection has the client id {id}");
            let error = AmqpError::new(AmqpCondition::InvalidField, text);
            return Err(AmqpError { field: Some("container-id"), ..error });
        }
        Ok(ClientIdGuard { clients: Arc::clone(&self.reserved_client_ids), client })
    }

    /// Changes when the gateway stops.
    pub(super) fn shutdown_signal(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// Closes all connections, waits for them to end, and publishes the quota ledgers.
    pub(crate) async fn close(&self, timeout: Duration) {
        self.closing.send_replace(true);
        let started_at = Instant::now();
        while self.closing.receiver_count() > 0 && started_at.elapsed() < timeout {
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
        let _ = tokio::time::timeout(
            timeout.saturating_sub(started_at.elapsed()),
            charges::publish_ledgers(self),
        )
        .await;
    }
}
