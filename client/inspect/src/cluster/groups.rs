//! How groups stand, over all brokers.

use super::rate::Rate;
use crate::cause::Cause;
use crate::late::Lateness;
use crate::thresholds::GROUP_FAILURES;
use ringmq::{ConnectedClient, Queue, QueueProgress};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A group without a consumer for this long is counted apart, and never late.
const FORGOTTEN: Duration = Duration::from_secs(86_400);
/// A message expires soon in the last quarter of the time for which its topic keeps it.
const EXPIRES_SOON: u32 = 4;
/// Younger messages are read in time, however short that time is.
const YOUNG: Duration = Duration::from_secs(60);
/// Moves of queues within this time count.
const MOVES_TIME: Duration = Duration::from_secs(300);

/// Whether a group needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum State {
    /// Its oldest message has waited for longer than the limit.
    Late,
    /// It keeps up.
    #[default]
    OnTime,
    /// It has had no consumer for a day.
    Forgotten,
}

/// A group in a queue.
#[derive(Debug, Clone)]
pub struct QueueRow {
    /// The queue.
    pub queue: Queue,
    /// Age of the oldest message that waits.
    pub delay: Duration,
    /// Messages that the group has not consumed.
    pub waiting: u64,
    /// Messages among them that consumers have.
    pub held: u64,
    /// The group has consumed everything before this offset.
    pub committed: u64,
    /// Offset of the next message.
    pub next: u64,
    /// Messages a second that arrive, and that the group finishes.
    pub arrived: f64,
    /// See `arrived`.
    pub finished: f64,
}

/// A group.
#[derive(Debug, Clone, Default)]
pub struct GroupRow {
    /// Its name.
    pub name: Arc<str>,
    /// What it reads, with its filters as far as they are known.
    pub topics: BTreeMap<String, Option<String>>,
    /// The filters of its connected consumers, by topic.
    pub subscribed: BTreeMap<String, BTreeSet<String>>,
    /// Without those of its retry topic.
    pub queues: Vec<QueueRow>,
    /// Age of the oldest message that waits.
    pub oldest: Duration,
    /// Messages that it has not consumed.
    pub waiting: u64,
    /// Messages a second that arrive, and that it finishes.
    pub arrived: f64,
    /// See `arrived`.
    pub finished: f64,
    /// The clients that consume, by ID. Those of old releases have only a name.
    pub consumers: BTreeSet<String>,
    /// Failed messages that wait for another attempt.
    pub retrying: u64,
    /// Failed attempts a second.
    pub failed: f64,
    /// Its latest delivery attempts, as brokers from 0.4.0 on count them.
    pub recent_attempts: u64,
    /// Those of them that failed.
    pub recent_failures: u64,
    /// A topic in which it has reached `max_pop_unwanted`.
    pub blocked_in: Option<Arc<str>>,
    /// The retry topic's queue with the newest failed message, and the offset after it.
    pub last_failed: Option<(Queue, u64)>,
    /// Messages that used up their attempts.
    pub dead_letters: u64,
    /// When the newest dead letter was stored.
    pub last_dead_letter: Option<SystemTime>,
    /// Messages that expire soon, before the group reads them.
    pub expiry: Option<Expiry>,
    /// How often queues got another owner in the last five minutes.
    pub moves: u32,
    /// When it last committed an offset.
    pub last_commit: Option<SystemTime>,
    /// Whether it needs attention.
    pub state: State,
    /// 1: its delay grows, -1: it shrinks.
    pub trend: i8,
    /// Why it is late.
    pub cause: Option<Cause>,
}

/// Unread messages of a topic that expire soon.
#[derive(Debug, Clone)]
pub struct Expiry {
    /// The topic.
    pub topic: String,
    /// Until the first ones are gone.
    pub left: Duration,
    /// How long the topic keeps messages, and the age of the oldest unread one.
    pub kept: Duration,
    /// See `kept`.
    pub oldest: Duration,
}

impl Expiry {
    /// `None`: there is time left.
    pub fn of(topic: &str, oldest: Duration, kept: Duration) -> Option<Expiry> {
        let left = kept.saturating_sub(oldest);
        let is_soon = oldest > YOUNG && left < kept / EXPIRES_SOON;
        is_soon.then(|| Expiry { topic: topic.to_owned(), left, kept, oldest })
    }
}

