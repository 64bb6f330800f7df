//! Groups that clients here share with others: brokers are told who shares out a group's queues by
//! itself, and say who else is in the group. RocketMQ's clients then leave to RingMQ's own clients, the
//! members, what brokers give to those.
//!
//! There is a session for each group and broker.
//!
//! Invariant: a broker gives members a queue that clients here had only after these were told, and had
//! [`SETTLE`] to commit what they did there.

use crate::RocketMq;
use ringmq::{BrokerStatus, Companions, Sharers};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// How often new brokers are looked for.
const LOOK: Duration = Duration::from_secs(5);
/// How long a broker holds a question if nothing changes.
const WAIT: Duration = Duration::from_secs(5);
/// Clients that are told of a change ask who is in their group, give up queues and commit, one after the
/// other. On an idle machine this takes about 50 ms.
const SETTLE: Duration = Duration::from_secs(1);
/// Pause after a broker could not answer.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause after a broker refused: it is older, or a limit is reached.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);
/// What a broker said counts for this long when it does not answer any more.
const KEPT: Duration = Duration::from_secs(10);
/// How long a client that asks for its group waits for the first broker. It gives up after 3 s.
const FIRST_WAIT: Duration = Duration::from_secs(2);
/// Clients that change within this time are told to brokers together.
const BATCH: Duration = Duration::from_millis(20);
/// Shortest pause between two questions.
const MOMENT: Duration = Duration::from_millis(1);
/// With more groups, brokers answer at once and are asked again later: they serve only so many requests
/// of a connection at a time.
const WAITING_GROUPS_MAX: usize = 1_000;

/// What a broker said of a group.
#[derive(Debug, Default)]
struct Heard {
    /// Ids of consumers that are not known here.
    others: BTreeSet<String>,
    members: usize,
    returned: u64,
}

/// What brokers say of the groups of clients here.
#[derive(Debug, Default)]
pub(crate) struct Sharing {
    heard: Mutex<BTreeMap<String, BTreeMap<String, Heard>>>,
    has_heard: Notify,
    /// Number of groups with sessions.
    groups: AtomicUsize,
}

impl Sharing {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<String, Heard>>> {
        self.heard.lock().expect("nothing panics with it locked")
    }

    /// Whether the group has members as far as brokers said.
    pub(crate) fn is_mixed(&self, group: &str) -> bool {
        let heard = self.lock();
        heard.get(group).is_some_and(|heard| heard.values().any(|heard| heard.members > 0))
    }

    /// Ids of consumers that are not known here. `None`: no broker has said.
    fn known_others(&self, group: &str) -> Option<BTreeSet<String>> {
        let heard = self.lock();
        Some(heard.get(group)?.values().flat_map(|heard| heard.others.iter().cloned()).collect())
    }

    /// The same, after a short wait for a broker.
    pub(crate) async fn others(&self, group: &str) -> Option<BTreeSet<String>> {
        let waiting = async {
            loop {
                let has_heard = self.has_heard.notified();
                match self.known_others(group) {
                    Some(others) => return others,
                    None => has_heard.await,
                }
            }
        };
        timeout(FIRST_WAIT, waiting).await.ok()
    }

    /// A broker answered. Returns whether the clients of the group have to share out its queues anew.
    fn put(&self, group: &str, broker: &str, said: Heard) -> bool {
        let (before, returned) = (self.known_others(group), said.returned);
        let mut heard = self.lock();
        let of_broker = heard.entry(group.to_owned()).or_default().entry(broker.to_owned());
        let mut are_returned = false;
        of_broker
            .and_modify(|earlier| are_returned = earlier.returned != returned)
            .insert_entry(said);
        drop(heard);
        self.has_heard.notify_waiters();
        are_returned || self.known_others(group) != before
    }

    /// What a broker said counts no more. Returns as [`Sharing::put`] does.
    fn forget(&self, group: &str, broker: &str) -> bool {
        let before = self.known_others(group);
        let mut heard = self.lock();
        if let Some(of_group) = heard.get_mut(group) {
            of_group.remove(broker);
            if of_group.is_empty() {
                heard.remove(group);
            }
        }
        drop(heard);
        self.known_others(group) != before
    }

    fn is_waiting(&self) -> bool {
        self.groups.load(Ordering::Relaxed) <= WAITING_GROUPS_MAX
    }
}

/// A group at a broker.
struct Session {
    shards: u16,
    wake: Arc<Notify>,
    task: AbortHandle,
}

