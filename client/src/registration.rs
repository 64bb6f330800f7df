//! Registers this client, and the clients that it represents, with brokers, so that operators see
//! who is connected.
//!
//! One task for each broker does this in the background, on a connection that is open anyway. No
//! send and no fetch waits for it.
//!
//! Invariants:
//! - every client is announced once on each connection that is used for this, and again when it
//!   changes;
//! - a change costs the same with any number of clients.

use crate::connection::{Connection, RequestHeader, TableBuilder};
use crate::error::{Error, Result};
use crate::filter::Filter;
use ringmq_schema::client as wire;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::limits::CLIENT_ID_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;

const REGISTER: &str = "register clients";
/// Backoff after a transient failure.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Backoff after a broker rejected a request: a limit is reached, or the broker is older.
const REJECTED_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum number of subscriptions that are reported for one client.
const SUBSCRIPTIONS_MAX: usize = 1_000;
/// Maximum number of FlatBuffers tables in one request. One client always fits.
const TABLES_PER_REQUEST_MAX: usize = 2_000;
/// Size limit of one request. One client always fits.
const REQUEST_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RegisteredSubscription {
    /// The consumer group; empty if there is none.
    group: String,
    topic: String,
    expression: String,
    filter_kind: u8,
}

/// A client that this one represents: a device behind a gateway, for example. See
/// [`Client::register`](crate::Client::register).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct ClientInfo {
    id: String,
    language: String,
    version: String,
    user: String,
    producer_groups: BTreeSet<String>,
    subscriptions: BTreeSet<RegisteredSubscription>,
}

impl ClientInfo {
    /// A client with this id, which is unique in the cluster and has at most 255 bytes.
    pub fn new(id: impl Into<String>) -> ClientInfo {
        ClientInfo { id: id.into(), ..ClientInfo::default() }
    }

    /// Its programming language, or its protocol.
    pub fn language(mut self, language: impl Into<String>) -> ClientInfo {
        self.language = language.into();
        self
    }

    /// Version of its library, or of its protocol.
    pub fn version(mut self, version: impl Into<String>) -> ClientInfo {
        self.version = version.into();
        self
    }

    /// The user as whom it has logged in, who may then see it. Brokers accept this only from a
    /// server of the cluster.
    pub fn user(mut self, user: impl Into<String>) -> ClientInfo {
        self.user = user.into();
        self
    }

    /// A group of its producers.
    pub fn producer_group(mut self, group: impl Into<String>) -> ClientInfo {
        self.producer_groups.insert(group.into());
        self
    }

    /// A topic that it consumes as a member of this group. With an empty name it reads without a
    /// group.
    pub fn subscribe(
        mut self,
        group: impl Into<String>,
        topic: impl Into<String>,
        filter: &Filter,
    ) -> ClientInfo {
        self.subscriptions.insert(RegisteredSubscription {
            group: group.into(),
            topic: topic.into(),
            expression: filter.expression(),
            filter_kind: filter.kind().0,
        });
        self
    }

    fn table_count(&self) -> usize {
        1 + self.subscriptions.len().min(SUBSCRIPTIONS_MAX)
    }

    fn estimated_bytes(&self) -> usize {
        let groups = self.producer_groups.iter().map(String::len);
        let subscriptions = self.subscriptions.iter().take(SUBSCRIPTIONS_MAX);
        let subscriptions =
            subscriptions.map(|s| s.group.len() + s.topic.len() + s.expression.len());
        self.id.len() + self.user.len() + groups.chain(subscriptions).sum::<usize>()
    }

    fn encode(&self, fbb: &mut TableBuilder) -> WIPOffset<wire::Registration<'static>> {
        let groups: Vec<_> =
            self.producer_groups.iter().map(|group| fbb.create_string(group)).collect();
        let subscriptions: Vec<_> = self
            .subscriptions
            .iter()
            .take(SUBSCRIPTIONS_MAX)
            .map(|RegisteredSubscription { group, topic, expression, filter_kind: kind }| {
                let args = wire::SubscribedArgs {
                    group: (!group.is_empty()).then(|| fbb.create_string(group)),
                    topic: Some(fbb.create_string(topic)),
                    expression: Some(fbb.create_string(expression)),
                    kind: *kind,
                };
                wire::Subscribed::create(fbb, &args)
            })
            .collect();
        let args = wire::RegistrationArgs {
            client: Some(fbb.create_string(&self.id)),
            language: Some(fbb.create_string(&self.language)),
            version: Some(fbb.create_string(&self.version)),
            user: (!self.user.is_empty()).then(|| fbb.create_string(&self.user)),
            producer_groups: Some(fbb.create_vector(&groups)),
            subscriptions: Some(fbb.create_vector(&subscriptions)),
        };
        wire::Registration::create(fbb, &args)
    }
}

