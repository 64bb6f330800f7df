//! Periodically resolves each name server's host name, and keeps a link to each address.
//!
//! Invariants:
//! - a look-up that fails or finds nothing changes nothing. An early one, which is made when a link
//!   fails, only adds addresses;
//! - an address is dropped after it was missing from [`MISSED_LOOKUPS_MAX`] look-ups in a row. Some DNS
//!   servers return only a part of the addresses each time. Clients have moved to another address
//!   by then.

use super::metadata_sync::ListedBroker;
use super::namesrv_link::{NamesrvAddress, NamesrvHost, NamesrvLinks, maintain_link};
use super::shared::lock;
use super::{ControlPlaneConfig, ControlPlaneState, namesrv_endpoint, until_stopped};
use ringmq_addresses::Backoff;
use ringmq_addresses::MissedLookupsByAddress;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// An address is dropped after it was missing from this many look-ups in a row.
const MISSED_LOOKUPS_MAX: u32 = 6;

/// Resolves `host:port` to its addresses.
pub(super) type DnsResolver = Box<dyn Fn(String) -> ResolveFuture + Send + Sync>;
type ResolveFuture = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Returns the operating system's resolver.
fn system_resolver() -> DnsResolver {
    async fn resolve(name: String) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(name).await?.collect())
    }
    Box::new(|name| Box::pin(resolve(name)))
}