/// Keeps a session for each group of clients here at each broker.
pub(crate) async fn keep(rocketmq: Arc<RocketMq>) {
    let mut tasks = JoinSet::new();
    let mut sessions: HashMap<(String, String), Session> = HashMap::new();
    let mut brokers: Vec<BrokerStatus> = Vec::new();
    let mut looked: Option<Instant> = None;
    loop {
        let changed = timeout(LOOK, rocketmq.clients.changed_groups()).await.unwrap_or_default();
        let mut groups = changed.clone();
        if looked.is_none_or(|at| at.elapsed() >= LOOK) {
            match rocketmq.admin.brokers().await {
                Ok(mut found) => {
                    found.retain(|broker| broker.broker_id == 0);
                    brokers = found;
                    looked = (!brokers.is_empty()).then(Instant::now);
                }
                Err(error) => tracing::debug!(%error, "the brokers are not known"),
            }
            groups.extend(rocketmq.clients.groups());
            rocketmq.sharing.groups.store(groups.len(), Ordering::Relaxed);
            sessions.retain(|(group, broker), session| {
                let is_it = |it: &BrokerStatus| it.broker == *broker && it.shards == session.shards;
                let stays = groups.contains(group) && brokers.iter().any(is_it);
                if !stays {
                    session.task.abort();
                    if rocketmq.sharing.forget(group, broker) {
                        rocketmq.clients.tell(group);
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
                    let (rocketmq, group, woken) =
                        (Arc::clone(&rocketmq), group.clone(), Arc::clone(&wake));
                    let task = tasks.spawn(hold(rocketmq, group, broker.clone(), woken));
                    Session { shards: broker.shards, wake, task }
                });
                if changed.contains(&group) {
                    session.wake.notify_one();
                }
            }
        }
        while tasks.try_join_next().is_some() {}
        // Clients that start together are told together.
        tokio::time::sleep(BATCH).await;
    }
}

/// Tells a broker of the clients here until the session is ended. It is woken when they change.
async fn hold(rocketmq: Arc<RocketMq>, group: String, broker: BrokerStatus, wake: Arc<Notify>) {
    let access = rocketmq.group(&rocketmq.own, &group);
    let mut sharers = Sharers::default();
    let mut is_told = false;
    // The newest version, and since when the clients know it.
    let mut heard = (0, Instant::now());
    let mut answered = Instant::now();
    let mut pause = Duration::ZERO;
    loop {
        let is_woken = pause.is_zero() || timeout(pause, wake.notified()).await.is_ok();
        if is_woken {
            sharers.consumers = rocketmq.clients.sharers(&group);
        }
        if sharers.consumers.is_empty() && !is_told {
            wake.notified().await;
            pause = Duration::ZERO;
            continue;
        }
        if heard.1.elapsed() >= SETTLE {
            sharers.known_version = heard.0;
        }
        let is_mixed = rocketmq.sharing.is_mixed(&group);
        sharers.kept = if is_mixed { rocketmq.locks.of(&group) } else { Vec::new() };
        let wait = if rocketmq.sharing.is_waiting() { WAIT } else { Duration::ZERO };
        let asked = tokio::select! {
            asked = access.share(&broker, &sharers, wait) => asked,
            () = wake.notified() => {
                pause = Duration::ZERO;
                continue;
            }
        };
        pause = match asked {
            Ok(said) => {
                answered = Instant::now();
                is_told = !sharers.consumers.is_empty();
                let Companions { members, returned, .. } = said;
                let others = said.consumers.difference(&sharers.consumers).cloned().collect();
                let has_changed = match is_told {
                    true => rocketmq.sharing.put(
                        &group,
                        &broker.broker,
                        Heard { others, members, returned },
                    ),
                    false => rocketmq.sharing.forget(&group, &broker.broker),
                };
                if has_changed {
                    rocketmq.clients.tell(&group);
                }
                if said.version != heard.0 {
                    heard = (said.version, Instant::now());
                }
                if said.version != sharers.known_version {
                    SETTLE.saturating_sub(heard.1.elapsed()).max(MOMENT)
                } else if wait.is_zero() {
                    WAIT
                } else {
                    MOMENT
                }
            }
            Err(error) => {
                tracing::debug!(%error, group, "a broker does not share a group's queues");
                let is_refused = !error.is_retryable();
                let has_changed = match is_refused {
                    // It will not say more. Otherwise the clients here would get no queues at all.
                    true => rocketmq.sharing.put(&group, &broker.broker, Heard::default()),
                    false => {
                        answered.elapsed() > KEPT && rocketmq.sharing.forget(&group, &broker.broker)
                    }
                };
                if has_changed {
                    rocketmq.clients.tell(&group);
                }
                if is_refused { REFUSED_PAUSE } else { error.retry_after().unwrap_or(PAUSE) }
            }
        };
    }
}
