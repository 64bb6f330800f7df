//! Polls all brokers, and joins their responses into a snapshot.

use super::dead_letters;
use super::disk::{FreeSpaceHistory, shard_with_fullest_disk};
use super::groups::{GroupLagState, GroupRow, GroupTracker, UnreadExpiry, add_clients};
use super::health::{BrokerProber, ClusterHealth};
use super::permissions::{PERMISSIONS_TTL, UserAccess, probe_permissions};
use super::rate::SmoothedRate;
use super::response::{QueryFailure, QueryResult, with_timeout};
use super::roster::BrokerRoster;
use super::snapshot::{BrokerRow, ClusterSnapshot, ShardRow, TopicRow};
use super::unread::{GroupTopicPairs, fetch_missing_progress, group_topic_pairs};
use futures_util::future::{BoxFuture, join_all};
use ringmq::{Admin, BrokerStatus, QueueProgress, ShardStatus, TopicFigures};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// Query timeout in continuous polling, so that an unresponsive broker does not delay the next
/// poll.
const WATCH_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// What a snapshot is for, which determines its queries and their timeout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InspectionMode {
    /// Groups and topics, once.
    #[default]
    GroupsAndTopicsOnce,
    /// Everything, once. What the user may not see is unknown.
    EverythingOnce,
    /// Everything that the user may see, continuously.
    Continuous,
}

/// The last response of a master.
#[derive(Debug, Default)]
struct LastMasterResponse {
    address: String,
    shards: Vec<ShardStatus>,
    progress: Vec<QueueProgress>,
    topics: Vec<TopicFigures>,
    retention: Option<Duration>,
    failure: Option<QueryFailure>,
    unresponsive_since: Option<SystemTime>,
    at: Option<Instant>,
}

/// The groups and topics of a master.
type GroupsAndTopics = (Vec<QueueProgress>, Vec<TopicFigures>);

/// Takes snapshots of the cluster. Between them it keeps counters for rates, and each master's last
/// response.
#[derive(Debug, Default)]
pub struct ClusterInspector {
    mode: InspectionMode,
    prober: BrokerProber,
    brokers: BTreeMap<String, LastMasterResponse>,
    groups: GroupTracker,
    shard_rates: HashMap<(String, u16), ShardRates>,
    disks: HashMap<String, FreeSpaceHistory>,
    topics: HashMap<String, SmoothedRate>,
    cached_access: Option<(Instant, UserAccess)>,
}

/// Counters of a shard.
#[derive(Debug, Default)]
struct ShardRates {
    incoming: SmoothedRate,
    outgoing: SmoothedRate,
    busy_us: SmoothedRate,
}

impl ClusterInspector {
    /// Creates an inspector without history.
    pub fn new(mode: InspectionMode) -> ClusterInspector {
        ClusterInspector { mode, ..ClusterInspector::default() }
    }

