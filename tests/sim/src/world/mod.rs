//! Time, shards and network of one broker: executes the shards' actions and delivers their inputs.
//!
//! It keeps the rules of the shard's interface: actions are executed in order; each operation
//! completes once; requests of a connection and messages between two shards arrive in order;
//! `TurnEnd` follows requests; `Tick` comes at `next_wake`, and at least each second. A crash may
//! come between any two actions.

mod actions;
mod events;
mod lifecycle;
mod maintenance;
mod staging;

use crate::client::admin::SimAdmin;
use crate::client::auditor::RecoveryAuditor;
use crate::client::compacted::CompactedTopicClient;
use crate::client::faulty::FaultyClient;
use crate::client::idempotent_producer::SimIdempotentProducer;
use crate::client::member::SimGroupMember;
use crate::client::pop_consumer::SimPopConsumer;
use crate::client::producer::SimProducer;
use crate::client::reader::SimReader;
use crate::client::transaction_producer::SimTransactionProducer;
use crate::client::{ClientConnections, ClientContext, SimClient, WorkloadPhase};
use crate::clock::SimClock;
use crate::disk::SimDisk;
use crate::events::EventQueue;
use crate::host::{DiskLimp, SimHost};
use crate::oracle::{EventTime, Oracle, TrackedRequest};
use crate::plan::{IncarnationPlan, Scenario, SimulationPlan};
use crate::planted::{RuntimeBug, RuntimeBugInjector};
use crate::protocol::{ParsedResponse, RequestBuilder, RequestIntent, SimRequest};
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use events::{InterShardQueue, SimEvent};
use ringmq_core::interface::Input;
use ringmq_core::route::TopicChange;
use ringmq_schema::frame;
use ringmq_schema::limits::FRAME_BYTES_MAX;
use ringmq_test_support::settings::SeedSettings;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Event limit, which stops runs that never settle.
const EVENTS_MAX: u64 = 2_000_000;
const DAY_MS: i64 = 86_400_000;
/// The auditor's index in the client list.
const AUDITOR: usize = 0;

struct SimulatedShard {
    log_id: u64,
    host: SimHost,
    turn_end_scheduled: bool,
    tick_us: Option<u64>,
    /// A write or a sync has failed in this incarnation.
    must_not_write: bool,
    /// Writes in the outbox that the shard had issued before that operation failed.
    writes_issued_before_failure: usize,
    /// What had been sent from windows before the actions in the outbox.
    read_ahead_bytes_sent: u64,
    stopped: bool,
    /// Whether the disk had enough free space at the last check.
    had_space: bool,
    /// Operations reported as complete before they were.
    ops_reported_early: BTreeSet<u64>,
    staging: staging::StagingHistory,
}

impl SimulatedShard {
    fn read_ahead_bytes(&self) -> u64 {
        self.host.core.as_ref().map_or(0, |core| core.metrics().read_ahead_bytes)
    }
}

struct SimConnection {
    client: usize,
    shard: u16,
    open: bool,
    /// Since when the next request has been held back.
    held_since_us: Option<u64>,
    requests: VecDeque<SimRequest>,
    responses: VecDeque<(RequestIntent, ParsedResponse)>,
}

/// One run of a single broker: its shards, disks, clients and oracle.
pub struct SingleBrokerSimulation {
    plan: SimulationPlan,
    random: SeededRng,
    clock: SimClock,
    /// Each event with the incarnation that scheduled it.
    events: EventQueue<(u32, SimEvent)>,
    /// Number of the broker's incarnation, and its plan.
    incarnation: u32,
    incarnation_plan: IncarnationPlan,
    phase: WorkloadPhase,
    up: bool,
    /// When this incarnation began to serve.
    began_us: u64,
    /// How far the wall clock is ahead after a jump of days, ms.
    clock_jump_ms: i64,
    /// Time added to the shards' monotonic clock (only a planted bug does that).
    fake_elapsed_us: u64,
    shards: Vec<SimulatedShard>,
    /// The files of shard 0 at an earlier time.
    earlier_disk_copy: Option<SimDisk>,
    connection_ids: ClientConnections,
    connections: BTreeMap<u64, SimConnection>,
    clients: Vec<SimClient>,
    oracle: Oracle,
    requests: RequestBuilder,
    pending: BTreeMap<u64, TrackedRequest>,
    peers: BTreeMap<(u16, u16), InterShardQueue>,
    /// The topics that a name server would know, and the shards that watch their routes.
    topics: BTreeMap<String, TopicChange>,
    route_watches: BTreeSet<(u16, String)>,
    planted: RuntimeBugInjector,
    trace: bool,
    crashing: bool,
    /// Number of the current event.
    event_number: u64,
    /// Client wake-ups in the quiet phase, and attempts to deliver a held request. They do not count
    /// towards the event limit: time bounds them, and a slow response causes many.
    idle_events: u64,
}

