//! The ordering layout of a topic: the queues over which its message groups are hashed.
//!
//! A broker that is forgotten or retired is *vacated*. It keeps its queues in the layout, so that the message
//! groups of the other brokers hash as before.
//!
//! The wire and the log have the same bytes: `u16 brokers`, for each of them `u32 vacancy changes`, and then
//! a [layout](crate::layout) with these brokers; little endian.
//!
//! Invariant: each change makes the layout greater, so all brokers adopt it. A vacated broker that returns
//! therefore gets no message group back, whose new messages could overtake the ones stored meanwhile.

use crate::layout::{LayoutError, TopicLayout};
use crate::limits::LAYOUT_BYTES_MAX;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The brokers over whose queues the message groups of a topic are hashed, and which of them are vacated.
///
/// Of two, the one with the greater [`TopicLayout`] wins, and then the one whose vacancy changes sort last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderingLayout {
    queues: TopicLayout,
    /// For each broker, how often it was vacated or occupied again. It is vacated while that is odd.
    vacancy_changes: Arc<[u32]>,
}

impl OrderingLayout {
    /// An ordering layout with these queues, in which no broker is vacated.
    pub fn new(queues: TopicLayout) -> Result<OrderingLayout, LayoutError> {
        let vacancy_changes = vec![0; queues.brokers().len()].into();
        OrderingLayout { queues, vacancy_changes }.checked()
    }

    fn checked(self) -> Result<OrderingLayout, LayoutError> {
        match self.encoded_bytes() {
            _ if self.vacancy_changes.len() != self.brokers().len() => Err(LayoutError::Malformed),
            bytes if bytes > LAYOUT_BYTES_MAX => Err(LayoutError::TooLong(bytes)),
            _ => Ok(self),
        }
    }

