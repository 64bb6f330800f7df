//! Tracks discovered addresses until look-ups no longer return them.

use std::collections::BTreeMap;

/// Addresses, each with the number of look-ups in a row that it was missing from.
///
/// An address is not dropped at once: some name services return only a part of the addresses each
/// time, and others may still have to learn of the new ones.
#[derive(Debug)]
pub struct MissedLookupsByAddress<T>(BTreeMap<T, u32>);

impl<T> Default for MissedLookupsByAddress<T> {
    fn default() -> MissedLookupsByAddress<T> {
        MissedLookupsByAddress(BTreeMap::new())
    }
}

impl<T: Ord + Clone> MissedLookupsByAddress<T> {
    /// Records the result of a look-up, and returns the new addresses. Only a scheduled look-up
    /// (`is_scheduled`) counts against missing addresses, and an empty one changes nothing.
    pub fn record_lookup(&mut self, found: &[T], is_scheduled: bool) -> Vec<T> {
        if !found.is_empty() {
            self.0.values_mut().for_each(|missing| *missing += u32::from(is_scheduled));
        }
        let is_new = |address: &&T| self.0.insert((*address).clone(), 0).is_none();
        found.iter().filter(is_new).cloned().collect()
    }

    /// Removes and returns the addresses that were missing from at least this many look-ups in a
    /// row.
    pub fn drop_missing(&mut self, min_missed_lookups: u32) -> Vec<T> {
        let dropped = self.0.extract_if(.., |_, missing| *missing >= min_missed_lookups);
        dropped.map(|(address, _)| address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_dropped_after_it_was_missing_for_long() {
        let mut listed = MissedLookupsByAddress::default();
        let mut record = |found: &[u16], is_due| {
            let new = listed.record_lookup(found, is_due);
            (new, listed.drop_missing(3))
        };
        assert_eq!(record(&[1, 2], true), (vec![1, 2], vec![]));
        for _ in 1..3 {
            assert_eq!(record(&[2], true), (vec![], vec![]));
        }
        assert_eq!(record(&[1], true), (vec![], vec![]), "it came back in time");
        for _ in 0..6 {
            assert_eq!(record(&[], true), (vec![], vec![]), "nothing was found");
            assert_eq!(record(&[1], false), (vec![], vec![]), "it was before its time");
        }
        assert_eq!(record(&[1, 3], true), (vec![3], vec![]));
        assert_eq!(record(&[1, 3], true), (vec![], vec![2]));
    }
}
