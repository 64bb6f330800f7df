//! One look at the cluster: what all brokers say, joined.

use super::disk::Disk;
use super::groups::{Expiry, GroupRow, GroupRows, State, add_clients};
use super::rate::Rate;
use super::upkeep::Upkeep;
use futures_util::future::join_all;
use ringmq::{
    Admin, BrokerStatus, ConnectedClient, ErrorKind, MessageType, QueueProgress, ShardStatus,
    TopicFigures,
};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A broker that says nothing for this long does not hold up the others.
const PATIENCE: Duration = Duration::from_secs(3);
/// A shard stands out if it is busy for at least this share of the time, and for this many times the
/// share of others.
const BUSY: f64 = 0.6;
const BUSIER: f64 = 1.5;
pub(crate) const DEAD_LETTERS: &str = "%DLQ%";

/// What the cluster was like at a time.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// When the brokers were asked.
    pub at: Option<SystemTime>,
    /// Name of the cluster.
    pub cluster: String,
    /// The master of each replica set, online or not, sorted by name.
    pub brokers: Vec<BrokerRow>,
    /// Slaves that are away: the broker, the number in its set, and since when.
    pub lost_copies: Vec<(String, u32, SystemTime)>,
    /// The longest delay first.
    pub groups: Vec<GroupRow>,
    /// Sorted by name, those of the system too.
    pub topics: Vec<TopicRow>,
    /// Connected clients.
    pub clients: Vec<ConnectedClient>,
    /// Dead letters of all groups.
    pub dead_letters: u64,
    /// Messages a second that arrive, and that consumers get.
    pub arrived: f64,
    /// See `arrived`.
    pub sent: f64,
    /// The cluster has access control.
    pub is_guarded: bool,
    /// What the user may see.
    pub sees: Sees,
}

/// What the user of the client may see beside topics and groups. Brokers decide it: this is what
/// they refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sees {
    /// The state of brokers.
    pub brokers: bool,
    /// Connected clients.
    pub clients: bool,
    /// Delayed messages.
    pub delayed: bool,
    /// Open transactions.
    pub transactions: bool,
    /// Users and their ACLs.
    pub users: bool,
}

impl Default for Sees {
    fn default() -> Sees {
        Sees { brokers: true, clients: true, delayed: true, transactions: true, users: true }
    }
}

/// A broker.
#[derive(Debug, Clone, Default)]
pub struct BrokerRow {
    /// Its name.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Since when it has not answered.
    pub silent_since: Option<SystemTime>,
    /// Its shards, as of its last response.
    pub shards: Vec<ShardRow>,
    /// When its disk has no room for messages, if it fills as it did lately.
    pub full_in: Option<Duration>,
    /// What changes slowly.
    pub upkeep: Upkeep,
}

/// A shard of a broker.
#[derive(Debug, Clone)]
pub struct ShardRow {
    /// What it says of itself.
    pub status: ShardStatus,
    /// Messages a second that arrive, and that consumers get.
    pub arrived: f64,
    /// See `arrived`.
    pub sent: f64,
    /// Share of the time in which its thread has work, from 0 to 1.
    pub busy: f64,
}

/// A topic, over all brokers.
#[derive(Debug, Clone, Default)]
pub struct TopicRow {
    /// Its name.
    pub name: String,
    /// Type of the messages that it takes.
    pub message_type: MessageType,
    /// It is a compacted topic.
    pub latest_per_key: bool,
    /// Number of brokers that have it.
    pub brokers: u64,
    /// Number of readable queues.
    pub queues: u64,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Messages that can be read, and their size.
    pub messages: u64,
    /// See `messages`.
    pub bytes: u64,
    /// Messages a second that arrive.
    pub arrived: f64,
    /// When the last message was stored.
    pub last_stored_at: Option<SystemTime>,
    /// How many groups read it, and the one with the longest delay.
    pub groups: u64,
    /// See `groups`.
    pub slowest: Option<(Arc<str>, Duration)>,
}

impl Snapshot {
    /// The lagging groups.
    pub fn late(&self) -> impl Iterator<Item = &GroupRow> {
        self.groups.iter().filter(|group| group.is_late())
    }

    /// The shard that is much busier than its neighbours: its broker, number and busy share, and the
    /// median share of the others.
    pub fn unusual_shard(&self) -> Option<(&str, u16, f64, f64)> {
        let of = |broker: &BrokerRow| broker.silent_since.is_none();
        let brokers = self.brokers.iter().filter(|broker| of(broker));
        let mut shards: Vec<(&str, u16, f64)> = brokers
            .flat_map(|broker| {
                let shards = broker.shards.iter();
                shards.map(|shard| (broker.name.as_str(), shard.status.shard, shard.busy))
            })
            .collect();
        shards.sort_by(|a, b| b.2.total_cmp(&a.2));
        let (broker, number, busy) = *shards.first()?;
        let median = shards.get(1..)?.get((shards.len() - 1) / 2)?.2;
        (busy >= BUSY && busy >= BUSIER * median).then_some((broker, number, busy, median))
    }

