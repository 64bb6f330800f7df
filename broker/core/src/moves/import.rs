//! Stores what the source of a move or a restore sends, in the usual records.
//!
//! Invariant: records and the cursor that counts them are in one write unit, so none is stored twice.

use super::export::SLICE_BYTES;
use crate::context::ShardContext;
use crate::context::append::offset_assigner;
use crate::context::checks::unknown_topic;
use crate::discard::DiscardPermit;
use crate::interface::{Now, Outbox};
use crate::peer::{PeerMessage, QueueId, QueueOwnership, TopicSettings};
use crate::position::QueueOffset;
use crate::queue::{Queue, QueueSnapshot};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::state::import_progress::ImportProgress;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use crate::state::records::{self, CommittedOffset, StartOffsetEntry};
use crate::state::snapshot::{self, SnapshotItem, SnapshotSlice};
use crate::timers::TimerScheduler;
use crate::topic_moves::{QueueMove, TopicMoves};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::moves::{self as wire, Cursor, Import, Stage};
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{HOME_SHARD, fnv1a, is_lock_holder};
use ringmq_schema::places::{OFFSET_MAX, RESTORED_POSITION};
use ringmq_schema::record::{self, FLAG_MOVED, HEADER_BYTES, RecordHeader, RecordKind};
use ringmq_schema::zerocopy::IntoBytes;
use std::ops::Range;

/// A cursor outlives idle producers by this time: the source may be offline for long.
const CURSOR_RETENTION_MS: i64 = 365 * 86_400_000;
/// Upper bound of the length of a cursor record.
const CURSOR_BYTES: usize = 512;

pub(crate) fn import_moved_records(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    reply_to: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox,
) -> RequestResult {
    let request = parse_table::<wire::ImportRun<'_>>(frame.table)?;
    let id = QueueId { topic: request.topic(), queue: request.number() };
    let is_restore = frame.header.opcode() == Some(Opcode::RestoreRun);
    let mut cursor = check_import(cx, id, &request, is_restore)?;
    let state = request.state().map_or(&[][..], |it| it.bytes());
    cx.check_capacity(frame.records.len() + state.len() + CURSOR_BYTES)?;
    let slices = decode_imported_queue_state(cx, state, out)?;
    match request.kind() {
        Import::Probe if !is_restore && request.forwarded_before_ms() != 0 => {
            timers.record_forwarded_before(cx, id, request.forwarded_before_ms());
        }
        Import::Probe => {}
        Import::Bounds => {
            let (min, end) = (request.min(), request.end());
            if min > end || !(cursor.next()..OFFSET_MAX).contains(&end) {
                let next = cursor.next();
                let text = format!("the copy ends at {next}, and cannot have {min} to {end}");
                return Err(request_error(Status::BadRequest, text));
            }
            let lost = cursor.next().max(min)..end;
            match is_restore {
                true => {
                    cursor.set_skipped(cursor.skipped().saturating_add(lost.end - lost.start));
                    cursor.set_next(end);
                    cx.report_lost(id, lost, out);
                }
                false => skip_offsets(&mut cursor, end),
            }
            // What a move's source has lost before its first message is not a gap on the target.
            let is_empty = !is_restore && cx.state.queues.get(id).is_none_or(|it| it.next == 0);
            set_queue_offset_bounds(cx, id, if is_empty { end..end } else { min..end }, out);
        }
        Import::Jump => {
            let jump = request.min()..request.end();
            let next = cx.state.queues.get(id).map_or(0, |it| it.next);
            if jump.start != next || !(next + 1..OFFSET_MAX).contains(&jump.end) {
                let text = format!("the copy ends at {next}, and cannot jump over {jump:?}");
                return Err(request_error(Status::BadRequest, text));
            }
            cx.check_finalized()?;
            cursor.set_next(jump.end);
            cx.log.ensure_unit_space(2 * CURSOR_BYTES, cx.now, out);
            cx.record_jumps(&[(id, jump)], out);
        }
        Import::End if is_restore => {
            cursor.set_skipped(cursor.skipped().saturating_add(request.end()));
            cursor.set_position(RESTORED_POSITION);
        }
        Import::State => slices
            .into_iter()
            .for_each(|(group, items)| store_state_items(cx, group, id, items, out)),
        kind @ (Import::Copy | Import::Tail | Import::Timers) => {
            let run = readdress_batch(cx, frame.records, id, kind, &mut cursor)?;
            cx.log.pause_cache_growth(cx.now);
            cx.log.ensure_unit_space(run.len() + CURSOR_BYTES, cx.now, out);
            match kind {
                Import::Timers => _ = timers.append_timers(cx, &run, true, out),
                _ => append_imported(cx, id, &run, kind == Import::Copy, out),
            }
            cx.metrics.moved_in_bytes += run.len() as u64;
        }
        other => {
            return Err(request_error(
                Status::BadRequest,
                format!("there is no import {}", other.0),
            ));
        }
    }
    if request.kind() != Import::Probe {
        cursor.set_step(cursor.step().wrapping_add(1));
        let last_ms = cx.log.clock_ms(cx.now).saturating_add(CURSOR_RETENTION_MS);
        let known = cx.state.sequences.import_progress(id, request.id());
        let first_epoch = known.map_or(cx.log.epoch(), |it| it.first_epoch);
        let sent = ImportProgress { cursor, first_epoch }.to_history(last_ms);
        store_state_items(cx, 0, id, vec![SnapshotItem::Producer(id, request.id(), sent)], out);
    }
    let (min, next) = cx.state.queues.get(id).map_or((0, 0), |it| (it.min_offset, it.next));
    if matches!(request.kind(), Import::Copy | Import::Bounds | Import::Jump) {
        assert!(cx.state.registry.is_queue_closed_by_move(id), "no client reaches a copy");
        assert_eq!(next, cursor.next(), "a copy has the offsets of its source");
    }
    let run_bytes_max = u32::try_from(cx.log.batch_bytes_max()).unwrap_or(u32::MAX);
    let args = wire::ImportRunAnswerArgs { cursor: Some(&cursor), min, run_bytes_max };
    cx.respond_when_durable(reply_to, |fbb| wire::ImportRunAnswer::create(fbb, &args));
    Ok(())
}

