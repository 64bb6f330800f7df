//! Writes snapshots of the shard's state into its log, one slice per step.
//!
//! Invariants:
//! - a snapshot begins only while no change of topics or groups is in progress and, on the home
//!   shard, all shards have the same version. So what it holds is durable everywhere, and no shard
//!   will ask for older changes;
//! - a snapshot is valid once its end is durable.

use crate::context::ShardContext;
use crate::context::deferred::DeferredStep;
use crate::interface::Outbox;
use crate::maintenance::early_roll::two_snapshots_bytes;
use crate::peer::{QueueId, RegistryOp};
use crate::state::group_filters::GroupAndTopic;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use crate::state::records::StartOffsetEntry;
use crate::state::removals::MessageRemoval;
use crate::state::snapshot::SnapshotSlice;
use crate::state::timer_key::TimerKey;
use crate::state::trash::TrashKey;
use crate::topics::changes::RegistryCoordinator;
use ringmq_schema::record::RecordKind;

/// Before the next snapshot, the log grows by at least this many times the size of the last one.
const LOG_GROWTH_FACTOR: u64 = 32;
/// Bytes of a slice: about 30 µs of work, and small beside a write unit.
const SLICE_BYTES: usize = 16 << 10;
/// Queues that one step searches for jumps, in about the time of a slice.
const JUMP_SLOTS_PER_STEP: u32 = 4096;

/// The table that the next snapshot slice covers, and where in it to resume.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum SnapshotCursor {
    #[default]
    Idle,
    Topics(u32),
    Groups(u32),
    /// Tombstones after this registry version.
    Tombstones(u64),
    /// Users changed after this registry version.
    Users(u64),
    /// Functions changed after this registry version.
    Functions(u64),
    /// Group starts after this registry version.
    GroupStarts(u64),
    Offsets(Option<(u32, QueueId)>),
    /// Start offsets after this group and queue.
    StartOffsets(Option<(u32, QueueId)>),
    /// Start times after this group and topic name hash.
    StartTimes(Option<(u32, u64)>),
    Loss,
    /// Jumps of queues, from this slot on.
    Jumps(u32),
    Queues(u32),
    Removals(Option<MessageRemoval>),
    Holes(Option<u64>),
    Trash(Option<TrashKey>),
    /// Open transactions after this one.
    HalfMessages(Option<u64>),
    /// Resolved transactions after this one.
    Resolved(Option<u64>),
    /// Histories of idempotent producers, after this queue and producer.
    Producers(Option<(QueueId, u64)>),
    /// The newest messages of keys, after this topic and position. Replay finds those from the second
    /// position on.
    CompactedKeys((u32, u64), u64),
    Recalled(Option<TimerKey>),
    Fired,
    Stragglers(Option<TimerKey>),
    /// Counts of delayed messages, from this queue on.
    Delayed(QueueId),
    /// Differing filters, from this group and topic on.
    Filters(GroupAndTopic),
    /// Pop states from this group and queue on, after the offset if there is one.
    Pops((u32, QueueId), Option<u64>),
    End,
}

/// Schedules snapshots, and writes them one slice at a time.
#[derive(Debug, Default)]
pub(crate) struct SnapshotWriter {
    cursor: SnapshotCursor,
    /// Log position of the current snapshot, or else of the last one.
    begin: u64,
    /// End of the log when that snapshot began.
    log_end_at_begin: u64,
    began_us: u64,
    /// The next snapshot is written as soon as possible, even if little has happened.
    is_requested: bool,
    /// Bytes of the slices in the current snapshot, or else in the last one.
    bytes: u64,
}

impl SnapshotWriter {
    /// The last snapshot began at `begin` and took this many bytes. The log ends at `end`.
    pub(crate) fn new(begin: u64, bytes: u64, end: u64) -> SnapshotWriter {
        SnapshotWriter { begin, log_end_at_begin: end, bytes, ..SnapshotWriter::default() }
    }

    /// Bytes of the current snapshot so far, or else of the last one.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.cursor != SnapshotCursor::Idle
    }
}

