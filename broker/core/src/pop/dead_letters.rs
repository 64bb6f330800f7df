//! Moves messages whose attempts are used up to the dead-letter topic of their group, which has a
//! queue on each shard.
//!
//! The dead letter is appended before the message is marked consumed. After a crash in between, the
//! message is still in flight, and a second dead letter is written (promise: at-least-once).

use crate::context::ShardContext;
use crate::dead_letter::build_dead_letter;
use crate::interface::{BlockSlice, Outbox};
use crate::peer::{PeerMessage, QueueId};
use crate::pop::collector::{PopCollector, apply_op};
use crate::state::in_flight::InFlightMessage;
use crate::state::pop_ops::PopOp;
use ringmq_schema::build::MessageOrigin;
use ringmq_schema::limits::{ATTEMPTS_MAX_DEFAULT, AttemptLimit};
use ringmq_schema::placement::{HOME_SHARD, queue_on_shard};
use ringmq_schema::record::{self, FLAG_COMPRESSION_MASK, FLAG_FLUSH_MASK, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;

/// Backoff while the dead-letter topic is being created or has no space.
const TOPIC_PENDING_BACKOFF_MS: i64 = 1_000;
/// Backoff if the group cannot have a dead-letter topic.
const NO_TOPIC_BACKOFF_MS: i64 = 3_600_000;

impl ShardContext {
    /// The group's setting for the deliveries of one message. Consumers cannot override it.
    pub(crate) fn max_attempts(&self, group: u32) -> AttemptLimit {
        let unset = AttemptLimit { max_attempts: ATTEMPTS_MAX_DEFAULT, limits_ordered: false };
        let group = self.state.registry.group(group);
        group.map_or(unset, |group| group.settings.attempt_limit())
    }
}

/// Moves a message to the dead letters. It is never lost: if the dead letter cannot be stored, the
/// message stays in flight and is not delivered.
#[allow(clippy::too_many_arguments)]
pub(super) fn move_to_dead_letters(
    cx: &mut ShardContext,
    queue_index: usize,
    offset: u64,
    flight: InFlightMessage,
    record: &BlockSlice,
    collector: &mut PopCollector<'_>,
    out: &mut Outbox,
) {
    assert!(flight.invisible_until_ms <= collector.now_ms, "the last attempt has ended");
    let group = collector.pending.group;
    let from = collector.queue(queue_index).id;
    let op = match dead_letter_queue_or_backoff(cx, group, out) {
        Ok(to) => {
            assert!(cx.check_queue_shard(to).is_ok(), "a dead letter stays on its shard");
            let letter = dead_letter_record(cx, record.bytes(), from, offset, flight.attempt, to);
            // The dead letter and `PopOp::Done` go to the same log, so the message is never consumed
            // without its dead letter.
            let to = cx.state.queues.slot_or_new(to);
            cx.append_messages(to, &letter, 1, true, out);
            cx.metrics.dead_letters += 1;
            cx.attempts.window_mut(group, from.topic).record_failures(1, cx.now.mono_us);
            PopOp::Done { offset }
        }
        Err(backoff_ms) => {
            cx.metrics.popped_withheld += 1;
            // The invisible time has expired, so a new nonce invalidates the last receipt.
            let until_ms = collector.now_ms.saturating_add(backoff_ms);
            let nonce = cx.state.pops.new_nonce();
            PopOp::InFlight {
                offset,
                message: InFlightMessage {
                    invisible_until_ms: until_ms,
                    receipt_nonce: nonce,
                    ..flight
                },
            }
        }
    };
    apply_op(cx, queue_index, op, collector);
}

/// The group's dead-letter queue on this shard, or how long to wait for one, ms.
fn dead_letter_queue_or_backoff(
    cx: &mut ShardContext,
    group: u32,
    out: &mut Outbox,
) -> Result<QueueId, i64> {
    let Some(name) = cx.state.registry.group(group).map(|group| &group.name) else {
        return Err(NO_TOPIC_BACKOFF_MS);
    };
    let settings = cx.retry_or_dlq_topic_settings(name, true);
    if let Some(topic) = cx.state.registry.topic_named(&settings.name).map(|topic| topic.id) {
        let queue = queue_on_shard(topic, cx.config.shard, cx.config.shards);
        let has_space = cx.check_capacity(0).is_ok()
            && !cx.state.registry.is_queue_closed_by_move(QueueId { topic, queue });
        return if has_space {
            Ok(QueueId { topic, queue })
        } else {
            Err(TOPIC_PENDING_BACKOFF_MS)
        };
    }
    if cx.check_topic_fits(&settings).is_err() {
        return Err(NO_TOPIC_BACKOFF_MS);
    }
    let message = PeerMessage::EnsureGroupTopic { group, dead_letters: true };
    cx.send_to_shard(HOME_SHARD, message, out);
    Err(TOPIC_PENDING_BACKOFF_MS)
}

/// Builds the dead letter of a message, with its original queue and offset.
fn dead_letter_record(
    cx: &ShardContext,
    bytes: &[u8],
    from: QueueId,
    offset: u64,
    attempts: u16,
    to: QueueId,
) -> Vec<u8> {
    let topic = cx.state.registry.topic(from.topic).map_or("", |topic| &topic.settings.name);
    let origin = MessageOrigin { topic, queue: cx.state.registry.queue_name(from).1, offset };
    let found = record::read_at(bytes, 0).ok().and_then(|(_, found)| found);
    let times = if attempts == 1 { "once".to_owned() } else { format!("{attempts} times") };
    let error = format!("handed out {times} and not acknowledged");
    let rebuilt = found.and_then(|found| build_dead_letter(&found, origin, &error, to));
    // A message that does not verify is copied as it is: readers of the dead letters see the
    // corruption.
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
