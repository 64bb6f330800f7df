//! One name server of the controller: the Raft library around the table of replica sets, and the
//! thread on which it runs.
//!
//! The thread is not that of the name server's connections: its writes wait for the disk, and
//! routes are served meanwhile.

use super::admission::RejectedRegistrations;
use super::copied_directory::{CopiedDirectory, progress_query};
use super::duplicates::ProposalTurns;
use super::encoding::messages::{
    EncodedAppendResponse, EncodedVoteRequest, EncodedVoteResponse, PeerRaftError,
};
use super::health::{ControllerHealth, TIMEOUT_FACTOR_MAX};
use super::peers::{
    AddressedPeerRequest, MasterLiveness, NodeStatus, PeerNetwork, PeerRequest, SnapshotCopy,
    UNREADABLE_REQUEST, encode_response,
};
use super::restore::open_state_machine;
use super::snapshot_transfer::SnapshotReceiver;
use super::store::log::LogStore;
use super::store::machine::{self, ControllerStateMachine, Raft};
use super::store::{self, LockedDataDir, NodeIdentity};
use super::types::{NodeId, RaftNode, Types, Vote};
use crate::config::NamesrvConfig;
use anyhow::{Context, ensure};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ForwardReason;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{Config, Instant as _, SnapshotPolicy};
use ringmq_rules::candidates::ElectionPolicy;
use ringmq_rules::handover;
use ringmq_rules::liveness::{HandoverRequest, LivenessTracker, LivenessVerdict, ReplicaHeartbeat};
use ringmq_rules::replica_set::{CommandRejection, ControllerCommand, ElectedMaster};
use ringmq_rules::scheduler::{ElectionScheduler, LeaderAction};
use ringmq_rules::table::{CommandProposal, ControllerTable, ReplicaSetEntry, unknown_replica_set};
use ringmq_service::tls::PeerDialer;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};

/// The leader of the Raft group sends this many heartbeats in one `election_timeout`.
const HEARTBEATS_PER_TIMEOUT: u64 = 6;
/// Entries between two snapshots, and how many are kept for name servers that are a bit behind.
const SNAPSHOT_EVERY: u64 = 1_000;
const ENTRIES_KEPT: u64 = 100;
/// A silent connection with a request in flight is replaced after this many times
/// `election_timeout`, unless the peer is known to be slow.
const READ_TIMEOUT_FACTOR: u32 = 2;
/// Maximum number of log entries in one frame.
const ENTRIES_PER_FRAME: u64 = 64;
/// How often the leader checks for due actions.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a proposed command to be applied, on a quick network.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for another name server's liveness verdict, unless a vote may take longer.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(300);
/// A forwarded command takes two round trips, and may wait for one that is being replicated.
const ROUND_TRIPS_PER_REQUEST: u32 = 3;
const NO_MAJORITY: &str = "no majority of the name servers is reachable";

/// Why a command was not applied, or may not have been.
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
    /// No majority of the name servers responded in time. The request may still be applied.
    #[error("{0}")]
    NoMajority(String),
}

/// This name server's node in the Raft group that elects masters.
pub struct Controller {
    raft: Raft,
    machine: ControllerStateMachine,
    identity: NodeIdentity,
    peers: PeerNetwork,
    snapshot_receiver: SnapshotReceiver,
    liveness: Mutex<LivenessTracker>,
    started: Instant,
    pub(super) policy: ElectionPolicy,
    pub(super) rack: String,
    health: Mutex<ControllerHealth>,
    rejections: Mutex<RejectedRegistrations>,
    /// The proposals that this name server passes to the leader, and those that it writes as one.
    forwarded: ProposalTurns,
    written: ProposalTurns,
    /// Held during a membership change, which has several steps.
    pub(super) membership_lock: tokio::sync::Mutex<()>,
    /// Tells the election timer of a candidate whose log is behind.
    pub(super) has_denied_stale_candidate: AtomicBool,
    election_timeout: Duration,
}

/// Owns the controller's thread, and stops it on drop.
pub struct ControllerHandle {
    controller: Arc<Controller>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl ControllerHandle {
    /// Returns the controller.
    pub fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }
}

impl Drop for ControllerHandle {
    fn drop(&mut self) {
        // An error means that the thread has ended.
        let _ = self.stop.take().map(|stop| stop.send(()));
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the controller's thread panicked");
        }
    }
}

