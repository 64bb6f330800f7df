//! The other brokers of the cluster, and whether this one may have missed a change that they have.
//!
//! A command goes to every broker that a name server lists. So what was read from a peer stays complete
//! while a name server keeps responding: each read grants a lease, which name servers extend.
//!
//! Invariants:
//! - a name server only extends a lease that is valid. After a start, a pause, a partition or the loss of
//!   the last name server, the peers must be read again;
//! - a restarted name server does not know who is offline. So a peer counts until it is retired or
//!   forgotten, or has not been listed for [`UNLISTED_US_MAX`];
//! - brokers tell each other who was removed. That never counts for one that a name server lists.

use crate::seam::CatchUp;
use ringmq_schema::limits::BROKER_NAME_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// Half of the time after which a name server drops a silent broker by default.
const TERM_US: u64 = 5_000_000;
/// Name servers respond to a heartbeat each second.
const SILENT_US: u64 = 2_000_000;
/// As long as name servers remember an offline broker by default.
const UNLISTED_US_MAX: u64 = 24 * 3_600_000_000;
/// Beyond this many peers, only name servers can add one.
const PEERS_MAX: usize = 4096;

/// The brokers that name servers list, each with the instance of its master if that is online.
pub type BrokerListing = BTreeMap<String, Option<u64>>;

/// Whether a broker can have this name. Names are stored one on each line.
pub fn is_peer_name(name: &str) -> bool {
    (1..=BROKER_NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(|it: char| it.is_control() || it.is_whitespace())
}

/// When it ends, µs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Lease(u64);

impl Lease {
    fn is_valid(self, now_us: u64) -> bool {
        now_us < self.0
    }

    fn extend(&mut self, now_us: u64) {
        if self.is_valid(now_us) {
            self.0 = now_us + TERM_US;
        }
    }
}

/// For how long nothing is missing of the functions, and of all definitions.
#[derive(Debug, Clone, Copy, Default)]
struct Leases {
    functions: Lease,
    definitions: Lease,
}

#[derive(Debug, Default)]
struct Peer {
    leases: Leases,
    /// Of its master, while that is online.
    instance: Option<u64>,
    unlisted_since_us: Option<u64>,
    /// It is retired or forgotten, although a name server may still list it.
    is_removed: bool,
}

/// The result of reading a peer to its end.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PeerRead {
    pub(super) lacks_functions: bool,
    pub(super) lacks_definitions: bool,
    /// The peer itself has missed no deploy.
    pub(super) functions_confirmed: bool,
    pub(super) is_retired: bool,
}

/// The other brokers, and which of them this one must catch up with. The default waits for nobody.
#[derive(Debug, Default)]
pub struct Peers {
    all: BTreeMap<String, Peer>,
    /// The names that were retired or forgotten, for brokers that were offline then.
    removed: BTreeSet<String>,
    /// False for a slave, and for a broker without name servers.
    waits: bool,
    is_starting: bool,
    own: Leases,
    version: u64,
    heard_us: Option<u64>,
    /// Reads that began earlier grant nothing.
    doubted_us: u64,
    /// When the broker was last seen to be caught up.
    caught_up_us: u64,
}

impl Peers {
    /// For a broker that starts with these stored names. One that never `waits` only keeps them.
    pub fn new(names: &BTreeSet<String>, waits: bool, now_us: u64) -> Peers {
        let peer = || Peer { unlisted_since_us: Some(now_us), ..Peer::default() };
        Peers {
            all: names.iter().map(|name| (name.clone(), peer())).collect(),
            waits,
            is_starting: waits && !names.is_empty(),
            caught_up_us: now_us,
            ..Peers::default()
        }
    }

    /// The names to store for the next start.
    pub fn names(&self) -> BTreeSet<String> {
        self.members().map(|(name, _)| name.clone()).collect()
    }

    /// The removed names, to store and to tell other brokers.
    pub fn removed(&self) -> &BTreeSet<String> {
        &self.removed
    }

