//! The key that identifies and orders a pending timer.
//!
//! A shard delivers timers strictly in key order. So one mark records which were delivered
//! ([`TimerDeliveryMarks`](super::timer_marks::TimerDeliveryMarks)), and a delivery writes nothing but the message.

/// Identifies a delayed message. Keys sort in delivery order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TimerKey {
    /// Delivery time, ms since epoch.
    pub(crate) due_ms: i64,
    /// Log position of the timer's record.
    pub(crate) position: u64,
}

impl TimerKey {
    /// The smallest key.
    pub(crate) const MIN: TimerKey = TimerKey { due_ms: i64::MIN, position: 0 };
}
