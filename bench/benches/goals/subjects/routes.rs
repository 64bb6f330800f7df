//! A name server of 100 000 topics: brokers register, send heartbeats and changes, clients query
//! routes.

use crate::baseline::echo::start_echo_server;
use crate::rig::bare_client::{BareClient, connect_without_delay};
use crate::rig::cpus::{CpuRole, pin_to};
use crate::rig::open_loop::{IdleStrategy, open_loop};
use crate::rig::server;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::route_hash;
use ringmq_schema::route::{
    BrokerAnswer, BrokerChanges, BrokerChangesArgs, BrokerHeartbeat, BrokerHeartbeatArgs,
    QueryRoute, QueryRouteArgs, RegisterBroker, RegisterBrokerArgs, TopicRegistration,
    TopicRegistrationArgs,
};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Topics in one frame, as brokers send them: the length of a table is limited.
const TOPICS_IN_FRAME: usize = 5_000;
const PERMISSION: u8 = 6;

#[derive(Debug, clap::Args)]
pub struct RoutesArgs {
    /// Brokers
    #[arg(long, default_value_t = 10)]
    brokers: usize,
    /// Topics, each on all of them
    #[arg(long, default_value_t = 100_000)]
    topics: u32,
    /// Queues of a topic on each broker
    #[arg(long, default_value_t = 8)]
    queues: u32,
    /// Route queries a second
    #[arg(long, default_value_t = 50_000)]
    rate: u64,
    /// Connections that ask
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Seconds of queries, in turns with as many of an echo
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

type Fbb = FlatBufferBuilder<'static>;
type Registrations = WIPOffset<Vector<'static, ForwardsUOffset<TopicRegistration<'static>>>>;

pub fn run(options: &RoutesArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("routes");
    // A process inherits the CPU of the thread that starts it.
    pin_to(CpuRole::Broker)?;
    let namesrv = server::start_namesrv(&[])?;
    pin_to(CpuRole::Client)?;
    let address = namesrv.address("listen")?;
    let names: Vec<String> =
        (0..options.topics).map(|number| format!("topic-of-some-length-{number}")).collect();
    let hash = names.iter().enumerate().fold(0u64, |hash, (id, name)| {
        hash.wrapping_add(topic_route_hash(name, id as u32 + 1, 1, options.queues))
    });
    let before_mib = namesrv.resident_mib()?;
    let mut brokers = Vec::new();
    let mut registering = Vec::new();
    for number in 0..options.brokers {
        let mut broker = BareClient::connect(address)?;
        let started = Instant::now();
        register_broker(&mut broker, number, &names, hash, options)?;
        registering.push(started.elapsed().as_secs_f64() * 1e3);
        brokers.push(broker);
    }
    let slowest = registering.iter().copied().fold(0.0, f64::max) / 1e3;
    results.add("a broker registers all its topics, slowest", "s", slowest).at_most(1.0);

    // What a broker sends each second when nothing has changed, and for a changed topic.
    let heartbeat_table = move |fbb: &mut Fbb| {
        let args = BrokerHeartbeatArgs { version: 1, hash, ..Default::default() };
        BrokerHeartbeat::create(fbb, &args)
    };
    let heartbeat = encode_frame(Opcode::BrokerHeartbeat, heartbeat_table);
    let changed = {
        let old_hash = topic_route_hash(&names[0], 1, 1, options.queues);
        let new_hash = topic_route_hash(&names[0], 1, 2, options.queues);
        let hash = hash.wrapping_sub(old_hash).wrapping_add(new_hash);
        encode_frame(Opcode::BrokerChanges, |fbb| {
            let topics = Some(registrations(fbb, &names[..1], 1, 2, options.queues));
            let args = BrokerChangesArgs { from_version: 1, version: 2, hash, topics };
            BrokerChanges::create(fbb, &args)
        })
    };
    results.add("heartbeat", "bytes", heartbeat.len() as f64).at_most(256.0);
    results.add("one changed topic", "bytes", changed.len() as f64).at_most(512.0);

    // Brokers send heartbeats while clients query.
    let (stop, stopped) = mpsc::channel::<()>();
    let heartbeats = std::thread::spawn(move || -> anyhow::Result<()> {
        loop {
            for broker in &mut brokers {
                let response = broker.call(Opcode::BrokerHeartbeat, heartbeat_table)?;
                let need_full = frame::read_table::<BrokerAnswer<'_>>(&response)?.need_full();
                ensure!(!need_full, "the name server's table differs");
            }
            let wait = stopped.recv_timeout(Duration::from_secs(1));
            if wait != Err(RecvTimeoutError::Timeout) {
                return Ok(());
            }
        }
    });
    let echo = start_echo_server(options.connections)?;
    let query_streams = BareClient::open_streams(address, options.connections)?;
    let echo_streams = (0..options.connections).map(|_| connect_without_delay(echo.address));
    let echo_streams = echo_streams.collect::<anyhow::Result<Vec<_>>>()?;
    let mut frames = FrameBuilder::new();
    let mut frame = move |number: u64| {
        // Topics in pseudo-random order, the same in every run: a step of splitmix64.
        let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let name = &names[((mixed ^ (mixed >> 31)) % names.len() as u64) as usize];
        let mut frame = Vec::new();
        frames.request(&mut frame, Opcode::QueryRoute, ANY_SHARD, number, &[], |fbb| {
            let name = fbb.create_string(name);
            let topics = Some(fbb.create_vector(&[name]));
            QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: false })
        });
        frame
    };
    let second = Duration::from_secs(1);
    let mut latencies = LatencyHistogram::default();
    let mut echoed = LatencyHistogram::default();
    let mut rates = Vec::new();
    let mut tails = Vec::new();
    let mut echo_tails = Vec::new();
    let mut used = 0.0;
    for _ in 0..options.seconds {
        let (measured, _) =
            open_loop(&echo_streams, options.rate, second, IdleStrategy::Spin, &mut frame)?;
        echo_tails.push(measured.percentile_us(99.0));
        echoed.merge(&measured);
        let before = namesrv.cpu_seconds()?;
        let (measured, rate) =
            open_loop(&query_streams, options.rate, second, IdleStrategy::Spin, &mut frame)?;
        used += namesrv.cpu_seconds()? - before;
        tails.push(measured.percentile_us(99.0));
        rates.push(rate);
        latencies.merge(&measured);
    }
    drop(echo_streams);
    echo.join()?;
    drop(stop);
    heartbeats.join().ok().context("a broker panicked")??;
    let label = format!("route query at {}/s", options.rate);
    let p99 = median(&tails);
    results.add(format!("{label}, p99, median of the seconds"), "us", p99).at_most(1000.0);
    for (name, percent) in [("p50", 50.0), ("p99", 99.0), ("p99.9", 99.9)] {
        results
            .add(format!("{label}, {name}"), "us", latencies.percentile_us(percent))
            .against("an echo", echoed.percentile_us(percent));
    }
    let min_rate = options.rate as f64 * 0.95;
    results.add("route queries answered", "1/s", median(&rates)).at_least(min_rate);
    results.add_rounds(&format!("{label}, p99, us"), &tails);
    results.add_rounds("echo, p99, us", &echo_tails);
    let queries = (options.rate * options.seconds) as f64;
    results.add("CPU of a route query", "us", used * 1e6 / queries);
    let mib = namesrv.resident_mib()?;
    results.add("resident", "MiB", mib).at_most(200.0);
    results.add_note(format!("resident before the brokers came: {before_mib:.1} MiB"));
    results.add_rounds("a broker registers, ms", &registering);
    Ok(results)
}

