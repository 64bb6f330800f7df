//! Where groups stand in the queues of a shard. Metrics and listings both count with this.
//!
//! A group consumes a topic if it has owned, committed in or popped from any of its queues, on any
//! shard. All queues of the topic then count, also those that the group has never read.
//!
//! Invariants:
//! - no request waits for a disk read;
//! - an age is never too low. It is exact while the message's entry is in memory. Otherwise the time of
//!   an earlier message is taken, until a round has read the entry from the index.

use crate::context::Context;
use crate::context::pages::prepare_pages;
use crate::peer::QueueId;
use crate::queue::locate::{Located, PageName, locate};
use crate::queue::{Place, Queue};
use crate::seam::{Memory, Outbox};
use std::collections::{BTreeMap, BTreeSet};

/// A lower estimate of an age is not worth a read of the index.
const LOOKUP_AGE_MS: i64 = 10_000;

/// A group in a queue.
pub(super) type Spot = (u32, QueueId);

/// No queue has this number. It ends the queues of a topic in [`Standings::after`].
pub(super) const AFTER_QUEUES: u32 = u32::MAX;

/// Where a group stands in a queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct Standing {
    /// Everything before this offset is consumed.
    pub(super) committed: u64,
    /// Messages that are not consumed, whatever the group's filter.
    pub(super) messages: u64,
    /// Those of them that members have, or had.
    pub(super) taken: u64,
    /// No later than when the oldest of them was stored, ms since epoch; 0: there is none.
    pub(super) oldest_ms: i64,
}

/// What a shard knows of lag besides its tables. None of it is in the log.
#[derive(Debug, Default)]
pub(super) struct Standings {
    /// Groups with the topics that they consume.
    consumed: BTreeSet<(u32, u32)>,
    times: BTreeMap<Spot, StoreTime>,
}

/// A time before which no message from `offset` on was stored.
#[derive(Debug, Default)]
struct StoreTime {
    offset: u64,
    ms: i64,
    /// It is the time of the message at `offset`.
    is_exact: bool,
}

impl Standings {
    /// Notes that a group consumes a topic. Returns whether that is new.
    pub(super) fn learn(&mut self, pair: (u32, u32)) -> bool {
        self.consumed.insert(pair)
    }

    /// Forgets a group in a topic, because one of them was deleted.
    pub(super) fn forget(&mut self, (group, topic): (u32, u32)) {
        self.consumed.remove(&(group, topic));
        let spot = |queue| (group, QueueId { topic, queue });
        self.times.extract_if(spot(0)..=spot(AFTER_QUEUES), |_, _| true).for_each(drop);
    }

    /// All queues of consumed topics after this one, in order. [`AFTER_QUEUES`] follows each topic,
    /// so that a caller who takes a bounded number does bounded work.
    pub(super) fn after<M: Memory>(
        &self,
        cx: &Context<M>,
        last: Spot,
    ) -> impl Iterator<Item = Spot> {
        let first = self.pair_from(cx, (last.0, last.1.topic));
        let next = move |&(group, topic): &(u32, u32)| {
            let after = topic.checked_add(1).map(|topic| (group, topic));
            self.pair_from(cx, after.or_else(|| Some((group.checked_add(1)?, 0)))?)
        };
        let spots = std::iter::successors(first, next).flat_map(move |pair| spots_of(cx, pair));
        spots.filter(move |spot| *spot > last)
    }

    fn pair_from<M: Memory>(&self, cx: &Context<M>, first: (u32, u32)) -> Option<(u32, u32)> {
        let learned = self.consumed.range(first..).next().copied();
        recorded_from(cx, first).into_iter().chain(learned).min()
    }