    /// Queries all brokers. A group whose oldest message has waited for longer than `lag_threshold`
    /// is lagging. Fails only if no name server responds, or none serves this client.
    pub fn snapshot<'a>(
        &'a mut self,
        admin: &'a Admin,
        has_user: bool,
        lag_threshold: Duration,
    ) -> BoxFuture<'a, ringmq::Result<ClusterSnapshot>> {
        Box::pin(async move {
            let UserAccess { has_access_control, may_view } =
                self.user_access(admin, has_user).await?;
            let timeout = (self.mode == InspectionMode::Continuous).then_some(WATCH_QUERY_TIMEOUT);
            let with_brokers = may_view.brokers && self.mode != InspectionMode::GroupsAndTopicsOnce;
            // The controller needs the same permission as the list of clients.
            let roster =
                BrokerRoster::fetch_with(admin, with_brokers && may_view.clients, timeout).await?;
            let mut masters = roster.connected.clone();
            masters.retain(|broker| broker.broker_id == 0 && broker.shards > 0);
            let mut requests = Vec::new();
            for master in &masters {
                requests.push(with_timeout(timeout, fetch_groups_and_topics(admin, master)));
            }
            let probed: &[BrokerStatus] = if with_brokers { &roster.connected } else { &[] };
            // Without a master, both requests would wait for one.
            let has_master = !masters.is_empty();
            let (probes, lists, clients, names, functions, canaries) = tokio::join!(
                self.prober.probe_all(admin, probed, timeout),
                join_all(requests),
                query_optional(has_master && may_view.clients, timeout, admin.clients()),
                query_optional(has_master, timeout, admin.groups("")),
                query_optional(
                    has_master && self.mode != InspectionMode::GroupsAndTopicsOnce,
                    timeout,
                    admin.functions()
                ),
                query_optional(
                    has_master && self.mode != InspectionMode::GroupsAndTopicsOnce,
                    timeout,
                    admin.canaries()
                ),
            );
            let cluster = roster.connected.first().map(|broker| broker.cluster.clone());
            let health = ClusterHealth { roster, probes };
            let everywhere =
                group_topic_pairs(lists.iter().flatten().flat_map(|(progress, _)| progress));
            let mut requests = Vec::new();
            for (master, response) in masters.iter().zip(lists) {
                requests.push(add_unstarted_group_progress(
                    admin,
                    master,
                    response,
                    &everywhere,
                    timeout,
                ));
            }
            let lists = join_all(requests).await;
            self.store_responses(&health, masters.into_iter().zip(lists).collect());
            let mut snapshot = ClusterSnapshot {
                at: Some(SystemTime::now()),
                cluster: cluster.unwrap_or_default(),
                health,
                are_clients_known: clients.is_some(),
                clients: clients.unwrap_or_default(),
                functions,
                canaries,
                has_access_control,
                may_view,
                ..ClusterSnapshot::default()
            };
            self.fill_snapshot(&mut snapshot, names.unwrap_or_default(), lag_threshold);
            Ok(snapshot)
        })
    }

    async fn user_access(&mut self, admin: &Admin, has_user: bool) -> ringmq::Result<UserAccess> {
        match self.cached_access {
            _ if self.mode != InspectionMode::Continuous => Ok(UserAccess::default()),
            Some((at, cached)) if at.elapsed() < PERMISSIONS_TTL => Ok(cached),
            _ => {
                let found = probe_permissions(admin, has_user, &admin.brokers().await?).await?;
                // Without access control nothing is hidden, and it may be switched on at any time.
                self.cached_access = found.has_access_control.then(|| (Instant::now(), found));
                Ok(found)
            }
        }
    }

    /// Stores the masters' responses. A master that did not respond keeps its previous one.
    fn store_responses(
        &mut self,
        health: &ClusterHealth,
        responses: Vec<(BrokerStatus, QueryResult<GroupsAndTopics>)>,
    ) {
        let now = SystemTime::now();
        let roster = &health.roster;
        let without_master = roster.sets_without_master();
        self.brokers
            .retain(|name, _| roster.master(name).is_some() || without_master.contains(&**name));
        for (master, response) in responses {
            let probe = health.master(&master.broker);
            let cached = self.brokers.entry(master.broker).or_default();
            cached.address = master.address;
            if let Some(shards) = probe.and_then(|probe| probe.shards.as_ref().ok()) {
                cached.shards.clone_from(shards);
            }
            if let Some(report) = probe.and_then(|probe| probe.report.as_ref().ok()) {
                cached.retention = report.retention;
            }
            match response {
                Ok(lists) => {
                    (cached.progress, cached.topics) = lists;
                    (cached.failure, cached.unresponsive_since, cached.at) =
                        (None, None, Some(Instant::now()));
                }
                Err(failure) => {
                    cached.failure = Some(failure);
                    cached.unresponsive_since.get_or_insert(now);
                }
            }
        }
        for set in without_master {
            let cached = self.brokers.entry(set.to_owned()).or_default();
            let master =
                roster.offline.iter().find(|it| it.replica_set == set && it.slave_number.is_none());
            let since = master.and_then(|master| now.checked_sub(master.offline_for?));
            cached.failure = None;
            cached.unresponsive_since.get_or_insert(since.unwrap_or(now));
            if let Some(master) = master {
                cached.address.clone_from(&master.address);
            }
        }
    }

    fn fill_snapshot(
        &mut self,
        snapshot: &mut ClusterSnapshot,
        names: Vec<String>,
        lag_threshold: Duration,
    ) {
        let now = Instant::now();
        snapshot.brokers = self.broker_rows(now);
        snapshot.topics = self.topic_rows(now);
        snapshot.dead_letters_by_group = dead_letters::count_by_group(&snapshot.topics);
        let mut progress = Vec::new();
        for cached in self.brokers.values() {
            // Unconsumed messages on an unresponsive broker keep ageing.
            let staleness = cached.at.filter(|_| cached.unresponsive_since.is_some());
            let staleness = staleness.map_or(Duration::ZERO, |at| now.duration_since(at));
            progress.extend(cached.progress.iter().cloned().map(|mut queue| {
                queue.age = queue.age.map(|age| age + staleness);
                queue
            }));
        }
        let mut groups = self.groups.build_rows(&progress, names, lag_threshold, now);
        add_clients(&mut groups, &snapshot.clients);
        let is_complete = snapshot.are_clients_known && snapshot.offline_masters().is_empty();
        self.groups.mark_unused(&mut groups, is_complete, now);
        for group in &mut groups {
            let dlq = snapshot.dead_letters_by_group.get(&*group.name).copied().unwrap_or_default();
            group.dead_letters = dlq.count;
            add_group_to_topics(&mut snapshot.topics, group);
        }
        snapshot.dead_letters = groups.iter().map(|group| group.dead_letters).sum();
        snapshot.groups = groups;
        if snapshot.may_view.brokers {
            snapshot.in_rate = snapshot.brokers.iter().map(BrokerRow::in_rate).sum();
            snapshot.out_rate = snapshot.brokers.iter().map(BrokerRow::out_rate).sum();
        } else {
            // Without broker metrics, approximate the rates from the topics and groups that the
            // user may see.
            snapshot.in_rate = snapshot.topics.iter().map(|topic| topic.in_rate).sum();
            snapshot.out_rate = snapshot.groups.iter().map(|group| group.consume_rate).sum();
        }
    }

    fn broker_rows(&mut self, now: Instant) -> Vec<BrokerRow> {
        let mut rows = Vec::new();
        for (name, cached) in &self.brokers {
            let shards = cached.shards.iter().map(|status| {
                let rates = self.shard_rates.entry((name.clone(), status.shard)).or_default();
                let busy_us = u64::try_from(status.busy.as_micros()).unwrap_or(u64::MAX);
                ShardRow {
                    status: status.clone(),
                    in_rate: rates.incoming.sample(status.messages_in, now),
                    out_rate: rates.outgoing.sample(status.messages_out, now),
                    busy: (rates.busy_us.sample(busy_us, now) / 1e6).min(1.0),
                }
            });
            rows.push(BrokerRow {
                name: name.clone(),
                address: cached.address.clone(),
                unresponsive_since: cached.unresponsive_since,
                shards: shards.collect(),
                disk_full_in: shard_with_fullest_disk(&cached.shards)
                    .filter(|_| cached.unresponsive_since.is_none())
                    .and_then(|status| {
                        self.disks
                            .entry(name.clone())
                            .or_default()
                            .record_and_forecast_full(status, now)
                    }),
                retention: cached.retention,
                failure: cached.failure.clone(),
            });
        }
        self.shard_rates.retain(|_, rates| rates.incoming.was_sampled_at(now));
        self.disks.retain(|name, _| self.brokers.contains_key(name));
        rows
    }

    /// Aggregates each topic over all brokers, sorted by name.
    fn topic_rows(&mut self, now: Instant) -> Vec<TopicRow> {
        let mut topics: BTreeMap<String, (TopicRow, u64)> = BTreeMap::new();
        for stats in self.brokers.values().flat_map(|cached| &cached.topics) {
            let (topic, stored) = topics.entry(stats.topic.clone()).or_default();
            topic.message_type = stats.message_type;
            topic.compaction_differs |=
                topic.brokers > 0 && topic.is_compacted != stats.latest_per_key;
            topic.is_compacted = stats.latest_per_key;
            topic.retention_differs |= topic.brokers > 0 && topic.retention != stats.retention;
            topic.retention = stats.retention;
            topic.brokers += 1;
            topic.queues += u64::from(stats.queues);
            topic.messages += stats.messages;
            topic.handled_dead_letters += stats.handled;
            topic.bytes += stats.bytes;
            topic.last_stored_at = topic.last_stored_at.max(stats.last_stored_at);
            *stored += stats.stored;
        }
        let rows = topics.into_iter().map(|(name, (topic, stored))| {
            let rate = self.topics.entry(name.clone()).or_default();
            TopicRow { in_rate: rate.sample(stored, now), name, ..topic }
        });
        let rows = rows.collect();
        self.topics.retain(|_, rate| rate.was_sampled_at(now));
        rows
    }
}