/// Opens the data directory, and starts the controller on a thread of its own. `address` is where
/// the name server listens.
pub fn start(
    config: &NamesrvConfig,
    address: &str,
    dial: PeerDialer,
) -> anyhow::Result<ControllerHandle> {
    let opened = ControllerSetup::new(config, address, dial)?;
    let (stop, stopped) = oneshot::channel();
    let (ready, started) = mpsc::channel();
    let thread = std::thread::Builder::new()
        .name("ringmq-controller".to_owned())
        .spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.context("making a runtime");
            let ended = runtime.and_then(|runtime| runtime.block_on(opened.run(stopped, &ready)));
            if let Err(mpsc::SendError(Err(error))) = ended.or_else(|error| ready.send(Err(error)))
            {
                tracing::error!("the controller has stopped: {error:#}");
            }
        })
        .context("starting the controller's thread")?;
    let controller = started.recv().context("the controller's thread ended at once")??;
    Ok(ControllerHandle { controller, stop: Some(stop), thread: Some(thread) })
}

/// The opened storage and the settings with which the controller's thread starts Raft.
struct ControllerSetup {
    directory: LockedDataDir,
    log: LogStore,
    peers: BTreeMap<NodeId, String>,
    config: NamesrvConfig,
    dial: PeerDialer,
}

impl ControllerSetup {
    fn new(
        config: &NamesrvConfig,
        address: &str,
        dial: PeerDialer,
    ) -> anyhow::Result<ControllerSetup> {
        let node = config.controller;
        let mut peers = config.peers.0.clone();
        if peers.is_empty() {
            peers.insert(node, address.to_owned());
        }
        ensure!(
            peers.contains_key(&node),
            "--peers does not have this name server: add {node}=HOST:PORT, where the others reach it"
        );
        let disk = uuid::Uuid::new_v4().as_u64_pair().1;
        let path = config.data_dir.as_deref().context("`data_dir` is not set")?;
        let directory = store::open(path, node, disk)?;
        let log = LogStore::open(path)?;
        Ok(ControllerSetup { directory, log, peers, config: config.clone(), dial })
    }

    async fn run(
        self,
        stopped: oneshot::Receiver<()>,
        ready: &mpsc::Sender<anyhow::Result<Arc<Controller>>>,
    ) -> anyhow::Result<()> {
        let ControllerSetup { directory, log, peers, config, dial } = self;
        let millis = |time: Duration| time.as_millis() as u64;
        let silence_ms = millis(config.replica_silence);
        let election_timeout = config.election_timeout;
        let raft_config = Arc::new(raft_config(millis(election_timeout))?);
        let peers = PeerNetwork::new(peers, dial, election_timeout * READ_TIMEOUT_FACTOR);
        let machine = open_state_machine(&directory.path, directory.identity, &log, &peers).await?;
        let log = log.purging_after_snapshot(machine.watch_durable_snapshot());
        let copy = CopiedDirectory::detect(&directory.path);
        let raft = Raft::new(config.controller, raft_config, peers.clone(), log, machine.clone());
        let controller = Arc::new(Controller {
            raft: raft.await.context("starting the Raft library")?,
            machine,
            identity: directory.identity,
            peers,
            snapshot_receiver: SnapshotReceiver::default(),
            liveness: Mutex::new(LivenessTracker::new(silence_ms, 0)),
            started: Instant::now(),
            policy: ElectionPolicy {
                heartbeat_timeout_ms: silence_ms,
                offline_member_wait_ms: millis(config.return_wait),
                clock_skew_ms_max: millis(config.max_clock_skew),
                majority_after_full_restart: config.elect_by_majority,
            },
            rack: config.rack.clone(),
            health: Mutex::new(ControllerHealth::new(
                election_timeout,
                config.replica_silence,
                copy,
            )),
            rejections: Mutex::default(),
            forwarded: ProposalTurns::default(),
            written: ProposalTurns::default(),
            membership_lock: tokio::sync::Mutex::new(()),
            has_denied_stale_candidate: AtomicBool::new(false),
            election_timeout,
        });
        // The receiver waits for this message.
        let _ = ready.send(Ok(controller.clone()));
        let scheduler = ElectionScheduler::new(controller.policy);
        tokio::select! {
            _ = stopped => {}
            () = controller.clone().maintain_membership() => {}
            () = controller.clone().campaign() => {}
            () = controller.clone().watch_disk(directory.path.clone()) => {}
            () = controller.clone().guard_against_copies(directory.path.clone()) => {}
            () = controller.clone().watch_health() => {}
            () = controller.clone().ask_for_unheard_slaves() => {}
            () = controller.clone().run_leader_loop(scheduler) => {}
        }
        controller.raft.shutdown().await.context("stopping the Raft library")
    }
}

