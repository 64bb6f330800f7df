//! A host with one broker. Its disks finish at once, its shards run in random order, and it can crash
//! between any two of their actions. It restarts for as long as it is wanted.

use super::super::broker::{carry_out, whole};
use super::super::wire::{Call, ResponseSlot};
use super::planted::{self, Bug};
use super::server::Server;
use crate::clock::Clock;
use crate::disk::{CrashKind, Device, Disk, Fill};
use crate::memory::{SimBlock, SimMemory};
use crate::random::Random;
use crate::world::recovery::Files;
use ringmq_core::exchange::{BrokerListing, add_peer_response};
use ringmq_core::route::TopicChange;
use ringmq_core::seam::{Action, Input, Outbox};
use ringmq_core::{Shard, ShardConfig};
use ringmq_operators::Broker;
use ringmq_schema::admin::PeerName;
use ringmq_schema::frame::{ANY_SHARD, read_table};
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Longer than any history.
pub(super) const DELETION_GRACE_MS: u64 = 1_800_000;
const SECOND_US: u64 = 1_000_000;

pub(super) type Topics = BTreeMap<String, TopicChange>;

#[derive(Clone)]
pub(super) struct DataDirectory {
    pub(super) disks: Vec<Disk>,
    config: ShardConfig,
    peers: BTreeSet<String>,
    removed: BTreeSet<String>,
}

enum Event {
    Input(Input<'static, SimBlock>),
    Request(u64, Vec<u8>),
}

pub(super) struct Node {
    pub(super) name: Arc<str>,
    pub(super) directory: DataDirectory,
    backup: Option<DataDirectory>,
    clock: Clock,
    random: Random,
    bug: Option<Bug>,
    pub(super) is_wanted: bool,
    is_full: bool,
    /// It crashes after this many actions.
    pub(super) crashes_in: Option<u64>,
    pub(super) crashes: u64,
    /// Its topics at the name server, if that knows it.
    pub(super) listed: Option<Topics>,

    pub(super) started_us: u64,
    pub(super) server: Option<Server>,
    pub(super) shards: Vec<Shard<SimMemory>>,
    pub(super) topics: Topics,
    /// For each shard.
    events: Vec<VecDeque<Event>>,
    /// Each request has its own connection.
    waiting: BTreeMap<u64, ResponseSlot>,
    last_connection: u64,
    /// The second, and whether the broker was starting and caught up, when the shards were last told.
    told: Option<(u64, bool, bool)>,
}

impl Node {
    pub(super) fn new(
        broker: Broker,
        shards: u16,
        clock: Clock,
        bug: Option<Bug>,
        random: &mut Random,
    ) -> Node {
        let segment_bytes = *random.pick(&[128 << 10, 256 << 10]);
        let config = ShardConfig {
            broker: broker.to_string(),
            segment_bytes,
            first_segment_bytes: 64 << 10,
            snapshot_bytes: segment_bytes,
            snapshot_pause_ms: 500,
            unit_bytes: 32 << 10,
            small_unit_bytes: 8 << 10,
            tail_cache_bytes: *random.pick(&[8 << 10, 1 << 20]),
            transfer_bytes_min: 0,
            scrub_rate: 0,
            clock_hold_ms: 0,
            deletion_grace_ms: planted::deletion_grace_ms(bug),
            ..ShardConfig::new(0, shards, random.number() | 1)
        };
        let fua = random.percent(50);
        let device = Device { fua, sector: 4096, fill: Fill::Zeros, capacity: None, watermark: 0 };
        let disks = (0..shards).map(|_| Disk::new(device, random.fork())).collect();
        Node {
            name: broker.to_string().into(),
            directory: DataDirectory {
                disks,
                config,
                peers: BTreeSet::new(),
                removed: BTreeSet::new(),
            },
            backup: None,
            clock,
            random: random.fork(),
            bug,
            is_wanted: false,
            is_full: false,
            crashes_in: None,
            crashes: 0,
            listed: None,
            started_us: 0,
            server: None,
            shards: Vec::new(),
            topics: Topics::new(),
            events: Vec::new(),
            waiting: BTreeMap::new(),
            last_connection: 0,
            told: None,
        }
    }

