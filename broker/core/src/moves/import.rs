//! Stores what the source of a move sends, in the usual records.
//!
//! The cursor of a move is kept like an idempotent producer of the queue. So it is replicated, in
//! snapshots, and follows the queue if that moves on before the source has finished.
//!
//! Invariant: records and the cursor that counts them are in one write unit, so none is stored twice.

use super::export::SLICE_BYTES;
use crate::context::Context;
use crate::context::append::enter;
use crate::context::checks::unknown_topic;
use crate::discard::Permit;
use crate::format::Format;
use crate::peer::{Ownership, PeerMessage, QueueId};
use crate::position::QueueOffset;
use crate::queue::{Queue, QueueState};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{Memory, Now, Outbox};
use crate::state::ops::{Op, OpWriter};
use crate::state::records::{self, Began, Committed};
use crate::state::sequences::{Batch, Sent};
use crate::state::snapshot::{self, Item, Slice};
use crate::timers::Timers;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::moves::{self as wire, Cursor, Import, Stage};
use ringmq_schema::names;
use ringmq_schema::placement::{HOME_SHARD, fnv1a, is_holder};
use ringmq_schema::record::{self, FLAG_MOVED, HEADER_BYTES, Kind, RecordHeader};
use ringmq_schema::zerocopy::IntoBytes;

/// A cursor outlives idle producers by this time: the source may be offline for long.
const CURSOR_KEPT_MS: i64 = 365 * 86_400_000;
/// More than the record of a cursor takes.
const CURSOR_BYTES: usize = 512;
/// No queue reaches this offset, and sums of lower ones do not overflow.
const OFFSET_MAX: u64 = 1 << 62;

pub(crate) fn import_run<M: Memory>(
    cx: &mut Context<M>,
    timers: &mut Timers,
    asker: ReplyTo,
    frame: Frame<'_>,
    out: &mut Outbox<M::Block>,
) -> Handled {
    let request = read::<wire::ImportRun<'_>>(frame.table)?;
    let id = QueueId { topic: request.topic(), queue: request.number() };
    let mut cursor = check_import(cx, id, &request)?;
    let state = request.state().map_or(&[][..], |it| it.bytes());
    cx.check_room(frame.run.len() + state.len() + CURSOR_BYTES)?;
    let slices = read_state(cx, state, out)?;
    match request.kind() {
        Import::Probe => {}
        Import::Bounds => set_bounds(cx, id, (request.min(), request.end()), &mut cursor, out)?,
        Import::State => {
            slices.into_iter().for_each(|(group, items)| store(cx, group, id, items, out))
        }
        kind @ (Import::Copy | Import::Tail | Import::Timers) => {
            let run = readdress(cx, frame.run, id, kind, &mut cursor)?;
            cx.raise_format(Format::MOVES, out);
            cx.log.note_import(cx.now);
            cx.log.make_room(run.len() + CURSOR_BYTES, cx.now, out);
            match kind {
                Import::Timers => _ = timers.append_timers(cx, &run, true, out),
                _ => append(cx, id, &run, kind == Import::Copy, out),
            }
            cx.figures.moved_in_bytes += run.len() as u64;
        }
        other => return Err(refuse(Status::BadRequest, format!("there is no import {}", other.0))),
    }
    if request.kind() != Import::Probe {
        cursor.set_step(cursor.step().wrapping_add(1));
        let (words, _) = cursor.0.as_chunks();
        let word = |(number, word): (u32, &[u8; 8])| Batch {
            number,
            offset: u64::from_le_bytes(*word),
            position: 0,
        };
        let last_ms = cx.log.clock_ms(cx.now).saturating_add(CURSOR_KEPT_MS);
        let sent = Sent { batches: (0..).zip(words).map(word).collect(), floor: 0, last_ms };
        store(cx, 0, id, vec![Item::Sent(id, request.id(), sent)], out);
    }
    let (min, next) = cx.state.queues.get(id).map_or((0, 0), |it| (it.min, it.next));
    if matches!(request.kind(), Import::Copy | Import::Bounds) {
        assert!(cx.state.registry.is_closed(id), "no client reaches a copy");
        assert_eq!(next, cursor.next(), "a copy has the offsets of its source");
    }
    let args = wire::ImportRunAnswerArgs { cursor: Some(&cursor), min };
    cx.answer_when_durable(asker, |fbb| wire::ImportRunAnswer::create(fbb, &args));
    Ok(())
}

