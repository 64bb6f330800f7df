//! The other brokers of the cluster, and whether this one may have missed a change that they have.
//!
//! A command goes to every broker that a name server lists. So what was read from a peer stays complete
//! while a name server keeps responding: each read grants a lease, which name servers extend.
//!
//! Invariants:
//! - a name server only extends a lease that is valid. After a start, a pause, a partition or the loss of
//!   the last name server, the peers must be read again;
//! - a name server may have lost its list of brokers. So a peer counts until it is retired or forgotten;
//! - brokers tell each other who was removed. That is ignored for one that a name server lists.

use crate::interface::MetadataSyncStatus;
use ringmq_schema::limits::BROKER_NAME_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// Half of the time after which a name server drops a silent broker by default.
const LEASE_TERM_US: u64 = 5_000_000;
/// Name servers respond to a heartbeat each second.
const NAMESRV_SILENCE_US: u64 = 2_000_000;
/// Beyond this many peers, only name servers can add one.
const PEERS_MAX: usize = 4096;

/// The brokers that name servers list, each with the instance of its master if that is online.
pub type MasterIncarnationByBroker = BTreeMap<String, Option<u64>>;

/// Whether a broker can have this name. Names are stored one on each line.
pub fn is_valid_broker_name(name: &str) -> bool {
    (1..=BROKER_NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|it: char| it.is_control() || it.is_whitespace())
}

/// The time until which metadata that was read from peers counts as current, µs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct MetadataFreshUntilUs(u64);

impl MetadataFreshUntilUs {
    fn is_valid(self, now_us: u64) -> bool {
        now_us < self.0
    }

    fn extend(&mut self, now_us: u64) {
        if self.is_valid(now_us) {
            self.0 = now_us + LEASE_TERM_US;
        }
    }
}

/// Until when the functions, and all definitions, count as current.
#[derive(Debug, Clone, Copy, Default)]
struct MetadataFreshness {
    functions: MetadataFreshUntilUs,
    definitions: MetadataFreshUntilUs,
}

#[derive(Debug, Default)]
struct PeerBroker {
    leases: MetadataFreshness,
    /// The instance id of the peer's master, while that is online.
    online_incarnation: Option<u64>,
    is_listed: bool,
    /// It is retired or forgotten, although a name server may still list it.
    is_removed: bool,
}

/// The result of reading all definitions of a peer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PeerReadOutcome {
    pub(super) has_unmerged_functions: bool,
    pub(super) has_unmerged_definitions: bool,
    /// The peer itself has missed no deploy.
    pub(super) functions_confirmed: bool,
    pub(super) is_retired: bool,
}

/// The other brokers, and which of them this one must catch up with. The default waits for nobody.
#[derive(Debug, Default)]
pub struct PeerBrokers {
    all: BTreeMap<String, PeerBroker>,
    /// The names that were retired or forgotten, for brokers that were offline then.
    removed: BTreeSet<String>,
    /// False for a slave, and for a broker without name servers.
    must_sync: bool,
    is_starting: bool,
    own: MetadataFreshness,
    version: u64,
    namesrv_seen_us: Option<u64>,
    /// Reads that began before this time grant no lease.
    invalidated_us: u64,
    /// When the broker was last seen to be caught up.
    caught_up_us: u64,
}

impl PeerBrokers {
    /// Starts with the stored peer names. Without `must_sync`, the broker only keeps them.
    pub fn new(names: &BTreeSet<String>, must_sync: bool, now_us: u64) -> PeerBrokers {
        PeerBrokers {
            all: names.iter().map(|name| (name.clone(), PeerBroker::default())).collect(),
            must_sync,
            is_starting: must_sync,
            caught_up_us: now_us,
            ..PeerBrokers::default()
        }
    }

    /// The names to store for the next start.
    pub fn names(&self) -> BTreeSet<String> {
        self.members().map(|(name, _)| name.clone()).collect()
    }

    /// Whether the broker is a peer that is neither retired nor forgotten.
    pub fn is_member(&self, name: &str) -> bool {
        self.all.get(name).is_some_and(|peer| !peer.is_removed)
    }

    /// The removed names, to store and to tell other brokers.
    pub fn removed(&self) -> &BTreeSet<String> {
        &self.removed
    }

