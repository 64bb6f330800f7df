//! Data that the executors and the control plane share.
//!
//! Invariant: no call of an executor waits. Locks are held only to copy or to append. A metric that
//! cannot be published at once is published a second later, because metrics are cumulative.
//!
//! The state that concerns the controller is in `election_state`.

use super::election_state::SharedElectionState;
use super::known_logs::KnownLogStore;
use super::peer_store::PeerBrokerStore;
use super::replica_set::RoleReview;
use super::users::UserChangeLog;
use hdrhistogram::Histogram;
use ringmq_core::moves::QueueMove;
use ringmq_core::route::{TopicChange, TopicRoutes, UserChange};
use ringmq_core::{FilterFunctionStats, GroupLag, ShardMetrics, UnreadExpiry};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// Latencies of one shard since it was opened, in nanoseconds.
#[derive(Debug, Clone)]
pub struct ShardLatencies {
    /// From a record's arrival to its acknowledgement.
    pub append_to_ack: Histogram<u64>,
    /// Duration of one durable write or sync.
    pub flush: Histogram<u64>,
    /// Time to encode and write the index of one segment.
    pub index_write: Histogram<u64>,
}

impl Default for ShardLatencies {
    fn default() -> ShardLatencies {
        // 1 µs to a minute at two digits: 27 KiB each, copied in about a microsecond.
        let histogram = || {
            Histogram::new_with_bounds(1_000, 60_000_000_000, 2).expect("the bounds are in order")
        };
        ShardLatencies { append_to_ack: histogram(), flush: histogram(), index_write: histogram() }
    }
}

/// The metrics that one shard published last.
#[derive(Debug, Clone, Default)]
pub(crate) struct PublishedMetrics {
    pub(crate) stats: ShardMetrics,
    pub(crate) latency: ShardLatencies,
    /// Lag of the consumer groups on the shard's queues.
    pub(crate) lags: Arc<[GroupLag]>,
    pub(crate) expiries: Arc<[UnreadExpiry]>,
    pub(crate) functions: Vec<FilterFunctionStats>,
}

/// Topic changes and route subscriptions from the executors, waiting for the name server links.
#[derive(Debug, Default)]
pub(crate) struct NamesrvOutbox {
    pub(crate) topics: Vec<TopicChange>,
    pub(crate) route_subscriptions: Vec<(String, u16)>,
}

#[derive(Debug, Default)]
struct SharedShardState {
    published: Mutex<PublishedMetrics>,
    failure: Mutex<Option<String>>,
    /// Why the shard rejects messages although it can write.
    rejection: Mutex<Option<String>>,
    has_pending_routes: AtomicBool,
    /// Pending route updates by topic. Only the newest is kept, so their number is limited by the
    /// topics that the shard watches.
    pending_routes: Mutex<BTreeMap<String, TopicRoutes>>,
}

/// The addresses of the name servers, each with the name that it was looked up by.
type KnownNameServers = BTreeMap<SocketAddr, String>;

/// State that the executors and the control plane share: metrics, health, routes and elections.
#[derive(Debug, Default)]
pub struct ControlPlaneState {
    shards: Vec<SharedShardState>,
    ready: AtomicBool,
    /// The initial metadata sync with other brokers has ended.
    synced: AtomicBool,
    pub(super) users: Mutex<UserChangeLog>,
    pub(super) name_servers: Mutex<KnownNameServers>,
    connections: AtomicI64,
    namesrv_links: AtomicI64,
    /// Names of name servers in the settings or from the discovery endpoint, also those that do not resolve.
    pub(super) namesrv_hosts: AtomicI64,
    /// Free bytes on the fullest disk, and its minimum free space.
    pub(crate) disk_free_and_min_bytes: (AtomicI64, AtomicI64),
    /// Number of files with messages that shards have truncated.
    pub(crate) truncated_files: AtomicI64,
    /// CPUs that the broker may use.
    pub(crate) cpus: AtomicI64,
    /// Number of executors.
    pub(crate) shard_threads: AtomicI64,
    /// Bytes sent from file to socket.
    pub(crate) file_to_socket_bytes: AtomicU64,
    /// Number of retired segment files reused for new segments.
    pub(crate) recycled_segments: AtomicU64,
    /// Requests rejected because their user exceeded a quota.
    pub(crate) over_quota: AtomicU64,
    outgoing: Mutex<NamesrvOutbox>,
    pub(crate) changed: Notify,
    /// The moves away from this broker, by topic.
    pub(super) moves: watch::Sender<BTreeMap<String, Vec<QueueMove>>>,
    /// host:port of the master of this broker's replica set.
    master: Mutex<Option<String>>,
    /// A name server has another master under this broker's name.
    has_rival_master: AtomicBool,
    /// The cluster knows this master's name by another data directory. What the broker stored would
    /// be gone when that one returns, so it neither registers nor accepts messages.
    is_unconfirmed: AtomicBool,
    pub(super) elections: SharedElectionState,
    pub(crate) peer_store: PeerBrokerStore,
    pub(crate) known_logs: KnownLogStore,
    pub(crate) role_review: RoleReview,
}

