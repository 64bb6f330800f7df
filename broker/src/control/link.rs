//! One connection to each name server, kept while the broker runs and the name server exists.
//!
//! Invariants:
//! - a name server with several names or addresses has one link, because it accepts a broker on one
//!   connection only;
//! - name servers are independent: none waits for another, and the broker waits for none;
//! - every wait for a name server has a limit. After it the broker connects again, with growing
//!   pauses;
//! - without name servers, changes from the executors are dropped here, so that they do not pile
//!   up.

use super::dial::{SILENCE, connect};
use super::elections::{Asks, is_answered_by_controller};
use super::exchange::Known;
use super::routes::Routes;
use super::session::{Received, Session};
use super::shared::lock;
use super::topics::Topics;
use super::{ControlConfig, Shared, moves, until_stopped};
use anyhow::{Context, bail};
use bytes::{Buf, BytesMut};
use ringmq_addresses::Backoff;
use ringmq_core::elect::{Candidate, Wish};
use ringmq_core::exchange::{BrokerListing, Peers};
use ringmq_schema::{frame, limits};
use ringmq_tls::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, timeout};

const HEARTBEAT: Duration = Duration::from_secs(1);
/// A controller hears of this broker this often, or a bit later.
const REPORT: Duration = Duration::from_millis(50);
/// Time for a name server to take what is sent.
const WRITE: Duration = Duration::from_secs(5);
/// Time for a name server to confirm that the broker leaves.
const LEAVE: Duration = Duration::from_millis(500);
/// If a name has several addresses, a failure is reported only after this many attempts, and only
/// while no other address works.
const TRIES: u32 = 5;
/// Longest frame that is accepted: the longest answer that a server sends, and its table.
const FRAME_BYTES_MAX: u32 = (limits::FETCH_BYTES_MAX + limits::TABLE_BYTES_MAX) as u32;
const READ_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
struct View {
    topics: Topics,
    routes: Routes,
    /// By link: the other brokers that its name server knows.
    peers: BTreeMap<usize, Vec<Known>>,
    /// The links whose list is from their present connection.
    listing: BTreeSet<usize>,
    /// By the name server's instance: the link that registers there.
    holders: BTreeMap<u64, usize>,
}

/// Everything that the links share.
pub(super) struct Links {
    pub(super) config: ControlConfig,
    pub(super) shared: Arc<Shared>,
    view: Mutex<View>,
    candidate: Mutex<Candidate>,
    peers: watch::Sender<Option<Vec<Known>>>,
    count: AtomicUsize,
}

/// One address of a name server.
pub(super) struct Target {
    at: SocketAddr,
    /// The address in messages.
    shown: String,
    /// The name has no other address.
    is_only: bool,
    name: Arc<Name>,
}

/// Everything that the links to the addresses of one name share.
#[derive(Debug)]
pub(super) struct Name {
    /// `host:port`, as it is set.
    pub(super) spelt: String,
    /// Number of addresses at which the broker is registered.
    registered: AtomicUsize,
    /// A link failed, so the name may have other addresses.
    pub(super) failed: Notify,
}

impl Name {
    pub(super) fn new(spelt: String) -> Name {
        Name { spelt, registered: AtomicUsize::new(0), failed: Notify::new() }
    }

    /// Whether the broker is registered at one of the addresses.
    pub(super) fn is_registered(&self) -> bool {
        self.registered.load(Ordering::Relaxed) > 0
    }
}

impl Target {
    pub(super) fn new(at: SocketAddr, is_only: bool, name: Arc<Name>) -> Target {
        let spelt = &name.spelt;
        let shown = if spelt.parse() == Ok(at) { spelt.clone() } else { format!("{spelt} ({at})") };
        Target { at, shown, is_only, name }
    }
}

impl Links {
    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn new(
        config: ControlConfig,
        shared: Arc<Shared>,
        peers: watch::Sender<Option<Vec<Known>>>,
    ) -> Links {
        let candidate = Candidate::new(config.me, config.lease_ms, config.elected.as_ref());
        let (view, candidate, count) =
            (Mutex::default(), Mutex::new(candidate), AtomicUsize::new(0));
        Links { config, shared, view, candidate, peers, count }
    }

