//! Data that the executors and the control plane share.
//!
//! Invariant: no call of an executor waits. Locks are held only to copy or to append. A figure that
//! cannot be published at once is published a second later, because figures are totals.
//!
//! `elected` has what concerns a controller.

use super::elected::Elections;
use super::roster::Roster;
use super::users::Users;
use hdrhistogram::Histogram;
use ringmq_core::moves::Move;
use ringmq_core::route::{TopicChange, TopicRoutes, UserChange};
use ringmq_core::{Figures, FunctionUsage, GroupLag};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Notify, watch};

/// Latencies of one shard since it was opened, in nanoseconds.
#[derive(Debug, Clone)]
pub struct Latency {
    /// From a record's arrival to its acknowledgement.
    pub append: Histogram<u64>,
    /// Of one durable write or sync.
    pub flush: Histogram<u64>,
    /// Of encoding and writing the index of one segment.
    pub index: Histogram<u64>,
}

impl Default for Latency {
    fn default() -> Latency {
        // 1 µs to a minute at two digits: 27 KiB each, copied in about a microsecond.
        let histogram = || {
            Histogram::new_with_bounds(1_000, 60_000_000_000, 2).expect("the bounds are in order")
        };
        Latency { append: histogram(), flush: histogram(), index: histogram() }
    }
}

/// What one shard published last.
#[derive(Debug, Clone, Default)]
pub(crate) struct Published {
    pub(crate) figures: Figures,
    pub(crate) latency: Latency,
    /// How many messages groups have not consumed on the shard's queues.
    pub(crate) lags: Arc<[GroupLag]>,
    pub(crate) functions: Vec<FunctionUsage>,
}

/// Changes from the executors for the links.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(crate) topics: Vec<TopicChange>,
    pub(crate) watches: Vec<(String, u16)>,
}

#[derive(Debug, Default)]
struct Shard {
    published: Mutex<Published>,
    failure: Mutex<Option<String>>,
    /// Why it takes no messages although it can write.
    refuses: Mutex<Option<String>>,
    has_routes: AtomicBool,
    /// By topic. Only the newest routes count, so their number is limited by the topics that the
    /// shard watches.
    routes: Mutex<BTreeMap<String, TopicRoutes>>,
}

/// The addresses of the name servers. Each has the name that it was looked up by, and the features
/// that it had when it last responded.
type NameServers = BTreeMap<SocketAddr, (String, Option<u64>)>;

/// See the module.
#[derive(Debug)]
pub struct Shared {
    shards: Vec<Shard>,
    ready: AtomicBool,
    /// Other brokers were asked for their changes.
    settled: AtomicBool,
    pub(super) users: Mutex<Users>,
    pub(super) name_servers: Mutex<NameServers>,
    connections: AtomicI64,
    links: AtomicI64,
    /// Free bytes on the fullest disk, and its watermark.
    pub(crate) disk: (AtomicI64, AtomicI64),
    /// Files with messages that shards have truncated.
    pub(crate) truncated_files: AtomicI64,
    /// Bytes sent from file to socket.
    pub(crate) transferred: AtomicU64,
    /// Retired segments that became new ones.
    pub(crate) recycled: AtomicU64,
    /// Requests refused because their user was over a limit.
    pub(crate) over_quota: AtomicU64,
    outgoing: Mutex<Outgoing>,
    pub(crate) changed: Notify,
    /// The moves away from this broker, by topic.
    pub(super) moves: watch::Sender<BTreeMap<String, Vec<Move>>>,
    /// host:port of the broker that leads this broker's set.
    master: Mutex<Option<String>>,
    /// A name server has another master under this broker's name.
    rival: AtomicBool,
    pub(super) elections: Elections,
    pub(crate) roster: Roster,
}

impl Shared {
    /// For a broker with this many shards, which is not ready.
    pub fn new(shards: u16) -> Shared {
        Shared {
            shards: (0..shards).map(|_| Shard::default()).collect(),
            ready: AtomicBool::new(false),
            settled: AtomicBool::new(false),
            users: Mutex::default(),
            name_servers: Mutex::default(),
            connections: AtomicI64::new(0),
            links: AtomicI64::new(0),
            disk: Default::default(),
            truncated_files: AtomicI64::new(0),
            transferred: AtomicU64::new(0),
            recycled: AtomicU64::new(0),
            over_quota: AtomicU64::new(0),
            outgoing: Mutex::default(),
            changed: Notify::new(),
            moves: watch::Sender::default(),
            master: Mutex::default(),
            rival: AtomicBool::new(false),
            elections: Elections::new(shards),
            roster: Roster::new(),
        }
    }

    /// Sets who leads this broker's set, as a name server has it.
    pub(crate) fn set_master(&self, address: Option<&str>) {
        let mut master = lock(&self.master);
        if master.as_deref() != address {
            *master = address.map(str::to_owned);
        }
    }

