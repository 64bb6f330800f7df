//! One connection to each name server, kept while the broker runs and the name server exists.
//!
//! Invariants:
//! - a name server with several names or addresses has one link, because it accepts a broker on one
//!   connection only;
//! - name servers are independent: none waits for another, and a master waits only for the first;
//! - a master whose name is known by another data directory is not registered, and says so in
//!   its heartbeats;
//! - every wait for a name server has a timeout, after which the broker reconnects with backoff;
//! - without name servers, changes from the executors are dropped here, so that they do not pile
//!   up.

use super::dial::{SILENCE_TIMEOUT, connect};
use super::elections::{ControllerSession, is_controller_opcode};
use super::metadata_sync::ListedBroker;
use super::routes::WatchedRoutes;
use super::session::{NamesrvEvent, NamesrvSession};
use super::shared::lock;
use super::topics::RegisteredTopics;
use super::{ControlPlaneConfig, ControlPlaneState, moves, until_stopped};
use anyhow::{Context, bail};
use bytes::{Buf, BytesMut};
use ringmq_addresses::Backoff;
use ringmq_core::election::{DesiredRole, ElectionParticipant};
use ringmq_core::metadata_sync::{MasterIncarnationByBroker, PeerBrokers};
use ringmq_schema::known_logs::KnownLogs;
use ringmq_schema::{frame, limits};
use ringmq_tls::MaybeTlsStream;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, timeout};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking whether a request to the controller is due.
const CONTROLLER_TICK: Duration = Duration::from_millis(50);
/// Timeout for a name server to take [`WRITE_BYTES`]. A registration can have megabytes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a name server to confirm the unregistration.
const UNREGISTER_TIMEOUT: Duration = Duration::from_millis(500);
/// If a name has several addresses, a failure is reported only after this many attempts, and only
/// while no other address works.
const ATTEMPTS_BEFORE_WARNING: u32 = 5;
/// Longest frame that is accepted: the longest response that a server sends, and its table.
const FRAME_BYTES_MAX: u32 = (limits::FETCH_BYTES_MAX + limits::TABLE_BYTES_MAX) as u32;
const READ_BYTES: usize = 16 << 10;
const WRITE_BYTES: usize = 16 << 10;

/// The topics to register, and what the name servers have reported.
#[derive(Debug, Default)]
struct RegistrationState {
    topics: RegisteredTopics,
    routes: WatchedRoutes,
    /// By link: the other brokers that its name server knows.
    brokers_by_link: BTreeMap<usize, Vec<ListedBroker>>,
    /// The links whose broker list is from their current connection.
    links_with_fresh_list: BTreeSet<usize>,
    /// By the name server's instance: the link that registers there.
    link_by_namesrv_instance: BTreeMap<u64, usize>,
}

/// State shared by the links to all name servers.
pub(super) struct NamesrvLinks {
    pub(super) config: ControlPlaneConfig,
    pub(super) shared: Arc<ControlPlaneState>,
    state: Mutex<RegistrationState>,
    peers: watch::Sender<Option<Vec<ListedBroker>>>,
    next_link_id: AtomicUsize,
}

/// A name server is reachable, but has rejected a request or sent a malformed response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NamesrvRejection(String);

/// What a link has warned of last. A later variant is worth another warning.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LinkWarning {
    None,
    ConnectionFailure,
    Rejection,
}

/// One resolved address of a name server.
pub(super) struct NamesrvAddress {
    address: SocketAddr,
    /// The address as shown in log messages.
    label: String,
    /// The host name resolves to no other address.
    is_only_address: bool,
    name: Arc<NamesrvHost>,
}

/// A configured name server host name, shared by the links to its addresses.
#[derive(Debug, Default)]
pub(super) struct NamesrvHost {
    /// `host:port`, as configured.
    pub(super) host_port: String,
    /// Number of addresses at which the broker is registered.
    registered_addresses: AtomicUsize,
    /// Notified when a link fails, to trigger an early DNS lookup.
    pub(super) link_failed: Notify,
}

