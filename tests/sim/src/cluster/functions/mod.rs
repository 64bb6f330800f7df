//! A filter function on two brokers, which is deployed, replaced and deleted between crashes while
//! consumers fetch and pop. Its calls also trap, loop and run out of memory.
//!
//! The oracle checks that:
//! - nothing is skipped that every version since its sending matches, or on which the function fails;
//! - nothing is delivered that none of these versions matches;
//! - a broker that was offline filters with the newest version, or waits while it reaches no other;
//! - messages that were kept for other filters are examined again after a deploy;
//! - producers are served throughout, and every consumer reaches the end.

mod consumer;
mod journal;

use super::broker::SingleShardBroker;
use super::topic;
use crate::disk::CrashKind;
use crate::modules::{self, FAULT_TRIGGER_BYTES};
use crate::protocol::{
    ParsedResponse, RequestBuilder, RequestIntent, RetentionLimits, SimRequest, parse_response,
};
use crate::random::SeededRng;
use crate::{CheckResult, violation};
use consumer::{ConsumeMode, FilteringConsumer};
use journal::{DeployJournal, FunctionVersion, QUEUES, SqlSelector};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::function::{ChangeFunction, ChangeFunctionArgs};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_test_support::settings::SeedSettings;

const STEPS: u32 = 200;
/// Ticks in which consumers must reach the end.
const SETTLING_TICKS: u32 = 3_000;
const FIRST_CONSUMER_CONNECTION: u64 = 2;

/// Planted bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FunctionBug {
    /// A trap counts as FALSE.
    FaultIsNoMatch,
    /// After a deploy, a pop does not get what an earlier version has kept for other filters.
    MarksSurviveDeploy,
    /// A broker that starts and reaches no other calls the version that it has.
    StartsConfirmed,
    /// Each consumer that fetches misses one message of its first response.
    OneMessageDropped,
}

/// Counters of a run that found no violation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FunctionRunSummary {
    /// Messages that consumers got.
    pub delivered: u64,
    /// The brokers' fuel counters, summed after each step.
    pub fuel: u64,
}

/// A broker with its consumers.
struct BrokerWithConsumers {
    broker: SingleShardBroker,
    requests: RequestBuilder,
    topic: u32,
    journal: DeployJournal,
    has_all_deploys: bool,
    consumers: Vec<FilteringConsumer>,
}

struct FilterFunctionSimulation {
    random: SeededRng,
    bug: Option<FunctionBug>,
    nodes: [BrokerWithConsumers; 2],
    version: FunctionVersion,
    changes: u64,
}

/// Runs one seed.
pub fn run(seed: u64, bug: Option<FunctionBug>) -> CheckResult<FunctionRunSummary> {
    let mut random = SeededRng::new(seed);
    let mut node = |name| BrokerWithConsumers::new(name, SeedSettings::of(seed), &mut random);
    let nodes = [node("a")?, node("b")?];
    let mut world = FilterFunctionSimulation {
        random,
        bug,
        nodes,
        version: FunctionVersion::Missing,
        changes: 0,
    };
    world.sync_definitions()?;
    let mut summary = FunctionRunSummary::default();
    for _ in 0..STEPS {
        world.step()?;
        summary.fuel += world.nodes.iter().map(|node| node.broker.fuel_used()).sum::<u64>();
    }
    (0..2).try_for_each(|at| world.start_broker(at))?;
    if world.version == FunctionVersion::Missing {
        world.deploy(FunctionVersion::Plain)?;
    }
    for node in &mut world.nodes {
        node.run_until_consumers_finish(&mut world.random, bug)?;
        summary.delivered +=
            node.consumers.iter().map(FilteringConsumer::delivered_count).sum::<u64>();
    }
    Ok(summary)
}

