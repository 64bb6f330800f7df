//! Takes over topics, groups and users that were made, changed or deleted while this broker was away, or
//! only elsewhere.
//!
//! Each second this broker asks the next of the others what changed there since it last asked. The
//! answer goes to this broker's home shard, which knows what is newer (`topics/definitions.rs` of
//! the core).
//!
//! Invariants:
//! - a broker that starts asks all others before it registers at a name server, within [`SETTLE`].
//!   So clients find no topic there that was deleted meanwhile;
//! - it asks the name servers for newer users too, then and whenever one lists it again;
//! - a broker that does not answer only delays this task, for the time of one request;
//! - the lease for functions is granted when no function is left of all other brokers, or of one that has
//!   the lease itself. The latter counts only while a name server responds: brokers that are cut off
//!   together would confirm each other.

use super::peer::Peer;
use super::roster::{Has, Roster};
use super::shared::lock;
use super::{ControlConfig, Shared, missed_users, until_stopped};
use anyhow::Context;
use ringmq_schema::admin::{
    Definitions, QueryDefinitions, QueryDefinitionsArgs, TakeDefinitionsAnswer,
};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Longest time for which registering waits for other brokers.
const SETTLE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_secs(1);
/// Changes that depend on one which is still being written are sent again after this time.
const STEP: Duration = Duration::from_millis(10);
/// Most times that they are sent. The rest waits until [`AGAIN`].
const STEPS: usize = 100;
/// What could not be taken over is asked for again after this time.
const AGAIN: Duration = Duration::from_secs(10);

/// Another broker, as the name servers describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) broker: String,
    pub(super) address: String,
    /// A different number at every start.
    pub(super) instance: u64,
    /// It is a connected master. Of the others, only the name counts.
    pub(super) is_master: bool,
}

/// What another broker was asked for already.
#[derive(Debug, Default)]
struct Asked {
    connection: Option<Peer>,
    instance: u64,
    after: u64,
    /// When to ask for everything again, because a part was left.
    again: Option<Instant>,
    /// That part has a function.
    lacks_functions: bool,
    /// When it was last asked, if no function was left then.
    whole: Option<Instant>,
}

/// What the home shard has not taken over.
#[derive(Debug, Default)]
struct Left {
    definitions: bool,
    functions: bool,
}

struct Exchange {
    config: ControlConfig,
    shared: Arc<Shared>,
    roster: Roster,
    /// The log says that consumers wait.
    has_warned: bool,
    own: Option<Peer>,
    asked: BTreeMap<String, Asked>,
}

/// Runs until the control plane stops. `peers` is `None` until a name server has listed the
/// brokers.
pub(super) async fn run(
    config: ControlConfig,
    shared: Arc<Shared>,
    roster: Roster,
    mut peers: watch::Receiver<Option<Vec<Known>>>,
    mut stopped: watch::Receiver<bool>,
) {
    let work = async {
        if config.is_alone() {
            shared.lease.grant_for_ever();
            return shared.settle();
        }
        if config.own.is_none() {
            shared.settle();
        }
        while !shared.is_ready() {
            sleep(STEP).await;
        }
        // An error means that the links have ended, and everything with them.
        let _ = peers.wait_for(Option::is_some).await;
        let (own, asked) = (None, BTreeMap::new());
        let mut exchange = Exchange { config, shared, roster, has_warned: false, own, asked };
        let known = exchange.list(&peers).await;
        exchange.take_missed_users().await;
        if timeout(SETTLE, exchange.ask_all(&known)).await.is_err() {
            tracing::warn!(
                "not all brokers reported their changes within {SETTLE:?}; the broker registers now and keeps asking"
            );
        }
        exchange.shared.settle();
        exchange.go_on(&peers).await;
    };
    tokio::select! {
        () = work => until_stopped(&mut stopped.clone()).await,
        () = until_stopped(&mut stopped) => {}
    }
}

impl Exchange {
    /// Returns the brokers to ask, sorted by name. A slave asks none, and only keeps their names for its
    /// promotion.
    async fn list(&mut self, peers: &watch::Receiver<Option<Vec<Known>>>) -> Vec<Known> {
        // The clone matters: a borrow that lasts while this task waits would lock the list, and the
        // links could not change it.
        let mut known = peers.borrow().clone().unwrap_or_default();
        let is_slave = self.config.own.is_none();
        let all_deploys = is_slave || !self.is_held();
        self.roster.forget(&std::mem::take(&mut *lock(&self.shared.forgotten)));
        let has = Has { functions: self.shared.has_functions(), all_deploys };
        self.roster.update(known.iter().map(|peer| peer.broker.clone()).collect(), has).await;
        known.retain(|peer| peer.is_master && !is_slave);
        self.asked.retain(|name, _| known.iter().any(|peer| peer.broker == *name));
        known
    }

    async fn go_on(&mut self, peers: &watch::Receiver<Option<Vec<Known>>>) {
        let mut last = String::new();
        loop {
            let doubted = timeout(PAUSE, self.shared.lease.doubted.notified()).await;
            if doubted.is_ok() {
                self.take_missed_users().await;
            }
            let (known, lease) = (self.list(peers).await, &self.shared.lease);
            let is_in_doubt = doubted.is_ok() || !lease.is_valid() || !lease.is_heard();
            let begun = Instant::now();
            if is_in_doubt {
                self.ask_all(&known).await;
            } else if let Some(peer) = known.iter().find(|it| it.broker > last).or(known.first()) {
                last.clone_from(&peer.broker);
                self.ask(peer).await;
            }
            if is_in_doubt || self.has_warned {
                self.report_waiting(begun);
            }
        }
    }