    /// Merges [`PeerBrokers::removed`] of another broker, or of this one before its start.
    pub fn merge_removed<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        for name in names {
            if self.all.get(name).is_none_or(|peer| !peer.is_listed) {
                self.forget(name);
            }
        }
    }

    /// Updates the peers from the name servers' list of brokers.
    pub fn apply_listing(&mut self, listing: &MasterIncarnationByBroker) {
        for (name, instance) in listing {
            let known = self.all.get(name);
            if known.is_none_or(|peer| instance.is_some() && *instance != peer.online_incarnation) {
                self.admit(name);
            }
        }
        self.all.retain(|name, peer| {
            peer.online_incarnation = listing.get(name).copied().flatten();
            peer.is_listed = listing.contains_key(name);
            peer.is_listed || !peer.is_removed
        });
    }

    /// Adds a broker that introduced itself. Returns false if there are too many.
    pub fn try_add_peer(&mut self, name: &str) -> bool {
        let fits = self.all.len() < PEERS_MAX || self.all.contains_key(name);
        if fits {
            self.admit(name);
        }
        fits
    }

    fn admit(&mut self, name: &str) {
        if self.all.get(name).is_none_or(|peer| peer.is_removed) {
            self.all.insert(name.to_owned(), PeerBroker::default());
            self.removed.remove(name);
            // It may have served commands while this broker was offline.
            self.own.definitions = MetadataFreshUntilUs::default();
        }
    }

    /// Removes a broker that will not return. Returns whether it was a peer.
    pub fn forget(&mut self, name: &str) -> bool {
        if is_valid_broker_name(name) && !self.removed.contains(name) {
            if self.removed.len() == PEERS_MAX {
                self.removed.pop_first();
            }
            self.removed.insert(name.to_owned());
        }
        self.all.get_mut(name).is_some_and(|peer| !std::mem::replace(&mut peer.is_removed, true))
    }

    /// Extends the valid leases, because a name server has responded.
    pub fn on_namesrv_response(&mut self, now_us: u64) {
        self.namesrv_seen_us = Some(now_us);
        for leases in self.leases_mut() {
            leases.functions.extend(now_us);
            leases.definitions.extend(now_us);
        }
    }

    /// Called when the first name server lists the broker. Earlier commands did not reach it, so
    /// all peers are read again.
    pub fn on_registered(&mut self, now_us: u64) {
        self.invalidated_us = now_us;
        self.invalidate_definitions();
    }

    /// Revokes all leases, because no name server lists the broker any more.
    pub fn on_unregistered(&mut self, now_us: u64) {
        self.invalidated_us = now_us;
        self.namesrv_seen_us = None;
        self.leases_mut().for_each(|leases| *leases = MetadataFreshness::default());
    }

    /// Ends the startup phase: the first sync has finished or timed out.
    pub fn finish_startup(&mut self) {
        self.is_starting = false;
    }

    /// The catch-up state to send to the shards.
    pub fn catch_up_status(&self, now_us: u64) -> MetadataSyncStatus {
        let left_us = self.own.definitions.0.saturating_sub(now_us);
        let lease_us = if self.must_sync { left_us } else { u64::MAX };
        MetadataSyncStatus {
            is_starting: self.is_starting,
            caught_up_for_us: lease_us,
            registry_version: self.version,
        }
    }

    /// Whether the broker has missed no change of a definition.
    pub fn is_caught_up(&self, now_us: u64) -> bool {
        !self.must_sync || self.own.definitions.is_valid(now_us)
    }

    /// Whether the broker has missed no deploy of a function.
    pub fn has_all_functions(&self, now_us: u64) -> bool {
        !self.must_sync || self.own.functions.is_valid(now_us)
    }

    /// The peers that keep the broker from being caught up.
    pub fn unsynced_peers(&self, now_us: u64) -> Vec<String> {
        let unread = self.members().filter(|(_, peer)| !peer.leases.definitions.is_valid(now_us));
        unread.filter(|_| !self.is_caught_up(now_us)).map(|(name, _)| name.clone()).collect()
    }

    /// For how long the broker has not been caught up, if it is not.
    pub fn us_since_caught_up(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.caught_up_us)
    }

    pub(super) fn has_namesrv_contact(&self, now_us: u64) -> bool {
        self.namesrv_seen_us.is_some_and(|heard_us| now_us < heard_us + NAMESRV_SILENCE_US)
    }

    /// The peers that can be read, with their instances.
    pub(super) fn online_incarnations(&self) -> BTreeMap<String, u64> {
        self.all
            .iter()
            .filter_map(|(name, peer)| Some((name.clone(), peer.online_incarnation?)))
            .collect()
    }

    /// Revokes the leases for definitions, so that all peers are read again.
    pub(super) fn invalidate_definitions(&mut self) {
        self.leases_mut().for_each(|leases| leases.definitions = MetadataFreshUntilUs::default());
    }

    pub(super) fn record_read(
        &mut self,
        name: &str,
        read: PeerReadOutcome,
        begun_us: u64,
        now_us: u64,
    ) {
        let lease = self.lease_from(begun_us);
        // Without a name server, brokers that are cut off together would confirm each other.
        if read.functions_confirmed
            && !read.has_unmerged_functions
            && self.has_namesrv_contact(now_us)
        {
            self.own.functions = self.own.functions.max(lease);
        }
        let Some(peer) = self.all.get_mut(name) else { return };
        if !read.has_unmerged_functions {
            peer.leases.functions = peer.leases.functions.max(lease);
        }
        if !read.has_unmerged_definitions {
            peer.leases.definitions = peer.leases.definitions.max(lease);
        }
        if read.is_retired && !read.has_unmerged_definitions {
            self.forget(name);
        } else {
            peer.is_removed = false;
            self.removed.remove(name);
        }
    }

    /// Grants the lease for functions if those of all peers were read.
    pub(super) fn renew_functions_lease(&mut self, now_us: u64) {
        let earliest = self.earliest_lease(now_us, |leases| leases.functions);
        self.own.functions = self.own.functions.max(earliest);
    }

    /// Marks the broker as caught up, with this version of its registry, if all peers were read.
    pub(super) fn renew_definitions_lease(&mut self, version: u64, now_us: u64) {
        let earliest = self.earliest_lease(now_us, |leases| leases.definitions);
        if !self.is_caught_up(now_us) {
            // This lease lets retention delete messages.
            assert!(
                !earliest.is_valid(now_us) || self.unsynced_peers(now_us).is_empty(),
                "a broker catches up only when it has read all its peers"
            );
            self.version = version;
        }
        self.own.definitions = self.own.definitions.max(earliest);
        if self.is_caught_up(now_us) {
            self.caught_up_us = now_us;
        }
    }

    fn lease_from(&self, begun_us: u64) -> MetadataFreshUntilUs {
        MetadataFreshUntilUs(if begun_us < self.invalidated_us {
            0
        } else {
            begun_us + LEASE_TERM_US
        })
    }

    fn earliest_lease(
        &self,
        now_us: u64,
        select: fn(&MetadataFreshness) -> MetadataFreshUntilUs,
    ) -> MetadataFreshUntilUs {
        self.members().map(|(_, peer)| select(&peer.leases)).fold(self.lease_from(now_us), Ord::min)
    }

    fn members(&self) -> impl Iterator<Item = (&String, &PeerBroker)> {
        self.all.iter().filter(|(_, peer)| !peer.is_removed)
    }

    fn leases_mut(&mut self) -> impl Iterator<Item = &mut MetadataFreshness> {
        self.all.values_mut().map(|peer| &mut peer.leases).chain([&mut self.own])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers_named(names: &[&str]) -> PeerBrokers {
        PeerBrokers::new(&names.iter().map(|name| (*name).to_owned()).collect(), true, 0)
    }

    fn complete_read(peers: &mut PeerBrokers, name: &str, begun_us: u64, now_us: u64) {
        let read = PeerReadOutcome { functions_confirmed: true, ..PeerReadOutcome::default() };
        peers.record_read(name, read, begun_us, now_us);
        peers.renew_functions_lease(now_us);
        peers.renew_definitions_lease(0, now_us);
    }

    #[test]
    fn a_name_server_extends_a_lease_and_does_not_revive_it() {
        let mut peers = peers_named(&["b"]);
        peers.on_namesrv_response(0);
        assert!(!peers.is_caught_up(0));
        complete_read(&mut peers, "b", 0, 0);
        peers.on_namesrv_response(LEASE_TERM_US / 2);
        assert!(peers.is_caught_up(LEASE_TERM_US) && peers.has_all_functions(LEASE_TERM_US));
        peers.on_namesrv_response(2 * LEASE_TERM_US);
        assert!(
            !peers.is_caught_up(2 * LEASE_TERM_US) && !peers.has_all_functions(2 * LEASE_TERM_US)
        );
    }

    #[test]
    fn only_functions_rely_on_one_peer_and_reads_before_the_registration_do_not_count() {
        let mut peers = peers_named(&["b", "c"]);
        peers.on_registered(10);
        peers.on_namesrv_response(10);
        complete_read(&mut peers, "b", 10, 20);
        complete_read(&mut peers, "c", 9, 20);
        assert!(peers.has_all_functions(20));
        assert_eq!(peers.unsynced_peers(20), ["c"]);
        complete_read(&mut peers, "c", 20, 30);
        assert!(peers.is_caught_up(30));
        peers.try_add_peer("d");
        assert_eq!(peers.unsynced_peers(30), ["d"]);
    }

    #[test]
    fn a_peer_counts_until_it_is_forgotten_although_no_name_server_lists_it() {
        let mut peers = peers_named(&["b", "c"]);
        let listing = |instance| MasterIncarnationByBroker::from([("b".to_owned(), instance)]);
        assert!(peers.forget("b") && !peers.forget("b"));
        peers.apply_listing(&listing(None));
        assert_eq!(Vec::from_iter(peers.names()), ["c"]);
        peers.apply_listing(&listing(Some(1)));
        assert_eq!(Vec::from_iter(peers.names()), ["b", "c"]);
    }

    #[test]
    fn removals_count_only_for_unlisted_peers_and_are_limited() {
        let mut peers = peers_named(&["b", "c"]);
        peers.apply_listing(&MasterIncarnationByBroker::from([("b".to_owned(), None)]));
        peers.merge_removed(["b", "c", "d", "two words"]);
        assert_eq!(peers.unsynced_peers(0), ["b"]);
        peers.try_add_peer("c");
        assert_eq!(Vec::from_iter(peers.removed().clone()), ["d"]);
        (0..PEERS_MAX).for_each(|number| _ = peers.forget(&number.to_string()));
        assert_eq!(peers.removed().len(), PEERS_MAX);
    }

    #[test]
    fn introductions_are_limited() {
        let mut peers = peers_named(&[]);
        assert!((0..PEERS_MAX).all(|number| peers.try_add_peer(&number.to_string())));
        assert!(!peers.try_add_peer("b") && peers.try_add_peer("0"));
    }
}