/// Keeps a client registered that this one represents. When it is dropped, the client is
/// unregistered.
#[derive(Debug)]
#[must_use = "the client leaves when this is dropped"]
pub struct RegisteredClient {
    registrations: Arc<ClientRegistrations>,
    id: Arc<str>,
    change: u64,
}

impl Drop for RegisteredClient {
    fn drop(&mut self) {
        let mut state = self.registrations.lock();
        // The id may have been registered again.
        if state.clients.get(&self.id).is_some_and(|(change, _)| *change == self.change) {
            state.remove(&self.id);
            self.registrations.unlock_and_notify(state);
        }
    }
}

/// Name and process id of a client, as operators see it.
pub(crate) fn display_name(name: &str) -> String {
    format!("{name}@{}", std::process::id())
}

impl ClientRegistrations {
    pub(crate) fn register(self: &Arc<Self>, client: ClientInfo) -> Result<RegisteredClient> {
        let id: Arc<str> = client.id.as_str().into();
        if id.is_empty() || id.len() > CLIENT_ID_BYTES_MAX {
            let text = format!(
                "the id of a client has {} bytes; 1 to {CLIENT_ID_BYTES_MAX} are allowed",
                id.len()
            );
            return Err(Error::invalid(REGISTER, text));
        }
        let registrations = Arc::clone(self);
        let mut state = registrations.lock();
        let change = state.put(Arc::clone(&id), client);
        registrations.unlock_and_notify(state);
        Ok(RegisteredClient { registrations, id, change })
    }
}

/// Keeps a producer or consumer in this client's registration until it is dropped.
#[derive(Debug)]
pub(crate) struct ProducerOrConsumerRegistration {
    registrations: Arc<ClientRegistrations>,
    number: u64,
}

impl Drop for ProducerOrConsumerRegistration {
    fn drop(&mut self) {
        let mut state = self.registrations.lock();
        state.producers_and_consumers.remove(&self.number);
        self.registrations.update_own_entry(state);
    }
}

/// The clients that this one registers with brokers, including itself, and the changes that each
/// broker has yet to get.
#[derive(Debug)]
pub(crate) struct ClientRegistrations {
    /// Id of this client.
    pub(crate) id: Arc<str>,
    state: Mutex<RegistrationState>,
    changes: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct RegistrationState {
    /// Producers and consumers of this client.
    producers_and_consumers: BTreeMap<u64, ClientInfo>,
    /// All clients that are registered with brokers, each with the number of its last change.
    clients: BTreeMap<Arc<str>, (u64, Arc<ClientInfo>)>,
    /// The unsent changes of each [`RegistrationAnnouncer`].
    backlog_by_announcer: BTreeMap<u64, RegistrationBacklog>,
    last_number: u64,
}

/// Registration changes that have yet to be sent on a broker connection.
#[derive(Debug, Default)]
struct RegistrationBacklog {
    /// Ids of clients that came, changed or left.
    changed: BTreeSet<Arc<str>>,
    /// Ids that the broker may know.
    announced: HashSet<Arc<str>>,
}

impl RegistrationState {
    fn put(&mut self, id: Arc<str>, client: ClientInfo) -> u64 {
        self.last_number += 1;
        for backlog in self.backlog_by_announcer.values_mut() {
            backlog.changed.insert(Arc::clone(&id));
        }
        self.clients.insert(id, (self.last_number, Arc::new(client)));
        self.last_number
    }

    fn remove(&mut self, id: &Arc<str>) {
        self.clients.remove(id);
        for RegistrationBacklog { changed, announced } in self.backlog_by_announcer.values_mut() {
            if announced.contains(id) {
                changed.insert(Arc::clone(id));
            } else {
                changed.remove(id);
            }
        }
    }
}

/// The new, changed and removed clients in one `RegisterClients` request.
#[derive(Debug, Default)]
struct RegistrationDelta {
    new_or_changed: Vec<Arc<ClientInfo>>,
    removed_ids: Vec<Arc<str>>,
}

/// Announces registrations on one broker connection. Changes are queued for it until it is dropped.
struct RegistrationAnnouncer<'a> {
    registrations: &'a ClientRegistrations,
    backlog_id: u64,
}

impl Drop for RegistrationAnnouncer<'_> {
    fn drop(&mut self) {
        self.registrations.lock().backlog_by_announcer.remove(&self.backlog_id);
    }
}

impl ClientRegistrations {
    pub(crate) fn new(name: &str) -> Arc<ClientRegistrations> {
        let name = &name[..name.floor_char_boundary(CLIENT_ID_BYTES_MAX - 32)];
        let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
        let id = format!("{}-{:08x}", display_name(name), random as u32);
        let state = Mutex::default();
        let changes = watch::Sender::new(0);
        Arc::new(ClientRegistrations { id: id.into(), state, changes })
    }

