//! Writes snapshots of the shard's state into its log, one slice per step.
//!
//! Invariants:
//! - a snapshot begins only while no change of topics or groups is under way and, on the home
//!   shard, all shards have the same version. So what it holds is durable everywhere, and no shard
//!   will ask for older changes;
//! - a snapshot counts once its end is durable.

use crate::context::Context;
use crate::context::waiting::Then;
use crate::peer::{Change, QueueId};
use crate::seam::{Memory, Outbox};
use crate::state::ops::{Op, OpWriter};
use crate::state::records::Began;
use crate::state::removals::Removal;
use crate::state::snapshot::Slice;
use crate::state::timer_key::Key;
use crate::state::trash::TrashKey;
use crate::topics::changes::Changes;
use crate::upkeep::early_roll::relief_bytes;
use ringmq_schema::record::Kind;

/// Before the next snapshot, the log grows by at least this many times the size of the last one.
const SHARE: u64 = 32;
/// Bytes of a slice: about 30 µs of work, and small beside a write unit.
const SLICE_BYTES: usize = 16 << 10;

/// What the next slice holds. A value is where it continues.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Next {
    #[default]
    Nothing,
    Topics(u32),
    Groups(u32),
    /// After this version.
    Deletions(u64),
    /// After this version.
    Users(u64),
    /// After this version.
    Functions(u64),
    /// After this version.
    Starts(u64),
    Offsets(Option<(u32, QueueId)>),
    /// After this group and queue.
    Ends(Option<(u32, QueueId)>),
    /// After this group and the hash of this topic's name.
    Begun(Option<(u32, u64)>),
    Queues(u32),
    Removals(Option<Removal>),
    Holes(Option<u64>),
    Trash(Option<TrashKey>),
    /// Open transactions after this one.
    Halves(Option<u64>),
    /// Ended transactions after this one.
    Ended(Option<u64>),
    /// What idempotent producers sent, after this queue and producer.
    Sent(Option<(QueueId, u64)>),
    /// The newest messages of keys, after this topic and position. Replay finds those from the second
    /// position on.
    Latest((u32, u64), u64),
    Recalled(Option<Key>),
    Fired,
    Behind(Option<Key>),
    /// From this queue on.
    Delayed(QueueId),
    /// From this group and queue on; with an offset, after it.
    Pops((u32, QueueId), Option<u64>),
    End,
}

/// The snapshot under way, and when the next is due.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    next: Next,
    /// Where the snapshot under way begins, or else the last one.
    begin: u64,
    /// End of the log when it began, and the time.
    began_at: u64,
    began_us: u64,
    /// The next snapshot is written as soon as possible, even if little has happened.
    wanted: bool,
    /// Bytes of the slices in the snapshot under way, or else in the last one.
    bytes: u64,
}

impl Snapshots {
    /// The last snapshot began at `begin` and took this many bytes. The log ends at `end`.
    pub(crate) fn new(begin: u64, bytes: u64, end: u64) -> Snapshots {
        Snapshots { begin, began_at: end, bytes, ..Snapshots::default() }
    }

    /// Bytes of the snapshot under way so far, or else of the last one.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_under_way(&self) -> bool {
        self.next != Next::Nothing
    }
}

impl Snapshots {
    /// Whether a snapshot is to begin now.
    fn is_due<M: Memory>(&self, cx: &Context<M>, changes: &Changes) -> bool {
        let now = cx.now;
        let grown = cx.log.appended() - self.began_at;
        let settled = !cx.state.registry.has_staged()
            && changes.home.as_ref().is_none_or(|home| home.all_have(cx.state.registry.version()));
        // At the speed of the disk a log grows by tens of GiB during the pause, and recovery would
        // replay all of it.
        let has_paused = now.mono_us >= self.began_us + cx.config.snapshot_pause_ms * 1000
            || grown >= 2 * cx.config.snapshot_bytes;
        // If the state is large, its snapshots stay a small part of what is written.
        let enough = cx.config.snapshot_bytes.max(SHARE * self.bytes);
        let due = grown >= enough && has_paused || self.wanted;
        // On a full disk, a snapshot that does not fit would only use up the rest of the log.
        let fits = cx.log.bytes_left().is_none_or(|left| left > relief_bytes(self));
        due && fits && settled && cx.epoch_is_durable && cx.log.failed().is_none()
    }

