//! Synchronizes group membership with the brokers. The gateway reports its clients, which assign
//! queues among themselves, and brokers report who else is in the group. RocketMQ's clients then
//! leave to RingMQ's own clients, the native members, the queues that brokers give to those.
//!
//! There is a session for each group and broker.
//!
//! Invariant: a broker gives native members a queue that clients here had only after these were
//! told, and had [`REBALANCE_GRACE`] to commit what they did there.

use crate::RocketMqGateway;
use ringmq::{BrokerStatus, Companions, Sharers};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// How often new brokers are looked for.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a broker holds a request if nothing changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for clients to rebalance: they ask who is in their group, release queues and commit, one
/// after the other. On an idle machine this takes about 50 ms.
const REBALANCE_GRACE: Duration = Duration::from_secs(1);
/// Backoff after a transient error.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Backoff after a broker's rejection: it is older, or a limit is reached.
const REJECTED_BACKOFF: Duration = Duration::from_secs(60);
/// A broker's view of a group stays valid for this long after its last response.
const VIEW_TTL: Duration = Duration::from_secs(10);
/// How long a client that asks for its group waits for the first broker. It gives up after 3 s.
const FIRST_VIEW_TIMEOUT: Duration = Duration::from_secs(2);
/// Changes of clients within this time are reported to brokers together.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Shortest interval between two requests.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// With more groups, brokers respond at once and are asked again later: they serve only so many
/// requests of a connection at a time.
const LONG_POLL_GROUPS_MAX: usize = 1_000;

/// A group's membership as one broker reported it.
#[derive(Debug, Default)]
struct BrokerGroupView {
    /// Ids of consumers that are not known here.
    remote_consumer_ids: BTreeSet<String>,
    native_member_count: usize,
    returned: u64,
}

/// The brokers' views of the groups that have clients at this gateway.
#[derive(Debug, Default)]
pub(crate) struct GroupMembershipViews {
    views_by_group_and_broker: Mutex<BTreeMap<String, BTreeMap<String, BrokerGroupView>>>,
    updated: Notify,
    /// Number of groups with sessions.
    synced_group_count: AtomicUsize,
}

impl GroupMembershipViews {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, BrokerGroupView>>> {
        self.views_by_group_and_broker.lock().expect("nothing panics with it locked")
    }

    /// Whether a broker has reported native members in the group.
    pub(crate) fn has_native_members(&self, group: &str) -> bool {
        let views = self.lock();
        views
            .get(group)
            .is_some_and(|views| views.values().any(|views| views.native_member_count > 0))
    }

    /// Ids of consumers that are not known here. `None`: no broker has responded.
    fn cached_remote_consumers(&self, group: &str) -> Option<BTreeSet<String>> {
        let views = self.lock();
        Some(
            views
                .get(group)?
                .values()
                .flat_map(|views| views.remote_consumer_ids.iter().cloned())
                .collect(),
        )
    }

    /// Ids of consumers that are not known here. Waits briefly for the first broker's view.
    pub(crate) async fn remote_consumers(&self, group: &str) -> Option<BTreeSet<String>> {
        let waiting = async {
            loop {
                let updated = self.updated.notified();
                match self.cached_remote_consumers(group) {
                    Some(others) => return others,
                    None => updated.await,
                }
            }
        };
        timeout(FIRST_VIEW_TIMEOUT, waiting).await.ok()
    }

    /// Stores a broker's view. Returns whether the group's clients have to rebalance.
    fn update_view_needs_rebalance(
        &self,
        group: &str,
        broker: &str,
        view: BrokerGroupView,
    ) -> bool {
        let before = self.cached_remote_consumers(group);
        let returned = view.returned;
        let mut views = self.lock();
        let of_broker = views.entry(group.to_owned()).or_default().entry(broker.to_owned());
        let mut are_returned = false;
        of_broker
            .and_modify(|earlier| are_returned = earlier.returned != returned)
            .insert_entry(view);
        drop(views);
        self.updated.notify_waiters();
        are_returned || self.cached_remote_consumers(group) != before
    }

    /// Drops a broker's view. Returns whether the group's clients have to rebalance.
    fn remove_view_needs_rebalance(&self, group: &str, broker: &str) -> bool {
        let before = self.cached_remote_consumers(group);
        let mut views = self.lock();
        if let Some(of_group) = views.get_mut(group) {
            of_group.remove(broker);
            if of_group.is_empty() {
                views.remove(group);
            }
        }
        drop(views);
        self.cached_remote_consumers(group) != before
    }

    fn may_long_poll(&self) -> bool {
        self.synced_group_count.load(Ordering::Relaxed) <= LONG_POLL_GROUPS_MAX
    }
}

/// The task that synchronizes one group with one broker.
struct GroupSyncSession {
    broker_shard_count: u16,
    wake: Arc<Notify>,
    task: AbortHandle,
}