    fn lock(&self) -> MutexGuard<'_, RegistrationState> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn unlock_and_notify(&self, state: MutexGuard<'_, RegistrationState>) {
        drop(state);
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// Registers a producer of this client.
    pub(crate) fn register_producer(
        self: &Arc<Self>,
        name: &str,
    ) -> ProducerOrConsumerRegistration {
        self.add_role(ClientInfo::default().producer_group(name))
    }

    /// Registers a consumer of this client, with its subscriptions.
    pub(crate) fn register_consumer<'a>(
        self: &Arc<Self>,
        group: &str,
        subscriptions: impl Iterator<Item = (&'a str, &'a Filter)>,
    ) -> ProducerOrConsumerRegistration {
        let consumer = ClientInfo::default();
        self.add_role(
            subscriptions.fold(consumer, |consumer, (topic, filter)| {
                consumer.subscribe(group, topic, filter)
            }),
        )
    }

    fn add_role(self: &Arc<Self>, role: ClientInfo) -> ProducerOrConsumerRegistration {
        let mut state = self.lock();
        state.last_number += 1;
        let number = state.last_number;
        state.producers_and_consumers.insert(number, role);
        self.update_own_entry(state);
        ProducerOrConsumerRegistration { registrations: Arc::clone(self), number }
    }

    /// Merges all roles into this client's registration. A client without any is not registered: it
    /// only administers.
    fn update_own_entry(&self, mut state: MutexGuard<'_, RegistrationState>) {
        let mut own =
            ClientInfo::new(&*self.id).language("rust").version(env!("CARGO_PKG_VERSION"));
        for role in state.producers_and_consumers.values() {
            own.producer_groups.extend(role.producer_groups.iter().cloned());
            own.subscriptions.extend(role.subscriptions.iter().cloned());
        }
        let known = state.clients.get(&self.id).map(|(_, known)| &**known);
        if state.producers_and_consumers.is_empty() {
            state.remove(&self.id);
        } else if known != Some(&own) {
            state.put(Arc::clone(&self.id), own);
        }
        self.unlock_and_notify(state);
    }

    /// Keeps a broker informed until the connection closes.
    pub(crate) async fn announce(&self, broker: &str, connection: &Connection, timeout: Duration) {
        let mut changes = self.changes.subscribe();
        let announcer = self.new_announcer();
        while !connection.is_closed() {
            changes.borrow_and_update();
            let backoff = match announcer.send_delta(connection, timeout).await {
                Ok(true) => continue,
                Ok(false) => None,
                Err(error) if error.is_retryable() => {
                    Some(error.retry_after().unwrap_or(RETRY_BACKOFF))
                }
                Err(error) => {
                    tracing::warn!(%error, %broker, "operators do not see all clients");
                    Some(REJECTED_BACKOFF)
                }
            };
            let next = async {
                match backoff {
                    Some(backoff) => tokio::time::sleep(backoff).await,
                    // The sender lives as long as the pool.
                    None => drop(changes.changed().await),
                }
            };
            tokio::select! {
                () = next => {}
                () = connection.wait_closed() => {}
            }
        }
    }

    /// Creates the announcer for a broker that knows none of the clients yet.
    fn new_announcer(&self) -> RegistrationAnnouncer<'_> {
        let mut state = self.lock();
        state.last_number += 1;
        let number = state.last_number;
        let changed = state.clients.keys().cloned().collect();
        state
            .backlog_by_announcer
            .insert(number, RegistrationBacklog { changed, announced: HashSet::new() });
        RegistrationAnnouncer { registrations: self, backlog_id: number }
    }
}

