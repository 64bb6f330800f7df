//! The records of a fetch response that their consumer group has finished already.

use ringmq_schema::consume::FetchAnswer;
use std::collections::BTreeMap;

/// The ends of finished ranges, by topic id and queue number, and by their first offset.
pub(crate) struct FinishedOffsets(BTreeMap<((u32, u32), u64), u64>);

impl FinishedOffsets {
    pub(crate) fn of(table: &FetchAnswer<'_>) -> FinishedOffsets {
        let ranges = table.finished().into_iter().flatten();
        FinishedOffsets(ranges.map(|it| (((it.topic(), it.queue()), it.from()), it.to())).collect())
    }

    /// If this offset is finished: the next one that may not be.
    #[inline]
    pub(crate) fn end_of(&self, queue: (u32, u32), offset: u64) -> Option<u64> {
        if self.0.is_empty() {
            return None;
        }
        let (_, end) = self.0.range((queue, 0)..=(queue, offset)).next_back()?;
        (offset < *end).then_some(*end)
    }
}
