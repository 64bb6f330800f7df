//! How far groups are behind: for requests about single queues, and by group and topic for metrics.
//!
//! Invariants:
//! - a step is bounded, whatever the number of groups and queues; metrics show the result of one
//!   complete round;
//! - a group that consumes a topic on one shard is counted on all, within a round, and on other
//!   brokers once they have its start.
//!
//! With a filter, the shard counts lag and sends the number (`lookup/count.rs`): by tag from the
//! indexes, by expression from the records, in steps with pauses between them.

use crate::attempts::AttemptCounts;
use crate::context::Context;
use crate::groups::begin::has_consumed;
use crate::groups::standing::{AFTER_QUEUES, Spot, Standings, recorded_from};
use crate::peer::{GroupStart, PeerMessage, QueueId, member_id};
use crate::request::{Handled, ReplyTo, check_count, nothing, read};
use crate::seam::{Memory, Outbox};
use crate::state::beginnings::name_of;
use crate::state::deleted::ms_of;
use crate::state::flights::Flights;
use crate::timers::Timers;
use ringmq_schema::consume::{QueryLag, QueryLagAnswer, QueryLagAnswerArgs, QueueLag};
use ringmq_schema::error::Status;
use ringmq_schema::names::DEAD_LETTER_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Time between the beginnings of two rounds.
const ROUND_US: u64 = 1_000_000;
/// Offsets examined in one step, one step for each tick: about 100 µs.
const OFFSETS_A_STEP: usize = 1000;
/// This many messages whose time is over cost as much as one offset.
const BACK_PER_OFFSET: usize = 16;
/// This many groups and topics with the most messages are reported, as many with the oldest, and as
/// many with failed attempts.
const REPORTED_MAX: usize = 200;
/// Other shards hear again what groups consume after this many rounds: one may have started later.
const ROUNDS_TO_REPEAT: u64 = 10;
/// Once a request has examined this many messages whose time is over (about 200 µs), its remaining
/// queues are answered `Busy`, and the client asks again.
const BACK_A_REQUEST: usize = 20_000;

/// How far a group is behind on a topic, over the queues of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupLag {
    /// The group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// Messages that are not consumed, whatever the group's filter.
    pub messages: u64,
    /// Those of them that were sent to a member and are not committed, or that are popped and
    /// invisible.
    pub in_flight: u64,
    /// When the oldest of them was stored, ms since epoch; if that is not in memory, an earlier
    /// time. 0: there is none.
    pub oldest_ms: i64,
    /// Its latest delivery attempts.
    pub attempts: AttemptCounts,
}

/// Result of a round for one group and topic.
#[derive(Debug, Default)]
struct Found {
    messages: u64,
    in_flight: u64,
    oldest_ms: i64,
}

/// Where a round continues: first come the groups, then the topics with their starts and dead
/// letters.
#[derive(Debug, Default, Clone, Copy)]
enum Next {
    #[default]
    Nothing,
    /// After this group and queue.
    Groups(Spot),
    /// From this topic on, with the letters that were found so far.
    Letters(u32, u64),
}

/// The rounds over all groups of a shard, and the results of the last one.
#[derive(Debug, Default)]
pub(crate) struct Lags {
    pub(super) standings: Standings,
    begun_us: u64,
    rounds: u64,
    next: Next,
    /// Dead letters that are not handled.
    letters: u64,
    /// By group and topic.
    round: BTreeMap<(u32, u32), Found>,
    /// Queues that some group reads. Collected while the broker is
    /// drained.
    read: BTreeSet<QueueId>,
    reported: Arc<[GroupLag]>,
    /// Messages that groups have not consumed, over all groups.
    not_consumed: u64,
    /// The same with messages that no group reads, from a round that ended while the broker was
    /// drained.
    left: Option<u64>,
}

impl Lags {
    /// How far groups are behind, from the last complete round.
    pub(crate) fn latest(&self) -> Arc<[GroupLag]> {
        Arc::clone(&self.reported)
    }

    /// Dead letters that were neither retried nor discarded, from the last complete round.
    pub(crate) fn letters(&self) -> u64 {
        self.letters
    }

