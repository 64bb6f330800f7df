//! Computes consumer lag: for requests about single queues, and by group and topic for metrics.
//!
//! Invariants:
//! - a step is bounded, whatever the number of groups and queues; metrics show the result of one
//!   complete round;
//! - a group that consumes a topic on one shard is counted on all, within a round, and on other
//!   brokers once they have its start.
//!
//! With a filter, the shard counts lag and sends the number (`lookup/count.rs`): by tag from the
//! indexes, by expression from the records, in steps with pauses between them.

use crate::attempts::DeliveryAttemptCounts;
use crate::context::ShardContext;
use crate::context::unread::NO_GROUP;
use crate::groups::backlog::{BacklogTracker, END_OF_TOPIC, GroupQueueKey};
use crate::groups::expiries::{UnreadExpiry, UnreadTotals, report_expiries};
use crate::groups::start_offsets::has_consumed;
use crate::interface::Outbox;
use crate::peer::{GroupStartTime, PeerMessage, QueueId, encode_member_id};
use crate::request::{ReplyTo, RequestResult, check_queue_count, no_queues_error, parse_table};
use crate::state::in_flight::QueuePopState;
use crate::state::start_offsets::topic_name_hash;
use crate::state::tombstones::stamp_ms;
use crate::timers::TimerScheduler;
use ringmq_schema::consume::{QueryLag, QueryLagAnswer, QueryLagAnswerArgs, QueueLag};
use ringmq_schema::error::Status;
use ringmq_schema::names::DEAD_LETTER_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Interval between two rounds of computing the lag of all groups.
const ROUND_US: u64 = 1_000_000;
/// Offsets examined in one step, one step for each tick: about 100 µs.
const OFFSETS_PER_STEP: usize = 1000;
/// This many popped messages whose invisible time has expired cost as much as one offset.
const TIMED_OUT_PER_OFFSET: usize = 16;
/// This many groups and topics with the most messages are reported, as many with the oldest, and as
/// many with failed attempts.
const REPORTED_MAX: usize = 200;
/// Once a request has examined this many popped messages whose invisible time has expired (about
/// 200 µs), its remaining queues get `Busy`, and the client retries.
const TIMED_OUT_PER_REQUEST: usize = 20_000;

/// How far a group is behind on a topic, over the queues of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupLag {
    /// The group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// Messages that are not consumed, whatever the group's filter.
    pub messages: u64,
    /// Messages that were sent to a member and are not committed, or that are popped and invisible.
    pub in_flight: u64,
    /// When the oldest unconsumed message was stored, ms since epoch; if that is not in memory, an
    /// earlier time. 0: there is none.
    pub oldest_store_ms: i64,
    /// The group's recent delivery attempts in the topic.
    pub attempts: DeliveryAttemptCounts,
}

/// Result of a round for one group and topic.
#[derive(Debug, Default)]
struct LagTotals {
    messages: u64,
    in_flight: u64,
    oldest_store_ms: i64,
    expired: u64,
}

/// Where a round continues: first come the groups, then the topics with their starts and dead
/// letters.
#[derive(Debug, Default, Clone, Copy)]
enum LagRoundCursor {
    #[default]
    Idle,
    /// After this group and queue.
    AfterGroupQueue(GroupQueueKey),
    /// From this topic on, with the dead letters that were found so far.
    DeadLettersFromTopic(u32, u64),
}

/// Computes the lag of all groups on a shard in rounds, and keeps the results of the last one.
#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    pub(super) backlogs: BacklogTracker,
    begun_us: u64,
    next: LagRoundCursor,
    /// Dead letters that are not handled.
    dead_letters: u64,
    /// Totals of the current round, by group and topic.
    round_totals: BTreeMap<(u32, u32), LagTotals>,
    /// Queues that some group reads. Collected while the broker is
    /// drained.
    consumed_queues: BTreeSet<QueueId>,
    reported: Arc<[GroupLag]>,
    expiries: Arc<[UnreadExpiry]>,
    /// Messages that groups have not consumed, over all groups.
    not_consumed: u64,
    /// `not_consumed` plus the messages that no group reads, from a round that ended while the
    /// broker was drained.
    left_to_drain: Option<u64>,
}

impl LagTracker {
    /// How far groups are behind, from the last complete round.
    pub(crate) fn latest(&self) -> Arc<[GroupLag]> {
        Arc::clone(&self.reported)
    }

    /// The groups that lose unread messages to retention, from the last complete round.
    pub(crate) fn expiries(&self) -> Arc<[UnreadExpiry]> {
        Arc::clone(&self.expiries)
    }

    /// Dead letters that were neither retried nor discarded, from the last complete round.
    pub(crate) fn unhandled_dead_letters(&self) -> u64 {
        self.dead_letters
    }

