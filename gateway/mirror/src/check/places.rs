//! The places where RocketMQ can hold a message or an offset. A check gives each one a verdict.
//!
//! Invariant: the names are released, as values of `--accept` and in JSON.

use super::report::{ALL_STEPS, LATER_STEPS, MigrationStep, STOP_STEP};

/// A place in the source that can hold messages or offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePlace {
    /// The name by which an operator accepts what the mirror cannot copy from it.
    pub name: &'static str,
    /// The steps that are not safe until such findings are accepted.
    pub(super) blocks: &'static [MigrationStep],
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
    MESSAGES "messages" STOP_STEP;
    /// Queues beyond a topic's `readQueueNums`.
    HIDDEN_QUEUES "hidden-queues" STOP_STEP;
    /// `SCHEDULE_TOPIC_XXXX`, with a queue for each level.
    DELAY_LEVELS "delay-levels" STOP_STEP;
    /// The timer wheel, or RocksDB.
    TIMERS "timers" STOP_STEP;
    /// `%RETRY%` topics, and the retries that wait at a delay level.
    RETRIES "retries" STOP_STEP;
    /// Checkpoints of POP in the timer wheel, the revive log or RocksDB, and the retry topics of POP.
    POPPED "popped-messages" STOP_STEP;
    /// `%DLQ%` topics.
    DEAD_LETTERS "dead-letters" STOP_STEP;
    /// Half messages.
    OPEN_TRANSACTIONS "open-transactions" LATER_STEPS;
    /// Half messages after `transactionCheckMax` check-backs.
    DISCARDED_TRANSACTIONS "discarded-transactions" STOP_STEP;
    /// `%LMQ%` queues and their offsets.
    LIGHT_QUEUES "light-queues" ALL_STEPS;
    /// Topics whose logical queues are mapped to physical ones.
    STATIC_TOPICS "static-topics" ALL_STEPS;
    /// Tiered storage, and other plugins of the message store.
    STORE_PLUGINS "store-plugins" STOP_STEP;
    /// The trace topic.
    TRACES "traces" STOP_STEP;
    /// Every other topic that has messages, and that is left out for its name.
    SYSTEM_TOPICS "system-topics" STOP_STEP;
    /// The offsets of the groups in the chosen topics.
    OFFSETS "offsets" ALL_STEPS;
    /// Offsets in dead-letter topics, and in the retry topics of other groups.
    DEAD_LETTER_OFFSETS "dead-letter-offsets" ALL_STEPS;
    /// Files on the hosts of broadcasting consumers.
    BROADCAST_OFFSETS "broadcast-offsets" ALL_STEPS;
    /// Groups whose names are invalid here, and what deleted groups have left.
    SKIPPED_GROUPS "skipped-groups" ALL_STEPS;
    /// Producers whose next message would go to the source.
    PRODUCERS "producers" LATER_STEPS;
}

/// What a check has found in a place. Of several verdicts, the later one in this list wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlaceVerdict {
    /// The place holds nothing.
    Empty,
    /// Everything in the place is in the target too.
    Copied,
    /// The source does not show all that the place holds.
    CannotTell,
    /// The place holds something that is not in the target.
    LeftBehind,
}
