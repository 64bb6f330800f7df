//! Three replica sets whose queues move between them, there and back, by the real movers.
//!
//! Replica sets crash between any two actions and fail over. Requests of movers are lost, or arrive
//! long after their sender gave up. An operator cancels moves, and clients have stale routes.
//! `clients` has what must hold for each queue. Every move must end once the faults stop, and no
//! queue may be given to a replica set whose slave has missed a part of it. At the end, the target of
//! one more move is restored from a backup (`restores`).

mod clients;
mod delayed;
mod planted;
mod replica_set;
mod replicas;
mod restores;

pub use delayed::delayed_across_switch;
pub use planted::MoveBug;
pub use restores::restore_without_source;

use super::ShardAddress;
use super::broker::{encode_request, parse_frame};
use super::transport::{PendingPeerCall, SimTransport};
use crate::clock::SimClock;
use crate::random::SeededRng;
use crate::{CheckResult, Violation, violation};
use clients::QueueClientsAndJournal;
use replica_set::SimReplicaSet;
use ringmq_core::moves::{MoveError, QueueMover};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::{QueuePlace, QueuePlaces};
use ringmq_schema::{admin, moves};
use ringmq_test_support::settings::SeedSettings;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

const ORDERS: &str = "orders";
/// A compacted topic with a short retention.
const PRICES: &str = "prices";
/// A topic that stays just below its size limit, with all messages in the first of two queues.
const EVENTS: &str = "events";
const GROUPS: [&str; 2] = ["pulls", "pops"];
/// The stamp with which topics are created.
const CREATION_STAMP: u64 = 1;
const STEPS: u64 = 120;

/// Counters of a run that found no violation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MoveRunSummary {
    /// Queues that changed their broker.
    pub moves: u64,
    /// Messages acknowledged.
    pub acknowledged: u64,
    /// Crashes of replica sets.
    pub crashes: u64,
    /// Crashes after which the slave was the master.
    pub failovers: u64,
    /// Targets of moves that were restored from a backup without the whole queue.
    pub restores: u64,
}

type MoveAttempt = Pin<Box<dyn Future<Output = Result<(), MoveError>>>>;

struct QueueMoveSimulation {
    random: SeededRng,
    bug: Option<MoveBug>,
    clock: SimClock,
    sets: Vec<SimReplicaSet>,
    /// The ids of [`GROUPS`] on each replica set.
    group_ids_by_set: Vec<Vec<u32>>,
    /// Crashes of each replica set that were already handled.
    handled_crashes_by_set: [u64; 3],
    transport: SimTransport,
    /// Running movers, by replica set and move id.
    running_movers: BTreeMap<(usize, u64), MoveAttempt>,
    last_failure: String,
    /// Requests whose senders have given up.
    abandoned_calls: Vec<PendingPeerCall>,
    has_faults: bool,
    /// The operator gives moves their terms. Otherwise its client is an older one.
    operator_sets_move_terms: bool,
    /// The last response to each `QueryProfile`, by set and request. Only a planted bug uses them.
    stale_profile_responses: BTreeMap<(usize, Vec<u8>), Vec<u8>>,
}

/// The table and the records of a successful response.
struct ResponseTableAndRecords(Vec<u8>, Vec<u8>);