    /// Begins a snapshot when one is due, or writes the next slice of the one under way.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        changes: &Changes,
        out: &mut Outbox<M::Block>,
    ) {
        if self.is_under_way() {
            self.next_slice(cx, out);
        } else if self.is_due(cx, changes) {
            self.begin(cx, out);
        }
    }

    /// The shard stops: writes a whole snapshot at once, if one can begin.
    pub(crate) fn finish<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        changes: &Changes,
        out: &mut Outbox<M::Block>,
    ) {
        self.want();
        if !self.is_under_way() && self.is_due(cx, changes) {
            self.begin(cx, out);
        }
        while self.is_under_way() {
            self.next_slice(cx, out);
        }
    }

    /// Asks for a snapshot as soon as possible, whatever has happened since the last one.
    pub(super) fn want(&mut self) {
        self.wanted = true;
    }

    fn begin<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let now = cx.now;
        cx.figures.snapshots += 1;
        cx.forget_deletions();
        cx.forget_idle_producers();
        let slice = Slice::begin(self.begin);
        self.append_slice(cx, &slice, out);
        let begin = cx.log.open_position();
        let (version, last_topic, last_group) = cx.state.registry.head();
        self.append_slice(cx, &Slice::registry(version, last_topic, last_group), out);
        let leaps = Slice::leaps(&cx.state.leaps);
        if !leaps.is_empty() {
            self.append_slice(cx, &leaps, out);
        }
        *self = Snapshots {
            next: Next::Topics(0),
            begin,
            began_at: cx.log.appended(),
            began_us: now.mono_us,
            wanted: false,
            bytes: 0,
        };
    }

    fn append_slice<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        slice: &Slice,
        out: &mut Outbox<M::Block>,
    ) -> u64 {
        let now = cx.now;
        self.bytes += slice.payload().len() as u64;
        cx.log.append_state(Kind::Snapshot, slice.payload(), cx.stopping, now, out)
    }

    fn next_slice<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let (slice, next) = match self.next {
            Next::Nothing => return,
            Next::Topics(after) => {
                let topics = cx.state.registry.topics_after(after);
                let (slice, last) = fill(Slice::changes(), topics, Slice::add_change);
                (slice, last.map_or(Next::Groups(0), |last| Next::Topics(id_of(&last.change))))
            }
            Next::Groups(after) => {
                let groups = cx.state.registry.groups_after(after);
                let (slice, last) = fill(Slice::changes(), groups, Slice::add_change);
                (slice, last.map_or(Next::Deletions(0), |last| Next::Groups(id_of(&last.change))))
            }
            Next::Deletions(after) => {
                let mut slice = Slice::changes();
                if after == 0 {
                    cx.state.registry.of_broker().for_each(|change| slice.add_change(&change));
                }
                let all = cx.state.registry.marks().after(after);
                let (slice, last) = fill(slice, all, Slice::add_change);
                (slice, last.map_or(Next::Users(0), |last| Next::Deletions(last.version)))
            }
            Next::Users(after) => {
                let users = cx.state.registry.accounts().since(after);
                let (slice, last) = fill(Slice::changes(), users, Slice::add_change);
                let has_functions = cx.state.registry.functions().changes().next().is_some();
                let then = if has_functions { Next::Functions(0) } else { Next::Starts(0) };
                (slice, last.map_or(then, |last| Next::Users(last.version)))
            }
            Next::Functions(after) => {
                let all = cx.state.registry.functions().since(after).into_iter().cloned();
                let (slice, last) = fill(Slice::changes(), all, Slice::add_change);
                (slice, last.map_or(Next::Starts(0), |last| Next::Functions(last.version)))
            }
            Next::Starts(after) => {
                let all = cx.state.registry.starts().after(after);
                let (slice, last) = fill(Slice::changes(), all, Slice::add_change);
                (slice, last.map_or(Next::Offsets(None), |last| Next::Starts(last.version)))
            }
            Next::Offsets(after) => {
                let all = cx.state.offsets.after(after);
                let (slice, last) =
                    fill(Slice::offsets(), all, |slice, (group, queue, progress)| {
                        slice.add_offset(*group, *queue, progress);
                    });
                let next = |(group, queue, _)| Next::Offsets(Some((group, queue)));
                (slice, last.map_or(Next::Ends(None), next))
            }
            Next::Ends(after) => {
                let ends = cx.state.beginnings.ends_after(after);
                let (slice, last) = fill(Slice::began(), ends, Slice::add_began);
                let next = match last {
                    Some(Began::Queue { group, queue, .. }) => Next::Ends(Some((group, queue))),
                    _ => Next::Begun(None),
                };
                (slice, next)
            }
            Next::Begun(after) => {
                let topics = cx.state.beginnings.topics_after(after);
                let (slice, last) = fill(Slice::began(), topics, Slice::add_began);
                let next = match last {
                    Some(Began::Topic { group, name, .. }) => Next::Begun(Some((group, name))),
                    _ => Next::Queues(0),
                };
                (slice, next)
            }
            Next::Queues(first) => queue_slice(cx, first),
            Next::Removals(after) => {
                let all = cx.state.removals.after(after);
                let (slice, last) = fill(Slice::removals(), all, Slice::add_removal);
                (slice, last.map_or(Next::Holes(None), |last| Next::Removals(Some(last))))
            }
            Next::Holes(after) => {
                let all = cx.state.holes.after(after);
                let (slice, last) = fill(Slice::holes(), all, |slice, hole| slice.add_hole(hole));
                let has_trash = cx.state.trash.after(None).next().is_some();
                let then = if has_trash { Next::Trash(None) } else { Next::Halves(None) };
                (slice, last.map_or(then, |hole| Next::Holes(Some(hole.base))))
            }
            Next::Trash(after) => {
                let all = cx.state.trash.after(after).filter(|entry| entry.is_logged);
                let (slice, last) =
                    fill(Slice::trash(), all, |slice, entry| slice.add_trash(entry));
                (slice, last.map_or(Next::Halves(None), |entry| Next::Trash(Some(entry.key))))
            }
            // One that ends meanwhile is named by the slices of ended ones.
            Next::Halves(after) => {
                let all = cx.state.transactions.open_after(after);
                let (slice, last) =
                    fill(Slice::halves(), all, |slice, (first, half)| slice.add_half(*first, half));
                (slice, last.map_or(Next::Ended(None), |(first, _)| Next::Halves(Some(first))))
            }
            Next::Ended(after) => {
                let all = cx.state.transactions.ended_after(after);
                let (slice, last) =
                    fill(Slice::ended(), all, |slice, (first, end)| slice.add_ended(*first, end));
                (slice, last.map_or(Next::Sent(None), |(first, _)| Next::Ended(Some(first))))
            }
            Next::Sent(after) => {
                let all = cx.state.sequences.after(after);
                let (slice, last) = fill(Slice::sent(), all, |slice, ((queue, producer), sent)| {
                    slice.add_sent(*queue, *producer, sent);
                });
                let then = Next::Latest((0, 0), cx.log.appended());
                (slice, last.map_or(then, |(last, _)| Next::Sent(Some(*last))))
            }
            Next::Latest(after, end) => {
                let all = cx.state.latest.after(after, end);
                let (slice, last) =
                    fill(Slice::latest(), all, |slice, (topic, position, newest)| {
                        slice.add_latest(*topic, *position, newest);
                    });
                let next = |(topic, position, _)| Next::Latest((topic, position), end);
                (slice, last.map_or(Next::Recalled(None), next))
            }
            // Recalled timers come before the mark. So one that ends between two slices is in
            // neither or only below the mark, and a recalled timer never becomes pending again.
            Next::Recalled(after) => {
                let all = cx.state.marks.recalled(after);
                let (slice, last) =
                    fill(Slice::recalled(), all, |slice, key| slice.add_timer(*key));
                (slice, last.map_or(Next::Fired, |key| Next::Recalled(Some(key))))
            }
            Next::Fired => {
                let marks = &cx.state.marks;
                (Slice::fired(marks.fired(), marks.moved()), Next::Behind(None))
            }
            Next::Behind(after) => {
                // Recalled timers are left out. Replay may have forgotten that they were recalled,
                // because it remembers that only for timers that it knows to be pending.
                let marks = &cx.state.marks;
                let all = marks.behind(after).filter(|(key, _)| !marks.is_recalled(*key));
                let (slice, last) = fill(Slice::behind(), all, |slice, (key, bytes)| {
                    slice.add_behind(*key, *bytes)
                });
                let start = Next::Delayed(QueueId { topic: 0, queue: 0 });
                (slice, last.map_or(start, |(key, _)| Next::Behind(Some(key))))
            }
            Next::Delayed(first) => delayed_slice(cx, first),
            Next::Pops(first, after) => pop_slice(cx, first, after),
            Next::End => {
                let begin = self.begin;
                let end = self.append_slice(cx, &Slice::end(begin), out);
                cx.waiting.push(end, true, Then::Snapshot { begin });
                self.next = Next::Nothing;
                return;
            }
        };
        if !slice.is_empty() {
            self.append_slice(cx, &slice, out);
        }
        self.next = next;
    }
}

