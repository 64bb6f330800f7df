//! A replica set: a master and perhaps a slave, with one or two shards each. Disks and the links
//! within the set finish at once, so a request is a call. The set can crash between any two of its
//! actions.

use super::super::broker::QueuedInput;
use super::planted::{self, MoveBug};
use crate::CheckResult;
use crate::clock::SimClock;
use crate::disk::{CrashKind, DeviceProfile, SimDisk};
use crate::host::{HostAction, SimHost, is_crash_due, split_frames, take_actions};
use crate::random::SeededRng;
use ringmq_core::ReplicationMode;
use ringmq_core::interface::{Action, Input};
use ringmq_core::route::TopicChange;
use ringmq_core::{ShardConfig, ShardReplica};
use ringmq_test_support::settings::SeedSettings;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The connection of a slave at its master.
const SLAVE_CONNECTION: u64 = 1;

struct ReplicaShardWithDisk {
    config: ShardConfig,
    host: SimHost,
}

pub(super) struct SimReplicaSet {
    pub(super) name: Arc<str>,
    pub(super) shards: u16,
    /// The shards of the master, then those of the slave.
    nodes: Vec<ReplicaShardWithDisk>,
    clock: SimClock,
    random: SeededRng,
    events: VecDeque<(usize, QueuedInput)>,
    connection: u64,
    response: Option<Vec<u8>>,
    /// The topics as last registered with the name server.
    pub(super) registered_topics: BTreeMap<String, TopicChange>,
    /// Actions left until the replica set crashes.
    pub(super) actions_until_crash: Option<u64>,
    pub(super) crashes: u64,
    pub(super) failovers: u64,
    /// Moves that have imported data since the slave was stopped.
    pub(super) unreplicated_moves: BTreeSet<u64>,
    pub(super) bug: Option<MoveBug>,
}

