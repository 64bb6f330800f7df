//! One name server of the controller: the Raft library around the table of sets, and the thread on
//! which it runs.
//!
//! The thread is not that of the name server's connections: its writes wait for the disk, and
//! routes are served meanwhile.

use super::admission::Rejections;
use super::health::Health;
use super::peers::{Ask, Call, Copied, Heard, Peers, Who};
use super::restore::open_machine;
use super::store::log::LogStore;
use super::store::machine::{self, Machine};
use super::store::{self, Directory, Identity};
use super::types::{Node, NodeId, Raft};
use crate::config::NamesrvConfig;
use anyhow::{Context, ensure};
use openraft::{Config, SnapshotPolicy};
use ringmq_rules::candidates::Policy;
use ringmq_rules::duties::{Duties, Duty};
use ringmq_rules::liveness::{Beat, Opinion, Presence};
use ringmq_rules::set::{Command, Master, Refused};
use ringmq_rules::table::{Entry, Order, Table, unknown};
use ringmq_service::tls::Dial;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};

/// The leader of the Raft group sends this many signs of life in one `election_timeout`.
const HEARTBEATS: u64 = 6;
/// Entries between two snapshots, and how many are kept for name servers that are a bit behind.
const SNAPSHOT_EVERY: u64 = 1_000;
const ENTRIES_KEPT: u64 = 100;
/// Most bytes of a snapshot in one frame; as JSON they are four times as long.
const SNAPSHOT_CHUNK: u64 = 32 << 10;
/// A connection that owes a response is replaced after this many times `election_timeout`. The same
/// time is allowed for a chunk of a snapshot.
const SILENT_TIMEOUTS: u32 = 2;
/// Most entries in one frame.
const ENTRIES_PER_FRAME: u64 = 64;
/// How often the leader looks for something to do.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Longest wait for a command to be carried out.
const GIVE_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for the opinion of another name server, unless a vote may take longer.
const OPINION_WAIT: Duration = Duration::from_millis(300);

/// Why a request was not carried out, or may not have been.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The rules refuse it.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// No majority of the name servers answered in time. The request may still be carried out.
    #[error("{0}")]
    NoMajority(String),
}

/// See the module.
pub struct Controller {
    raft: Raft,
    machine: Machine,
    identity: Identity,
    peers: Peers,
    presence: Mutex<Presence>,
    started: Instant,
    pub(super) policy: Policy,
    health: Mutex<Health>,
    rejections: Mutex<Rejections>,
    /// Held during a change of the name servers, which has several steps.
    pub(super) changing: tokio::sync::Mutex<()>,
    election_timeout: Duration,
}

/// A controller that runs. Dropping it stops it.
pub struct Running {
    controller: Arc<Controller>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Running {
    /// Returns the controller.
    pub fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }
}

impl Drop for Running {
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
pub fn start(config: &NamesrvConfig, address: &str, dial: Dial) -> anyhow::Result<Running> {
    let opened = Opened::new(config, address, dial)?;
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
    Ok(Running { controller, stop: Some(stop), thread: Some(thread) })
}

/// Everything that the library needs, which runs on the controller's thread.
struct Opened {
    directory: Directory,
    log: LogStore,
    peers: BTreeMap<NodeId, String>,
    config: NamesrvConfig,
    dial: Dial,
}

impl Opened {
    fn new(config: &NamesrvConfig, address: &str, dial: Dial) -> anyhow::Result<Opened> {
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
        let directory = store::open(&config.data_dir, node, disk)?;
        let log = LogStore::open(&config.data_dir)?;
        log.resign(node);
        Ok(Opened { directory, log, peers, config: config.clone(), dial })
    }

