//! What a user was found to be allowed, so that a request for the same costs one look at a table.
//!
//! Invariants:
//! - the decisions belong to one version of a user's rules, and are dropped with it;
//! - only permissions are kept. A refusal is judged each time, and names its reason;
//! - topics and groups have numbers that are never given twice, so a permission stays right when they
//!   are deleted;
//! - a user takes at most `ENTRIES_MAX` entries. Beyond that, some are judged again.

use crate::rule::{Action, Rule};
use ringmq_schema::placement::mix;
use std::cell::RefCell;
use std::net::IpAddr;

/// Number of entries for a user of one topic.
const ENTRIES_MIN: usize = 8;
/// 32 KiB for a user who uses hundreds of topics.
const ENTRIES_MAX: usize = 1024;

/// Something that requests call by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Numbered {
    /// A topic. 0: all topics.
    Topic(u32),
    /// A group.
    Group(u32),
}

/// Address and permission. All zeros: free.
type Entry = (u128, u64);

/// See the module.
#[derive(Debug, Clone)]
pub struct Decisions {
    /// The user has rules that count only from some addresses.
    by_address: bool,
    /// Each permission has one place, which its hash gives.
    entries: RefCell<Vec<Entry>>,
}

impl Decisions {
    /// For a user with these rules.
    pub fn new(rules: &[Rule]) -> Decisions {
        let by_address = rules.iter().any(|rule| !rule.sources.is_empty());
        Decisions { by_address, entries: RefCell::default() }
    }

    fn entry(&self, action: Action, of: Numbered, from: IpAddr) -> Entry {
        let address = match from {
            _ if !self.by_address => 0,
            IpAddr::V4(four) => four.to_ipv6_mapped().to_bits(),
            IpAddr::V6(six) => six.to_bits(),
        };
        let (kind, id) = match of {
            Numbered::Topic(id) => (0, id),
            Numbered::Group(id) => (1, id),
        };
        // An action is never 0, so neither is the entry.
        (address, u64::from(id) | (action as u64) << 32 | kind << 40)
    }

    /// Whether this is known to be allowed.
    pub fn allow(&self, action: Action, of: Numbered, from: IpAddr) -> bool {
        let entries = self.entries.borrow();
        let entry = self.entry(action, of, from);
        !entries.is_empty() && entries[place(entry, entries.len())] == entry
    }

    /// This was judged, and is allowed.
    pub fn note(&self, action: Action, of: Numbered, from: IpAddr) {
        let mut entries = self.entries.borrow_mut();
        let entry = self.entry(action, of, from);
        if entries.is_empty() {
            entries.resize(ENTRIES_MIN, (0, 0));
        }
        let at = place(entry, entries.len());
        if entries[at] != (0, 0) && entries[at] != entry && entries.len() < ENTRIES_MAX {
            // Two need the same place. What was known is soon known again.
            let more = 2 * entries.len();
            entries.clear();
            entries.resize(more, (0, 0));
        }
        let at = place(entry, entries.len());
        entries[at] = entry;
    }
}

/// `entries` is a power of two.
fn place((address, what): Entry, entries: usize) -> usize {
    let address = mix((address >> 64) as u64 ^ address as u64);
    mix(address ^ what) as usize & (entries - 1)
}

const _: () = assert!(ENTRIES_MIN.is_power_of_two() && ENTRIES_MAX.is_power_of_two());
