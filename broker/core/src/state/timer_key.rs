//! What a pending timer is known by.
//!
//! Timers of a shard are delivered strictly in the order of their keys. So one mark says which were
//! delivered ([`Marks`](super::timer_marks::Marks)), and a delivery writes nothing but the message.

/// The order is that of delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key {
    /// When it is due, ms since epoch.
    pub(crate) due_ms: i64,
    /// Where its record lies in the log.
    pub(crate) position: u64,
}

impl Key {
    /// Below every other.
    pub(crate) const MIN: Key = Key { due_ms: i64::MIN, position: 0 };
}
