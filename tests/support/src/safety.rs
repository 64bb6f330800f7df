//! The exceptions to RingMQ's guarantees that an oracle may accept, and how often each one applied.
//!
//! Invariants:
//! - every exception is a row of `docs/concepts/safety.md` (`xtask/tests/project/safety.rs`);
//! - an oracle accepts one only for the messages concerned, and while its condition lasts;
//! - a count is a number of messages that would otherwise have failed the test.

use std::fmt;
use std::ops::AddAssign;

macro_rules! safety_exceptions {
    ($($variant:ident = $name:literal,)*) => {
        /// A documented case in which a message is lost, skipped, reordered or repeated.
        ///
        /// What the user has asked for sorts last, so `max` prefers it to a weakness of the product.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum SafetyException {
            $(#[doc = concat!("`", $name, "`.")] $variant,)*
        }

        impl SafetyException {
            /// Every exception that an oracle accepts.
            pub const ALL: &[SafetyException] = &[$(SafetyException::$variant,)*];

            /// Its name in the manual.
            pub fn name(self) -> &'static str {
                match self {
                    $(SafetyException::$variant => $name,)*
                }
            }
        }
    };
}

safety_exceptions! {
    PowerLoss = "power-loss",
    AsyncFailover = "async-failover",
    UnderReplicated = "under-replicated",
    DiskLoss = "disk-loss",
    EmptyDirectory = "empty-directory",
    Corruption = "corruption",
    LearnerLag = "learner-lag",
    Restore = "restore",
    RestoredMove = "restored-move",
    MissedDeletion = "missed-deletion",
    TrashFreed = "trash-freed",
    StaleRetention = "stale-retention",
    GroupStart = "group-start",
    FailedSend = "failed-send",
    BlockedCall = "blocked-call",
    Redelivery = "redelivery",
    SendRetry = "send-retry",
    ConsumerFailure = "consumer-failure",
    UnfinishedClose = "unfinished-close",
    SlowCall = "slow-call",
    ListenerTimeout = "listener-timeout",
    UnownedQueues = "unowned-queues",
    Retention = "retention",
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
            applied.map(|it| format!("{} {}", it.name(), self.of(*it))).collect();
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
        assert_eq!(counts.to_string(), "excused: power-loss 2, deletion 6");
    }
}