/// Prints a trace line, only when a seed is replayed.
macro_rules! trace {
    ($world:expr, $($text:tt)*) => {
        if $world.trace {
            eprintln!("{:>12} {}", $world.clock.mono_us(), format_args!($($text)*));
        }
    };
}
use trace;

impl SingleBrokerSimulation {
    /// Creates the simulation for a seed.
    pub fn new(
        seed: u64,
        settings: SeedSettings,
        bug: Option<RuntimeBug>,
        trace: bool,
    ) -> SingleBrokerSimulation {
        let mut random = SeededRng::new(seed);
        let plan = SimulationPlan::generate(seed, settings, &mut random);
        // No core can free the space of a small disk on which nothing is deleted.
        let is_small = plan.scenario == Scenario::SmallDisk;
        let bug = bug.filter(|bug| !(is_small && *bug == RuntimeBug::RetirementForgotten));
        let mut slots = Vec::new();
        for _ in 0..plan.shards {
            slots.push(SimulatedShard {
                log_id: random.next_u64(),
                host: SimHost::new(SimDisk::new(plan.device, random.fork())),
                turn_end_scheduled: false,
                tick_us: None,
                must_not_write: false,
                writes_issued_before_failure: 0,
                read_ahead_bytes_sent: 0,
                stopped: false,
                had_space: true,
                ops_reported_early: BTreeSet::new(),
                staging: Default::default(),
            });
        }
        SingleBrokerSimulation {
            clock: SimClock::default(),
            events: EventQueue::new(random.fork()),
            incarnation: 0,
            incarnation_plan: plan.incarnations[0].clone(),
            phase: WorkloadPhase::Active,
            up: false,
            began_us: 0,
            clock_jump_ms: 0,
            fake_elapsed_us: 0,
            shards: slots,
            earlier_disk_copy: None,
            connection_ids: ClientConnections::default(),
            connections: BTreeMap::new(),
            clients: create_clients(&plan, &mut random),
            oracle: Oracle::new(random.next_u64(), &plan),
            requests: RequestBuilder::with_unflushed_reads(seed),
            pending: BTreeMap::new(),
            peers: BTreeMap::new(),
            topics: BTreeMap::new(),
            route_watches: BTreeSet::new(),
            planted: RuntimeBugInjector::new(bug, random.fork()),
            trace,
            crashing: false,
            event_number: 0,
            idle_events: 0,
            random,
            plan,
        }
    }

    /// Adds the faults that limp to the plan of this seed.
    pub(crate) fn with_limping(mut self, seed: u64) -> SingleBrokerSimulation {
        self.plan.add_limping(&mut DiskLimp::stream(seed));
        self
    }

    fn auditor(&self) -> &RecoveryAuditor {
        match &self.clients[AUDITOR] {
            SimClient::Auditor(auditor) => auditor,
            other => unreachable!("the first client is the auditor, not {other:?}"),
        }
    }

    /// Runs until `done`, a crash, or `end_us`. Returns whether `done` holds.
    fn run_until(
        &mut self,
        end_us: u64,
        done: impl Fn(&SingleBrokerSimulation) -> bool,
    ) -> CheckResult<bool> {
        loop {
            if self.event_number.is_multiple_of(16) && done(self) {
                return Ok(true);
            }
            if self.crashing {
                return Ok(false);
            }
            let Some((at_us, (incarnation, event))) = self.events.pop_until(end_us) else {
                self.clock.advance_to(end_us.max(self.clock.mono_us()));
                return Ok(done(self));
            };
            self.clock.advance_to(at_us.max(self.clock.mono_us()));
            self.event_number += 1;
            self.oracle.summary.events += 1;
            let is_idle =
                self.phase == WorkloadPhase::AuditOnly && matches!(event, SimEvent::Wake { .. });
            self.idle_events += u64::from(is_idle);
            if self.event_number - self.idle_events > EVENTS_MAX {
                return violation("the world does not come to rest");
            }
            self.handle_event(incarnation, event)?;
        }
    }

