//! Runs the core's [`MetadataSync`] each second: gives it connections and a clock, stores the names of the
//! peers, and logs what the broker waits for.
//!
//! Invariants:
//! - a master that starts accepts no message until a name server has listed the brokers and their
//!   logs, however long that takes. It may have been replaced, or have started without its disk;
//! - it then reads all peers before it registers or accepts messages, within
//!   [`INITIAL_SYNC_TIMEOUT`]. So clients find no topic there that was deleted meanwhile, and the
//!   peers have stored which data directory it has;
//! - it queries the name servers for newer users too, then and whenever one lists it again;
//! - nothing is read from a broker of another cluster;
//! - a slave reads nothing, and only keeps the names for its promotion.

use super::peer::ServerConnection;
use super::shared::lock;
use super::{ControlPlaneConfig, ControlPlaneState, missed_users, ordering_layouts};
use anyhow::Context;
use ringmq_core::metadata_sync::{MetadataSync, MetadataSyncRuntime, PeerBrokers};
use ringmq_core::moves::MoverTransport;
use ringmq_schema::admin::Definitions;
use ringmq_schema::frame;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::DerefMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Maximum time for which registration and sends wait for the first sync with other brokers.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling the readiness of a starting broker.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);
const UNCONFIRMED_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shorter wait for other brokers is not logged: they may be starting too.
const WAIT_WARNING_US: u64 = 10_000_000;

/// Another broker, as the name servers describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ListedBroker {
    /// Cluster name; empty if the name server does not know it.
    pub(super) cluster: String,
    pub(super) broker: String,
    pub(super) address: String,
    /// ID of the broker's incarnation, different at every start.
    pub(super) instance: u64,
    /// Whether the broker is a connected master. Otherwise only its name is used.
    pub(super) is_master: bool,
}

/// One connection to each master, this one included.
struct PeerConnections<'a> {
    config: &'a ControlPlaneConfig,
    shared: &'a ControlPlaneState,
    listed_brokers: watch::Receiver<Option<Vec<ListedBroker>>>,
    /// Idle connections by broker name and instance. One that is in use is taken out, so that a
    /// cancelled request closes it.
    idle: RefCell<BTreeMap<(String, u64), ServerConnection>>,
}

struct MetadataSyncTask<'a> {
    config: &'a ControlPlaneConfig,
    shared: &'a Arc<ControlPlaneState>,
    metadata_sync: MetadataSync<PeerConnections<'a>>,
    logged: AlreadyLoggedWarnings,
}

#[derive(Default)]
struct AlreadyLoggedWarnings {
    functions_blocked: bool,
    retention_blocked: bool,
    peers_file_error: bool,
}

/// Runs until the control plane stops. `listed` is `None` until a name server has listed the
/// brokers.
pub(super) async fn run(
    config: &ControlPlaneConfig,
    shared: &Arc<ControlPlaneState>,
    mut listed: watch::Receiver<Option<Vec<ListedBroker>>>,
) {
    if config.has_no_name_server() {
        return shared.mark_metadata_synced();
    }
    if config.local_address.is_none() {
        shared.mark_metadata_synced();
    }
    while !shared.is_ready() {
        // The broker never registers, and senders are to learn of the failure.
        if shared.failed_shards().contains(&true) {
            shared.peer_store.peers().finish_startup();
        }
        sleep(READY_POLL_INTERVAL).await;
    }
    // An error means that the links have ended, and with them the control plane.
    let _ = listed.wait_for(Option::is_some).await;
    while shared.is_unconfirmed() {
        sleep(UNCONFIRMED_POLL_INTERVAL).await;
    }
    if !shared.role_review.confirms_role(&config.dial).await {
        return;
    }
    let (state, name) = (Arc::clone(shared), config.broker.clone());
    // An error means that the runtime is ending.
    let _ = tokio::task::spawn_blocking(move || state.known_logs.review_new_log(&name)).await;
    let link = PeerConnections { config, shared, listed_brokers: listed, idle: RefCell::default() };
    let metadata_sync = MetadataSync::new(&config.broker, link);
    let logged = AlreadyLoggedWarnings::default();
    MetadataSyncTask { config, shared, metadata_sync, logged }.run().await;
}