impl ControlPlaneState {
    /// Creates the state of a broker that is not ready yet.
    pub fn new(shards: u16) -> ControlPlaneState {
        ControlPlaneState {
            shards: (0..shards).map(|_| SharedShardState::default()).collect(),
            elections: SharedElectionState::new(shards),
            ..ControlPlaneState::default()
        }
    }

    /// Sets the address of the replica set's master, as a name server reports it.
    pub(crate) fn set_master(&self, address: Option<&str>) {
        let mut master = lock(&self.master);
        if master.as_deref() != address {
            *master = address.map(str::to_owned);
        }
    }

    pub(super) fn name_servers(&self) -> KnownNameServers {
        lock(&self.name_servers).clone()
    }

    pub(crate) fn set_rival_master(&self, exists: bool) {
        self.has_rival_master.store(exists, Ordering::Relaxed);
    }

    pub(super) fn has_rival_master(&self) -> bool {
        self.has_rival_master.load(Ordering::Relaxed)
    }

    /// Returns whether that has changed.
    pub(super) fn set_unconfirmed(&self, is_unconfirmed: bool) -> bool {
        self.is_unconfirmed.swap(is_unconfirmed, Ordering::Relaxed) != is_unconfirmed
    }

    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed.load(Ordering::Relaxed)
    }

    /// Whether another broker has become the master of this replica set. Without replication, a
    /// rival master is only a name clash. A controller lets the operator choose between rivals.
    pub(crate) fn is_replaced_as_master(&self) -> bool {
        self.has_rival_master()
            && self.lacks_controller()
            && self.shards.iter().any(|shard| lock(&shard.published).stats.is_replicated)
    }

    pub(crate) fn master_address(&self) -> Option<String> {
        lock(&self.master).clone()
    }

    /// Publishes a shard's statistics and latencies since it was opened. Executors call this each
    /// second.
    pub fn publish_stats(&self, shard: u16, stats: ShardMetrics, latency: &ShardLatencies) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        // A scrape is copying. The totals of the next second include these.
        let Ok(mut slot) = shard.published.try_lock() else { return };
        slot.stats = stats;
        copy_histogram(&latency.append_to_ack, &mut slot.latency.append_to_ack);
        copy_histogram(&latency.flush, &mut slot.latency.flush);
        copy_histogram(&latency.index_write, &mut slot.latency.index_write);
    }

    /// Publishes the lag of consumer groups on a shard's queues. Executors call this each second.
    pub fn publish_lags(&self, shard: u16, lags: Arc<[GroupLag]>) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        if let Ok(mut slot) = shard.published.try_lock() {
            slot.lags = lags;
        }
    }

    /// Publishes the groups that lose unread messages on a shard. Executors call this each second.
    pub fn publish_expiries(&self, shard: u16, expiries: Arc<[UnreadExpiry]>) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        if let Ok(mut slot) = shard.published.try_lock() {
            slot.expiries = expiries;
        }
    }

    /// Publishes the counters of a shard's functions. Executors call this each second.
    pub fn publish_functions(&self, shard: u16, functions: Vec<FilterFunctionStats>) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        if let Ok(mut slot) = shard.published.try_lock() {
            slot.functions = functions;
        }
    }

    pub(super) fn has_functions(&self) -> bool {
        self.shards.first().is_some_and(|home| !lock(&home.published).functions.is_empty())
    }

    /// Queues a topic's creation, change or deletion for the name servers.
    pub fn report_topic_change(&self, change: TopicChange) {
        lock(&self.outgoing).topics.push(change);
        self.changed.notify_one();
    }

    /// Queues a user's creation, change or deletion for the name servers.
    pub fn report_user_change(&self, change: UserChange) {
        lock(&self.users).apply(change);
        self.changed.notify_one();
    }

    /// Subscribes the shard to the current and future routes of this topic.
    pub fn watch_routes(&self, topic: String, shard: u16) {
        lock(&self.outgoing).route_subscriptions.push((topic, shard));
        self.changed.notify_one();
    }

    /// Takes the routes that arrived for the shard. This costs one relaxed load if there are none.
    pub fn take_routes(&self, shard: u16) -> Vec<TopicRoutes> {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return Vec::new() };
        if !shard.has_pending_routes.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut routes = lock(&shard.pending_routes);
        shard.has_pending_routes.store(false, Ordering::Relaxed);
        std::mem::take(&mut *routes).into_values().collect()
    }

    /// Sets whether the broker serves. While it does, it is registered at the name servers.
    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Records that the shard has permanently stopped writing. Returns whether this is its first
    /// failure.
    pub fn mark_failed(&self, shard: u16, reason: String) -> bool {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return false };
        let mut failure = lock(&shard.failure);
        let is_first = failure.is_none();
        failure.get_or_insert(reason);
        is_first
    }

    /// Sets why the shard rejects messages, if it does. Returns whether that changed from or to
    /// `None`.
    pub fn set_send_rejection_reason(&self, shard: u16, reason: Option<String>) -> bool {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return false };
        let mut rejection = lock(&shard.rejection);
        let has_changed = rejection.is_some() != reason.is_some();
        *rejection = reason;
        has_changed
    }

    /// Sets the free bytes of the fullest disk, and its minimum free space.
    pub(crate) fn set_disk_space(&self, free: u64, min_free: u64) {
        let to_gauge = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.disk_free_and_min_bytes.0.store(to_gauge(free), Ordering::Relaxed);
        self.disk_free_and_min_bytes.1.store(to_gauge(min_free), Ordering::Relaxed);
    }

    /// Counts connections that were opened, or closed if `delta` is negative.
    pub fn add_connections(&self, delta: isize) {
        self.connections.fetch_add(delta as i64, Ordering::Relaxed);
    }

    pub(crate) fn take_outgoing(&self) -> NamesrvOutbox {
        std::mem::take(&mut *lock(&self.outgoing))
    }

    pub(crate) fn push_routes(&self, shard: u16, routes: TopicRoutes) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        let mut waiting = lock(&shard.pending_routes);
        waiting.insert(routes.topic.clone(), routes);
        shard.has_pending_routes.store(true, Ordering::Relaxed);
    }

    /// Marks the initial metadata sync as ended, so that the broker may register at the name
    /// servers.
    pub(crate) fn mark_metadata_synced(&self) {
        self.synced.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Whether the broker is drained and has nothing left to consume.
    pub(crate) fn is_fully_drained(&self) -> bool {
        self.shards.iter().all(|shard| {
            let ShardMetrics { drained, backlog: behind, .. } = lock(&shard.published).stats;
            drained && behind == 0
        })
    }

    /// Whether the initial sync of what other brokers changed while this one was offline has ended.
    pub(crate) fn is_metadata_synced(&self) -> bool {
        self.synced.load(Ordering::Relaxed)
    }

    /// Whether name servers should list the broker.
    pub(crate) fn should_register(&self) -> bool {
        self.is_ready() && self.is_metadata_synced() && !self.is_unconfirmed()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Returns why the broker is unavailable or rejects messages, if it does.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        self.unavailable_reason().or_else(|| {
            (0..self.shards.len()).find_map(|number| {
                let reason = self.rejection_reason(number)?;
                Some(format!("shard {number} refuses messages: {reason}"))
            })
        })
    }

    /// Why a shard takes no messages. An executor that its disk has blocked cannot say so itself.
    fn rejection_reason(&self, shard: usize) -> Option<String> {
        if self.is_blocked_in_staging_copy(shard) {
            return Some("its disk is not responding".to_owned());
        }
        lock(&self.shards[shard].rejection).clone()
    }

    /// Corrupt bytes of the log that are not repaired yet.
    pub(crate) fn unrepaired_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| lock(&shard.published).stats.unrepaired_bytes).sum()
    }

    /// By how many bytes a slave is behind its master, unless it has all that is in sync.
    pub(super) fn out_of_sync_bytes(&self) -> Option<u64> {
        let stats = || self.shards.iter().map(|shard| lock(&shard.published).stats);
        let is_behind = stats().any(|it| it.seen_elsewhere_bytes > 0);
        is_behind.then(|| stats().map(|it| it.replica_lag_bytes).sum())
    }

    /// Returns why the broker is unavailable: a shard has failed, or it is starting or stopping.
    pub(crate) fn unavailable_reason(&self) -> Option<String> {
        for (number, shard) in self.shards.iter().enumerate() {
            if let Some(reason) = &*lock(&shard.failure) {
                return Some(format!("shard {number} stopped writing: {reason}"));
            }
        }
        (!self.is_ready()).then(|| "the broker is starting or stopping".to_owned())
    }

    pub(crate) fn connection_count(&self) -> i64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Counts links to name servers that began, or ended if `delta` is negative.
    pub(crate) fn add_namesrv_links(&self, delta: i64) {
        self.namesrv_links.fetch_add(delta, Ordering::Relaxed);
    }

    pub(crate) fn namesrv_link_count(&self) -> i64 {
        self.namesrv_links.load(Ordering::Relaxed)
    }

    pub(crate) fn published_metrics(&self) -> Vec<PublishedMetrics> {
        self.shards.iter().map(|shard| lock(&shard.published).clone()).collect()
    }

    pub(crate) fn rejecting_shards(&self) -> Vec<bool> {
        (0..self.shards.len()).map(|shard| self.rejection_reason(shard).is_some()).collect()
    }

    pub(crate) fn failed_shards(&self) -> Vec<bool> {
        self.shards.iter().map(|shard| lock(&shard.failure).is_some()).collect()
    }
}

