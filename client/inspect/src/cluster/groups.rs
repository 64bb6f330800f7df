//! Progress and lag of consumer groups, aggregated over all brokers.

use super::rate::SmoothedRate;
use crate::cause::LagCause;
use crate::lag_detector::LagDetector;
use crate::thresholds::FAILING_GROUP_MIN_FAILURES;
use ringmq::{ConnectedClient, Queue, QueueProgress};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// A group without a consumer for this long counts as unused, and never as lagging.
const UNUSED_AFTER: Duration = Duration::from_secs(86_400);
/// A message expires soon in the last quarter of its topic's retention.
const EXPIRY_WARNING_DIVISOR: u32 = 4;
/// Younger messages never count as expiring soon, however short the retention is.
const EXPIRY_WARNING_MIN_AGE: Duration = Duration::from_secs(60);
/// The window in which queue reassignments are counted.
const REASSIGNMENT_WINDOW: Duration = Duration::from_secs(300);

/// Whether a group needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum GroupLagState {
    /// The group's oldest unconsumed message is older than the lag threshold.
    Lagging,
    /// The group is not lagging.
    #[default]
    KeepingUp,
    /// The group has had no consumer for a day.
    Unused,
}

/// A consumer group's progress in one queue.
#[derive(Debug, Clone)]
pub struct GroupQueueRow {
    /// The queue.
    pub queue: Queue,
    /// Age of the oldest unconsumed message.
    pub oldest_unconsumed_age: Duration,
    /// Messages that the group has not consumed.
    pub waiting: u64,
    /// Unconsumed messages that have been delivered to consumers.
    pub in_flight: u64,
    /// The group has consumed everything before this offset.
    pub committed: u64,
    /// Delivery attempts of the message at `committed`, if it holds up its message group.
    pub ordered_attempts: u16,
    /// Offset that the next stored message will get.
    pub max_offset: u64,
    /// Messages per second that arrive in the queue.
    pub in_rate: f64,
    /// Messages per second that the group consumes.
    pub consume_rate: f64,
}

/// A consumer group's lag, rates and consumers, over all brokers.
#[derive(Debug, Clone, Default)]
pub struct GroupRow {
    /// The group's name.
    pub name: Arc<str>,
    /// The topics that the group consumes, with its filters as far as they are known.
    pub topics: BTreeMap<String, Option<String>>,
    /// The filters of its connected consumers, by topic.
    pub consumer_filters_by_topic: BTreeMap<String, BTreeSet<String>>,
    /// Progress in each queue, except those of the retry topic.
    pub queues: Vec<GroupQueueRow>,
    /// Age of the oldest unconsumed message.
    pub oldest: Duration,
    /// Messages that the group has not consumed.
    pub waiting: u64,
    /// Messages per second that arrive in the group's queues.
    pub in_rate: f64,
    /// Messages per second that the group consumes.
    pub consume_rate: f64,
    /// The clients that consume, by ID, or by name if they have none.
    pub consumers: BTreeSet<String>,
    /// Failed messages that wait for another attempt.
    pub retrying: u64,
    /// Retries that have been due for longer than the lag threshold, in queues where none is processed.
    pub overdue_retries: u64,
    /// Whether a connected consumer subscribes to the retry topic.
    pub has_retry_reader: bool,
    /// Failed attempts a second.
    pub failure_rate: f64,
    /// Number of recent delivery attempts.
    pub recent_attempts: u64,
    /// Number of recent delivery attempts that failed.
    pub recent_failures: u64,
    /// A topic in which the group has reached `max_pop_unwanted`.
    pub blocked_topic: Option<Arc<str>>,
    /// The retry topic's queue with the newest failed message, and the offset after it.
    pub last_failed: Option<(Queue, u64)>,
    /// Messages that used up their attempts.
    pub dead_letters: u64,
    /// Messages that expire soon by their topic's own retention, before the group reads them.
    pub expiry: Option<UnreadExpiry>,
    /// How often queues got another owner in the last five minutes.
    pub reassignments: u32,
    /// When the group last committed an offset.
    pub last_commit: Option<SystemTime>,
    /// Whether the group is lagging, keeping up or unused.
    pub state: GroupLagState,
    /// 1 if the group's delay is growing, -1 if it is shrinking.
    pub trend: i8,
    /// Why the group is lagging.
    pub cause: Option<LagCause>,
}

/// Unread messages of a topic that expire soon, or have expired.
#[derive(Debug, Clone, Default)]
pub struct UnreadExpiry {
    /// The topic.
    pub topic: String,
    /// Time until the next unread messages can expire; `None`: not soon.
    pub time_left: Option<Duration>,
    /// Unread messages that have expired.
    pub expired: u64,
}