impl FilterFunctionSimulation {
    fn step(&mut self) -> CheckResult {
        let at = self.random.index(2);
        let is_any_online = self.nodes.iter().any(|node| node.broker.is_online());
        let node = &mut self.nodes[at];
        let random = &mut self.random;
        match random.below(100) {
            0..6 if is_any_online => {
                let version = *random.pick(&[FunctionVersion::Plain, FunctionVersion::Inverse]);
                let version = if random.once_in(6) { FunctionVersion::Missing } else { version };
                self.deploy(version)?;
            }
            6..14 => self.start_broker(at)?,
            _ if !node.broker.is_online() => {}
            14..17 => {
                node.broker.crash(*random.pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
                node.consumers.iter_mut().for_each(FilteringConsumer::disconnect);
            }
            17..45 => node.produce(random)?,
            _ => {
                node.send_consumer_requests(random)?;
                // The longest tick makes requests in the wait queue time out.
                node.broker.tick(*random.pick(&[10, 300, 5_000, 5_000, 1_100_000]))?;
            }
        }
        self.nodes.iter_mut().try_for_each(|node| node.handle_responses(self.bug))
    }

    /// Starts a broker unless it is online.
    fn start_broker(&mut self, at: usize) -> CheckResult {
        let node = &mut self.nodes[at];
        if node.broker.is_online() {
            return Ok(());
        }
        node.broker.start()?;
        node.has_all_deploys = self.bug == Some(FunctionBug::StartsConfirmed);
        if node.has_all_deploys {
            node.broker.set_functions_up_to_date(true)?;
        }
        node.record_deploy(self.version);
        if self.nodes[1 - at].broker.is_online() { self.sync_definitions() } else { Ok(()) }
    }

    /// Each broker takes over the definitions of the other, and so has missed no deploy.
    fn sync_definitions(&mut self) -> CheckResult {
        for (from, to) in [(0, 1), (1, 0)] {
            let definitions = topic::query_definitions(&mut self.nodes[from].broker)?;
            let node = &mut self.nodes[to];
            topic::merge_definitions(&mut node.broker, &definitions)?;
            node.handle_responses(self.bug)?;
            if !std::mem::replace(&mut node.has_all_deploys, true) {
                node.record_deploy(self.version);
                node.broker.set_functions_up_to_date(true)?;
            }
        }
        Ok(())
    }

    fn deploy(&mut self, version: FunctionVersion) -> CheckResult {
        let is_inverse = version == FunctionVersion::Inverse;
        let wasm = match self.bug {
            Some(FunctionBug::FaultIsNoMatch) => {
                let text = modules::filter_wat(is_inverse)
                    .replace("unreachable", "(return (i32.const 0))");
                wat::parse_str(text).expect("the text is valid")
            }
            // Some are larger than a write unit.
            _ => modules::filter_wasm(is_inverse, *self.random.pick(&[0, 0, 0, 0, 40_000])),
        };
        (self.version, self.changes) = (version, self.changes + 1);
        let deletes = version == FunctionVersion::Missing;
        let change = self.changes;
        for node in self.nodes.iter_mut().filter(|node| node.broker.is_online()) {
            node.record_deploy(version);
            topic::call_ok(&mut node.broker, Opcode::ChangeFunction, |fbb| {
                let name = Some(fbb.create_string("f"));
                let wasm = (!deletes).then(|| fbb.create_vector(&wasm));
                let args = ChangeFunctionArgs { name, wasm, deletes, change, dry_run: false };
                ChangeFunction::create(fbb, &args)
            })?;
        }
        Ok(())
    }
}

impl BrokerWithConsumers {
    fn new(
        name: &str,
        settings: SeedSettings,
        random: &mut SeededRng,
    ) -> CheckResult<BrokerWithConsumers> {
        let mut broker = SingleShardBroker::new(name, settings, random);
        let mut requests = RequestBuilder::default();
        broker.deferred_read_completions = random.percent(70).then(Vec::new);
        let config = &mut broker.config;
        (config.waiting_fetches, config.pop_unmatched, config.unindexed_segments) =
            (64, 10_000, 64);
        config.functions.shard_time_percent = *random.pick(&[1, 25, 90]);
        (config.functions.call_limits.fuel, config.functions.call_limits.fuel_per_byte) = (200, 0);
        broker.start()?;
        let retention = RetentionLimits { ms: 0, bytes: 0 };
        let topic =
            match call(&mut broker, requests.create_topic(0, name, QUEUES, 0, retention, false))? {
                ParsedResponse::Topic(Some(topic)) => topic.id,
                other => return violation(format!("no topic: {other:?}")),
            };
        let mut consumers: Vec<_> =
            SqlSelector::ALL.map(|it| FilteringConsumer::new(ConsumeMode::Fetch, it)).into();
        for keeps in [false, true] {
            let group = match call(
                &mut broker,
                requests.create_group(&format!("{name}-{keeps}"), 1_000),
            )? {
                ParsedResponse::GroupId(group) => group,
                other => return violation(format!("no group: {other:?}")),
            };
            consumers.push(FilteringConsumer::new(
                ConsumeMode::Pop { group, keeps },
                *random.pick(&SqlSelector::ALL[1..]),
            ));
        }
        Ok(BrokerWithConsumers {
            broker,
            requests,
            topic,
            journal: DeployJournal::new(),
            has_all_deploys: false,
            consumers,
        })
    }