impl SnapshotWriter {
    /// Whether a snapshot is to begin now.
    fn is_due(&self, cx: &ShardContext, changes: &RegistryCoordinator) -> bool {
        let now = cx.now;
        let grown = cx.log.appended() - self.log_end_at_begin;
        let settled = !cx.state.registry.has_staged()
            && changes
                .home
                .as_ref()
                .is_none_or(|home| home.is_durable_on_all(cx.state.registry.version()));
        // At the speed of the disk a log grows by tens of GiB during the pause, and recovery would
        // replay all of it.
        let has_paused = now.mono_us >= self.began_us + cx.config.snapshot_interval_ms * 1000
            || grown >= 2 * cx.config.snapshot_bytes;
        // If the state is large, its snapshots stay a small part of what is written.
        let min_growth = cx.config.snapshot_bytes.max(LOG_GROWTH_FACTOR * self.bytes);
        let due = grown >= min_growth && has_paused || self.is_requested;
        // On a full disk, a snapshot that does not fit would only use up the rest of the log.
        let fits =
            cx.log.bytes_left_on_full_disk().is_none_or(|left| left > two_snapshots_bytes(self));
        due && fits && settled && cx.epoch_is_durable && cx.log.failure().is_none()
    }

    /// Begins a snapshot when one is due, or writes the next slice of the current one.
    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        changes: &RegistryCoordinator,
        out: &mut Outbox,
    ) {
        if self.is_in_progress() {
            self.write_next_slice(cx, out);
        } else if self.is_due(cx, changes) {
            self.begin(cx, out);
        }
    }

    /// Writes a complete snapshot at shutdown, if one can begin.
    pub(crate) fn write_at_shutdown(
        &mut self,
        cx: &mut ShardContext,
        changes: &RegistryCoordinator,
        out: &mut Outbox,
    ) {
        self.request();
        if !self.is_in_progress() && self.is_due(cx, changes) {
            self.begin(cx, out);
        }
        while self.is_in_progress() {
            self.write_next_slice(cx, out);
        }
    }

    /// Requests a snapshot as soon as possible, whatever has happened since the last one.
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    fn begin(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        cx.metrics.snapshots += 1;
        cx.expire_tombstones();
        cx.forget_idle_producers();
        let slice = SnapshotSlice::begin(self.begin);
        self.append_slice(cx, &slice, out);
        let begin = cx.log.open_unit_position();
        let (version, last_topic, last_group) = cx.state.registry.snapshot_header();
        self.append_slice(cx, &SnapshotSlice::registry(version, last_topic, last_group), out);
        let jumps = SnapshotSlice::clock_jumps(&cx.state.clock_jumps);
        if !jumps.is_empty() {
            self.append_slice(cx, &jumps, out);
        }
        *self = SnapshotWriter {
            cursor: SnapshotCursor::Topics(0),
            begin,
            log_end_at_begin: cx.log.appended(),
            began_us: now.mono_us,
            is_requested: false,
            bytes: 0,
        };
    }

    fn append_slice(
        &mut self,
        cx: &mut ShardContext,
        slice: &SnapshotSlice,
        out: &mut Outbox,
    ) -> u64 {
        let now = cx.now;
        self.bytes += slice.payload().len() as u64;
        cx.log.append_state(RecordKind::Snapshot, slice.payload(), cx.stopping, now, out)
    }

    fn write_next_slice(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let (slice, next) = match self.cursor {
            SnapshotCursor::Idle => return,
            SnapshotCursor::Topics(after) => {
                let topics = cx.state.registry.topics_after(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::changes(), topics, SnapshotSlice::add_change);
                (
                    slice,
                    last.map_or(SnapshotCursor::Groups(0), |last| {
                        SnapshotCursor::Topics(object_id(&last.change))
                    }),
                )
            }
            SnapshotCursor::Groups(after) => {
                let groups = cx.state.registry.groups_after(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::changes(), groups, SnapshotSlice::add_change);
                (
                    slice,
                    last.map_or(SnapshotCursor::Tombstones(0), |last| {
                        SnapshotCursor::Groups(object_id(&last.change))
                    }),
                )
            }
            SnapshotCursor::Tombstones(after) => {
                let mut slice = SnapshotSlice::changes();
                if after == 0 {
                    cx.state
                        .registry
                        .drain_and_settings_changes()
                        .for_each(|change| slice.add_change(&change));
                }
                let all = cx.state.registry.tombstones().changes_since(after);
                let (slice, last) = fill_slice(slice, all, SnapshotSlice::add_change);
                (
                    slice,
                    last.map_or(SnapshotCursor::Users(0), |last| {
                        SnapshotCursor::Tombstones(last.version)
                    }),
                )
            }
            SnapshotCursor::Users(after) => {
                let users = cx.state.registry.accounts().changes_since(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::changes(), users, SnapshotSlice::add_change);
                let has_functions = cx.state.registry.functions().changes().next().is_some();
                let following = if has_functions {
                    SnapshotCursor::Functions(0)
                } else {
                    SnapshotCursor::GroupStarts(0)
                };
                (slice, last.map_or(following, |last| SnapshotCursor::Users(last.version)))
            }
            SnapshotCursor::Functions(after) => {
                let all = cx.state.registry.functions().changes_since(after).into_iter().cloned();
                let (slice, last) =
                    fill_slice(SnapshotSlice::changes(), all, SnapshotSlice::add_change);
                (
                    slice,
                    last.map_or(SnapshotCursor::GroupStarts(0), |last| {
                        SnapshotCursor::Functions(last.version)
                    }),
                )
            }
            SnapshotCursor::GroupStarts(after) => {
                let all = cx.state.registry.group_starts().changes_since(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::changes(), all, SnapshotSlice::add_change);
                (
                    slice,
                    last.map_or(SnapshotCursor::Offsets(None), |last| {
                        SnapshotCursor::GroupStarts(last.version)
                    }),
                )
            }
            SnapshotCursor::Offsets(after) => {
                let all = cx.state.offsets.iter_after(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::offsets(), all, |slice, (group, queue, progress)| {
                        slice.add_offset(*group, *queue, progress);
                    });
                let next = |(group, queue, _)| SnapshotCursor::Offsets(Some((group, queue)));
                (slice, last.map_or(SnapshotCursor::StartOffsets(None), next))
            }
            SnapshotCursor::StartOffsets(after) => {
                let ends = cx.state.start_offsets.offsets_after(after);
                let (slice, last) = fill_slice(
                    SnapshotSlice::start_offsets(),
                    ends,
                    SnapshotSlice::add_start_offset,
                );
                let next = match last {
                    Some(StartOffsetEntry::Queue { group, queue, .. }) => {
                        SnapshotCursor::StartOffsets(Some((group, queue)))
                    }
                    _ => SnapshotCursor::StartTimes(None),
                };
                (slice, next)
            }
            SnapshotCursor::StartTimes(after) => {
                let topics = cx.state.start_offsets.start_times_after(after);
                let (slice, last) = fill_slice(
                    SnapshotSlice::start_offsets(),
                    topics,
                    SnapshotSlice::add_start_offset,
                );
                let next = match last {
                    Some(StartOffsetEntry::Topic { group, topic_hash: name, .. }) => {
                        SnapshotCursor::StartTimes(Some((group, name)))
                    }
                    _ if cx.state.last_loss.is_some() => SnapshotCursor::Loss,
                    _ => SnapshotCursor::Jumps(0),
                };
                (slice, next)
            }
            SnapshotCursor::Loss => (
                SnapshotSlice::loss(cx.state.last_loss.unwrap_or_default()),
                SnapshotCursor::Jumps(0),
            ),
            SnapshotCursor::Jumps(first) => jump_slice(cx, first),
            SnapshotCursor::Queues(first) => queue_slice(cx, first),
            SnapshotCursor::Removals(after) => {
                let all = cx.state.removals.iter_after(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::removals(), all, SnapshotSlice::add_removal);
                (
                    slice,
                    last.map_or(SnapshotCursor::Holes(None), |last| {
                        SnapshotCursor::Removals(Some(last))
                    }),
                )
            }
            SnapshotCursor::Holes(after) => {
                let all = cx.state.holes.iter_after_segment(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::holes(), all, |slice, hole| slice.add_hole(hole));
                let has_trash = cx.state.trash.iter_after(None).next().is_some();
                let following = if has_trash {
                    SnapshotCursor::Trash(None)
                } else {
                    SnapshotCursor::HalfMessages(None)
                };
                (slice, last.map_or(following, |hole| SnapshotCursor::Holes(Some(hole.base))))
            }
            SnapshotCursor::Trash(after) => {
                let all = cx.state.trash.iter_after(after).filter(|entry| entry.is_logged);
                let (slice, last) =
                    fill_slice(SnapshotSlice::trash(), all, |slice, entry| slice.add_trash(entry));
                (
                    slice,
                    last.map_or(SnapshotCursor::HalfMessages(None), |entry| {
                        SnapshotCursor::Trash(Some(entry.key))
                    }),
                )
            }
            // A transaction that is resolved meanwhile appears in the later slices of resolved
            // transactions.
            SnapshotCursor::HalfMessages(after) => {
                let all = cx.state.transactions.open_after(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::half_messages(), all, |slice, (first, half)| {
                        slice.add_half(*first, half)
                    });
                (
                    slice,
                    last.map_or(SnapshotCursor::Resolved(None), |(first, _)| {
                        SnapshotCursor::HalfMessages(Some(first))
                    }),
                )
            }
            SnapshotCursor::Resolved(after) => {
                let all = cx.state.transactions.resolved_after(after);
                let (slice, last) = fill_slice(
                    SnapshotSlice::resolved_transactions(),
                    all,
                    |slice, (first, end)| slice.add_resolved(*first, end),
                );
                (
                    slice,
                    last.map_or(SnapshotCursor::Producers(None), |(first, _)| {
                        SnapshotCursor::Resolved(Some(first))
                    }),
                )
            }
            SnapshotCursor::Producers(after) => {
                let all = cx.state.sequences.iter_after(after);
                let (slice, last) = fill_slice(
                    SnapshotSlice::producer_histories(),
                    all,
                    |slice, ((queue, producer), sent)| {
                        slice.add_producer_history(*queue, *producer, sent);
                    },
                );
                let following = SnapshotCursor::CompactedKeys((0, 0), cx.log.appended());
                (slice, last.map_or(following, |(last, _)| SnapshotCursor::Producers(Some(*last))))
            }
            SnapshotCursor::CompactedKeys(after, end) => {
                let all = cx.state.compacted.iter_after(after, end);
                let (slice, last) = fill_slice(
                    SnapshotSlice::compacted_keys(),
                    all,
                    |slice, (topic, position, newest)| {
                        slice.add_compacted_key(*topic, *position, newest);
                    },
                );
                let next =
                    |(topic, position, _)| SnapshotCursor::CompactedKeys((topic, position), end);
                (slice, last.map_or(SnapshotCursor::Recalled(None), next))
            }
            // Recalled timers come before the delivery mark. So one that ends between two slices is
            // in neither or only below the mark, and a recalled timer never becomes pending again.
            SnapshotCursor::Recalled(after) => {
                let all = cx.state.timer_marks.recalled(after);
                let (slice, last) =
                    fill_slice(SnapshotSlice::recalled_timers(), all, |slice, key| {
                        slice.add_timer(*key)
                    });
                (
                    slice,
                    last.map_or(SnapshotCursor::Fired, |key| SnapshotCursor::Recalled(Some(key))),
                )
            }
            SnapshotCursor::Fired => {
                let marks = &cx.state.timer_marks;
                (
                    SnapshotSlice::fired_timers(marks.last_fired(), marks.relocated()),
                    SnapshotCursor::Stragglers(None),
                )
            }
            SnapshotCursor::Stragglers(after) => {
                // Recalled timers are left out. Replay may have forgotten that they were recalled,
                // because it remembers that only for timers that it knows to be pending.
                let marks = &cx.state.timer_marks;
                let all = marks.stragglers(after).filter(|(key, _)| !marks.is_recalled(*key));
                let (slice, last) =
                    fill_slice(SnapshotSlice::straggler_timers(), all, |slice, (key, bytes)| {
                        slice.add_straggler(*key, *bytes)
                    });
                let start = SnapshotCursor::Delayed(QueueId { topic: 0, queue: 0 });
                (slice, last.map_or(start, |(key, _)| SnapshotCursor::Stragglers(Some(key))))
            }
            SnapshotCursor::Delayed(first) => delayed_counts_slice(cx, first),
            SnapshotCursor::Filters(first) => filters_slice(cx, first),
            SnapshotCursor::Pops(first, after) => pop_state_slice(cx, first, after),
            SnapshotCursor::End => {
                let begin = self.begin;
                let end = self.append_slice(cx, &SnapshotSlice::end(begin), out);
                cx.deferred.push(end, true, DeferredStep::SnapshotDurable { begin });
                self.cursor = SnapshotCursor::Idle;
                return;
            }
        };
        if !slice.is_empty() {
            self.append_slice(cx, &slice, out);
        }
        self.cursor = next;
    }
}

