//! Keeps the delayed messages of a queue that has moved here behind those that its source still has.
//!
//! A due timer with a message group is *parked* while the source may have an earlier one with the same
//! due time. It becomes a straggler, so that the timers of other queues pass it.
//!
//! Invariants:
//! - promise: fifo. A parked timer returns to delivery before any later one can be delivered;
//! - the log has only that a timer is a straggler, and that a move is awaited. A shard that opens
//!   parks the timer again, until the source repeats how far it has come.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::request::{RequestError, RequestResult, request_error};
use crate::state::registry::MetadataRegistry;
use crate::state::snapshot::SnapshotSlice;
use crate::state::timer_key::TimerKey;
use crate::timers::TimerScheduler;
use ringmq_schema::error::Status;
use ringmq_schema::moves::Forwarded;
use ringmq_schema::record::{RecordHeader, RecordKind, records};
use ringmq_schema::zerocopy::FromBytes;
use std::collections::BTreeMap;

/// The due times of the delayed messages that the source of a queue may still have.
#[derive(Debug, Clone, Copy)]
struct TimersAtSource {
    /// It has forwarded those that are due earlier.
    first_due_ms: i64,
    /// It copies those that are due later.
    cutoff_ms: i64,
    is_copying: bool,
}

impl TimersAtSource {
    fn may_be_due_at(self, due_ms: i64) -> bool {
        due_ms >= self.first_due_ms && (self.is_copying || due_ms <= self.cutoff_ms)
    }
}

/// What the sources of awaited moves have last reported.
#[derive(Debug, Default)]
pub(super) struct SourceProgress {
    forwarded_before_ms: BTreeMap<QueueId, i64>,
}

impl SourceProgress {
    /// `None`: the queue waits for no source.
    fn timers_at_source(&self, registry: &MetadataRegistry, id: QueueId) -> Option<TimersAtSource> {
        let moves = registry.moves(id.topic)?;
        let cutoff_ms = moves.awaited.get(&id.queue)?.cutoff_ms;
        Some(TimersAtSource {
            first_due_ms: self.forwarded_before_ms.get(&id).copied().unwrap_or(i64::MIN),
            cutoff_ms,
            is_copying: moves.arrival_of(id.queue)?.forwarded < Forwarded::Timers,
        })
    }
}

impl TimerScheduler {
    /// Whether a batch that is due must be stored as timers, to be parked.
    pub(super) fn must_park_batch(&self, cx: &ShardContext, id: QueueId, batch: &[u8]) -> bool {
        let source = self.source_progress.timers_at_source(&cx.state.registry, id);
        source.is_some_and(|it| has_message_group_due(batch, |due_ms| it.may_be_due_at(due_ms)))
    }

    /// The queue of a due timer, if the timer must be parked.
    pub(super) fn queue_to_park(&self, cx: &ShardContext, record: &[u8]) -> Option<QueueId> {
        let (header, _) = RecordHeader::ref_from_prefix(record).ok()?;
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        self.must_park_batch(cx, id, record).then_some(id)
    }

    /// Rejects delayed messages that would get earlier positions than those which are being copied.
    pub(crate) fn check_follows_copied(
        &self,
        cx: &ShardContext,
        id: QueueId,
        batch: &[u8],
    ) -> RequestResult {
        let source = self.source_progress.timers_at_source(&cx.state.registry, id);
        let copying = source.filter(|it| it.is_copying);
        if !copying.is_some_and(|it| has_message_group_due(batch, |due_ms| due_ms > it.cutoff_ms)) {
            return Ok(());
        }
        let text = "the queue has moved, and its delayed messages are being copied. Later ones with \
                    a message group must wait for that: see `ringmq cluster moves`";
        Err(RequestError { retry_after_ms: 50, ..request_error(Status::Busy, text) })
    }

    /// Records that a queue has all delayed messages of its source that are due before this time.
    pub(crate) fn record_forwarded_before(
        &mut self,
        cx: &mut ShardContext,
        id: QueueId,
        due_ms: i64,
    ) {
        if self.source_progress.forwarded_before_ms.insert(id, due_ms) != Some(due_ms) {
            self.unpark_before(cx, due_ms);
        }
    }

    /// Returns to delivery what a change of the registry has freed.
    pub(crate) fn on_registry_changed(&mut self, cx: &mut ShardContext) {
        let registry = &cx.state.registry;
        self.source_progress.forwarded_before_ms.retain(|id, _| {
            registry.moves(id.topic).is_some_and(|it| it.awaited.contains_key(&id.queue))
        });
        self.unpark_before(cx, i64::MAX);
    }

    fn unpark_before(&mut self, cx: &mut ShardContext, end_ms: i64) {
        let state = &mut cx.state;
        let (registry, progress) = (&state.registry, &self.source_progress);
        let mut sources = BTreeMap::new();
        let is_free = |id: QueueId, due_ms: i64| {
            let source =
                *sources.entry(id).or_insert_with(|| progress.timers_at_source(registry, id));
            !source.is_some_and(|it| it.may_be_due_at(due_ms))
        };
        if state.timer_marks.unpark(end_ms, is_free) {
            self.wake_us = Some(0);
        }
    }
}

/// Parks the next timer. Returns `false` at the limit of stragglers: all delivery waits then.
pub(super) fn try_park(
    cx: &mut ShardContext,
    key: TimerKey,
    bytes: u32,
    id: QueueId,
    out: &mut Outbox,
) -> bool {
    if key > cx.state.timer_marks.last_fired() {
        if cx.state.timer_marks.straggler_count() >= cx.config.timers_behind {
            return false;
        }
        let mut slice = SnapshotSlice::straggler_timers();
        slice.add_straggler(key, bytes);
        cx.log.append_state(RecordKind::Snapshot, slice.payload(), true, cx.now, out);
    }
    cx.state.timer_marks.park(key, bytes, id);
    true
}

/// Whether a record has a message group, and a due time that `is_selected` accepts.
fn has_message_group_due(batch: &[u8], is_selected: impl Fn(i64) -> bool) -> bool {
    records(batch).flatten().any(|found| {
        is_selected(found.header.deliver_ms.get())
            && found.message().is_ok_and(|it| it.group().is_some_and(|name| !name.is_empty()))
    })
}
