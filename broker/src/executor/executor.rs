//! One executor: its shards, its connections, and the loop that drives them.
//!
//! Invariants:
//! - a shard is never entered while it is being driven: the consequences of its actions come later;
//! - actions are carried out in order, before the outbox is used again;
//! - no `RefCell` is borrowed across an `await`.

use super::alarm::Alarm;
use super::deadline::Deadlines;
use super::link::Link;
use super::loans::Loans;
use super::mesh::Parcel;
use super::repair;
use super::staging::RingReport;
use super::state::BrokerState;
use crate::config::BrokerConfig;
use crate::control::{Latency, Orders};
use crate::disk::Disk;
use crate::disk::memory::{BlockMemory, LogBlock, bytes_of};
use crate::net::connection::{Connection, Connections, Next};
use crate::signal::{Signal, Waiters};
use crate::sys::runtime::{Runtime, Tasks};
use ringmq_access::Caller;
use ringmq_core::discard::{DiscardEvent, Reason};
use ringmq_core::peer::PeerMessage;
use ringmq_core::replicate::view::View;
use ringmq_core::{Action, ConnectionId, DiskError, Input, Now, Outbox, Replica, Slice};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame::Frame;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most bytes received at once, for all connections of the executor. Single messages reach 0.49 of
/// the rate of an echo with this, 0.45 with 64 KiB, and no more with 512 KiB (`goals singles`,
/// Skylake with 1 MiB of L2).
pub(crate) const RECEIVE_BYTES: usize = 256 << 10;
/// Room after them for the rest of the last frame.
const REST_BYTES: usize = 256 << 10;
/// Readers take this many bytes of requests before the ring is entered, which gives the device the
/// resulting writes. A smaller value costs system calls, a larger one leaves the device idle in
/// between (measured: `goals write`).
const ROUND_BYTES: usize = 1 << 20;
/// The highest bits of a connection's number are the number of its executor.
pub(super) const EXECUTOR_SHIFT: u32 = 48;

/// A shard and what belongs to it.
pub(crate) struct Slot {
    pub(crate) number: u16,
    pub(crate) shard: RefCell<Replica<BlockMemory>>,
    /// To the master, if the shard copies its log.
    pub(super) link: Link,
    pub(crate) disk: Rc<Disk>,
    pub(super) ring: RingReport,
    pub(crate) latency: RefCell<Latency>,
    pub(crate) deadlines: Deadlines,
    outbox: RefCell<Outbox<LogBlock>>,
    has_requests: Cell<bool>,
    pub(crate) was_ready: Cell<bool>,
    /// The last try to make a whole segment failed.
    pub(crate) lacks_segments: Cell<bool>,
    /// A hole could not be made, which is reported once.
    pub(crate) lacks_holes: Cell<bool>,
    /// Whether retention waits for the system's clock to hold.
    pub(crate) clock_leapt: Cell<bool>,
    /// Queues that are reported as shorter than consumers had read.
    pub(crate) queues_set_back: Cell<u64>,
    pub(crate) has_stopped: Cell<bool>,
    /// Why the directory does not name the format that the log needs. Then nothing is written.
    pub(super) format_failure: OnceCell<DiskError>,
    /// The log says that retention no longer waits for other brokers.
    pub(super) ignores_peers: Cell<bool>,
    /// [`Replica::news`] when the control plane was shown the shard last.
    news: Cell<u64>,
}

impl Slot {
    pub(crate) fn new(
        number: u16,
        shard: Replica<BlockMemory>,
        disk: Rc<Disk>,
        outbox: Outbox<LogBlock>,
    ) -> Slot {
        Slot {
            number,
            shard: RefCell::new(shard),
            link: Link::default(),
            disk,
            ring: RingReport::default(),
            latency: RefCell::new(Latency::default()),
            deadlines: Deadlines::default(),
            outbox: RefCell::new(outbox),
            has_requests: Cell::new(false),
            was_ready: Cell::new(false),
            clock_leapt: Cell::new(false),
            queues_set_back: Cell::new(0),
            lacks_segments: Cell::new(false),
            lacks_holes: Cell::new(false),
            has_stopped: Cell::new(false),
            format_failure: OnceCell::new(),
            ignores_peers: Cell::new(false),
            news: Cell::new(0),
        }
    }
}