/// The number of delayed messages of each queue in a range. Replay continues to count from there.
fn delayed_counts_slice(cx: &ShardContext, first: QueueId) -> (SnapshotSlice, SnapshotCursor) {
    const ENTRY_BYTES: usize = 32;
    let max = SLICE_BYTES / ENTRY_BYTES;
    let counts: Vec<_> = cx.state.delayed.iter_from(first).take(max).collect();
    let is_full = counts.len() == max;
    let end = QueueId { topic: u32::MAX, queue: u32::MAX };
    let last = counts.last().map_or(end, |(queue, _)| if is_full { *queue } else { end });
    let mut slice = SnapshotSlice::delayed_counts(first, last, cx.is_finalized());
    for (queue, count) in &counts {
        slice.add_delayed(*queue, *count, cx.state.delayed.due_range(*queue));
    }
    let next = QueueId { queue: last.queue.saturating_add(1), ..last };
    let following = SnapshotCursor::Filters((0, 0));
    if counts.is_empty() && first == (QueueId { topic: 0, queue: 0 }) {
        // No slice is needed: replay never counts more than there are, so it has none either.
        return (SnapshotSlice::queues(), following);
    }
    (slice, if is_full { SnapshotCursor::Delayed(next) } else { following })
}

fn filters_slice(cx: &ShardContext, first: GroupAndTopic) -> (SnapshotSlice, SnapshotCursor) {
    let mut ops = PopOpWriter::new(first.0, cx.state.pops.now_ms(cx.now));
    for key in cx.state.pops.filters.differing(first..) {
        if ops.len() >= SLICE_BYTES {
            return (SnapshotSlice::pops(ops), SnapshotCursor::Filters(key));
        }
        cx.state.pops.filters.write_logged(key, &mut ops);
    }
    (SnapshotSlice::pops(ops), SnapshotCursor::Pops((0, QueueId { topic: 0, queue: 0 }), None))
}