    /// A slave gets its users from its master.
    async fn take_missed_users(&mut self) {
        let mut has_more = self.config.own.is_some();
        while std::mem::take(&mut has_more) {
            for page in missed_users::ask(&self.config, &self.shared).await {
                let is_cut =
                    frame::read_large_table::<Definitions<'_>>(&page).is_ok_and(|it| it.more());
                let before = lock(&self.shared.users).last();
                match self.give(&page).await {
                    Ok(left) => {
                        has_more |= (is_cut || left.definitions)
                            && lock(&self.shared.users).last() > before;
                    }
                    Err(error) => {
                        self.own = None;
                        tracing::warn!(
                            "a name server has newer users, which cannot be stored: {error:#}"
                        );
                    }
                }
            }
        }
    }

    async fn ask_all(&mut self, known: &[Known]) {
        let begun = Instant::now();
        for peer in known {
            self.ask(peer).await;
        }
        if self.unreached(begun).is_empty() {
            self.shared.lease.grant(begun.into_std());
        }
    }

    /// The brokers of which this one has not taken over all functions since then.
    fn unreached(&self, since: Instant) -> Vec<&str> {
        let is_whole = |name: &str| self.asked.get(name).is_some_and(|it| it.whole >= Some(since));
        self.roster.names().iter().map(String::as_str).filter(|name| !is_whole(name)).collect()
    }

    /// Whether functions are not called.
    fn is_held(&self) -> bool {
        !self.shared.lease.is_valid() && !self.shared.lease.is_waived.load(Ordering::Relaxed)
    }

    fn report_waiting(&mut self, asked: Instant) {
        let is_master = self.config.own.is_some();
        let waits = is_master && self.shared.has_functions() && self.is_held();
        match (std::mem::replace(&mut self.has_warned, waits), waits) {
            (false, true) => tracing::warn!(
                unreached = self.unreached(asked).join(","),
                "this broker may have missed a deploy, so consumers that call functions wait until it \
                 reaches the other brokers (confirm_functions)"
            ),
            (true, false) => tracing::info!("functions are called again"),
            _ => {}
        }
    }

    async fn ask(&mut self, peer: &Known) {
        let mut asked = self.asked.remove(&peer.broker).unwrap_or_default();
        if asked.instance != peer.instance {
            asked = Asked { instance: peer.instance, ..Asked::default() };
        }
        if asked.again.is_some_and(|again| again <= Instant::now()) {
            (asked.after, asked.again, asked.lacks_functions) = (0, None, false);
        }
        let begun = Instant::now();
        match self.take_news(peer, &mut asked).await {
            Ok(is_confirmed) if !asked.lacks_functions => {
                asked.whole = Some(begun);
                if is_confirmed && self.shared.lease.is_heard() {
                    self.shared.lease.grant(begun.into_std());
                }
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!("topics and groups of broker {}: {error:#}", peer.broker);
                asked.connection = None;
            }
        }
        self.asked.insert(peer.broker.clone(), asked);
    }

    /// Returns whether the other broker has missed no deploy.
    async fn take_news(&mut self, peer: &Known, asked: &mut Asked) -> anyhow::Result<bool> {
        let connection = match &mut asked.connection {
            Some(connection) => connection,
            none => {
                let ControlConfig { dial, broker, .. } = &self.config;
                none.insert(Peer::connect(dial, &peer.address, broker).await?)
            }
        };
        loop {
            let after = asked.after;
            let page = connection
                .ask(Opcode::QueryDefinitions, |fbb| {
                    QueryDefinitions::create(fbb, &QueryDefinitionsArgs { after })
                })
                .await?;
            let table = frame::read_large_table::<Definitions<'_>>(&page)?;
            if table.definitions().is_some_and(|list| !list.is_empty()) {
                let given = self.give(&page).await;
                if given.is_err() {
                    self.own = None;
                }
                let left = given.context("taking them over")?;
                if left.definitions {
                    asked.again.get_or_insert(Instant::now() + AGAIN);
                }
                asked.lacks_functions |= left.functions;
            }
            asked.after = table.version();
            if !table.more() {
                return Ok(table.functions_confirmed());
            }
        }
    }

    /// Gives definitions to the home shard until nothing changes any more.
    async fn give(&mut self, page: &[u8]) -> anyhow::Result<Left> {
        let own = match &mut self.own {
            Some(own) => own,
            none => {
                let address = self.config.own.context("this broker's address")?.to_string();
                let ControlConfig { dial, advertise, broker, .. } = &self.config;
                none.insert(Peer::connect_as(dial, &address, advertise, broker).await?)
            }
        };
        let mut left = Left::default();
        for _ in 0..STEPS {
            let answer = own.forward(Opcode::TakeDefinitions, page).await?;
            let answer = frame::read_table::<TakeDefinitionsAnswer<'_>>(&answer)?;
            left = Left { definitions: answer.left() > 0, functions: answer.functions_left() };
            if answer.changed() == 0 && !left.definitions {
                break;
            }
            sleep(STEP).await;
        }
        Ok(left)
    }
}