impl GroupRow {
    /// Whether it is lagging.
    pub fn is_late(&self) -> bool {
        self.state == State::Late
    }

    /// Whether most of its attempts fail. It need not be lagging: failed messages wait in its retry topic.
    pub fn is_failing(&self) -> bool {
        self.recent_failures >= GROUP_FAILURES && self.recent_failures * 2 > self.recent_attempts
    }

    /// Age of the oldest waiting message of each queue.
    pub fn delays(&self) -> Vec<Duration> {
        self.queues.iter().map(|queue| queue.delay).collect()
    }
}

/// What is remembered of a group from one look to the next.
#[derive(Debug, Default)]
struct Track {
    lateness: Lateness,
    oldest: Option<(Instant, Duration)>,
    /// Changes of the number of moves.
    moves: VecDeque<(Instant, u32)>,
    /// When the group was first seen, and when last with a consumer.
    first_seen: Option<Instant>,
    last_used: Option<Instant>,
}

/// Rates of a group in a queue.
#[derive(Debug, Default)]
struct Rates {
    arrived: Rate,
    finished: Rate,
}

/// Turns what brokers say into rows, and remembers what rates need.
#[derive(Debug, Default)]
pub(crate) struct GroupRows {
    queues: HashMap<(Arc<str>, Queue), Rates>,
    groups: HashMap<Arc<str>, Track>,
}

impl GroupRows {
    /// Returns a row for each group, the longest delay first. `names` are groups that may not have
    /// read anything yet.
    pub(crate) fn read(
        &mut self,
        progress: &[QueueProgress],
        names: impl IntoIterator<Item = String>,
        limit: Duration,
        now: Instant,
    ) -> Vec<GroupRow> {
        let mut rows: BTreeMap<Arc<str>, GroupRow> = BTreeMap::new();
        for name in names {
            let name: Arc<str> = name.into();
            rows.insert(Arc::clone(&name), GroupRow { name, ..GroupRow::default() });
        }
        let mut moves: HashMap<Arc<str>, u32> = HashMap::new();
        for told in progress {
            let row = rows.entry(Arc::clone(&told.group)).or_insert_with(|| GroupRow {
                name: Arc::clone(&told.group),
                ..GroupRow::default()
            });
            row.last_commit = row.last_commit.max(told.committed_at);
            row.recent_attempts += told.recent_attempts;
            row.recent_failures += told.recent_failures;
            if told.is_blocked {
                row.blocked_in = Some(Arc::clone(&told.queue.topic));
            }
            let rates =
                self.queues.entry((Arc::clone(&told.group), told.queue.clone())).or_default();
            let arrived = rates.arrived.note(told.max_offset, now);
            let finished = rates.finished.note(told.max_offset - told.messages, now);
            if told.queue.topic.strip_prefix("%RETRY%") == Some(&*told.group) {
                row.retrying += told.messages + told.delayed;
                row.failed += arrived;
                if told.max_offset > 0 {
                    row.last_failed = Some((told.queue.clone(), told.max_offset));
                }
                continue;
            }
            // The first owner of a queue is no move.
            *moves.entry(Arc::clone(&told.group)).or_default() += told.moves.saturating_sub(1);
            row.topics.entry(told.queue.topic.to_string()).or_default();
            row.arrived += arrived;
            row.finished += finished;
            row.waiting += told.messages;
            let delay = told.age.unwrap_or_default();
            row.oldest = row.oldest.max(delay);
            row.queues.push(QueueRow {
                queue: told.queue.clone(),
                delay,
                waiting: told.messages,
                held: told.in_flight,
                committed: told.committed,
                next: told.max_offset,
                arrived,
                finished,
            });
        }
        self.queues.retain(|_, rates| rates.arrived.is_of(now));
        self.groups.retain(|name, _| rows.contains_key(name));
        let mut rows: Vec<GroupRow> = rows.into_values().collect();
        for row in &mut rows {
            let track = self.groups.entry(Arc::clone(&row.name)).or_default();
            let is_late = track.lateness.note(row.oldest, limit, now);
            row.state = if is_late { State::Late } else { State::OnTime };
            row.moves = track.moves(moves.get(&row.name).copied().unwrap_or(0), now);
            row.trend = track.trend(row.oldest, now);
            row.queues.sort_by(|a, b| a.queue.cmp(&b.queue));
        }
        rows.sort_by(|a, b| b.oldest.cmp(&a.oldest).then_with(|| a.name.cmp(&b.name)));
        rows
    }