    /// Records the cluster's newest version, which counts as missing until the broker is confirmed.
    fn record_deploy(&mut self, version: FunctionVersion) {
        self.journal.record_deploy(if self.has_all_deploys {
            version
        } else {
            FunctionVersion::Missing
        });
    }

    fn produce(&mut self, random: &mut SeededRng) -> CheckResult {
        let queue = (self.topic, random.below(QUEUES.into()) as u32);
        let mut run = Vec::new();
        let count = random.between(1, 4) as u32;
        for _ in 0..count {
            let bytes: &[u8] = if random.once_in(6) { &FAULT_TRIGGER_BYTES } else { b"aab?" };
            let last = *random.pick(bytes);
            let is_paid = random.percent(60);
            let body = vec![last; random.between_skewed_low(1, 3_000) as usize];
            let tag = is_paid.then_some("paid");
            let spec = MessageSpec { body: &body, tag, ..MessageSpec::default() };
            RecordBuilder::new()
                .append(&mut run, queue.0, queue.1, &spec)
                .expect("within the limits");
            self.journal.record_send(queue.1, last, is_paid);
        }
        let intent = RequestIntent::Produce { queue, first: 0, count };
        let request = self.requests.produce(0, false, queue, count, Flush::Sync.0, &run, intent);
        match call(&mut self.broker, request)? {
            ParsedResponse::Produced(_) => Ok(()),
            other => violation(format!("a producer is not served: {other:?}")),
        }
    }

    /// Some of the consumers without a request send one.
    fn send_consumer_requests(&mut self, random: &mut SeededRng) -> CheckResult {
        for (connection, consumer) in (FIRST_CONSUMER_CONNECTION..).zip(&mut self.consumers) {
            if random.percent(60)
                && let Some(request) =
                    consumer.next_request(&mut self.requests, self.topic, &self.journal, random)
            {
                self.broker.send(connection, &request)?;
            }
        }
        Ok(())
    }

    fn handle_responses(&mut self, bug: Option<FunctionBug>) -> CheckResult {
        while let Some((connection, bytes)) = self.broker.responses.pop() {
            let consumer = &mut self.consumers[(connection - FIRST_CONSUMER_CONNECTION) as usize];
            if let Some((group, receipts)) = consumer.handle_response(&bytes, &self.journal, bug)? {
                call(&mut self.broker, self.requests.ack(0, group, receipts))?;
            }
        }
        Ok(())
    }

    /// Runs without faults until every consumer has reached the end.
    fn run_until_consumers_finish(
        &mut self,
        random: &mut SeededRng,
        bug: Option<FunctionBug>,
    ) -> CheckResult {
        let mut verdict = Ok(());
        for _ in 0..SETTLING_TICKS {
            self.send_consumer_requests(random)?;
            self.broker.tick(20_000)?;
            self.handle_responses(bug)?;
            verdict = self.consumers.iter().try_for_each(|it| it.check_complete(&self.journal));
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }
}

fn call(broker: &mut SingleShardBroker, request: SimRequest) -> CheckResult<ParsedResponse> {
    parse_response(&broker.call(&request.bytes)?, &request.intent)
}
