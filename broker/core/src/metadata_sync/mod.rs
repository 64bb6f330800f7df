//! Reads the definitions of the other brokers, and submits them to this broker's home shard, which
//! merges them (`topics/definitions.rs`).
//!
//! Invariants:
//! - a master is *caught up* when it has read all its [`PeerBrokers`]. One that is caught up itself
//!   does not suffice, because no broker relays a topic that it does not have. Only functions are
//!   on every broker;
//! - if that changed anything, it first reads them all once more from the beginning: it may have skipped
//!   the settings of a topic that it did not have yet;
//! - a peer that does not respond delays a round by the time of one request;
//! - a round can be cancelled at any point.

mod peers;

pub use peers::{MasterIncarnationByBroker, PeerBrokers, is_valid_broker_name};

use crate::moves::MoverTransport;
use peers::PeerReadOutcome;
use ringmq_access::handshake::error_message;
use ringmq_schema::admin::{
    AddPeerAnswer, AddPeerAnswerArgs, Definitions, PeerName, PeerNameArgs, QueryDefinitions,
    QueryDefinitionsArgs, TakeDefinitionsAnswer,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::ops::DerefMut;

/// Longest wait for a response.
const REQUEST_TIMEOUT_MS: u64 = 2_000;
/// Definitions that depend on a change which is still being written are resubmitted after this
/// time.
const MERGE_BACKOFF_MS: u64 = 10;
/// Maximum number of attempts to merge one page. The rest waits for [`RETRY_US`].
const MERGE_ATTEMPTS_MAX: usize = 100;
/// A peer with definitions that could not be merged is read from the beginning after this time.
const RETRY_US: u64 = 10_000_000;

/// The network and the clock of a [`MetadataSync`], and the state that it shares with its runtime.
pub trait MetadataSyncRuntime: MoverTransport {
    /// Locks the peers. The lock is never held across a wait.
    fn peers(&self) -> impl DerefMut<Target = PeerBrokers>;

    /// The data directory that the peers are to store under this broker's name; 0: none.
    fn data_dir_id(&self) -> u64 {
        0
    }

    /// Makes the peer store an ordering layout for the topics of this page that have none, and that this
    /// broker is about to adopt. Returns whether it stored any.
    fn pin_ordering_layouts(
        &self,
        _peer: &str,
        _page: Definitions<'_>,
    ) -> impl Future<Output = Result<bool, String>> {
        std::future::ready(Ok(false))
    }
}

/// The frame that responds to `AddPeer`.
pub fn add_peer_response(peers: &PeerBrokers, correlation: u64) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new().response(&mut frame, Opcode::AddPeer.code(), correlation, 0, |fbb| {
        let names: Vec<_> = peers.removed().iter().map(|name| fbb.create_string(name)).collect();
        let removed = Some(fbb.create_vector(&names));
        AddPeerAnswer::create(fbb, &AddPeerAnswerArgs { removed })
    });
    frame
}

/// How far the definitions of one incarnation of a peer have been read.
#[derive(Debug, Clone, Copy, Default)]
struct PeerSyncCursor {
    incarnation: u64,
    is_introduced: bool,
    read_up_to_version: u64,
    retry_us: Option<u64>,
    read: PeerReadOutcome,
}

impl PeerSyncCursor {
    fn rewind(&mut self) {
        let PeerSyncCursor { incarnation: instance, is_introduced, .. } = *self;
        *self =
            PeerSyncCursor { incarnation: instance, is_introduced, ..PeerSyncCursor::default() };
    }
}

/// Which of a peer's definitions the home shard has not merged.
#[derive(Debug, Default)]
pub struct UnmergedDefinitions {
    /// Some definitions that this broker needs remain unmerged.
    pub has_unmerged_definitions: bool,
    has_unmerged_functions: bool,
    declined: bool,
}

/// Polls each peer for the definitions that changed since its last response.
#[derive(Debug)]
pub struct MetadataSync<L> {
    broker: String,
    link: L,
    cursors: BTreeMap<String, PeerSyncCursor>,
    /// The peer that was last polled in round-robin order.
    last_peer: String,
    /// A merge has changed something since the broker was last caught up.
    has_changed: bool,
    /// Version of the registry after the last merge.
    version: u64,
}

impl<L: MetadataSyncRuntime> MetadataSync<L> {
    /// Creates the sync for the master with this broker name.
    pub fn new(broker: &str, link: L) -> MetadataSync<L> {
        MetadataSync {
            broker: broker.to_owned(),
            link,
            cursors: BTreeMap::new(),
            last_peer: String::new(),
            has_changed: false,
            version: 0,
        }
    }

    /// Reads the peers that are awaited and the next in turn, or `all`. Returns the errors by peer.
    pub async fn sync_round(&mut self, all: bool) -> BTreeMap<String, String> {
        let mut errors = self.read_peers(all).await;
        let now_us = self.link.now_us();
        self.has_changed &= !self.link.peers().is_caught_up(now_us);
        if self.has_changed && self.link.peers().unsynced_peers(now_us).is_empty() {
            self.cursors.values_mut().for_each(PeerSyncCursor::rewind);
            self.link.peers().invalidate_definitions();
            errors = self.read_peers(true).await;
            self.has_changed = false;
        }
        if !self.has_changed {
            self.link.peers().renew_definitions_lease(self.version, self.link.now_us());
        }
        errors
    }

