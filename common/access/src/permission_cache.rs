//! Caches a user's granted permissions, so that authorizing a repeated request costs one table
//! lookup.
//!
//! Invariants:
//! - the decisions belong to one version of a user's ACL rules, and are dropped with it;
//! - only grants are cached. A denial is evaluated each time, and names its reason;
//! - ids of topics and groups are never reused, so a cached grant stays correct when they are
//!   deleted;
//! - a user has at most `ENTRIES_MAX` entries. Beyond that, some are evaluated again.

use crate::rule::{AclRule, Action};
use ringmq_schema::placement::mix_bits;
use std::cell::RefCell;
use std::net::IpAddr;

/// Initial size of the cache: enough for a user of one topic.
const ENTRIES_MIN: usize = 8;
/// Maximum size of the cache: 32 KiB, for a user of hundreds of topics.
const ENTRIES_MAX: usize = 1024;

/// A topic or group that a request identifies by id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceId {
    /// A topic. 0: all topics.
    Topic(u32),
    /// A group.
    Group(u32),
}

/// Client address and packed permission. All zeros: an empty slot.
type CachedGrant = (u128, u64);

/// A direct-mapped cache of the permissions that one user was granted.
#[derive(Debug, Clone)]
pub struct PermissionCache {
    /// The user has ACL rules that apply only to some source addresses.
    depends_on_address: bool,
    /// Each permission has one slot, chosen by its hash.
    entries: RefCell<Vec<CachedGrant>>,
}

impl PermissionCache {
    /// Creates an empty cache for a user with these ACL rules.
    pub fn new(rules: &[AclRule]) -> PermissionCache {
        let by_address = rules.iter().any(|rule| !rule.sources.is_empty());
        PermissionCache { depends_on_address: by_address, entries: RefCell::default() }
    }

    fn cache_key(&self, action: Action, resource: ResourceId, from: IpAddr) -> CachedGrant {
        let address = match from {
            _ if !self.depends_on_address => 0,
            IpAddr::V4(four) => four.to_ipv6_mapped().to_bits(),
            IpAddr::V6(six) => six.to_bits(),
        };
        let (kind, id) = match resource {
            ResourceId::Topic(id) => (0, id),
            ResourceId::Group(id) => (1, id),
        };
        // An action is never 0, so neither is the entry.
        (address, u64::from(id) | (action as u64) << 32 | kind << 40)
    }

    /// Whether a grant of this action is cached.
    pub fn is_granted(&self, action: Action, resource: ResourceId, from: IpAddr) -> bool {
        let entries = self.entries.borrow();
        let entry = self.cache_key(action, resource, from);
        !entries.is_empty() && entries[slot_index(entry, entries.len())] == entry
    }

    /// Caches that this action is allowed.
    pub fn insert(&self, action: Action, resource: ResourceId, from: IpAddr) {
        let mut entries = self.entries.borrow_mut();
        let entry = self.cache_key(action, resource, from);
        if entries.is_empty() {
            entries.resize(ENTRIES_MIN, (0, 0));
        }
        let at = slot_index(entry, entries.len());
        if entries[at] != (0, 0) && entries[at] != entry && entries.len() < ENTRIES_MAX {
            // Collision: double the cache. The dropped grants are soon cached again.
            let new_len = 2 * entries.len();
            entries.clear();
            entries.resize(new_len, (0, 0));
        }
        let at = slot_index(entry, entries.len());
        entries[at] = entry;
    }
}

/// The slot of a grant. `slots` is a power of two.
fn slot_index((address, permission): CachedGrant, slots: usize) -> usize {
    let address = mix_bits((address >> 64) as u64 ^ address as u64);
    mix_bits(address ^ permission) as usize & (slots - 1)
}

const _: () = assert!(ENTRIES_MIN.is_power_of_two() && ENTRIES_MAX.is_power_of_two());
