//! What this client tells brokers of itself, and of the clients for which it stands: an operator
//! then sees who is connected.
//!
//! One task for each broker does this beside everything else, on a connection that is open anyway.
//! No send and no fetch waits for it.
//!
//! Invariants:
//! - each connection that is used for this is told every client once, and again when it changes;
//! - a change costs the same with any number of clients;
//! - an older broker, which knows no such request, is asked no more on that connection.

use crate::connection::{Connection, Request, Tables};
use crate::error::{Error, ErrorKind, Result};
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
/// Pause after a broker could not take a request.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause after a broker refused a request: a limit is reached, or the broker is older.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);
/// Most subscriptions of one client that brokers are told.
const SUBSCRIPTIONS_MAX: usize = 1_000;
/// Most tables and bytes in one request. One client always fits.
const TABLES_MAX: usize = 2_000;
/// See [`TABLES_MAX`].
const BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subscribed {
    /// Empty: none.
    group: String,
    topic: String,
    expression: String,
    kind: u8,
}

/// A client for which this one stands: a device behind a gateway, for example. See
/// [`Client::register`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct ClientInfo {
    id: String,
    language: String,
    version: String,
    user: String,
    producer_groups: BTreeSet<String>,
    subscriptions: BTreeSet<Subscribed>,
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

    /// The user as whom it has logged in, who may then see it. This counts only from a server of the
    /// cluster.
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
        self.subscriptions.insert(Subscribed {
            group: group.into(),
            topic: topic.into(),
            expression: filter.expression(),
            kind: filter.kind().0,
        });
        self
    }

    fn tables(&self) -> usize {
        1 + self.subscriptions.len().min(SUBSCRIPTIONS_MAX)
    }

    fn bytes(&self) -> usize {
        let groups = self.producer_groups.iter().map(String::len);
        let subscriptions = self.subscriptions.iter().take(SUBSCRIPTIONS_MAX);
        let subscriptions =
            subscriptions.map(|s| s.group.len() + s.topic.len() + s.expression.len());
        self.id.len() + self.user.len() + groups.chain(subscriptions).sum::<usize>()
    }

    fn write(&self, fbb: &mut Tables) -> WIPOffset<wire::Registration<'static>> {
        let groups: Vec<_> =
            self.producer_groups.iter().map(|group| fbb.create_string(group)).collect();
        let subscriptions: Vec<_> = self
            .subscriptions
            .iter()
            .take(SUBSCRIPTIONS_MAX)
            .map(|Subscribed { group, topic, expression, kind }| {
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

/// Keeps a client registered that this one stands for. When it is dropped, the client has left.
#[derive(Debug)]
#[must_use = "the client leaves when this is dropped"]
pub struct RegisteredClient {
    registrations: Arc<Registrations>,
    id: Arc<str>,
    change: u64,
}

impl Drop for RegisteredClient {
    fn drop(&mut self) {
        let mut state = self.registrations.lock();
        // The id may have been registered again.
        if state.clients.get(&self.id).is_some_and(|(change, _)| *change == self.change) {
            state.remove(&self.id);
            self.registrations.changed(state);
        }
    }
}

/// Name and process id of a client, as operators see it.
pub(crate) fn name_in_lists(name: &str) -> String {
    format!("{name}@{}", std::process::id())
}

impl Registrations {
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
        registrations.changed(state);
        Ok(RegisteredClient { registrations, id, change })
    }
}

/// Keeps a producer or consumer among what this client says of itself.
#[derive(Debug)]
pub(crate) struct Role {
    registrations: Arc<Registrations>,
    number: u64,
}

impl Drop for Role {
    fn drop(&mut self) {
        let mut state = self.registrations.lock();
        state.roles.remove(&self.number);
        self.registrations.describe_self(state);
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Registrations {
    /// Id of this client.
    pub(crate) id: Arc<str>,
    state: Mutex<State>,
    changes: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    /// Producers and consumers of this client.
    roles: BTreeMap<u64, ClientInfo>,
    /// All clients of which brokers are told, each with the number of its last change.
    clients: BTreeMap<Arc<str>, (u64, Arc<ClientInfo>)>,
    /// For each [`Listener`].
    backlogs: BTreeMap<u64, Backlog>,
    numbers: u64,
}

/// What a broker has yet to be told on a connection.
#[derive(Debug, Default)]
struct Backlog {
    /// Ids of clients that came, changed or left.
    changed: BTreeSet<Arc<str>>,
    /// Ids that the broker may know.
    told: HashSet<Arc<str>>,
}

impl State {
    fn put(&mut self, id: Arc<str>, client: ClientInfo) -> u64 {
        self.numbers += 1;
        for backlog in self.backlogs.values_mut() {
            backlog.changed.insert(Arc::clone(&id));
        }
        self.clients.insert(id, (self.numbers, Arc::new(client)));
        self.numbers
    }

    fn remove(&mut self, id: &Arc<str>) {
        self.clients.remove(id);
        for Backlog { changed, told } in self.backlogs.values_mut() {
            if told.contains(id) {
                changed.insert(Arc::clone(id));
            } else {
                changed.remove(id);
            }
        }
    }
}

/// What one request tells.
#[derive(Debug, Default)]
struct News {
    new: Vec<Arc<ClientInfo>>,
    gone: Vec<Arc<str>>,
}

/// A broker on one connection, for which changes are noted until this is dropped.
struct Listener<'a> {
    registrations: &'a Registrations,
    number: u64,
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        self.registrations.lock().backlogs.remove(&self.number);
    }
}

impl Registrations {
    pub(crate) fn new(name: &str) -> Arc<Registrations> {
        let name = &name[..name.floor_char_boundary(CLIENT_ID_BYTES_MAX - 32)];
        let (random, _) = uuid::Uuid::new_v4().as_u64_pair();
        let id = format!("{}-{:08x}", name_in_lists(name), random as u32);
        let (state, changes) = (Mutex::default(), watch::Sender::new(0));
        Arc::new(Registrations { id: id.into(), state, changes })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn changed(&self, state: MutexGuard<'_, State>) {
        drop(state);
        self.changes.send_modify(|changes| *changes += 1);
    }

    /// This client has a producer of this name.
    pub(crate) fn produces(self: &Arc<Self>, name: &str) -> Role {
        self.begin(ClientInfo::default().producer_group(name))
    }

    /// This client has a consumer with these subscriptions.
    pub(crate) fn consumes<'a>(
        self: &Arc<Self>,
        group: &str,
        subscriptions: impl Iterator<Item = (&'a str, &'a Filter)>,
    ) -> Role {
        let consumer = ClientInfo::default();
        self.begin(
            subscriptions.fold(consumer, |consumer, (topic, filter)| {
                consumer.subscribe(group, topic, filter)
            }),
        )
    }

    fn begin(self: &Arc<Self>, role: ClientInfo) -> Role {
        let mut state = self.lock();
        state.numbers += 1;
        let number = state.numbers;
        state.roles.insert(number, role);
        self.describe_self(state);
        Role { registrations: Arc::clone(self), number }
    }

    /// Puts all roles together. A client without any is not registered: it only administers.
    fn describe_self(&self, mut state: MutexGuard<'_, State>) {
        let mut own =
            ClientInfo::new(&*self.id).language("rust").version(env!("CARGO_PKG_VERSION"));
        for role in state.roles.values() {
            own.producer_groups.extend(role.producer_groups.iter().cloned());
            own.subscriptions.extend(role.subscriptions.iter().cloned());
        }
        let known = state.clients.get(&self.id).map(|(_, known)| &**known);
        if state.roles.is_empty() {
            state.remove(&self.id);
        } else if known != Some(&own) {
            state.put(Arc::clone(&self.id), own);
        }
        self.changed(state);
    }

    /// Keeps a broker informed until the connection closes.
    pub(crate) async fn announce(&self, broker: &str, connection: &Connection, limit: Duration) {
        let mut changes = self.changes.subscribe();
        let listener = self.listen();
        while !connection.is_closed() {
            changes.borrow_and_update();
            let pause = match listener.tell(connection, limit).await {
                Ok(true) => continue,
                Ok(false) => None,
                Err(error) if error.is_retryable() => Some(error.retry_after().unwrap_or(PAUSE)),
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    drop(listener);
                    connection.wait_closed().await;
                    break;
                }
                Err(error) => {
                    tracing::warn!(%error, %broker, "operators do not see all clients");
                    Some(REFUSED_PAUSE)
                }
            };
            let next = async {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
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

    /// Begins with a broker that knows nobody.
    fn listen(&self) -> Listener<'_> {
        let mut state = self.lock();
        state.numbers += 1;
        let (number, changed) = (state.numbers, state.clients.keys().cloned().collect());
        state.backlogs.insert(number, Backlog { changed, told: HashSet::new() });
        Listener { registrations: self, number }
    }
}

impl Listener<'_> {
    /// Takes as many changes out of the backlog as fit one request.
    fn take(&self) -> News {
        let State { clients, backlogs, .. } = &mut *self.registrations.lock();
        let Backlog { changed, told } = backlogs.entry(self.number).or_default();
        let (mut news, mut tables, mut bytes) = (News::default(), 0, 0);
        while let Some(id) = changed.first() {
            let (client, is_first) = (clients.get(id).map(|(_, client)| client), tables == 0);
            tables += client.map_or(1, |client| client.tables());
            bytes += client.map_or(id.len(), |client| client.bytes());
            if !is_first && (tables > TABLES_MAX || bytes > BYTES_MAX) {
                break;
            }
            match client {
                Some(client) => {
                    told.insert(Arc::clone(id));
                    news.new.push(Arc::clone(client));
                }
                None => {
                    told.remove(id);
                    news.gone.push(Arc::clone(id));
                }
            }
            changed.pop_first();
        }
        news
    }

    /// The broker may not have got these.
    fn put_back(&self, News { new, gone }: News) {
        let mut state = self.registrations.lock();
        let Backlog { changed, told } = state.backlogs.entry(self.number).or_default();
        told.extend(gone.iter().cloned());
        changed.extend(new.iter().map(|client| client.id.as_str().into()).chain(gone));
    }

    /// Tells the broker the next news. Returns whether there were any.
    async fn tell(&self, on: &Connection, limit: Duration) -> Result<bool> {
        let news = self.take();
        if news.new.is_empty() && news.gone.is_empty() {
            return Ok(false);
        }
        let asked = on.call(Request::new(Opcode::RegisterClients, REGISTER), limit, |fbb| {
            let clients: Vec<_> = news.new.iter().map(|client| client.write(fbb)).collect();
            let left: Vec<_> = news.gone.iter().map(|id| fbb.create_string(id)).collect();
            let (clients, gone) = (fbb.create_vector(&clients), fbb.create_vector(&left));
            let args = wire::RegisterClientsArgs { clients: Some(clients), gone: Some(gone) };
            wire::RegisterClients::create(fbb, &args)
        });
        let answer = asked.await;
        answer.map(|_| true).inspect_err(|_| self.put_back(news))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registrations() -> Arc<Registrations> {
        Registrations::new("shop")
    }

    /// Ids of what a broker is to be told, which it then was.
    fn hear(listener: &Listener<'_>) -> (Vec<String>, usize) {
        let News { new, gone } = listener.take();
        (new.iter().map(|client| client.id.clone()).collect(), gone.len())
    }

    #[test]
    fn only_changes_are_noted_and_a_failed_request_is_repeated() {
        let known = registrations();
        let put = |id: &str| known.lock().put(id.into(), ClientInfo::new(id));
        let remove = |id: &str| known.lock().remove(&id.into());
        put("early");
        let (listener, offline) = (known.listen(), known.listen());
        put("late");
        assert_eq!(hear(&listener), (vec!["early".into(), "late".into()], 0));
        remove("early");
        put("late");
        put("brief");
        remove("brief");
        listener.put_back(listener.take());
        assert_eq!(hear(&listener), (vec!["late".into()], 1));
        assert_eq!(hear(&listener), (vec![], 0));
        assert_eq!(hear(&offline), (vec!["late".into()], 0));
        drop((listener, offline));
        assert!(known.lock().backlogs.is_empty());
    }

    #[test]
    fn a_client_says_what_its_producers_and_consumers_do_while_they_live() {
        let known = registrations();
        let told = known.listen();
        assert_eq!(hear(&told), (vec![], 0), "it only administers");
        let orders = known.produces("orders");
        let all = Filter::all();
        let billing = known.consumes("billing", [("orders", &all)].into_iter());
        let id = known.id.to_string();
        assert!(id.starts_with("shop@"), "{id}");
        assert_eq!(hear(&told), (vec![id.clone()], 0));
        let again = known.produces("orders");
        assert_eq!(hear(&told), (vec![], 0), "nothing is new");
        drop((orders, again));
        assert_eq!(hear(&told), (vec![id], 0));
        drop(billing);
        assert_eq!(hear(&told), (vec![], 1));
    }

    #[test]
    fn many_clients_take_several_requests() {
        let known = registrations();
        let told = known.listen();
        let mut state = known.lock();
        for number in 0..5_000 {
            let id = format!("meter-{number}");
            state.put(id.as_str().into(), ClientInfo::new(id));
        }
        drop(state);
        let mut counts = Vec::new();
        loop {
            match hear(&told).0.len() {
                0 => break,
                count => counts.push(count),
            }
        }
        assert_eq!(counts, [2_000, 2_000, 1_000]);
        let long = "x".repeat(BYTES_MAX);
        let all = Filter::all();
        known.lock().put("long".into(), ClientInfo::new("long").subscribe("", long, &all));
        assert_eq!(hear(&told).0, ["long"], "one always fits");
    }
}