    /// Adds pairs of a group and a topic that it consumes, as reported by another shard.
    pub(crate) fn add_consumed_topics(&mut self, pairs: &[(u32, u32)]) {
        pairs.iter().for_each(|pair| _ = self.backlogs.track(*pair));
    }

    /// Starts tracking a group's lag in a topic, or stops after its offsets were deleted.
    pub(crate) fn on_group_start_changed(&mut self, cx: &ShardContext, start: &GroupStartTime) {
        let Some(topic) = cx.state.registry.topic_named(&start.topic) else { return };
        match start.consume_from_ms {
            Some(_) => _ = self.backlogs.track((start.group, topic.id)),
            None => self.backlogs.untrack((start.group, topic.id)),
        }
    }

    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        match self.next {
            LagRoundCursor::Idle if now.mono_us < self.begun_us + ROUND_US => {}
            LagRoundCursor::Idle => {
                self.begun_us = now.mono_us;
                // No topic has the id 0.
                self.step_groups(cx, (0, QueueId { topic: 0, queue: 0 }), out);
            }
            LagRoundCursor::AfterGroupQueue(last) => self.step_groups(cx, last, out),
            LagRoundCursor::DeadLettersFromTopic(first, found) => {
                let mut begun = Vec::new();
                self.step_count_dead_letters(cx, timers, first, found, &mut begun);
                begun
                    .into_iter()
                    .for_each(|(group, topic)| cx.request_start_time_record(group, topic, out));
            }
        }
    }

    fn step_groups(&mut self, cx: &mut ShardContext, last: GroupQueueKey, out: &mut Outbox) {
        let keys: Vec<GroupQueueKey> =
            self.backlogs.group_queues_after(cx, last).take(OFFSETS_PER_STEP).collect();
        let mut work = 0;
        let mut to_announce = Vec::new();
        self.next = LagRoundCursor::DeadLettersFromTopic(0, 0);
        for key in keys {
            let pair = (key.0, key.1.topic);
            if key.1.queue != END_OF_TOPIC {
                work += self.add_queue_lag(cx, key, out) / TIMED_OUT_PER_OFFSET;
            } else {
                to_announce.extend(self.should_announce_to_shards(cx, pair).then_some(pair));
                if has_consumed(&cx.state, pair.0, pair.1) {
                    cx.request_start_time_record(pair.0, pair.1, out);
                }
            }
            work += 1;
            if work >= OFFSETS_PER_STEP {
                self.next = LagRoundCursor::AfterGroupQueue(key);
                break;
            }
        }
        if !to_announce.is_empty() {
            let own = cx.config.shard;
            let message = PeerMessage::ConsumedGroupTopics(to_announce.into());
            for shard in (0..cx.config.shards).filter(|shard| *shard != own) {
                cx.send_to_shard(shard, message.clone(), out);
            }
        }
    }

    /// Adds a group's lag in one queue to the round. Returns how many of its popped messages are
    /// visible again.
    fn add_queue_lag(
        &mut self,
        cx: &mut ShardContext,
        key: GroupQueueKey,
        out: &mut Outbox,
    ) -> usize {
        let (group, queue) = key;
        let backlog = self.backlogs.backlog(cx, key);
        let Some(found) = backlog.filter(|_| cx.state.registry.group(group).is_some()) else {
            return 0;
        };
        let oldest_ms = self.backlogs.update_oldest_time(cx, key, found, out);
        if cx.state.registry.is_drained() {
            self.consumed_queues.insert(queue);
        }
        let (in_flight, timed_out) =
            cx.state.pops.get(group, queue).map_or((found.in_flight, 0), |flights| {
                let timed_out = flights.visible_or_blocked_count(cx.state.pops.now_ms(cx.now));
                (((flights.len() - timed_out) as u64).min(found.messages), timed_out)
            });
        let totals = self.round_totals.entry((group, queue.topic)).or_default();
        totals.add(found.messages, in_flight, oldest_ms);
        totals.expired +=
            cx.state.queues.get(queue).map_or(0, |queue| cx.expired_ahead_of_group(group, queue));
        timed_out
    }

    /// Whether the other shards must be told that a group consumes a topic. They are told once.
    fn should_announce_to_shards(&mut self, cx: &ShardContext, (group, topic): (u32, u32)) -> bool {
        let registry = &cx.state.registry;
        if registry.group(group).is_some() && registry.topic(topic).is_some() {
            return self.backlogs.track((group, topic));
        }
        // Another shard may know a new group or topic before this one.
        let (_, last_topic, last_group) = registry.snapshot_header();
        if group <= last_group && topic <= last_topic {
            self.backlogs.untrack((group, topic));
        }
        false
    }

    /// Counts unhandled dead letters, topic by topic, and finds the age of what no group reads. Adds
    /// to `begun` the groups and topics whose start is not recorded.
    fn step_count_dead_letters(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        first: u32,
        mut dead_letters: u64,
        begun: &mut Vec<(u32, u32)>,
    ) {
        let queues = &cx.state.queues;
        let mut work = 0;
        for topic in cx.state.registry.topics_from(first) {
            if work >= OFFSETS_PER_STEP {
                self.next = LagRoundCursor::DeadLettersFromTopic(topic.id, dead_letters);
                return;
            }
            work += 1;
            for start in cx.state.registry.group_starts().iter_topic(&topic.settings.name) {
                self.on_group_start_changed(cx, start);
                work += 1;
            }
            for (group, at_ms) in
                cx.state.start_offsets.groups_started_in(topic_name_hash(&topic.settings.name))
            {
                // The groups of a deleted topic do not lag in its successor.
                if at_ms >= stamp_ms(topic.origin.created_stamp)
                    && !cx.has_group_start_time(group, topic.id)
                {
                    begun.push((group, topic.id));
                }
                work += 1;
            }
            if topic.settings.name.starts_with(DEAD_LETTER_PREFIX) {
                let unhandled = |slot: &u32| {
                    cx.state.removals.unhandled_dead_letter_count(queues.at(*slot), 0..u64::MAX)
                };
                dead_letters += queues.slots_of(topic.id).iter().map(unhandled).sum::<u64>();
            }
            if cx.is_held_for_no_group(topic.id) {
                work += queues.slots_of(topic.id).len();
                if let Some(oldest_ms) = self.backlogs.oldest_without_group_ms(cx, topic.id) {
                    self.round_totals.entry((NO_GROUP, topic.id)).or_default().add(0, 0, oldest_ms);
                }
            }
        }
        self.dead_letters = dead_letters;
        self.end_round(cx, timers);
    }

    /// Returns the number of messages left to consume. When a drained broker is decommissioned,
    /// messages that no group reads are lost too, so they count. Until a round has counted them,
    /// every message counts.
    pub(crate) fn left_to_consume(&self, cx: &ShardContext) -> u64 {
        if cx.state.registry.is_drained() {
            self.left_to_drain.unwrap_or_else(|| messages_in_other_queues(cx, &BTreeSet::new()))
        } else {
            self.not_consumed
        }
    }

    fn end_round(&mut self, cx: &mut ShardContext, timers: &mut TimerScheduler) {
        self.next = LagRoundCursor::Idle;
        if timers.is_empty(&cx.state.timer_marks) {
            // Delayed messages that were lost to corruption no longer count as waiting.
            cx.state.delayed.forget_all();
        }
        let round = std::mem::take(&mut self.round_totals);
        let unread = round.iter().map(|(pair, &LagTotals { oldest_store_ms, expired, .. })| {
            (*pair, UnreadTotals { oldest_store_ms, expired })
        });
        self.expiries = report_expiries(cx, unread);
        let read = std::mem::take(&mut self.consumed_queues);
        let not_consumed: u64 = round.values().map(|found| found.messages).sum();
        self.not_consumed = not_consumed;
        let is_drained = cx.state.registry.is_drained();
        self.left_to_drain = is_drained.then(|| not_consumed + messages_in_other_queues(cx, &read));
        let registry = &cx.state.registry;
        cx.attempts
            .retain(|group, topic| registry.group(group).and(registry.topic(topic)).is_some());
        let named = round.into_iter().filter_map(|((group, topic), found)| {
            let attempts = cx.attempts.recent_counts(group, topic, cx.now.mono_us);
            let group = cx.state.registry.group(group)?.name.as_str().into();
            let topic = cx.state.registry.topic(topic)?.settings.name.as_str().into();
            let LagTotals { messages, in_flight, oldest_store_ms: oldest_ms, .. } = found;
            Some(GroupLag {
                group,
                topic,
                messages,
                in_flight,
                oldest_store_ms: oldest_ms,
                attempts,
            })
        });
        let mut reported: Vec<GroupLag> = named.collect();
        if reported.len() > REPORTED_MAX {
            reported.sort_unstable_by_key(|lag| std::cmp::Reverse(lag.messages));
            // A dead consumer of a quiet topic has few messages, but old ones.
            reported[REPORTED_MAX..].sort_by_key(|lag| (lag.messages == 0, lag.oldest_store_ms));
            let others = reported[REPORTED_MAX..].partition_point(|lag| lag.messages > 0);
            let rest = reported.split_off(REPORTED_MAX + others.min(REPORTED_MAX));
            // A failing group has no lag.
            reported
                .extend(rest.into_iter().filter(|lag| lag.attempts.failed > 0).take(REPORTED_MAX));
        }
        self.reported = reported.into();
    }
}

