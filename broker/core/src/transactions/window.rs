//! Flow control for check-backs. Their half messages are read from disk, so a shard prepares only a
//! few more than the producers of each group receive.
//!
//! Invariants:
//! - at most [`GROUP_WINDOW`] transactions of a group have a slot. The others wait in the order in
//!   which they became due, at the cost of their ids;
//! - a check-back that no producer has received keeps its slot, and is repeated.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Slots of each producer group. Two responses' worth: one is prepared while the other is sent.
const GROUP_WINDOW: usize = 64;

/// Decides which of the due transactions are checked back or given up next.
#[derive(Debug, Default)]
pub(super) struct CheckBackWindows {
    groups: BTreeMap<Arc<str>, GroupWindow>,
    /// The producer group of each transaction that has a slot.
    slots: BTreeMap<u64, Arc<str>>,
    /// Due transactions that have a slot.
    ready: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct GroupWindow {
    slots_used: usize,
    waiting: VecDeque<u64>,
}

impl CheckBackWindows {
    /// Adds a transaction that has become due.
    pub(super) fn push(&mut self, transaction_id: u64, group: &str) {
        if !self.slots.contains_key(&transaction_id) {
            let known = self.groups.get_key_value(group);
            let group = known.map_or_else(|| Arc::from(group), |(name, _)| Arc::clone(name));
            let window = self.groups.entry(Arc::clone(&group)).or_default();
            if window.slots_used >= GROUP_WINDOW {
                window.waiting.push_back(transaction_id);
                return;
            }
            window.slots_used += 1;
            self.slots.insert(transaction_id, group);
        }
        self.ready.push_back(transaction_id);
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The next transaction whose half message is to be loaded.
    pub(super) fn pop_ready(&mut self) -> Option<u64> {
        self.ready.pop_front()
    }

    /// Passes a transaction's slot, if it has one, to the next transaction of its group.
    pub(super) fn release(&mut self, transaction_id: u64) {
        let Some(group) = self.slots.remove(&transaction_id) else { return };
        let Some(window) = self.groups.get_mut(&group) else { return };
        if let Some(next) = window.waiting.pop_front() {
            self.slots.insert(next, group);
            self.ready.push_back(next);
            return;
        }
        window.slots_used -= 1;
        if window.slots_used == 0 {
            self.groups.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_window_delays_only_its_own_group_and_leaves_nothing_behind() {
        let mut windows = CheckBackWindows::default();
        let full = GROUP_WINDOW as u64;
        (0..full + 2).for_each(|id| windows.push(id, "shop"));
        windows.push(1_000, "bakery");
        assert!(std::iter::from_fn(|| windows.pop_ready()).eq((0..full).chain([1_000])));
        windows.push(7, "shop");
        windows.release(3);
        assert!(std::iter::from_fn(|| windows.pop_ready()).eq([7, full]));
        (0..full + 2).chain([1_000]).for_each(|id| windows.release(id));
        assert!(windows.groups.is_empty() && windows.slots.is_empty());
    }
}
