//! Commit log offsets: the numbers by which RocketMQ's clients identify stored messages.
//!
//! A client sends such a number to the broker in the name of the message's queue. If the queue has
//! moved, the number refers to another broker's log, and its high bits identify that broker.

use ringmq::{Queue, StoredMessageId};
use ringmq_schema::placement::{fnv1a, mix_bits};

/// Set in numbers that identify their broker. No log is long enough to set this bit.
const HAS_BROKER_FLAG: u64 = 1 << 62;
/// The bits of the number itself. They cover 2 PiB of a broker's logs.
const OFFSET_MASK: u64 = (1 << 48) - 1;

fn broker_hash_bits(broker: &str) -> u64 {
    HAS_BROKER_FLAG | mix_bits(fnv1a(broker.as_bytes())) & (HAS_BROKER_FLAG - 1) & !OFFSET_MASK
}

/// The commit log offset of a message of this queue, on a broker with this many shards.
pub(crate) fn encode(id: &StoredMessageId, queue: &Queue, shards: u16) -> u64 {
    if id.broker == queue.broker { id.number(shards) } else { encode_with_broker(id, shards) }
}

/// A commit log offset that a client can send to any broker's port.
pub(crate) fn encode_with_broker(id: &StoredMessageId, shards: u16) -> u64 {
    let plain = id.number(shards);
    if plain > OFFSET_MASK { plain } else { plain | broker_hash_bits(&id.broker) }
}

/// Whether a commit log offset identifies its broker.
pub(crate) fn has_broker(commit_log_offset: u64) -> bool {
    commit_log_offset & HAS_BROKER_FLAG != 0
}

/// The message that a commit log offset refers to, if its broker bits match this broker.
pub(crate) fn decode_for_broker(
    commit_log_offset: u64,
    broker: &str,
    shards: u16,
) -> Option<StoredMessageId> {
    (commit_log_offset & !OFFSET_MASK == broker_hash_bits(broker))
        .then(|| StoredMessageId::from_number(broker, commit_log_offset & OFFSET_MASK, shards))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_number_of_a_moved_queue_names_its_broker() {
        let id = StoredMessageId::new("b", 2, 4_160);
        assert_eq!(encode(&id, &Queue::new("t", "b", 0), 3), id.number(3));
        let moved = encode(&id, &Queue::new("t", "a", 0), 3);
        assert!(has_broker(moved) && i64::try_from(moved).is_ok());
        assert_eq!(
            (decode_for_broker(moved, "a", 3), decode_for_broker(moved, "b", 3)),
            (None, Some(id))
        );
    }
}
