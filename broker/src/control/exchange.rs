//! Runs the core's [`Exchange`] each second: gives it connections and a clock, stores the names of the
//! peers, and logs what the broker waits for.
//!
//! Invariants:
//! - a master that starts reads all peers before it registers at a name server or accepts messages,
//!   within [`SETTLE`]. So clients find no topic there that was deleted meanwhile;
//! - it asks the name servers for newer users too, then and whenever one lists it again;
//! - nothing is read from a broker of another cluster;
//! - a slave reads nothing, and only keeps the names for its promotion.

use super::peer::Peer;
use super::shared::lock;
use super::{ControlConfig, Shared, missed_users, until_stopped};
use anyhow::Context;
use ringmq_core::exchange::{Exchange, PeerLink, Peers};
use ringmq_core::moves::Link;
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

/// Longest time for which registering and sends wait for other brokers.
const SETTLE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_secs(1);
/// How often a broker that starts is checked for being ready.
const READY_POLL: Duration = Duration::from_millis(10);
/// A shorter wait for other brokers is not logged: they may be starting too.
const WAIT_LOGGED_US: u64 = 10_000_000;

/// Another broker, as the name servers describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Known {
    /// Empty if the name server does not know it.
    pub(super) cluster: String,
    pub(super) broker: String,
    pub(super) address: String,
    /// A different number at every start.
    pub(super) instance: u64,
    /// It is a connected master. Of the others, only the name counts.
    pub(super) is_master: bool,
}

/// One connection to each master, this one included.
struct PeerConnections<'a> {
    config: &'a ControlConfig,
    shared: &'a Shared,
    listed: watch::Receiver<Option<Vec<Known>>>,
    /// By name and instance. One that is in use is taken out, so that a cancelled request closes it.
    idle: RefCell<BTreeMap<(String, u64), Peer>>,
}

struct ExchangeTask<'a> {
    config: &'a ControlConfig,
    shared: &'a Arc<Shared>,
    exchange: Exchange<PeerConnections<'a>>,
    logged: LoggedWarnings,
}

#[derive(Default)]
struct LoggedWarnings {
    functions: bool,
    retention: bool,
    file: bool,
}

/// Runs until the control plane stops. `listed` is `None` until a name server has listed the
/// brokers.
pub(super) async fn run(
    config: ControlConfig,
    shared: Arc<Shared>,
    mut listed: watch::Receiver<Option<Vec<Known>>>,
    mut stopped: watch::Receiver<bool>,
) {
    if config.is_alone() {
        return shared.settle();
    }
    if config.own.is_none() {
        shared.settle();
    }
    let config = &config;
    let shared = &shared;
    // Clients with a cached route can send although no name server responds.
    let limit_start = async {
        while !shared.is_ready() && !shared.failed().contains(&true) {
            sleep(READY_POLL).await;
        }
        sleep(SETTLE).await;
        shared.roster.peers().end_start();
    };
    let work = async {
        while !shared.is_ready() {
            sleep(READY_POLL).await;
        }
        // An error means that the links have ended, and everything with them.
        let _ = listed.wait_for(Option::is_some).await;
        let link = PeerConnections { config, shared, listed, idle: RefCell::default() };
        let exchange = Exchange::new(&config.broker, link);
        ExchangeTask { config, shared, exchange, logged: LoggedWarnings::default() }.run().await;
    };
    tokio::select! {
        _ = async { tokio::join!(limit_start, work) } => {}
        () = until_stopped(&mut stopped) => {}
    }
}