/// The number of delayed messages of each queue in a range. Replay continues to count from there.
fn delayed_slice<M: Memory>(cx: &Context<M>, first: QueueId) -> (Slice, Next) {
    const ENTRY_BYTES: usize = 16;
    let most = SLICE_BYTES / ENTRY_BYTES;
    let counts: Vec<_> = cx.state.delayed.from(first).take(most).collect();
    let is_full = counts.len() == most;
    let end = QueueId { topic: u32::MAX, queue: u32::MAX };
    let last = counts.last().map_or(end, |(queue, _)| if is_full { *queue } else { end });
    let mut slice = Slice::delayed(first, last);
    counts.iter().for_each(|(queue, count)| slice.add_delayed(*queue, *count));
    let next = QueueId { queue: last.queue.saturating_add(1), ..last };
    let start = (0, QueueId { topic: 0, queue: 0 });
    if counts.is_empty() && first == start.1 {
        // No slice is needed: replay never counts more than there are, so it has none either.
        return (Slice::queues(), Next::Pops(start, None));
    }
    (slice, if is_full { Next::Delayed(next) } else { Next::Pops(start, None) })
}

fn pop_slice<M: Memory>(
    cx: &Context<M>,
    first: (u32, QueueId),
    mut after: Option<u64>,
) -> (Slice, Next) {
    let now = cx.now;
    let mut ops = OpWriter::new(first.0, cx.state.pops.now_ms(now));
    for (group, queue, flights) in cx.state.pops.from(first) {
        ops.set_group(group);
        ops.add(queue, Op::Used { at_ms: flights.used_ms() });
        let after = after.take().filter(|_| (group, queue) == first);
        if after.is_none() {
            ops.add(queue, Op::Begin { next: flights.next() });
        }
        for (offset, flight) in flights.after(after) {
            ops.add(queue, Op::Out { offset, flight });
            if ops.len() >= SLICE_BYTES {
                return (Slice::pops(ops), Next::Pops((group, queue), Some(offset)));
            }
        }
        if ops.len() >= SLICE_BYTES {
            return (Slice::pops(ops), Next::Pops((group, queue), Some(u64::MAX)));
        }
    }
    if ops.is_empty() && cx.state.delayed.all() > 0 {
        // A peer's tombstone is compared with this time: the delayed messages were sent before it.
        return (Slice::pop_time(cx.state.pops.now_ms(now)), Next::End);
    }
    (Slice::pops(ops), Next::End)
}

