//! One look at the cluster: what all brokers say, joined.

use super::dead_letters;
use super::disk::{Disk, fullest};
use super::groups::{Expiry, GroupRow, GroupRows, State, add_clients};
use super::health::{Health, Prober};
use super::rate::Rate;
use super::response::{NoResponse, Response, within};
use super::rights::{RIGHTS_FOR, Rights, rights};
use super::roster::Roster;
use super::snapshot::{BrokerRow, ShardRow, Snapshot, TopicRow};
use super::unread::{Consumed, consumed, missing};
use futures_util::future::{BoxFuture, join_all};
use ringmq::{Admin, BrokerStatus, ErrorKind, QueueProgress, ShardStatus, TopicFigures};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A broker that says nothing for this long does not hold up the next round of a watch.
const PATIENCE: Duration = Duration::from_secs(3);

/// What a look is for, which decides what it asks and how long it waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Purpose {
    /// Groups and topics, once.
    #[default]
    List,
    /// Everything, once. What the user may not see is unknown.
    Check,
    /// Everything that the user may see, continuously.
    Watch,
}

/// The last response of a master.
#[derive(Debug, Default)]
struct Told {
    address: String,
    shards: Vec<ShardStatus>,
    progress: Vec<QueueProgress>,
    topics: Vec<TopicFigures>,
    retention: Option<Duration>,
    failure: Option<NoResponse>,
    silent_since: Option<SystemTime>,
    at: Option<Instant>,
}

/// The groups and topics of a master.
type Lists = (Vec<QueueProgress>, Vec<TopicFigures>);

/// Looks at the cluster, and remembers what rates and silent brokers need.
#[derive(Debug, Default)]
pub struct Looker {
    purpose: Purpose,
    prober: Prober,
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

impl Looker {
    /// One that has seen nothing yet.
    pub fn new(purpose: Purpose) -> Looker {
        Looker { purpose, ..Looker::default() }
    }