    /// Another shard says that these groups consume these topics.
    pub(crate) fn learn(&mut self, pairs: &[(u32, u32)]) {
        pairs.iter().for_each(|pair| _ = self.standings.learn(*pair));
    }

    /// Counts a group in a topic, or stops that after its offsets were deleted.
    pub(crate) fn start_changed<M: Memory>(&mut self, cx: &Context<M>, start: &GroupStart) {
        let Some(topic) = cx.state.registry.topic_named(&start.topic) else { return };
        match start.at_ms {
            Some(_) => _ = self.standings.learn((start.group, topic.id)),
            None => self.standings.forget((start.group, topic.id)),
        }
    }

    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        match self.next {
            Next::Nothing if now.mono_us < self.begun_us + ROUND_US => {}
            Next::Nothing => {
                (self.begun_us, self.rounds) = (now.mono_us, self.rounds + 1);
                // No topic has the id 0.
                self.step_groups(cx, (0, QueueId { topic: 0, queue: 0 }), out);
            }
            Next::Groups(last) => self.step_groups(cx, last, out),
            Next::Letters(first, found) => {
                let mut begun = Vec::new();
                self.step_letters(cx, timers, first, found, &mut begun);
                begun.into_iter().for_each(|(group, topic)| cx.report_start(group, topic, out));
            }
        }
    }

    fn step_groups<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        last: Spot,
        out: &mut Outbox<M::Block>,
    ) {
        let spots: Vec<Spot> = self.standings.after(cx, last).take(OFFSETS_A_STEP).collect();
        let (mut seen, mut news) = (0, Vec::new());
        self.next = Next::Letters(0, 0);
        for spot in spots {
            let pair = (spot.0, spot.1.topic);
            if spot.1.queue != AFTER_QUEUES {
                seen += self.count(cx, spot, out) / BACK_PER_OFFSET;
            } else {
                news.extend(self.is_news(cx, pair).then_some(pair));
                if has_consumed(cx, pair.0, pair.1) {
                    cx.report_start(pair.0, pair.1, out);
                }
            }
            seen += 1;
            if seen >= OFFSETS_A_STEP {
                self.next = Next::Groups(spot);
                break;
            }
        }
        if !news.is_empty() {
            let (own, message) = (cx.config.shard, PeerMessage::Consumed(news.into()));
            for shard in (0..cx.config.shards).filter(|shard| *shard != own) {
                cx.send(shard, message.clone(), out);
            }
        }
    }

    /// Adds a group in a queue to the round. Returns how many of its messages have come back.
    fn count<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        spot: Spot,
        out: &mut Outbox<M::Block>,
    ) -> usize {
        let (group, queue) = spot;
        let standing = self.standings.of(cx, spot);
        let Some(found) = standing.filter(|_| cx.state.registry.group(group).is_some()) else {
            return 0;
        };
        let oldest_ms = self.standings.remember(cx, spot, found, out);
        if cx.state.registry.is_drained() {
            self.read.insert(queue);
        }
        let (in_flight, back) =
            cx.state.pops.get(group, queue).map_or((found.taken, 0), |flights| {
                let back = flights.back(cx.state.pops.now_ms(cx.now));
                (((flights.len() - back) as u64).min(found.messages), back)
            });
        let of = self.round.entry((group, queue.topic)).or_default();
        of.add(found.messages, in_flight, oldest_ms);
        back
    }

    /// Whether the other shards must hear that a group consumes a topic.
    fn is_news<M: Memory>(&mut self, cx: &Context<M>, pair: (u32, u32)) -> bool {
        let registry = &cx.state.registry;
        if registry.group(pair.0).is_none() || registry.topic(pair.1).is_none() {
            self.standings.forget(pair);
            return false;
        }
        let is_due = self.rounds.is_multiple_of(ROUNDS_TO_REPEAT);
        self.standings.learn(pair) || is_due && recorded_from(cx, pair) == Some(pair)
    }

    /// Adds to `begun` the groups and topics whose start is not recorded.
    fn step_letters<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        first: u32,
        mut found: u64,
        begun: &mut Vec<(u32, u32)>,
    ) {
        let queues = &cx.state.queues;
        let mut seen = 0;
        for topic in cx.state.registry.topics_from(first) {
            if seen >= OFFSETS_A_STEP {
                self.next = Next::Letters(topic.id, found);
                return;
            }
            seen += 1;
            for start in cx.state.registry.starts().of_topic(&topic.settings.name) {
                self.start_changed(cx, start);
                seen += 1;
            }
            for (group, at_ms) in cx.state.beginnings.groups_in(name_of(&topic.settings.name)) {
                // The groups of a deleted topic do not lag in its successor.
                if at_ms >= ms_of(topic.origin.life) && !cx.has_start(group, topic.id) {
                    begun.push((group, topic.id));
                }
                seen += 1;
            }
            if topic.settings.name.starts_with(DEAD_LETTER_PREFIX) {
                let unhandled =
                    |slot: &u32| cx.state.removals.unhandled(queues.at(*slot), 0..u64::MAX);
                found += queues.slots_of(topic.id).iter().map(unhandled).sum::<u64>();
            }
        }
        self.letters = found;
        self.end_round(cx, timers);
    }

    /// Returns the number of messages left to consume. When a drained broker is stopped for good,
    /// messages that no group reads are lost too, so they count. Until a round has counted them,
    /// every message counts.
    pub(crate) fn left_to_consume<M: Memory>(&self, cx: &Context<M>) -> u64 {
        if cx.state.registry.is_drained() {
            self.left.unwrap_or_else(|| messages_outside(cx, &BTreeSet::new()))
        } else {
            self.not_consumed
        }
    }

    fn end_round<M: Memory>(&mut self, cx: &mut Context<M>, timers: &mut Timers) {
        self.next = Next::Nothing;
        if timers.is_empty(&cx.state.marks) {
            // Delayed messages that were lost to damage no longer count as waiting.
            cx.state.delayed.forget_all();
        }
        let round = std::mem::take(&mut self.round);
        let read = std::mem::take(&mut self.read);
        let not_consumed: u64 = round.values().map(|found| found.messages).sum();
        self.not_consumed = not_consumed;
        let is_drained = cx.state.registry.is_drained();
        self.left = is_drained.then(|| not_consumed + messages_outside(cx, &read));
        let registry = &cx.state.registry;
        cx.attempts
            .retain(|group, topic| registry.group(group).and(registry.topic(topic)).is_some());
        let named = round.into_iter().filter_map(|((group, topic), found)| {
            let attempts = cx.attempts.latest(group, topic, cx.now.mono_us);
            let group = cx.state.registry.group(group)?.name.as_str().into();
            let topic = cx.state.registry.topic(topic)?.settings.name.as_str().into();
            let Found { messages, in_flight, oldest_ms } = found;
            Some(GroupLag { group, topic, messages, in_flight, oldest_ms, attempts })
        });
        let mut reported: Vec<GroupLag> = named.collect();
        if reported.len() > REPORTED_MAX {
            reported.sort_unstable_by_key(|lag| std::cmp::Reverse(lag.messages));
            // A dead consumer of a quiet topic has few messages, but old ones.
            reported[REPORTED_MAX..].sort_by_key(|lag| (lag.messages == 0, lag.oldest_ms));
            let others = reported[REPORTED_MAX..].partition_point(|lag| lag.messages > 0);
            let rest = reported.split_off(REPORTED_MAX + others.min(REPORTED_MAX));
            // A failing group has no lag.
            reported
                .extend(rest.into_iter().filter(|lag| lag.attempts.failed > 0).take(REPORTED_MAX));
        }
        self.reported = reported.into();
    }
}