impl UnreadExpiry {
    /// Returns `None` unless a message of age `oldest` expires soon.
    pub fn if_imminent(topic: &str, oldest: Duration, retention: Duration) -> Option<UnreadExpiry> {
        let time_left = retention.saturating_sub(oldest);
        let is_soon =
            oldest > EXPIRY_WARNING_MIN_AGE && time_left < retention / EXPIRY_WARNING_DIVISOR;
        let time_left = Some(time_left);
        is_soon.then(|| UnreadExpiry { topic: topic.to_owned(), time_left, expired: 0 })
    }
}

impl GroupRow {
    /// Whether the group is lagging.
    pub fn is_lagging(&self) -> bool {
        self.state == GroupLagState::Lagging
    }

    /// Whether most of its attempts fail. It need not be lagging: failed messages wait in its retry topic.
    pub fn is_failing(&self) -> bool {
        self.recent_failures >= FAILING_GROUP_MIN_FAILURES
            && self.recent_failures * 2 > self.recent_attempts
    }

    /// Whether retries are overdue, although consumers are connected.
    pub fn has_unread_retries(&self) -> bool {
        self.overdue_retries > 0 && !self.has_retry_reader && !self.consumers.is_empty()
    }

    /// Age of the oldest waiting message of each queue.
    pub fn delays(&self) -> Vec<Duration> {
        self.queues.iter().map(|queue| queue.oldest_unconsumed_age).collect()
    }
}

/// What is remembered of a group from one poll to the next.
#[derive(Debug, Default)]
struct GroupHistory {
    lag_detector: LagDetector,
    oldest: Option<(Instant, Duration)>,
    /// The total of queue reassignments, recorded whenever it changes.
    reassignments: VecDeque<(Instant, u32)>,
    /// When the group was first seen, and when last with a consumer.
    first_seen: Option<Instant>,
    last_consumer_seen: Option<Instant>,
}

/// Rates of a group in a queue.
#[derive(Debug, Default)]
struct QueueRates {
    incoming: SmoothedRate,
    consumed: SmoothedRate,
}

/// Builds group rows from the brokers' progress reports, and keeps the history needed for rates.
#[derive(Debug, Default)]
pub(crate) struct GroupTracker {
    queues: HashMap<(Arc<str>, Queue), QueueRates>,
    groups: HashMap<Arc<str>, GroupHistory>,
}

impl GroupTracker {
    /// Returns a row for each group, the longest delay first. `names` are groups that may not have
    /// read anything yet.
    pub(crate) fn build_rows(
        &mut self,
        progress: &[QueueProgress],
        names: impl IntoIterator<Item = String>,
        lag_threshold: Duration,
        now: Instant,
    ) -> Vec<GroupRow> {
        let mut rows: BTreeMap<Arc<str>, GroupRow> = BTreeMap::new();
        for name in names {
            let name: Arc<str> = name.into();
            rows.insert(Arc::clone(&name), GroupRow { name, ..GroupRow::default() });
        }
        let mut reassignments: HashMap<Arc<str>, u32> = HashMap::new();
        for report in progress {
            let row = rows.entry(Arc::clone(&report.group)).or_insert_with(|| GroupRow {
                name: Arc::clone(&report.group),
                ..GroupRow::default()
            });
            row.last_commit = row.last_commit.max(report.committed_at);
            row.recent_attempts += report.recent_attempts;
            row.recent_failures += report.recent_failures;
            if report.is_blocked {
                row.blocked_topic = Some(Arc::clone(&report.queue.topic));
            }
            let rates =
                self.queues.entry((Arc::clone(&report.group), report.queue.clone())).or_default();
            let in_rate = rates.incoming.sample_offset(report.max_offset, now);
            let consume_rate =
                rates.consumed.sample_offset(report.max_offset - report.messages, now);
            if report.queue.topic.strip_prefix("%RETRY%") == Some(&*report.group) {
                row.retrying += report.messages + report.delayed;
                if report.age > Some(lag_threshold) && report.in_flight == 0 && consume_rate == 0.0
                {
                    row.overdue_retries += report.messages;
                }
                row.failure_rate += in_rate;
                if report.max_offset > 0 {
                    row.last_failed = Some((report.queue.clone(), report.max_offset));
                }
                continue;
            }
            // A queue's first assignment is not a reassignment.
            *reassignments.entry(Arc::clone(&report.group)).or_default() +=
                report.moves.saturating_sub(1);
            row.topics.entry(report.queue.topic.to_string()).or_default();
            row.in_rate += in_rate;
            row.consume_rate += consume_rate;
            row.waiting += report.messages;
            let delay = report.age.unwrap_or_default();
            row.oldest = row.oldest.max(delay);
            row.queues.push(GroupQueueRow {
                queue: report.queue.clone(),
                oldest_unconsumed_age: delay,
                waiting: report.messages,
                in_flight: report.in_flight,
                committed: report.committed,
                ordered_attempts: report.ordered_attempts,
                max_offset: report.max_offset,
                in_rate,
                consume_rate,
            });
        }
        self.queues.retain(|_, rates| rates.incoming.was_sampled_at(now));
        self.groups.retain(|name, _| rows.contains_key(name));
        let mut rows: Vec<GroupRow> = rows.into_values().collect();
        for row in &mut rows {
            let history = self.groups.entry(Arc::clone(&row.name)).or_default();
            let is_lagging = history.lag_detector.update(row.oldest, lag_threshold, now);
            row.state = if is_lagging { GroupLagState::Lagging } else { GroupLagState::KeepingUp };
            row.reassignments = history
                .recent_reassignments(reassignments.get(&row.name).copied().unwrap_or(0), now);
            row.trend = history.trend(row.oldest, now);
            row.queues.sort_by(|a, b| a.queue.cmp(&b.queue));
        }
        rows.sort_by(|a, b| b.oldest.cmp(&a.oldest).then_with(|| a.name.cmp(&b.name)));
        rows
    }