pub(crate) fn query_lag(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let now = cx.now;
    let request = parse_table::<QueryLag<'_>>(table)?;
    let group = request.group();
    cx.check_group_exists(group)?;
    let queues = request.queues().ok_or_else(no_queues_error)?;
    check_queue_count(queues.len())?;
    let now_ms = cx.state.pops.now_ms(now);
    let mut examined = 0;
    let found: Vec<QueueLag> = queues
        .iter()
        .map(|queue| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            let status = match cx.readable_next_offset(id) {
                Err(error) => error.status,
                Ok(_) if examined > TIMED_OUT_PER_REQUEST => Status::Busy,
                Ok(_) => Status::Ok,
            };
            let is_ok = status == Status::Ok;
            let flights = cx.state.pops.get(group, id).filter(|_| is_ok);
            let timed_out = flights.map_or(0, |flights| flights.visible_or_blocked_count(now_ms));
            examined += timed_out;
            lag_of(cx, group, id, flights, timed_out, status)
        })
        .collect();
    let mut starts = cx.start_offsets_of(group, queues.iter());
    for (start, queue) in starts.iter_mut().zip(queues) {
        if *start < 0 && cx.has_group_start_time(group, queue.topic()) {
            *start = 0;
        }
    }
    let ids = || queues.iter().map(|it| QueueId { topic: it.topic(), queue: it.queue() });
    let blocked = ids().any(|id| cx.is_blocked_by_unmatched(group, id));
    let unacked_query =
        ids().next().and_then(|id| cx.state.pops.get(group, id)).zip(request.unacked_from());
    let unacked =
        unacked_query.map_or(0..u64::MAX, |(flights, from)| next_unacked_range(flights, from));
    let jumps = cx.state.queues.jump_ranges(ids());
    cx.respond(reply_to, out, |fbb| {
        let queues = fbb.create_vector(&found);
        let starts = fbb.create_vector(&starts);
        let args = QueryLagAnswerArgs {
            queues: Some(queues),
            starts: Some(starts),
            unacked_from: unacked.start,
            unacked_to: unacked.end,
            blocked,
            jumps: Some(fbb.create_vector(&jumps)),
        };
        QueryLagAnswer::create(fbb, &args)
    });
    Ok(())
}