    /// The peers to read, with their instances.
    fn select_peers(&mut self, all: bool) -> BTreeMap<String, u64> {
        let now_us = self.link.now_us();
        let peers = self.link.peers();
        let mut online = peers.online_incarnations();
        self.cursors.retain(|name, cursor| online.get(name) == Some(&cursor.incarnation));
        if !all && peers.has_all_functions(now_us) && peers.has_namesrv_contact(now_us) {
            let next = online.keys().find(|name| **name > self.last_peer).or(online.keys().next());
            self.last_peer = next.cloned().unwrap_or_default();
            let awaited = peers.unsynced_peers(now_us);
            online.retain(|name, _| *name == self.last_peer || awaited.contains(name));
        }
        online
    }

    async fn read_peers(&mut self, all: bool) -> BTreeMap<String, String> {
        let mut errors = BTreeMap::new();
        for (name, instance) in self.select_peers(all) {
            let begun_us = self.link.now_us();
            let new = PeerSyncCursor { incarnation: instance, ..PeerSyncCursor::default() };
            let mut cursor = self.cursors.get(&name).copied().unwrap_or(new);
            if cursor.retry_us.is_some_and(|retry_us| retry_us <= begun_us) {
                cursor.rewind();
            }
            let result = self.read_peer(&name, &mut cursor).await;
            self.cursors.insert(name.clone(), cursor);
            let now_us = self.link.now_us();
            match result {
                Ok(()) => self.link.peers().record_read(&name, cursor.read, begun_us, now_us),
                Err(error) => _ = errors.insert(name, error),
            }
        }
        self.link.peers().renew_functions_lease(self.link.now_us());
        errors
    }

    async fn read_peer(&mut self, name: &str, cursor: &mut PeerSyncCursor) -> Result<(), String> {
        loop {
            let args = QueryDefinitionsArgs { after: cursor.read_up_to_version };
            let mut request = Vec::new();
            FrameBuilder::new().request(
                &mut request,
                Opcode::QueryDefinitions,
                ANY_SHARD,
                1,
                &[],
                |fbb| QueryDefinitions::create(fbb, &args),
            );
            let page = self.call(name, &request).await?;
            let table =
                frame::read_large_table::<Definitions<'_>>(&page).map_err(|it| it.to_string())?;
            // A broker that is caught up takes part in creations, and one may still be in flight.
            let now_us = self.link.now_us();
            let is_caught_up = self.link.peers().is_caught_up(now_us);
            if !is_caught_up && self.link.pin_ordering_layouts(name, table).await? {
                continue;
            }
            if table.definitions().is_some_and(|list| !list.is_empty()) {
                let unmerged =
                    self.merge(&page).await.map_err(|it| format!("merging them: {it}"))?;
                if unmerged.has_unmerged_definitions || unmerged.declined {
                    cursor.retry_us.get_or_insert(self.link.now_us() + RETRY_US);
                }
                cursor.read.has_unmerged_definitions |= unmerged.has_unmerged_definitions;
                cursor.read.has_unmerged_functions |= unmerged.has_unmerged_functions;
            }
            cursor.read_up_to_version = table.version();
            cursor.read.functions_confirmed = table.functions_confirmed();
            cursor.read.is_retired = table.retired();
            if !table.more() {
                break;
            }
        }
        if !std::mem::replace(&mut cursor.is_introduced, true) {
            // If this fails, the peer learns the name from a name server some seconds later.
            let _ = self.register_with_peer(name).await;
        }
        Ok(())
    }

    /// Makes a peer store this broker's name and directory, so that it knows of both even if the broker
    /// stops at once. The response names the brokers that were removed from the cluster.
    async fn register_with_peer(&self, peer: &str) -> Result<(), String> {
        let mut request = Vec::new();
        FrameBuilder::new().request(&mut request, Opcode::AddPeer, ANY_SHARD, 1, &[], |fbb| {
            let broker = Some(fbb.create_string(&self.broker));
            PeerName::create(fbb, &PeerNameArgs { broker, data: self.link.data_dir_id() })
        });
        let table = self.call(peer, &request).await?;
        let response =
            frame::read_large_table::<AddPeerAnswer<'_>>(&table).map_err(|it| it.to_string())?;
        self.link.peers().merge_removed(response.removed().into_iter().flatten());
        Ok(())
    }

    /// Submits a page of `Definitions` to the home shard, repeatedly until nothing changes.
    pub async fn merge(&mut self, page: &[u8]) -> Result<UnmergedDefinitions, String> {
        let mut request = Vec::new();
        FrameBuilder::forward_request(&mut request, Opcode::TakeDefinitions, 1, page);
        let mut unmerged = UnmergedDefinitions::default();
        for _ in 0..MERGE_ATTEMPTS_MAX {
            // A request without a response may have changed something.
            let had_changed = std::mem::replace(&mut self.has_changed, true);
            let table = self.call(&self.broker, &request).await?;
            let response = frame::read_table::<TakeDefinitionsAnswer<'_>>(&table)
                .map_err(|error| error.to_string())?;
            self.has_changed = had_changed || response.changed() > 0;
            self.version = response.version();
            unmerged = UnmergedDefinitions {
                has_unmerged_definitions: response.left() > 0 || response.changed() > 0,
                has_unmerged_functions: response.functions_left(),
                declined: response.declined() > 0,
            };
            if !unmerged.has_unmerged_definitions {
                break;
            }
            self.link.sleep(MERGE_BACKOFF_MS).await;
        }
        Ok(unmerged)
    }

    /// Returns the table of the response.
    async fn call(&self, broker: &str, request: &[u8]) -> Result<Vec<u8>, String> {
        let bytes = self.link.call(broker, ANY_SHARD, request, REQUEST_TIMEOUT_MS).await?;
        let response =
            frame::parse(&bytes, u32::MAX).ok().flatten().ok_or("a malformed response")?;
        match response.header.status() {
            Status::Ok => Ok(response.table.to_vec()),
            status => Err(format!("{status}: {}", error_message(&response))),
        }
    }
}