    pub(super) fn shard_count(&self) -> u16 {
        self.directory.config.shards
    }

    pub(super) fn is_online(&self) -> bool {
        self.server.as_ref().is_some_and(|it| it.is_registered)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.shards.iter().any(|it| it.figures().drained)
    }

    fn start(&mut self) {
        self.started_us = self.clock.mono_us();
        let server = Server::new(&self.name, &self.directory.peers, self.started_us);
        server.peers().learn_removed(self.directory.removed.iter().map(String::as_str));
        self.server = Some(server);
        self.directory.config.rates = Arc::default();
        let mut opened = Vec::new();
        for (shard, disk) in (0..).zip(&mut self.directory.disks) {
            let mut config = ShardConfig { shard, ..self.directory.config.clone() };
            config.replication.epoch_id = self.random.number() | 1;
            let (mut files, mut out) = (Files::new(disk, None), Outbox::default());
            let shard = Shard::open(config, SimMemory, &mut files, self.clock.now(), &mut out);
            self.shards.push(shard.expect("the broker starts"));
            self.events.push(VecDeque::new());
            opened.push(out);
        }
        self.tell_catch_up();
        opened.into_iter().enumerate().for_each(|(shard, out)| self.act(shard, out));
        self.settle();
        planted::after_start(self.bug, self);
    }

    pub(super) fn begin_stop(&mut self) {
        self.tell(|| Input::Stop);
        self.settle();
    }

    /// Ends the process.
    pub(super) fn end(&mut self, kind: CrashKind) {
        self.store_peers();
        (self.server, self.told, self.crashes_in, self.is_full) = (None, None, None, false);
        self.shards.clear();
        self.events.clear();
        self.topics.clear();
        for slot in std::mem::take(&mut self.waiting).into_values() {
            slot.set(Some(Err(format!("the connection to {} broke", self.name))));
        }
        self.directory.disks.iter_mut().for_each(|disk| disk.crash(kind));
    }

    fn store_peers(&mut self) {
        if let Some(server) = &self.server {
            self.directory.peers = server.peers().names();
            self.directory.removed.clone_from(server.peers().removed());
        }
    }

    pub(super) fn back_up(&mut self) {
        self.store_peers();
        for disk in &mut self.backup.insert(self.directory.clone()).disks {
            disk.crash(CrashKind::Kill);
            disk.sync_all();
        }
    }

    pub(super) fn restore(&mut self) {
        self.directory = self.backup.take().expect("a restore has a backup");
    }