    fn candidate(&self) -> MutexGuard<'_, Candidate> {
        self.candidate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does what the controller decided, and appends what it has to know. Returns whether the name
    /// server should list the broker.
    fn elect(&self, asks: &mut Asks, session: &mut Session, out: &mut Vec<u8>) -> bool {
        let Some(views) = self.shared.views() else { return true };
        let mut candidate = self.candidate();
        let wish = candidate.wish(&views);
        if wish != Wish::default() {
            self.shared.carry_out(wish, candidate.me().is_confirmed);
        }
        asks.update(&self.config, (&candidate, &views), session, out);
        // A rejection ends the connection, so a restored master would never hear that it is to follow.
        let may_be_replaced = self.shared.is_governed() || self.shared.has_rival();
        !(may_be_replaced && asks.is_open()) && self.shared.next().is_none()
    }

    /// Takes the changes from the executors.
    pub(super) fn gather(&self) {
        let outgoing = self.shared.take_outgoing();
        outgoing.topics.iter().for_each(|change| moves::note(&self.shared, change));
        if self.config.is_alone() {
            return;
        }
        let mut view = self.view();
        for change in outgoing.topics {
            view.topics.apply(change);
        }
        for (topic, shard) in outgoing.watches {
            if let Some(known) = view.routes.watch(&topic, shard) {
                self.shared.give_routes(shard, known);
            }
        }
    }

    /// Whether this link is the one that registers at the name server of this instance.
    fn claims(&self, instance: u64, server: usize) -> bool {
        // A name server that does not say its instance counts as a separate one.
        instance == 0 || *self.view().holders.entry(instance).or_insert(server) == server
    }

    /// The link has lost its connection.
    fn lost(&self, server: usize) {
        let mut view = self.view();
        view.routes.lost(server);
        view.listing.remove(&server);
        view.holders.retain(|_, holder| *holder != server);
    }

    /// Whether name servers may forget this broker when it leaves. Nobody waits for a slave.
    /// Producers wait for the queues of a fixed topic even if they are drained and empty.
    fn is_dispensable(&self, topics: &Topics) -> bool {
        self.config.broker_id > 0 || self.shared.is_done() && !topics.has_fixed_queues()
    }

    fn update(&self, session: &mut Session, is_listed: bool, out: &mut Vec<u8>) {
        let view = self.view();
        let ready = (is_listed && self.shared.is_to_be_found(), self.is_dispensable(&view.topics));
        session.update(&self.config, ready, (&view.topics, &view.routes), out);
        // An awaited peer or the target of a move may be new, or get another master.
        let is_caught_up = self.shared.roster.with(|peers, now_us| peers.is_caught_up(now_us));
        if !is_caught_up || !self.shared.moves.borrow().is_empty() {
            session.watch_brokers();
        }
        // A user may have been deleted while this broker was away.
        if self.shared.is_settled() {
            session.share(&lock(&self.shared.users), out);
        }
    }

    /// A broker is present if any name server says so.
    fn peers(&self, server: usize, mut peers: Vec<Known>) {
        let master = peers.iter().find(|peer| peer.is_master && peer.broker == self.config.broker);
        if !self.shared.is_governed() {
            self.shared.set_master(master.map(|master| master.address.as_str()));
        }
        let leads = self.config.broker_id == 0;
        let is_rival = |master: &Known| {
            master.address != self.config.advertise && master.instance != self.config.instance
        };
        self.shared.set_rival(leads && master.is_some_and(is_rival));
        peers.retain(|peer| peer.broker != self.config.broker);
        let mut view = self.view();
        let is_first_list = view.listing.insert(server);
        let earlier = view.peers.insert(server, peers).filter(|_| !is_first_list);
        let mut all: Vec<_> = view.peers.values().flatten().collect();
        all.sort_by_key(|peer| peer.is_master);
        let all: BTreeMap<_, _> = all.into_iter().map(|peer| (&peer.broker, peer)).collect();
        let all: Vec<Known> = all.into_values().cloned().collect();
        let in_cluster =
            |peer: &&Known| peer.cluster.is_empty() || peer.cluster == self.config.cluster;
        let entry = |peer: &Known| (peer.broker.clone(), peer.is_master.then_some(peer.instance));
        let listing: BrokerListing = all.iter().filter(in_cluster).map(entry).collect();
        self.shared.roster.with(|peers, now_us| {
            // A name server that has not restarted drops a broker only when it is retired or forgotten.
            // The file of an earlier release can have brokers of other clusters.
            for known in earlier.iter().flatten().chain(&all) {
                if !listing.contains_key(&known.broker) {
                    peers.forget(&known.broker);
                }
            }
            peers.list(&listing, now_us);
        });
        self.peers.send_if_modified(|known| {
            let is_news = known.as_ref() != Some(&all);
            *known = Some(all);
            is_news
        });
    }