    /// Marks the groups that are known to have had no consumer for a day. Such a group is never
    /// reported as lagging, so none is marked unless the list of consumers `is_complete`.
    pub(super) fn mark_unused(&mut self, rows: &mut [GroupRow], is_complete: bool, now: Instant) {
        for row in rows {
            let track = self.groups.entry(Arc::clone(&row.name)).or_default();
            let first_seen = *track.first_seen.get_or_insert(now);
            if !row.consumers.is_empty() {
                track.last_used = Some(now);
            }
            // A group that is new or pops has no commit, so only the time that was watched counts.
            let since_commit = row.last_commit.map(|at| at.elapsed().unwrap_or_default());
            let unused = since_commit.unwrap_or_else(|| now.duration_since(first_seen));
            let was_used = track.last_used.is_some_and(|at| now.duration_since(at) <= FORGOTTEN);
            if is_complete && unused > FORGOTTEN && !was_used {
                row.state = State::Forgotten;
            }
        }
    }
}

impl Track {
    fn moves(&mut self, total: u32, now: Instant) -> u32 {
        if self.moves.back().is_none_or(|(_, known)| *known != total) {
            self.moves.push_back((now, total));
        }
        // The newest entry from before that time says how many there were when it began.
        while self.moves.get(1).is_some_and(|(at, _)| now.duration_since(*at) > MOVES_TIME) {
            self.moves.pop_front();
        }
        total.saturating_sub(self.moves.front().map_or(total, |(_, first)| *first))
    }

    /// A delay that grows by less than half a second each second is steady.
    fn trend(&mut self, oldest: Duration, now: Instant) -> i8 {
        let before = self.oldest.replace((now, oldest));
        let Some((at, was)) = before.filter(|_| oldest >= Duration::from_secs(2)) else { return 0 };
        let half = now.duration_since(at) / 2;
        i8::from(oldest > was + half) - i8::from(oldest + half < was)
    }
}

/// Adds what is known of the clients: who consumes, and with which filters.
pub(crate) fn add_clients(rows: &mut [GroupRow], clients: &[ConnectedClient]) {
    let mut by_group: HashMap<&str, Vec<(&ConnectedClient, &str, &str)>> = HashMap::new();
    for client in clients {
        for subscription in &client.subscriptions {
            let Some(group) = &subscription.group else { continue };
            let what = (client, &*subscription.topic, &*subscription.filter);
            by_group.entry(group).or_default().push(what);
        }
    }
    for row in rows {
        for (client, topic, filter) in by_group.remove(&*row.name).unwrap_or_default() {
            row.consumers.insert(client.id.as_ref().unwrap_or(&client.name).clone());
            if topic.strip_prefix("%RETRY%") != Some(&*row.name) {
                row.subscribed.entry(topic.to_owned()).or_default().insert(filter.to_owned());
                let filter = (filter != "*").then(|| filter.to_owned());
                row.topics.insert(topic.to_owned(), filter);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_unused_only_when_a_day_without_consumers_is_known() {
        let (begin, mut groups) = (Instant::now(), GroupRows::default());
        let mut state = |hours: u64, row: &GroupRow, is_complete: bool| {
            let mut rows = [row.clone()];
            groups.mark_unused(&mut rows, is_complete, begin + Duration::from_secs(hours * 3600));
            rows[0].state
        };
        let old = 2 * FORGOTTEN;
        let new = GroupRow { name: "new".into(), waiting: 1, oldest: old, ..GroupRow::default() };
        assert_eq!(state(0, &new, true), State::OnTime, "old messages say nothing of consumers");
        assert_eq!(state(25, &new, true), State::Forgotten);

        let last_commit = Some(SystemTime::now() - old);
        let quiet = GroupRow { name: "quiet".into(), last_commit, ..GroupRow::default() };
        assert_eq!(state(0, &quiet, false), State::OnTime, "its consumers are unknown");
        assert_eq!(state(0, &quiet, true), State::Forgotten);
        let used = GroupRow { consumers: ["a@1".to_owned()].into(), ..quiet.clone() };
        assert_eq!(state(1, &used, true), State::OnTime);
        assert_eq!(state(2, &quiet, true), State::OnTime, "it had one an hour ago");
        assert_eq!(state(26, &quiet, true), State::Forgotten);
    }
}