impl NamesrvHost {
    pub(super) fn new(host_port: String) -> NamesrvHost {
        NamesrvHost { host_port, ..NamesrvHost::default() }
    }

    /// Whether the broker is registered at one of the addresses.
    pub(super) fn is_registered(&self) -> bool {
        self.registered_addresses.load(Ordering::Relaxed) > 0
    }
}

impl NamesrvAddress {
    pub(super) fn new(
        address: SocketAddr,
        is_only_address: bool,
        name: Arc<NamesrvHost>,
    ) -> NamesrvAddress {
        let host_port = &name.host_port;
        let label = if host_port.parse() == Ok(address) {
            host_port.clone()
        } else {
            format!("{host_port} ({address})")
        };
        NamesrvAddress { address, label, is_only_address, name }
    }
}

impl NamesrvLinks {
    fn state(&self) -> MutexGuard<'_, RegistrationState> {
        lock(&self.state)
    }

    pub(super) fn new(
        config: ControlPlaneConfig,
        shared: Arc<ControlPlaneState>,
        peers: watch::Sender<Option<Vec<ListedBroker>>>,
    ) -> NamesrvLinks {
        *shared.participant() =
            ElectionParticipant::new(config.identity, config.lease_ms, config.elected.as_ref());
        let view = Mutex::default();
        let count = AtomicUsize::new(0);
        NamesrvLinks { config, shared, state: view, peers, next_link_id: count }
    }

    /// Applies the controller's decisions, and appends the requests that are due to it. Returns
    /// whether the name server should list the broker.
    fn drive_election(
        &self,
        controller: &mut ControllerSession,
        session: &mut NamesrvSession,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(views) = self.shared.shard_replication_views() else {
            controller.append_recovery_heartbeat(&self.config, &self.shared, session, out);
            return true;
        };
        let mut candidate = self.shared.participant();
        let desired = candidate.desired_role(&views);
        if desired != DesiredRole::default() {
            self.shared.apply_desired_role(desired, candidate.local_replica().has_had_complete_log);
        }
        self.shared.set_succession(candidate.succession());
        controller.append_due_requests(
            &self.config,
            &self.shared,
            &candidate,
            &views,
            session,
            out,
        );
        // A rejection ends the connection, so a restored master would never learn that it must
        // become a slave.
        let may_be_replaced = self.shared.has_controller() || self.shared.has_rival_master();
        !(may_be_replaced && controller.awaits_register_response())
            && self.shared.pending_role().is_none()
    }

    /// Collects topic changes and route subscriptions from the executors.
    pub(super) fn collect_changes(&self) {
        let outgoing = self.shared.take_outgoing();
        outgoing.topics.iter().for_each(|change| moves::handle_topic_change(&self.shared, change));
        if self.config.has_no_name_server() {
            return;
        }
        let mut view = self.state();
        for change in outgoing.topics {
            view.topics.apply(change);
        }
        for (topic, shard) in outgoing.route_subscriptions {
            if let Some(known) = view.routes.watch(&topic, shard) {
                self.shared.push_routes(shard, known);
            }
        }
    }

    /// Claims this name server instance for the link. Returns false if another link already
    /// registers there.
    fn try_claim_namesrv_instance(&self, instance: u64, link_id: usize) -> bool {
        // A name server that does not report its instance counts as a separate one.
        instance == 0
            || *self.state().link_by_namesrv_instance.entry(instance).or_insert(link_id) == link_id
    }

    /// Clears the state of a link that has lost its connection.
    fn handle_disconnect(&self, link_id: usize) {
        let mut view = self.state();
        view.routes.forget_server(link_id);
        view.links_with_fresh_list.remove(&link_id);
        view.link_by_namesrv_instance.retain(|_, holder| *holder != link_id);
    }

    /// Whether name servers may forget this broker when it leaves. Nobody waits for a slave.
    /// Producers wait for the queues of a fixed topic even if they are drained and empty.
    fn may_namesrv_forget_broker(&self, topics: &RegisteredTopics) -> bool {
        self.config.broker_id > 0 || self.shared.is_fully_drained() && !topics.has_fixed_queues()
    }

    fn update_session(&self, session: &mut NamesrvSession, is_listed: bool, out: &mut Vec<u8>) {
        let view = self.state();
        let ready = is_listed && self.shared.should_register();
        let can_be_forgotten = self.may_namesrv_forget_broker(&view.topics);
        session.append_updates(
            &self.config,
            ready,
            can_be_forgotten,
            &view.topics,
            &view.routes,
            out,
        );
        // An awaited peer or the target of a move may be new, or get another master.
        let is_caught_up =
            self.shared.peer_store.with_peers(|peers, now_us| peers.is_caught_up(now_us));
        if !is_caught_up || self.shared.is_unconfirmed() || !self.shared.moves.borrow().is_empty() {
            session.query_brokers_soon();
        }
        // A user may have been deleted while this broker was offline.
        if self.shared.is_metadata_synced() {
            session.append_user_changes(&lock(&self.shared.users), out);
        }
    }

    /// Merges one name server's broker list. A broker is present if any name server lists it.
    fn handle_broker_list(&self, link_id: usize, mut peers: Vec<ListedBroker>) {
        let master = peers.iter().find(|peer| peer.is_master && peer.broker == self.config.broker);
        if !self.shared.has_controller() {
            self.shared.set_master(master.map(|master| master.address.as_str()));
        }
        let is_master = self.config.broker_id == 0;
        let is_rival = |master: &ListedBroker| {
            master.address != self.config.advertise && master.instance != self.config.incarnation_id
        };
        self.shared.set_rival_master(is_master && master.is_some_and(is_rival));
        peers.retain(|peer| peer.broker != self.config.broker);
        let mut view = self.state();
        let is_first_list = view.links_with_fresh_list.insert(link_id);
        let earlier = view.brokers_by_link.insert(link_id, peers).filter(|_| !is_first_list);
        let mut all: Vec<_> = view.brokers_by_link.values().flatten().collect();
        all.sort_by_key(|peer| peer.is_master);
        let all: BTreeMap<_, _> = all.into_iter().map(|peer| (&peer.broker, peer)).collect();
        let all: Vec<ListedBroker> = all.into_values().cloned().collect();
        let in_cluster =
            |peer: &&ListedBroker| peer.cluster.is_empty() || peer.cluster == self.config.cluster;
        let entry =
            |peer: &ListedBroker| (peer.broker.clone(), peer.is_master.then_some(peer.instance));
        let listing: MasterIncarnationByBroker = all.iter().filter(in_cluster).map(entry).collect();
        let mut free_names = self.shared.known_logs.free_names();
        free_names.retain(|name| *name != self.config.broker);
        self.shared.peer_store.with_peers(|peers, _| {
            // A name server that has not restarted drops a broker only when it is retired or forgotten.
            // The file of an earlier release can have brokers of other clusters.
            for known in earlier.iter().flatten().chain(&all) {
                if !listing.contains_key(&known.broker) {
                    peers.forget(&known.broker);
                }
            }
            peers.apply_listing(&listing);
            // This broker may have been offline then, or come from an older backup.
            peers.merge_removed(free_names.iter().map(String::as_str));
        });
        self.peers.send_if_modified(|known| {
            let has_changed = known.as_ref() != Some(&all);
            *known = Some(all);
            has_changed
        });
    }

    /// Stores the logs that a name server knows. Returns what it is missing.
    fn exchange_known_logs(&self, theirs: &KnownLogs) -> KnownLogs {
        let missing = self.shared.known_logs.exchange(theirs);
        // An unconfirmed directory stores nothing, so that it can still begin a new cluster.
        if self.shared.known_logs.needs_write() && !self.has_other_log() {
            let shared = Arc::clone(&self.shared);
            tokio::task::spawn_blocking(move || shared.known_logs.store());
        }
        missing
    }

    /// An elected master registers in any case: the controller has compared the replicas' logs, or
    /// an operator has chosen one.
    fn has_other_log(&self) -> bool {
        let ControlPlaneConfig { broker, broker_id, data_dir_id, elected, .. } = &self.config;
        (*broker_id == 0 && elected.is_none())
            && self.shared.known_logs.has_other_log(broker, *data_dir_id)
    }

    /// Compares this master's log with the known one, after a name server has listed `brokers`.
    fn review_own_log(&self, brokers: &[ListedBroker]) {
        let is_unconfirmed = self.has_other_log();
        if !self.shared.set_unconfirmed(is_unconfirmed) {
            return;
        }
        let name = &self.config.broker;
        let is_rival = |it: &&ListedBroker| {
            it.is_master && it.broker == *name && it.address != self.config.advertise
        };
        match brokers.iter().find(is_rival) {
            _ if !is_unconfirmed => tracing::info!("this data directory is confirmed"),
            Some(ListedBroker { address, .. }) => tracing::error!(
                "broker {name} already runs at {address}, with a different data directory: give \
                 this one another name, or make it a slave"
            ),
            // Its slaves may not have registered yet, so the list cannot choose the advice.
            None => tracing::error!(
                "the cluster knows broker {name} by a different data directory, so this broker \
                 serves nothing. Is its disk mounted? Restart it with its own directory. If that is \
                 lost for good, promote a slave, and start this broker as a slave with an empty \
                 directory. Only if there is no slave, run `ringmq cluster forget {name} --force`"
            ),
        }
    }

    fn merge_and_publish_routes(
        &self,
        link_id: usize,
        routes: Vec<(String, Vec<ringmq_core::route::BrokerRoute>)>,
    ) {
        let mut view = self.state();
        for (topic, brokers) in routes {
            let Some((merged, shards)) = view.routes.merge_response(link_id, &topic, brokers)
            else {
                continue;
            };
            for shard in shards {
                self.shared.push_routes(shard, merged.clone());
            }
        }
    }
}

