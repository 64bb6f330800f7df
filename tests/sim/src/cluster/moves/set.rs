//! A replica set: a master and perhaps a slave, with one or two shards each. Disks and the links within
//! the set finish at once, so a request is a call. The set can die between any two of its actions.

use super::super::broker::{carry_out, whole};
use super::planted::{self, Bug};
use crate::clock::Clock;
use crate::disk::{CrashKind, Device, Disk, Fill};
use crate::memory::{SimBlock, SimMemory};
use crate::random::Random;
use crate::world::recovery::Files;
use crate::{Verdict, Violation};
use ringmq_core::route::TopicChange;
use ringmq_core::seam::{Action, Input, Outbox};
use ringmq_core::{NoReplicas, Replica, ShardConfig};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The connection of a slave at its master.
const SLAVE: u64 = 1;

struct Node {
    config: ShardConfig,
    disk: Disk,
    core: Option<Replica<SimMemory>>,
}

enum Event {
    Input(Input<'static, SimBlock>),
    Request(u64, Vec<u8>),
    FromMaster(Vec<u8>),
}

pub(super) struct Set {
    pub(super) name: Arc<str>,
    pub(super) shards: u16,
    /// The shards of the master, then those of the slave.
    nodes: Vec<Node>,
    clock: Clock,
    random: Random,
    events: VecDeque<(usize, Event)>,
    connection: u64,
    response: Option<Vec<u8>>,
    /// What it last told the name server, by topic.
    pub(super) announced: BTreeMap<String, TopicChange>,
    /// It crashes after this many actions.
    pub(super) crashes_in: Option<u64>,
    pub(super) crashes: u64,
    pub(super) failovers: u64,
    /// The moves of which it has imported something since its slave was stopped.
    pub(super) unreplicated_moves: BTreeSet<u64>,
    pub(super) bug: Option<Bug>,
}

impl Set {
    pub(super) fn new(name: &str, random: &mut Random) -> Set {
        let (shards, members, log_id) =
            (random.between(1, 2) as u16, random.between(1, 2), random.number() | 1);
        let (segment_bytes, cache) =
            (*random.pick(&[128 << 10, 512 << 10]), *random.pick(&[8 << 10, 1 << 20]));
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
            (config.replication.replica, config.replication.replica_id) =
                (member as u32, member + 1);
            config.replication.waits = members > 1;
            let fua = random.percent(50);
            let device =
                Device { fua, sector: 4096, fill: Fill::Zeros, capacity: None, watermark: 0 };
            nodes.push(Node { config, disk: Disk::new(device, random.fork()), core: None });
        }
        Set {
            name: name.into(),
            shards,
            nodes,
            clock: Clock::new(),
            random: random.fork(),
            events: VecDeque::new(),
            connection: SLAVE,
            response: None,
            announced: BTreeMap::new(),
            crashes_in: None,
            crashes: 0,
            failovers: 0,
            unreplicated_moves: BTreeSet::new(),
            bug: None,
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.nodes[0].core.is_some()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.nodes[..self.shards.into()]
            .iter()
            .all(|it| it.core.as_ref().is_some_and(Replica::is_ready))
    }

    pub(super) fn replicas(&self) -> u32 {
        self.nodes.len() as u32 / u32::from(self.shards)
    }

    /// Whether it never loses its power or its master, so that ASYNC messages must survive too.
    pub(super) fn is_only_killed(&self) -> bool {
        self.replicas() == 1 && self.nodes[0].config.log_id.is_multiple_of(3)
    }

    pub(super) fn lacks_slave(&self) -> bool {
        self.nodes[self.shards.into()..].iter().any(|it| it.core.is_none())
    }

    pub(super) fn stop_slave(&mut self) -> Verdict {
        for (master, node) in self.nodes[self.shards.into()..].iter_mut().enumerate() {
            node.core = None;
            node.disk.crash(CrashKind::Kill);
            let closed = Input::ConnectionClosed { connection: SLAVE };
            self.events.push_back((master, Event::Input(closed)));
        }
        self.settle()
    }

    /// Starts the replicas that are offline.
    pub(super) fn start(&mut self) -> Verdict {
        self.unreplicated_moves.clear();
        // A crash in between would leave a slave without its master.
        let crashes_in = self.crashes_in.take();
        for at in 0..self.nodes.len() {
            if self.nodes[at].core.is_none() {
                self.open(at)?;
            }
        }
        self.crashes_in = crashes_in;
        self.settle()
    }

    fn open(&mut self, at: usize) -> Verdict {
        let (follows, mut out) = (at >= self.shards.into(), Outbox::default());
        let Node { config, disk, core } = &mut self.nodes[at];
        config.replication.epoch_id = self.random.number() | 1;
        let (mut files, now) = (Files::new(disk, None), self.clock.now());
        let opened = Replica::open(
            config.clone(),
            follows,
            SimMemory,
            (&mut files, &mut NoReplicas),
            now,
            &mut out,
        );
        *core = Some(
            opened.map_err(|error| Violation(format!("{} does not start: {error}", self.name)))?,
        );
        self.act(at, out)?;
        if follows {
            self.link(at);
        }
        Ok(())
    }