/// Counts a group in the topics that it reads, and finds its unread messages that expire first.
fn add_group_to_topics(topics: &mut [TopicRow], group: &mut GroupRow) {
    // One pass over the queues: a group may read thousands of topics.
    let mut delays: HashMap<&str, Duration> = HashMap::new();
    for queue in &group.queues {
        let longest = delays.entry(&queue.queue.topic).or_default();
        *longest = queue.oldest_unconsumed_age.max(*longest);
    }
    let mut expiring = Vec::new();
    for name in group.topics.keys() {
        let Ok(at) = topics.binary_search_by(|topic| topic.name.cmp(name)) else { continue };
        let topic = &mut topics[at];
        let delay = delays.get(&**name).copied().unwrap_or_default();
        topic.groups += 1;
        // A compacted topic keeps the newest message of each key. Only brokers know when their own
        // retention applies, and they report that to users who may see their metrics.
        let retention = topic.retention.filter(|_| !topic.is_compacted);
        expiring.extend(
            retention.and_then(|retention| UnreadExpiry::if_imminent(name, delay, retention)),
        );
        if group.state != GroupLagState::Unused
            && topic.slowest_group.as_ref().is_none_or(|(_, longest)| delay > *longest)
        {
            topic.slowest_group = Some((Arc::clone(&group.name), delay));
        }
    }
    group.expiry = expiring.into_iter().min_by_key(|expiry| expiry.time_left);
}