    async fn run(
        self,
        stopped: oneshot::Receiver<()>,
        ready: &mpsc::Sender<anyhow::Result<Arc<Controller>>>,
    ) -> anyhow::Result<()> {
        let Opened { directory, log, peers, config, dial } = self;
        let millis = |time: Duration| time.as_millis() as u64;
        let silence_ms = millis(config.replica_silence);
        let election_timeout = config.election_timeout;
        let raft_config = Arc::new(raft_config(millis(election_timeout))?);
        let peers = Peers::new(peers, dial, election_timeout * SILENT_TIMEOUTS);
        let machine = open_machine(&config.data_dir, directory.identity, &log, &peers).await?;
        let log = log.behind(machine.stored());
        let raft = Raft::new(config.controller, raft_config, peers.clone(), log, machine.clone());
        let controller = Arc::new(Controller {
            raft: raft.await.context("starting the Raft library")?,
            machine,
            identity: directory.identity,
            peers,
            presence: Mutex::new(Presence::new(silence_ms, 0)),
            started: Instant::now(),
            policy: Policy {
                silence_ms,
                return_wait_ms: millis(config.return_wait),
                clock_skew_ms_max: millis(config.max_clock_skew),
                by_majority: config.elect_by_majority,
            },
            health: Mutex::new(Health::new(election_timeout)),
            rejections: Mutex::default(),
            changing: tokio::sync::Mutex::new(()),
            election_timeout,
        });
        // The receiver waits for this message.
        let _ = ready.send(Ok(controller.clone()));
        let duties = Duties::new(controller.policy);
        tokio::select! {
            _ = stopped => {}
            () = controller.clone().keep_group() => {}
            () = controller.clone().watch_health() => {}
            () = controller.clone().look_after(duties) => {}
        }
        controller.raft.shutdown().await.context("stopping the Raft library")
    }
}

fn raft_config(election_timeout_ms: u64) -> anyhow::Result<Config> {
    let config = Config {
        cluster_name: "ringmq".to_owned(),
        heartbeat_interval: election_timeout_ms / HEARTBEATS,
        // Each name server waits for a random time between these two.
        election_timeout_min: election_timeout_ms / 2,
        election_timeout_max: election_timeout_ms,
        install_snapshot_timeout: election_timeout_ms * u64::from(SILENT_TIMEOUTS),
        max_payload_entries: ENTRIES_PER_FRAME,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_EVERY),
        snapshot_max_chunk_size: SNAPSHOT_CHUNK,
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    };
    config.validate().context("`election_timeout` is too short")
}

impl Controller {
    /// Gives a command to the leader, wherever it is, and waits until it is carried out.
    pub async fn give(&self, order: Order) -> Result<Entry, Fault> {
        let mut why = "no majority of the name servers is reachable".to_owned();
        let deadline = tokio::time::Instant::now() + GIVE_WAIT;
        loop {
            // Commands name what they change, so a second copy does no harm.
            match timeout_at(deadline, self.pass_on(&order)).await {
                Ok(Ok(result)) => return Ok(result?),
                Ok(Err(error)) => why = error.to_string(),
                Err(_) => {
                    self.note_failure();
                    let why = self.fault().unwrap_or(why);
                    return Err(Fault::NoMajority(format!("{why}; try again, or read the entry")));
                }
            }
            if timeout_at(deadline, sleep(LOOK_EVERY)).await.is_err() {
                self.note_failure();
                let why = self.fault().unwrap_or(why);
                return Err(Fault::NoMajority(why));
            }
        }
    }

    async fn pass_on(&self, order: &Order) -> io::Result<Result<Entry, Refused>> {
        let Some((leader, node)) = self.leader() else {
            return Err(io::Error::other("the name servers have no leader at the moment"));
        };
        if leader == self.identity.node {
            return self.carry_out(order.clone()).await;
        }
        let call = Call { to: Some((leader, node.disk)), ask: Ask::Give(order.clone()) };
        self.peers.call(&node.address, &call).await
    }