/// Keeps one link connected until it is stopped.
pub(super) async fn maintain_link(
    target: NamesrvAddress,
    links: Arc<NamesrvLinks>,
    mut changes: watch::Receiver<()>,
    mut stopped: watch::Receiver<bool>,
) {
    let link_id = links.next_link_id.fetch_add(1, Ordering::Relaxed);
    let label = &target.label;
    let registered = &target.name.registered_addresses;
    let mut attempts = 0;
    let mut reported = LinkWarning::None;
    while !*stopped.borrow() {
        let mut link = NamesrvLink {
            link_id,
            target: &target,
            links: &links,
            accepted: false,
            is_duplicate: false,
        };
        let result = link.serve(&mut changes, &mut stopped).await;
        let NamesrvLink { accepted, is_duplicate, .. } = link;
        links.handle_disconnect(link_id);
        if accepted {
            links.shared.add_namesrv_links(-1);
            if links.shared.namesrv_link_count() == 0 {
                links.shared.peer_store.with_peers(PeerBrokers::on_unregistered);
                links.shared.peer_store.resync_needed.notify_one();
            }
            registered.fetch_sub(1, Ordering::Relaxed);
            attempts = 0;
        }
        let Err(error) = result else { break };
        attempts += 1;
        let is_unreachable = target.is_only_address
            || (attempts >= ATTEMPTS_BEFORE_WARNING && !target.name.is_registered());
        let warning = match error.is::<NamesrvRejection>() {
            true => LinkWarning::Rejection,
            false => LinkWarning::ConnectionFailure,
        };
        if !is_duplicate && (accepted || (is_unreachable && reported < warning)) {
            tracing::warn!("name server {label}: {error:#}");
            reported = warning;
        } else {
            tracing::debug!("name server {label}: {error:#}");
        }
        if !is_duplicate {
            target.name.link_failed.notify_one();
        }
        tokio::select! {
            () = tokio::time::sleep(Backoff::NAME_SERVERS.delay_after(attempts)) => {}
            () = until_stopped(&mut stopped) => {}
        }
    }
    links.state().brokers_by_link.remove(&link_id);
}