fn raft_config(election_timeout_ms: u64) -> anyhow::Result<Config> {
    let config = Config {
        cluster_name: "ringmq".to_owned(),
        heartbeat_interval: election_timeout_ms / HEARTBEATS_PER_TIMEOUT,
        // The longer one is also the leader's lease, which `heartbeat` extends on a slow network.
        election_timeout_min: election_timeout_ms / 2,
        election_timeout_max: election_timeout_ms,
        // This is for one chunk. The link notices a dead peer sooner.
        install_snapshot_timeout: election_timeout_ms * u64::from(TIMEOUT_FACTOR_MAX),
        max_payload_entries: ENTRIES_PER_FRAME,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        // A follower that was restored from a backup gets the log again. Refusing it would prevent
        // no loss: that needs a leader which never saw the follower's longer log.
        allow_log_reversion: Some(true),
        // A leader that restarts may be on an old copy of its disk, so it begins as a follower.
        enable_leader_restore: Some(false),
        // `campaign` begins the elections.
        enable_elect: false,
        ..Config::default()
    };
    config.validate().context("`election_timeout` is too short")
}

impl Controller {
    /// Proposes a command to the leader, local or remote, and waits until it is applied.
    pub async fn propose(
        &self,
        proposal: CommandProposal,
    ) -> Result<ReplicaSetEntry, ProposalError> {
        let mut reason = NO_MAJORITY.to_owned();
        let deadline = tokio::time::Instant::now() + self.plus_round_trips(PROPOSE_TIMEOUT);
        // Copies that waited longer would use up the requests of their broker's connection.
        let Ok(_turn) = timeout(PROPOSE_TIMEOUT, self.forwarded.wait(&proposal)).await else {
            return Err(ProposalError::NoMajority(self.fault().unwrap_or(reason)));
        };
        loop {
            // Commands name the state that they change, so a retry is safe.
            match timeout_at(deadline, self.send_to_leader(&proposal)).await {
                Ok(Ok(result)) => return Ok(result?),
                Ok(Err(error)) => reason = error.to_string(),
                Err(_) => {
                    self.record_commit_failure();
                    let reason = self.fault().unwrap_or(reason);
                    return Err(ProposalError::NoMajority(format!(
                        "{reason}; try again, or read the entry"
                    )));
                }
            }
            if timeout_at(deadline, sleep(TICK_INTERVAL)).await.is_err() {
                self.record_commit_failure();
                let reason = self.fault().unwrap_or(reason);
                return Err(ProposalError::NoMajority(reason));
            }
        }
    }

    async fn send_to_leader(
        &self,
        proposal: &CommandProposal,
    ) -> io::Result<Result<ReplicaSetEntry, CommandRejection>> {
        let Some((leader, node)) = self.leader() else {
            return Err(io::Error::other("the name servers have no leader at the moment"));
        };
        if leader == self.identity.node {
            return self.commit_as_leader(proposal.clone()).await;
        }
        let call = AddressedPeerRequest {
            to: Some((leader, node.disk)),
            ask: PeerRequest::Give(proposal.clone()),
        };
        self.peers.call(&node.address, &call).await
    }

    /// Commits and applies a command as the leader.
    async fn commit_as_leader(
        &self,
        proposal: CommandProposal,
    ) -> io::Result<Result<ReplicaSetEntry, CommandRejection>> {
        let _turn = self.written.wait(&proposal).await;
        // An entry would renew the lease of this leader, as a heartbeat does.
        if self.health().reachability.is_resigning() {
            return Err(io::Error::other("the name servers are changing their leader"));
        }
        // A command that changes nothing is not written: brokers repeat their requests.
        let decided = self.machine.with_table(|table| {
            let changes = table.dry_run(&proposal)?.is_some();
            Ok(table.sets.get(&proposal.set).filter(|_| !changes).cloned())
        });
        let unchanged = match decided {
            Err(refused) => return Ok(Err(refused)),
            Ok(unchanged) => unchanged,
        };
        self.mark_sender_alive(&proposal);
        if matches!(proposal.command, ControllerCommand::FailOver { accept_loss: true, .. }) {
            self.liveness().record_loss_accepted(&proposal.set, self.now_ms());
        }
        if let Some(entry) = unchanged {
            return Ok(Ok(entry));
        }
        let written = self.raft.client_write(proposal.clone()).await.map_err(|error| {
            match error.forward_to_leader().map(|forward| &forward.reason) {
                // The library's text would ask the operator to forward the request.
                Some(ForwardReason::LeaseExpired) => io::Error::other(NO_MAJORITY),
                _ => io::Error::other(error),
            }
        })?;
        self.mark_sender_alive(&proposal);
        written.data.ok_or_else(|| io::Error::other("the entry was no command"))
    }