    fn routes(&self, server: usize, routes: Vec<(String, Vec<ringmq_core::route::BrokerRoute>)>) {
        let mut view = self.view();
        for (topic, brokers) in routes {
            let Some((told, shards)) = view.routes.answer(server, &topic, brokers) else {
                continue;
            };
            for shard in shards {
                self.shared.give_routes(shard, told.clone());
            }
        }
    }
}

/// Keeps one link connected until it is to stop.
pub(super) async fn keep(
    target: Target,
    links: Arc<Links>,
    mut news: watch::Receiver<()>,
    mut stopped: watch::Receiver<bool>,
) {
    let server = links.count.fetch_add(1, Ordering::Relaxed);
    let (shown, registered) = (&target.shown, &target.name.registered);
    let mut tries = 0;
    let mut reported = false;
    while !*stopped.borrow() {
        let (mut accepted, mut is_second) = (false, false);
        let (taken, second) = (&mut accepted, &mut is_second);
        let link = Link { server, target: &target, links: &links, accepted: taken, second };
        let ended = link.serve(&mut news, &mut stopped).await;
        links.lost(server);
        if accepted {
            links.shared.linked(-1);
            if links.shared.link_count() == 0 {
                links.shared.roster.with(Peers::unregistered);
                links.shared.roster.doubted.notify_one();
            }
            registered.fetch_sub(1, Ordering::Relaxed);
            tries = 0;
        }
        let Err(error) = ended else { break };
        tries += 1;
        let is_missed = target.is_only || (tries >= TRIES && !target.name.is_registered());
        if !is_second && (accepted || (is_missed && !reported)) {
            tracing::warn!("name server {shown}: {error:#}");
            reported = true;
        } else {
            tracing::debug!("name server {shown}: {error:#}");
        }
        if !is_second {
            target.name.failed.notify_one();
        }
        tokio::select! {
            () = tokio::time::sleep(Backoff::NAME_SERVERS.after(tries)) => {}
            () = until_stopped(&mut stopped) => {}
        }
    }
    links.view().peers.remove(&server);
}

struct Link<'a> {
    server: usize,
    target: &'a Target,
    links: &'a Links,
    /// Set when the name server has accepted something.
    accepted: &'a mut bool,
    /// Set when another link leads to the same name server.
    second: &'a mut bool,
}