impl ExchangeTask<'_> {
    async fn run(&mut self) {
        self.store_names().await;
        self.merge_missed_users().await;
        if timeout(SETTLE, self.round(true)).await.is_err() {
            tracing::warn!(
                "not all brokers reported their changes within {SETTLE:?}; the broker registers now and keeps asking"
            );
        }
        self.shared.roster.peers().end_start();
        self.shared.settle();
        loop {
            let is_doubted = timeout(PAUSE, self.shared.roster.doubted.notified()).await.is_ok();
            if is_doubted {
                self.merge_missed_users().await;
            }
            self.round(is_doubted).await;
            self.store_names().await;
            self.log_waits();
        }
    }

    async fn round(&mut self, all: bool) {
        if self.config.own.is_some() {
            for (peer, error) in self.exchange.round(all).await {
                tracing::debug!("definitions of broker {peer}: {error}");
            }
        }
    }

    async fn store_names(&mut self) {
        if self.shared.roster.is_stored() {
            return;
        }
        let shared = Arc::clone(self.shared);
        let stored = tokio::task::spawn_blocking(move || shared.roster.store()).await;
        let error = stored.map_err(anyhow::Error::from).flatten().err();
        let was_logged = std::mem::replace(&mut self.logged.file, error.is_some());
        if let Some(error) = error.filter(|_| !was_logged) {
            tracing::warn!("the names of the other brokers are not stored: {error:#}");
        }
    }

    async fn merge_missed_users(&mut self) {
        let mut has_more = self.config.own.is_some();
        while std::mem::take(&mut has_more) {
            for page in missed_users::ask(self.config, self.shared).await {
                let is_cut =
                    frame::read_large_table::<Definitions<'_>>(&page).is_ok_and(|it| it.more());
                let before = lock(&self.shared.users).last();
                match self.exchange.merge(&page).await {
                    Ok(unmerged) => {
                        has_more |= (is_cut || unmerged.definitions)
                            && lock(&self.shared.users).last() > before;
                    }
                    Err(error) => tracing::warn!(
                        "a name server has newer users, which cannot be stored: {error}"
                    ),
                }
            }
        }
    }

    fn log_waits(&mut self) {
        let roster = &self.shared.roster;
        let now_us = roster.now_us();
        let unreached = roster.peers().awaited(now_us).join(",");
        let functions = self.shared.has_functions()
            && !roster.calls_unconfirmed.load(Ordering::Relaxed)
            && !roster.peers().has_all_functions(now_us);
        match (std::mem::replace(&mut self.logged.functions, functions), functions) {
            (false, true) => tracing::warn!(
                unreached,
                "this broker may have missed a deploy, so consumers that call functions wait until it \
                 reaches the other brokers (confirm_functions)"
            ),
            (true, false) => tracing::info!("functions are called again"),
            _ => {}
        }
        let retention = !unreached.is_empty() && roster.peers().waited_us(now_us) >= WAIT_LOGGED_US;
        match (std::mem::replace(&mut self.logged.retention, retention), retention) {
            (false, true) => tracing::warn!(
                unreached,
                "this broker may have missed a change of a topic, so retention waits for the other \
                 brokers (deletion_grace). Start them, or run `ringmq cluster forget`"
            ),
            (true, false) => tracing::info!("this broker has caught up with the others"),
            _ => {}
        }
    }
}

impl PeerConnections<'_> {
    /// A master as the name servers list it. Also closes the connections to those that are gone.
    fn find(&self, broker: &str) -> Option<Known> {
        let listed = self.listed.borrow();
        let masters = || listed.iter().flatten().filter(|it| it.is_master);
        self.idle.borrow_mut().retain(|(name, instance), _| {
            *name == self.config.broker
                || masters().any(|it| it.broker == *name && it.instance == *instance)
        });
        masters().find(|it| it.broker == broker).cloned()
    }

    async fn exchange(&self, broker: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let ControlConfig { dial, advertise, cluster, broker: own, .. } = self.config;
        let known = self.find(broker);
        let key = (broker.to_owned(), known.as_ref().map_or(0, |it| it.instance));
        let idle = self.idle.borrow_mut().remove(&key);
        let mut peer = match idle {
            Some(peer) => peer,
            None if broker == own => {
                let address = self.config.own.context("this broker is no master")?;
                Peer::connect_as(dial, &address.to_string(), advertise, own).await?
            }
            None => Peer::connect(dial, &known.context("it is offline")?.address, own).await?,
        };
        let server = peer.server();
        let is_it = server.broker == broker && server.cluster == *cluster && server.broker_id == 0;
        anyhow::ensure!(is_it, "another server responds at its address");
        let response = peer.exchange(request).await?;
        self.idle.borrow_mut().insert(key, peer);
        Ok(response)
    }
}

impl Link for PeerConnections<'_> {
    async fn call(
        &self,
        broker: &str,
        _: u16,
        frame: &[u8],
        limit_ms: u64,
    ) -> Result<Vec<u8>, String> {
        match timeout(Duration::from_millis(limit_ms), self.exchange(broker, frame)).await {
            Ok(response) => response.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no response in time".to_owned()),
        }
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn now_us(&self) -> u64 {
        self.shared.roster.now_us()
    }
}

impl PeerLink for PeerConnections<'_> {
    fn peers(&self) -> impl DerefMut<Target = Peers> {
        self.shared.roster.peers()
    }
}
