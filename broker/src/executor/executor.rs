//! One executor: its shards, its connections, and the loop that drives them.
//!
//! Invariants:
//! - a shard is never entered while it is being driven: the consequences of its actions come later;
//! - actions are executed in order, before the outbox is used again;
//! - no `RefCell` is borrowed across an `await`.

use super::alarm::TickTimer;
use super::deadline::DiskOperationTimeouts;
use super::master_link::MasterLink;
use super::mesh::MeshMessage;
use super::repair;
use super::staging::UnreportedStagingCopies;
use super::state::BrokerState;
use super::transfer_tracker::SendfileTransferTracker;
use crate::config::BrokerConfig;
use crate::control::{ControllerDirectives, ShardLatencies};
use crate::disk::ShardDisk;
use crate::net::connection::{Connection, ConnectionTable, OutputAction};
use crate::signal::{TaskWaiters, WakeSignal};
use crate::sys::runtime::{IoRuntime, TaskGroup};
use ringmq_access::Caller;
use ringmq_core::discard::{DiscardEvent, DiscardReason};
use ringmq_core::peer::PeerMessage;
use ringmq_core::replicate::view::ShardReplicationView;
use ringmq_core::{Action, BlockSlice, ConnectionId, DiskError, Input, Now, Outbox, ShardReplica};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::frame::Frame;
use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum bytes received at once, for all connections of the executor. Single messages reach 0.49
/// of the rate of an echo with this, 0.45 with 64 KiB, and no more with 512 KiB (`goals singles`,
/// Skylake with 1 MiB of L2).
pub(crate) const RECEIVE_BYTES: usize = 256 << 10;
/// Extra space in the receive buffer for the rest of the last frame.
const OVERFLOW_BYTES: usize = 256 << 10;
/// Readers handle this many bytes of requests before the ring is entered, which gives the device
/// the resulting writes. A smaller value costs system calls, a larger one leaves the device idle in
/// between (measured: `goals write`).
const ROUND_BYTES: usize = 1 << 20;
/// The highest bits of a connection's number are the number of its executor.
pub(super) const EXECUTOR_SHIFT: u32 = 48;

/// A shard with its disk and the executor's state for it.
pub(crate) struct ShardSlot {
    pub(crate) number: u16,
    pub(crate) shard: RefCell<ShardReplica>,
    /// The connection to the master, if this broker is a slave.
    pub(super) master_link: MasterLink,
    pub(crate) disk: Rc<ShardDisk>,
    pub(super) staging_progress: UnreportedStagingCopies,
    pub(crate) latency: RefCell<ShardLatencies>,
    pub(crate) disk_timeouts: DiskOperationTimeouts,
    outbox: RefCell<Outbox>,
    has_requests: Cell<bool>,
    pub(crate) was_ready: Cell<bool>,
    /// The last attempt to create a full-size segment failed.
    pub(crate) segment_failed: Cell<bool>,
    /// Punching a hole has failed, which is logged once.
    pub(crate) punch_failed: Cell<bool>,
    /// Whether retention is waiting after a jump of the system clock.
    pub(crate) clock_jumped: Cell<bool>,
    /// Number of queues already logged as shorter than consumers had read.
    pub(crate) logged_rewound_queues: Cell<u64>,
    pub(crate) has_stopped: Cell<bool>,
    /// The error from recording a newer format in the data directory. While it is set, nothing is
    /// written.
    pub(super) format_failure: OnceCell<DiskError>,
    /// [`ShardReplica::view_version`] when the shard's view was last published to the control plane.
    published_view_version: Cell<u64>,
}

impl ShardSlot {
    pub(crate) fn new(
        number: u16,
        shard: ShardReplica,
        disk: Rc<ShardDisk>,
        outbox: Outbox,
    ) -> ShardSlot {
        ShardSlot {
            number,
            shard: RefCell::new(shard),
            master_link: MasterLink::default(),
            disk,
            staging_progress: UnreportedStagingCopies::default(),
            latency: RefCell::new(ShardLatencies::default()),
            disk_timeouts: DiskOperationTimeouts::default(),
            outbox: RefCell::new(outbox),
            has_requests: Cell::new(false),
            was_ready: Cell::new(false),
            clock_jumped: Cell::new(false),
            logged_rewound_queues: Cell::new(0),
            segment_failed: Cell::new(false),
            punch_failed: Cell::new(false),
            has_stopped: Cell::new(false),
            format_failure: OnceCell::new(),
            published_view_version: Cell::new(0),
        }
    }
}