struct NamesrvLink<'a> {
    link_id: usize,
    target: &'a NamesrvAddress,
    links: &'a NamesrvLinks,
    /// Set when the name server has accepted a request.
    accepted: bool,
    /// Set when another link is connected to the same name server.
    is_duplicate: bool,
}

impl NamesrvLink<'_> {
    /// Serves one connection. Returns `Ok` when the control plane stops.
    async fn serve(
        &mut self,
        changes: &mut watch::Receiver<()>,
        stopped: &mut watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let mut stream = tokio::select! {
            stream = connect(&self.links.config.dial, self.target.address, &self.target.name.host_port) => stream?,
            () = until_stopped(stopped) => return Ok(()),
        };
        let mut input = BytesMut::new();
        let mut out = Vec::new();
        let mut session = NamesrvSession::begin(&self.links.config, &mut out);
        let mut controller = ControllerSession::default();
        let mut report = tokio::time::interval(CONTROLLER_TICK);
        report.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_read = Instant::now();
        // An elected broker sends heartbeats before it can register.
        let mut is_recovering = self.links.config.elected.is_some();
        loop {
            let began_sending = Instant::now();
            send(&mut stream, &mut out, WRITE_TIMEOUT).await?;
            // Nothing is read meanwhile, so that time is not the name server's silence.
            last_read += began_sending.elapsed();
            input.reserve(READ_BYTES);
            tokio::select! {
                () = until_stopped(stopped) => {
                    return self.unregister(&mut stream, &mut session, &mut input).await;
                }
                _ = report.tick(), if is_recovering || controller.is_active() => {}
                changed = changes.changed() => changed.context("the control plane has ended")?,
                _ = heartbeat.tick() => {
                    if last_read.elapsed() >= SILENCE_TIMEOUT {
                        bail!("no response for {SILENCE_TIMEOUT:?}");
                    }
                    let links = self.links;
                    let is_unconfirmed = links.shared.is_unconfirmed();
                    session.heartbeat(&links.config, is_unconfirmed, &links.state().topics, &mut out);
                }
                read = stream.read_buf(&mut input) => {
                    if read.context("reading")? == 0 {
                        bail!("it closed the connection");
                    }
                    last_read = Instant::now();
                    self.handle_responses(&mut session, &mut controller, &mut input, &mut out)?;
                }
            }
            is_recovering = is_recovering && self.links.shared.shard_replication_views().is_none();
            let is_listed = !session.is_established()
                || self.links.drive_election(&mut controller, &mut session, &mut out);
            self.links.update_session(&mut session, is_listed, &mut out);
        }
    }

    fn handle_responses(
        &mut self,
        session: &mut NamesrvSession,
        controller: &mut ControllerSession,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
    ) -> anyhow::Result<()> {
        while let Some(frame) = frame::parse(input, FRAME_BYTES_MAX)? {
            let length = frame.header.length.get() as usize;
            let opcode = frame.header.opcode();
            if let Some(opcode) = opcode.filter(|opcode| is_controller_opcode(*opcode)) {
                if let Some(entry) = controller.handle_response(opcode, &frame, &self.links.shared)
                {
                    self.links.shared.participant().update_entry(entry);
                }
                input.advance(length);
                continue;
            }
            match session.handle_frame(&frame, out).map_err(NamesrvRejection)? {
                NamesrvEvent::Nothing => {}
                NamesrvEvent::HandshakeDone { instance } => {
                    session.logs_to_share = self.links.exchange_known_logs(&KnownLogs::default());
                    if !self.links.try_claim_namesrv_instance(instance, self.link_id) {
                        self.is_duplicate = true;
                        bail!("the broker is registered there by another address");
                    }
                }
                NamesrvEvent::Accepted => {
                    self.links.shared.peer_store.with_peers(PeerBrokers::on_namesrv_response);
                    if !std::mem::replace(&mut self.accepted, true) {
                        if self.links.shared.namesrv_link_count() == 0 {
                            self.links.shared.peer_store.with_peers(PeerBrokers::on_registered);
                        }
                        self.links.shared.peer_store.resync_needed.notify_one();
                        self.links.shared.add_namesrv_links(1);
                        self.target.name.registered_addresses.fetch_add(1, Ordering::Relaxed);
                        tracing::info!("registered at name server {}", self.target.label);
                    }
                }
                NamesrvEvent::Routes(routes) => {
                    self.links.merge_and_publish_routes(self.link_id, routes)
                }
                NamesrvEvent::Brokers(brokers, logs) => {
                    if let Some(logs) = logs {
                        session.logs_to_share = self.links.exchange_known_logs(&logs);
                    }
                    self.links.review_own_log(&brokers);
                    self.links.shared.peer_store.with_peers(PeerBrokers::on_namesrv_response);
                    self.links.handle_broker_list(self.link_id, brokers);
                }
            }
            input.advance(length);
        }
        Ok(())
    }

    /// Unregisters from the name server, and waits briefly for the confirmation.
    async fn unregister(
        &mut self,
        stream: &mut MaybeTlsStream,
        session: &mut NamesrvSession,
        input: &mut BytesMut,
    ) -> anyhow::Result<()> {
        let mut out = Vec::new();
        let permanently = self.links.may_namesrv_forget_broker(&self.links.state().topics);
        if !session.unregister(permanently, &mut out)
            || send(stream, &mut out, UNREGISTER_TIMEOUT).await.is_err()
        {
            return Ok(());
        }
        let closing = async {
            stream.shutdown().await?;
            // The name server responds, then closes the connection.
            while stream.read_buf(input).await? > 0 {
                input.clear();
            }
            std::io::Result::Ok(())
        };
        if let Err(error) = timeout(UNREGISTER_TIMEOUT, closing).await {
            tracing::debug!(%error, "a name server did not confirm that the broker left");
        }
        Ok(())
    }
}