fn pop_state_slice(
    cx: &ShardContext,
    first: (u32, QueueId),
    mut after: Option<u64>,
) -> (SnapshotSlice, SnapshotCursor) {
    let now = cx.now;
    let mut ops = PopOpWriter::new(first.0, cx.state.pops.now_ms(now));
    for (group, queue, pop_state) in cx.state.pops.iter_from(first) {
        ops.set_group(group);
        ops.add(queue, PopOp::LastUsed { at_ms: pop_state.last_used_ms() });
        let after = after.take().filter(|_| (group, queue) == first);
        if after.is_none() {
            ops.add(queue, PopOp::StartAt { next: pop_state.next_offset() });
        }
        for (offset, message) in pop_state.iter_after(after) {
            ops.add(queue, PopOp::InFlight { offset, message });
            if ops.len() >= SLICE_BYTES {
                return (
                    SnapshotSlice::pops(ops),
                    SnapshotCursor::Pops((group, queue), Some(offset)),
                );
            }
        }
        if ops.len() >= SLICE_BYTES {
            return (
                SnapshotSlice::pops(ops),
                SnapshotCursor::Pops((group, queue), Some(u64::MAX)),
            );
        }
    }
    if ops.is_empty() && cx.state.delayed.total() > 0 {
        // A peer's tombstone is compared with this time: the delayed messages were sent before it.
        return (SnapshotSlice::pop_time(cx.state.pops.now_ms(now)), SnapshotCursor::End);
    }
    (SnapshotSlice::pops(ops), SnapshotCursor::End)
}

