//! Tells a restore what the trash of a shard has of a topic, and where in the log that is.
//!
//! A queue whose move has not ended counts as trashed from its switch on.

use super::export::{StateSlice, write_state_slices};
use crate::context::ShardContext;
use crate::discard::{DiscardReason, DiscardedMessages, ObjectId};
use crate::interface::Outbox;
use crate::peer::{QueueId, RegistryOp, TopicSettings};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::ShardState;
use crate::state::offsets::ConsumerProgress;
use crate::state::records::read_change;
use crate::state::snapshot::SnapshotSlice;
use ringmq_schema::error::Status;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::moves::{self as wire, LogRange, Stage, TrashedJump};
use std::collections::BTreeMap;
use std::ops::Range;

/// All that the entries of the trash have of one queue.
#[derive(Default)]
struct TrashedQueue {
    offsets: Option<Range<u64>>,
    /// The gaps between the rows of one event.
    jumps: OffsetJumps,
    /// The event of the last row, and its end.
    last_row: Option<(u64, u64)>,
    delayed: u64,
    trashed_ms: i64,
    /// Set while this broker still delivers the delayed messages that are due until then.
    cutoff_ms: Option<i64>,
    pinned: Option<Range<u64>>,
    committed: BTreeMap<String, u64>,
}

type TrashedQueues = BTreeMap<QueueId, TrashedQueue>;

/// What the trash of a shard has of a queue that has moved to another broker.
pub(super) struct MovedQueueInTrash {
    queue: TrashedQueue,
    /// Whether it keeps the delayed messages that the move has handed over.
    pub(super) keeps_timers: bool,
}

impl MovedQueueInTrash {
    pub(super) fn find(state: &ShardState, id: QueueId) -> MovedQueueInTrash {
        let mut found = TrashedQueues::new();
        let mut keeps_timers = false;
        for entry in state.trash.iter_after(None) {
            let data = &entry.contents;
            let first_row = data.queues.iter().find(|it| it.queue == id.queue);
            if (data.object, data.reason) == (ObjectId::Topic(id.topic), DiscardReason::Moved) {
                let event = entry.key.deletion_or_move_stamp;
                add_rows(&mut found, data, event, &entry.pinned_log_range, entry.discarded_ms);
                keeps_timers |= first_row.is_some_and(|it| it.offsets.is_empty());
            }
        }
        MovedQueueInTrash { queue: found.remove(&id).unwrap_or_default(), keeps_timers }
    }

    /// The offset of its first message, if it has any.
    pub(super) fn first_offset(&self) -> Option<u64> {
        self.queue.offsets.as_ref().filter(|it| !it.is_empty()).map(|it| it.start)
    }

    pub(super) fn state_slices(&self, state: &ShardState, id: QueueId) -> Vec<StateSlice> {
        state_slices(state, id, &self.queue)
    }
}

pub(crate) fn query_trashed(
    cx: &mut ShardContext,
    reply_to: ReplyTo,
    table: &[u8],
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::QueryTrashed<'_>>(table)?;
    let live = cx.state.registry.topic_named(request.topic());
    let is_moved = request.source_topic() == 0;
    let topic = if is_moved { live.map_or(0, |it| it.id) } else { request.source_topic() };
    let only = request.source_number().map(|queue| QueueId { topic, queue });
    let mut found = TrashedQueues::new();
    let mut definitions = BTreeMap::new();
    for entry in cx.state.trash.iter_after(None).filter(|it| it.belongs_to(false, request.topic()))
    {
        let data = &entry.contents;
        // The host of a moved queue restores it by itself.
        let is_listed = only.is_some() || data.reason != DiscardReason::Moved;
        if let (ObjectId::Topic(id), true) = (data.object, is_listed)
            && data.reason != DiscardReason::Lost
        {
            let event = entry.key.deletion_or_move_stamp;
            add_rows(&mut found, data, event, &entry.pinned_log_range, entry.discarded_ms);
            definitions.extend(entry.definition.clone().map(|it| (id, it)));
        }
    }
    if let (Some(id), Some(live), true) = (only, live, is_moved) {
        add_moving_queue(cx, &mut found, id, &live.settings)?;
    }
    found.retain(|id, it| it.offsets.is_some() && only.is_none_or(|only| only == *id));
    let saved = definitions.iter().filter_map(|(id, bytes)| match read_change(bytes)?.change {
        RegistryOp::Topic { settings, .. } => Some((*id, settings)),
        _ => None,
    });
    let settings: BTreeMap<_, _> =
        saved.chain(live.map(|it| (it.id, it.settings.clone()))).collect();
    let rows = found.into_iter().map(|(id, mut queue)| {
        // A queue that has moved away still knows all its jumps, also those before its first message.
        if let Some(known) = cx.state.queues.get(id) {
            queue.jumps = known.jumps().clone();
        }
        let name = settings.get(&id.topic).and_then(|it| it.moved_queue_name(id.queue));
        let name = name.unwrap_or_else(|| (cx.config.broker.as_str().into(), id.queue));
        let pinned = queue.pinned.clone().filter(|_| only.is_some()).unwrap_or_default();
        let state = only.map(|_| state_slices(&cx.state, id, &queue)).unwrap_or_default();
        (id, name, segment_ranges(cx, pinned), state, queue)
    });
    let rows: Vec<_> = rows.collect();
    let whole_log = segment_ranges(cx, only.map_or(0..0, |_| 0..u64::MAX));
    let (log_id, shards) = (cx.config.log_id, cx.config.shards);
    cx.respond(reply_to, out, |fbb| {
        let mut queues = Vec::with_capacity(rows.len());
        for (id, name, ranges, state, queue) in &rows {
            let offsets = queue.offsets.clone().unwrap_or_default();
            let jumps =
                Vec::from_iter(queue.jumps.iter().map(|it| TrashedJump::new(it.start, it.end)));
            let args = wire::TrashedQueueArgs {
                jumps: Some(fbb.create_vector(&jumps)),
                topic: id.topic,
                number: id.queue,
                broker: Some(fbb.create_string(&name.0)),
                queue: name.1,
                first: offsets.start,
                end: offsets.end,
                delayed: queue.delayed,
                trashed_ms: queue.trashed_ms,
                cutoff_ms: queue.cutoff_ms.unwrap_or(i64::MIN),
                ranges: Some(fbb.create_vector(ranges)),
                state: Some(write_state_slices(fbb, state, None)),
            };
            queues.push(wire::TrashedQueue::create(fbb, &args));
        }
        let mut topics = Vec::new();
        for (topic, definition) in &definitions {
            let definition = Some(fbb.create_vector(definition));
            let args = wire::TrashedTopicArgs { topic: *topic, definition };
            topics.push(wire::TrashedTopic::create(fbb, &args));
        }
        let args = wire::QueryTrashedAnswerArgs {
            queues: Some(fbb.create_vector(&queues)),
            topics: Some(fbb.create_vector(&topics)),
            log_id,
            shards,
            ranges: Some(fbb.create_vector(&whole_log)),
        };
        wire::QueryTrashedAnswer::create(fbb, &args)
    });
    Ok(())
}