    /// Carries out a command as the leader.
    async fn carry_out(&self, order: Order) -> io::Result<Result<Entry, Refused>> {
        // What changes nothing is not written: brokers repeat their requests.
        let decided = self.machine.table(|table| {
            let changes = table.decide(&order)?.is_some();
            Ok(table.sets.get(&order.set).filter(|_| !changes).cloned())
        });
        let unchanged = match decided {
            Err(refused) => return Ok(Err(refused)),
            Ok(unchanged) => unchanged,
        };
        self.touch(&order);
        if matches!(order.command, Command::FailOver { accept_loss: true, .. }) {
            self.presence().accept_loss(&order.set, self.now_ms());
        }
        if let Some(entry) = unchanged {
            return Ok(Ok(entry));
        }
        let written = self.raft.client_write(order.clone()).await.map_err(io::Error::other)?;
        self.touch(&order);
        written.data.ok_or_else(|| io::Error::other("the entry was no command"))
    }

    /// Counts a request as a heartbeat, if it is of the start of a broker that the table has.
    /// Otherwise a broker that has moved would keep its own old address alive, and be refused for it.
    fn touch(&self, order: &Order) {
        let (number, id) = match &order.command {
            Command::Register(new) if self.knows(&order.set, new.number, (new.id, new.run)) => {
                (new.number, new.id)
            }
            Command::Promise { number, promise, .. } => (*number, promise.id),
            _ => return,
        };
        self.presence().touch(&order.set, number, id, self.now_ms());
    }

    /// Whether the replica has registered with this id and run.
    fn knows(&self, set: &str, number: u32, start: (u64, u64)) -> bool {
        self.table(|table| {
            let replica = table.sets.get(set).and_then(|entry| entry.set.replicas.get(&number));
            replica.is_some_and(|replica| (replica.id, replica.run) == start)
        })
    }

    /// Returns the entry of a set as soon as it has changed after `after`, or after `wait`.
    pub async fn watch(&self, set: &str, after: u64, wait: Duration) -> Result<Entry, Refused> {
        let mut changes = self.machine.changes();
        let deadline = tokio::time::Instant::now() + wait;
        loop {
            let entry = self.machine.table(|table| table.sets.get(set).cloned());
            if let Some(entry) = entry.filter(|entry| entry.change > after) {
                return Ok(entry);
            }
            let changed = timeout_at(deadline, changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                let entry = self.machine.table(|table| table.sets.get(set).cloned());
                return entry.ok_or_else(|| unknown(set));
            }
        }
    }

    /// Takes a sign of life. Fails if the replica has to register first.
    pub fn beat(&self, set: &str, number: u32, beat: Beat) -> Result<(), Refused> {
        if !self.knows(set, number, (beat.id, beat.run)) {
            let text = format!("replica {number} of {set:?} has not registered since it started");
            return Err(Refused::Unknown(text));
        }
        self.presence().beat(set, number, beat, self.now_ms());
        Ok(())
    }

    /// Looks at the table. This takes a lock, so `look` must be short.
    pub fn table<T>(&self, look: impl FnOnce(&Table) -> T) -> T {
        self.machine.table(look)
    }

    /// Whether the broker at this address is the master of a set.
    pub fn has_elected(&self, set: &str, address: &str) -> bool {
        self.table(|table| {
            let set = table.sets.get(set).map(|entry| &entry.set);
            let set = set.filter(|set| set.election.is_none());
            let master = set.and_then(|set| set.replicas.get(&set.master?.number));
            master.is_some_and(|master| master.address == address)
        })
    }

