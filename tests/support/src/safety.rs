//! The exceptions to RingMQ's guarantees that an oracle may accept, and how often each one applied.
//!
//! Invariants:
//! - every case belongs to a row of `docs/concepts/safety.md` (`xtask/tests/project/safety.rs`);
//! - an oracle accepts one only for the messages concerned, and while its condition lasts;
//! - a count is a number of messages that would otherwise have failed the test.

use std::fmt;
use std::ops::AddAssign;

macro_rules! safety_exceptions {
    ($($variant:ident = $name:literal,)*) => {
        /// A documented case in which a message is lost, skipped, reordered or repeated. A row of the
        /// manual can have several cases, and an oracle accepts each only under its own condition.
        ///
        /// What the user has asked for sorts last, so `max` prefers it to a weakness of the product.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum SafetyException {
            $(#[doc = concat!("A case of `", $name, "`.")] $variant,)*
        }

        impl SafetyException {
            /// Every exception that an oracle accepts.
            pub const ALL: &[SafetyException] = &[$(SafetyException::$variant,)*];

            /// The name of its row in the manual.
            pub fn name(self) -> &'static str {
                match self {
                    $(SafetyException::$variant => $name,)*
                }
            }
        }
    };
}

safety_exceptions! {
    PowerLoss = "weak-flush",
    AsyncFailover = "weak-replication",
    UnderReplicated = "weak-replication",
    DiskLoss = "every-copy",
    Corruption = "every-copy",
    LearnerLag = "accepted-loss",
    Restore = "accepted-loss",
    RestoredMove = "accepted-loss",
    MissedDeletion = "deletion",
    TrashFreed = "deletion",
    StaleRetention = "expiry",
    GroupStart = "chosen-position",
    FailedSend = "repeat",
    BlockedCall = "repeat",
    Redelivery = "mqtt-jms",
    SendRetry = "repeat",
    ConsumerFailure = "repeat",
    UnfinishedClose = "repeat",
    SlowCall = "repeat",
    ListenerTimeout = "repeat",
    UnownedQueues = "rocketmq-client",
    Retention = "expiry",
    Deletion = "deletion",
}

/// For each exception, the number of messages that it has excused.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ExcuseCounts([u64; SafetyException::ALL.len()]);

impl ExcuseCounts {
    /// Counts messages that `exception` has excused.
    pub fn add(&mut self, exception: SafetyException, messages: u64) {
        self.0[exception as usize] += messages;
    }

    /// The number of messages that `exception` has excused.
    pub fn of(&self, exception: SafetyException) -> u64 {
        self.0[exception as usize]
    }
}

impl AddAssign for ExcuseCounts {
    fn add_assign(&mut self, other: ExcuseCounts) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, count)| *sum += count);
    }
}

/// Counts one message for each item.
impl Extend<SafetyException> for ExcuseCounts {
    fn extend<I: IntoIterator<Item = SafetyException>>(&mut self, exceptions: I) {
        exceptions.into_iter().for_each(|exception| self.add(exception, 1));
    }
}

impl fmt::Display for ExcuseCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "excused: {self:?}")
    }
}

impl fmt::Debug for ExcuseCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let applied = SafetyException::ALL.iter().filter(|it| self.of(**it) > 0);
        let parts: Vec<String> =
            applied.map(|it| format!("{} ({it:?}) {}", it.name(), self.of(*it))).collect();
        if parts.is_empty() { out.write_str("nothing") } else { out.write_str(&parts.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_add_up_and_name_only_what_applied() {
        let mut counts = ExcuseCounts::default();
        assert_eq!(counts.to_string(), "excused: nothing");
        counts.extend([SafetyException::Deletion, SafetyException::PowerLoss]);
        counts.add(SafetyException::Deletion, 2);
        counts += counts;
        assert_eq!(counts.to_string(), "excused: weak-flush (PowerLoss) 2, deletion (Deletion) 6");
    }
}
