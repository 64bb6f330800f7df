//! The offsets that a queue has jumped over, because lost messages may have had them.
//!
//! A broker that may have lost the end of its log continues each queue at an offset that follows from
//! the time. No queue grows as fast as that offset, so it lies above all that were given before, also
//! after an earlier restore of the same backup.

use std::ops::Range;

/// Offsets that are set aside for each ms.
pub const OFFSETS_PER_MS: u64 = 10_000;
/// No jump ends below this offset.
pub const JUMP_END_MIN: u64 = 1 << 32;
/// 2023-01-01. Until 2051, offsets stay below 2^53, which JavaScript's numbers hold exactly.
const OFFSETS_SINCE_MS: i64 = 1_672_531_200_000;
/// Keeps a clock that is centuries ahead from using up the offsets.
const JUMP_END_MAX: u64 = crate::places::OFFSET_MAX / 2;

/// An offset that no queue has reached by this time, ms since epoch.
pub fn unused_offset_at(wall_ms: i64) -> u64 {
    let elapsed_ms = u64::try_from(wall_ms.saturating_sub(OFFSETS_SINCE_MS)).unwrap_or(0);
    elapsed_ms.saturating_mul(OFFSETS_PER_MS).clamp(JUMP_END_MIN, JUMP_END_MAX)
}

/// Where a queue that ends at `end` continues after a loss at this time.
pub fn offset_after_loss(end: u64, wall_ms: i64) -> u64 {
    match unused_offset_at(wall_ms) {
        unused if unused > end => unused,
        // The clock is behind the one that timed an earlier jump.
        _ => end.saturating_add(JUMP_END_MIN),
    }
}

/// The offsets of one queue that have no message, because the queue has jumped over them after a restore, a
/// salvage, a learner's promotion or a forced election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OffsetJumps(Vec<Range<u64>>);

impl OffsetJumps {
    /// Those of a queue that has never jumped.
    pub const NONE: &OffsetJumps = &OffsetJumps(Vec::new());

    /// Adds a jump, unless it is empty or overlaps a known one.
    pub fn insert(&mut self, jump: Range<u64>) {
        let at = self.0.partition_point(|it| it.end <= jump.start);
        if !jump.is_empty() && self.0.get(at).is_none_or(|next| jump.end <= next.start) {
            self.0.insert(at, jump);
        }
    }

    /// The jumps, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// The jump that has this offset after its start. Only a reader of lost messages gets there.
    pub fn around(&self, offset: u64) -> Option<Range<u64>> {
        self.iter().find(|it| it.start < offset && offset < it.end)
    }

    /// The first offset from this one on that was not jumped over.
    pub fn skip(&self, offset: u64) -> u64 {
        self.iter().fold(offset, |at, jump| if jump.contains(&at) { jump.end } else { at })
    }

    /// The parts of `offsets` that were not jumped over, in order. None is empty.
    pub fn parts(&self, offsets: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let before_jump = move |at: usize| {
            let start = at.checked_sub(1).map_or(0, |previous| self.0[previous].end);
            let end = self.0.get(at).map_or(u64::MAX, |jump| jump.start);
            start.max(offsets.start)..end.min(offsets.end)
        };
        (0..=self.0.len()).map(before_jump).filter(|part| !part.is_empty())
    }

    /// The number of messages that have these offsets.
    pub fn count(&self, offsets: Range<u64>) -> u64 {
        self.parts(offsets).map(|part| part.end - part.start).sum()
    }

    /// The offset of the first of the last `messages` that have these offsets. It is the start of
    /// `offsets` if there are fewer.
    pub fn start_of_last(&self, mut messages: u64, offsets: Range<u64>) -> u64 {
        for part in self.parts(offsets.clone()).rev() {
            match messages.checked_sub(part.end - part.start) {
                Some(left @ 1..) => messages = left,
                _ => return part.end - messages,
            }
        }
        offsets.start
    }
}

impl FromIterator<Range<u64>> for OffsetJumps {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(all: T) -> OffsetJumps {
        let mut jumps = OffsetJumps::default();
        all.into_iter().for_each(|jump| jumps.insert(jump));
        jumps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_and_steps_leave_jumps_out() {
        let jumps = OffsetJumps::from_iter([200..300, 10..100, 100..150, 10..100, 20..30, 7..7]);
        assert_eq!(Vec::from_iter(jumps.iter()), [10..100, 100..150, 200..300]);
        assert_eq!(Vec::from_iter(jumps.parts(5..305)), [5..10, 150..200, 300..305]);
        assert_eq!([0..400, 50..160, 20..120].map(|it| jumps.count(it)), [160, 10, 0]);
        assert_eq!([9, 10, 120, 150].map(|it| jumps.skip(it)), [9, 150, 150, 150]);
        assert_eq!([10, 11, 100].map(|it| jumps.around(it)), [None, Some(10..100), None]);
        let starts = [0, 5, 6, 56, 99].map(|messages| jumps.start_of_last(messages, 3..305));
        assert_eq!(starts, [305, 300, 199, 9, 3]);
    }

    #[test]
    fn a_later_loss_continues_above_an_earlier_one_whatever_the_clock_says() {
        let now_ms = 1_800_000_000_000;
        let first = offset_after_loss(100, now_ms);
        assert_eq!(offset_after_loss(100, now_ms + 1), first + OFFSETS_PER_MS);
        assert_eq!(offset_after_loss(first + 5, now_ms - 1), first + 5 + JUMP_END_MIN);
        assert_eq!([i64::MIN, i64::MAX].map(unused_offset_at), [JUMP_END_MIN, JUMP_END_MAX]);
        // 2051-01-01.
        assert!(unused_offset_at(2_556_144_000_000) < 1 << 53);
    }
}
