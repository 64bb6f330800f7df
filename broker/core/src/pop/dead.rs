//! Moves messages whose attempts are used up to the dead-letter topic of their group, which has a
//! queue on each shard.
//!
//! The letter is appended before the message is noted as done. After a crash in between, the
//! message is still in flight, and a second letter is written (promise: at-least-once).

use crate::context::Context;
use crate::letter::rewritten;
use crate::peer::{PeerMessage, QueueId};
use crate::pop::collect::{Taking, note_pop};
use crate::seam::{Memory, Outbox, Slice};
use crate::state::flights::Flight;
use crate::state::ops::Op;
use ringmq_schema::build::Origin;
use ringmq_schema::limits::ATTEMPTS_MAX_DEFAULT;
use ringmq_schema::placement::{HOME_SHARD, queue_on_shard};
use ringmq_schema::record::{self, FLAG_COMPRESSION_MASK, FLAG_FLUSH_MASK, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;

/// Pause before a message is tried again while its dead-letter topic is made or has no room, ms.
const TOPIC_MADE_MS: i64 = 1_000;
/// Pause before a message is tried again whose group cannot have a dead-letter topic, ms.
const KEPT_BACK_MS: i64 = 3_600_000;

impl<M: Memory> Context<M> {
    /// Most times that a group is handed the same message. Nothing else decides this.
    pub(crate) fn max_attempts(&self, group: u32) -> u16 {
        let group = self.state.registry.group(group);
        group.map_or(ATTEMPTS_MAX_DEFAULT, |group| group.settings.max_attempts)
    }
}

/// Moves a message to the dead letters. It is never lost: if there is no place for the letter, the
/// message stays in flight and is not handed out.
#[allow(clippy::too_many_arguments)]
pub(super) fn bury<M: Memory>(
    cx: &mut Context<M>,
    at: usize,
    offset: u64,
    flight: Flight,
    record: &Slice<M::Block>,
    taking: &mut Taking<'_, M::Block>,
    out: &mut Outbox<M::Block>,
) {
    let (group, from) = (taking.parked.group, taking.wanted(at).id);
    let op = match dead_letters(cx, group, out) {
        Ok(to) => {
            let letter = letter(cx, record.bytes(), from, offset, flight.attempt, to);
            // Both are in the same log, so that the message is never done without its letter.
            let to = cx.state.queues.slot_or_new(to);
            cx.append_messages(to, &letter, 1, true, out);
            cx.figures.dead_letters += 1;
            cx.attempts.of(group, from.topic).failed(1, cx.now.mono_us);
            Op::Done { offset }
        }
        Err(pause_ms) => {
            cx.figures.popped_kept_back += 1;
            // Its time is over, so its last receipt counts no more.
            let until_ms = taking.now_ms.saturating_add(pause_ms);
            let nonce = cx.state.pops.new_nonce();
            Op::Out { offset, flight: Flight { until_ms, nonce, ..flight } }
        }
    };
    note_pop(cx, at, op, taking);
}

/// The group's dead-letter queue on this shard, or how long to wait for one, ms.
fn dead_letters<M: Memory>(
    cx: &mut Context<M>,
    group: u32,
    out: &mut Outbox<M::Block>,
) -> Result<QueueId, i64> {
    let Some(name) = cx.state.registry.group(group).map(|group| &group.name) else {
        return Err(KEPT_BACK_MS);
    };
    let settings = cx.group_topic(name, true);
    if let Some(topic) = cx.state.registry.topic_named(&settings.name).map(|topic| topic.id) {
        let queue = queue_on_shard(topic, cx.config.shard, cx.config.shards);
        let has_room =
            cx.check_room(0).is_ok() && !cx.state.registry.is_closed(QueueId { topic, queue });
        return if has_room { Ok(QueueId { topic, queue }) } else { Err(TOPIC_MADE_MS) };
    }
    if cx.check_topic_fits(&settings).is_err() {
        return Err(KEPT_BACK_MS);
    }
    let message = PeerMessage::EnsureGroupTopic { group, dead_letters: true };
    cx.send(HOME_SHARD, message, out);
    Err(TOPIC_MADE_MS)
}

/// Makes the dead letter of a message. It names the queue and offset where the message was first.
fn letter<M: Memory>(
    cx: &Context<M>,
    bytes: &[u8],
    from: QueueId,
    offset: u64,
    attempts: u16,
    to: QueueId,
) -> Vec<u8> {
    let topic = cx.state.registry.topic(from.topic).map_or("", |topic| &topic.settings.name);
    let origin = Origin { topic, queue: cx.state.registry.name_of(from).1, offset };
    let found = record::read_one(bytes, 0).ok().and_then(|(_, found)| found);
    let often = if attempts == 1 { "once".to_owned() } else { format!("{attempts} times") };
    let error = format!("handed out {often} and not acknowledged");
    let rebuilt = found.and_then(|found| rewritten(&found, origin, &error, to));
    // A message that does not verify is copied as it is: readers of the dead letters see the
    // damage.
    let mut letter = rebuilt.unwrap_or_else(|| bytes.to_vec());
    if let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut letter) {
        header.topic = to.topic.into();
        header.queue = to.queue.into();
        header.attempts = attempts.into();
        header.deliver_ms = 0.into();
        if let Some(found) = found {
            let compression = found.header.flags.get() & FLAG_COMPRESSION_MASK;
            let flush = found.header.flags.get() & FLAG_FLUSH_MASK;
            header.flags = (compression | flush).into();
        }
    }
    letter
}