pub(crate) fn query_lag<M: Memory>(
    cx: &mut Context<M>,
    asker: ReplyTo,
    table: &[u8],
    out: &mut Outbox<M::Block>,
) -> Handled {
    let now = cx.now;
    let request = read::<QueryLag<'_>>(table)?;
    let group = request.group();
    cx.check_group(group)?;
    let queues = request.queues().ok_or_else(nothing)?;
    check_count(queues.len())?;
    let now_ms = cx.state.pops.now_ms(now);
    let mut looked_at = 0;
    let found: Vec<QueueLag> = queues
        .iter()
        .map(|queue| {
            let id = QueueId { topic: queue.topic(), queue: queue.queue() };
            let status = match cx.readable(id) {
                Err(refused) => refused.status,
                Ok(_) if looked_at > BACK_A_REQUEST => Status::Busy,
                Ok(_) => Status::Ok,
            };
            let is_asked = status == Status::Ok;
            let flights = cx.state.pops.get(group, id).filter(|_| is_asked);
            let back = flights.map_or(0, |flights| flights.back(now_ms));
            looked_at += back;
            lag_of(cx, group, id, (flights, back), status)
        })
        .collect();
    let mut starts = cx.starts_of(group, queues.iter());
    for (start, queue) in starts.iter_mut().zip(queues) {
        if *start < 0 && cx.has_start(group, queue.topic()) {
            *start = 0;
        }
    }
    let ids = || queues.iter().map(|it| QueueId { topic: it.topic(), queue: it.queue() });
    let blocked = ids().any(|id| cx.is_blocked(group, id));
    let asked =
        ids().next().and_then(|id| cx.state.pops.get(group, id)).zip(request.unacked_from());
    let unacked = asked.map_or(0..u64::MAX, |(flights, from)| next_unacked(flights, from));
    cx.answer(asker, out, |fbb| {
        let (queues, starts) = (fbb.create_vector(&found), fbb.create_vector(&starts));
        let args = QueryLagAnswerArgs {
            queues: Some(queues),
            starts: Some(starts),
            unacked_from: unacked.start,
            unacked_to: unacked.end,
            blocked,
        };
        QueryLagAnswer::create(fbb, &args)
    });
    Ok(())
}