    /// How long topics keep messages that say nothing else, if all brokers agree.
    pub fn usual_retention(&self) -> Option<Duration> {
        let mut known = self.brokers.iter().filter_map(|broker| broker.upkeep.retention);
        known.next().filter(|first| known.all(|other| other == *first))
    }

    /// The group with this name.
    pub fn group(&self, name: &str) -> Option<&GroupRow> {
        self.groups.iter().find(|group| *group.name == *name)
    }

    /// The topic with this name.
    pub fn topic(&self, name: &str) -> Option<&TopicRow> {
        let at = self.topics.binary_search_by(|topic| topic.name.as_str().cmp(name)).ok()?;
        self.topics.get(at)
    }

    /// Brokers that do not answer, and since when.
    pub fn away(&self) -> Vec<(String, SystemTime)> {
        let silent = |broker: &BrokerRow| Some((broker.name.clone(), broker.silent_since?));
        self.brokers.iter().filter_map(silent).collect()
    }
}

impl BrokerRow {
    /// Messages a second that arrive.
    pub fn arrived(&self) -> f64 {
        self.shards.iter().map(|shard| shard.arrived).sum()
    }

    /// Messages a second that consumers get.
    pub fn sent(&self) -> f64 {
        self.shards.iter().map(|shard| shard.sent).sum()
    }
}

impl TopicRow {
    /// Topics that the system made, for failed messages, for example.
    pub fn is_of_system(&self) -> bool {
        is_of_system(&self.name)
    }
}

pub(crate) fn is_of_system(topic: &str) -> bool {
    ["%RETRY%", DEAD_LETTERS, "RMQ_SYS_"].iter().any(|prefix| topic.starts_with(prefix))
}

fn busy_us(status: &ShardStatus) -> u64 {
    u64::try_from(status.busy.as_micros()).unwrap_or(u64::MAX)
}

/// What one broker said.
#[derive(Debug, Clone, Default)]
struct Told {
    address: String,
    shards: Vec<ShardStatus>,
    progress: Vec<QueueProgress>,
    topics: Vec<TopicFigures>,
    upkeep: Upkeep,
    silent_since: Option<SystemTime>,
    at: Option<Instant>,
}

/// Looks at the cluster, and remembers what rates and silent brokers need.
#[derive(Debug, Default)]
pub struct Looker {
    /// Asks for clocks and certificates too.
    is_thorough: bool,
    brokers: BTreeMap<String, Told>,
    groups: GroupRows,
    shards: HashMap<(String, u16), ShardRates>,
    disks: HashMap<String, Disk>,
    topics: HashMap<String, Rate>,
    rights: Option<(Instant, Rights)>,
}

/// Counters of a shard.
#[derive(Debug, Default)]
struct ShardRates {
    arrived: Rate,
    sent: Rate,
    busy_us: Rate,
}

/// What the cluster thinks of the client's user.
#[derive(Debug, Clone, Copy, Default)]
struct Rights {
    is_guarded: bool,
    sees: Sees,
}

/// Rules rarely change: what a user may see is asked again after this time.
const RIGHTS_FOR: Duration = Duration::from_secs(30);
const GUARDS_PATIENCE: Duration = Duration::from_secs(1);
/// No user has such a name.
const NO_USER: &str = "~";

fn is_denied<T>(asked: &ringmq::Result<T>) -> bool {
    asked.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied)
}

/// Asks for as little as possible of everything that a rule may hide. Fails if the cluster serves
/// nobody without a user, and the client has none.
async fn rights(
    admin: &Admin,
    has_user: bool,
    connected: &[BrokerStatus],
) -> ringmq::Result<Rights> {
    // A broker that hangs does not hold up the others, and has to be asked by each look.
    let asked = tokio::time::timeout(GUARDS_PATIENCE, admin.has_access_control()).await;
    if !asked.unwrap_or(Ok(false))? {
        return Ok(Rights::default());
    }
    if !has_user {
        // Name servers may serve everybody while brokers do not.
        admin.users(NO_USER).await?;
    }
    let shards = async {
        match connected.first() {
            Some(broker) => is_denied(&admin.shards(&broker.broker).await),
            None => false,
        }
    };
    let (brokers, clients, delayed, transactions, users) = tokio::join!(
        shards,
        async { is_denied(&admin.clients().await) },
        async { is_denied(&admin.pending_messages(None, 1).await) },
        async { is_denied(&admin.open_transactions(1).await) },
        async { is_denied(&admin.users(NO_USER).await) },
    );
    let sees = Sees {
        brokers: !brokers,
        clients: !clients,
        delayed: !delayed,
        transactions: !transactions,
        users: !users,
    };
    Ok(Rights { is_guarded: true, sees })
}