fn queue_slice<M: Memory>(cx: &Context<M>, first: u32) -> (Slice, Next) {
    let mut slice = Slice::queues();
    for slot in first..cx.state.queues.slots() {
        if slice.payload().len() >= SLICE_BYTES {
            return (slice, Next::Queues(slot));
        }
        let queue = cx.state.queues.at(slot);
        if queue.next > 0 && cx.state.queues.is_there(slot) {
            slice.add_queue(&queue.state());
        }
    }
    let has_removals = cx.state.removals.after(None).next().is_some();
    (slice, if has_removals { Next::Removals(None) } else { Next::Holes(None) })
}

/// Adds entries to a slice until it is full. Returns the last entry if there may be more.
fn fill<T>(
    mut slice: Slice,
    entries: impl Iterator<Item = T>,
    add: impl Fn(&mut Slice, &T),
) -> (Slice, Option<T>) {
    for entry in entries {
        add(&mut slice, &entry);
        if slice.payload().len() >= SLICE_BYTES {
            return (slice, Some(entry));
        }
    }
    (slice, None)
}

/// Id of a topic or group.
fn id_of(change: &Change) -> u32 {
    match change {
        Change::Topic { id, .. } | Change::Group { id, .. } => *id,
        _ => u32::MAX,
    }
}