/// Jumps come before the first offsets, by which replay estimates the bytes of the expired messages.
fn jump_slice(cx: &ShardContext, first: u32) -> (SnapshotSlice, SnapshotCursor) {
    let mut slice = SnapshotSlice::jumps();
    for slot in first..cx.state.queues.slot_count() {
        if slice.payload().len() >= SLICE_BYTES || slot - first >= JUMP_SLOTS_PER_STEP {
            return (slice, SnapshotCursor::Jumps(slot));
        }
        let queue = cx.state.queues.at(slot);
        queue.jumps().iter().for_each(|jump| slice.add_jump(queue.id, &jump));
    }
    // A snapshot without jumps takes no step for them.
    if slice.is_empty() { queue_slice(cx, 0) } else { (slice, SnapshotCursor::Queues(0)) }
}

fn queue_slice(cx: &ShardContext, first: u32) -> (SnapshotSlice, SnapshotCursor) {
    let mut slice = SnapshotSlice::queues();
    for slot in first..cx.state.queues.slot_count() {
        if slice.payload().len() >= SLICE_BYTES {
            return (slice, SnapshotCursor::Queues(slot));
        }
        let queue = cx.state.queues.at(slot);
        if queue.next > 0 && cx.state.queues.is_live(slot) {
            slice.add_queue(&queue.state());
        }
    }
    let has_removals = cx.state.removals.iter_after(None).next().is_some();
    (slice, if has_removals { SnapshotCursor::Removals(None) } else { SnapshotCursor::Holes(None) })
}

/// Adds entries to a slice until it is full. Returns the last entry if there may be more.
fn fill_slice<T>(
    mut slice: SnapshotSlice,
    entries: impl Iterator<Item = T>,
    add: impl Fn(&mut SnapshotSlice, &T),
) -> (SnapshotSlice, Option<T>) {
    for entry in entries {
        add(&mut slice, &entry);
        if slice.payload().len() >= SLICE_BYTES {
            return (slice, Some(entry));
        }
    }
    (slice, None)
}

/// Id of a topic or group.
fn object_id(change: &RegistryOp) -> u32 {
    match change {
        RegistryOp::Topic { id, .. } | RegistryOp::Group { id, .. } => *id,
        _ => u32::MAX,
    }
}