    /// Counts a request as a heartbeat if it comes from a registered incarnation. Otherwise a
    /// broker that has moved would keep its own old address alive, and be rejected because of it.
    fn mark_sender_alive(&self, proposal: &CommandProposal) {
        let (number, id) = match &proposal.command {
            ControllerCommand::Register(new)
                if self.is_registered(&proposal.set, new.number, new.id, new.run) =>
            {
                (new.number, new.id)
            }
            ControllerCommand::Promise { number, promise, .. } => (*number, promise.id),
            _ => return,
        };
        self.liveness().mark_alive(&proposal.set, number, id, self.now_ms());
    }

    /// Whether the replica has registered with this id and incarnation.
    fn is_registered(&self, set: &str, number: u32, id: u64, incarnation: u64) -> bool {
        self.with_table(|table| {
            let replica = table.sets.get(set).and_then(|entry| entry.set.replicas.get(&number));
            replica.is_some_and(|replica| replica.id == id && replica.run == incarnation)
        })
    }

    /// Returns the entry of a replica set as soon as it has changed after `after`, or after `wait`.
    pub async fn watch(
        &self,
        set: &str,
        after: u64,
        wait: Duration,
    ) -> Result<ReplicaSetEntry, CommandRejection> {
        let mut changes = self.machine.changes();
        let deadline = tokio::time::Instant::now() + wait;
        loop {
            let entry = self.machine.with_table(|table| table.sets.get(set).cloned());
            if let Some(entry) = entry.filter(|entry| entry.change > after) {
                return Ok(entry);
            }
            let changed = timeout_at(deadline, changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                let entry = self.machine.with_table(|table| table.sets.get(set).cloned());
                return entry.ok_or_else(|| unknown_replica_set(set));
            }
        }
    }

    /// Returns the unchanged entry if the master is [asked to hand over](handover::ask_master_instead)
    /// in place of this command.
    pub fn ask_master_instead(&self, proposal: &CommandProposal) -> Option<ReplicaSetEntry> {
        let CommandProposal { set: name, command } = proposal;
        let entry = self.with_table(|table| table.sets.get(name).cloned())?;
        let now_ms = self.now_ms();
        let asks =
            handover::ask_master_instead(name, &entry.set, &mut self.liveness(), command, now_ms);
        if asks {
            tracing::info!(set = name, "the master is asked to hand over");
        }
        asks.then_some(entry)
    }

    /// Records a replica's heartbeat. Fails if the replica has to register first.
    pub fn handle_heartbeat(
        &self,
        set: &str,
        number: u32,
        heartbeat: ReplicaHeartbeat,
    ) -> Result<Option<HandoverRequest>, CommandRejection> {
        self.health().reachability.record_heartbeat(Instant::now());
        if !self.is_registered(set, number, heartbeat.data_dir_id, heartbeat.incarnation) {
            let text = format!("replica {number} of {set:?} has not registered since it started");
            return Err(CommandRejection::Unknown(text));
        }
        let (mut liveness, master_epoch) = (self.liveness(), heartbeat.master_epoch);
        liveness.record_heartbeat(set, number, heartbeat, self.now_ms());
        Ok(liveness.take_handover_request(set, master_epoch, self.now_ms()))
    }

    /// Calls `read` with the table. This takes a lock, so `read` must be short.
    pub fn with_table<T>(&self, read: impl FnOnce(&ControllerTable) -> T) -> T {
        self.machine.with_table(read)
    }

    /// Whether the broker at this address is the master of a replica set.
    pub fn is_elected_master(&self, set: &str, address: &str) -> bool {
        self.with_table(|table| {
            let set = table.sets.get(set).map(|entry| &entry.set);
            let set = set.filter(|set| set.election.is_none());
            let master = set.and_then(|set| set.replicas.get(&set.master?.number));
            master.is_some_and(|master| master.address == address)
        })
    }