/// Runs all links until the control plane stops.
pub(super) async fn run(
    config: ControlPlaneConfig,
    shared: Arc<ControlPlaneState>,
    peers: watch::Sender<Option<Vec<ListedBroker>>>,
    mut stopped: watch::Receiver<bool>,
) {
    let links = Arc::new(NamesrvLinks::new(config, shared.clone(), peers));
    let resolver = Arc::new(system_resolver());
    let (changes, _) = watch::channel(());
    let mut tasks = JoinSet::new();
    for name in links.config.namesrv.clone() {
        let name = Arc::new(NamesrvHost::new(name));
        let links = links.clone();
        let resolver = resolver.clone();
        tasks.spawn(keep_links_to_host(
            name,
            links,
            resolver,
            changes.subscribe(),
            stopped.clone(),
        ));
    }
    if let Some(endpoint) = links.config.endpoint.clone() {
        let links = links.clone();
        let resolver = resolver.clone();
        tasks.spawn(namesrv_endpoint::run(
            endpoint,
            links,
            resolver,
            changes.subscribe(),
            stopped.clone(),
        ));
    }
    loop {
        links.collect_changes();
        changes.send_replace(());
        tokio::select! {
            () = shared.changed.notified() => {}
            () = until_stopped(&mut stopped) => break,
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Keeps a link to every address of a host name until stopped.
pub(super) async fn keep_links_to_host(
    name: Arc<NamesrvHost>,
    links: Arc<NamesrvLinks>,
    resolver: Arc<DnsResolver>,
    changes: watch::Receiver<()>,
    mut stopped: watch::Receiver<bool>,
) {
    links.shared.namesrv_hosts.fetch_add(1, Ordering::Relaxed);
    let host_port = &name.host_port;
    let mut addresses = MissedLookupsByAddress::default();
    let mut stop_senders: BTreeMap<SocketAddr, watch::Sender<bool>> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut failures = 0;
    let mut due = Instant::now();
    let mut reported = false;
    loop {
        let is_due = Instant::now() >= due;
        let found = tokio::select! {
            found = resolver(host_port.clone()) => found,
            () = until_stopped(&mut stopped) => break,
        };
        let found = found.unwrap_or_else(|error| {
            if !std::mem::replace(&mut reported, true) {
                tracing::warn!("name server {host_port}: cannot look up its address: {error}");
            }
            Vec::new()
        });
        reported &= found.is_empty();
        for address in addresses.record_lookup(&found, is_due) {
            let (sender, link_stopped) = watch::channel(false);
            stop_senders.insert(address, sender);
            let target = NamesrvAddress::new(address, found.len() == 1, name.clone());
            let shared = links.shared.clone();
            let link = maintain_link(target, links.clone(), changes.clone(), link_stopped);
            lock(&shared.name_servers).insert(address, host_port.clone());
            tasks.spawn(async move {
                link.await;
                lock(&shared.name_servers).remove(&address);
            });
        }
        for address in addresses.drop_missing(MISSED_LOOKUPS_MAX) {
            tracing::info!("name server {host_port} is no longer at {address}");
            stop_senders.remove(&address).into_iter().for_each(|link| _ = link.send_replace(true));
        }
        while tasks.try_join_next().is_some() {}
        if is_due {
            failures = if stop_senders.is_empty() { failures + 1 } else { 0 };
            let delay = if failures > 0 {
                Backoff::NAME_SERVERS.delay_after(failures)
            } else {
                links.config.namesrv_dns_interval
            };
            due = Instant::now() + delay;
        }
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            () = name.link_failed.notified() => {}
            () = until_stopped(&mut stopped) => break,
        }
    }
    links.shared.namesrv_hosts.fetch_sub(1, Ordering::Relaxed);
    stop_senders.values().for_each(|link| _ = link.send_replace(true));
    while tasks.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::start_name_server;
    use ringmq_test_support::WAIT_TIMEOUT;
    use std::sync::Mutex;
    use std::time::Duration;

    /// Returns the links of a broker that is ready and looks names up very often.
    fn links() -> Arc<NamesrvLinks> {
        let namesrv_lookup = Duration::from_millis(10);
        let config = ControlPlaneConfig {
            shards: 1,
            namesrv_dns_interval: namesrv_lookup,
            ..ControlPlaneConfig::sample()
        };
        let shared = Arc::new(ControlPlaneState::new(1));
        shared.set_ready(true);
        shared.mark_metadata_synced();
        let (peers, _) = watch::channel(None);
        Arc::new(NamesrvLinks::new(config, shared, peers))
    }

    /// Waits until the broker is registered at this many name servers.
    async fn wait_links(links: &NamesrvLinks, count: i64) {
        let waiting = async {
            while links.shared.namesrv_link_count() != count {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let waited = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
        assert!(waited.is_ok(), "{} links, not {count}", links.shared.namesrv_link_count());
    }

    #[tokio::test]
    async fn the_broker_registers_at_every_resolved_address_and_once_at_each_name_server() {
        let servers = ["127.0.0.1:0"; 3].map(start_name_server);
        let at = |numbers: &[usize]| numbers.iter().map(|n| servers[*n].address()).collect();
        let dns_records: Arc<Mutex<Vec<SocketAddr>>> = Arc::new(Mutex::new(at(&[0, 1])));
        let records = dns_records.clone();
        let resolver: DnsResolver = Box::new(move |_| {
            let found = records.lock().unwrap().clone();
            Box::pin(async { Ok(found) })
        });
        let links = links();
        let resolver = Arc::new(resolver);
        let (stop, stopped) = watch::channel(false);
        let (_news, changes) = watch::channel(());
        // Two names of the same servers.
        let following = ["names:1", "others:1"].map(|name| {
            let links = links.clone();
            let resolver = resolver.clone();
            let name = Arc::new(NamesrvHost::new(name.to_owned()));
            tokio::spawn(keep_links_to_host(
                name,
                links,
                resolver,
                changes.clone(),
                stopped.clone(),
            ))
        });
        wait_links(&links, 2).await;
        *dns_records.lock().unwrap() = at(&[0, 1, 2]);
        wait_links(&links, 3).await;
        *dns_records.lock().unwrap() = at(&[2]);
        wait_links(&links, 1).await;
        stop.send_replace(true);
        for task in following {
            task.await.unwrap();
        }
        assert_eq!(links.shared.namesrv_link_count(), 0);
        servers.into_iter().for_each(|server| server.stop().unwrap());
    }
}