/// Runs one seed.
pub fn run(seed: u64, bug: Option<MoveBug>) -> CheckResult<MoveRunSummary> {
    let mut world = QueueMoveSimulation::new(seed, bug)?;
    let queues = [(ORDERS, 0), (ORDERS, 1), (PRICES, 0), (EVENTS, 0)];
    let mut journals = queues.map(|(topic, id)| QueueClientsAndJournal::new(topic, id, &world));
    world.has_faults = true;
    for _ in 0..STEPS {
        let us = world.random.between_skewed_low(1_000, 300_000);
        world.inject_fault()?;
        world.advance(us)?;
        for _ in 0..queues.len() {
            world.handle_crashes(&mut journals);
            let journal = &mut journals[world.random.index(queues.len())];
            if world.random.once_in(20) {
                world.begin_or_cancel_move(journal)?;
            } else {
                journal.run_random_operation(&mut world)?;
            }
        }
        world.handle_crashes(&mut journals);
    }
    world.stop_faults_and_finish_moves(&mut journals)?;
    let mut summary = MoveRunSummary::default();
    if bug.is_none_or(|it| it == MoveBug::OpensWithoutRestore) {
        summary.restores = world.move_and_restore_target(&mut journals)?.into();
        world.stop_faults_and_finish_moves(&mut journals)?;
    }
    world.advance(clients::FAR_MS as u64 * 1000)?;
    (0..8).try_for_each(|_| world.advance(200_000))?;
    for journal in &mut journals {
        summary.acknowledged += journal.audit_and_count_acked(&mut world)?;
        summary.moves += journal.move_count();
    }
    summary.crashes = world.handled_crashes_by_set.iter().sum();
    summary.failovers = world.sets.iter().map(|it| it.failovers).sum();
    Ok(summary)
}

impl ResponseTableAndRecords {
    fn table<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> CheckResult<T::Inner> {
        read_large_table::<T>(&self.0).map_err(|error| Violation(error.to_string()))
    }
}

