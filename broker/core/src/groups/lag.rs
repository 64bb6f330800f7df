//! How far groups are behind: for requests about single queues, and by group and topic for metrics.
//!
//! Invariants:
//! - a step is bounded, whatever the number of groups and queues; metrics show the result of one
//!   complete round;
//! - no disk read is needed. The age of a record in a sealed segment is known only to the length of
//!   that segment.
//!
//! With a filter, the shard counts lag and sends the number (`lookup/count.rs`): by tag from the
//! indexes, by expression from the records, in steps with pauses between them.

use crate::context::Context;
use crate::peer::{QueueId, member_id};
use crate::queue::Place;
use crate::request::{Handled, ReplyTo, check_count, nothing, read};
use crate::seam::{Memory, Outbox};
use crate::state::flights::Flights;
use crate::state::offsets::Progress;
use crate::timers::Timers;
use ringmq_schema::consume::{QueryLag, QueryLagAnswer, QueryLagAnswerArgs, QueueLag};
use ringmq_schema::error::Status;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Time between the beginnings of two rounds.
const ROUND_US: u64 = 1_000_000;
/// Offsets examined in one step, one step for each tick: about 100 µs.
const OFFSETS_A_STEP: usize = 1000;
/// This many messages whose time is over cost as much as one offset.
const BACK_PER_OFFSET: usize = 16;
/// Most groups and topics that are reported: those that are furthest behind.
const REPORTED_MAX: usize = 200;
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
    /// When the oldest of them was stored, ms since epoch; for a message in a sealed segment, the
    /// latest possible time. 0: there is none.
    pub oldest_ms: i64,
}

/// Result of a round for one group and topic.
#[derive(Debug, Default)]
struct Found {
    messages: u64,
    in_flight: u64,
    oldest_ms: i64,
}

/// Where a round continues: first come the groups that commit, then those that pop.
#[derive(Debug, Default, Clone, Copy)]
enum Next {
    #[default]
    Nothing,
    /// After this group and queue.
    Offsets(Option<(u32, QueueId)>),
    /// From this group and queue on.
    Pops((u32, QueueId)),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Lags {
    begun_us: u64,
    next: Next,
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

    pub(crate) fn step<M: Memory>(&mut self, cx: &mut Context<M>, timers: &mut Timers) {
        let now = cx.now;
        match self.next {
            Next::Nothing if now.mono_us < self.begun_us + ROUND_US => {}
            Next::Nothing => {
                self.begun_us = now.mono_us;
                self.step_committed(cx, None);
            }
            Next::Offsets(last) => self.step_committed(cx, last),
            Next::Pops(first) => self.step_popped(cx, timers, first, cx.state.pops.now_ms(now)),
        }
    }

    fn step_committed<M: Memory>(&mut self, cx: &mut Context<M>, last: Option<(u32, QueueId)>) {
        let mut round = std::mem::take(&mut self.round);
        let (mut seen, mut last) = (0, last);
        for (group, queue, progress) in cx.state.offsets.after(last).take(OFFSETS_A_STEP) {
            seen += 1;
            last = Some((group, queue));
            let Some(found) = cx.state.queues.get(queue) else { continue };
            let Some(committed) = next_offset(cx, group, queue, progress, found.min) else {
                continue;
            };
            let fetched = progress.fetched;
            if cx.state.registry.is_drained() {
                self.read.insert(queue);
            }
            if cx.state.pops.get(group, queue).is_some() {
                continue;
            }
            let from = committed.max(found.min);
            let messages = found.visible.saturating_sub(from);
            let fetched =
                fetched.map_or(from, |offset| offset.clamp(from, found.visible.max(from)));
            let of = round.entry((group, queue.topic)).or_default();
            of.add(messages, fetched - from, oldest_ms(cx, queue, from, messages));
        }
        self.round = round;
        let first = (0, QueueId { topic: 0, queue: 0 });
        self.next = if seen < OFFSETS_A_STEP { Next::Pops(first) } else { Next::Offsets(last) };
    }

    fn step_popped<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        first: (u32, QueueId),
        now_ms: i64,
    ) {
        let mut round = std::mem::take(&mut self.round);
        let (mut seen, mut next) = (0, None);
        for (group, queue, flights) in cx.state.pops.from(first) {
            if seen >= OFFSETS_A_STEP {
                next = Some((group, queue));
                break;
            }
            let Some(found) = cx.state.queues.get(queue) else { continue };
            if cx.state.registry.is_drained() {
                self.read.insert(queue);
            }
            let back = flights.back(now_ms);
            seen += 1 + back / BACK_PER_OFFSET;
            let ahead = found.visible.saturating_sub(flights.next().max(found.min));
            let messages = ahead + flights.len() as u64;
            let oldest_ms = oldest_ms(cx, queue, flights.done().max(found.min), messages);
            let of = round.entry((group, queue.topic)).or_default();
            of.add(messages, (flights.len() - back) as u64, oldest_ms);
        }
        self.round = round;
        match next {
            Some(next) => self.next = Next::Pops(next),
            None => self.end_round(cx, timers),
        }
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
        let named = round.into_iter().filter_map(|((group, topic), found)| {
            let group = cx.state.registry.group(group)?.name.as_str().into();
            let topic = cx.state.registry.topic(topic)?.settings.name.as_str().into();
            let Found { messages, in_flight, oldest_ms } = found;
            Some(GroupLag { group, topic, messages, in_flight, oldest_ms })
        });
        let mut reported: Vec<GroupLag> = named.collect();
        if reported.len() > REPORTED_MAX {
            reported.sort_unstable_by_key(|lag| std::cmp::Reverse(lag.messages));
            reported.truncate(REPORTED_MAX);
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
    let starts = cx.starts_of(group, queues.iter());
    cx.answer(asker, out, |fbb| {
        let (queues, starts) = (fbb.create_vector(&found), fbb.create_vector(&starts));
        let args = QueryLagAnswerArgs { queues: Some(queues), starts: Some(starts) };
        QueryLagAnswer::create(fbb, &args)
    });
    Ok(())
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

/// The next offset that a group consumes in a queue that begins at `min`. `None`: it never read the queue.
pub(super) fn next_offset<M: Memory>(
    cx: &Context<M>,
    group: u32,
    queue: QueueId,
    progress: &Progress,
    min: u64,
) -> Option<u64> {
    let start = || cx.state.beginnings.end(group, queue);
    // A member that has the group's first messages has committed nothing.
    let is_owned = progress.owner != 0;
    progress.committed.or_else(start).or(is_owned.then_some(min))
}

/// When a record was stored, as far as memory tells; 0 if `messages` is 0.
pub(super) fn oldest_ms<M: Memory>(
    cx: &Context<M>,
    queue: QueueId,
    offset: u64,
    messages: u64,
) -> i64 {
    let found = cx.state.queues.get(queue).filter(|_| messages > 0);
    match found.and_then(|found| found.find(offset)) {
        Some(Place::Memory(_, entries)) => entries[0].latest_ms,
        Some(Place::Disk(stretch, _)) => {
            cx.state.contents.newest_ms(queue.topic, stretch.segment).unwrap_or(0)
        }
        Some(Place::Lost(_)) | None => 0,
    }
}

/// Number of messages in all queues except these.
fn messages_outside<M: Memory>(cx: &Context<M>, read: &BTreeSet<QueueId>) -> u64 {
    (0..cx.state.queues.slots())
        .filter(|slot| cx.state.queues.is_there(*slot))
        .map(|slot| cx.state.queues.at(slot))
        .filter(|queue| !read.contains(&queue.id))
        .map(|queue| queue.visible.saturating_sub(queue.min))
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
