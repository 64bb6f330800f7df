//! Addresses that a look-up found, until it no longer finds them.

use std::collections::BTreeMap;

/// Addresses, each with the number of look-ups in a row that it was missing from.
///
/// An address is not dropped at once: some name services return only a part of the addresses each
/// time, and others may still have to learn of the new ones.
#[derive(Debug)]
pub struct Listed<T>(BTreeMap<T, u32>);

impl<T> Default for Listed<T> {
    fn default() -> Listed<T> {
        Listed(BTreeMap::new())
    }
}

impl<T: Ord + Clone> Listed<T> {
    /// Takes the result of a look-up. Returns the new addresses. Only a look-up that was `due`
    /// counts against those that it lacks, and an empty one changes nothing.
    pub fn take(&mut self, found: &[T], is_due: bool) -> Vec<T> {
        if !found.is_empty() {
            self.0.values_mut().for_each(|missing| *missing += u32::from(is_due));
        }
        let is_new = |address: &&T| self.0.insert((*address).clone(), 0).is_none();
        found.iter().filter(is_new).cloned().collect()
    }

    /// Removes and returns the addresses that were missing from at least this many look-ups in a
    /// row.
    pub fn drop_missing(&mut self, look_ups: u32) -> Vec<T> {
        let dropped = self.0.extract_if(.., |_, missing| *missing >= look_ups);
        dropped.map(|(address, _)| address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_dropped_after_it_was_missing_for_long() {
        let mut listed = Listed::default();
        let mut take = |found: &[u16], is_due| {
            let new = listed.take(found, is_due);
            (new, listed.drop_missing(3))
        };
        assert_eq!(take(&[1, 2], true), (vec![1, 2], vec![]));
        for _ in 1..3 {
            assert_eq!(take(&[2], true), (vec![], vec![]));
        }
        assert_eq!(take(&[1], true), (vec![], vec![]), "it came back in time");
        for _ in 0..6 {
            assert_eq!(take(&[], true), (vec![], vec![]), "nothing was found");
            assert_eq!(take(&[1], false), (vec![], vec![]), "it was before its time");
        }
        assert_eq!(take(&[1, 3], true), (vec![3], vec![]));
        assert_eq!(take(&[1, 3], true), (vec![], vec![2]));
    }
}
