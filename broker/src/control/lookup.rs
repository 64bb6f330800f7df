//! Looks up the addresses of each name server's name again and again, and keeps a link to each
//! address.
//!
//! Invariants:
//! - a look-up that fails or finds nothing changes nothing. An early one, which is made when a link
//!   fails, only adds addresses;
//! - an address is dropped after it was missing from [`MISSING`] look-ups in a row. Some name
//!   services return only a part of the addresses each time. Clients have moved to another address
//!   by then.

use super::exchange::Known;
use super::link::{Links, Name, Target, keep};
use super::shared::lock;
use super::{ControlConfig, Shared, members, until_stopped};
use ringmq_addresses::Backoff;
use ringmq_addresses::Listed;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// An address is dropped after it was missing from this many look-ups in a row.
const MISSING: u32 = 6;

/// Finds the addresses of `host:port`.
pub(super) type LookUp = Box<dyn Fn(String) -> Found + Send + Sync>;
type Found = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Looks names up with the system.
fn system() -> LookUp {
    async fn look_up(name: String) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(name).await?.collect())
    }
    Box::new(|name| Box::pin(look_up(name)))
}

/// Runs all links until the control plane stops.
pub(super) async fn run(
    config: ControlConfig,
    shared: Arc<Shared>,
    peers: watch::Sender<Option<Vec<Known>>>,
    mut stopped: watch::Receiver<bool>,
) {
    let (links, look_up) =
        (Arc::new(Links::new(config, shared.clone(), peers)), Arc::new(system()));
    let (news, _) = watch::channel(());
    let mut tasks = JoinSet::new();
    for name in links.config.namesrv.clone() {
        let (name, links, look_up) = (Arc::new(Name::new(name)), links.clone(), look_up.clone());
        tasks.spawn(follow(name, links, look_up, news.subscribe(), stopped.clone()));
    }
    if let Some(endpoint) = links.config.endpoint.clone() {
        let (links, look_up) = (links.clone(), look_up.clone());
        tasks.spawn(members::run(endpoint, links, look_up, news.subscribe(), stopped.clone()));
    }
    loop {
        links.gather();
        news.send_replace(());
        tokio::select! {
            () = shared.changed.notified() => {}
            () = until_stopped(&mut stopped) => break,
        }
    }
    while tasks.join_next().await.is_some() {}
}

/// Keeps a link to every address of a name until it is to stop.
pub(super) async fn follow(
    name: Arc<Name>,
    links: Arc<Links>,
    look_up: Arc<LookUp>,
    news: watch::Receiver<()>,
    mut stopped: watch::Receiver<bool>,
) {
    let spelt = &name.spelt;
    let mut addresses = Listed::default();
    let mut leave: BTreeMap<SocketAddr, watch::Sender<bool>> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut failures = 0;
    let mut due = Instant::now();
    let mut reported = false;
    loop {
        let is_due = Instant::now() >= due;
        let found = tokio::select! {
            found = look_up(spelt.clone()) => found,
            () = until_stopped(&mut stopped) => break,
        };
        let found = found.unwrap_or_else(|error| {
            if !std::mem::replace(&mut reported, true) {
                tracing::warn!("name server {spelt}: cannot look up its address: {error}");
            }
            Vec::new()
        });
        reported &= found.is_empty();
        for at in addresses.take(&found, is_due) {
            let (sender, left) = watch::channel(false);
            leave.insert(at, sender);
            let target = Target::new(at, found.len() == 1, name.clone());
            let (shared, link) =
                (links.shared.clone(), keep(target, links.clone(), news.clone(), left));
            lock(&shared.name_servers).insert(at, (spelt.clone(), None));
            tasks.spawn(async move {
                link.await;
                lock(&shared.name_servers).remove(&at);
            });
        }
        for at in addresses.drop_missing(MISSING) {
            tracing::info!("name server {spelt} is no longer at {at}");
            leave.remove(&at).into_iter().for_each(|link| _ = link.send_replace(true));
        }
        while tasks.try_join_next().is_some() {}
        if is_due {
            failures = if leave.is_empty() { failures + 1 } else { 0 };
            let pause = if failures > 0 {
                Backoff::NAME_SERVERS.after(failures)
            } else {
                links.config.namesrv_lookup
            };
            due = Instant::now() + pause;
        }
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            () = name.failed.notified() => {}
            () = until_stopped(&mut stopped) => break,
        }
    }
    leave.values().for_each(|link| _ = link.send_replace(true));
    while tasks.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_namesrv::{NameServer, NamesrvConfig};
    use std::sync::Mutex;
    use std::time::Duration;

    /// Returns the links of a broker that is ready and looks names up very often.
    fn links() -> Arc<Links> {
        let namesrv_lookup = Duration::from_millis(10);
        let config = ControlConfig { shards: 1, namesrv_lookup, ..ControlConfig::sample() };
        let shared = Arc::new(Shared::new(1));
        shared.set_ready(true);
        shared.settle();
        let (peers, _) = watch::channel(None);
        Arc::new(Links::new(config, shared, peers))
    }

    /// Waits until the broker is registered at this many name servers.
    async fn wait_links(links: &Links, count: i64) {
        let waiting = async {
            while links.shared.link_count() != count {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(10), waiting).await;
        assert!(waited.is_ok(), "{} links, not {count}", links.shared.link_count());
    }

    #[tokio::test]
    async fn the_broker_registers_wherever_a_name_leads_and_once_at_each_name_server() {
        let start = || {
            let listen = "127.0.0.1:0".parse().unwrap();
            NameServer::start(NamesrvConfig { listen, ..NamesrvConfig::default() }).unwrap()
        };
        let servers = [start(), start(), start()];
        let at = |numbers: &[usize]| numbers.iter().map(|n| servers[*n].address()).collect();
        let told: Arc<Mutex<Vec<SocketAddr>>> = Arc::new(Mutex::new(at(&[0, 1])));
        let answer = told.clone();
        let look_up: LookUp = Box::new(move |_| {
            let found = answer.lock().unwrap().clone();
            Box::pin(async { Ok(found) })
        });
        let (links, look_up) = (links(), Arc::new(look_up));
        let (stop, stopped) = watch::channel(false);
        let (_news, news) = watch::channel(());
        // Two names of the same servers.
        let following = ["names:1", "others:1"].map(|name| {
            let (links, look_up) = (links.clone(), look_up.clone());
            let name = Arc::new(Name::new(name.to_owned()));
            tokio::spawn(follow(name, links, look_up, news.clone(), stopped.clone()))
        });
        wait_links(&links, 2).await;
        *told.lock().unwrap() = at(&[0, 1, 2]);
        wait_links(&links, 3).await;
        *told.lock().unwrap() = at(&[2]);
        wait_links(&links, 1).await;
        stop.send_replace(true);
        for task in following {
            task.await.unwrap();
        }
        assert_eq!(links.shared.link_count(), 0);
        servers.into_iter().for_each(|server| server.stop().unwrap());
    }
}
