//! The one place where a gateway drops a message.
//!
//! Invariant: a message that a subscription wants, or that was accepted from a client, is either passed
//! on or recorded here with its reason.

use ringmq::{Error, Queue};
use std::fmt::Display;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The protocol of the client that loses the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Remoting,
    Grpc,
    Mqtt,
    Amqp,
}

/// The labels of [`Protocol`], in its order.
const PROTOCOLS: [&str; 4] = ["remoting", "grpc", "mqtt", "amqp"];

/// Why a message is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropReason {
    /// Its own time to live has passed.
    Expired,
    /// Retention or a purge deleted it before the client read it.
    Deleted,
    /// It is corrupt on the broker's disk.
    Corrupt,
    /// It exceeds the client's maximum size.
    TooLarge,
    /// The client's protocol cannot express it.
    Unrepresentable,
    /// It has QoS 0, and the client is too far behind.
    SlowClient,
    /// It has QoS 0, and its shared subscription had no member.
    NoMember,
    /// It was rejected, and its producer cannot be told.
    Rejected,
}

/// The labels of [`DropReason`], in its order.
const REASONS: [&str; DropReason::Rejected as usize + 1] = [
    "expired",
    "deleted",
    "corrupt",
    "too_large",
    "unrepresentable",
    "slow_client",
    "no_member",
    "rejected",
];

/// The dropped messages of a gateway, by protocol and reason.
#[derive(Debug, Default)]
pub struct Drops([[AtomicU64; REASONS.len()]; PROTOCOLS.len()]);

impl Drops {
    /// Records dropped messages. `subject` names their topic or client for the log, which gets a line
    /// each time the total doubles, so that no client can flood it.
    pub fn record(
        &self,
        protocol: Protocol,
        reason: DropReason,
        count: u64,
        subject: &dyn Display,
    ) {
        let before = self.0[protocol as usize][reason as usize].fetch_add(count, Relaxed);
        let total = before.saturating_add(count);
        if total.leading_zeros() < before.leading_zeros() {
            let protocol = PROTOCOLS[protocol as usize];
            let reason = REASONS[reason as usize];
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

    /// The messages that subscribers with a protocol did not get.
    pub fn undelivered(&self, protocol: Protocol) -> u64 {
        let counts = &self.0[protocol as usize][..DropReason::Rejected as usize];
        counts.iter().fold(0, |sum, count| count.load(Relaxed).saturating_add(sum))
    }

    /// The labels and the value of each counter.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        PROTOCOLS.into_iter().zip(&self.0).flat_map(|(protocol, counts)| {
            let reasons = REASONS.into_iter().zip(counts);
            reasons.map(move |(reason, count)| (protocol, reason, count.load(Relaxed)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_counted_by_protocol_and_reason() {
        let drops = Drops::default();
        drops.record(Protocol::Mqtt, DropReason::NoMember, 2, &"a");
        drops.record(Protocol::Mqtt, DropReason::Rejected, 1, &"a");
        drops.record(Protocol::Amqp, DropReason::Expired, 4, &"b");
        let counts: Vec<_> = drops.counts().filter(|(.., count)| *count > 0).collect();
        assert_eq!(
            counts,
            [("mqtt", "no_member", 2), ("mqtt", "rejected", 1), ("amqp", "expired", 4)]
        );
        assert_eq!(drops.undelivered(Protocol::Mqtt), 2);
    }
}
