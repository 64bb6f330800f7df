//! What the connections of AMQP clients share: which ids are taken, who consumes which subscription, and that
//! the gateway stops.

use super::charges::{self, Ledgers};
use super::decisions::Decisions;
use super::expiry::SweptQueues;
use super::refusal::{Condition, Refusal};
use super::subscriptions::Consumers;
use ringmq_gateway_base::Base;
use std::collections::HashSet;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How often it is looked whether all clients have left.
const CLOSING_STEP: Duration = Duration::from_millis(10);

/// A user and the id of its client: users cannot take each other's ids.
type Client = (Arc<str>, Arc<str>);

/// See the module.
pub struct Amqp {
    base: Arc<Base>,
    clients: Arc<Mutex<HashSet<Client>>>,
    /// Consumers of subscriptions that have a name.
    pub(super) consumers: Arc<Consumers>,
    pub(crate) decisions: Decisions,
    pub(super) swept: SweptQueues,
    pub(super) ledgers: Ledgers,
    /// Each connection has a receiver, so it shows when all have ended.
    closing: watch::Sender<bool>,
}

/// The id of a client, until this is dropped.
pub(super) struct Claim {
    clients: Arc<Mutex<HashSet<Client>>>,
    client: Client,
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.clients).remove(&self.client);
    }
}

fn lock(clients: &Mutex<HashSet<Client>>) -> MutexGuard<'_, HashSet<Client>> {
    clients.lock().expect("nothing panics with it locked")
}

impl Deref for Amqp {
    type Target = Base;

    fn deref(&self) -> &Base {
        &self.base
    }
}

impl Amqp {
    /// The state of a gateway without connections.
    pub fn new(base: Arc<Base>) -> Amqp {
        let (clients, consumers, decisions) = Default::default();
        Amqp {
            base,
            clients,
            consumers,
            decisions,
            swept: SweptQueues::default(),
            ledgers: Ledgers::default(),
            closing: watch::Sender::new(false),
        }
    }

    /// Takes an id for a client, which must be the only one that has it.
    pub(super) fn claim(&self, user: &Arc<str>, id: &str) -> Result<Claim, Refusal> {
        let client = (Arc::clone(user), Arc::from(id));
        if !lock(&self.clients).insert(client.clone()) {
            let text = format!("another connection has the client id {id}");
            let refusal = Refusal::new(Condition::InvalidField, text);
            return Err(Refusal { field: Some("container-id"), ..refusal });
        }
        Ok(Claim { clients: Arc::clone(&self.clients), client })
    }

    /// Changes when the gateway stops.
    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// Ends all connections, and waits until the clients know.
    pub(crate) async fn close(&self, limit: Duration) {
        self.closing.send_replace(true);
        let begun = Instant::now();
        while self.closing.receiver_count() > 0 && begun.elapsed() < limit {
            tokio::time::sleep(CLOSING_STEP).await;
        }
        let _ =
            tokio::time::timeout(limit.saturating_sub(begun.elapsed()), charges::share(self)).await;
    }
}