    fn link(&mut self, slave: usize) {
        let master = slave - usize::from(self.shards);
        let is_on_link = |(at, event): &(usize, Event)| match event {
            Event::Request(SLAVE, _) => *at == master,
            Event::FromMaster(_) => *at == slave,
            _ => false,
        };
        self.events.retain(|it| !is_on_link(it));
        self.events
            .push_front((master, Event::Input(Input::ConnectionClosed { connection: SLAVE })));
        self.events.push_back((slave, Event::Input(Input::Linked)));
    }

    /// A slave that is in sync may be the next master.
    fn crash(&mut self) {
        let masters = &self.nodes[..self.shards.into()];
        let is_in_sync = self.is_ready()
            && !self.lacks_slave()
            && masters.iter().flat_map(|it| &it.core).all(|it| it.figures().in_sync > 1);
        let kind = *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]);
        let kind = if self.is_only_killed() { CrashKind::Kill } else { kind };
        for node in &mut self.nodes {
            node.core = None;
            node.disk.crash(kind);
        }
        if is_in_sync && self.random.percent(70) {
            self.nodes.rotate_left(self.shards.into());
            self.failovers += 1;
        }
        self.events.clear();
        (self.crashes_in, self.crashes) = (None, self.crashes + 1);
    }

    /// Returns the response, if it comes at once.
    pub(super) fn call(&mut self, shard: u16, request: &[u8]) -> Verdict<Option<Vec<u8>>> {
        (self.connection, self.response) = (self.connection + 1, None);
        self.events.push_back((shard.into(), Event::Request(self.connection, request.to_vec())));
        self.settle()?;
        for _ in 0..3 {
            if self.response.is_none() {
                self.tick(self.clock.mono_us())?;
            }
        }
        Ok(self.response.take())
    }

    pub(super) fn tick(&mut self, now_us: u64) -> Verdict {
        self.clock.advance(now_us);
        self.events.extend((0..self.nodes.len()).map(|at| (at, Event::Input(Input::Tick))));
        self.settle()
    }

    fn settle(&mut self) -> Verdict {
        while let Some((at, event)) = self.events.pop_front() {
            let Some(core) = &mut self.nodes[at].core else { continue };
            let (now, mut out) = (self.clock.now(), Outbox::default());
            match event {
                Event::Input(input) => core.handle(now, input, &mut out),
                Event::Request(connection, bytes) => {
                    core.handle(
                        now,
                        Input::Request { connection, frame: whole(&bytes)? },
                        &mut out,
                    );
                    core.handle(now, Input::TurnEnd, &mut out);
                }
                Event::FromMaster(bytes) => {
                    core.handle(now, Input::FromMaster { frame: whole(&bytes)? }, &mut out);
                    core.handle(now, Input::TurnEnd, &mut out);
                }
            }
            self.act(at, out)?;
        }
        Ok(())
    }

    fn act(&mut self, at: usize, mut out: Outbox<SimBlock>) -> Verdict {
        let shards = usize::from(self.shards);
        for mut action in out.actions.drain(..) {
            if self.crashes_in == Some(0) {
                self.crash();
                return Ok(());
            }
            self.crashes_in = self.crashes_in.map(|left| left - 1);
            if let Action::Write { block, .. } = &mut action
                && self.bug == Some(Bug::ForeignPositions)
            {
                planted::unmark(block);
            }
            match action {
                Action::Answer { connection, head, slices } => {
                    let mut bytes = out.heads[head].to_vec();
                    out.slices[slices]
                        .iter()
                        .for_each(|slice| bytes.extend_from_slice(slice.bytes()));
                    if connection == SLAVE {
                        self.events.push_back((at + shards, Event::FromMaster(bytes)));
                    } else if connection == self.connection {
                        self.response = Some(bytes);
                    }
                }
                Action::ToMaster { head } => {
                    let mut rest = &out.heads[head];
                    while !rest.is_empty() {
                        let frame;
                        (frame, rest) = rest.split_at(whole(rest)?.header.length.get() as usize);
                        self.events.push_back((at - shards, Event::Request(SLAVE, frame.to_vec())));
                    }
                }
                Action::Peer { to, message } => {
                    if self.bug == Some(Bug::EqualShardShares)
                        && let Some(message) = planted::claim_share(&message)
                    {
                        self.events
                            .push_back((at, Event::Input(Input::Peer { from: to, message })));
                    }
                    let input = Input::Peer { from: (at % shards) as u16, message };
                    self.events
                        .push_back((at - at % shards + usize::from(to), Event::Input(input)));
                }
                Action::Unlink { .. } => self.link(at),
                Action::Reopen { .. } => {
                    self.events.retain(|(of, _)| *of != at);
                    self.nodes[at].disk.crash(CrashKind::Kill);
                    return self.open(at);
                }
                Action::Topic(change) if at == 0 => {
                    _ = self.announced.insert(change.settings.name.clone(), change)
                }
                Action::Topic(_) | Action::Report(_) => {}
                action => {
                    let done = carry_out(&mut self.nodes[at].disk, action)?;
                    self.events.extend(done.map(|input| (at, Event::Input(input))));
                }
            }
        }
        Ok(())
    }
}