impl RegistrationAnnouncer<'_> {
    /// Takes as many changes out of the backlog as fit one request.
    fn take_delta(&self) -> RegistrationDelta {
        let RegistrationState { clients, backlog_by_announcer: backlogs, .. } =
            &mut *self.registrations.lock();
        let RegistrationBacklog { changed, announced } =
            backlogs.entry(self.backlog_id).or_default();
        let mut delta = RegistrationDelta::default();
        let mut tables = 0;
        let mut bytes = 0;
        while let Some(id) = changed.first() {
            let client = clients.get(id).map(|(_, client)| client);
            let is_first = tables == 0;
            tables += client.map_or(1, |client| client.table_count());
            bytes += client.map_or(id.len(), |client| client.estimated_bytes());
            if !is_first && (tables > TABLES_PER_REQUEST_MAX || bytes > REQUEST_BYTES_MAX) {
                break;
            }
            match client {
                Some(client) => {
                    announced.insert(Arc::clone(id));
                    delta.new_or_changed.push(Arc::clone(client));
                }
                None => {
                    announced.remove(id);
                    delta.removed_ids.push(Arc::clone(id));
                }
            }
            changed.pop_first();
        }
        delta
    }

    /// Requeues changes that the broker may not have received.
    fn requeue(
        &self,
        RegistrationDelta { new_or_changed: new, removed_ids: gone }: RegistrationDelta,
    ) {
        let mut state = self.registrations.lock();
        let RegistrationBacklog { changed, announced } =
            state.backlog_by_announcer.entry(self.backlog_id).or_default();
        announced.extend(gone.iter().cloned());
        changed.extend(new.iter().map(|client| client.id.as_str().into()).chain(gone));
    }

    /// Sends the next changes to the broker. Returns whether there were any.
    async fn send_delta(&self, connection: &Connection, timeout: Duration) -> Result<bool> {
        let delta = self.take_delta();
        if delta.new_or_changed.is_empty() && delta.removed_ids.is_empty() {
            return Ok(false);
        }
        let call = connection.call(
            RequestHeader::new(Opcode::RegisterClients, REGISTER),
            timeout,
            |fbb| {
                let clients: Vec<_> =
                    delta.new_or_changed.iter().map(|client| client.encode(fbb)).collect();
                let left: Vec<_> =
                    delta.removed_ids.iter().map(|id| fbb.create_string(id)).collect();
                let clients = fbb.create_vector(&clients);
                let gone = fbb.create_vector(&left);
                let args = wire::RegisterClientsArgs { clients: Some(clients), gone: Some(gone) };
                wire::RegisterClients::create(fbb, &args)
            },
        );
        let response = call.await;
        response.map(|_| true).inspect_err(|_| self.requeue(delta))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registrations() -> Arc<ClientRegistrations> {
        ClientRegistrations::new("shop")
    }

    /// Takes the next delta. Returns the ids of its new or changed clients, and the number of
    /// removed ones.
    fn next_delta(announcer: &RegistrationAnnouncer<'_>) -> (Vec<String>, usize) {
        let RegistrationDelta { new_or_changed: new, removed_ids: gone } = announcer.take_delta();
        (new.iter().map(|client| client.id.clone()).collect(), gone.len())
    }

    #[test]
    fn only_changes_are_sent_and_a_failed_request_is_retried() {
        let known = registrations();
        let put = |id: &str| known.lock().put(id.into(), ClientInfo::new(id));
        let remove = |id: &str| known.lock().remove(&id.into());
        put("early");
        let announcer = known.new_announcer();
        let offline = known.new_announcer();
        put("late");
        assert_eq!(next_delta(&announcer), (vec!["early".into(), "late".into()], 0));
        remove("early");
        put("late");
        put("brief");
        remove("brief");
        announcer.requeue(announcer.take_delta());
        assert_eq!(next_delta(&announcer), (vec!["late".into()], 1));
        assert_eq!(next_delta(&announcer), (vec![], 0));
        assert_eq!(next_delta(&offline), (vec!["late".into()], 0));
        drop((announcer, offline));
        assert!(known.lock().backlog_by_announcer.is_empty());
    }

    #[test]
    fn a_client_registers_its_producers_and_consumers_while_they_live() {
        let known = registrations();
        let announcer = known.new_announcer();
        assert_eq!(next_delta(&announcer), (vec![], 0), "it only administers");
        let orders = known.register_producer("orders");
        let all = Filter::all();
        let billing = known.register_consumer("billing", [("orders", &all)].into_iter());
        let id = known.id.to_string();
        assert!(id.starts_with("shop@"), "{id}");
        assert_eq!(next_delta(&announcer), (vec![id.clone()], 0));
        let again = known.register_producer("orders");
        assert_eq!(next_delta(&announcer), (vec![], 0), "nothing is new");
        drop((orders, again));
        assert_eq!(next_delta(&announcer), (vec![id], 0));
        drop(billing);
        assert_eq!(next_delta(&announcer), (vec![], 1));
    }

    #[test]
    fn many_clients_take_several_requests() {
        let known = registrations();
        let announcer = known.new_announcer();
        let mut state = known.lock();
        for number in 0..5_000 {
            let id = format!("meter-{number}");
            state.put(id.as_str().into(), ClientInfo::new(id));
        }
        drop(state);
        let mut counts = Vec::new();
        loop {
            match next_delta(&announcer).0.len() {
                0 => break,
                count => counts.push(count),
            }
        }
        assert_eq!(counts, [2_000, 2_000, 1_000]);
        let long = "x".repeat(REQUEST_BYTES_MAX);
        let all = Filter::all();
        known.lock().put("long".into(), ClientInfo::new("long").subscribe("", long, &all));
        assert_eq!(next_delta(&announcer).0, ["long"], "one always fits");
    }
}