impl SimReplicaSet {
    pub(super) fn new(name: &str, settings: SeedSettings, random: &mut SeededRng) -> SimReplicaSet {
        let shards = random.between(1, 2) as u16;
        let members = random.between(1, 2);
        let log_id = random.next_u64() | 1;
        let segment_bytes = *random.pick(&[128 << 10, 512 << 10]);
        let cache = *random.pick(&[8 << 10, 1 << 20]);
        let mut nodes = Vec::new();
        for (member, shard) in
            (0..members).flat_map(|member| (0..shards).map(move |shard| (member, shard)))
        {
            let mut config = ShardConfig {
                broker: name.to_owned(),
                segment_bytes,
                first_segment_bytes: segment_bytes,
                snapshot_bytes: segment_bytes,
                unit_bytes: 32 << 10,
                tail_cache_bytes: cache,
                transfer_bytes_min: 0,
                scrub_rate: 0,
                clock_hold_ms: 0,
                ..ShardConfig::new(shard, shards, log_id)
            };
            (config.replication.replica_number, config.replication.replica_id) =
                (member as u32, member + 1);
            if members > 1 && !settings.is_default() {
                config.replication.mode = ReplicationMode::Sync;
                config.replication.rejects_below_min = false;
            }
            let fua = random.percent(50);
            let device = DeviceProfile::plain(fua);
            let host = SimHost::new(SimDisk::new(device, random.fork()));
            nodes.push(ReplicaShardWithDisk { config, host });
        }
        SimReplicaSet {
            name: name.into(),
            shards,
            nodes,
            clock: SimClock::default(),
            random: random.fork(),
            events: VecDeque::new(),
            connection: SLAVE_CONNECTION,
            response: None,
            registered_topics: BTreeMap::new(),
            actions_until_crash: None,
            crashes: 0,
            failovers: 0,
            unreplicated_moves: BTreeSet::new(),
            bug: None,
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.nodes[0].host.core.is_some()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.nodes[..self.shards.into()]
            .iter()
            .all(|it| it.host.core.as_ref().is_some_and(ShardReplica::is_ready))
    }

    pub(super) fn replicas(&self) -> u32 {
        self.nodes.len() as u32 / u32::from(self.shards)
    }

    /// Whether the replica set never loses power or its master, so that ASYNC messages must survive
    /// too.
    pub(super) fn never_loses_power_or_master(&self) -> bool {
        self.replicas() == 1 && self.nodes[0].config.log_id.is_multiple_of(3)
    }

    pub(super) fn is_slave_offline(&self) -> bool {
        self.nodes[self.shards.into()..].iter().any(|it| it.host.core.is_none())
    }

    pub(super) fn stop_slave(&mut self) -> CheckResult {
        for (master, node) in self.nodes[self.shards.into()..].iter_mut().enumerate() {
            node.host.crash(CrashKind::Kill);
            let closed = Input::ConnectionClosed { connection: SLAVE_CONNECTION };
            self.events.push_back((master, QueuedInput::Input(closed)));
        }
        self.run_until_idle()
    }

    /// Copies the disks of all replicas.
    pub(super) fn back_up(&self) -> BTreeMap<(u64, u16), SimDisk> {
        let copy = |it: &ReplicaShardWithDisk| {
            ((it.config.replication.replica_id, it.config.shard), it.host.disk.clone())
        };
        self.nodes.iter().map(copy).collect()
    }

    /// Stops all replicas, and gives each its disks of a backup. `master` led the set then.
    pub(super) fn restore(&mut self, mut backup: BTreeMap<(u64, u16), SimDisk>, master: u64) {
        if self.master_id() != master {
            self.nodes.rotate_left(self.shards.into());
        }
        for ReplicaShardWithDisk { config, host } in &mut self.nodes {
            let disk = backup.remove(&(config.replication.replica_id, config.shard));
            *host = SimHost::new(disk.expect("it has all"));
            host.crash(CrashKind::Kill);
        }
        self.events.clear();
        (self.actions_until_crash, self.crashes) = (None, self.crashes + 1);
    }

    pub(super) fn master_id(&self) -> u64 {
        self.nodes[0].config.replication.replica_id
    }

    /// Starts the replicas that are offline.
    pub(super) fn start(&mut self) -> CheckResult {
        self.unreplicated_moves.clear();
        // A crash in between would leave a slave without its master.
        let crashes_in = self.actions_until_crash.take();
        for at in 0..self.nodes.len() {
            if self.nodes[at].host.core.is_none() {
                self.open_shard(at)?;
            }
        }
        self.actions_until_crash = crashes_in;
        self.run_until_idle()
    }

    fn open_shard(&mut self, at: usize) -> CheckResult {
        let is_slave = at >= self.shards.into();
        let ReplicaShardWithDisk { config, host } = &mut self.nodes[at];
        config.replication.epoch_id = self.random.next_u64() | 1;
        host.open(config, is_slave, self.clock.now())?;
        self.execute_actions(at)?;
        if is_slave {
            self.reconnect_slave(at);
        }
        Ok(())
    }

    fn reconnect_slave(&mut self, slave: usize) {
        let master = slave - usize::from(self.shards);
        let is_on_link = |(at, event): &(usize, QueuedInput)| match event {
            QueuedInput::Request(SLAVE_CONNECTION, _) => *at == master,
            QueuedInput::FromMaster(_) => *at == slave,
            _ => false,
        };
        self.events.retain(|it| !is_on_link(it));
        self.events.push_front((
            master,
            QueuedInput::Input(Input::ConnectionClosed { connection: SLAVE_CONNECTION }),
        ));
        self.events.push_back((slave, QueuedInput::Input(Input::MasterConnected)));
    }

    /// Crashes all replicas. An in-sync slave may become the next master.
    pub(super) fn crash(&mut self) {
        let masters = &self.nodes[..self.shards.into()];
        let is_in_sync = self.is_ready()
            && !self.is_slave_offline()
            && masters.iter().flat_map(|it| &it.host.core).all(|it| it.metrics().in_sync > 1);
        let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
        let kind = if self.never_loses_power_or_master() { CrashKind::Kill } else { kind };
        for node in &mut self.nodes {
            node.host.crash(kind);
        }
        if is_in_sync && self.random.percent(70) {
            self.nodes.rotate_left(self.shards.into());
            self.failovers += 1;
        }
        self.events.clear();
        (self.actions_until_crash, self.crashes) = (None, self.crashes + 1);
    }

    /// Sends a request, and returns the response if it comes without time passing.
    pub(super) fn call(&mut self, shard: u16, request: &[u8]) -> CheckResult<Option<Vec<u8>>> {
        (self.connection, self.response) = (self.connection + 1, None);
        self.events
            .push_back((shard.into(), QueuedInput::Request(self.connection, request.to_vec())));
        self.run_until_idle()?;
        for _ in 0..3 {
            if self.response.is_none() {
                self.tick(self.clock.mono_us())?;
            }
        }
        Ok(self.response.take())
    }

    pub(super) fn tick(&mut self, now_us: u64) -> CheckResult {
        self.clock.advance_to(now_us);
        self.events.extend((0..self.nodes.len()).map(|at| (at, QueuedInput::Input(Input::Tick))));
        self.run_until_idle()
    }

    fn run_until_idle(&mut self) -> CheckResult {
        while let Some((at, event)) = self.events.pop_front() {
            event.deliver(&mut self.nodes[at].host, self.clock.now())?;
            self.execute_actions(at)?;
        }
        Ok(())
    }

    fn execute_actions(&mut self, at: usize) -> CheckResult {
        let shards = usize::from(self.shards);
        for action in &mut self.nodes[at].host.out.actions {
            if let Action::Write { block, .. } = action
                && self.bug == Some(MoveBug::ForeignPositions)
            {
                planted::clear_moved_flags(block);
            }
        }
        for action in take_actions(&mut self.nodes[at].host.out) {
            if is_crash_due(&mut self.actions_until_crash) {
                self.crash();
                return Ok(());
            }
            match action {
                HostAction::Respond { connection, bytes, .. } => {
                    if connection == SLAVE_CONNECTION {
                        self.events.push_back((at + shards, QueuedInput::FromMaster(bytes)));
                    } else if connection == self.connection {
                        self.response = Some(bytes);
                    }
                }
                HostAction::ToMaster(bytes) => {
                    for frame in split_frames(&bytes)? {
                        let request = QueuedInput::Request(SLAVE_CONNECTION, frame.to_vec());
                        self.events.push_back((at - shards, request));
                    }
                }
                HostAction::Other(Action::Peer { to, message }) => {
                    if self.bug == Some(MoveBug::EqualShardShares)
                        && let Some(message) = planted::fake_full_topic_sizes(&message)
                    {
                        self.events
                            .push_back((at, QueuedInput::Input(Input::Peer { from: to, message })));
                    }
                    let input = Input::Peer { from: (at % shards) as u16, message };
                    self.events
                        .push_back((at - at % shards + usize::from(to), QueuedInput::Input(input)));
                }
                HostAction::Other(Action::DisconnectMaster { .. }) => self.reconnect_slave(at),
                HostAction::Other(Action::Reopen { .. }) => {
                    self.events.retain(|(node, _)| *node != at);
                    self.nodes[at].host.crash(CrashKind::Kill);
                    return self.open_shard(at);
                }
                HostAction::Other(Action::Topic(change)) if at == 0 => {
                    _ = self.registered_topics.insert(change.settings.name.clone(), change)
                }
                HostAction::Other(Action::Topic(_) | Action::Report(_)) => {}
                action => {
                    let done = self.nodes[at].host.execute_at_once(action)?;
                    self.events.extend(done.map(|input| (at, QueuedInput::Input(input))));
                }
            }
        }
        Ok(())
    }
}