/// When a request was read.
#[derive(Clone, Copy)]
pub(crate) struct RequestArrival {
    pub(crate) now: Now,
    /// For how long the request may have waited before that.
    pub(crate) waited_us: u64,
}

/// The event loop of one CPU, with its shards and connections.
pub(crate) struct Executor {
    pub(crate) id: usize,
    pub(crate) state: Arc<BrokerState>,
    /// The effective settings, and their version.
    settings: RefCell<Arc<BrokerConfig>>,
    settings_version: Cell<u64>,
    pub(crate) slots: Vec<ShardSlot>,
    /// The index of each shard in `slots`, if it is there. It is needed for each message, and a
    /// table is faster than a division.
    slot_of: Vec<Option<usize>>,
    pub(crate) connections: ConnectionTable,
    pub(crate) transfers: SendfileTransferTracker,
    /// The buffer of every `recv` of the executor. Connections only keep unfinished frames.
    pub(crate) receive_buffer: RefCell<Vec<u8>>,
    pub(crate) frames: RefCell<FrameBuilder>,
    pub(crate) scratch: RefCell<Vec<u8>>,
    pub(crate) runtime: IoRuntime,
    /// Schedules the end of the event loop's turn: something is to be written, sent or checked.
    pub(crate) end_of_turn_signal: WakeSignal,
    /// Readers that wait until a shard's backlog is shorter, or until the ring was entered.
    pub(crate) paused_readers: TaskWaiters,
    /// Requests that paused readers resume after the ring is next entered.
    resume_signal: WakeSignal,
    /// Bytes of requests since the ring was entered.
    bytes_since_ring_entry: Cell<usize>,
    /// Tasks of disk operations and connections.
    pub(crate) tasks: Rc<TaskGroup>,
    /// Loops of the executor itself.
    pub(crate) loops: Rc<TaskGroup>,
    /// When a shard wants its next tick, in `Now::mono_us`.
    pub(crate) tick_timer: TickTimer,
    pub(crate) finished: WakeSignal,
    has_finished: Cell<bool>,
    /// Version of the last controller directives that the shards received.
    directives_version: Cell<u64>,
    flush_queue: RefCell<Vec<Rc<Connection>>>,
    peer_messages: RefCell<VecDeque<(u16, u16, PeerMessage)>>,
    is_delivering: Cell<bool>,
}

impl Executor {
    /// Called on the thread that runs the executor.
    pub(crate) fn new(
        id: usize,
        state: Arc<BrokerState>,
        slots: Vec<ShardSlot>,
        runtime: IoRuntime,
    ) -> Rc<Executor> {
        // The log of any shard may have had newer settings than this one was opened with. Retention
        // must not run once without them.
        let version = state.live_config.version();
        let config = state.live_config.config();
        for slot in slots.iter().filter(|_| version > 0) {
            let input = state.settings_input(&config, slot.number);
            slot.shard.borrow_mut().handle(state.now(), input, &mut slot.outbox.borrow_mut());
        }
        // Nor may retention run before the shard knows whether it is caught up.
        let catch_up =
            state.control.peer_store.with_peers(|peers, now_us| peers.catch_up_status(now_us));
        for slot in &slots {
            let input = Input::CatchUp(catch_up);
            slot.shard.borrow_mut().handle(state.now(), input, &mut slot.outbox.borrow_mut());
        }
        let slot_of = |shard| slots.iter().position(|slot| slot.number == shard);
        let slot_of = (0..state.shards()).map(slot_of).collect();
        Rc::new(Executor {
            id,
            settings: RefCell::new(config),
            settings_version: Cell::new(version),
            state,
            slots,
            slot_of,
            connections: ConnectionTable::new((id as u64) << EXECUTOR_SHIFT),
            transfers: SendfileTransferTracker::default(),
            receive_buffer: RefCell::new(vec![0; RECEIVE_BYTES + OVERFLOW_BYTES]),
            frames: RefCell::default(),
            scratch: RefCell::default(),
            tasks: runtime.task_group(),
            loops: runtime.task_group(),
            runtime,
            end_of_turn_signal: WakeSignal::default(),
            paused_readers: TaskWaiters::default(),
            resume_signal: WakeSignal::default(),
            bytes_since_ring_entry: Cell::new(0),
            tick_timer: TickTimer::default(),
            finished: WakeSignal::default(),
            has_finished: Cell::new(false),
            directives_version: Cell::new(0),
            flush_queue: RefCell::default(),
            peer_messages: RefCell::default(),
            is_delivering: Cell::new(false),
        })
    }