/// Checks that an import matches the state of its move, and returns the move's cursor.
fn check_import(
    cx: &ShardContext,
    id: QueueId,
    request: &wire::ImportRun<'_>,
    is_restore: bool,
) -> Result<Cursor, RequestError> {
    let settings =
        &cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?.settings;
    cx.check_queue_shard(id)?;
    cx.check_can_write()?;
    let arriving = (request.id(), id.queue, Stage::Incoming);
    let is_incoming =
        settings.moves().any(|it| (it.id, it.local_queue_number, it.stage) == arriving);
    let is_open = id.queue < settings.read_queues && !settings.is_queue_closed_by_move(id.queue);
    let progress = cx.state.sequences.import_progress(id, request.id());
    let cursor = progress.map(|it| it.cursor).unwrap_or_default();
    if is_restore {
        return check_restore(cx, id, settings, request, &cursor).map(|()| cursor);
    }
    let is_expected = match request.kind() {
        Import::Probe if request.forwarded_before_ms() == 0 => is_incoming || is_open,
        Import::Probe | Import::Tail | Import::Timers => is_open && request.step() == cursor.step(),
        _ => is_incoming && request.step() == cursor.step(),
    };
    if !is_expected {
        return Err(request_error(Status::Fenced, "the move has ended, or is at another step"));
    }
    let queue = cx.state.queues.get(id);
    let has_loss = || cursor.skipped() == 0 && queue.is_some_and(Queue::has_gap);
    if is_incoming && (queue.map_or(0, |it| it.next) != cursor.next() || has_loss()) {
        return Err(request_error(
            Status::Corrupt,
            "the copy on the target has lost messages to corruption",
        ));
    }
    Ok(cursor)
}