    /// Returns `None` if the queue never had a message, or is closed by a move.
    pub(super) fn of<M: Memory>(&self, cx: &Context<M>, spot: Spot) -> Option<Standing> {
        let (group, id) = spot;
        let queue = cx.state.queues.get(id).filter(|_| !cx.state.registry.is_closed(id))?;
        let (committed, messages, taken) = if let Some(flights) = cx.state.pops.get(group, id) {
            // Expired messages stay in flight until a sweep ends them.
            let expired = flights.after(None).take_while(|(offset, _)| *offset < queue.min).count();
            let in_flight = flights.len() - expired;
            let ahead = queue.visible.saturating_sub(flights.next().max(queue.min));
            let taken = flights.taken().min(in_flight);
            (flights.done().max(queue.min), ahead + in_flight as u64, taken as u64)
        } else {
            let progress = cx.state.offsets.get(group, id);
            let from = cx.resume_offset(group, id);
            let sent = progress.fetched.unwrap_or(from).clamp(from, queue.visible.max(from));
            (from, queue.visible.saturating_sub(from), sent - from)
        };
        let oldest_ms = if messages > 0 { self.stored_ms(cx, spot, queue, committed) } else { 0 };
        Some(Standing { committed, messages, taken, oldest_ms })
    }

    /// Keeps the time of a group's next message for when its entry has left the memory, and looks it up
    /// if only an old lower bound is known. Returns the time, as in [`Standing::oldest_ms`].
    pub(super) fn remember<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        spot: Spot,
        found: Standing,
        out: &mut Outbox<M::Block>,
    ) -> i64 {
        let Some(slot) = cx.state.queues.slot(spot.1) else { return found.oldest_ms };
        if found.oldest_ms <= 0 {
            let offset = cx.state.queues.at(slot).next;
            self.times.insert(spot, StoreTime { offset, ms: cx.now.wall_ms, is_exact: false });
            return 0;
        }
        let offset = found.committed;
        let time = self.times.entry(spot).or_default();
        *time = StoreTime {
            offset,
            ms: found.oldest_ms,
            is_exact: time.is_exact && time.offset == offset,
        };
        if !time.is_exact && cx.now.wall_ms - time.ms > LOOKUP_AGE_MS {
            match locate(
                &cx.state.queues,
                &cx.log,
                &mut cx.index_pages,
                &mut cx.scratch,
                (slot, offset),
                1,
            ) {
                Located::At(_, entries) => {
                    *time = StoreTime { offset, ms: entries[0].latest_ms, is_exact: true }
                }
                Located::Need(pages) => prepare_pages(cx, PageName { count: 1, ..pages }, out),
                Located::Lost(_) | Located::Unreadable | Located::Nowhere => {}
            }
        }
        time.ms
    }

    /// No later than when the first readable message from this offset on was stored.
    fn stored_ms<M: Memory>(&self, cx: &Context<M>, spot: Spot, queue: &Queue, from: u64) -> i64 {
        let known = self.times.get(&spot).filter(|time| time.offset <= from).map(|time| time.ms);
        let place = match queue.find(from) {
            Some(Place::Lost(next)) if known.is_none() => queue.find(next),
            place => place,
        };
        match place {
            Some(Place::Memory(_, entries)) => entries[0].latest_ms,
            Some(Place::Disk(stretch, _)) => {
                let index = cx.log.segment_numbered(stretch.segment).and_then(|it| it.index);
                let earliest = index.map(|index| index.oldest_ms).max(known);
                // If the clock was set back, the known time can be later than the message's.
                let latest = cx.state.contents.newest_ms(queue.id.topic, stretch.segment);
                earliest.into_iter().chain(latest).min().unwrap_or(queue.last_store_ms)
            }
            Some(Place::Lost(_)) | None => known.unwrap_or(queue.last_store_ms),
        }
    }
}

/// The queues that a topic has on this shard, in order, and then [`AFTER_QUEUES`].
pub(super) fn spots_of<M: Memory>(cx: &Context<M>, (group, topic): (u32, u32)) -> Vec<Spot> {
    let queues = &cx.state.queues;
    let ids = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).id);
    let ids = ids.chain([QueueId { topic, queue: AFTER_QUEUES }]);
    let mut spots: Vec<Spot> = ids.map(|id| (group, id)).collect();
    spots.sort_unstable();
    spots
}

/// The first group and topic from these on of which this shard has an offset, an owner or a pop.
pub(super) fn recorded_from<M: Memory>(
    cx: &Context<M>,
    (group, topic): (u32, u32),
) -> Option<(u32, u32)> {
    let first = (group, QueueId { topic, queue: 0 });
    let owned = cx.state.offsets.first_from(first);
    let popped = cx.state.pops.from(first).next().map(|(group, queue, _)| (group, queue));
    owned.into_iter().chain(popped).min().map(|(group, queue)| (group, queue.topic))
}