    /// Asks all brokers. A group whose oldest message has waited for longer than `limit` is lagging.
    /// Fails only if no name server responds, or none serves this client.
    pub fn look<'a>(
        &'a mut self,
        admin: &'a Admin,
        has_user: bool,
        limit: Duration,
    ) -> BoxFuture<'a, ringmq::Result<Snapshot>> {
        Box::pin(async move {
            let Rights { is_guarded, sees } = self.rights(admin, has_user).await?;
            let patience = (self.purpose == Purpose::Watch).then_some(PATIENCE);
            let with_brokers = sees.brokers && self.purpose != Purpose::List;
            // The controller needs the same permission as the list of clients.
            let roster = Roster::ask(admin, with_brokers && sees.clients, patience).await?;
            let mut masters = roster.connected.clone();
            masters.retain(|broker| broker.broker_id == 0 && broker.shards > 0);
            let mut asking = Vec::new();
            for master in &masters {
                asking.push(within(patience, lists(admin, master)));
            }
            let probed: &[BrokerStatus] = if with_brokers { &roster.connected } else { &[] };
            // Without a master, both requests would wait for one.
            let has_master = !masters.is_empty();
            let (probes, lists, clients, names, functions) = tokio::join!(
                self.prober.probe(admin, probed, patience),
                join_all(asking),
                optional(has_master && sees.clients, patience, admin.clients()),
                optional(has_master, patience, admin.groups("")),
                optional(has_master && self.purpose != Purpose::List, patience, admin.functions()),
            );
            let cluster = roster.connected.first().map(|broker| broker.cluster.clone());
            let health = Health { roster, probes };
            let everywhere = consumed(lists.iter().flatten().flat_map(|(progress, _)| progress));
            let mut asking = Vec::new();
            for (master, response) in masters.iter().zip(lists) {
                asking.push(with_unread(admin, master, response, (&everywhere, patience)));
            }
            let lists = join_all(asking).await;
            self.remember(&health, masters.into_iter().zip(lists).collect());
            let mut snapshot = Snapshot {
                at: Some(SystemTime::now()),
                cluster: cluster.unwrap_or_default(),
                health,
                are_clients_known: clients.is_some(),
                clients: clients.unwrap_or_default(),
                functions,
                is_guarded,
                sees,
                ..Snapshot::default()
            };
            self.join(&mut snapshot, names.unwrap_or_default(), limit);
            Ok(snapshot)
        })
    }

    async fn rights(&mut self, admin: &Admin, has_user: bool) -> ringmq::Result<Rights> {
        match self.rights {
            _ if self.purpose != Purpose::Watch => Ok(Rights::default()),
            Some((at, known)) if at.elapsed() < RIGHTS_FOR => Ok(known),
            _ => {
                let found = rights(admin, has_user, &admin.brokers().await?).await?;
                // Without access control nothing is hidden, and it may be switched on at any time.
                self.rights = found.is_guarded.then(|| (Instant::now(), found));
                Ok(found)
            }
        }
    }

    /// Takes the responses of masters. The others keep their last ones.
    fn remember(&mut self, health: &Health, responses: Vec<(BrokerStatus, Response<Lists>)>) {
        let (now, roster) = (SystemTime::now(), &health.roster);
        let without_master = roster.without_master();
        self.brokers
            .retain(|name, _| roster.master(name).is_some() || without_master.contains(&**name));
        for (master, response) in responses {
            let probe = health.master(&master.broker);
            let told = self.brokers.entry(master.broker).or_default();
            told.address = master.address;
            if let Some(shards) = probe.and_then(|probe| probe.shards.as_ref().ok()) {
                told.shards.clone_from(shards);
            }
            if let Some(report) = probe.and_then(|probe| probe.report.as_ref().ok()) {
                told.retention = report.retention;
            }
            match response {
                Ok(lists) => {
                    (told.progress, told.topics) = lists;
                    (told.failure, told.silent_since, told.at) = (None, None, Some(Instant::now()));
                }
                Err(failure) => {
                    told.failure = Some(failure);
                    told.silent_since.get_or_insert(now);
                }
            }
        }
        for set in without_master {
            let told = self.brokers.entry(set.to_owned()).or_default();
            let master = roster.offline.iter().find(|it| it.set == set && it.number.is_none());
            let since = master.and_then(|master| now.checked_sub(master.absent?));
            told.failure = None;
            told.silent_since.get_or_insert(since.unwrap_or(now));
            if let Some(master) = master {
                told.address.clone_from(&master.address);
            }
        }
    }

    fn join(&mut self, snapshot: &mut Snapshot, names: Vec<String>, limit: Duration) {
        let now = Instant::now();
        snapshot.brokers = self.broker_rows(now);
        snapshot.topics = self.topic_rows(now);
        snapshot.letters = dead_letters::count(&snapshot.topics);
        let mut progress = Vec::new();
        for told in self.brokers.values() {
            // What waits at a silent broker gets older.
            let older = told.at.filter(|_| told.silent_since.is_some());
            let older = older.map_or(Duration::ZERO, |at| now.duration_since(at));
            progress.extend(told.progress.iter().cloned().map(|mut queue| {
                queue.age = queue.age.map(|age| age + older);
                queue
            }));
        }
        let mut groups = self.groups.read(&progress, names, limit, now);
        add_clients(&mut groups, &snapshot.clients);
        let is_complete = snapshot.are_clients_known && snapshot.away().is_empty();
        self.groups.mark_unused(&mut groups, is_complete, now);
        let usual = snapshot.usual_retention();
        for group in &mut groups {
            let letters = snapshot.letters.get(&*group.name).copied().unwrap_or_default();
            (group.dead_letters, group.last_dead_letter) = (letters.count, letters.last_at);
            add_reader(&mut snapshot.topics, group, usual);
        }
        snapshot.dead_letters = groups.iter().map(|group| group.dead_letters).sum();
        snapshot.groups = groups;
        if snapshot.sees.brokers {
            snapshot.arrived = snapshot.brokers.iter().map(BrokerRow::arrived).sum();
            snapshot.sent = snapshot.brokers.iter().map(BrokerRow::sent).sum();
        } else {
            // The next best figures, of what the user sees.
            snapshot.arrived = snapshot.topics.iter().map(|topic| topic.arrived).sum();
            snapshot.sent = snapshot.groups.iter().map(|group| group.finished).sum();
        }
    }

    fn broker_rows(&mut self, now: Instant) -> Vec<BrokerRow> {
        let mut rows = Vec::new();
        for (name, told) in &self.brokers {
            let shards = told.shards.iter().map(|status| {
                let rates = self.shards.entry((name.clone(), status.shard)).or_default();
                let busy_us = u64::try_from(status.busy.as_micros()).unwrap_or(u64::MAX);
                ShardRow {
                    status: status.clone(),
                    arrived: rates.arrived.note(status.messages_in, now),
                    sent: rates.sent.note(status.messages_out, now),
                    busy: (rates.busy_us.note(busy_us, now) / 1e6).min(1.0),
                }
            });
            rows.push(BrokerRow {
                name: name.clone(),
                address: told.address.clone(),
                silent_since: told.silent_since,
                shards: shards.collect(),
                full_in: fullest(&told.shards).filter(|_| told.silent_since.is_none()).and_then(
                    |status| self.disks.entry(name.clone()).or_default().note(status, now),
                ),
                retention: told.retention,
                failure: told.failure.clone(),
            });
        }
        self.shards.retain(|_, rates| rates.arrived.is_of(now));
        self.disks.retain(|name, _| self.brokers.contains_key(name));
        rows
    }

    /// Sorted by name.
    fn topic_rows(&mut self, now: Instant) -> Vec<TopicRow> {
        let mut topics: BTreeMap<String, (TopicRow, u64)> = BTreeMap::new();
        for figures in self.brokers.values().flat_map(|told| &told.topics) {
            let (topic, stored) = topics.entry(figures.topic.clone()).or_default();
            topic.message_type = figures.message_type;
            topic.latest_per_key = figures.latest_per_key;
            topic.retention_differs |= topic.brokers > 0 && topic.retention != figures.retention;
            topic.retention = figures.retention;
            topic.brokers += 1;
            topic.queues += u64::from(figures.queues);
            topic.messages += figures.messages;
            topic.handled += figures.handled;
            topic.bytes += figures.bytes;
            topic.last_stored_at = topic.last_stored_at.max(figures.last_stored_at);
            *stored += figures.stored;
        }
        let rows = topics.into_iter().map(|(name, (topic, stored))| {
            let rate = self.topics.entry(name.clone()).or_default();
            TopicRow { arrived: rate.note(stored, now), name, ..topic }
        });
        let rows = rows.collect();
        self.topics.retain(|_, rate| rate.is_of(now));
        rows
    }
}