/// Returns the cursor of the move.
fn check_import<M: Memory>(
    cx: &Context<M>,
    id: QueueId,
    request: &wire::ImportRun<'_>,
) -> Result<Cursor, Refuse> {
    let settings =
        &cx.state.registry.topic(id.topic).ok_or_else(|| unknown_topic(id.topic))?.settings;
    cx.check_shard(id)?;
    cx.check_writing()?;
    cx.check_format(Format::MOVES)?;
    let arriving = (request.id(), id.queue, Stage::Incoming);
    let is_incoming = settings.moves().any(|it| (it.id, it.number, it.stage) == arriving);
    let is_open = id.queue < settings.read_queues && !settings.is_closed(id.queue);
    let mut cursor = Cursor::default();
    let sent =
        cx.state.sequences.of_queue(id, request.id()).next().filter(|it| it.0 == request.id());
    for (word, batch) in cursor.0.chunks_mut(8).zip(sent.iter().flat_map(|it| &it.1.batches)) {
        word.copy_from_slice(&batch.offset.to_le_bytes());
    }
    let is_expected = match request.kind() {
        Import::Probe => is_incoming || is_open,
        Import::Tail | Import::Timers => is_open && request.step() == cursor.step(),
        _ => is_incoming && request.step() == cursor.step(),
    };
    if !is_expected {
        return Err(refuse(Status::Fenced, "the move has ended, or is at another step"));
    }
    let queue = cx.state.queues.get(id);
    let has_loss = || cursor.skipped() == 0 && queue.is_some_and(Queue::has_gap);
    if is_incoming && (queue.map_or(0, |it| it.next) != cursor.next() || has_loss()) {
        return Err(refuse(
            Status::Corrupt,
            "the copy on the target has lost messages to corruption",
        ));
    }
    Ok(cursor)
}