/// See the module.
pub(crate) struct Executor {
    pub(crate) id: usize,
    pub(crate) state: Arc<BrokerState>,
    /// Settings in force, and the number of the last change among them.
    settings: RefCell<Arc<BrokerConfig>>,
    changes_taken: Cell<u64>,
    pub(crate) slots: Vec<Slot>,
    /// The place of each shard in `slots`, if it is there. It is needed for each message, and a
    /// table is faster than a division.
    slot_of: Vec<Option<usize>>,
    pub(crate) connections: Connections,
    pub(crate) loans: Loans,
    /// The buffer of every `recv` of the executor. Connections only keep unfinished frames.
    pub(crate) receive: RefCell<Vec<u8>>,
    pub(crate) frames: RefCell<FrameBuilder>,
    pub(crate) scratch: RefCell<Vec<u8>>,
    pub(crate) runtime: Runtime,
    /// Something is to be written, sent or checked.
    pub(crate) turn: Signal,
    /// Readers that wait until a shard's backlog is shorter, or until the ring was entered.
    pub(crate) congested: Waiters,
    /// These readers may continue after the ring was entered the next time.
    relief: Signal,
    /// Bytes of requests since the ring was entered.
    round_bytes: Cell<usize>,
    /// Device operations and connections.
    pub(crate) tasks: Rc<Tasks>,
    /// Loops of the executor itself.
    pub(crate) loops: Rc<Tasks>,
    /// When a shard wants its next tick, in `Now::mono_us`.
    pub(crate) wake: Alarm,
    pub(crate) finished: Signal,
    has_finished: Cell<bool>,
    /// Number of the last orders that its shards got.
    orders_taken: Cell<u64>,
    to_flush: RefCell<Vec<Rc<Connection>>>,
    peers: RefCell<VecDeque<(u16, u16, PeerMessage)>>,
    delivers: Cell<bool>,
}

impl Executor {
    /// Called on the thread that runs the executor.
    pub(crate) fn new(
        id: usize,
        state: Arc<BrokerState>,
        slots: Vec<Slot>,
        runtime: Runtime,
    ) -> Rc<Executor> {
        // The log of any shard may have had newer settings than this one was opened with. Retention
        // must not run once without them.
        let (changes, config) = (state.live.changes(), state.live.config());
        for slot in slots.iter().filter(|_| changes > 0) {
            let input = state.settings_input(&config, slot.number);
            slot.shard.borrow_mut().handle(state.now(), input, &mut slot.outbox.borrow_mut());
        }
        // Nor before the shard knows whether it is caught up.
        let catch_up = state.control.roster.with(|peers, now_us| peers.catch_up(now_us));
        for slot in &slots {
            let input = Input::CatchUp(catch_up);
            slot.shard.borrow_mut().handle(state.now(), input, &mut slot.outbox.borrow_mut());
        }
        let slot_of = |shard| slots.iter().position(|slot| slot.number == shard);
        let slot_of = (0..state.shards()).map(slot_of).collect();
        Rc::new(Executor {
            id,
            settings: RefCell::new(config),
            changes_taken: Cell::new(changes),
            state,
            slots,
            slot_of,
            connections: Connections::new((id as u64) << EXECUTOR_SHIFT),
            loans: Loans::default(),
            receive: RefCell::new(vec![0; RECEIVE_BYTES + REST_BYTES]),
            frames: RefCell::default(),
            scratch: RefCell::default(),
            tasks: runtime.tasks(),
            loops: runtime.tasks(),
            runtime,
            turn: Signal::default(),
            congested: Waiters::default(),
            relief: Signal::default(),
            round_bytes: Cell::new(0),
            wake: Alarm::default(),
            finished: Signal::default(),
            has_finished: Cell::new(false),
            orders_taken: Cell::new(0),
            to_flush: RefCell::default(),
            peers: RefCell::default(),
            delivers: Cell::new(false),
        })
    }

