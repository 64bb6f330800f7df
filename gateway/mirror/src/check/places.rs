//! The places where RocketMQ can hold a message or an offset. A check gives each one a verdict.
//!
//! Invariant: the names are released, as values of `--accept` and in JSON.

use super::report::{ANY, LATER, STOP, Step};

/// A place in the source that can hold messages or offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePlace {
    /// The name by which an operator accepts what the mirror cannot copy from it.
    pub name: &'static str,
    /// The steps that are not safe until then.
    pub(super) blocks: &'static [Step],
}

macro_rules! places {
    ($($(#[$doc:meta])* $constant:ident $name:literal $blocks:ident;)*) => {
        $($(#[$doc])* pub(super) const $constant: SourcePlace = SourcePlace { name: $name, blocks: $blocks };)*

        impl SourcePlace {
            /// All places, in the order of the report.
            pub const ALL: &[SourcePlace] = &[$($constant),*];
        }
    };
}

places! {
    /// The readable queues of the chosen topics.
    MESSAGES "messages" STOP;
    /// Queues beyond a topic's `readQueueNums`.
    HIDDEN_QUEUES "hidden-queues" STOP;
    /// `SCHEDULE_TOPIC_XXXX`, with a queue for each level.
    DELAY_LEVELS "delay-levels" STOP;
    /// The timer wheel, or RocksDB.
    TIMERS "timers" STOP;
    /// `%RETRY%` topics, and the retries that wait at a delay level.
    RETRIES "retries" STOP;
    /// Checkpoints of POP in the timer wheel, the revive log or RocksDB, and the retry topics of POP.
    POPPED "popped-messages" STOP;
    /// `%DLQ%` topics.
    DEAD_LETTERS "dead-letters" STOP;
    /// Half messages.
    OPEN_TRANSACTIONS "open-transactions" LATER;
    /// Half messages after `transactionCheckMax` check-backs.
    DISCARDED_TRANSACTIONS "discarded-transactions" STOP;
    /// `%LMQ%` queues and their offsets.
    LIGHT_QUEUES "light-queues" ANY;
    /// Topics whose logical queues are mapped to physical ones.
    STATIC_TOPICS "static-topics" ANY;
    /// Tiered storage, and other plugins of the message store.
    STORE_PLUGINS "store-plugins" STOP;
    /// The trace topic.
    TRACES "traces" STOP;
    /// Every other topic that has messages, and that is left out for its name.
    SYSTEM_TOPICS "system-topics" STOP;
    /// The offsets of the groups in the chosen topics.
    OFFSETS "offsets" ANY;
    /// Offsets in dead-letter topics, and in the retry topics of other groups.
    DEAD_LETTER_OFFSETS "dead-letter-offsets" ANY;
    /// Files on the hosts of broadcasting consumers.
    BROADCAST_OFFSETS "broadcast-offsets" ANY;
    /// Groups whose names are invalid here, and what deleted groups have left.
    SKIPPED_GROUPS "skipped-groups" ANY;
    /// Producers whose next message would go to the source.
    PRODUCERS "producers" LATER;
}

/// What a check has found in a place. Of several verdicts, the later one in this list counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It holds nothing.
    Empty,
    /// All that it holds is here too.
    Copied,
    /// The source does not show all that it holds.
    CannotTell,
    /// It holds something that is not here.
    LeftBehind,
}