/// The next consecutive offsets that are not acknowledged.
fn next_unacked_range(flights: &QueuePopState, from: u64) -> Range<u64> {
    let mut offsets =
        flights.iter_after(from.checked_sub(1)).map(|(offset, _)| offset).take(OFFSETS_PER_STEP);
    let Some(first) = offsets.next() else { return flights.next_offset().max(from)..u64::MAX };
    let more = offsets.zip(first + 1..).take_while(|(offset, next)| offset == next).count();
    first..first + 1 + more as u64
}

fn lag_of(
    cx: &ShardContext,
    group: u32,
    id: QueueId,
    flights: Option<&QueuePopState>,
    timed_out: usize,
    status: Status,
) -> QueueLag {
    let or_never = |offset: Option<u64>| offset.map_or(-1, |offset| offset as i64);
    let progress = cx.state.offsets.get(group, id);
    let (min, max) =
        cx.state.queues.get(id).map_or((0, 0), |queue| (queue.min_offset, queue.visible_end));
    let in_flight = flights.map_or(0, |flights| flights.len() - timed_out);
    QueueLag::new(
        id.topic,
        id.queue,
        or_never(progress.committed.max(flights.map(QueuePopState::first_unacked_offset))),
        or_never(progress.next_fetch_offset),
        or_never(flights.map(QueuePopState::next_offset)),
        min,
        max,
        progress.committed_ms,
        &encode_member_id(progress.owner),
        cx.state.delayed.count(id),
        in_flight as u32,
        timed_out as u32,
        progress.generation,
        status.code(),
        0,
    )
}

/// Number of messages in all queues except these, without handled dead letters.
fn messages_in_other_queues(cx: &ShardContext, excluded: &BTreeSet<QueueId>) -> u64 {
    (0..cx.state.queues.slot_count())
        .filter(|slot| cx.state.queues.is_live(*slot))
        .map(|slot| cx.state.queues.at(slot))
        .filter(|queue| !excluded.contains(&queue.id))
        .map(|queue| cx.state.removals.unhandled_dead_letter_count(queue, 0..u64::MAX))
        .sum()
}

impl LagTotals {
    fn add(&mut self, messages: u64, in_flight: u64, oldest_ms: i64) {
        self.messages += messages;
        self.in_flight += in_flight;
        if oldest_ms > 0 && (self.oldest_store_ms == 0 || oldest_ms < self.oldest_store_ms) {
            self.oldest_store_ms = oldest_ms;
        }
    }
}