async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    out: &mut Vec<u8>,
    write_timeout: Duration,
) -> anyhow::Result<()> {
    for part in out.chunks(WRITE_BYTES) {
        let written = async {
            stream.write_all(part).await?;
            stream.flush().await
        };
        timeout(write_timeout, written)
            .await
            .with_context(|| format!("it has not read any data for {write_timeout:?}"))?
            .context("writing")?;
    }
    out.clear();
    out.shrink_to(READ_BYTES);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_registration_may_take_long_while_the_name_server_reads() {
        const PARTS: usize = 10;
        const LIMIT: Duration = Duration::from_millis(40);
        let (mut stream, mut server) = tokio::io::duplex(WRITE_BYTES);
        let read_slowly = async {
            for _ in 1..PARTS {
                tokio::time::sleep(LIMIT / 4).await;
                server.read_exact(&mut vec![0; WRITE_BYTES]).await.unwrap();
            }
        };
        let mut registration = vec![0; PARTS * WRITE_BYTES];
        let sent = async { send(&mut stream, &mut registration, LIMIT).await.unwrap() };
        // After a pause of this process, the reader must go first.
        tokio::join!(biased; read_slowly, sent);
        let error = send(&mut stream, &mut vec![0], LIMIT).await.unwrap_err();
        assert!(error.to_string().contains("has not read any data"), "{error}");
    }
}