/// Counts a group in the topics that it reads, and finds its unread messages that expire first.
fn add_reader(topics: &mut [TopicRow], group: &mut GroupRow, usual: Option<Duration>) {
    // One pass over the queues: a group may read thousands of topics.
    let mut delays: HashMap<&str, Duration> = HashMap::new();
    for queue in &group.queues {
        let longest = delays.entry(&queue.queue.topic).or_default();
        *longest = queue.delay.max(*longest);
    }
    let mut expiring = Vec::new();
    for name in group.topics.keys() {
        let Ok(at) = topics.binary_search_by(|topic| topic.name.cmp(name)) else { continue };
        let (topic, delay) = (&mut topics[at], delays.get(&**name).copied().unwrap_or_default());
        topic.groups += 1;
        // A compacted topic keeps the newest message of each key.
        let kept = topic.retention.or(usual).filter(|_| !topic.latest_per_key);
        expiring.extend(kept.and_then(|kept| Expiry::of(name, delay, kept)));
        if group.state != State::Forgotten
            && topic.slowest.as_ref().is_none_or(|(_, known)| delay > *known)
        {
            topic.slowest = Some((Arc::clone(&group.name), delay));
        }
    }
    group.expiry = expiring.into_iter().min_by_key(|expiry| expiry.left);
}

async fn lists(admin: &Admin, master: &BrokerStatus) -> ringmq::Result<Lists> {
    match tokio::try_join!(admin.progress(master, None), admin.topic_figures(master)) {
        // Brokers of 0.1.0 do not list groups and topics. A finding names them.
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Lists::default()),
        lists => lists,
    }
}

/// Adds the topics with messages on a master that groups have consumed only on other brokers.
async fn with_unread(
    admin: &Admin,
    master: &BrokerStatus,
    response: Response<Lists>,
    (everywhere, patience): (&Consumed, Option<Duration>),
) -> Response<Lists> {
    let (mut progress, topics) = response?;
    let stored: HashSet<&str> =
        topics.iter().filter(|it| it.messages > 0).map(|it| &*it.topic).collect();
    let wanted =
        everywhere.iter().filter(|(_, topic)| stored.contains(&**topic)).cloned().collect();
    let more = within(patience, missing(admin, master, &progress, wanted)).await?;
    progress.extend(more);
    Ok((progress, topics))
}

/// Asks for something without which the rest is still of use.
async fn optional<T>(
    is_wanted: bool,
    patience: Option<Duration>,
    asking: impl Future<Output = ringmq::Result<T>>,
) -> Option<T> {
    if !is_wanted {
        return None;
    }
    let response = within(patience, asking).await;
    response.inspect_err(|failure| tracing::debug!(why = failure.why, "a list is unknown")).ok()
}