fn topic_route_hash(name: &str, id: u32, version: u64, queues: u32) -> u64 {
    route_hash(name, id, version, queues, queues, PERMISSION, 0)
}

fn registrations(
    fbb: &mut Fbb,
    names: &[String],
    first_id: u32,
    version: u64,
    queues: u32,
) -> Registrations {
    let list: Vec<_> = (first_id..)
        .zip(names)
        .map(|(id, name)| {
            let name = Some(fbb.create_string(name));
            let args = TopicRegistrationArgs {
                name,
                id,
                version,
                read_queues: queues,
                write_queues: queues,
                permission: PERMISSION,
                ..Default::default()
            };
            TopicRegistration::create(fbb, &args)
        })
        .collect();
    fbb.create_vector(&list)
}

fn register_broker(
    wire: &mut BareClient,
    number: usize,
    names: &[String],
    hash: u64,
    options: &RoutesArgs,
) -> anyhow::Result<()> {
    let mut id = 1;
    for (part, names) in names.chunks(TOPICS_IN_FRAME).enumerate() {
        let first_id = id;
        id += names.len() as u32;
        let response = if part == 0 {
            wire.call(Opcode::RegisterBroker, |fbb| {
                let args = RegisterBrokerArgs {
                    cluster: Some(fbb.create_string("bench")),
                    broker: Some(fbb.create_string(&format!("broker-{number}"))),
                    address: Some(fbb.create_string(&format!("127.0.0.1:{}", 20_000 + number))),
                    instance: number as u64 + 1,
                    shards: 8,
                    version: 1,
                    hash,
                    topics: Some(registrations(fbb, names, first_id, 1, options.queues)),
                    ..Default::default()
                };
                RegisterBroker::create(fbb, &args)
            })?
        } else {
            wire.call(Opcode::BrokerChanges, |fbb| {
                let topics = Some(registrations(fbb, names, first_id, 1, options.queues));
                let args = BrokerChangesArgs { from_version: 1, version: 1, hash, topics };
                BrokerChanges::create(fbb, &args)
            })?
        };
        let need_full = frame::read_table::<BrokerAnswer<'_>>(&response)?.need_full();
        ensure!(!need_full, "the name server did not take part {part} of a broker's topics");
    }
    Ok(())
}

fn encode_frame<T>(opcode: Opcode, build: impl FnOnce(&mut Fbb) -> WIPOffset<T>) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new().request(&mut frame, opcode, ANY_SHARD, 0, &[], build);
    frame
}
