//! The numbers by which RocketMQ's clients know stored messages.
//!
//! A client sends such a number to the broker in the name of the message's queue. If the queue has
//! moved, the number is of another broker's log, and its high bits say of which.

use ringmq::{Queue, StoredMessageId};
use ringmq_schema::placement::{fnv1a, mix};

/// No log is long enough to set this bit.
const MOVED: u64 = 1 << 62;
/// The bits of the number itself. They cover 2 PiB of a broker's logs.
const PLAIN: u64 = (1 << 48) - 1;

fn mark(broker: &str) -> u64 {
    MOVED | mix(fnv1a(broker.as_bytes())) & (MOVED - 1) & !PLAIN
}

/// The number of a message of this queue, on a broker with this many shards.
pub(crate) fn number(id: &StoredMessageId, queue: &Queue, shards: u16) -> u64 {
    if id.broker == queue.broker { id.number(shards) } else { marked(id, shards) }
}

/// A number that a client can send to any broker's port.
pub(crate) fn marked(id: &StoredMessageId, shards: u16) -> u64 {
    let plain = id.number(shards);
    if plain > PLAIN { plain } else { plain | mark(&id.broker) }
}

/// Whether a number names its broker.
pub(crate) fn is_marked(number: u64) -> bool {
    number & MOVED != 0
}

/// The message that a marked number stands for, if it is of this broker.
pub(crate) fn stored_at(number: u64, broker: &str, shards: u16) -> Option<StoredMessageId> {
    (number & !PLAIN == mark(broker))
        .then(|| StoredMessageId::from_number(broker, number & PLAIN, shards))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_number_of_a_moved_queue_names_its_broker() {
        let id = StoredMessageId::new("b", 2, 4_160);
        assert_eq!(number(&id, &Queue::new("t", "b", 0), 3), id.number(3));
        let moved = number(&id, &Queue::new("t", "a", 0), 3);
        assert!(is_marked(moved) && i64::try_from(moved).is_ok());
        assert_eq!((stored_at(moved, "a", 3), stored_at(moved, "b", 3)), (None, Some(id)));
    }
}
