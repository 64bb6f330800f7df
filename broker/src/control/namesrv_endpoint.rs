//! Tracks the name servers that an HTTP endpoint currently lists.
//!
//! Invariants:
//! - the broker registers at a new name server at once, and leaves one only after [`MISSED_POLLS_MAX`]
//!   responses in a row without it. Clients have left it by then;
//! - it leaves none before it is registered at one of the others.

use super::namesrv_dns::{DnsResolver, keep_links_to_host};
use super::namesrv_link::{NamesrvHost, NamesrvLinks};
use super::until_stopped;
use ringmq_addresses::{DiscoveryEndpoint, EndpointPoller, MissedLookupsByAddress};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// A name server is dropped after it was missing from this many responses in a row.
const MISSED_POLLS_MAX: u32 = 6;

/// Keeps the broker registered at the name servers until the control plane stops.
pub(super) async fn run(
    endpoint: DiscoveryEndpoint,
    links: Arc<NamesrvLinks>,
    resolver: Arc<DnsResolver>,
    changes: watch::Receiver<()>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut poll = EndpointPoller::new(endpoint, links.config.namesrv_poll);
    let mut listed = MissedLookupsByAddress::default();
    let mut hosts: BTreeMap<String, (Arc<NamesrvHost>, watch::Sender<bool>)> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let found = tokio::select! {
            found = poll.next() => found,
            () = until_stopped(&mut stopped) => break,
        };
        for address in listed.record_lookup(&found, true) {
            tracing::info!("{address} is a name server now");
            let (sender, stop) = watch::channel(false);
            let name = Arc::new(NamesrvHost::new(address.clone()));
            hosts.insert(address, (name.clone(), sender));
            tasks.spawn(keep_links_to_host(
                name,
                links.clone(),
                resolver.clone(),
                changes.clone(),
                stop,
            ));
        }
        let is_registered =
            |address: &String| hosts.get(address).is_some_and(|(name, _)| name.is_registered());
        if found.iter().any(is_registered) {
            for address in listed.drop_missing(MISSED_POLLS_MAX) {
                tracing::info!("{address} is no longer a name server");
                if let Some((_, stop)) = hosts.remove(&address) {
                    stop.send_replace(true);
                }
            }
        }
        while tasks.try_join_next().is_some() {}
    }
    hosts.values().for_each(|(_, stop)| _ = stop.send_replace(true));
    while tasks.join_next().await.is_some() {}
}
