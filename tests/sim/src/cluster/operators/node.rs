//! A host with one broker. Its disks finish at once, its shards run in random order, and it can
//! crash between any two of their actions. It restarts as long as `should_run` is set.

use super::super::broker::{QueuedInput, parse_frame};
use super::super::transport::{PendingPeerCall, ResponseSlot};
use super::control_plane::SimControlPlane;
use super::planted::{self, MetadataBug};
use crate::clock::SimClock;
use crate::disk::{CrashKind, DeviceProfile, SimDisk};
use crate::host::{HostAction, SimHost, is_crash_due, take_actions};
use crate::random::SeededRng;
use ringmq_core::interface::{Action, Input};
use ringmq_core::metadata_sync::{MasterIncarnationByBroker, add_peer_response};
use ringmq_core::route::TopicChange;
use ringmq_core::{Shard, ShardConfig};
use ringmq_operators::HistoryBroker;
use ringmq_schema::admin::PeerName;
use ringmq_schema::frame::{ANY_SHARD, read_table};
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The deletion grace period, which is longer than any history.
pub(super) const DELETION_GRACE_MS: u64 = 1_800_000;
const SECOND_US: u64 = 1_000_000;

pub(super) type TopicsByName = BTreeMap<String, TopicChange>;

/// What a data directory has besides the files of its shards.
#[derive(Clone)]
struct SimDataDirectory {
    config: ShardConfig,
    known_peers: BTreeSet<String>,
    removed_peers: BTreeSet<String>,
}

pub(super) struct BrokerHost {
    pub(super) name: Arc<str>,
    directory: SimDataDirectory,
    backup: Option<(SimDataDirectory, Vec<SimDisk>)>,
    clock: SimClock,
    random: SeededRng,
    bug: Option<MetadataBug>,
    pub(super) should_run: bool,
    is_disk_full: bool,
    /// Actions left until the broker crashes.
    pub(super) actions_until_crash: Option<u64>,
    pub(super) crashes: u64,
    /// The broker's topics at the name server, if the name server knows the broker.
    pub(super) registered_topics: Option<TopicsByName>,
    /// The name server has the broker in its file.
    pub(super) is_remembered: bool,

    pub(super) started_us: u64,
    pub(super) control_plane: Option<SimControlPlane>,
    pub(super) shards: Vec<SimHost>,
    pub(super) topics: TopicsByName,
    /// Pending events of each shard.
    events: Vec<VecDeque<QueuedInput>>,
    /// Pending responses by connection. Each request has its own connection.
    pending_responses: BTreeMap<u64, ResponseSlot>,
    last_connection: u64,
    /// The last catch-up status sent to the shards: its second, and whether the broker was starting
    /// and caught up.
    last_metadata_sync_status: Option<(u64, bool, bool)>,
}

impl BrokerHost {
    pub(super) fn new(
        broker: HistoryBroker,
        shards: u16,
        clock: SimClock,
        bug: Option<MetadataBug>,
        random: &mut SeededRng,
    ) -> BrokerHost {
        let segment_bytes = *random.pick(&[128 << 10, 256 << 10]);
        let config = ShardConfig {
            broker: broker.to_string(),
            segment_bytes,
            first_segment_bytes: 64 << 10,
            snapshot_bytes: segment_bytes,
            snapshot_interval_ms: 500,
            unit_bytes: 32 << 10,
            small_unit_bytes: 8 << 10,
            tail_cache_bytes: *random.pick(&[8 << 10, 1 << 20]),
            transfer_bytes_min: 0,
            scrub_rate: 0,
            clock_hold_ms: 0,
            deletion_grace_ms: planted::deletion_grace_ms(bug),
            ..ShardConfig::new(0, shards, random.next_u64() | 1)
        };
        let fua = random.percent(50);
        let device = DeviceProfile::plain(fua);
        let shards =
            (0..shards).map(|_| SimHost::new(SimDisk::new(device, random.fork()))).collect();
        BrokerHost {
            name: broker.to_string().into(),
            directory: SimDataDirectory {
                config,
                known_peers: BTreeSet::new(),
                removed_peers: BTreeSet::new(),
            },
            backup: None,
            clock,
            random: random.fork(),
            bug,
            should_run: false,
            is_disk_full: false,
            actions_until_crash: None,
            crashes: 0,
            registered_topics: None,
            is_remembered: false,
            started_us: 0,
            control_plane: None,
            shards,
            topics: TopicsByName::new(),
            events: Vec::new(),
            pending_responses: BTreeMap::new(),
            last_connection: 0,
            last_metadata_sync_status: None,
        }
    }