    /// Returns the effective settings. Those that cannot change are in `state.config`, too.
    pub(crate) fn settings(&self) -> Ref<'_, BrokerConfig> {
        Ref::map(self.settings.borrow(), |settings| &**settings)
    }

    /// Passes changed settings to the shards.
    pub(crate) fn refresh_settings(self: &Rc<Self>) {
        let version = self.state.live_config.version();
        if self.settings_version.replace(version) == version {
            return;
        }
        let config = self.state.live_config.config();
        let now = self.state.now();
        for (slot_index, slot) in self.slots.iter().enumerate() {
            self.drive_shard(slot_index, now, self.state.settings_input(&config, slot.number));
        }
        *self.settings.borrow_mut() = config;
        self.end_of_turn_signal.set();
    }

    /// Returns the index of a shard in `slots`, if this executor runs it.
    pub(crate) fn slot_of(&self, shard: u16) -> Option<usize> {
        self.slot_of.get(usize::from(shard)).copied().flatten()
    }

    /// Passes a request to its shard, on whichever executor that runs. `bytes` are the whole frame.
    /// With a `caller`, the shard authorizes the request.
    pub(crate) fn submit_request(
        self: &Rc<Self>,
        arrival: RequestArrival,
        shard: u16,
        connection: ConnectionId,
        caller: Option<&Arc<Caller>>,
        frame: Frame<'_>,
        bytes: &[u8],
    ) {
        let RequestArrival { now, waited_us } = arrival;
        self.bytes_since_ring_entry.set(self.bytes_since_ring_entry.get() + bytes.len());
        if self.bytes_since_ring_entry.get() >= ROUND_BYTES {
            self.resume_signal.set();
        }
        match self.slot_of(shard) {
            Some(slot_index) => {
                if !self.slots[slot_index].has_requests.replace(true) {
                    self.end_of_turn_signal.set();
                }
                let input = match (waited_us, caller) {
                    (_, Some(caller)) => {
                        Input::GuardedRequest { connection, frame, waited_us, caller }
                    }
                    (0, None) => Input::Request { connection, frame },
                    (_, None) => Input::LateRequest { connection, frame, waited_us },
                };
                self.drive_shard(slot_index, now, input);
            }
            None => {
                let mesh_message = MeshMessage::Request {
                    shard,
                    connection,
                    caller: caller.cloned(),
                    frame: bytes.to_vec(),
                };
                self.state.mesh.send(self.state.executor_of(shard), mesh_message);
            }
        }
    }

    /// Passes one input to a shard, executes its actions, and delivers the resulting messages
    /// between this executor's shards.
    pub(crate) fn drive_shard(self: &Rc<Self>, slot_index: usize, now: Now, input: Input<'_>) {
        self.step_shard(slot_index, now, input);
        if self.is_delivering.replace(true) {
            return;
        }
        loop {
            let next = self.peer_messages.borrow_mut().pop_front();
            let Some((from, to, message)) = next else { break };
            if let Some(slot_index) = self.slot_of(to) {
                self.step_shard(slot_index, now, Input::Peer { from, message });
            }
        }
        self.is_delivering.set(false);
    }

    fn step_shard(self: &Rc<Self>, slot_index: usize, now: Now, input: Input<'_>) {
        let slot = &self.slots[slot_index];
        {
            let mut out = slot.outbox.borrow_mut();
            slot.shard.borrow_mut().handle(now, input, &mut out);
            // Most messages need nothing before the turn ends.
            if out.actions.is_empty() {
                return;
            }
        }
        self.execute_actions(slot_index);
    }

    /// Executes the actions that the shard left when it was opened, or in its last step.
    pub(crate) fn execute_actions(self: &Rc<Self>, slot_index: usize) {
        let slot = &self.slots[slot_index];
        let mut out = slot.outbox.take();
        let Outbox { actions, response_heads: heads, record_slices: slices } = &mut out;
        let mut reopen_reason = None;
        for action in actions.drain(..) {
            match action {
                Action::Write { write, position, block, durable } => {
                    self.start_write(slot_index, write, position, [block], durable);
                }
                Action::WriteUnits { write, position, blocks, durable } => {
                    self.start_write(slot_index, write, position, blocks, durable);
                }
                Action::OpenRing { log_id, bytes } => {
                    self.open_staging_ring(slot_index, log_id, bytes)
                }
                Action::Stage(unit) => self.copy_to_staging_ring(slot_index, &unit),
                Action::RaiseFormat(format) => self.raise_format(slot_index, format),
                Action::Sync { sync, from, to } => self.start_sync(slot_index, sync, from, to),
                Action::MakeSegment { base, bytes } => self.create_segment(slot_index, base, bytes),
                Action::Read { read, position, bytes } => {
                    self.start_read(slot_index, read, position, bytes)
                }
                Action::WriteIndex { rows } => self.write_index(slot_index, rows),
                Action::ReadIndex { read, base, at: from, bytes } => {
                    self.read_index(slot_index, read, base, from, bytes);
                }
                Action::RetireSegment { base } => self.retire_segment(slot_index, base),
                Action::PunchHole { position, bytes } => {
                    self.punch_hole(slot_index, position, bytes)
                }
                Action::Transfer { connection, head, position, bytes } => {
                    self.respond_from_file(slot_index, connection, &heads[head], position, bytes);
                }
                Action::Respond { connection, head, slices: range } => {
                    self.send_response(slot, connection, &heads[head], &slices[range]);
                }
                Action::Peer { to, message } => match self.slot_of(to) {
                    Some(_) => {
                        self.peer_messages.borrow_mut().push_back((slot.number, to, message))
                    }
                    None => {
                        let mesh_message =
                            MeshMessage::ShardToShard { from: slot.number, to, message };
                        self.state.mesh.send(self.state.executor_of(to), mesh_message);
                    }
                },
                Action::Topic(change) => self.state.control.report_topic_change(change),
                Action::User(change) => self.state.control.report_user_change(change),
                Action::Settings(settings) => self.adopt_replica_set_settings(settings),
                Action::WatchRoute { topic } => self.state.control.watch_routes(topic, slot.number),
                Action::Discarded(event) => log_discard(self.slots[slot_index].number, &event),
                Action::FilterExpired { group, topic, messages } => tracing::warn!(
                    group,
                    topic,
                    messages,
                    "a filter has expired: the group skips the messages that only it selected"
                ),
                Action::MemberLeft { group, member, client, reason: why } => {
                    let member = format_args!("{member:032x}");
                    let why = why.name();
                    tracing::info!(group, %member, ?client, why, "a member left its group");
                }
                Action::WritePage { block, bytes } => {
                    self.start_replica_page_write(slot_index, block, bytes)
                }
                Action::ToMaster { head } => slot.master_link.send(&heads[head]),
                Action::DisconnectMaster { reason: why } => {
                    slot.master_link.abort(slot.number, why)
                }
                Action::ReadFromReplica { address, position, bytes } => {
                    self.fetch_from_replica(slot_index, address, position, bytes);
                }
                Action::WriteRepair { position, block } => {
                    self.repair_range(slot_index, position, block)
                }
                Action::Report(finding) => repair::log_corruption_event(slot.number, finding),
                Action::Reopen { reason } => reopen_reason = Some(reason),
                Action::Stopped => {
                    slot.master_link.close();
                    if !slot.has_stopped.replace(true) {
                        self.state.mark_shard_stopped();
                    }
                }
            }
        }
        out.clear();
        slot.outbox.replace(out);
        if let Some(reason) = reopen_reason {
            self.truncate_or_restart(slot, &reason, &mut slot.outbox.borrow_mut());
            self.execute_actions(slot_index);
        }
    }

    /// Sends whole frames, or the head of a frame with the slices that follow it.
    pub(super) fn send_response(
        self: &Rc<Self>,
        slot: &ShardSlot,
        connection: ConnectionId,
        head: &[u8],
        slices: &[BlockSlice],
    ) {
        let executor = (connection >> EXECUTOR_SHIFT) as usize;
        if executor != self.id {
            let record_bytes: usize = slices.iter().map(|slice| slice.range.len()).sum();
            let mut frame = Vec::with_capacity(head.len() + record_bytes);
            frame.extend_from_slice(head);
            for slice in slices {
                frame.extend_from_slice(slice.bytes());
            }
            self.state.mesh.send(executor, MeshMessage::Response { connection, frame });
            return;
        }
        let Some(connection) = self.connections.find(connection) else { return };
        if connection.identity.has_pending_audits.get() || self.state.is_access_control_on() {
            let record_bytes = slices.iter().map(|slice| slice.range.len()).sum();
            self.charge_response(&connection, head, record_bytes);
            self.audit_responses(&connection, head);
        }
        if let Some(latency_ns) = connection.track_responses(head) {
            slot.latency.borrow_mut().append_to_ack.saturating_record(latency_ns);
        }
        connection.push(head, slices);
        self.schedule_flush(connection);
    }

    /// Sends the connection's output at the end of the turn.
    pub(crate) fn schedule_flush(&self, connection: Rc<Connection>) {
        if !connection.is_flush_queued.replace(true) {
            self.flush_queue.borrow_mut().push(connection);
            self.end_of_turn_signal.set();
        }
    }

    /// Tells the shards of this executor that a connection is closed.
    pub(crate) fn notify_closed(self: &Rc<Self>, now: Now, connection: ConnectionId) {
        for slot_index in 0..self.slots.len() {
            self.drive_shard(slot_index, now, Input::ConnectionClosed { connection });
        }
        self.end_of_turn_signal.set();
    }

    /// Ends each turn of the event loop: lets shards write what arrived together, sends responses,
    /// and lets readers continue. Tasks that became ready together run before it, so several
    /// connections share a turn.
    pub(crate) async fn run_turn_loop(self: Rc<Self>) {
        while !self.has_finished.get() {
            self.end_of_turn_signal.wait().await;
            let now = self.state.now();
            for (slot_index, slot) in self.slots.iter().enumerate() {
                if slot.has_requests.take() {
                    self.drive_shard(slot_index, now, Input::TurnEnd);
                }
                self.report_staged(slot_index, now);
            }
            self.flush_connections();
            self.publish_replication_views(false);
            if !self.paused_readers.is_empty() {
                self.resume_signal.set();
            }
            let next = self.slots.iter().filter_map(|slot| slot.shard.borrow().next_wake()).min();
            self.tick_timer.set_if_earlier(next);
        }
    }

    /// Resumes paused readers each time the ring has been entered.
    pub(crate) async fn run_reader_resume_loop(self: Rc<Self>) {
        while !self.has_finished.get() {
            self.resume_signal.wait().await;
            self.runtime.yield_to_io().await;
            self.bytes_since_ring_entry.set(0);
            self.paused_readers.wake();
        }
    }

    /// Publishes each shard's replication status for the controller, if it changed or with `force`.
    pub(crate) fn publish_replication_views(&self, force: bool) {
        // A master that closes its connections at the end must not report its slaves as offline.
        if !self.state.control.needs_shard_views() || self.has_finished() {
            return;
        }
        for slot in &self.slots {
            let shard = slot.shard.borrow();
            let has_changed =
                slot.published_view_version.replace(shard.view_version()) != shard.view_version();
            if has_changed || force {
                let lease = Duration::from_millis(shard.config().replication.lease_ms);
                let is_stuck = shard.failure().is_some()
                    || slot.disk_timeouts.has_stalled_write(Instant::now(), lease);
                let view =
                    ShardReplicationView { is_disk_stuck: is_stuck, ..shard.controller_view() };
                self.state.control.publish_view(slot.number, view, has_changed);
            }
        }
    }

    /// Passes new controller directives to the shards.
    pub(crate) fn apply_controller_directives(self: &Rc<Self>) {
        let mut version = self.directives_version.get();
        let directives = self.state.control.poll_directives(&mut version);
        self.directives_version.set(version);
        let Some(ControllerDirectives {
            promised_epoch,
            allows_message_loss: may_lose,
            in_sync,
            known_replicas: roster,
            handover,
        }) = directives
        else {
            return;
        };
        let now = self.state.now();
        for slot_index in 0..self.slots.len() {
            self.drive_shard(slot_index, now, Input::Handover(handover));
            if !roster.is_empty() {
                self.drive_shard(slot_index, now, Input::Roster(&roster));
            }
            match &in_sync {
                Some(in_sync) => {
                    self.drive_shard(slot_index, now, Input::InSync(Arc::clone(in_sync)))
                }
                None => self.drive_shard(
                    slot_index,
                    now,
                    Input::Promise { epoch: promised_epoch, may_lose },
                ),
            }
        }
        self.end_of_turn_signal.set();
    }

    /// Sends all pending output.
    pub(crate) fn flush_connections(self: &Rc<Self>) {
        let mut connections = self.flush_queue.take();
        for connection in connections.drain(..) {
            connection.is_flush_queued.set(false);
            let next = connection.flush(&self.settings());
            self.continue_output(connection, next);
        }
        // The list keeps its memory. Nothing was added meanwhile, because sending produces no
        // responses.
        let mut list = self.flush_queue.borrow_mut();
        if list.is_empty() {
            *list = connections;
        }
    }

    /// Takes the next step in sending a connection's output.
    pub(crate) fn continue_output(self: &Rc<Self>, connection: Rc<Connection>, next: OutputAction) {
        match next {
            OutputAction::Nothing => {}
            OutputAction::Flush => self.schedule_flush(connection),
            OutputAction::StartFileTransfer => self.start_transfer(connection),
            OutputAction::QueueNextFileTransfer => self.queue_next_transfer(&connection),
            OutputAction::DrainInTask => {
                let executor = Rc::clone(self);
                self.tasks.spawn(async move {
                    let next = connection.drain().await;
                    executor.continue_output(connection, next);
                });
            }
        }
    }

    /// Whether the reader of this shard's requests should pause: the shard has too much to write,
    /// or the ring is to be entered first.
    pub(crate) fn should_pause_reading(&self, shard: u16) -> bool {
        self.bytes_since_ring_entry.get() >= ROUND_BYTES
            || self.slot_of(shard).is_some_and(|slot_index| {
                self.slots[slot_index].shard.borrow().is_write_backlog_full()
            })
    }

    /// Ends the executor's loops.
    pub(crate) fn end_event_loops(&self) {
        self.has_finished.set(true);
        self.end_of_turn_signal.set();
        self.resume_signal.set();
        self.tick_timer.notify();
        self.state.mesh.wake(self.id);
    }

    pub(crate) fn has_finished(&self) -> bool {
        self.has_finished.get()
    }
}

#[cold]
fn log_discard(shard: u16, DiscardEvent { data: what, action, user }: &DiscardEvent) {
    let reason = what.reason.label();
    let messages = what.message_count();
    let user = user.as_deref();
    if what.reason >= DiscardReason::Conflict {
        tracing::warn!(shard, reason, messages, user, "{action}: {what}");
    } else {
        tracing::info!(shard, reason, messages, user, "{action}: {what}");
    }
}
