//! Three replica sets whose queues move between them, there and back, by the real movers.
//!
//! Sets die between any two actions and fail over. Requests of movers are lost, or arrive long after
//! their sender gave up. An operator cancels moves, and clients have stale routes. `clients` has what
//! must hold for each queue. Every move must end once the faults stop, and no queue may be given to a
//! replica set whose slave has missed a part of it.

mod clients;
mod planted;
mod replicas;
mod set;

pub use planted::Bug;

use super::broker::whole;
use super::wire::{Call, Wire};
use crate::clock::Clock;
use crate::random::Random;
use crate::{Verdict, Violation, violation};
use clients::Journal;
use ringmq_core::moves::{Failure, Mover};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::read_large_table;
use ringmq_schema::latest::write_permission;
use ringmq_schema::layout::{Layout, PERMISSION_FIXED};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::places::{Place, Places};
use ringmq_schema::{admin, moves};
use set::Set;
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
const LIFE: u64 = 1;
const STEPS: u64 = 120;

/// What a seed has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Queues that changed their broker.
    pub moves: u64,
    /// Messages.
    pub acknowledged: u64,
    /// Of replica sets.
    pub crashes: u64,
    /// Crashes after which the slave was the master.
    pub failovers: u64,
}

type Attempt = Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

struct World {
    random: Random,
    bug: Option<Bug>,
    clock: Clock,
    sets: Vec<Set>,
    /// The ids of [`GROUPS`] on each set.
    groups: Vec<Vec<u32>>,
    /// The crashes of each set that were noted.
    crashes: [u64; 3],
    wire: Wire,
    /// By set and id of the move.
    attempts: BTreeMap<(usize, u64), Attempt>,
    last_failure: String,
    /// Requests whose senders have given up.
    late: Vec<Call>,
    has_faults: bool,
    /// The operator gives moves their terms. Otherwise its client is an older one.
    has_terms: bool,
    /// The last response to each `QueryProfile`, by set and request. Only a planted bug uses them.
    profiles: BTreeMap<(usize, Vec<u8>), Vec<u8>>,
}

/// A response that is no error.
struct Response(Vec<u8>, Vec<u8>);

/// Runs one seed.
pub fn run(seed: u64, bug: Option<Bug>) -> Verdict<Outcome> {
    let mut world = World::new(seed, bug)?;
    let queues = [(ORDERS, 0), (ORDERS, 1), (PRICES, 0), (EVENTS, 0)];
    let mut journals = queues.map(|(topic, id)| Journal::new(topic, id, &world));
    world.has_faults = true;
    for _ in 0..STEPS {
        let us = world.random.skewed(1_000, 300_000);
        world.trouble()?;
        world.pass(us)?;
        for _ in 0..queues.len() {
            world.note_crashes(&mut journals);
            let journal = &mut journals[world.random.index(queues.len())];
            if world.random.once_in(20) {
                world.operate(journal)?;
            } else {
                journal.act(&mut world)?;
            }
        }
        world.note_crashes(&mut journals);
    }
    world.heal(&mut journals)?;
    let mut outcome = Outcome::default();
    for journal in &mut journals {
        outcome.acknowledged += journal.audit(&mut world)?;
        outcome.moves += journal.moves();
    }
    outcome.crashes = world.crashes.iter().sum();
    outcome.failovers = world.sets.iter().map(|it| it.failovers).sum();
    Ok(outcome)
}

fn request<T>(
    opcode: Opcode,
    shard: u16,
    run: &[u8],
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new().request(&mut frame, opcode, shard, 1, run, build);
    frame
}