/// The next consecutive offsets that are not acknowledged.
fn next_unacked(flights: &Flights, from: u64) -> Range<u64> {
    let mut offsets =
        flights.after(from.checked_sub(1)).map(|(offset, _)| offset).take(OFFSETS_A_STEP);
    let Some(first) = offsets.next() else { return flights.next().max(from)..u64::MAX };
    let more = offsets.zip(first + 1..).take_while(|(offset, next)| offset == next).count();
    first..first + 1 + more as u64
}

fn lag_of<M: Memory>(
    cx: &Context<M>,
    group: u32,
    id: QueueId,
    (flights, back): (Option<&Flights>, usize),
    status: Status,
) -> QueueLag {
    let or_never = |offset: Option<u64>| offset.map_or(-1, |offset| offset as i64);
    let progress = cx.state.offsets.get(group, id);
    let (min, max) = cx.state.queues.get(id).map_or((0, 0), |queue| (queue.min, queue.visible));
    let in_flight = flights.map_or(0, |flights| flights.len() - back);
    QueueLag::new(
        id.topic,
        id.queue,
        or_never(progress.committed.max(flights.map(Flights::done))),
        or_never(progress.fetched),
        or_never(flights.map(Flights::next)),
        min,
        max,
        progress.committed_ms,
        &member_id(progress.owner),
        cx.state.delayed.of(id),
        in_flight as u32,
        back as u32,
        progress.generation,
        status.code(),
        0,
    )
}

/// Number of messages in all queues except these, without handled dead letters.
fn messages_outside<M: Memory>(cx: &Context<M>, read: &BTreeSet<QueueId>) -> u64 {
    (0..cx.state.queues.slots())
        .filter(|slot| cx.state.queues.is_there(*slot))
        .map(|slot| cx.state.queues.at(slot))
        .filter(|queue| !read.contains(&queue.id))
        .map(|queue| cx.state.removals.unhandled(queue, 0..u64::MAX))
        .sum()
}

impl Found {
    fn add(&mut self, messages: u64, in_flight: u64, oldest_ms: i64) {
        self.messages += messages;
        self.in_flight += in_flight;
        if oldest_ms > 0 && (self.oldest_ms == 0 || oldest_ms < self.oldest_ms) {
            self.oldest_ms = oldest_ms;
        }
    }
}