    fn handle_event(&mut self, incarnation: u32, event: SimEvent) -> CheckResult {
        match event {
            SimEvent::Wake { client } => self.wake_client(client),
            SimEvent::UndoClockJump => {
                self.undo_clock_jump();
                Ok(())
            }
            _ if incarnation != self.incarnation || !self.up => Ok(()),
            SimEvent::PollFreeSpace => self.poll_free_space(),
            SimEvent::Request { connection } => self.deliver_request(connection),
            SimEvent::Response { connection } => self.deliver_response(connection),
            SimEvent::Closed { connection, shard } => {
                self.process_input(shard, Input::ConnectionClosed { connection })
            }
            SimEvent::TurnEnd { shard } => {
                self.shards[usize::from(shard)].turn_end_scheduled = false;
                self.process_input(shard, Input::TurnEnd)
            }
            SimEvent::Tick { shard, at_us } => {
                let slot = &mut self.shards[usize::from(shard)];
                if slot.tick_us != Some(at_us) {
                    // An earlier tick has replaced this one.
                    return Ok(());
                }
                slot.tick_us = None;
                if self.planted.loses_tick() {
                    self.schedule_tick(shard);
                    return Ok(());
                }
                self.process_input(shard, Input::Tick)
            }
            SimEvent::DiskDone { shard, op } => self.complete_disk_op(shard, op),
            SimEvent::StagingRingDone { shard } => {
                let input = self.shards[usize::from(shard)].host.disk.next_ring_completion();
                input.map_or(Ok(()), |input| self.process_input(shard, input))
            }
            SimEvent::WriteReportedEarly { shard, write } => {
                self.process_input(shard, Input::Written { write, result: Ok(()) })
            }
            SimEvent::Peer { from, to } => {
                let message = self.peers.get_mut(&(from, to)).and_then(VecDeque::pop_front);
                let Some(message) = message else { return Ok(()) };
                trace!(self, "shard {to} hears from {from}: {message:?}");
                self.process_input(to, Input::Peer { from, message })
            }
            SimEvent::Routes { shard, routes } => self.process_input(shard, Input::Routes(routes)),
            SimEvent::DiskSpaceChanged { shard, has_space } => {
                trace!(self, "shard {shard} disk has room: {has_space}");
                // Transfers from file to socket are switched off and on along with it.
                self.process_input(shard, Input::CanTransfer(has_space))?;
                self.process_input(shard, Input::DiskHasSpace(has_space))
            }
        }
    }

    fn wake_client(&mut self, client: usize) -> CheckResult {
        let pace_us = self.incarnation_plan.client_step_us;
        let audits = client == AUDITOR && !self.auditor().is_done();
        let pace_us = if audits { pace_us.min(1000) } else { pace_us };
        self.schedule_within(2 * pace_us, SimEvent::Wake { client });
        if !self.up {
            return Ok(());
        }
        self.inject_host_faults();
        self.with_client(client, |client, context| client.wake(context));
        Ok(())
    }

    /// May inject a clock jump or a full disk.
    fn inject_host_faults(&mut self) {
        let faults = self.incarnation_plan.faults;
        if faults.clock_jump > 0 && self.random.once_in(faults.clock_jump) {
            let ms = self.random.between(0, 10_000_000) as i64 - 5_000_000;
            trace!(self, "the wall clock jumps by {ms} ms");
            self.clock.jump_wall_clock(ms);
            self.oracle.pops.record_clock_jump();
        }
        if faults.transient_clock_jump > 0
            && self.clock_jump_ms == 0
            && self.random.once_in(faults.transient_clock_jump)
        {
            self.clock_jump_ms = self.random.between(4, 40) as i64 * DAY_MS;
            trace!(self, "the wall clock leaps ahead by {} days", self.clock_jump_ms / DAY_MS);
            self.clock.jump_wall_clock(self.clock_jump_ms);
            self.oracle.summary.leaps += 1;
            self.oracle.pops.record_clock_jump();
            if self.planted.trusts_clock_jumps() {
                self.fake_elapsed_us += self.clock_jump_ms as u64 * 1000;
            }
            let back_us = self.clock.mono_us() + self.random.below(5_000_000);
            self.schedule_at(back_us, SimEvent::UndoClockJump);
        }
        if faults.disk_full_toggle > 0 && self.random.once_in(faults.disk_full_toggle) {
            let shard = self.random.below(u64::from(self.plan.shards)) as u16;
            let now_us = self.clock.mono_us();
            let until_us = now_us + self.random.below(20 * self.incarnation_plan.client_step_us);
            self.schedule_at(now_us, SimEvent::DiskSpaceChanged { shard, has_space: false });
            self.schedule_at(until_us + 1, SimEvent::DiskSpaceChanged { shard, has_space: true });
        }
    }

