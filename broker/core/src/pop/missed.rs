//! Messages that a pop skipped because they expired or are corrupt. Its response reports them.

use ringmq_schema::error::Status;
use ringmq_schema::pop::PopMissed;
use std::ops::Range;

/// Maximum ranges in one response. Further ones show only in the metrics.
const RANGES_MAX: usize = 256;

/// Offset ranges that a pop skipped as expired or corrupt, by queue.
#[derive(Debug, Default)]
pub(crate) struct ExpiredOrLostRanges(Vec<PopMissed>);

impl ExpiredOrLostRanges {
    pub(crate) fn add(&mut self, queue: u32, offsets: Range<u64>, status: Status) {
        let Range { mut start, end } = offsets;
        let last = self.0.iter_mut().rfind(|last| last.queue() == queue);
        if let Some(last) = last.filter(|last| (last.from()..=last.to()).contains(&start)) {
            // A pop that tries again skips the same messages again.
            start = last.to().min(end);
            if last.status() == status.code() {
                last.set_to(last.to().max(end));
                return;
            }
        }
        if start < end && self.0.len() < RANGES_MAX {
            self.0.push(PopMissed::new(start, end, queue, status.code(), 0));
        }
    }

    /// Forgets the messages of a queue from this offset on, because the pop examined them but did
    /// not get that far. If they were reported, each attempt would end with a response, and what
    /// must be read first would never be read.
    pub(super) fn truncate_at(&mut self, queue: u32, offset: u64) {
        for range in self.0.iter_mut().filter(|range| range.queue() == queue) {
            range.set_to(range.to().min(offset));
        }
        self.0.retain(|range| range.from() < range.to());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn take(&mut self) -> Vec<PopMissed> {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_offsets_before_the_pop_position_are_reported_missed() {
        let mut missed = ExpiredOrLostRanges::default();
        missed.add(0, 3..5, Status::Corrupt);
        missed.add(1, 3..9, Status::Corrupt);
        missed.add(0, 7..9, Status::Corrupt);
        missed.truncate_at(0, 7);
        missed.truncate_at(1, 4);
        let ranges = missed.take();
        let ranges: Vec<_> = ranges.iter().map(|r| (r.queue(), r.from(), r.to())).collect();
        assert_eq!(ranges, [(0, 3, 5), (1, 3, 4)]);
    }
}