    /// Locks the heartbeats that this name server has received from replicas.
    pub fn liveness(&self) -> MutexGuard<'_, LivenessTracker> {
        self.liveness.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Milliseconds since the controller started: the clock for [`Controller::liveness`].
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns the Raft node id of this name server.
    pub fn node_id(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the voters, including a membership change that is not committed yet.
    pub fn voters(&self) -> BTreeMap<NodeId, RaftNode> {
        self.resolve_addresses(machine::voters(
            self.raft.metrics().borrow_watched().membership_config.membership(),
        ))
    }

    /// Returns the committed voters. Any minority of them may fail.
    pub fn committed_voters(&self) -> BTreeMap<NodeId, RaftNode> {
        self.resolve_addresses(self.machine.voters())
    }

    fn resolve_addresses(&self, voters: BTreeMap<NodeId, RaftNode>) -> BTreeMap<NodeId, RaftNode> {
        voters.iter().map(|(id, node)| (*id, self.peers.resolve_address(*id, node))).collect()
    }

    /// Returns the leader that this name server follows, or itself.
    pub fn leader(&self) -> Option<(NodeId, RaftNode)> {
        let (leader, silence) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            // The leader has only the first, and a follower only the second.
            let contact = metrics.last_quorum_acked.or(metrics.last_leader_contact);
            (metrics.current_leader?, contact.map(|at| at.elapsed()))
        };
        let mut voters = self.voters();
        // For the library, a leader stays in office until a majority has begun an election.
        let is_long = |silence| silence > 2 * self.adapted_election_timeout();
        let is_alone = leader == self.node_id() && voters.len() <= 1;
        let is_cut_off = !is_alone && silence.is_none_or(is_long);
        (!is_cut_off).then_some((leader, voters.remove(&leader)?))
    }

    /// Returns the leader, if commands are committed.
    pub fn leader_if_committing(&self) -> Option<NodeId> {
        self.leader().map(|(leader, _)| leader).filter(|_| self.fault().is_none())
    }

    /// Why this name server does not participate, or commits nothing.
    pub fn fault(&self) -> Option<String> {
        self.health().fault()
    }

    /// What hinders this name server, although it participates.
    pub fn warning(&self) -> Option<String> {
        self.health().warning()
    }

    /// Handles an RPC from another name server, and returns the response as JSON.
    pub async fn handle_peer_call(&self, body: &[u8]) -> Vec<u8> {
        let response = match serde_json::from_slice::<AddressedPeerRequest>(body) {
            Err(error) => Err(format!("{UNREADABLE_REQUEST}: {error}")),
            Ok(AddressedPeerRequest { to: Some(to), .. }) if to.0 != self.identity.node => {
                Err(format!("it is name server {}, not {}", self.identity.node, to.0))
            }
            Ok(AddressedPeerRequest { to: Some((_, disk)), .. }) if disk != self.identity.disk => {
                Err(format!("it has lost its disk {disk:016x}"))
            }
            Ok(AddressedPeerRequest { ask, .. }) => self.dispatch_peer_request(ask).await,
        };
        response.unwrap_or_else(|error| encode_response::<()>(Err(&error))).into_bytes()
    }