/// Checks that an import of a restore neither overwrites other messages nor mixes with them. Only
/// `Tail` adds messages to a queue that is in use, and a `Probe` with `end` 0 asks for that.
fn check_restore(
    cx: &ShardContext,
    id: QueueId,
    settings: &TopicSettings,
    request: &wire::ImportRun<'_>,
    cursor: &Cursor,
) -> RequestResult {
    let entry = settings.moves().find(|it| it.local_queue_number == id.queue);
    let is_closed_for_it = entry
        .is_some_and(|it| it.is_restore() && [it.id, it.timer_cursor_id()].contains(&request.id()));
    if !is_closed_for_it {
        check_restorable_name(&settings.name)?;
    }
    let is_open = id.queue < settings.read_queues && entry.is_none();
    let is_open = is_open && !settings.is_queue_closed_by_move(id.queue);
    let is_next = request.step() == cursor.step();
    let is_expected = match request.kind() {
        Import::Probe => is_closed_for_it || is_open,
        Import::Tail | Import::Timers => (is_closed_for_it || is_open) && is_next,
        _ => is_closed_for_it && is_next,
    };
    if !is_expected {
        let text = "the queue is moving or being restored by another command, or this restore was \
                    cancelled: see `ringmq cluster moves`";
        return Err(request_error(Status::Fenced, text));
    }
    let has_only_copies = cx.state.queues.get(id).map_or(0, |it| it.next) == cursor.next();
    let has_pending =
        || cx.state.delayed_and_half_counts(id.topic).any(|it| it.0 == id && it.1 > 0);
    let is_unmixed = match request.kind() {
        Import::Copy | Import::Bounds | Import::Jump => has_only_copies,
        Import::Probe if request.end() == 0 || cursor.position() == RESTORED_POSITION => true,
        Import::Probe if cursor.step() == 0 => has_only_copies && !has_pending(),
        // Restored delayed messages that fall due are delivered into the closed queue.
        Import::Probe => has_only_copies || is_closed_for_it && cursor.position() > 0,
        _ => true,
    };
    if is_unmixed {
        return Ok(());
    }
    let (broker, queue) = cx.state.registry.queue_name(id);
    let broker = broker.as_deref().unwrap_or(&cx.config.broker);
    let text = format!("queue {}/{broker}/{queue} has got other messages", settings.name);
    Err(request_error(Status::TopicExists, text))
}

/// Operators restore neither retries and dead letters nor the state of gateways.
pub(super) fn check_restorable_name(topic: &str) -> RequestResult {
    names::check_application_topic(topic)
        .map_err(|error| request_error(Status::BadName, error.to_string()))
}

/// Lets each queue of this shard that opens shorter than it arrived skip the missing offsets, and
/// reports their loss. `before` has the moves by which some were open already: these may have new
/// messages, and replay accepts a gap after those only in a new epoch. A queue that is left without
/// what its source has forwarded is reported too.
pub(crate) fn skip_missing_offsets(
    cx: &mut ShardContext,
    topic: u32,
    before: Option<&TopicMoves>,
    out: &mut Outbox,
) {
    let Some(moves) = cx.state.registry.moves(topic).cloned() else { return };
    for (name, place) in moves.places.moved().filter(|(_, place)| place.host == moves.broker) {
        let Some(arrival) = &place.arrival else { continue };
        let id = QueueId { topic, queue: place.number_on_host };
        let next = cx.state.queues.get(id).map_or(0, |it| it.next);
        let was_open = |it: &TopicMoves| {
            !it.is_closed(id.queue) && it.queue_name(id.queue).as_ref() == Some(name)
        };
        if cx.check_queue_shard(id).is_err() || cx.log.failure().is_some() {
            continue;
        }
        let stays_incomplete = |it: &TopicMoves| {
            it.arrival_of(id.queue).is_some_and(|arrival| arrival.is_incomplete())
                && !it.move_by_queue(id.queue).is_some_and(QueueMove::is_restore)
        };
        if next < arrival.end_offset && !moves.is_closed(id.queue) && !before.is_some_and(was_open)
        {
            // promise: moved-offsets
            cx.report_lost(id, next.max(arrival.first_offset)..arrival.end_offset, out);
            set_queue_offset_bounds(cx, id, arrival.first_offset..arrival.end_offset, out);
        }
        if stays_incomplete(&moves) && before.is_some_and(|it| !stays_incomplete(it)) {
            cx.report_lost_without_offsets(id, arrival.end_offset, out);
        }
    }
}

/// Verifies a batch, addresses its records to this queue, and advances the cursor past them.
fn readdress_batch(
    cx: &ShardContext,
    run: &[u8],
    id: QueueId,
    import: Import,
    cursor: &mut Cursor,
) -> Result<Vec<u8>, RequestError> {
    let bad = |reason: String| request_error(Status::BadRecord, reason);
    let kind = if import == Import::Timers { RecordKind::Timer } else { RecordKind::Message };
    let mut all = Vec::with_capacity(run.len());
    for found in record::records(run) {
        let checked = found.and_then(|it| it.check_header().and(it.check_payload()).map(|()| it));
        let found = checked.map_err(|error| bad(error.to_string()))?;
        let mut header = *found.header;
        let offset = found.header.offset.get();
        if header.prefix.kind != kind as u8 {
            return Err(bad(format!(
                "the record at byte {} is not of kind {kind:?}",
                found.byte_offset
            )));
        }
        if kind == RecordKind::Timer {
            cursor.set_due_ms(header.deliver_ms.get());
            cursor.set_position(header.first_timer_position());
            header.producer_id = 0.into();
        } else if (cursor.next()..OFFSET_MAX).contains(&offset) {
            skip_offsets(cursor, offset);
            cursor.set_next(offset + 1);
            cursor.set_last_id(fnv1a(&header.message_id));
            header.flags = (header.flags.get() | FLAG_MOVED).into();
        } else {
            return Err(bad(format!("offset {offset} does not follow {}", cursor.next())));
        }
        (header.topic, header.queue) = (id.topic.into(), id.queue.into());
        all.extend_from_slice(header.as_bytes());
        all.extend_from_slice(&found.bytes[HEADER_BYTES..]);
    }
    let max_bytes = cx.log.batch_bytes_max() - CURSOR_BYTES;
    if !(1..=max_bytes).contains(&all.len()) {
        let text =
            format!("the run has {} bytes, and 1 to {max_bytes} fit (segment_bytes)", all.len());
        return Err(request_error(Status::MessageTooLarge, text));
    }
    if let Some(topic) = cx.state.registry.topic(id.topic).filter(|it| it.settings.latest_per_key) {
        cx.compaction_keys(id, &topic.settings, &all)?;
    }
    Ok(all)
}