/// Keeps a session for each group of clients here at each broker.
pub(crate) async fn maintain_sessions(rocketmq: Arc<RocketMqGateway>) {
    let mut tasks = JoinSet::new();
    let mut sessions: HashMap<(String, String), GroupSyncSession> = HashMap::new();
    let mut brokers: Vec<BrokerStatus> = Vec::new();
    let mut last_discovery: Option<Instant> = None;
    loop {
        let changed = timeout(DISCOVERY_INTERVAL, rocketmq.clients.wait_for_changed_groups())
            .await
            .unwrap_or_default();
        let mut groups = changed.clone();
        if last_discovery.is_none_or(|at| at.elapsed() >= DISCOVERY_INTERVAL) {
            match rocketmq.admin.brokers().await {
                Ok(mut found) => {
                    found.retain(|broker| broker.broker_id == 0);
                    brokers = found;
                    last_discovery = (!brokers.is_empty()).then(Instant::now);
                }
                Err(error) => tracing::debug!(%error, "the brokers are not known"),
            }
            groups.extend(rocketmq.clients.remoting_consumer_groups());
            rocketmq.membership.synced_group_count.store(groups.len(), Ordering::Relaxed);
            sessions.retain(|(group, broker), session| {
                let is_same = |it: &BrokerStatus| {
                    it.broker == *broker && it.shards == session.broker_shard_count
                };
                let stays = groups.contains(group) && brokers.iter().any(is_same);
                if !stays {
                    session.task.abort();
                    if rocketmq.membership.remove_view_needs_rebalance(group, broker) {
                        rocketmq.clients.notify_rebalance(group);
                    }
                }
                stays
            });
        }
        for group in groups {
            for broker in &brokers {
                let key = (group.clone(), broker.broker.clone());
                let session = sessions.entry(key).or_insert_with(|| {
                    let wake = Arc::new(Notify::new());
                    let rocketmq = Arc::clone(&rocketmq);
                    let group = group.clone();
                    let woken = Arc::clone(&wake);
                    let task = tasks.spawn(run_session(rocketmq, group, broker.clone(), woken));
                    GroupSyncSession { broker_shard_count: broker.shards, wake, task }
                });
                if changed.contains(&group) {
                    session.wake.notify_one();
                }
            }
        }
        while tasks.try_join_next().is_some() {}
        // Clients that start together are reported together.
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Tells a broker of the clients here until the session is ended. It is woken when they change.
async fn run_session(
    rocketmq: Arc<RocketMqGateway>,
    group: String,
    broker: BrokerStatus,
    wake: Arc<Notify>,
) {
    let access = rocketmq.group_access(&rocketmq.own_client, &group);
    let mut sharers = Sharers::default();
    let mut is_registered = false;
    // The newest version, and since when the clients know it.
    let mut newest = (0, Instant::now());
    let mut last_response = Instant::now();
    let mut delay = Duration::ZERO;
    loop {
        let is_woken = delay.is_zero() || timeout(delay, wake.notified()).await.is_ok();
        if is_woken {
            sharers.consumers = rocketmq.clients.clustering_consumers(&group);
            sharers.subscriptions = rocketmq.clients.subscriptions_of(&group, &sharers.consumers);
        }
        if sharers.consumers.is_empty() && !is_registered {
            wake.notified().await;
            delay = Duration::ZERO;
            continue;
        }
        if newest.1.elapsed() >= REBALANCE_GRACE {
            sharers.known_version = newest.0;
        }
        let is_mixed = rocketmq.membership.has_native_members(&group);
        sharers.kept =
            if is_mixed { rocketmq.queue_locks.locked_queues(&group) } else { Vec::new() };
        let wait =
            if rocketmq.membership.may_long_poll() { LONG_POLL_TIMEOUT } else { Duration::ZERO };
        let result = tokio::select! {
            result = access.share(&broker, &sharers, wait) => result,
            () = wake.notified() => {
                delay = Duration::ZERO;
                continue;
            }
        };
        delay = match result {
            Ok(response) => {
                last_response = Instant::now();
                is_registered = !sharers.consumers.is_empty();
                let Companions { members, returned, .. } = response;
                let others = response.consumers.difference(&sharers.consumers).cloned().collect();
                let has_changed = match is_registered {
                    true => rocketmq.membership.update_view_needs_rebalance(
                        &group,
                        &broker.broker,
                        BrokerGroupView {
                            remote_consumer_ids: others,
                            native_member_count: members,
                            returned,
                        },
                    ),
                    false => {
                        rocketmq.membership.remove_view_needs_rebalance(&group, &broker.broker)
                    }
                };
                if has_changed {
                    rocketmq.clients.notify_rebalance(&group);
                }
                if response.version != newest.0 {
                    newest = (response.version, Instant::now());
                }
                if response.version != sharers.known_version {
                    REBALANCE_GRACE.saturating_sub(newest.1.elapsed()).max(REQUEST_INTERVAL_MIN)
                } else if wait.is_zero() {
                    LONG_POLL_TIMEOUT
                } else {
                    REQUEST_INTERVAL_MIN
                }
            }
            Err(error) => {
                tracing::debug!(%error, group, "a broker does not share a group's queues");
                let is_rejected = !error.is_retryable();
                let has_changed = match is_rejected {
                    // This broker will report nothing. Without an empty view, the clients here
                    // would get no queues at all.
                    true => rocketmq.membership.update_view_needs_rebalance(
                        &group,
                        &broker.broker,
                        BrokerGroupView::default(),
                    ),
                    false => {
                        last_response.elapsed() > VIEW_TTL
                            && rocketmq
                                .membership
                                .remove_view_needs_rebalance(&group, &broker.broker)
                    }
                };
                if has_changed {
                    rocketmq.clients.notify_rebalance(&group);
                }
                if is_rejected {
                    REJECTED_BACKOFF
                } else {
                    error.retry_after().unwrap_or(RETRY_BACKOFF)
                }
            }
        };
    }
}