    fn with_client<T>(
        &mut self,
        client: usize,
        act: impl FnOnce(&mut SimClient, &mut ClientContext<'_>) -> T,
    ) -> T {
        let listed = self.auditor().has_listed_topics();
        let mut context = ClientContext {
            client,
            now_us: self.clock.mono_us(),
            wall_ms: self.clock.now().wall_ms - self.clock_jump_ms,
            phase: self.phase,
            bug_commits_unfinished: self.planted.commits_unfinished(),
            topics_listed: listed,
            plan: &self.plan,
            random: &mut self.random,
            oracle: &mut self.oracle,
            requests: &mut self.requests,
            connections: &mut self.connection_ids,
            outgoing: Vec::new(),
            connections_to_close: Vec::new(),
        };
        let result = act(&mut self.clients[client], &mut context);
        let ClientContext { outgoing: out, connections_to_close: closed, .. } = context;
        for (connection, shard) in closed {
            self.close_connection(connection, shard);
        }
        for (connection, request) in out {
            self.send_request(client, connection, request);
        }
        result
    }

    fn close_connection(&mut self, connection: u64, shard: u16) {
        let Some(link) = self.connections.get_mut(&connection) else { return };
        trace!(self, "client {} closes connection {connection}", link.client);
        link.open = false;
        link.requests.clear();
        link.responses.clear();
        self.pending.retain(|_, pending| pending.connection != connection);
        self.schedule_within(self.plan.network_us, SimEvent::Closed { connection, shard });
    }

    fn send_request(&mut self, client: usize, connection: u64, request: SimRequest) {
        let shard = request.shard;
        let link = self.connections.entry(connection).or_insert_with(|| SimConnection {
            client,
            shard,
            open: true,
            held_since_us: None,
            requests: VecDeque::new(),
            responses: VecDeque::new(),
        });
        let pending = TrackedRequest {
            connection,
            client,
            shard,
            one_way: request.one_way,
            intent: request.intent.clone(),
            wait_ms: request.wait_ms,
            delivered: EventTime::default(),
            min_committed_at_delivery: Vec::new(),
            watermarks_at_response_start: None,
        };
        self.pending.insert(request.correlation, pending);
        link.requests.push_back(request);
        let waiting = link.requests.len();
        if waiting > 1 && self.planted.reorders_request() {
            link.requests.swap(waiting - 1, waiting - 2);
        }
        self.schedule_within(self.plan.network_us, SimEvent::Request { connection });
    }

    /// Delivers a connection's next request to its shard, unless it must wait.
    fn deliver_request(&mut self, connection: u64) -> CheckResult {
        let Some(link) = self.connections.get(&connection) else { return Ok(()) };
        let Some(next) = link.requests.front() else { return Ok(()) };
        if self.must_hold_back_request(link.shard, &next.intent) {
            let now_us = self.clock.mono_us();
            let link = self.connections.get_mut(&connection).expect("it was just there");
            link.held_since_us.get_or_insert(now_us);
            self.idle_events += 1;
            let limp = &self.shards[usize::from(link.shard)].host.limp;
            let at_us = now_us + self.random.between(20, limp.retry_within_us(now_us, 400));
            self.schedule_at(at_us, SimEvent::Request { connection });
            return Ok(());
        }
        let link = self.connections.get_mut(&connection).expect("it was just there");
        let shard = link.shard;
        let held_us = link.held_since_us.take();
        let mut request = link.requests.pop_front().expect("it was just there");
        self.planted.tamper_request(&request.intent, &mut request.bytes);
        if self.planted.loses_request() {
            return Ok(());
        }
        if let Some(response) = self.planted.intercept_request(&request) {
            return self.fake_response(connection, &request, response);
        }
        let when = EventTime { at_us: self.clock.mono_us(), event_number: self.event_number };
        if let Some(pending) = self.pending.get_mut(&request.correlation) {
            self.oracle.record_request(pending, when);
        }
        if request.one_way {
            self.pending.remove(&request.correlation);
        }
        trace!(
            self,
            "shard {shard} gets request {} on connection {connection}: {:?}",
            request.correlation,
            request.intent
        );
        let parsed = frame::parse(&request.bytes, FRAME_BYTES_MAX as u32);
        let frame = parsed.expect("clients send frames").expect("clients send whole frames");
        let slot = &mut self.shards[usize::from(shard)];
        if !slot.turn_end_scheduled {
            slot.turn_end_scheduled = true;
            let at_us = self.clock.mono_us() + self.random.below(30);
            self.schedule_at(at_us, SimEvent::TurnEnd { shard });
        }
        let Some(since_us) = held_us else {
            return self.process_input(shard, Input::Request { connection, frame });
        };
        let waited_us = self.clock.mono_us() - since_us;
        self.process_input(shard, Input::LateRequest { connection, frame, waited_us })
    }

    /// Responds to a request that never reached its shard (only planted bugs do).
    fn fake_response(
        &mut self,
        connection: u64,
        request: &SimRequest,
        response: ParsedResponse,
    ) -> CheckResult {
        let Some(pending) = self.pending.remove(&request.correlation) else { return Ok(()) };
        let when = EventTime { at_us: self.clock.mono_us(), event_number: self.event_number };
        let disk = &self.shards[usize::from(request.shard)].host.disk;
        self.oracle.check_response(&pending, &response, when, disk)?;
        let link = self.connections.get_mut(&connection).expect("its request came on it");
        link.responses.push_back((pending.intent, response));
        self.schedule_at(when.at_us + 1, SimEvent::Response { connection });
        Ok(())
    }

    /// Whether to hold back a write: until the auditor knows the recovered state, or while the
    /// shard is congested.
    fn must_hold_back_request(&self, shard: u16, intent: &RequestIntent) -> bool {
        let Some(core) = &self.shards[usize::from(shard)].host.core else { return true };
        match intent {
            RequestIntent::Produce { .. }
            | RequestIntent::IdempotentProduce { .. }
            | RequestIntent::SendHalfMessage { .. }
            | RequestIntent::EndTransaction { .. } => {
                !self.auditor().knows_end_offsets(shard)
                    || self.plan.heeds_congestion && core.is_write_backlog_full()
            }
            RequestIntent::CreateTopic { .. } | RequestIntent::DeleteTopic { .. } => {
                !self.auditor().has_listed_topics()
            }
            _ => false,
        }
    }

    /// Delivers a connection's next response to its client.
    fn deliver_response(&mut self, connection: u64) -> CheckResult {
        let Some(link) = self.connections.get_mut(&connection) else { return Ok(()) };
        let Some((intent, response)) = link.responses.pop_front() else { return Ok(()) };
        let client = link.client;
        let shard = link.shard;
        self.with_client(client, |client, context| {
            client.handle_response(context, shard, &intent, &response)
        })
    }
}

fn create_clients(plan: &SimulationPlan, random: &mut SeededRng) -> Vec<SimClient> {
    let mut clients = vec![
        SimClient::Auditor(RecoveryAuditor::new(plan.shards)),
        SimClient::Admin(SimAdmin::new(plan)),
    ];
    clients
        .extend((0..plan.producers).map(|_| SimClient::Producer(SimProducer::new(plan, random))));
    clients.extend((0..plan.readers).map(|_| SimClient::Reader(SimReader::default())));
    clients.extend((0..plan.members).map(|n| SimClient::Member(SimGroupMember::new(n, plan))));
    clients.extend(
        (0..plan.pop_consumers).map(|n| SimClient::PopConsumer(SimPopConsumer::new(n, plan))),
    );
    clients.extend(
        (0..plan.transactional_producers)
            .map(|_| SimClient::TransactionProducer(SimTransactionProducer::default())),
    );
    clients.extend(
        (0..plan.idempotent_producers)
            .map(|n| SimClient::IdempotentProducer(SimIdempotentProducer::new(n))),
    );
    let table_client =
        |n| SimClient::CompactedTopic(CompactedTopicClient::new(n, plan.compacted_retention));
    clients.extend((0..plan.compacted_topic_clients).map(table_client));
    clients.extend((0..plan.invalid_request_clients).map(|_| SimClient::Faulty(FaultyClient)));
    clients
}