    async fn dispatch_peer_request(&self, request: PeerRequest) -> Result<String, String> {
        fn ok(response: &impl Serialize) -> Result<String, String> {
            Ok(encode_response(Ok(response)))
        }
        let malformed = |error: io::Error| format!("{UNREADABLE_REQUEST}: {error}");
        match request {
            PeerRequest::Append(request) => {
                let request = AppendEntriesRequest::try_from(request).map_err(malformed)?;
                self.check_leader(request.vote)?;
                let last = request.last_log_id();
                let result = self.raft.append_entries(request).await.map_err(PeerRaftError::from);
                ok(&result.map(|result| EncodedAppendResponse::new(result, last)))
            }
            PeerRequest::Vote(request) => {
                let request = self.screen_candidate(request);
                let candidate_log = request.last_log_id;
                let result = self.raft.vote(request).await.map_err(PeerRaftError::from);
                let is_stale = result.as_ref().is_ok_and(|it| it.last_log_id > candidate_log);
                // A query for this name server's progress has no log.
                if is_stale && candidate_log.is_some() {
                    self.has_denied_stale_candidate.store(true, Ordering::Relaxed);
                }
                ok(&result.map(EncodedVoteResponse::from))
            }
            PeerRequest::PreVote(request) => {
                let request = self.screen_candidate(request);
                let result = self.raft.pre_vote(request).await.map_err(PeerRaftError::from);
                ok(&result.map(EncodedVoteResponse::from))
            }
            PeerRequest::Snapshot(chunk) => {
                self.check_leader(chunk.vote.into())?;
                ok(&self.snapshot_receiver.receive(&self.raft, chunk).await.map_err(malformed)?)
            }
            PeerRequest::Give(proposal) => {
                let wait = self.plus_round_trips(PROPOSE_TIMEOUT);
                let result = timeout(wait, self.commit_as_leader(proposal)).await;
                let result = result.map_err(|_| "no majority responded in time".to_owned())?;
                ok(&result.map_err(|error| error.to_string())?)
            }
            PeerRequest::Heard { set, master } => ok(&self.master_liveness(&set, master)),
            PeerRequest::Who => ok(&self.node_status()),
            PeerRequest::Join { node, at, members } => {
                self.handle_join(node, at, members).await.map_err(|error| format!("{error:#}"))?;
                ok(&())
            }
            PeerRequest::CopySnapshot { node, disk } => ok(&self.snapshot_for_member(node, disk)?),
        }
    }

    /// Fails if this name server is on a copy of its directory, and may have deposed this leader.
    fn check_leader(&self, vote: Vote) -> Result<(), String> {
        let health = self.health();
        let doubts = health.copy.as_ref().filter(|copy| !copy.accepts_vote(vote));
        doubts.map_or(Ok(()), |copy| Err(copy.fault()))
    }

    /// Returns the request, or one that is denied if a copy of a directory must not grant it.
    fn screen_candidate(&self, request: EncodedVoteRequest) -> VoteRequest<Types> {
        let request = VoteRequest::<Types>::from(request);
        let is_acceptable = self.health().copy.as_ref().is_none_or(|copy| {
            copy.accepts_vote(request.vote) && copy.accepts_log(request.last_log_id)
        });
        if is_acceptable { request } else { progress_query() }
    }

    fn snapshot_for_member(&self, node: NodeId, disk: u64) -> Result<SnapshotCopy, String> {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        if members.membership().get_node(&node).is_none_or(|known| known.disk != disk) {
            return Err(format!("name server {node} on disk {disk:016x} is not in its quorum"));
        }
        let (meta, table) = self.machine.snapshot().ok_or("it has no snapshot")?;
        Ok(SnapshotCopy {
            meta: (&meta).into(),
            table: String::from_utf8(table).map_err(|error| error.to_string())?,
        })
    }

    fn master_liveness(&self, set: &str, master: ElectedMaster) -> MasterLiveness {
        let liveness = self.liveness();
        let now_ms = self.now_ms();
        let opinion = liveness.verdict(set, master.number, master.run, now_ms);
        let last = liveness.last_heartbeat(set, master.number, now_ms);
        let alone = last.filter(|(_, heartbeat)| {
            heartbeat.began_without_controller && heartbeat.incarnation == master.run
        });
        MasterLiveness { opinion, alone: alone.map(|(_, heartbeat)| heartbeat.master_epoch) }
    }

    pub(super) fn node_status(&self) -> NodeStatus {
        let peers = self.peers.configured().clone();
        let members = self.voters();
        let health = self.health();
        let unreached = health.reachability.unreached.clone();
        let hears_replicas = health.reachability.hears_replicas(Instant::now());
        NodeStatus { disk: self.identity.disk, peers, members, unreached, hears_replicas }
    }

