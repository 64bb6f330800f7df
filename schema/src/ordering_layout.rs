//! The brokers that have left an ordering layout: the queues over which a topic's message groups are hashed.
//!
//! A broker that is forgotten or retired is *vacated*. It keeps its entry, so that the message groups of
//! the other brokers hash as before, and gets a second one, `NAME vacated`, which no broker can be called.
//! The number in that entry counts changes, and is odd while the broker is vacated.
//!
//! Invariant: each change makes the layout greater, so all brokers adopt it. A vacated broker that returns
//! therefore gets no message group back, whose new messages could overtake the ones stored meanwhile.

use crate::layout::{LayoutError, TopicLayout};
use std::collections::BTreeMap;
use std::sync::Arc;

const VACATED_SUFFIX: &str = " vacated";

impl TopicLayout {
    /// The brokers over whose queues message groups are hashed, including vacated ones.
    pub fn hashed_brokers(&self) -> impl Iterator<Item = &(Arc<str>, u32)> {
        self.brokers().iter().filter(|(name, _)| !name.ends_with(VACATED_SUFFIX))
    }

    /// The brokers that have message groups.
    pub fn occupied_brokers(&self) -> impl Iterator<Item = &(Arc<str>, u32)> {
        self.hashed_brokers().filter(|(name, _)| !self.is_vacated(name))
    }

    /// Whether the message groups of this broker have gone to the others.
    pub fn is_vacated(&self, broker: &str) -> bool {
        self.queue_count_on(&vacancy_entry(broker)) % 2 == 1
    }

    /// This ordering layout, multiplied by the growths of the topic's fixed layout. Each message group
    /// then goes to a [child](crate::growth) of its queue, whichever other brokers `fixed` has. `None` if it
    /// would not, because the queue counts differ.
    pub fn grown_with(&self, fixed: &TopicLayout) -> Option<TopicLayout> {
        let before = self.hashed_brokers().next()?.1;
        let after = before.checked_mul(fixed.growth_factor())?;
        if self.hashed_brokers().any(|(_, count)| *count != before)
            || self.occupied_brokers().any(|(name, _)| fixed.queue_count_on(name) != after)
        {
            return None;
        }
        let entries = self.brokers().iter().map(|(name, count)| {
            (Arc::clone(name), if name.ends_with(VACATED_SUFFIX) { *count } else { after })
        });
        TopicLayout::new(entries.collect()).ok()
    }

    /// The layout in which an occupied broker is vacated. If it was the last one, all message groups move
    /// anyway, and `successors` get them.
    pub fn with_vacated(
        &self,
        broker: &str,
        successors: &[(Arc<str>, u32)],
    ) -> Result<TopicLayout, LayoutError> {
        let mut entries: BTreeMap<Arc<str>, u32> = self.brokers().iter().cloned().collect();
        *entries.entry(vacancy_entry(broker).into()).or_default() += 1;
        if self.occupied_brokers().all(|(name, _)| **name == *broker) {
            for (name, queues) in successors {
                entries.entry(Arc::clone(name)).or_insert(*queues);
                if self.is_vacated(name) {
                    *entries.entry(vacancy_entry(name).into()).or_default() += 1;
                }
            }
        }
        TopicLayout::new(entries.into_iter().collect())
    }
}

fn vacancy_entry(broker: &str) -> String {
    format!("{broker}{VACATED_SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_get_message_groups_only_from_the_last_broker_and_each_change_wins() {
        let brokers = |names: &[&str]| -> Vec<(Arc<str>, u32)> {
            names.iter().map(|name| (Arc::from(*name), 4)).collect()
        };
        let mut layout = TopicLayout::new(brokers(&["a", "b"])).unwrap();
        for (vacated, successor, occupied) in [("a", "c", "b"), ("b", "c", "c"), ("c", "a", "a")] {
            let next = layout.with_vacated(vacated, &brokers(&[successor])).unwrap();
            assert!(next > layout, "{next} after {layout}");
            assert_eq!(Vec::from_iter(next.occupied_brokers().cloned()), brokers(&[occupied]));
            layout = TopicLayout::from_bytes(&next.to_bytes()).unwrap();
        }
    }
}
