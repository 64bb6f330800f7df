//! The growths of a fixed topic: how many queues it had before each, and where these ended.
//!
//! A growth from n queues on each broker gives queue i the *children* i + n, i + 2n and so on. A child gets
//! only message groups of its *parent*. So a replay is in order if a child waits until its parent is
//! consumed up to where it ended then.
//!
//! The wire and the log have the same bytes: for each growth `u32 queues, u32 count`, then `count` ends of
//! `u64`; little endian, the oldest growth first.

use crate::layout::{LayoutError, TopicLayout};
use crate::limits::GROWTH_ENDS_MAX;

/// One growth of a topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicGrowth {
    /// The number of queues before it, on all brokers together.
    queue_count: u32,
    /// Their end offsets, sorted by broker and id. Empty if they are not known.
    ends: Vec<u64>,
}

impl TopicLayout {
    /// The layout after a growth, which it records. `ends` is empty, or has the end offset of each
    /// queue, sorted by broker and id.
    pub fn with_growth(&self, factor: u32, ends: Vec<u64>) -> Result<TopicLayout, LayoutError> {
        let mut growths = self.growths.to_vec();
        growths.push(TopicGrowth { queue_count: self.queue_count(), ends });
        self.with_queues_multiplied(factor)?.with_checked_growths(growths)
    }

    /// The layout with the growths that [`TopicLayout::growths_to_bytes`] wrote.
    pub fn with_growths_from_bytes(self, mut bytes: &[u8]) -> Result<TopicLayout, LayoutError> {
        let mut growths = Vec::new();
        while !bytes.is_empty() {
            growths.push(read_growth(&mut bytes).ok_or(LayoutError::Malformed)?);
        }
        self.with_checked_growths(growths)
    }

    /// Encodes the growths for the wire and the log. `None` if none is recorded.
    pub fn growths_to_bytes(&self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(self.encoded_growths_bytes());
        for growth in self.growths.iter() {
            out.extend_from_slice(&growth.queue_count.to_le_bytes());
            out.extend_from_slice(&(growth.ends.len() as u32).to_le_bytes());
            out.extend(growth.ends.iter().flat_map(|end| end.to_le_bytes()));
        }
        self.has_growths().then_some(out)
    }

    /// Length of [`TopicLayout::growths_to_bytes`].
    pub fn encoded_growths_bytes(&self) -> usize {
        self.growths.iter().map(|growth| 8 + 8 * growth.ends.len()).sum()
    }

    /// Whether a growth is recorded.
    pub fn has_growths(&self) -> bool {
        !self.growths.is_empty()
    }

    /// The product of the factors of all recorded growths.
    pub(crate) fn growth_factor(&self) -> u32 {
        self.growths.first().map_or(1, |first| self.queue_count() / first.queue_count)
    }

    /// Whether a broker had this number of queues before a recorded growth.
    pub fn has_grown_from(&self, queues: u32) -> bool {
        self.growths.iter().any(|growth| {
            let factor = self.queue_count() / growth.queue_count;
            self.brokers().iter().any(|(_, count)| Some(*count) == queues.checked_mul(factor))
        })
    }

    /// Whether the last recorded growth has added this queue.
    pub fn is_from_last_growth(&self, broker: &str, id: u32) -> bool {
        self.growths.last().is_some_and(|last| {
            let count = self.queue_count_on(broker);
            (count / (self.queue_count() / last.queue_count)..count).contains(&id)
        })
    }

    /// The queues with earlier messages of a queue's message groups: for each, its id under the same
    /// broker's name, and the offset at which those messages end.
    pub fn parents_of(&self, broker: &str, id: u32) -> impl Iterator<Item = (u32, u64)> {
        self.ends_before_growths(broker, id).filter(move |(parent, end)| *parent != id && *end > 0)
    }

    /// The offset up to which a queue's children wait for it; 0 if it has none.
    pub fn end_as_parent(&self, broker: &str, id: u32) -> u64 {
        let own = self.ends_before_growths(broker, id).filter(|(parent, _)| *parent == id);
        own.map(|(_, end)| end).max().unwrap_or(0)
    }

    /// For each growth with ends: the id and the end of the queue that had this queue's message groups.
    fn ends_before_growths(&self, broker: &str, id: u32) -> impl Iterator<Item = (u32, u64)> {
        self.growths.iter().filter_map(move |growth| {
            let at = self.brokers().iter().position(|(name, _)| **name == *broker)?;
            let count = growth.ends.len() / self.brokers().len();
            let parent = (id as usize).checked_rem(count)?;
            Some((parent as u32, *growth.ends.get(at * count + parent)?))
        })
    }

    /// The number of queues on all brokers together.
    pub fn queue_count(&self) -> u32 {
        self.brokers().iter().map(|(_, count)| count).sum()
    }