impl MetadataSyncTask<'_> {
    async fn run(&mut self) {
        self.persist_peer_names().await;
        self.merge_missed_users().await;
        if timeout(INITIAL_SYNC_TIMEOUT, self.sync_round(true)).await.is_err() {
            tracing::warn!(
                "not all brokers reported their changes within {INITIAL_SYNC_TIMEOUT:?}; the broker registers now and keeps asking"
            );
        }
        self.shared.peer_store.peers().finish_startup();
        self.shared.mark_metadata_synced();
        loop {
            let needs_full_sync =
                timeout(SYNC_INTERVAL, self.shared.peer_store.resync_needed.notified())
                    .await
                    .is_ok();
            if needs_full_sync {
                self.merge_missed_users().await;
            }
            self.sync_round(needs_full_sync).await;
            self.persist_peer_names().await;
            self.warn_about_unsynced_peers();
        }
    }

    async fn sync_round(&mut self, all: bool) {
        if self.config.local_address.is_some() {
            for (peer, error) in self.metadata_sync.sync_round(all).await {
                tracing::debug!("definitions of broker {peer}: {error}");
            }
        }
    }

    async fn persist_peer_names(&mut self) {
        if self.shared.peer_store.are_files_up_to_date() {
            return;
        }
        let shared = Arc::clone(self.shared);
        let stored = tokio::task::spawn_blocking(move || shared.peer_store.store()).await;
        let error = stored.map_err(anyhow::Error::from).flatten().err();
        let was_logged = std::mem::replace(&mut self.logged.peers_file_error, error.is_some());
        if let Some(error) = error.filter(|_| !was_logged) {
            tracing::warn!("the names of the other brokers are not stored: {error:#}");
        }
    }

    async fn merge_missed_users(&mut self) {
        let mut has_more = self.config.local_address.is_some();
        while std::mem::take(&mut has_more) {
            for page in missed_users::query_all_name_servers(self.config, self.shared).await {
                let is_truncated =
                    frame::read_large_table::<Definitions<'_>>(&page).is_ok_and(|it| it.more());
                let before = lock(&self.shared.users).last_sequence();
                match self.metadata_sync.merge(&page).await {
                    Ok(unmerged) => {
                        has_more |= (is_truncated || unmerged.has_unmerged_definitions)
                            && lock(&self.shared.users).last_sequence() > before;
                    }
                    Err(error) => tracing::warn!(
                        "a name server has newer users, which cannot be stored: {error}"
                    ),
                }
            }
        }
    }

    fn warn_about_unsynced_peers(&mut self) {
        let roster = &self.shared.peer_store;
        let now_us = roster.now_us();
        let unreached = roster.peers().unsynced_peers(now_us).join(",");
        let functions = self.shared.has_functions()
            && !roster.allows_unconfirmed_functions.load(Ordering::Relaxed)
            && !roster.peers().has_all_functions(now_us);
        match (std::mem::replace(&mut self.logged.functions_blocked, functions), functions) {
            (false, true) => tracing::warn!(
                unreached,
                "this broker may have missed a deploy, so consumers that call functions wait until it \
                 reaches the other brokers (confirm_functions)"
            ),
            (true, false) => tracing::info!("functions are called again"),
            _ => {}
        }
        let retention =
            !unreached.is_empty() && roster.peers().us_since_caught_up(now_us) >= WAIT_WARNING_US;
        match (std::mem::replace(&mut self.logged.retention_blocked, retention), retention) {
            (false, true) => tracing::warn!(
                unreached,
                "this broker may have missed a change of a topic, so retention waits for the other \
                 brokers. Start them, or run `ringmq cluster forget`"
            ),
            (true, false) => tracing::info!("this broker has caught up with the others"),
            _ => {}
        }
    }
}

impl PeerConnections<'_> {
    /// Returns a master as the name servers list it. Also closes the connections to those that are
    /// gone.
    fn find_master(&self, broker: &str) -> Option<ListedBroker> {
        let listed = self.listed_brokers.borrow();
        let masters = || listed.iter().flatten().filter(|it| it.is_master);
        self.idle.borrow_mut().retain(|(name, instance), _| {
            *name == self.config.broker
                || masters().any(|it| it.broker == *name && it.instance == *instance)
        });
        masters().find(|it| it.broker == broker).cloned()
    }

    async fn round_trip(&self, broker: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let ControlPlaneConfig { dial, advertise, cluster, broker: own_name, .. } = self.config;
        let known = self.find_master(broker);
        let key = (broker.to_owned(), known.as_ref().map_or(0, |it| it.instance));
        let idle = self.idle.borrow_mut().remove(&key);
        let mut peer = match idle {
            Some(peer) => peer,
            None if broker == own_name => {
                let address = self.config.local_address.context("this broker is no master")?;
                ServerConnection::connect_as(dial, &address.to_string(), advertise, own_name)
                    .await?
            }
            None => {
                ServerConnection::connect(dial, &known.context("it is offline")?.address, own_name)
                    .await?
            }
        };
        let server = peer.server();
        let is_expected =
            server.broker == broker && server.cluster == *cluster && server.broker_id == 0;
        anyhow::ensure!(is_expected, "another server responds at its address");
        let response = peer.round_trip(request).await?;
        self.idle.borrow_mut().insert(key, peer);
        Ok(response)
    }
}

impl MoverTransport for PeerConnections<'_> {
    async fn call(
        &self,
        broker: &str,
        _: u16,
        frame: &[u8],
        timeout_ms: u64,
    ) -> Result<Vec<u8>, String> {
        match timeout(Duration::from_millis(timeout_ms), self.round_trip(broker, frame)).await {
            Ok(response) => response.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no response in time".to_owned()),
        }
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn now_us(&self) -> u64 {
        self.shared.peer_store.now_us()
    }
}

impl MetadataSyncRuntime for PeerConnections<'_> {
    fn peers(&self) -> impl DerefMut<Target = PeerBrokers> {
        self.shared.peer_store.peers()
    }

    fn data_dir_id(&self) -> u64 {
        // The name servers refuse a second broker with this name, so it stores no message.
        if self.shared.has_rival_master() { 0 } else { self.config.data_dir_id }
    }

    async fn pin_ordering_layouts(
        &self,
        peer: &str,
        page: Definitions<'_>,
    ) -> Result<bool, String> {
        let pinned = ordering_layouts::pin_missing(self.config, self.shared, self, peer, page);
        pinned.await.map_err(|error| format!("{error:#}"))
    }
}