    /// Marks the groups that are known to have had no consumer for a day. Such a group is never
    /// reported as lagging, so none is marked unless the list of consumers `is_complete`.
    pub(super) fn mark_unused(&mut self, rows: &mut [GroupRow], is_complete: bool, now: Instant) {
        for row in rows {
            let history = self.groups.entry(Arc::clone(&row.name)).or_default();
            let first_seen = *history.first_seen.get_or_insert(now);
            if !row.consumers.is_empty() {
                history.last_consumer_seen = Some(now);
            }
            // A group that is new or pops has no commit, so only the time that was watched counts.
            let since_commit = row.last_commit.map(|at| at.elapsed().unwrap_or_default());
            let unused = since_commit.unwrap_or_else(|| now.duration_since(first_seen));
            let was_used =
                history.last_consumer_seen.is_some_and(|at| now.duration_since(at) <= UNUSED_AFTER);
            if is_complete && unused > UNUSED_AFTER && !was_used {
                row.state = GroupLagState::Unused;
            }
        }
    }
}

impl GroupHistory {
    fn recent_reassignments(&mut self, total: u32, now: Instant) -> u32 {
        if self.reassignments.back().is_none_or(|(_, known)| *known != total) {
            self.reassignments.push_back((now, total));
        }
        // Keep the newest entry from before the window: it has the total at the window's start.
        while self
            .reassignments
            .get(1)
            .is_some_and(|(at, _)| now.duration_since(*at) > REASSIGNMENT_WINDOW)
        {
            self.reassignments.pop_front();
        }
        total.saturating_sub(self.reassignments.front().map_or(total, |(_, first)| *first))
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
            let entry = (client, &*subscription.topic, &*subscription.filter);
            by_group.entry(group).or_default().push(entry);
        }
    }
    for row in rows {
        for (client, topic, filter) in by_group.remove(&*row.name).unwrap_or_default() {
            row.consumers.insert(client.id.as_ref().unwrap_or(&client.name).clone());
            if topic.strip_prefix("%RETRY%") == Some(&*row.name) {
                row.has_retry_reader = true;
            } else {
                row.consumer_filters_by_topic
                    .entry(topic.to_owned())
                    .or_default()
                    .insert(filter.to_owned());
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
        let begin = Instant::now();
        let mut groups = GroupTracker::default();
        let mut state = |hours: u64, row: &GroupRow, is_complete: bool| {
            let mut rows = [row.clone()];
            groups.mark_unused(&mut rows, is_complete, begin + Duration::from_secs(hours * 3600));
            rows[0].state
        };
        let old = 2 * UNUSED_AFTER;
        let new = GroupRow { name: "new".into(), waiting: 1, oldest: old, ..GroupRow::default() };
        assert_eq!(
            state(0, &new, true),
            GroupLagState::KeepingUp,
            "old messages say nothing of consumers"
        );
        assert_eq!(state(25, &new, true), GroupLagState::Unused);

        let last_commit = Some(SystemTime::now() - old);
        let quiet = GroupRow { name: "quiet".into(), last_commit, ..GroupRow::default() };
        assert_eq!(state(0, &quiet, false), GroupLagState::KeepingUp, "its consumers are unknown");
        assert_eq!(state(0, &quiet, true), GroupLagState::Unused);
        let used = GroupRow { consumers: ["a@1".to_owned()].into(), ..quiet.clone() };
        assert_eq!(state(1, &used, true), GroupLagState::KeepingUp);
        assert_eq!(state(2, &quiet, true), GroupLagState::KeepingUp, "it had one an hour ago");
        assert_eq!(state(26, &quiet, true), GroupLagState::Unused);
    }
}