/// Brokers of older versions do not list groups and topics. Everything else of them is shown.
fn or_nothing<T>(asked: ringmq::Result<Vec<T>>) -> ringmq::Result<Vec<T>> {
    match asked {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Vec::new()),
        asked => asked,
    }
}

async fn ask(
    admin: &Admin,
    broker: &BrokerStatus,
    sees: Sees,
    before: Option<Upkeep>,
) -> Result<Told, String> {
    let asking = async {
        tokio::try_join!(
            async {
                if sees.brokers { admin.shards(&broker.broker).await } else { Ok(Vec::new()) }
            },
            async { or_nothing(admin.progress(broker, None).await) },
            async { or_nothing(admin.topic_figures(broker).await) },
            async {
                Ok(match before {
                    Some(before) if sees.brokers => Upkeep::ask(admin, broker, before).await,
                    _ => Upkeep::default(),
                })
            }
        )
    };
    let (shards, progress, topics, upkeep) = match tokio::time::timeout(PATIENCE, asking).await {
        Ok(answered) => answered.map_err(|error: ringmq::Error| error.to_string())?,
        Err(_) => return Err(format!("no response within {PATIENCE:?}")),
    };
    let address = broker.address.clone();
    let at = Some(Instant::now());
    Ok(Told { address, shards, progress, topics, upkeep, silent_since: None, at })
}

impl Looker {
    /// Asks for clocks and certificates too.
    pub fn thorough() -> Looker {
        Looker { is_thorough: true, ..Looker::default() }
    }

    /// Asks all brokers. Fails only if no name server answers, or none serves this client.
    pub async fn look(
        &mut self,
        admin: &Admin,
        has_user: bool,
        limit: Duration,
    ) -> ringmq::Result<Snapshot> {
        let (mut connected, away) = tokio::try_join!(admin.brokers(), admin.brokers_away())?;
        let cluster = connected.first().map(|broker| broker.cluster.clone()).unwrap_or_default();
        connected.retain(|broker| broker.broker_id == 0 && broker.shards > 0);
        let Rights { is_guarded, sees } = match self.rights {
            Some((at, known)) if at.elapsed() < RIGHTS_FOR => known,
            _ => {
                let found = rights(admin, has_user, &connected).await?;
                // Without access control nothing is hidden, and it may be switched on at any time.
                self.rights = found.is_guarded.then(|| (Instant::now(), found));
                found
            }
        };
        let asking = connected.iter().map(|broker| {
            let before = self.brokers.get(&broker.broker).map(|told| told.upkeep);
            ask(admin, broker, sees, self.is_thorough.then(|| before.unwrap_or_default()))
        });
        let (told, clients, names) =
            tokio::join!(join_all(asking), self::clients(admin), names(admin));
        let now = SystemTime::now();
        for (broker, told) in connected.iter().zip(told) {
            match told {
                Ok(told) => _ = self.brokers.insert(broker.broker.clone(), told),
                Err(error) => {
                    tracing::debug!(%error, broker = broker.broker, "a broker does not respond");
                    let known = self.brokers.entry(broker.broker.clone()).or_default();
                    known.silent_since.get_or_insert(now);
                }
            }
        }
        for broker in away.iter().filter(|broker| broker.broker_id == 0) {
            let known = self.brokers.entry(broker.broker.clone()).or_default();
            known.silent_since.get_or_insert(now - broker.idle);
            known.address.clone_from(&broker.address);
        }
        let is_known =
            |name: &String| connected.iter().chain(&away).any(|broker| broker.broker == *name);
        self.brokers.retain(|name, _| is_known(name));
        let mut snapshot = self.join(cluster, names, &clients, limit);
        (snapshot.is_guarded, snapshot.sees) = (is_guarded, sees);
        snapshot.clients = clients;
        let slaves = away.iter().filter(|broker| broker.broker_id > 0);
        let lost = slaves.map(|b| (b.broker.clone(), b.broker_id - 1, now - b.idle));
        snapshot.lost_copies = lost.collect();
        if !sees.brokers {
            // The next best figures, of what the user sees.
            snapshot.arrived = snapshot.topics.iter().map(|topic| topic.arrived).sum();
            snapshot.sent = snapshot.groups.iter().map(|group| group.finished).sum();
        }
        Ok(snapshot)
    }