    fn with_checked_growths(mut self, growths: Vec<TopicGrowth>) -> Result<Self, LayoutError> {
        let brokers = self.brokers();
        let mut after = self.queue_count();
        for TopicGrowth { queue_count, ends } in growths.iter().rev() {
            let has_all_ends =
                ends.len() == *queue_count as usize && ends.len().is_multiple_of(brokers.len());
            if *queue_count >= after
                || !after.is_multiple_of(*queue_count)
                || !(ends.is_empty() || has_all_ends)
            {
                return Err(LayoutError::Malformed);
            }
            after = *queue_count;
        }
        let end_count: usize = growths.iter().map(|growth| growth.ends.len()).sum();
        // With unequal counts, message groups also change between queues that existed before.
        if end_count > 0 && brokers.iter().any(|(_, count)| *count != brokers[0].1) {
            return Err(LayoutError::UnequalQueueCounts);
        }
        if end_count > GROWTH_ENDS_MAX {
            return Err(LayoutError::TooManyEnds(end_count));
        }
        self.growths = growths.into();
        Ok(self)
    }
}

fn read_growth(bytes: &mut &[u8]) -> Option<TopicGrowth> {
    let (queue_count, rest) = bytes.split_first_chunk()?;
    let (count, rest) = rest.split_first_chunk()?;
    let (ends, rest) =
        rest.split_at_checked((u32::from_le_bytes(*count) as usize).checked_mul(8)?)?;
    *bytes = rest;
    let ends = ends.as_chunks().0.iter().map(|end| u64::from_le_bytes(*end)).collect();
    Some(TopicGrowth { queue_count: u32::from_le_bytes(*queue_count), ends })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::{interleaved_queues, queue_of_message_group};

    fn layout(a: u32, b: u32) -> TopicLayout {
        TopicLayout::new(vec![("a".into(), a), ("b".into(), b)]).unwrap()
    }

    fn queue_of(layout: &TopicLayout, group: &str) -> (usize, u32) {
        let queues = Vec::from_iter(interleaved_queues(layout.brokers()));
        queues[queue_of_message_group(group, queues.len())]
    }

    #[test]
    fn the_parents_of_a_queue_are_where_its_message_groups_were() {
        let first = layout(3, 3);
        let second = first.with_growth(2, (100..106).collect()).unwrap();
        let third = second.with_growth(3, (200..212).collect()).unwrap();
        for group in (0..500).map(|number| number.to_string()) {
            let (broker, id) = queue_of(&third, &group);
            let earlier = [(&first, 100, 3), (&second, 200, 6)].map(|(layout, base, count)| {
                let (at, parent) = queue_of(layout, &group);
                assert_eq!(at, broker);
                (parent, base + at as u64 * count + u64::from(parent))
            });
            let expected = Vec::from_iter(earlier.into_iter().filter(|(parent, _)| *parent != id));
            assert_eq!(Vec::from_iter(third.parents_of(["a", "b"][broker], id)), expected);
        }
        assert_eq!([0, 5, 6].map(|id| third.end_as_parent("b", id)), [206, 211, 0]);
        assert_eq!([3, 6, 9, 18].map(|it| third.has_grown_from(it)), [true, true, false, false]);
    }

    #[test]
    fn a_layout_with_its_growths_wins_over_one_without() {
        let grown = layout(1, 1).with_growth(2, vec![5, 6]).unwrap();
        assert!(layout(2, 2) < grown && grown < layout(4, 4));
        assert!(grown.has_same_queues(&layout(2, 2)));
    }

    #[test]
    fn ends_need_equal_queue_counts_and_are_limited() {
        assert_eq!(layout(3, 1).with_growth(2, vec![1; 4]), Err(LayoutError::UnequalQueueCounts));
        assert!(layout(3, 1).with_growth(2, Vec::new()).unwrap().has_grown_from(3));
        let half = GROWTH_ENDS_MAX as u32 / 2;
        let full = layout(half, half).with_growth(2, vec![1; GROWTH_ENDS_MAX]).unwrap();
        let more = full.with_growth(2, vec![1; 2 * GROWTH_ENDS_MAX]);
        assert_eq!(more, Err(LayoutError::TooManyEnds(3 * GROWTH_ENDS_MAX)));
        assert!(full.with_growth(2, Vec::new()).is_ok());
    }

    #[test]
    fn corrupt_bytes_are_rejected_or_round_trip() {
        let grown = layout(1, 1).with_growth(2, vec![5, 6]).unwrap();
        let grown = grown.with_growth(2, Vec::new()).unwrap();
        let bytes = grown.growths_to_bytes().unwrap();
        assert_eq!(bytes.len(), grown.encoded_growths_bytes());
        assert_eq!(layout(4, 4).with_growths_from_bytes(&bytes), Ok(grown));
        assert!(layout(4, 4).with_growths_from_bytes(&bytes[1..]).is_err());
        for (at, value) in (0..bytes.len()).flat_map(|at| [0, 1, 3, 8, 255].map(|it| (at, it))) {
            let mut altered = bytes.clone();
            altered[at] = value;
            if let Ok(read) = layout(4, 4).with_growths_from_bytes(&altered) {
                assert!(read.parents_of("b", 3).count() <= 1 && !read.has_grown_from(4));
                assert_eq!(read.growths_to_bytes(), Some(altered));
            }
        }
    }
}