    /// Takes [`Peers::removed`] of another broker, or of this one before its start.
    pub fn learn_removed<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        for name in names {
            if self.all.get(name).is_none_or(|peer| peer.unlisted_since_us.is_some()) {
                self.forget(name);
            }
        }
    }

    /// Takes the list of the name servers.
    pub fn list(&mut self, listing: &BrokerListing, now_us: u64) {
        for (name, instance) in listing {
            let known = self.all.get(name);
            if known.is_none_or(|peer| instance.is_some() && *instance != peer.instance) {
                self.admit(name, now_us);
            }
        }
        self.all.retain(|name, peer| {
            peer.instance = listing.get(name).copied().flatten();
            if listing.contains_key(name) {
                peer.unlisted_since_us = None;
                return true;
            }
            let since_us = *peer.unlisted_since_us.get_or_insert(now_us);
            !peer.is_removed && now_us < since_us + UNLISTED_US_MAX
        });
    }

    /// A broker introduces itself. Returns false if there are too many.
    pub fn add(&mut self, name: &str, now_us: u64) -> bool {
        let fits = self.all.len() < PEERS_MAX || self.all.contains_key(name);
        if fits {
            self.admit(name, now_us);
        }
        fits
    }

    fn admit(&mut self, name: &str, now_us: u64) {
        if self.all.get(name).is_none_or(|peer| peer.is_removed) {
            let peer = Peer { unlisted_since_us: Some(now_us), ..Peer::default() };
            self.all.insert(name.to_owned(), peer);
            self.removed.remove(name);
            // It may have served commands while this broker was offline.
            self.own.definitions = Lease::default();
        }
    }

    /// An operator says that a broker will not return. Returns whether it was a peer.
    pub fn forget(&mut self, name: &str) -> bool {
        if is_peer_name(name) && !self.removed.contains(name) {
            if self.removed.len() == PEERS_MAX {
                self.removed.pop_first();
            }
            self.removed.insert(name.to_owned());
        }
        self.all.get_mut(name).is_some_and(|peer| !std::mem::replace(&mut peer.is_removed, true))
    }

    /// A name server has responded.
    pub fn hear(&mut self, now_us: u64) {
        self.heard_us = Some(now_us);
        for leases in self.leases_mut() {
            leases.functions.extend(now_us);
            leases.definitions.extend(now_us);
        }
    }

    /// The first name server lists the broker. Commands until then did not reach it.
    pub fn registered(&mut self, now_us: u64) {
        self.doubted_us = now_us;
        self.reread();
    }

    /// No name server lists the broker any more.
    pub fn unregistered(&mut self, now_us: u64) {
        self.doubted_us = now_us;
        self.heard_us = None;
        self.leases_mut().for_each(|leases| *leases = Leases::default());
    }

    /// The first exchange has ended, or has taken too long.
    pub fn end_start(&mut self) {
        self.is_starting = false;
    }

    /// What the shards are to know.
    pub fn catch_up(&self, now_us: u64) -> CatchUp {
        let left_us = self.own.definitions.0.saturating_sub(now_us);
        let lease_us = if self.waits { left_us } else { u64::MAX };
        CatchUp { is_starting: self.is_starting, lease_us, version: self.version }
    }

    /// Whether the broker has missed no change of a definition.
    pub fn is_caught_up(&self, now_us: u64) -> bool {
        !self.waits || self.own.definitions.is_valid(now_us)
    }

    /// Whether the broker has missed no deploy of a function.
    pub fn has_all_functions(&self, now_us: u64) -> bool {
        !self.waits || self.own.functions.is_valid(now_us)
    }

    /// The peers that keep the broker from being caught up.
    pub fn awaited(&self, now_us: u64) -> Vec<String> {
        let unread = self.members().filter(|(_, peer)| !peer.leases.definitions.is_valid(now_us));
        unread.filter(|_| !self.is_caught_up(now_us)).map(|(name, _)| name.clone()).collect()
    }

    /// For how long the broker has not been caught up, if it is not.
    pub fn waited_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.caught_up_us)
    }

    pub(super) fn is_heard(&self, now_us: u64) -> bool {
        self.heard_us.is_some_and(|heard_us| now_us < heard_us + SILENT_US)
    }

    /// The peers that can be read, with their instances.
    pub(super) fn online(&self) -> BTreeMap<String, u64> {
        self.all.iter().filter_map(|(name, peer)| Some((name.clone(), peer.instance?))).collect()
    }

    /// No read of the definitions counts any more.
    pub(super) fn reread(&mut self) {
        self.leases_mut().for_each(|leases| leases.definitions = Lease::default());
    }

    pub(super) fn note_read(&mut self, name: &str, read: PeerRead, begun_us: u64, now_us: u64) {
        let lease = self.lease_from(begun_us);
        // Without a name server, brokers that are cut off together would confirm each other.
        if read.functions_confirmed && !read.lacks_functions && self.is_heard(now_us) {
            self.own.functions = self.own.functions.max(lease);
        }
        let Some(peer) = self.all.get_mut(name) else { return };
        if !read.lacks_functions {
            peer.leases.functions = peer.leases.functions.max(lease);
        }
        if !read.lacks_definitions {
            peer.leases.definitions = peer.leases.definitions.max(lease);
        }
        if read.is_retired && !read.lacks_definitions {
            self.forget(name);
        } else {
            peer.is_removed = false;
            self.removed.remove(name);
        }
    }

    /// Grants the lease for functions if those of all peers were read.
    pub(super) fn confirm_functions(&mut self, now_us: u64) {
        let least = self.least_lease(now_us, |leases| leases.functions);
        self.own.functions = self.own.functions.max(least);
    }

    /// The broker is caught up, with this version of its registry, if all peers were read.
    pub(super) fn confirm_definitions(&mut self, version: u64, now_us: u64) {
        let least = self.least_lease(now_us, |leases| leases.definitions);
        if !self.is_caught_up(now_us) {
            self.version = version;
        }
        self.own.definitions = self.own.definitions.max(least);
        if self.is_caught_up(now_us) {
            self.caught_up_us = now_us;
        }
    }

    fn lease_from(&self, begun_us: u64) -> Lease {
        Lease(if begun_us < self.doubted_us { 0 } else { begun_us + TERM_US })
    }

    fn least_lease(&self, now_us: u64, of: fn(&Leases) -> Lease) -> Lease {
        self.members().map(|(_, peer)| of(&peer.leases)).fold(self.lease_from(now_us), Ord::min)
    }

    fn members(&self) -> impl Iterator<Item = (&String, &Peer)> {
        self.all.iter().filter(|(_, peer)| !peer.is_removed)
    }

    fn leases_mut(&mut self) -> impl Iterator<Item = &mut Leases> {
        self.all.values_mut().map(|peer| &mut peer.leases).chain([&mut self.own])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(names: &[&str]) -> Peers {
        Peers::new(&names.iter().map(|name| (*name).to_owned()).collect(), true, 0)
    }

    fn read(peers: &mut Peers, name: &str, begun_us: u64, now_us: u64) {
        let read = PeerRead { functions_confirmed: true, ..PeerRead::default() };
        peers.note_read(name, read, begun_us, now_us);
        peers.confirm_functions(now_us);
        peers.confirm_definitions(0, now_us);
    }

    #[test]
    fn a_name_server_extends_a_lease_and_does_not_revive_it() {
        let mut peers = with(&["b"]);
        peers.hear(0);
        assert!(!peers.is_caught_up(0));
        read(&mut peers, "b", 0, 0);
        peers.hear(TERM_US / 2);
        assert!(peers.is_caught_up(TERM_US) && peers.has_all_functions(TERM_US));
        peers.hear(2 * TERM_US);
        assert!(!peers.is_caught_up(2 * TERM_US) && !peers.has_all_functions(2 * TERM_US));
    }

    #[test]
    fn only_functions_rely_on_one_peer_and_reads_before_the_registration_do_not_count() {
        let mut peers = with(&["b", "c"]);
        peers.registered(10);
        peers.hear(10);
        read(&mut peers, "b", 10, 20);
        read(&mut peers, "c", 9, 20);
        assert!(peers.has_all_functions(20));
        assert_eq!(peers.awaited(20), ["c"]);
        read(&mut peers, "c", 20, 30);
        assert!(peers.is_caught_up(30));
        peers.add("d", 30);
        assert_eq!(peers.awaited(30), ["d"]);
    }

    #[test]
    fn a_peer_counts_until_it_is_forgotten_or_unlisted_for_a_day() {
        let mut peers = with(&["b", "c"]);
        let listing = |instance| BrokerListing::from([("b".to_owned(), instance)]);
        assert!(peers.forget("b") && !peers.forget("b"));
        peers.list(&listing(None), UNLISTED_US_MAX - 1);
        assert_eq!(Vec::from_iter(peers.names()), ["c"]);
        peers.list(&listing(Some(1)), UNLISTED_US_MAX);
        assert_eq!(Vec::from_iter(peers.names()), ["b"]);
    }

    #[test]
    fn removals_count_only_for_unlisted_peers_and_are_limited() {
        let mut peers = with(&["b", "c"]);
        peers.list(&BrokerListing::from([("b".to_owned(), None)]), 0);
        peers.learn_removed(["b", "c", "d", "two words"]);
        assert_eq!(peers.awaited(0), ["b"]);
        peers.add("c", 0);
        assert_eq!(Vec::from_iter(peers.removed().clone()), ["d"]);
        (0..PEERS_MAX).for_each(|number| _ = peers.forget(&number.to_string()));
        assert_eq!(peers.removed().len(), PEERS_MAX);
    }

    #[test]
    fn introductions_are_limited() {
        let mut peers = with(&[]);
        assert!((0..PEERS_MAX).all(|number| peers.add(&number.to_string(), 0)));
        assert!(!peers.add("b", 0) && peers.add("0", 0));
    }
}