/// Verifies a run, gives its records this queue, and moves the cursor past them.
fn readdress<M: Memory>(
    cx: &Context<M>,
    run: &[u8],
    id: QueueId,
    import: Import,
    cursor: &mut Cursor,
) -> Result<Vec<u8>, Refuse> {
    let bad = |why: String| refuse(Status::BadRecord, why);
    let kind = if import == Import::Timers { Kind::Timer } else { Kind::Message };
    let mut all = Vec::with_capacity(run.len());
    for found in record::records(run) {
        let checked = found.and_then(|it| it.check_header().and(it.check_payload()).map(|()| it));
        let found = checked.map_err(|error| bad(error.to_string()))?;
        let (mut header, offset) = (*found.header, found.header.offset.get());
        if header.prefix.kind != kind as u8 {
            return Err(bad(format!("the record at byte {} is not of kind {kind:?}", found.at)));
        }
        if kind == Kind::Timer {
            cursor.set_due_ms(header.deliver_ms.get());
            cursor.set_position(header.position.get());
            header.producer_id = 0.into();
        } else if (cursor.next()..OFFSET_MAX).contains(&offset) {
            skip(cursor, offset);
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
    let most = cx.log.run_bytes_max() - CURSOR_BYTES;
    if !(1..=most).contains(&all.len()) {
        let text = format!("the run has {} bytes, and 1 to {most} fit (segment_bytes)", all.len());
        return Err(refuse(Status::MessageTooLarge, text));
    }
    if let Some(topic) = cx.state.registry.topic(id.topic).filter(|it| it.settings.latest_per_key) {
        cx.keys_of(id, &topic.settings, &all)?;
    }
    Ok(all)
}

/// The source has no messages up to `offset`.
fn skip(cursor: &mut Cursor, offset: u64) {
    if cursor.next() > 0 {
        cursor.set_skipped(cursor.skipped().saturating_add(offset - cursor.next()));
    }
    cursor.set_next(offset);
}

fn continue_at(queue: &mut Queue, offset: QueueOffset) {
    assert!(offset >= queue.next_offset(), "an import uses no offset twice");
    if queue.next == 0 {
        queue.begin_at(offset);
        queue.visible = offset.0;
    }
    queue.skip_to(offset);
}

/// With `is_copy`, messages keep their offsets and store times.
fn append<M: Memory>(
    cx: &mut Context<M>,
    id: QueueId,
    run: &[u8],
    is_copy: bool,
    out: &mut Outbox<M::Block>,
) {
    let (slot, now) = (cx.state.queues.slot_or_new(id), cx.now);
    for found in record::records(run).flatten() {
        let RecordHeader { offset, store_ms, .. } = *found.header;
        let (queue, mut begun, mut stored) = (cx.state.queues.at_mut(slot), None, now);
        if is_copy {
            continue_at(queue, QueueOffset(offset.get()));
            stored = Now { wall_ms: store_ms.get(), ..now };
        }
        let touched = Some((slot, queue.next + 1));
        let enter = enter(queue, &mut begun, stored);
        let (position, end) = cx.log.append(found.bytes, true, touched, now, out, enter);
        cx.entered(slot, begun, end, true);
        cx.state.note_latest(position, &found);
    }
}

fn set_bounds<M: Memory>(
    cx: &mut Context<M>,
    id: QueueId,
    (min, end): (u64, u64),
    cursor: &mut Cursor,
    out: &mut Outbox<M::Block>,
) -> Handled {
    if min > end || !(cursor.next()..OFFSET_MAX).contains(&end) {
        let text = format!("the copy ends at {}, and cannot have {min} to {end}", cursor.next());
        return Err(refuse(Status::BadRequest, text));
    }
    skip(cursor, end);
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    continue_at(queue, QueueOffset(end));
    // No consumer sees the queue before this is durable.
    queue.visible = end;
    queue.drop_before(min, &mut Permit::replay());
    let mut slice = Slice::queues();
    slice.add_queue(&QueueState {
        id,
        min: queue.min,
        next: end,
        last_store_ms: queue.last_store_ms,
    });
    cx.log.make_room(2 * CURSOR_BYTES, cx.now, out);
    cx.log.append_state(Kind::Snapshot, slice.payload(), true, cx.now, out);
    Ok(())
}

/// Returns the items of each slice, with the id of their group here. Missing groups are created.
/// One that was deleted stays missing, and the mover exports the page again.
fn read_state<M: Memory>(
    cx: &mut Context<M>,
    state: &[u8],
    out: &mut Outbox<M::Block>,
) -> Result<Vec<(u32, Vec<Item>)>, Refuse> {
    let (mut all, mut missing) = (Vec::new(), None);
    if state.is_empty() {
        return Ok(all);
    }
    let malformed = || refuse(Status::BadRequest, "the state of the queue is malformed");
    let mut room = cx.config.pops_in_flight.saturating_add(state.len());
    for slice in read::<wire::ExportStateAnswer<'_>>(state)?.slices().into_iter().flatten() {
        let bytes = slice.bytes().filter(|it| it.len() <= 2 * SLICE_BYTES).ok_or_else(malformed)?;
        let mut items = Vec::new();
        let keep = |item| {
            room = room.saturating_sub(1);
            items.extend((room > 0).then_some(item));
        };
        snapshot::read(bytes.bytes(), keep).ok_or_else(malformed)?;
        if room == 0 {
            let text =
                "the queue has more messages in flight than allowed here (max_pops_in_flight)";
            return Err(refuse(Status::TooMany, text));
        }
        match slice.group().map(|name| (name, cx.state.registry.group_named(name))) {
            None => all.push((0, items)),
            Some((_, Some(group))) => all.push((group.id, items)),
            Some((name, None)) => {
                names::check_group(name).map_err(|_| malformed())?;
                cx.check_group_fits(name)?;
                let message = PeerMessage::AdoptGroup { name: name.to_owned(), life: slice.life() };
                cx.send(HOME_SHARD, message, out);
                missing = Some(name);
            }
        }
    }
    missing.map_or(Ok(all), |name| {
        let text =
            format!("group {name} was deleted on broker {}, or is not there yet", cx.config.broker);
        Err(refuse(Status::UnknownGroup, text))
    })
}

/// Records the items of one slice for this group and queue.
fn store<M: Memory>(
    cx: &mut Context<M>,
    group: u32,
    queue: QueueId,
    items: Vec<Item>,
    out: &mut Outbox<M::Block>,
) {
    let (now, now_ms) = (cx.now, cx.state.pops.now_ms(cx.now));
    let (mut ops, mut producers) = (OpWriter::new(group, now_ms), Slice::sent());
    // Each shard has its own clock for pops. A message keeps the time that it had left.
    let ahead_ms = match items.last() {
        Some(Item::PopTime(theirs)) => now_ms.saturating_sub(*theirs),
        _ => 0,
    };
    let Context { state, log, .. } = cx;
    let mut record = |kind, payload: &[u8]| _ = log.append_state(kind, payload, true, now, out);
    for item in items {
        let known = state.offsets.get(group, queue);
        match item {
            Item::Offset { progress, .. } => {
                if let Some(offset) = progress.committed {
                    let to = Committed { group, queue, offset, attempts: progress.attempts };
                    state.set_committed(to, progress.committed_ms);
                    record(Kind::Offsets, &records::write_offsets(&[to]));
                }
                // Members get the queue by a new assignment. The holder of a lock does not hear of the move.
                let member = if is_holder(progress.owner) { progress.owner } else { 0 };
                let owner = Ownership { group, queue, member, generation: known.generation + 1 };
                if member != known.owner && state.offsets.own(&owner) {
                    record(Kind::Owner, &records::write_owner(&owner));
                }
            }
            Item::Began(Began::Queue { end, .. }) if known.committed.is_none() => {
                let began = Began::Queue { group, queue, end };
                state.beginnings.apply(&began);
                record(Kind::Begin, &records::write_all_began(&[began]));
            }
            Item::Pop(_, _, Op::Out { offset: OFFSET_MAX.., .. }) => {}
            Item::Pop(_, _, mut op) => {
                if let Op::Out { flight, .. } = &mut op
                    && flight.until_ms != i64::MIN
                {
                    flight.until_ms = flight.until_ms.saturating_add(ahead_ms);
                }
                state.pops.apply(group, queue, op);
                ops.add(queue, op);
            }
            Item::Sent(_, producer, mut sent) => {
                // The answer to a repeated batch waits until the log has passed its position.
                sent.batches.iter_mut().for_each(|batch| batch.position = 0);
                producers.add_sent(queue, producer, &sent);
                state.sequences.restore(queue, producer, sent);
            }
            _ => {}
        }
    }
    if !ops.is_empty() {
        record(Kind::Pop, &ops.finish());
    }
    if !producers.is_empty() {
        record(Kind::Snapshot, producers.payload());
    }
}