    /// The RPC client for the other name servers.
    pub(super) fn peers(&self) -> &PeerNetwork {
        &self.peers
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// Returns `election_timeout`, or more while the disk or the network is too slow for it.
    pub(super) fn adapted_election_timeout(&self) -> Duration {
        self.health().adapted_election_timeout()
    }

    /// Lengthens the timeout that a request to other name servers has on a quick network.
    pub(super) fn plus_round_trips(&self, timeout: Duration) -> Duration {
        let needed = self.health().round_trips.to_majority() * ROUND_TRIPS_PER_REQUEST;
        timeout + needed.min(self.election_timeout * TIMEOUT_FACTOR_MAX)
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.raft
    }

    pub(super) fn health(&self) -> MutexGuard<'_, ControllerHealth> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn rejections(&self) -> MutexGuard<'_, RejectedRegistrations> {
        self.rejections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the scheduler's due actions whenever this name server is the leader.
    async fn run_leader_loop(self: Arc<Controller>, mut scheduler: ElectionScheduler) {
        let mut known = None;
        loop {
            sleep(TICK_INTERVAL).await;
            let ended = self.raft.metrics().borrow_watched().running_state.clone();
            if let Err(error) = ended {
                let fault = format!("the controller of this name server has stopped: {error}");
                tracing::error!("{fault}; restart it");
                self.health().raft_stop_error = Some(fault);
                return std::future::pending().await;
            }
            let leader = self.leader().map(|(leader, _)| leader);
            if leader != known {
                tracing::info!(
                    ?leader,
                    node = self.identity.node,
                    "the controller's leader changed"
                );
                known = leader;
            }
            if leader != Some(self.identity.node) {
                scheduler.reset();
                continue;
            }
            let now_ms = self.now_ms();
            let due = self
                .machine
                .with_table(|table| scheduler.due_actions(table, &self.liveness(), now_ms));
            // A whole machine with many brokers may fail at once.
            let mut tasks = JoinSet::new();
            for action in due {
                tasks.spawn(self.clone().execute_action(action));
            }
            while tasks.join_next().await.is_some() {}
        }
    }

    async fn execute_action(self: Arc<Controller>, action: LeaderAction) {
        let proposal = match action {
            LeaderAction::Propose(proposal) if self.ask_master_instead(&proposal).is_some() => {
                return;
            }
            LeaderAction::Propose(proposal) => proposal,
            LeaderAction::SuspectMaster(master, proposal) => {
                let Some(command) = self.confirm_master_failure(master, &proposal).await else {
                    return;
                };
                CommandProposal { command, ..proposal }
            }
        };
        let text = format!("{proposal:?}");
        let is_routine = matches!(&proposal.command, ControllerCommand::Reached { numbers, .. } if numbers.is_empty());
        let wait = self.plus_round_trips(PROPOSE_TIMEOUT);
        match timeout(wait, self.commit_as_leader(proposal)).await {
            Ok(Ok(Ok(_))) if is_routine => {}
            Ok(Ok(Ok(entry))) => {
                let epoch = entry.set.epoch;
                let master = entry.set.master;
                tracing::info!(command = text, epoch, ?master, "a replica set changed");
            }
            Ok(Ok(Err(refused))) => tracing::debug!(command = text, %refused, "not done"),
            Ok(Err(error)) => tracing::warn!(command = text, %error, "not done"),
            Err(_) => tracing::warn!(command = text, "not done: no majority is reachable"),
        }
    }

    /// Returns the command if a majority of the name servers gets no heartbeats from the master. If
    /// one reports that the master began an epoch without the controller, returns `ControllerCommand::Alone`
    /// instead.
    async fn confirm_master_failure(
        &self,
        master: ElectedMaster,
        proposal: &CommandProposal,
    ) -> Option<ControllerCommand> {
        let voters = self.voters();
        let majority = voters.len() / 2 + 1;
        let mut queries = JoinSet::new();
        for (id, node) in voters.into_iter().filter(|(id, _)| *id != self.identity.node) {
            let ask = PeerRequest::Heard { set: proposal.set.clone(), master };
            let call = AddressedPeerRequest { to: Some((id, node.disk)), ask };
            let peers = self.peers.clone();
            let wait = self.plus_round_trips(VERDICT_TIMEOUT.max(self.election_timeout / 2));
            queries.spawn(async move {
                timeout(wait, peers.call::<MasterLiveness>(&node.address, &call)).await
            });
        }
        let mut silent = 1;
        while let Some(response) = queries.join_next().await {
            let Ok(Ok(Ok(MasterLiveness { opinion, alone }))) = response else { continue };
            let known =
                self.with_table(|table| table.sets.get(&proposal.set).map(|e| e.set.clone()))?;
            let ElectedMaster { number, run } = master;
            if let Some(led) = alone.filter(|led| *led > known.epoch) {
                let id = known.in_sync.get(&number)?.id;
                return Some(ControllerCommand::Alone { epoch: known.epoch, led, number, id, run });
            }
            silent += usize::from(opinion == LivenessVerdict::Silent);
        }
        (silent >= majority).then(|| proposal.command.clone())
    }
}