    /// Other files take the disks below their minimum free space, or are removed.
    pub(super) fn set_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            self.tell(|| Input::DiskHasRoom(!is_full));
        }
    }

    pub(super) fn lose_name_server(&mut self) {
        self.listed = None;
        if let Some(server) = &mut self.server {
            server.is_registered = false;
            server.peers().unregistered(self.clock.mono_us());
        }
    }

    pub(super) fn is_heartbeat_due(&self) -> bool {
        self.server.as_ref().is_some_and(|it| it.is_heartbeat_due(self.clock.mono_us()))
            && self.shards.iter().all(Shard::is_ready)
    }

    pub(super) fn heartbeat(&mut self, listing: &BrokerListing) {
        self.server.iter_mut().for_each(|it| it.heartbeat(listing, self.clock.mono_us()));
        self.announce();
    }

    fn announce(&mut self) {
        if self.is_online() {
            self.listed = Some(self.topics.clone());
        }
    }

    /// Returns the requests of its exchange and its movers.
    pub(super) fn poll(&mut self) -> Vec<Call> {
        let Some(server) = &mut self.server else { return Vec::new() };
        server.poll(&self.name, &self.topics, self.clock.mono_us())
    }

    pub(super) fn tick(&mut self, now_us: u64) {
        self.clock.advance(now_us);
        if self.is_wanted && self.server.is_none() {
            self.start();
        }
        let is_told = self.tell_catch_up();
        for (shard, events) in self.shards.iter().zip(&mut self.events) {
            if is_told || shard.next_wake().is_some_and(|us| us <= now_us) {
                events.push_back(Event::Input(Input::Tick));
            }
        }
        self.settle();
    }

    fn tell_catch_up(&mut self) -> bool {
        let Some(server) = &self.server else { return false };
        let now_us = self.clock.mono_us();
        let news = planted::catch_up(self.bug, server, now_us);
        let state = (now_us / SECOND_US, news.is_starting, news.lease_us > 0);
        let is_news = self.told.replace(state) != Some(state);
        if is_news {
            self.tell(|| Input::CatchUp(news));
        }
        is_news
    }

    fn tell(&mut self, input: impl Fn() -> Input<'static, SimBlock>) {
        self.events.iter_mut().for_each(|events| events.push_back(Event::Input(input())));
    }

    pub(super) fn request(&mut self, shard: u16, bytes: Vec<u8>, response: ResponseSlot) {
        let Some(server) = &self.server else {
            return response.set(Some(Err(format!("{} is offline", self.name))));
        };
        let frame = whole(&bytes).expect("requests are whole");
        if frame.header.opcode() == Some(Opcode::AddPeer) {
            let peer = read_table::<PeerName<'_>>(frame.table).expect("requests are valid");
            server.peers().add(peer.broker(), self.clock.mono_us());
            return response.set(Some(Ok(add_peer_response(&server.peers(), 1))));
        }
        self.last_connection += 1;
        self.waiting.insert(self.last_connection, response);
        let shard = if shard == ANY_SHARD { 0 } else { usize::from(shard) };
        self.events[shard].push_back(Event::Request(self.last_connection, bytes));
        self.settle();
    }

    fn settle(&mut self) {
        while self.events.iter().any(|events| !events.is_empty()) {
            let at = self.random.index(self.events.len());
            let (shard, now, mut out) = (&mut self.shards[at], self.clock.now(), Outbox::default());
            match self.events[at].pop_front() {
                None => continue,
                Some(Event::Input(input)) => shard.handle(now, input, &mut out),
                Some(Event::Request(connection, bytes)) => {
                    let frame = whole(&bytes).expect("requests are whole");
                    shard.handle(now, Input::Request { connection, frame }, &mut out);
                    shard.handle(now, Input::TurnEnd, &mut out);
                }
            }
            self.act(at, out);
        }
    }

    fn act(&mut self, at: usize, mut out: Outbox<SimBlock>) {
        for action in out.actions.drain(..) {
            if self.crashes_in == Some(0) {
                self.crashes += 1;
                let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
                self.end(kind);
            }
            if self.server.is_none() {
                return;
            }
            self.crashes_in = self.crashes_in.map(|left| left - 1);
            match action {
                Action::Answer { connection, head, slices } => {
                    let mut bytes = out.heads[head].to_vec();
                    out.slices[slices].iter().for_each(|it| bytes.extend_from_slice(it.bytes()));
                    let slot = self.waiting.remove(&connection).expect("one response to a request");
                    slot.set(Some(Ok(bytes)));
                }
                Action::Peer { to, message } => {
                    let input = Input::Peer { from: at as u16, message };
                    self.events[usize::from(to)].push_back(Event::Input(input));
                }
                Action::Topic(change) if at == 0 => {
                    match change.deleted {
                        true => self.topics.remove(&change.settings.name),
                        false => self.topics.insert(change.settings.name.clone(), change),
                    };
                    self.announce();
                }
                Action::RaiseFormat(format) => {
                    self.directory.config.format = self.directory.config.format.max(format);
                }
                Action::Topic(_) | Action::User(_) | Action::Discarded(_) | Action::Stopped => {}
                action => {
                    let done = carry_out(&mut self.directory.disks[at], action);
                    self.events[at].extend(done.expect("the disk accepts it").map(Event::Input));
                }
            }
        }
    }
}