    pub(super) fn greeted_by(&self, name_server: SocketAddr, features: u64) {
        lock(&self.name_servers).entry(name_server).and_modify(|(_, seen)| *seen = Some(features));
    }

    pub(crate) fn name_servers(&self) -> NameServers {
        lock(&self.name_servers).clone()
    }

    pub(crate) fn set_rival(&self, is_there: bool) {
        self.rival.store(is_there, Ordering::Relaxed);
    }

    pub(super) fn has_rival(&self) -> bool {
        self.rival.load(Ordering::Relaxed)
    }

    /// Whether another broker leads this broker's set by now. Outside of a set, two brokers have the
    /// same name by mistake.
    pub(crate) fn is_replaced(&self) -> bool {
        self.has_rival()
            && !self.is_governed()
            && self.shards.iter().any(|shard| lock(&shard.published).figures.is_in_set)
    }

    pub(crate) fn master(&self) -> Option<String> {
        lock(&self.master).clone()
    }

    /// Publishes a shard's figures and latencies since it was opened. Executors call this each
    /// second.
    pub fn publish(&self, shard: u16, figures: Figures, latency: &Latency) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        // A scrape is copying. The totals of the next second include these.
        let Ok(mut slot) = shard.published.try_lock() else { return };
        slot.figures = figures;
        copy(&latency.append, &mut slot.latency.append);
        copy(&latency.flush, &mut slot.latency.flush);
        copy(&latency.index, &mut slot.latency.index);
    }

    /// Publishes how many messages groups have not consumed on a shard's queues. Executors call
    /// this each second.
    pub fn publish_lags(&self, shard: u16, lags: Arc<[GroupLag]>) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        if let Ok(mut slot) = shard.published.try_lock() {
            slot.lags = lags;
        }
    }

    /// Publishes the counters of a shard's functions. Executors call this each second.
    pub fn publish_functions(&self, shard: u16, functions: Vec<FunctionUsage>) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        if let Ok(mut slot) = shard.published.try_lock() {
            slot.functions = functions;
        }
    }

    pub(super) fn has_functions(&self) -> bool {
        self.shards.first().is_some_and(|home| !lock(&home.published).functions.is_empty())
    }

    /// A topic was made, changed or deleted, which the name servers must learn.
    pub fn topic(&self, change: TopicChange) {
        lock(&self.outgoing).topics.push(change);
        self.changed.notify_one();
    }

    /// A user was made, changed or deleted, which the name servers must learn.
    pub fn user(&self, change: UserChange) {
        lock(&self.users).apply(change);
        self.changed.notify_one();
    }

    /// The shard wants the routes of this topic, now and after each change.
    pub fn watch(&self, topic: String, shard: u16) {
        lock(&self.outgoing).watches.push((topic, shard));
        self.changed.notify_one();
    }

    /// Takes the routes that arrived for the shard. This costs one relaxed load if there are none.
    pub fn take_routes(&self, shard: u16) -> Vec<TopicRoutes> {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return Vec::new() };
        if !shard.has_routes.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut routes = lock(&shard.routes);
        shard.has_routes.store(false, Ordering::Relaxed);
        std::mem::take(&mut *routes).into_values().collect()
    }

    /// Sets whether the broker serves. While it does, it is registered at the name servers.
    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// The shard stopped writing, for good. Returns whether this is news.
    pub fn fail(&self, shard: u16, reason: String) -> bool {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return false };
        let mut failure = lock(&shard.failure);
        let is_news = failure.is_none();
        failure.get_or_insert(reason);
        is_news
    }

    /// Sets why the shard takes no messages, if so. Returns whether that changed from or to `None`.
    pub fn refuses(&self, shard: u16, reason: Option<String>) -> bool {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return false };
        let mut refuses = lock(&shard.refuses);
        let has_changed = refuses.is_some() != reason.is_some();
        *refuses = reason;
        has_changed
    }

    /// Sets the free bytes of the fullest disk, and its watermark.
    pub(crate) fn disk_has(&self, free: u64, wanted: u64) {
        let figure = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.disk.0.store(figure(free), Ordering::Relaxed);
        self.disk.1.store(figure(wanted), Ordering::Relaxed);
    }

    /// Counts connections that were opened, or closed if `delta` is negative.
    pub fn connections(&self, delta: isize) {
        self.connections.fetch_add(delta as i64, Ordering::Relaxed);
    }

    pub(crate) fn take_outgoing(&self) -> Outgoing {
        std::mem::take(&mut *lock(&self.outgoing))
    }

    pub(crate) fn give_routes(&self, shard: u16, routes: TopicRoutes) {
        let Some(shard) = self.shards.get(usize::from(shard)) else { return };
        let mut waiting = lock(&shard.routes);
        waiting.insert(routes.topic.clone(), routes);
        shard.has_routes.store(true, Ordering::Relaxed);
    }

    /// The broker has the topics and groups of the others, so clients may find it.
    pub(crate) fn settle(&self) {
        self.settled.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Whether the broker is drained and has nothing left to consume.
    pub(crate) fn is_done(&self) -> bool {
        self.shards.iter().all(|shard| {
            let Figures { drained, behind, .. } = lock(&shard.published).figures;
            drained && behind == 0
        })
    }

    /// Whether the broker knows what others changed while it was away.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.load(Ordering::Relaxed)
    }

    /// Whether name servers should list the broker.
    pub(crate) fn is_to_be_found(&self) -> bool {
        self.is_ready() && self.settled.load(Ordering::Relaxed)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Returns why the broker does not serve as it should or takes no messages, if so.
    pub(crate) fn unready(&self) -> Option<String> {
        self.unserving().or_else(|| {
            let mut refusing = self.shards.iter().enumerate();
            refusing.find_map(|(number, shard)| {
                let refuses = lock(&shard.refuses);
                refuses.as_ref().map(|reason| format!("shard {number} refuses messages: {reason}"))
            })
        })
    }

    /// Damaged bytes of the log that are not repaired yet.
    pub(crate) fn unrepaired_bytes(&self) -> u64 {
        self.shards.iter().map(|shard| lock(&shard.published).figures.unrepaired_bytes).sum()
    }

    /// Returns why the broker does not serve as it should, if so.
    pub(crate) fn unserving(&self) -> Option<String> {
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
    pub(crate) fn linked(&self, delta: i64) {
        self.links.fetch_add(delta, Ordering::Relaxed);
    }

    pub(crate) fn link_count(&self) -> i64 {
        self.links.load(Ordering::Relaxed)
    }

    pub(crate) fn published(&self) -> Vec<Published> {
        self.shards.iter().map(|shard| lock(&shard.published).clone()).collect()
    }

    pub(crate) fn refusing(&self) -> Vec<bool> {
        self.shards.iter().map(|shard| lock(&shard.refuses).is_some()).collect()
    }

    pub(crate) fn failed(&self) -> Vec<bool> {
        self.shards.iter().map(|shard| lock(&shard.failure).is_some()).collect()
    }
}

/// Locked data is complete after every statement, so a panic elsewhere does not damage it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn copy(from: &Histogram<u64>, to: &mut Histogram<u64>) {
    // The executor's histogram may have other bounds than the default.
    if to.set_to(from).is_err() {
        to.clone_from(from);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_routes_of_a_topic_count() {
        let shared = Shared::new(2);
        assert!(shared.take_routes(1).is_empty());
        let routes = |topic: &str| TopicRoutes { topic: topic.to_owned(), brokers: Vec::new() };
        for topic in ["a", "b", "a"] {
            shared.give_routes(1, routes(topic));
        }
        assert_eq!(shared.take_routes(0), []);
        assert_eq!(shared.take_routes(1), [routes("a"), routes("b")]);
        assert_eq!(shared.take_routes(1), []);
        assert_eq!(shared.take_routes(9), []);
    }

    #[test]
    fn a_failed_shard_stays_failed_with_its_first_reason() {
        let shared = Shared::new(2);
        assert!(shared.unready().is_some_and(|reason| reason.contains("starting")));
        shared.set_ready(true);
        assert_eq!(shared.unready(), None);
        assert!(shared.fail(1, "EIO".to_owned()));
        assert!(!shared.fail(1, "later".to_owned()));
        assert_eq!(shared.unready().as_deref(), Some("shard 1 stopped writing: EIO"));
        assert_eq!(shared.failed(), [false, true]);
    }

    #[test]
    fn a_shard_that_refuses_messages_is_unready_until_it_takes_them_again() {
        let shared = Shared::new(2);
        shared.set_ready(true);
        assert!(shared.refuses(1, Some("the disk is full".to_owned())));
        assert!(!shared.refuses(1, Some("the disk is full".to_owned())));
        let reason = shared.unready().unwrap();
        assert_eq!(reason, "shard 1 refuses messages: the disk is full");
        assert_eq!((shared.unserving(), shared.refusing()), (None, vec![false, true]));
        assert!(shared.refuses(1, None));
        assert_eq!(shared.unready(), None);
    }

    #[test]
    fn published_figures_replace_the_earlier_ones() {
        let shared = Shared::new(1);
        let mut latency = Latency::default();
        for round in 1..=3 {
            latency.append.record(round * 1_000_000).unwrap();
            let figures = Figures { messages_in: round, ..Figures::default() };
            shared.publish(0, figures, &latency);
        }
        let published = shared.published();
        assert_eq!(published[0].figures.messages_in, 3);
        assert_eq!(published[0].latency.append.len(), 3);
        shared.publish(7, Figures::default(), &latency);
    }
}