    /// Returns the settings in force. Those that cannot change are in `state.config`, too.
    pub(crate) fn settings(&self) -> Ref<'_, BrokerConfig> {
        Ref::map(self.settings.borrow(), |settings| &**settings)
    }

    /// Takes over settings that were changed.
    pub(crate) fn take_settings(self: &Rc<Self>) {
        let changes = self.state.live.changes();
        if self.changes_taken.replace(changes) == changes {
            return;
        }
        let (config, now) = (self.state.live.config(), self.state.now());
        for (at, slot) in self.slots.iter().enumerate() {
            self.drive(at, now, self.state.settings_input(&config, slot.number));
        }
        *self.settings.borrow_mut() = config;
        self.turn.set();
    }

    /// Returns the place of a shard in `slots`, if this executor runs it.
    pub(crate) fn slot_of(&self, shard: u16) -> Option<usize> {
        self.slot_of.get(usize::from(shard)).copied().flatten()
    }

    /// Gives a request to its shard, on whichever executor that runs. `waited_us`
    /// says for how long it may have waited, and `bytes` are the whole frame. With a `caller`, the shard
    /// checks what that may do.
    pub(crate) fn request(
        self: &Rc<Self>,
        (now, waited_us): (Now, u64),
        shard: u16,
        (connection, caller): (ConnectionId, Option<&Arc<Caller>>),
        frame: Frame<'_>,
        bytes: &[u8],
    ) {
        self.round_bytes.set(self.round_bytes.get() + bytes.len());
        if self.round_bytes.get() >= ROUND_BYTES {
            self.relief.set();
        }
        match self.slot_of(shard) {
            Some(at) => {
                if !self.slots[at].has_requests.replace(true) {
                    self.turn.set();
                }
                let input = match (waited_us, caller) {
                    (_, Some(caller)) => {
                        Input::GuardedRequest { connection, frame, waited_us, caller }
                    }
                    (0, None) => Input::Request { connection, frame },
                    (_, None) => Input::LateRequest { connection, frame, waited_us },
                };
                self.drive(at, now, input);
            }
            None => {
                let parcel = Parcel::Request {
                    shard,
                    connection,
                    caller: caller.cloned(),
                    frame: bytes.to_vec(),
                };
                self.state.mesh.send(self.state.executor_of(shard), parcel);
            }
        }
    }

    /// Drives a shard by one step, and carries out everything that follows on this executor.
    pub(crate) fn drive(self: &Rc<Self>, at: usize, now: Now, input: Input<'_, LogBlock>) {
        self.step(at, now, input);
        if self.delivers.replace(true) {
            return;
        }
        loop {
            let next = self.peers.borrow_mut().pop_front();
            let Some((from, to, message)) = next else { break };
            if let Some(at) = self.slot_of(to) {
                self.step(at, now, Input::Peer { from, message });
            }
        }
        self.delivers.set(false);
    }

    fn step(self: &Rc<Self>, at: usize, now: Now, input: Input<'_, LogBlock>) {
        let slot = &self.slots[at];
        {
            let mut out = slot.outbox.borrow_mut();
            slot.shard.borrow_mut().handle(now, input, &mut out);
            // Most messages need nothing before the turn ends.
            if out.actions.is_empty() {
                return;
            }
        }
        self.carry_out(at);
    }

    /// Carries out the actions that the shard left when it was opened, or in its last step.
    pub(crate) fn carry_out(self: &Rc<Self>, at: usize) {
        let slot = &self.slots[at];
        let mut out = slot.outbox.take();
        let Outbox { actions, heads, slices } = &mut out;
        for action in actions.drain(..) {
            match action {
                Action::Write { write, position, block, durable } => {
                    self.write(at, write, position, [block], durable);
                }
                Action::WriteUnits { write, position, blocks, durable } => {
                    self.write(at, write, position, blocks, durable);
                }
                Action::OpenRing { log_id, bytes } => self.open_ring(at, log_id, bytes),
                Action::Stage(unit) => self.stage(at, &unit),
                Action::RaiseFormat(format) => self.raise_format(at, format),
                Action::Sync { sync, from, to } => self.sync(at, sync, from, to),
                Action::MakeSegment { base, bytes } => self.make_segment(at, base, bytes),
                Action::Read { read, position, bytes } => self.read(at, read, position, bytes),
                Action::WriteIndex { rows } => self.write_index(at, rows),
                Action::ReadIndex { read, base, at: from, bytes } => {
                    self.read_index(at, read, base, from, bytes);
                }
                Action::Retire { base } => self.retire(at, base),
                Action::Punch { position, bytes } => self.punch(at, position, bytes),
                Action::Transfer { connection, head, position, bytes } => {
                    self.transfer(at, connection, &heads[head], position, bytes);
                }
                Action::Answer { connection, head, slices: range } => {
                    self.answer(slot, connection, &heads[head], &slices[range]);
                }
                Action::Peer { to, message } => match self.slot_of(to) {
                    Some(_) => self.peers.borrow_mut().push_back((slot.number, to, message)),
                    None => {
                        let parcel = Parcel::Peer { from: slot.number, to, message };
                        self.state.mesh.send(self.state.executor_of(to), parcel);
                    }
                },
                Action::Topic(change) => self.state.control.topic(change),
                Action::User(change) => self.state.control.user(change),
                Action::Settings(settings) => self.adopt_settings(settings),
                Action::WatchRoute { topic } => self.state.control.watch(topic, slot.number),
                Action::Discarded(event) => log_discard(self.slots[at].number, &event),
                Action::MemberLeft { group, member, client, why } => {
                    let (member, why) = (format_args!("{member:032x}"), why.name());
                    tracing::info!(group, %member, ?client, why, "a member left its group");
                }
                Action::WritePage { block, bytes } => self.write_page(at, block, bytes),
                Action::ToMaster { head } => slot.link.send(&heads[head]),
                Action::Unlink { why } => slot.link.give_up(slot.number, why),
                Action::AskReplica { address, position, bytes } => {
                    self.ask_replica(at, address, position, bytes);
                }
                Action::Mend { position, block } => self.mend(at, position, block),
                Action::Report(finding) => repair::report(slot.number, finding),
                Action::Reopen { why } => self.reopen(slot.number, &why),
                Action::Stopped => {
                    slot.link.close();
                    if !slot.has_stopped.replace(true) {
                        self.state.shard_has_stopped();
                    }
                }
            }
        }
        out.clear();
        slot.outbox.replace(out);
    }

    /// Sends whole frames, or the head of a frame with the slices that follow it.
    pub(super) fn answer(
        self: &Rc<Self>,
        slot: &Slot,
        connection: ConnectionId,
        head: &[u8],
        slices: &[Slice<LogBlock>],
    ) {
        let executor = (connection >> EXECUTOR_SHIFT) as usize;
        if executor != self.id {
            let run: usize = slices.iter().map(|slice| slice.range.len()).sum();
            let mut frame = Vec::with_capacity(head.len() + run);
            frame.extend_from_slice(head);
            for slice in slices {
                frame.extend_from_slice(bytes_of(slice));
            }
            self.state.mesh.send(executor, Parcel::Answer { connection, frame });
            return;
        }
        let Some(connection) = self.connections.find(connection) else { return };
        if connection.visitor.is_audited.get() || self.state.checks_access() {
            let run = slices.iter().map(|slice| slice.range.len()).sum();
            self.count_answer(&connection, head, run);
            self.audit_answers(&connection, head);
        }
        if let Some(took) = connection.answered(head) {
            slot.latency.borrow_mut().append.saturating_record(took);
        }
        connection.push(head, slices);
        self.to_flush(connection);
    }

    /// Sends the connection's output at the end of the turn.
    pub(crate) fn to_flush(&self, connection: Rc<Connection>) {
        if !connection.is_to_flush.replace(true) {
            self.to_flush.borrow_mut().push(connection);
            self.turn.set();
        }
    }

    /// Tells the shards of this executor that a connection is closed.
    pub(crate) fn closed(self: &Rc<Self>, now: Now, connection: ConnectionId) {
        for at in 0..self.slots.len() {
            self.drive(at, now, Input::ConnectionClosed { connection });
        }
        self.turn.set();
    }

    /// Ends each turn: lets shards write what arrived together, sends answers, and lets readers
    /// continue. Tasks that became ready together run before it, so several connections share a
    /// turn.
    pub(crate) async fn turns(self: Rc<Self>) {
        while !self.has_finished.get() {
            self.turn.wait().await;
            let now = self.state.now();
            for (at, slot) in self.slots.iter().enumerate() {
                if slot.has_requests.take() {
                    self.drive(at, now, Input::TurnEnd);
                }
                self.report_staged(at, now);
            }
            self.flush();
            self.show(false);
            if !self.congested.is_empty() {
                self.relief.set();
            }
            let next = self.slots.iter().filter_map(|slot| slot.shard.borrow().next_wake()).min();
            self.wake.sooner(next);
        }
    }

    /// Lets readers continue after the ring was entered.
    pub(crate) async fn relieve(self: Rc<Self>) {
        while !self.has_finished.get() {
            self.relief.wait().await;
            self.runtime.passed().await;
            self.round_bytes.set(0);
            self.congested.wake();
        }
    }

    /// Shows the control plane what a controller has to know of each shard.
    pub(crate) fn show(&self, is_always: bool) {
        if !self.state.control.wants_views() {
            return;
        }
        for slot in &self.slots {
            let shard = slot.shard.borrow();
            let is_news = slot.news.replace(shard.news()) != shard.news();
            if is_news || is_always {
                let limit = Duration::from_millis(shard.config().replication.lease_ms);
                let is_stuck =
                    shard.failure().is_some() || slot.deadlines.holds_writes(Instant::now(), limit);
                let view = View { is_stuck, ..shard.view() };
                self.state.control.show(slot.number, view, is_news);
            }
        }
    }

    /// Hands the shards what a controller decided.
    pub(crate) fn take_orders(self: &Rc<Self>) {
        let mut taken = self.orders_taken.get();
        let orders = self.state.control.take_orders(&mut taken);
        self.orders_taken.set(taken);
        let Some(Orders { promise, may_lose, in_sync, roster }) = orders else { return };
        let now = self.state.now();
        for at in 0..self.slots.len() {
            if !roster.is_empty() {
                self.drive(at, now, Input::Roster(&roster));
            }
            match &in_sync {
                Some(in_sync) => self.drive(at, now, Input::InSync(Arc::clone(in_sync))),
                None => self.drive(at, now, Input::Promise { epoch: promise, may_lose }),
            }
        }
        self.turn.set();
    }

    /// Sends all output that waits.
    pub(crate) fn flush(self: &Rc<Self>) {
        let mut connections = self.to_flush.take();
        for connection in connections.drain(..) {
            connection.is_to_flush.set(false);
            let next = connection.flush(&self.settings());
            self.go_on(connection, next);
        }
        // The list keeps its memory. Nothing was added meanwhile, because sending makes no answers.
        let mut list = self.to_flush.borrow_mut();
        if list.is_empty() {
            *list = connections;
        }
    }

    /// Does what the connection needs next.
    pub(crate) fn go_on(self: &Rc<Self>, connection: Rc<Connection>, next: Next) {
        match next {
            Next::Nothing => {}
            Next::Flush => self.to_flush(connection),
            Next::Lend => self.lend(connection),
            Next::LendBehind => self.lend_behind(&connection),
            Next::Drain => {
                let executor = Rc::clone(self);
                self.tasks.spawn(async move {
                    let next = connection.drain().await;
                    executor.go_on(connection, next);
                });
            }
        }
    }

    /// Whether the reader of this shard's requests should pause: the shard has too much to write,
    /// or the ring is to be entered first.
    pub(crate) fn is_congested(&self, shard: u16) -> bool {
        self.round_bytes.get() >= ROUND_BYTES
            || self.slot_of(shard).is_some_and(|at| self.slots[at].shard.borrow().is_congested())
    }

    /// Ends the executor's loops.
    pub(crate) fn finish(&self) {
        self.has_finished.set(true);
        self.turn.set();
        self.relief.set();
        self.wake.ring();
        self.state.mesh.ring(self.id);
    }

    pub(crate) fn has_finished(&self) -> bool {
        self.has_finished.get()
    }
}

#[cold]
fn log_discard(shard: u16, DiscardEvent { what, action, user }: &DiscardEvent) {
    let reason = what.reason.label();
    let messages = what.messages();
    let user = user.as_deref();
    if what.reason == Reason::Conflict {
        tracing::warn!(shard, reason, messages, user, "{action}: {what}");
    } else {
        tracing::info!(shard, reason, messages, user, "{action}: {what}");
    }
}