    fn join(
        &mut self,
        cluster: String,
        names: Vec<String>,
        clients: &[ConnectedClient],
        limit: Duration,
    ) -> Snapshot {
        let now = Instant::now();
        let mut snapshot = Snapshot { at: Some(SystemTime::now()), cluster, ..Snapshot::default() };
        let mut progress = Vec::new();
        let mut topics: BTreeMap<String, (TopicRow, u64)> = BTreeMap::new();
        for (name, told) in &self.brokers {
            let shards = told.shards.iter().map(|status| {
                let rates = self.shards.entry((name.clone(), status.shard)).or_default();
                ShardRow {
                    status: status.clone(),
                    arrived: rates.arrived.note(status.messages_in, now),
                    sent: rates.sent.note(status.messages_out, now),
                    busy: (rates.busy_us.note(busy_us(status), now) / 1e6).min(1.0),
                }
            });
            let row = BrokerRow {
                name: name.clone(),
                address: told.address.clone(),
                silent_since: told.silent_since,
                shards: shards.collect(),
                full_in: told.shards.first().filter(|_| told.silent_since.is_none()).and_then(
                    |status| self.disks.entry(name.clone()).or_default().note(status, now),
                ),
                upkeep: told.upkeep,
            };
            snapshot.arrived += row.arrived();
            snapshot.sent += row.sent();
            snapshot.brokers.push(row);
            // What waits at a silent broker gets older.
            let older = told.at.filter(|_| told.silent_since.is_some());
            let older = older.map_or(Duration::ZERO, |at| now.duration_since(at));
            progress.extend(told.progress.iter().cloned().map(|mut queue| {
                queue.age = queue.age.map(|age| age + older);
                queue
            }));
            for figures in &told.topics {
                let (topic, stored) = topics.entry(figures.topic.clone()).or_default();
                topic.message_type = figures.message_type;
                topic.latest_per_key = figures.latest_per_key;
                topic.retention = figures.retention;
                topic.brokers += 1;
                topic.queues += u64::from(figures.queues);
                topic.messages += figures.messages;
                topic.bytes += figures.bytes;
                topic.last_stored_at = topic.last_stored_at.max(figures.last_stored_at);
                *stored += figures.stored;
            }
        }
        let mut groups = self.groups.read(&progress, names, limit, now);
        add_clients(&mut groups, clients);
        let usual = snapshot.usual_retention();
        for group in &mut groups {
            let letters = topics.get(&format!("{DEAD_LETTERS}{}", group.name));
            group.dead_letters = letters.map_or(0, |(topic, _)| topic.messages);
            group.last_dead_letter = letters.and_then(|(topic, _)| topic.last_stored_at);
            let mut expiring = Vec::new();
            for name in group.topics.keys() {
                let Some((topic, _)) = topics.get_mut(name) else { continue };
                topic.groups += 1;
                let queues = group.queues.iter().filter(|queue| *queue.queue.topic == **name);
                let delay = queues.map(|queue| queue.delay).max().unwrap_or_default();
                let kept = topic.retention.or(usual);
                expiring.extend(kept.and_then(|kept| Expiry::of(name, delay, kept)));
                if group.state != State::Forgotten
                    && topic.slowest.as_ref().is_none_or(|(_, known)| delay > *known)
                {
                    topic.slowest = Some((Arc::clone(&group.name), delay));
                }
            }
            group.expiry = expiring.into_iter().min_by_key(|expiry| expiry.left);
        }
        let rows = topics.into_iter().map(|(name, (topic, stored))| {
            let rate = self.topics.entry(name.clone()).or_default();
            TopicRow { arrived: rate.note(stored, now), name, ..topic }
        });
        snapshot.topics = rows.collect();
        self.topics.retain(|_, rate| rate.is_of(now));
        self.shards.retain(|_, rates| rates.arrived.is_of(now));
        self.disks.retain(|name, _| self.brokers.contains_key(name));
        snapshot.dead_letters = groups.iter().map(|group| group.dead_letters).sum();
        snapshot.groups = groups;
        snapshot
    }
}

/// Pages work without this, so an error costs only the names of consumers.
async fn clients(admin: &Admin) -> Vec<ConnectedClient> {
    tokio::time::timeout(PATIENCE, admin.clients()).await.map_or_else(
        |_| Vec::new(),
        |clients| {
            clients
                .inspect_err(|error| tracing::debug!(%error, "clients are not known"))
                .unwrap_or_default()
        },
    )
}

/// Names of groups: some may have read nothing yet.
async fn names(admin: &Admin) -> Vec<String> {
    let names = tokio::time::timeout(PATIENCE, admin.groups("")).await;
    names.map_or_else(|_| Vec::new(), Result::unwrap_or_default)
}