/// Advances the cursor to `offset`, over offsets that the source does not have.
fn skip_offsets(cursor: &mut Cursor, offset: u64) {
    if cursor.next() > 0 {
        cursor.set_skipped(cursor.skipped().saturating_add(offset - cursor.next()));
    }
    cursor.set_next(offset);
}

fn skip_queue_to_offset(queue: &mut Queue, offset: QueueOffset) {
    assert!(offset >= queue.next_offset(), "an import uses no offset twice");
    if queue.next == 0 {
        queue.begin_at(offset);
        queue.visible_end = offset.0;
    }
    queue.skip_lost_offsets_to(offset);
}

/// Appends imported messages. With `is_copy`, they keep their offsets and store times.
fn append_imported(
    cx: &mut ShardContext,
    id: QueueId,
    run: &[u8],
    is_copy: bool,
    out: &mut Outbox,
) {
    let slot = cx.state.queues.slot_or_new(id);
    let now = cx.now;
    for found in record::records(run).flatten() {
        let RecordHeader { offset, store_ms, .. } = *found.header;
        let queue = cx.state.queues.at_mut(slot);
        let mut begun = None;
        let mut stored = now;
        if is_copy {
            skip_queue_to_offset(queue, QueueOffset(offset.get()));
            stored = Now { wall_ms: store_ms.get(), ..now };
        }
        let touched = Some((slot, queue.next + 1));
        let enter = offset_assigner(queue, &mut begun, stored);
        let (position, end) = cx.log.append(found.bytes, true, touched, now, out, enter);
        cx.finish_append(slot, begun, end, true);
        cx.state.record_compacted_key(position, &found);
    }
}

fn set_queue_offset_bounds(
    cx: &mut ShardContext,
    id: QueueId,
    bounds: Range<u64>,
    out: &mut Outbox,
) {
    let Range { start: min, end } = bounds;
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    if queue.next == 0 {
        queue.begin_at(QueueOffset(min));
    }
    queue.skip_lost_offsets_to(QueueOffset(end));
    // No consumer sees the queue before this is durable.
    queue.visible_end = end;
    queue.drop_before(min, &mut DiscardPermit::for_replay());
    let mut slice = SnapshotSlice::queues();
    slice.add_queue(&QueueSnapshot {
        id,
        min_offset: queue.min_offset,
        next_offset: end,
        last_store_ms: queue.last_store_ms,
    });
    cx.log.ensure_unit_space(2 * CURSOR_BYTES, cx.now, out);
    cx.log.append_state(RecordKind::Snapshot, slice.payload(), true, cx.now, out);
}