impl Link<'_> {
    /// Serves one connection. Returns `Ok` when the control plane stops.
    async fn serve(
        mut self,
        news: &mut watch::Receiver<()>,
        stopped: &mut watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let mut stream = tokio::select! {
            stream = connect(&self.links.config.dial, self.target.at, &self.target.name.spelt) => stream?,
            () = until_stopped(stopped) => return Ok(()),
        };
        let mut input = BytesMut::new();
        let mut out = Vec::new();
        let mut session = Session::begin(&self.links.config, &mut out);
        let mut asks = Asks::default();
        let mut report = tokio::time::interval(REPORT);
        report.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut beat = tokio::time::interval(HEARTBEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard = Instant::now();
        loop {
            send(&mut stream, &mut out, WRITE).await?;
            input.reserve(READ_BYTES);
            tokio::select! {
                () = until_stopped(stopped) => {
                    return self.leave(&mut stream, (&mut session, &asks), &mut input).await;
                }
                _ = report.tick(), if asks.is_on() => {}
                changed = news.changed() => changed.context("the control plane has ended")?,
                _ = beat.tick() => {
                    if heard.elapsed() >= SILENCE {
                        bail!("no response for {SILENCE:?}");
                    }
                    session.heartbeat(&self.links.view().topics, &mut out);
                }
                read = stream.read_buf(&mut input) => {
                    if read.context("reading")? == 0 {
                        bail!("it closed the connection");
                    }
                    heard = Instant::now();
                    self.receive((&mut session, &mut asks), &mut input, &mut out)?;
                }
            }
            let is_listed =
                !session.is_greeted() || self.links.elect(&mut asks, &mut session, &mut out);
            self.links.update(&mut session, is_listed, &mut out);
        }
    }

    fn receive(
        &mut self,
        (session, asks): (&mut Session, &mut Asks),
        input: &mut BytesMut,
        out: &mut Vec<u8>,
    ) -> anyhow::Result<()> {
        while let Some(frame) = frame::parse(input, FRAME_BYTES_MAX)? {
            let length = frame.header.length.get() as usize;
            let opcode = frame.header.opcode();
            if let Some(opcode) = opcode.filter(|opcode| is_answered_by_controller(*opcode)) {
                if let Some(entry) = asks.receive(opcode, &frame) {
                    self.links.candidate().learn(entry);
                }
                input.advance(length);
                continue;
            }
            match session.receive(&frame, out).map_err(anyhow::Error::msg)? {
                Received::Nothing => {}
                Received::Greeted { instance, features } => {
                    self.links.shared.greeted_by(self.target.at, features);
                    if !self.links.claims(instance, self.server) {
                        *self.second = true;
                        bail!("the broker is registered there by another address");
                    }
                }
                Received::Accepted => {
                    self.links.shared.roster.with(Peers::hear);
                    if !std::mem::replace(self.accepted, true) {
                        if self.links.shared.link_count() == 0 {
                            self.links.shared.roster.with(Peers::registered);
                        }
                        self.links.shared.roster.doubted.notify_one();
                        self.links.shared.linked(1);
                        self.target.name.registered.fetch_add(1, Ordering::Relaxed);
                        tracing::info!("registered at name server {}", self.target.shown);
                    }
                }
                Received::Routes(routes) => self.links.routes(self.server, routes),
                Received::Brokers(brokers) => {
                    self.links.shared.roster.with(Peers::hear);
                    self.links.peers(self.server, brokers);
                }
            }
            input.advance(length);
        }
        Ok(())
    }

    /// Tells the name server that the broker leaves, and waits a moment for the confirmation.
    async fn leave(
        &mut self,
        stream: &mut Stream,
        (session, asks): (&mut Session, &Asks),
        input: &mut BytesMut,
    ) -> anyhow::Result<()> {
        let mut out = Vec::new();
        if let Some(views) = self.links.shared.views() {
            let candidate = self.links.candidate();
            asks.leave(&self.links.config, (&candidate, &views), session, &mut out);
        }
        let for_good = self.links.is_dispensable(&self.links.view().topics);
        if !session.leave(for_good, &mut out) || send(stream, &mut out, LEAVE).await.is_err() {
            return Ok(());
        }
        let closing = async {
            stream.shutdown().await?;
            // The name server answers, then closes the connection.
            while stream.read_buf(input).await? > 0 {
                input.clear();
            }
            std::io::Result::Ok(())
        };
        if let Err(error) = timeout(LEAVE, closing).await {
            tracing::debug!(%error, "a name server did not confirm that the broker left");
        }
        Ok(())
    }
}

async fn send(stream: &mut Stream, out: &mut Vec<u8>, wait: Duration) -> anyhow::Result<()> {
    if !out.is_empty() {
        let written = async {
            stream.write_all(out).await?;
            stream.flush().await
        };
        timeout(wait, written)
            .await
            .with_context(|| format!("it has not read any data for {wait:?}"))?
            .context("writing")?;
        out.clear();
        out.shrink_to(READ_BYTES);
    }
    Ok(())
}