impl Response {
    fn read<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> Verdict<T::Inner> {
        read_large_table::<T>(&self.0).map_err(|error| Violation(error.to_string()))
    }
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> Verdict<World> {
        let mut random = Random::new(seed);
        let sets = ["a", "b", "c"].map(|name| Set::new(name, &mut random)).into();
        let (groups, crashes, wire, attempts, last_failure, late) = Default::default();
        let mut world = World {
            has_terms: random.percent(80),
            profiles: BTreeMap::new(),
            random,
            bug,
            clock: Clock::new(),
            sets,
            groups,
            crashes,
            wire,
            attempts,
            last_failure,
            late,
            has_faults: false,
        };
        world.sets.iter_mut().for_each(|it| it.bug = bug);
        world.start_all()?;
        for (name, queues) in [(ORDERS, 2), (PRICES, 1), (EVENTS, 2)] {
            let layout =
                Layout::new(vec![("a".into(), queues)]).map_err(|it| Violation(it.to_string()))?;
            for layout in [None, Some(layout.to_bytes())] {
                let created = world.ask((0, 0), Opcode::CreateTopic, &[], |fbb| {
                    let args = admin::TopicArgs {
                        name: Some(fbb.create_string(name)),
                        read_queues: queues,
                        write_queues: queues,
                        permission: write_permission(6, name == PRICES)
                            | layout.as_ref().map_or(0, |_| PERMISSION_FIXED),
                        layout: layout.map(|bytes| fbb.create_vector(&bytes)),
                        latest_per_key: name == PRICES,
                        retention_ms: if name == PRICES { 200 } else { 0 },
                        retention_bytes: if name == EVENTS { clients::EVENTS_BYTES } else { 0 },
                        change: LIFE,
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
            world.exchange(0, at)?;
            let mut ids = Vec::new();
            for name in ["unused"; 2].into_iter().take(at).chain(GROUPS) {
                let created = world.ask((at, 0), Opcode::CreateGroup, &[], |fbb| {
                    let name = Some(fbb.create_string(name));
                    admin::CreateGroup::create(
                        fbb,
                        &admin::CreateGroupArgs { name, settings: None },
                    )
                });
                let created =
                    created?.ok_or_else(|| Violation(format!("{name} is not created")))?;
                ids.extend(created.read::<admin::GroupAnswer<'_>>()?.group().map(|it| it.id()));
            }
            world.groups.insert(0, ids.split_off(at));
        }
        Ok(world)
    }

    fn start_all(&mut self) -> Verdict {
        self.sets.iter_mut().try_for_each(Set::start)?;
        for _ in 0..200 {
            self.pass(100_000)?;
            if self.sets.iter().all(Set::is_ready) {
                return Ok(());
            }
        }
        violation("a replica set does not get ready")
    }

    fn index(&self, name: &str) -> usize {
        self.sets.iter().position(|it| *it.name == *name).expect("moves name only these sets")
    }

    /// Where a queue is, as a name server would say.
    fn place(&self, topic: &str, id: u32) -> Place {
        let all = self.sets.iter().map(|it| it.announced[topic].settings.places());
        all.fold(Places::default(), |all, one| all.merged(&one)).place(&self.sets[0].name, id)
    }

    /// `None`: the request was refused, or its outcome is unknown.
    fn ask<T>(
        &mut self,
        (set, shard): (usize, u16),
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Verdict<Option<Response>> {
        let Some(bytes) = self.sets[set].call(shard, &request(opcode, shard, run, build))? else {
            return Ok(None);
        };
        let frame = whole(&bytes)?;
        let is_lost = self.has_faults && self.random.once_in(20);
        Ok((frame.header.status() == Status::Ok && !is_lost)
            .then(|| Response(frame.table.to_vec(), frame.run.to_vec())))
    }

    fn exchange(&mut self, from: usize, to: usize) -> Verdict {
        let args = admin::QueryDefinitionsArgs { after: 0 };
        let page = self.ask((from, 0), Opcode::QueryDefinitions, &[], |fbb| {
            admin::QueryDefinitions::create(fbb, &args)
        })?;
        let Some(Response(table, _)) = page else { return Ok(()) };
        let mut frame = Vec::new();
        FrameBuilder::forward(&mut frame, Opcode::TakeDefinitions, 1, &table);
        self.sets[to].call(0, &frame).map(drop)
    }

    /// Begins a move of this queue, or cancels those of its topic.
    fn operate(&mut self, journal: &Journal) -> Verdict {
        let at = self.index(&self.place(journal.topic, journal.id).host);
        let to = self.sets[(at + 1 + self.random.index(2)) % 3].name.clone();
        let opcode = if self.random.once_in(6) { Opcode::CancelMoves } else { Opcode::BeginMoves };
        let terms = self.terms_for(&to);
        // `CancelMoves` has the first field of this table.
        let sent = self.ask((at, 0), opcode, &[], |fbb| {
            let (broker, peer) = (Some(fbb.create_string("a")), Some(fbb.create_string(&to)));
            let entry = moves::Move::create(
                fbb,
                &moves::MoveArgs { broker, queue: journal.id, peer, ..Default::default() },
            );
            let (topic, moves) =
                (Some(fbb.create_string(journal.topic)), Some(fbb.create_vector(&[entry])));
            let terms = terms.map(|terms| {
                let args = moves::TargetTermsArgs { target: peer, terms: Some(&terms) };
                let terms = moves::TargetTerms::create(fbb, &args);
                fbb.create_vector(&[terms])
            });
            moves::BeginMoves::create(fbb, &moves::BeginMovesArgs { topic, moves, terms })
        });
        sent.map(drop)
    }

    fn trouble(&mut self) -> Verdict {
        let at = self.random.index(3);
        if !self.sets[at].is_online() || self.sets[at].lacks_slave() && self.random.once_in(3) {
            return self.sets[at].start();
        }
        if self.bug == Some(Bug::OpensOnTimeout) {
            self.open_on_timeout(at)?;
        }
        match self.random.below(30) {
            0 => self.sets[at].crashes_in = Some(self.random.below(60)),
            1 | 2 => self.exchange(at, (at + 1) % 3)?,
            3..6 if !self.late.is_empty() => {
                let call = self.late.swap_remove(self.random.index(self.late.len()));
                let to = self.index(&call.to);
                self.sets[to].call(call.shard, &call.frame)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn note_crashes(&mut self, journals: &mut [Journal]) {
        for (at, set) in self.sets.iter().enumerate() {
            if std::mem::replace(&mut self.crashes[at], set.crashes) < set.crashes {
                self.attempts.retain(|(of, _), _| *of != at);
                journals.iter_mut().for_each(|it| it.crashed(set));
            }
        }
    }

    /// Lets time pass, and the movers send some requests.
    fn pass(&mut self, us: u64) -> Verdict {
        self.clock.advance(self.clock.mono_us() + us);
        self.wire.now_us.set(self.clock.mono_us());
        for (at, set) in self.sets.iter_mut().enumerate() {
            set.tick(self.clock.mono_us())?;
            for (topic, change) in set.announced.iter().filter(|_| set.is_ready()) {
                for id in change.settings.moves().filter(|it| it.is_outgoing()).map(|it| it.id) {
                    self.attempts.entry((at, id)).or_insert_with(|| {
                        let (mover, topic) =
                            (Mover::new(&set.name, self.wire.clone()), topic.clone());
                        Box::pin(async move { mover.advance(&topic, id).await })
                    });
                }
            }
        }
        for _ in 0..self.random.between(1, 8) {
            self.attempts.retain(|_, attempt| {
                let polled = attempt.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                if let Poll::Ready(Err(failure)) = &polled {
                    self.last_failure.clone_from(&failure.reason);
                }
                polled.is_pending()
            });
            self.wire.calls.take().into_iter().try_for_each(|call| self.deliver(call))?;
        }
        Ok(())
    }

    fn deliver(&mut self, mut call: Call) -> Verdict {
        if self.bug == Some(Bug::NumberUsedAgain) {
            self.use_number_again(&mut call);
        }
        let (to, mut response) = (self.index(&call.to), None);
        match if self.has_faults { self.random.below(100) } else { u64::MAX } {
            0 => self.late.push(call.clone()),
            1 => _ = self.sets[to].call(call.shard, &call.frame)?,
            _ => response = self.sets[to].call(call.shard, &call.frame)?,
        }
        if let Some(response) = &mut response {
            self.watch_replicas(&call, response)?;
            if self.bug == Some(Bug::NoCheckBeforeGiven) {
                self.skip_last_check(&call, response)?;
            }
        }
        call.response.set(Some(response.ok_or_else(|| "the connection broke".to_owned())));
        Ok(())
    }

    /// Ends the faults, waits for the moves, and lets all delayed messages fall due.
    fn heal(&mut self, journals: &mut [Journal]) -> Verdict {
        self.has_faults = false;
        self.sets.iter_mut().for_each(|it| it.crashes_in = None);
        self.start_all()?;
        for round in 0.. {
            self.pass(200_000)?;
            self.exchange(round % 3, (round + 1) % 3)?;
            let mut is_done = true;
            for journal in journals.iter_mut() {
                is_done &= journal.finish(self)?;
            }
            let mut moves = self
                .sets
                .iter()
                .flat_map(|it| it.announced.values())
                .flat_map(|it| it.settings.moves());
            match moves.next() {
                None if is_done => break,
                left if round == 300 => {
                    return violation(format!("stuck: {left:?}: {}", self.last_failure));
                }
                _ => {}
            }
        }
        self.pass(clients::FAR_MS as u64 * 1000)?;
        (0..8).try_for_each(|_| self.pass(200_000))
    }
}