/// Locks, ignoring poisoning: the data is consistent after every statement.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn copy_histogram(from: &Histogram<u64>, to: &mut Histogram<u64>) {
    // The executor's histogram may have other bounds than the default.
    if to.set_to(from).is_err() {
        to.clone_from(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_routes_of_a_topic_are_kept() {
        let shared = ControlPlaneState::new(2);
        assert!(shared.take_routes(1).is_empty());
        let routes = |topic: &str| TopicRoutes { topic: topic.to_owned(), brokers: Vec::new() };
        for topic in ["a", "b", "a"] {
            shared.push_routes(1, routes(topic));
        }
        assert_eq!(shared.take_routes(0), []);
        assert_eq!(shared.take_routes(1), [routes("a"), routes("b")]);
        assert_eq!(shared.take_routes(1), []);
        assert_eq!(shared.take_routes(9), []);
    }

    #[test]
    fn a_failed_shard_stays_failed_with_its_first_reason() {
        let shared = ControlPlaneState::new(2);
        assert!(shared.unready_reason().is_some_and(|reason| reason.contains("starting")));
        shared.set_ready(true);
        assert_eq!(shared.unready_reason(), None);
        assert!(shared.mark_failed(1, "EIO".to_owned()));
        assert!(!shared.mark_failed(1, "later".to_owned()));
        assert_eq!(shared.unready_reason().as_deref(), Some("shard 1 stopped writing: EIO"));
        assert_eq!(shared.failed_shards(), [false, true]);
    }

    #[test]
    fn a_shard_that_rejects_messages_is_unready_until_it_accepts_them_again() {
        let shared = ControlPlaneState::new(2);
        shared.set_ready(true);
        assert!(shared.set_send_rejection_reason(1, Some("the disk is full".to_owned())));
        assert!(!shared.set_send_rejection_reason(1, Some("the disk is full".to_owned())));
        let reason = shared.unready_reason().unwrap();
        assert_eq!(reason, "shard 1 refuses messages: the disk is full");
        assert_eq!(
            (shared.unavailable_reason(), shared.rejecting_shards()),
            (None, vec![false, true])
        );
        assert!(shared.set_send_rejection_reason(1, None));
        assert_eq!(shared.unready_reason(), None);
    }

    #[test]
    fn published_stats_replace_the_earlier_ones() {
        let shared = ControlPlaneState::new(1);
        let mut latency = ShardLatencies::default();
        for round in 1..=3 {
            latency.append_to_ack.record(round * 1_000_000).unwrap();
            let stats = ShardMetrics { messages_in: round, ..ShardMetrics::default() };
            shared.publish_stats(0, stats, &latency);
        }
        let published = shared.published_metrics();
        assert_eq!(published[0].stats.messages_in, 3);
        assert_eq!(published[0].latency.append_to_ack.len(), 3);
        shared.publish_stats(7, ShardMetrics::default(), &latency);
    }
}
