//! The one place where a gateway drops a message.
//!
//! Invariant: a message that a subscription wants, or that was accepted from a client, is either passed
//! on or recorded here with its reason.

use ringmq::{Error, Queue};
use std::fmt::Display;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use strum::{IntoStaticStr, VariantArray};

/// The protocol of the client that loses the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Protocol {
    Remoting,
    Grpc,
    Mqtt,
    Amqp,
}

/// Why a message is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum DropReason {
    /// The message's time to live has passed.
    Expired,
    /// Retention or a purge deleted the message before the client read it.
    Deleted,
    /// The message is corrupt on the broker's disk.
    Corrupt,
    /// The message exceeds the client's maximum size.
    TooLarge,
    /// The client's protocol cannot represent the message.
    Unrepresentable,
    /// The message has QoS 0, and the client is too far behind.
    SlowClient,
    /// The message has QoS 0, and its shared subscription had no member.
    NoMember,
    /// The message was rejected, and its producer cannot be told.
    Rejected,
}

/// The dropped messages of a gateway, by protocol and reason.
#[derive(Debug, Default)]
pub struct DroppedMessageCounters(
    [[AtomicU64; DropReason::VARIANTS.len()]; Protocol::VARIANTS.len()],
);

impl DroppedMessageCounters {
    /// Records dropped messages. `subject` names their topic or client for the log, which gets a line
    /// each time the total doubles, so that no client can flood it.
    pub fn record(
        &self,
        protocol: Protocol,
        reason: DropReason,
        count: u64,
        subject: &dyn Display,
    ) {
        let before = self.counter(protocol, reason).fetch_add(count, Relaxed);
        let total = before.saturating_add(count);
        if total.leading_zeros() < before.leading_zeros() {
            let protocol: &str = protocol.into();
            let reason: &str = reason.into();
            tracing::info!(
                protocol,
                reason,
                total,
                last = subject.to_string(),
                "messages are dropped"
            );
        }
    }

    /// Returns the offset after the corrupt messages at which a pull failed, because no protocol can tell
    /// a client to skip them. Any other error is passed on, also that of a range which may still be repaired.
    pub fn skip_corrupt(
        &self,
        protocol: Protocol,
        queue: &Queue,
        error: Error,
    ) -> Result<u64, Error> {
        let Some(offsets) = error.corrupt_offsets() else { return Err(error) };
        tracing::error!(
            %queue, from = offsets.start, to = offsets.end,
            "these messages are corrupt on the broker's disk, and are skipped"
        );
        self.record(
            protocol,
            DropReason::Corrupt,
            offsets.end.saturating_sub(offsets.start),
            queue,
        );
        Ok(offsets.end)
    }

    /// The number of messages that subscribers of a protocol did not get.
    pub fn undelivered_message_count(&self, protocol: Protocol) -> u64 {
        let reasons = DropReason::VARIANTS.iter().filter(|reason| **reason != DropReason::Rejected);
        reasons
            .map(|reason| self.counter(protocol, *reason).load(Relaxed))
            .fold(0, u64::saturating_add)
    }

    /// The labels and the value of each counter.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        Protocol::VARIANTS.iter().flat_map(move |&protocol| {
            DropReason::VARIANTS.iter().map(move |&reason| {
                (protocol.into(), reason.into(), self.counter(protocol, reason).load(Relaxed))
            })
        })
    }

    fn counter(&self, protocol: Protocol, reason: DropReason) -> &AtomicU64 {
        &self.0[protocol as usize][reason as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_counted_by_protocol_and_reason() {
        let drops = DroppedMessageCounters::default();
        drops.record(Protocol::Mqtt, DropReason::NoMember, 2, &"a");
        drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &"a");
        drops.record(Protocol::Amqp, DropReason::Expired, 4, &"b");
        let counts: Vec<_> = drops.counts().filter(|(.., count)| *count > 0).collect();
        assert_eq!(
            counts,
            [("mqtt", "no_member", 2), ("mqtt", "rejected", 1), ("amqp", "expired", 4)]
        );
        assert_eq!(drops.undelivered_message_count(Protocol::Mqtt), 2);
    }
}