    pub(super) fn shard_count(&self) -> u16 {
        self.directory.config.shards
    }

    pub(super) fn is_online(&self) -> bool {
        self.control_plane.as_ref().is_some_and(|it| it.is_registered)
    }

    /// The shards, if the broker runs.
    pub(super) fn running_shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter_map(SimHost::master)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.running_shards().any(|it| it.metrics().drained)
    }

    fn start(&mut self) {
        self.started_us = self.clock.mono_us();
        let server = SimControlPlane::new(&self.name, &self.directory.known_peers, self.started_us);
        server.peers().merge_removed(self.directory.removed_peers.iter().map(String::as_str));
        self.control_plane = Some(server);
        self.directory.config.rates = Arc::default();
        for (shard, host) in (0..).zip(&mut self.shards) {
            let mut config = ShardConfig { shard, ..self.directory.config.clone() };
            config.replication.epoch_id = self.random.next_u64() | 1;
            host.open(&config, false, self.clock.now()).expect("the broker starts");
            self.events.push(VecDeque::new());
        }
        self.notify_sync_status_if_changed();
        (0..self.shards.len()).for_each(|shard| self.execute_actions(shard));
        self.run_until_idle();
        planted::plant_trash_loss_on_restart(self.bug, self);
    }

    pub(super) fn begin_stop(&mut self) {
        self.broadcast(|| Input::Stop);
        self.run_until_idle();
    }

    /// Ends the process.
    pub(super) fn terminate(&mut self, kind: CrashKind) {
        self.store_peers();
        (
            self.control_plane,
            self.last_metadata_sync_status,
            self.actions_until_crash,
            self.is_disk_full,
        ) = (None, None, None, false);
        self.events.clear();
        self.topics.clear();
        for slot in std::mem::take(&mut self.pending_responses).into_values() {
            slot.set(Some(Err(format!("the connection to {} broke", self.name))));
        }
        self.shards.iter_mut().for_each(|host| host.crash(kind));
    }

    fn store_peers(&mut self) {
        if let Some(server) = &self.control_plane {
            self.directory.known_peers = server.peers().names();
            self.directory.removed_peers.clone_from(server.peers().removed());
        }
    }

    pub(super) fn back_up(&mut self) {
        self.store_peers();
        let disks = self.shards.iter().map(|host| host.disk.clone()).collect();
        for disk in &mut self.backup.insert((self.directory.clone(), disks)).1 {
            disk.crash(CrashKind::Kill);
            disk.sync_all();
        }
    }

    pub(super) fn restore(&mut self) {
        let (directory, disks) = self.backup.take().expect("a restore has a backup");
        self.shards.iter_mut().zip(disks).for_each(|(host, disk)| host.disk = disk);
        self.directory = directory;
        self.directory.config.is_restored = true;
    }

    /// Simulates other files taking the disks below their minimum free space, or being removed.
    pub(super) fn set_disk_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_disk_full, is_full) != is_full {
            self.broadcast(|| Input::DiskHasSpace(!is_full));
        }
    }

    pub(super) fn lose_name_server(&mut self) {
        self.registered_topics = None;
        if let Some(server) = &mut self.control_plane {
            server.is_registered = false;
            server.peers().on_unregistered(self.clock.mono_us());
        }
    }

    pub(super) fn is_heartbeat_due(&self) -> bool {
        self.control_plane.as_ref().is_some_and(|it| it.is_heartbeat_due(self.clock.mono_us()))
            && self.running_shards().all(Shard::is_ready)
    }

    pub(super) fn heartbeat(&mut self, listing: &MasterIncarnationByBroker) {
        // All shards are ready, so their jumps are durable.
        self.directory.config.is_restored = false;
        self.control_plane.iter_mut().for_each(|it| it.heartbeat(listing, self.clock.mono_us()));
        self.register_topics();
    }

    fn register_topics(&mut self) {
        if self.is_online() {
            self.registered_topics = Some(self.topics.clone());
            self.is_remembered = true;
        }
    }

    /// Returns the requests of the broker's metadata sync and movers.
    pub(super) fn poll_outgoing_calls(&mut self) -> Vec<PendingPeerCall> {
        let Some(server) = &mut self.control_plane else { return Vec::new() };
        server.poll_outgoing_calls(&self.name, &self.topics, self.clock.mono_us())
    }

    pub(super) fn tick(&mut self, now_us: u64) {
        self.clock.advance_to(now_us);
        if self.should_run && self.control_plane.is_none() {
            self.start();
        }
        let was_notified = self.notify_sync_status_if_changed();
        for (shard, events) in self.shards.iter().filter_map(SimHost::master).zip(&mut self.events)
        {
            if was_notified || shard.next_wake().is_some_and(|us| us <= now_us) {
                events.push_back(QueuedInput::Input(Input::Tick));
            }
        }
        self.run_until_idle();
    }

    fn notify_sync_status_if_changed(&mut self) -> bool {
        let Some(server) = &self.control_plane else { return false };
        let now_us = self.clock.mono_us();
        let status = planted::metadata_sync_status_with_bug(self.bug, server, now_us);
        let state = (now_us / SECOND_US, status.is_starting, status.caught_up_for_us > 0);
        let has_changed = self.last_metadata_sync_status.replace(state) != Some(state);
        if has_changed {
            self.broadcast(|| Input::CatchUp(status));
        }
        has_changed
    }

    fn broadcast(&mut self, input: impl Fn() -> Input<'static>) {
        self.events.iter_mut().for_each(|events| events.push_back(QueuedInput::Input(input())));
    }

    pub(super) fn handle_request(&mut self, shard: u16, bytes: Vec<u8>, response: ResponseSlot) {
        let Some(server) = &self.control_plane else {
            return response.set(Some(Err(format!("{} is offline", self.name))));
        };
        let frame = parse_frame(&bytes).expect("requests are whole");
        if frame.header.opcode() == Some(Opcode::AddPeer) {
            let peer = read_table::<PeerName<'_>>(frame.table).expect("requests are valid");
            server.peers().try_add_peer(peer.broker());
            return response.set(Some(Ok(add_peer_response(&server.peers(), 1))));
        }
        self.last_connection += 1;
        self.pending_responses.insert(self.last_connection, response);
        let shard = if shard == ANY_SHARD { 0 } else { usize::from(shard) };
        self.events[shard].push_back(QueuedInput::Request(self.last_connection, bytes));
        self.run_until_idle();
    }

    fn run_until_idle(&mut self) {
        while self.events.iter().any(|events| !events.is_empty()) {
            let at = self.random.index(self.events.len());
            let Some(event) = self.events[at].pop_front() else { continue };
            event.deliver(&mut self.shards[at], self.clock.now()).expect("requests are whole");
            self.execute_actions(at);
        }
    }

    fn execute_actions(&mut self, at: usize) {
        for action in take_actions(&mut self.shards[at].out) {
            if is_crash_due(&mut self.actions_until_crash) {
                self.crashes += 1;
                let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
                return self.terminate(kind);
            }
            match action {
                HostAction::Respond { connection, bytes, .. } => {
                    let slot = self.pending_responses.remove(&connection);
                    slot.expect("one response to a request").set(Some(Ok(bytes)));
                }
                HostAction::Other(Action::Peer { to, message }) => {
                    let input = Input::Peer { from: at as u16, message };
                    self.events[usize::from(to)].push_back(QueuedInput::Input(input));
                }
                HostAction::Other(Action::Topic(change)) if at == 0 => {
                    match change.deleted {
                        true => self.topics.remove(&change.settings.name),
                        false => self.topics.insert(change.settings.name.clone(), change),
                    };
                    self.register_topics();
                }
                HostAction::Other(Action::RaiseFormat(format)) => {
                    self.directory.config.format = self.directory.config.format.max(format);
                }
                HostAction::Other(
                    Action::Topic(_) | Action::User(_) | Action::Discarded(_) | Action::Stopped,
                ) => {}
                action => {
                    let done = self.shards[at].execute_at_once(action);
                    self.events[at]
                        .extend(done.expect("the disk accepts it").map(QueuedInput::Input));
                }
            }
        }
    }
}