/// Returns the items of each slice, with the id of their group here. Missing groups are created.
/// One that was deleted stays missing, and the mover exports the page again.
fn decode_imported_queue_state(
    cx: &mut ShardContext,
    state: &[u8],
    out: &mut Outbox,
) -> Result<Vec<(u32, Vec<SnapshotItem>)>, RequestError> {
    let mut all = Vec::new();
    let mut missing = None;
    if state.is_empty() {
        return Ok(all);
    }
    let malformed = || request_error(Status::BadRequest, "the state of the queue is malformed");
    let mut budget = cx.config.pops_in_flight.saturating_add(state.len());
    for slice in parse_table::<wire::ExportStateAnswer<'_>>(state)?.slices().into_iter().flatten() {
        let bytes = slice.bytes().filter(|it| it.len() <= 2 * SLICE_BYTES).ok_or_else(malformed)?;
        let mut items = Vec::new();
        let keep = |item| {
            budget = budget.saturating_sub(1);
            items.extend((budget > 0).then_some(item));
        };
        snapshot::read_slice(bytes.bytes(), keep).ok_or_else(malformed)?;
        if budget == 0 {
            let text =
                "the queue has more messages in flight than allowed here (max_pops_in_flight)";
            return Err(request_error(Status::TooMany, text));
        }
        match slice.group().map(|name| (name, cx.state.registry.group_named(name))) {
            None => all.push((0, items)),
            Some((_, Some(group))) => all.push((group.id, items)),
            Some((name, None)) => {
                names::check_group(name).map_err(|_| malformed())?;
                cx.check_group_fits(name)?;
                let message =
                    PeerMessage::AdoptGroup { name: name.to_owned(), created_stamp: slice.life() };
                cx.send_to_shard(HOME_SHARD, message, out);
                missing = Some(name);
            }
        }
    }
    missing.map_or(Ok(all), |name| {
        let text =
            format!("group {name} was deleted on broker {}, or is not there yet", cx.config.broker);
        Err(request_error(Status::UnknownGroup, text))
    })
}

/// Records the items of one slice for this group and queue.
fn store_state_items(
    cx: &mut ShardContext,
    group: u32,
    queue: QueueId,
    items: Vec<SnapshotItem>,
    out: &mut Outbox,
) {
    let now = cx.now;
    let now_ms = cx.state.pops.now_ms(cx.now);
    let mut ops = PopOpWriter::new(group, now_ms);
    let mut producers = SnapshotSlice::producer_histories();
    // Each shard has its own clock for pops. A message keeps the time that it had left.
    let ahead_ms = match items.last() {
        Some(SnapshotItem::PopTime(theirs)) => now_ms.saturating_sub(*theirs),
        _ => 0,
    };
    let ShardContext { state, log, .. } = cx;
    let mut record = |kind, payload: &[u8]| _ = log.append_state(kind, payload, true, now, out);
    for item in items {
        let known = state.offsets.get(group, queue);
        match item {
            SnapshotItem::Offset { progress, .. } => {
                if let Some(offset) = progress.committed {
                    let to = CommittedOffset {
                        group,
                        queue,
                        offset,
                        failed_attempts: progress.failed_attempts,
                    };
                    state.set_committed(to, progress.committed_ms);
                    record(RecordKind::Offsets, &records::write_offsets(&[to]));
                }
                // Members get the queue by a new assignment. The holder of a lock is not notified
                // of the move.
                let member = if is_lock_holder(progress.owner) { progress.owner } else { 0 };
                let owner =
                    QueueOwnership { group, queue, member, generation: known.generation + 1 };
                if member != known.owner && state.offsets.set_owner_if_newer(&owner) {
                    record(RecordKind::Owner, &records::write_owner(&owner));
                }
            }
            SnapshotItem::StartOffset(StartOffsetEntry::Queue {
                end_offset_at_start: end, ..
            }) if known.committed.is_none() => {
                let began = StartOffsetEntry::Queue { group, queue, end_offset_at_start: end };
                state.start_offsets.apply(&began);
                record(RecordKind::Begin, &records::write_start_entries(&[began]));
            }
            SnapshotItem::Pop(_, _, PopOp::InFlight { offset: OFFSET_MAX.., .. }) => {}
            // The filters of the target's other queues stay.
            SnapshotItem::Pop(_, _, PopOp::ClearFilters) => {}
            // The next sweep logs it.
            SnapshotItem::Pop(_, _, PopOp::Filter { hash, .. }) => {
                state.pops.filters.adopt((group, queue.topic), hash, now_ms);
            }
            SnapshotItem::Pop(_, _, mut op) => {
                if let PopOp::InFlight { message: flight, .. } = &mut op
                    && flight.invisible_until_ms != i64::MIN
                {
                    flight.invisible_until_ms = flight.invisible_until_ms.saturating_add(ahead_ms);
                }
                state.pops.apply(group, queue, op);
                ops.add(queue, op);
            }
            SnapshotItem::Producer(_, producer, mut sent) => {
                // The response to a duplicate batch waits until the log has passed its position.
                sent.batches.iter_mut().for_each(|batch| batch.position = 0);
                producers.add_producer_history(queue, producer, &sent);
                state.sequences.restore(queue, producer, sent);
            }
            _ => {}
        }
    }
    if !ops.is_empty() {
        record(RecordKind::Pop, &ops.finish());
    }
    if !producers.is_empty() {
        record(RecordKind::Snapshot, producers.payload());
    }
}