fn add_rows(
    found: &mut TrashedQueues,
    data: &DiscardedMessages,
    event: u64,
    pinned: &Range<u64>,
    at_ms: i64,
) {
    let ObjectId::Topic(topic) = data.object else { return };
    let widen = |known: &mut Option<Range<u64>>, more: &Range<u64>| {
        let known = known.get_or_insert(more.clone());
        *known = known.start.min(more.start)..known.end.max(more.end);
    };
    for row in &data.queues {
        let queue = found.entry(QueueId { topic, queue: row.queue }).or_default();
        widen(&mut queue.offsets, &row.offsets);
        if let Some((_, end)) =
            queue.last_row.replace((event, row.offsets.end)).filter(|it| it.0 == event)
        {
            queue.jumps.insert(end..row.offsets.start);
        }
        if !pinned.is_empty() && !row.offsets.is_empty() {
            widen(&mut queue.pinned, pinned);
        }
        queue.delayed = queue.delayed.max(row.delayed_and_half_messages);
        queue.trashed_ms = queue.trashed_ms.max(at_ms);
    }
    for row in &data.offsets {
        let queue = found.entry(QueueId { topic, queue: row.queue }).or_default();
        // A group that both pulls and pops has two rows, and must skip nothing.
        let known = queue.committed.entry(row.group_or_topic_name.clone()).or_insert(row.offset);
        *known = row.offset.min(*known);
    }
}

/// Adds a queue that has switched to its target, up to the messages that are forwarded as new ones.
fn add_moving_queue(
    cx: &ShardContext,
    found: &mut TrashedQueues,
    id: QueueId,
    settings: &TopicSettings,
) -> RequestResult {
    if cx.check_queue_shard(id).is_err() {
        return Ok(());
    }
    let moves = settings.moves.as_deref();
    let entry = moves.and_then(|it| it.move_by_queue(id.queue));
    if moves.and_then(|it| it.outgoing_stage(id.queue)).is_none() {
        if cx.state.queues.get(id).is_none_or(|it| it.next == 0) && entry.is_none() {
            return Ok(());
        }
        let text = "it was restored too, and has not learned of the move yet";
        return Err(RequestError { retry_after_ms: 100, ..request_error(Status::NotReady, text) });
    }
    let Some(entry) = entry else { return Ok(()) };
    let object = ObjectId::Topic(id.topic);
    let data = cx.state.collect_discarded_data(object, DiscardReason::Moved, |it| it == id);
    add_rows(
        found,
        &data,
        entry.id,
        &cx.log_range_to_pin(&data).unwrap_or_default(),
        cx.now.wall_ms,
    );
    let queue = found.entry(id).or_default();
    let first = queue.offsets.as_ref().map_or(entry.end, |it| it.start.min(entry.end));
    queue.offsets = Some(first..entry.end);
    queue.delayed = 0;
    queue.cutoff_ms = match entry.stage {
        Stage::Given => Some(i64::MAX),
        Stage::Waiting => Some(entry.cutoff_ms),
        _ => None,
    };
    Ok(())
}

/// The committed offsets of the groups that still exist.
fn state_slices(state: &ShardState, id: QueueId, queue: &TrashedQueue) -> Vec<StateSlice> {
    let slices = queue.committed.iter().filter_map(|(name, offset)| {
        let group = state.registry.group_named(name)?;
        let progress = ConsumerProgress {
            committed: Some(*offset),
            committed_ms: queue.trashed_ms,
            ..ConsumerProgress::default()
        };
        let mut slice = SnapshotSlice::offsets();
        slice.add_offset(group.id, id, &progress);
        Some((Some((name.clone(), group.origin.created_stamp)), slice))
    });
    slices.collect()
}

/// The durable parts of the segments in a range of the log.
fn segment_ranges(cx: &ShardContext, within: Range<u64>) -> Vec<LogRange> {
    let end = within.end.min(cx.log.flushed());
    let mut position = within.start.max(cx.log.start_position());
    let mut ranges = Vec::new();
    while let Some(segment) = cx.log.segment_of(position).filter(|_| position < end) {
        // A pinned range can end within a unit.
        ranges.push(LogRange::new(segment.base, segment.end().min(cx.log.flushed())));
        position = segment.end();
    }
    ranges
}