    /// Returns when which replica was heard of here.
    pub fn presence(&self) -> MutexGuard<'_, Presence> {
        self.presence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the time for [`Controller::presence`].
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns the number of this name server.
    pub fn node(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the name servers that vote, also if a change is not agreed on yet.
    pub fn voters(&self) -> BTreeMap<NodeId, Node> {
        self.locate(machine::voters(self.raft.metrics().borrow().membership_config.membership()))
    }

    /// Returns the name servers that vote. Any minority of them may fail.
    pub fn settled_voters(&self) -> BTreeMap<NodeId, Node> {
        self.locate(self.machine.voters())
    }

    fn locate(&self, voters: BTreeMap<NodeId, Node>) -> BTreeMap<NodeId, Node> {
        voters.iter().map(|(id, node)| (*id, self.peers.locate(*id, node))).collect()
    }

    /// Returns the leader that this name server follows, or itself.
    pub fn leader(&self) -> Option<(NodeId, Node)> {
        let (leader, silent_ms) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.current_leader?, metrics.millis_since_quorum_ack)
        };
        let mut voters = self.voters();
        // The library lets a leader go on without a majority.
        let is_long = |ms| Duration::from_millis(ms) > 2 * self.election_timeout;
        let is_cut_off = leader == self.node() && voters.len() > 1 && silent_ms.is_none_or(is_long);
        Some((leader, voters.remove(&leader)?)).filter(|_| !is_cut_off)
    }

    /// Returns the leader, if commands are committed.
    pub fn working_leader(&self) -> Option<NodeId> {
        self.leader().map(|(leader, _)| leader).filter(|_| self.fault().is_none())
    }

    /// Why this name server takes no part, or commits nothing.
    pub fn fault(&self) -> Option<String> {
        self.health().fault()
    }

    /// Answers another name server of the group.
    pub async fn answer(&self, body: &[u8]) -> Vec<u8> {
        let told = match serde_json::from_slice::<Call>(body) {
            Err(error) => Err(format!("the request cannot be read: {error}")),
            Ok(Call { to: Some(to), .. }) if to.0 != self.identity.node => {
                Err(format!("it is name server {}, not {}", self.identity.node, to.0))
            }
            Ok(Call { to: Some((_, disk)), .. }) if disk != self.identity.disk => {
                Err(format!("it has lost its disk {disk:016x}"))
            }
            Ok(Call { ask, .. }) => self.tell(ask).await,
        };
        // Strings can always be written as JSON.
        let told = told.unwrap_or_else(|error| serde_json::json!({ "Err": error }).to_string());
        told.into_bytes()
    }

    async fn tell(&self, ask: Ask) -> Result<String, String> {
        fn ok(answer: &impl Serialize) -> Result<String, String> {
            let text = serde_json::to_string(answer).map_err(|error| error.to_string())?;
            Ok(format!("{{\"Ok\":{text}}}"))
        }
        match ask {
            Ask::Append(request) => ok(&self.raft.append_entries(request).await),
            Ask::Vote(request) => ok(&self.raft.vote(request).await),
            Ask::Snapshot(request) => ok(&self.raft.install_snapshot(request).await),
            Ask::Give(order) => {
                let given = timeout(GIVE_WAIT, self.carry_out(order)).await;
                let given = given.map_err(|_| "no majority responded in time".to_owned())?;
                ok(&given.map_err(|error| error.to_string())?)
            }
            Ask::Heard { set, master } => ok(&self.heard(&set, master)),
            Ask::Who => ok(&self.who()),
            Ask::Join { node, at, members } => {
                self.take_in(node, at, members).await.map_err(|error| format!("{error:#}"))?;
                ok(&())
            }
            Ask::CopySnapshot { node, disk } => ok(&self.copy_snapshot(node, disk)?),
        }
    }

    fn copy_snapshot(&self, node: NodeId, disk: u64) -> Result<Copied, String> {
        let members = self.raft.metrics().borrow().membership_config.clone();
        if members.membership().get_node(&node).is_none_or(|known| known.disk != disk) {
            return Err(format!("name server {node} on disk {disk:016x} is not in its quorum"));
        }
        let (meta, table) = self.machine.snapshot().ok_or("it has no snapshot")?;
        Ok(Copied { meta, table: String::from_utf8(table).map_err(|error| error.to_string())? })
    }

    fn heard(&self, set: &str, master: Master) -> Heard {
        let (presence, now_ms) = (self.presence(), self.now_ms());
        let opinion = presence.opinion(set, master.number, master.run, now_ms);
        let last = presence.last(set, master.number, now_ms);
        let alone = last.filter(|(_, beat)| beat.alone && beat.run == master.run);
        Heard { opinion, alone: alone.map(|(_, beat)| beat.leads) }
    }

    pub(super) fn who(&self) -> Who {
        let peers = self.peers.configured().clone();
        Who { disk: self.identity.disk, peers, members: self.voters() }
    }

    /// How other name servers are reached.
    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.raft
    }

    pub(super) fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn rejections(&self) -> MutexGuard<'_, Rejections> {
        self.rejections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does the leader's duties, while this name server leads.
    async fn look_after(self: Arc<Controller>, mut duties: Duties) {
        let mut known = None;
        loop {
            sleep(LOOK_EVERY).await;
            let ended = self.raft.metrics().borrow().running_state.clone();
            if let Err(error) = ended {
                let fault = format!("the controller of this name server has stopped: {error}");
                tracing::error!("{fault}; restart it");
                self.health().stopped = Some(fault);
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
                duties.rest();
                continue;
            }
            let now_ms = self.now_ms();
            let due = self.machine.table(|table| duties.due(table, &self.presence(), now_ms));
            // A whole machine with many brokers may fail at once.
            let mut done = JoinSet::new();
            for duty in due {
                done.spawn(self.clone().fulfil(duty));
            }
            while done.join_next().await.is_some() {}
        }
    }

    async fn fulfil(self: Arc<Controller>, duty: Duty) {
        let order = match duty {
            Duty::Give(order) => order,
            Duty::Doubt(master, order) => {
                let Some(command) = self.ask_others(master, &order).await else { return };
                Order { command, ..order }
            }
        };
        let text = format!("{order:?}");
        let is_routine =
            matches!(&order.command, Command::Reached { numbers, .. } if numbers.is_empty());
        match timeout(GIVE_WAIT, self.carry_out(order)).await {
            Ok(Ok(Ok(_))) if is_routine => {}
            Ok(Ok(Ok(entry))) => {
                let (epoch, master) = (entry.set.epoch, entry.set.master);
                tracing::info!(command = text, epoch, ?master, "a replica set changed");
            }
            Ok(Ok(Err(refused))) => tracing::debug!(command = text, %refused, "not done"),
            Ok(Err(error)) => tracing::warn!(command = text, %error, "not done"),
            Err(_) => tracing::warn!(command = text, "not done: no majority is reachable"),
        }
    }

    /// Returns the command if a majority of the name servers has not heard of the master either. If
    /// one of them heard that it went on alone, that comes first.
    async fn ask_others(&self, master: Master, order: &Order) -> Option<Command> {
        let voters = self.voters();
        let majority = voters.len() / 2 + 1;
        let mut asked = JoinSet::new();
        for (id, node) in voters.into_iter().filter(|(id, _)| *id != self.identity.node) {
            let ask = Ask::Heard { set: order.set.clone(), master };
            let call = Call { to: Some((id, node.disk)), ask };
            let (peers, wait) = (self.peers.clone(), OPINION_WAIT.max(self.election_timeout / 2));
            asked.spawn(
                async move { timeout(wait, peers.call::<Heard>(&node.address, &call)).await },
            );
        }
        let mut silent = 1;
        while let Some(told) = asked.join_next().await {
            let Ok(Ok(Ok(Heard { opinion, alone }))) = told else { continue };
            let known = self.table(|table| table.sets.get(&order.set).map(|e| e.set.clone()))?;
            let Master { number, run } = master;
            if let Some(led) = alone.filter(|led| *led > known.epoch) {
                let id = known.in_sync.get(&number)?.id;
                return Some(Command::Alone { epoch: known.epoch, led, number, id, run });
            }
            silent += usize::from(opinion == Opinion::Silent);
        }
        (silent >= majority).then(|| order.command.clone())
    }
}