impl QueueMoveSimulation {
    fn new(seed: u64, bug: Option<MoveBug>) -> CheckResult<QueueMoveSimulation> {
        let mut random = SeededRng::new(seed);
        let sets = ["a", "b", "c"]
            .map(|name| SimReplicaSet::new(name, SeedSettings::of(seed), &mut random))
            .into();
        let mut world = QueueMoveSimulation {
            operator_sets_move_terms: random.percent(80),
            stale_profile_responses: BTreeMap::new(),
            random,
            bug,
            clock: SimClock::default(),
            sets,
            group_ids_by_set: Vec::new(),
            handled_crashes_by_set: [0; 3],
            transport: SimTransport::default(),
            running_movers: BTreeMap::new(),
            last_failure: String::new(),
            abandoned_calls: Vec::new(),
            has_faults: false,
        };
        world.sets.iter_mut().for_each(|it| it.bug = bug);
        world.start_all()?;
        for (name, queues) in [(ORDERS, 2), (PRICES, 1), (EVENTS, 2)] {
            let layout = TopicLayout::new(vec![("a".into(), queues)])
                .map_err(|it| Violation(it.to_string()))?;
            for layout in [None, Some(layout.to_bytes())] {
                let created = world.call(ShardAddress::home(0), Opcode::CreateTopic, &[], |fbb| {
                    let args = admin::TopicArgs {
                        name: Some(fbb.create_string(name)),
                        read_queues: queues,
                        write_queues: queues,
                        layout: layout.map(|bytes| fbb.create_vector(&bytes)),
                        latest_per_key: name == PRICES,
                        retention_ms: if name == PRICES { 200 } else { 0 },
                        retention_bytes: if name == EVENTS { clients::EVENTS_BYTES } else { 0 },
                        change: CREATION_STAMP,
                        ..Default::default()
                    };
                    let topic = Some(admin::Topic::create(fbb, &args));
                    admin::CreateTopic::create(fbb, &admin::CreateTopicArgs { topic })
                });
                created?.ok_or_else(|| Violation(format!("{name} is not created")))?;
            }
        }
        // Last on the first set, so that the ids differ between the sets.
        for at in [2, 1, 0] {
            world.sync_definitions(0, at)?;
            let mut ids = Vec::new();
            for name in ["unused"; 2].into_iter().take(at).chain(GROUPS) {
                let created = world.call(ShardAddress::home(at), Opcode::CreateGroup, &[], |fbb| {
                    let name = Some(fbb.create_string(name));
                    admin::CreateGroup::create(
                        fbb,
                        &admin::CreateGroupArgs { name, settings: None, declares: false },
                    )
                });
                let created =
                    created?.ok_or_else(|| Violation(format!("{name} is not created")))?;
                ids.extend(created.table::<admin::GroupAnswer<'_>>()?.group().map(|it| it.id()));
            }
            world.group_ids_by_set.insert(0, ids.split_off(at));
        }
        Ok(world)
    }

    fn start_all(&mut self) -> CheckResult {
        self.sets.iter_mut().try_for_each(SimReplicaSet::start)?;
        for _ in 0..200 {
            self.advance(100_000)?;
            if self.sets.iter().all(SimReplicaSet::is_ready) {
                return Ok(());
            }
        }
        violation("a replica set does not get ready")
    }

    fn set_index(&self, name: &str) -> usize {
        self.sets.iter().position(|it| *it.name == *name).expect("moves name only these sets")
    }

    /// Where a queue is, as a name server would report it.
    fn place(&self, topic: &str, id: u32) -> QueuePlace {
        let all = self.sets.iter().map(|it| it.registered_topics[topic].settings.places());
        all.fold(QueuePlaces::default(), |all, one| all.merged(&one)).place(&self.sets[0].name, id)
    }

    /// Sends a request to a shard of a replica set. `None`: it was rejected, or its outcome is
    /// unknown.
    fn call<T>(
        &mut self,
        ShardAddress { broker: set, shard }: ShardAddress,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> CheckResult<Option<ResponseTableAndRecords>> {
        let Some(bytes) = self.sets[set].call(shard, &encode_request(opcode, shard, run, build))?
        else {
            return Ok(None);
        };
        let frame = parse_frame(&bytes)?;
        let is_lost = self.has_faults && self.random.once_in(20);
        Ok((frame.header.status() == Status::Ok && !is_lost)
            .then(|| ResponseTableAndRecords(frame.table.to_vec(), frame.records.to_vec())))
    }

    fn sync_definitions(&mut self, from: usize, to: usize) -> CheckResult {
        let args = admin::QueryDefinitionsArgs { after: 0 };
        let page = self.call(ShardAddress::home(from), Opcode::QueryDefinitions, &[], |fbb| {
            admin::QueryDefinitions::create(fbb, &args)
        })?;
        let Some(ResponseTableAndRecords(table, _)) = page else { return Ok(()) };
        let mut frame = Vec::new();
        FrameBuilder::forward_request(&mut frame, Opcode::TakeDefinitions, 1, &table);
        self.sets[to].call(0, &frame).map(drop)
    }

    /// Begins a move of this queue, or cancels those of its topic.
    fn begin_or_cancel_move(&mut self, journal: &QueueClientsAndJournal) -> CheckResult {
        let at = self.set_index(&self.place(journal.topic, journal.queue_id).host);
        let to = self.sets[(at + 1 + self.random.index(2)) % 3].name.clone();
        let opcode = if self.random.once_in(6) { Opcode::CancelMoves } else { Opcode::BeginMoves };
        self.send_move_request(journal, at, &to, opcode)
    }

    fn send_move_request(
        &mut self,
        journal: &QueueClientsAndJournal,
        at: usize,
        to: &str,
        opcode: Opcode,
    ) -> CheckResult {
        let terms = self.move_terms_for(to);
        // `CancelMoves` has the first field of this table.
        let sent = self.call(ShardAddress::home(at), opcode, &[], |fbb| {
            let broker = Some(fbb.create_string("a"));
            let peer = Some(fbb.create_string(to));
            let entry = moves::Move::create(
                fbb,
                &moves::MoveArgs { broker, queue: journal.queue_id, peer, ..Default::default() },
            );
            let topic = Some(fbb.create_string(journal.topic));
            let moves = Some(fbb.create_vector(&[entry]));
            // Without terms for its target, a move runs like one that was stored without them.
            let terms = Vec::from_iter(terms.map(|terms| {
                let args = moves::TargetTermsArgs { target: peer, terms: Some(&terms) };
                moves::TargetTerms::create(fbb, &args)
            }));
            let terms = Some(fbb.create_vector(&terms));
            moves::BeginMoves::create(fbb, &moves::BeginMovesArgs { topic, moves, terms })
        });
        sent.map(drop)
    }

    fn inject_fault(&mut self) -> CheckResult {
        let at = self.random.index(3);
        if !self.sets[at].is_online() || self.sets[at].is_slave_offline() && self.random.once_in(3)
        {
            return self.sets[at].start();
        }
        if self.bug == Some(MoveBug::OpensOnTimeout) {
            self.open_orphaned_incoming_queues(at)?;
        }
        match self.random.below(30) {
            0 => self.sets[at].actions_until_crash = Some(self.random.below(60)),
            1 | 2 => self.sync_definitions(at, (at + 1) % 3)?,
            3..6 if !self.abandoned_calls.is_empty() => {
                let call =
                    self.abandoned_calls.swap_remove(self.random.index(self.abandoned_calls.len()));
                let to = self.set_index(&call.to);
                self.sets[to].call(call.shard, &call.frame)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn handle_crashes(&mut self, journals: &mut [QueueClientsAndJournal]) {
        for (at, set) in self.sets.iter().enumerate() {
            if std::mem::replace(&mut self.handled_crashes_by_set[at], set.crashes) < set.crashes {
                self.running_movers.retain(|(source, _), _| *source != at);
                journals.iter_mut().for_each(|it| it.handle_crash(set));
            }
        }
    }

    /// Advances time by `us`, and lets the movers send some requests.
    fn advance(&mut self, us: u64) -> CheckResult {
        self.clock.advance_to(self.clock.mono_us() + us);
        self.transport.now_us.set(self.clock.mono_us());
        for (at, set) in self.sets.iter_mut().enumerate() {
            set.tick(self.clock.mono_us())?;
            for (topic, change) in set.registered_topics.iter().filter(|_| set.is_ready()) {
                for task in change.settings.mover_tasks() {
                    self.running_movers.entry((at, task.id)).or_insert_with(|| {
                        let mover = QueueMover::new(&set.name, self.transport.clone());
                        let (topic, task) = (topic.clone(), task.clone());
                        Box::pin(async move { mover.run_task(&topic, &task).await })
                    });
                }
            }
        }
        for _ in 0..self.random.between(1, 8) {
            self.running_movers.retain(|_, attempt| {
                let polled = attempt.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                if let Poll::Ready(Err(failure)) = &polled {
                    self.last_failure.clone_from(&failure.reason);
                }
                polled.is_pending()
            });
            self.transport.calls.take().into_iter().try_for_each(|call| self.deliver_call(call))?;
        }
        Ok(())
    }

    fn deliver_call(&mut self, mut call: PendingPeerCall) -> CheckResult {
        if self.bug == Some(MoveBug::NumberUsedAgain) {
            self.reuse_queue_number(&mut call);
        }
        if self.bug == Some(MoveBug::OpensWithoutRestore) {
            planted::hide_trash(&mut call);
        }
        let to = self.set_index(&call.to);
        let mut response = None;
        match if self.has_faults { self.random.below(100) } else { u64::MAX } {
            0 => self.abandoned_calls.push(call.clone()),
            1 => _ = self.sets[to].call(call.shard, &call.frame)?,
            _ => response = self.sets[to].call(call.shard, &call.frame)?,
        }
        if let Some(response) = &mut response {
            self.observe_mover_call(&call, response)?;
            if self.bug == Some(MoveBug::NoCheckBeforeGiven) {
                self.replay_stale_target_profile(&call, response)?;
            }
        }
        call.response.set(Some(response.ok_or_else(|| "the connection broke".to_owned())));
        Ok(())
    }

    /// Ends the faults, and waits for the moves.
    fn stop_faults_and_finish_moves(
        &mut self,
        journals: &mut [QueueClientsAndJournal],
    ) -> CheckResult {
        self.has_faults = false;
        self.sets.iter_mut().for_each(|it| it.actions_until_crash = None);
        self.start_all()?;
        for round in 0.. {
            self.advance(200_000)?;
            self.sync_definitions(round % 3, (round + 1) % 3)?;
            let mut is_done = true;
            for journal in journals.iter_mut() {
                is_done &= journal.try_settle_pending_work(self)?;
            }
            let mut moves = self
                .sets
                .iter()
                .flat_map(|it| it.registered_topics.values())
                .flat_map(|it| it.settings.moves().chain(it.settings.mover_tasks()));
            match moves.next() {
                None if is_done => break,
                left if round == 300 => {
                    return violation(format!("stuck: {left:?}: {}", self.last_failure));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
