//! The order of message groups, for tests whose messages are numbered in the order of their sends.

use std::collections::{BTreeMap, BTreeSet};

/// The messages that were first seen after a later one of their message group, which is their
/// number modulo `message_groups`.
pub fn find_out_of_order(seen: impl IntoIterator<Item = u64>, message_groups: u64) -> Vec<u64> {
    let mut earlier = BTreeSet::new();
    let mut highest_by_group = BTreeMap::new();
    let is_late = |number: &u64| {
        let highest = highest_by_group.entry(number % message_groups).or_insert(*number);
        *highest = (*highest).max(*number);
        earlier.insert(*number) && *number < *highest
    };
    seen.into_iter().filter(is_late).collect()
}
