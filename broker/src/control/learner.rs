//! What a learner asks of the first site: the address of its master, and before a promotion, whether
//! anything there still responds.
//!
//! Invariant: a learner only queries. It registers with neither the name servers nor the controller.

use super::peer::ServerConnection;
use super::replica_set::{
    DiscoveredReplicaSet, OFFLINE_AFTER_MS, block_on, name_servers, query_name_server,
};
use super::{ControlPlaneConfig, ControlPlaneState};
use crate::config::BrokerConfig;
use crate::data_dir::learner::LearnerFile;
use ringmq_access::handshake::HandshakeError;
use ringmq_service::tls::PeerDialer;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Interval between queries of the name servers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Name servers list a master that has just died for at most this long.
const LISTING_OUTDATED_AFTER: Duration = Duration::from_millis(OFFLINE_AFTER_MS + 1_000);

/// What is left of a replica set's site.
#[derive(Debug, Default)]
pub(crate) struct FirstSiteStatus {
    /// A master that responds, or that sends heartbeats to a name server.
    pub(crate) master: Option<String>,
    /// A replica's address at which a server rejects the learner's keys, with the reason.
    pub(crate) refusal: Option<String>,
    /// Slaves that respond.
    pub(crate) slaves: Vec<String>,
    /// The other replicas, each with the reason why it is not known to run.
    pub(crate) unreachable: Vec<String>,
}

/// Keeps the master's address current until the control plane stops. Returns at once unless the
/// broker is a learner.
pub(super) async fn run(config: &ControlPlaneConfig, shared: &Arc<ControlPlaneState>) {
    let Some(settings) = &config.learner else { return };
    let mut has_warned = false;
    loop {
        let set = query_all_name_servers(settings, &config.dial).await;
        // A master that only the name servers have lost may still respond.
        if let Some(master) = &set.master {
            shared.set_master(Some(master));
        }
        // A promoted learner waits for the definitions of these brokers, as a restored one does.
        if !set.replicas.is_empty() {
            let listing = set.other_brokers.into_iter().map(|name| (name, None)).collect();
            shared.peer_store.with_peers(|peers, _| {
                peers.apply_listing(&listing);
                peers.merge_removed(set.removed_brokers.iter().map(String::as_str));
            });
        }
        let (settings, shared) = (Arc::clone(settings), Arc::clone(shared));
        let store =
            move || LearnerFile::update(&settings, set.replicas).and(shared.peer_store.store());
        let stored = tokio::task::spawn_blocking(store).await;
        let error = stored.map_err(anyhow::Error::from).flatten().err();
        let was_logged = std::mem::replace(&mut has_warned, error.is_some());
        if let Some(error) = error.filter(|_| !was_logged) {
            tracing::warn!("the servers of the first site are not stored: {error:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Queries the name servers at the same time, because each may take a timeout. One that has missed
/// an election may still list the former master, so the newest epoch wins.
async fn query_all_name_servers(
    config: &Arc<BrokerConfig>,
    dial: &PeerDialer,
) -> DiscoveredReplicaSet {
    let mut queries = JoinSet::new();
    for server in name_servers(config).await {
        let (config, dial) = (Arc::clone(config), dial.clone());
        queries.spawn(async move {
            let known = query_name_server(&config, &dial, &server).await;
            known.inspect_err(|error| tracing::debug!("name server {server}: {error:#}")).ok()
        });
    }
    let mut all = DiscoveredReplicaSet::default();
    for known in queries.join_all().await.into_iter().flatten() {
        // The address decides a tie, so that the order of the responses does not.
        if known.master.is_some() && (known.epoch, &known.master) > (all.epoch, &all.master) {
            (all.epoch, all.master) = (known.epoch, known.master);
        }
        all.replicas.extend(known.replicas);
        all.other_brokers.extend(known.other_brokers);
        all.removed_brokers.extend(known.removed_brokers);
    }
    all
}

/// Looks for the replicas that a learner knew, and for those that its name servers know now. This
/// blocks the thread.
pub(crate) fn probe_first_site(
    config: BrokerConfig,
    dial: &PeerDialer,
    known_replicas: &BTreeSet<String>,
) -> anyhow::Result<FirstSiteStatus> {
    let config = Arc::new(config);
    block_on(async {
        let started = Instant::now();
        loop {
            let is_last = started.elapsed() >= LISTING_OUTDATED_AFTER;
            let mut listed = query_all_name_servers(&config, dial).await;
            listed.replicas.extend(known_replicas.iter().chain(&config.master).cloned());
            let mut status = probe_replicas(&config, dial, listed.replicas).await;
            if status.master.is_some() || listed.master.is_none() || is_last {
                status.master = status.master.or(listed.master);
                return status;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
}

async fn probe_replicas(
    config: &Arc<BrokerConfig>,
    dial: &PeerDialer,
    addresses: BTreeSet<String>,
) -> FirstSiteStatus {
    let mut probes = JoinSet::new();
    for address in addresses.into_iter().filter(|address| !address.is_empty()) {
        let (config, dial) = (Arc::clone(config), dial.clone());
        probes.spawn(async move {
            let peer = ServerConnection::connect(&dial, &address, &config.broker).await;
            (address, peer.map(|peer| peer.server().clone()))
        });
    }
    let mut found = probes.join_all().await;
    found.sort_by(|a, b| a.0.cmp(&b.0));
    let mut status = FirstSiteStatus::default();
    for (address, hello) in found {
        match hello {
            Err(error) if is_refusal(&error) => {
                status.refusal = Some(format!("{address}: {error:#}"));
            }
            Err(error) => status.unreachable.push(format!("{address}: {error:#}")),
            Ok(it) if (&it.cluster, &it.broker) != (&config.cluster, &config.broker) => {
                status.unreachable.push(format!("{address}: another server responds there"));
            }
            Ok(it) if it.broker_id == 0 => status.master = Some(address),
            Ok(_) => status.slaves.push(address),
        }
    }
    status
}

/// Whether a server has responded with an error, in TLS or in RingMQ's handshake. It runs, and its
/// role is unknown.
fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| {
        error.kind() == io::ErrorKind::InvalidData
            || error.get_ref().is_some_and(|inner| inner.is::<HandshakeError>())
    })
}