    /// Reads what [`OrderingLayout::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<OrderingLayout, LayoutError> {
        let (count, rest) = bytes.split_first_chunk::<2>().ok_or(LayoutError::Malformed)?;
        let length = usize::from(u16::from_le_bytes(*count)) * size_of::<u32>();
        let (changes, queues) = rest.split_at_checked(length).ok_or(LayoutError::Malformed)?;
        let changes = changes.as_chunks::<4>().0.iter().map(|it| u32::from_le_bytes(*it));
        let queues = TopicLayout::from_bytes(queues)?;
        OrderingLayout { queues, vacancy_changes: changes.collect() }.checked()
    }

    /// Encodes it for the wire and the log.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = (self.vacancy_changes.len() as u16).to_le_bytes().to_vec();
        out.extend(self.vacancy_changes.iter().flat_map(|changes| changes.to_le_bytes()));
        out.extend(self.queues.to_bytes());
        out
    }

    /// Length of [`OrderingLayout::to_bytes`].
    pub fn encoded_bytes(&self) -> usize {
        size_of::<u16>() + size_of_val(&*self.vacancy_changes) + self.queues.encoded_bytes()
    }

    /// The brokers, including vacated ones, sorted by name, each with its number of queues.
    pub fn brokers(&self) -> &[(Arc<str>, u32)] {
        self.queues.brokers()
    }

    /// Number of queues on a broker, also on a vacated one; 0 outside the layout.
    pub fn queue_count_on(&self, broker: &str) -> u32 {
        self.queues.queue_count_on(broker)
    }

    /// The brokers that have message groups.
    pub fn occupied_brokers(&self) -> impl Iterator<Item = &(Arc<str>, u32)> {
        let all = self.brokers().iter().zip(self.vacancy_changes.iter());
        all.filter(|(_, changes)| changes.is_multiple_of(2)).map(|(broker, _)| broker)
    }

    /// Whether the message groups of this broker have gone to the others.
    pub fn is_vacated(&self, broker: &str) -> bool {
        let at = self.brokers().binary_search_by(|(name, _)| (**name).cmp(broker));
        at.is_ok_and(|at| self.vacancy_changes[at] % 2 == 1)
    }

    /// This ordering layout, multiplied by the growths of the topic's fixed layout. Each message group
    /// then goes to a [child](crate::growth) of its queue, whichever other brokers `fixed` has. `None` if it
    /// would not, because the queue counts differ.
    pub fn grown_with(&self, fixed: &TopicLayout) -> Option<OrderingLayout> {
        let before = self.brokers().first()?.1;
        let after = before.checked_mul(fixed.growth_factor())?;
        if self.brokers().iter().any(|(_, count)| *count != before)
            || self.occupied_brokers().any(|(name, _)| fixed.queue_count_on(name) != after)
        {
            return None;
        }
        let queues = self.queues.with_queues_multiplied(fixed.growth_factor()).ok()?;
        Some(OrderingLayout { queues, ..self.clone() })
    }

    /// The layout in which an occupied broker is vacated. If it was the last one, all message groups move
    /// anyway, and `successors` get them.
    pub fn with_vacated(
        &self,
        broker: &str,
        successors: &[(Arc<str>, u32)],
    ) -> Result<OrderingLayout, LayoutError> {
        let mut all = BTreeMap::new();
        for ((name, queues), changes) in self.brokers().iter().zip(self.vacancy_changes.iter()) {
            let changes = changes.saturating_add(u32::from(**name == *broker));
            all.insert(Arc::clone(name), (*queues, changes));
        }
        if self.occupied_brokers().all(|(name, _)| **name == *broker) {
            for (name, queues) in successors {
                let (_, changes) = all.entry(Arc::clone(name)).or_insert((*queues, 0));
                *changes = changes.saturating_add(u32::from(self.is_vacated(name)));
            }
        }
        let vacancy_changes = all.values().map(|(_, changes)| *changes).collect();
        let brokers = all.into_iter().map(|(name, (queues, _))| (name, queues));
        OrderingLayout { queues: TopicLayout::new(brokers.collect())?, vacancy_changes }.checked()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brokers(names: &[&str]) -> Vec<(Arc<str>, u32)> {
        names.iter().map(|name| (Arc::from(*name), 4)).collect()
    }

    fn layout_of(names: &[&str]) -> Result<OrderingLayout, LayoutError> {
        OrderingLayout::new(TopicLayout::new(brokers(names))?)
    }

    #[test]
    fn successors_get_message_groups_only_from_the_last_broker_and_each_change_wins() {
        let mut layout = layout_of(&["a", "b"]).unwrap();
        for (vacated, successor, occupied) in [("a", "c", "b"), ("b", "c", "c"), ("c", "a", "a")] {
            let next = layout.with_vacated(vacated, &brokers(&[successor])).unwrap();
            assert!(next > layout, "{next:?} after {layout:?}");
            assert!(next.is_vacated(vacated) && !next.is_vacated(occupied));
            assert_eq!(Vec::from_iter(next.occupied_brokers().cloned()), brokers(&[occupied]));
            layout = OrderingLayout::from_bytes(&next.to_bytes()).unwrap();
            assert_eq!(layout, next);
        }
    }

    #[test]
    fn a_layout_that_is_cut_or_too_long_is_rejected() {
        let layout = layout_of(&["a", "b"]).unwrap();
        let bytes = layout.to_bytes();
        assert_eq!(bytes.len(), layout.encoded_bytes());
        assert!((0..bytes.len()).all(|end| OrderingLayout::from_bytes(&bytes[..end]).is_err()));
        let longest = LAYOUT_BYTES_MAX - layout_of(&["a"]).unwrap().encoded_bytes() + 1;
        assert!(layout_of(&[&"a".repeat(longest)]).is_ok());
        let too_long = layout_of(&[&"a".repeat(longest + 1)]);
        assert_eq!(too_long, Err(LayoutError::TooLong(LAYOUT_BYTES_MAX + 1)));
    }
}
