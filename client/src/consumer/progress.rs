//! What the owners of a queue tell each other through its broker, beyond the committed offset.

use std::collections::BTreeMap;

/// The unfinished messages of a queue that lie before finished ones, or whose calls are counted ahead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct QueueGaps {
    /// Everything below is finished, except `unfinished`.
    pub(super) finished_to: u64,
    /// Offsets in ascending order, each with the calls that it has had.
    pub(super) unfinished: Vec<(u64, u16)>,
}

/// What the earlier owners of a queue have left.
#[derive(Debug, Clone, Default)]
pub(super) struct InheritedAttempts {
    /// Calls that unfinished messages have had, by offset.
    pub(super) by_offset: BTreeMap<u64, u16>,
    /// An owner has vanished with the messages below this offset; see `suspects`.
    pub(super) suspect_end: u64,
}