async fn fetch_groups_and_topics(
    admin: &Admin,
    master: &BrokerStatus,
) -> ringmq::Result<GroupsAndTopics> {
    tokio::try_join!(admin.progress(master, None), admin.topic_figures(master))
}

/// Adds the topics with messages on a master that groups have consumed only on other brokers.
async fn add_unstarted_group_progress(
    admin: &Admin,
    master: &BrokerStatus,
    response: QueryResult<GroupsAndTopics>,
    consumed_in_cluster: &GroupTopicPairs,
    timeout: Option<Duration>,
) -> QueryResult<GroupsAndTopics> {
    let (mut progress, topics) = response?;
    let stored: HashSet<&str> =
        topics.iter().filter(|it| it.messages > 0).map(|it| &*it.topic).collect();
    let expected = consumed_in_cluster
        .iter()
        .filter(|(_, topic)| stored.contains(&**topic))
        .cloned()
        .collect();
    let more =
        with_timeout(timeout, fetch_missing_progress(admin, master, &progress, expected)).await?;
    progress.extend(more);
    Ok((progress, topics))
}

/// Runs a query that a snapshot can do without. Returns `None` if it is not needed or fails.
async fn query_optional<T>(
    is_needed: bool,
    timeout: Option<Duration>,
    query: impl Future<Output = ringmq::Result<T>>,
) -> Option<T> {
    if !is_needed {
        return None;
    }
    let response = with_timeout(timeout, query).await;
    response.inspect_err(|failure| tracing::debug!(why = failure.reason, "a list is unknown")).ok()
}
