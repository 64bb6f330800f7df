//! One durable message in flight, against a raw durable write and a round trip.

use crate::baseline::server::{BareLogConfig, start_produce_server};
use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::cpus::{CpuRole, pin_to};
use crate::rig::raw_disk::FileBlockState;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, closed_loop_args, current_thread_runtime};
use anyhow::ensure;
use ringmq_bench::args::FlushMode;
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use ringmq_load::check::DeliveryChecker;
use ringmq_load::generator::LoadGenerator;
use ringmq_load::limits::{CpuPlacement, DurableWriteProbe, RoundTripProbe};
use ringmq_load::record::LatencyHistogram;
use ringmq_load::run::LoadRun;
use ringmq_load::session::BenchSession;
use ringmq_schema::produce::Flush;
use std::sync::Arc;
use std::time::Duration;

/// Long enough for the broker to zero-fill blocks, and for the client to fetch the route.
const WARM_UP: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct OneInFlightArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Milliseconds of each
    #[arg(long, default_value_t = 1000)]
    slice_ms: u64,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &OneInFlightArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("one");
    let slice = Duration::from_millis(options.slice_ms);
    let mut trips = RoundTripProbe::start(CpuPlacement::OnTwoCpus)?;
    // On the broker's CPU: a write takes longer on a CPU that the disk does not interrupt.
    pin_to(CpuRole::Broker)?;
    let mut writes = DurableWriteProbe::start(&env.dir)?;
    let bed = BrokerTestbed::start(env, &options.broker)?;
    let runtime = current_thread_runtime()?;
    let mut wire = bed.connect()?;
    let topic = wire.create_topic("bare", 1)?;
    let message = PrebuiltBatch::new(topic, 0, 1, options.body);
    let store = BareLogConfig {
        file_bytes: 256 << 20,
        block_state: FileBlockState::Recycled,
        ..BareLogConfig::fresh(true)
    };
    let server = start_produce_server(env, 1, store)?;
    let mut floor_wire = server.connect()?;
    let mut bare = LatencyHistogram::default();
    let mut floor = LatencyHistogram::default();
    let one_by_one = |wire: &mut BareClient, into: &mut LatencyHistogram| {
        let latencies = wire.measure_serial_sends(&message, Flush::Sync, slice)?;
        into.merge(&latencies);
        anyhow::Ok(latencies.percentile_us(50.0))
    };
    let load = closed_loop_args(1, 1, options.body, FlushMode::Sync);
    let (session, producers) = runtime.block_on(async {
        let session = BenchSession::open(&bed.session_target_args(1)?, true).await?;
        let producers = session.producers(&load).await?;
        anyhow::Ok((session, producers))
    })?;
    let run =
        Arc::new(LoadRun::start(WARM_UP.as_nanos() as u64, |id| DeliveryChecker::new(id, None)));
    let mut sending =
        LoadGenerator::new(&run, &producers, session.topic(), &load, u64::MAX, Duration::ZERO);
    runtime.block_on(sending.send_for(WARM_UP))?;
    wire.measure_serial_sends(&message, Flush::Sync, WARM_UP)?;
    let mut medians = Vec::new();
    let mut floors = Vec::new();
    for _ in 0..options.rounds {
        writes.measure(slice)?;
        trips.measure(slice / 2)?;
        floors.push(one_by_one(&mut floor_wire, &mut floor)?);
        medians.push(one_by_one(&mut wire, &mut bare)?);
        runtime.block_on(sending.send_for(slice))?;
    }
    ensure!(run.progress().failed == 0, "{} messages failed", run.progress().failed);
    runtime.block_on(async {
        drop(producers);
        session.close().await
    })?;
    drop(floor_wire);
    server.join()?;
    let raw = writes.finish()?;
    let trip = trips.finish()?;
    let produced = run.send_recorder();
    let client = &produced.response_times;
    let sum = raw.percentile_us(50.0) + trip.percentile_us(50.0);
    let limit = GoalBound::AtMost(1.25);
    for (side, latencies, goal) in [
        ("bare client", &bare, limit),
        ("client crate", client, limit),
        ("bare client of a bare server", &floor, GoalBound::Shown),
    ] {
        let both = "a raw durable write and a round trip";
        results
            .add(format!("p50, {side}"), "us", latencies.percentile_us(50.0))
            .against(both, sum)
            .set_goal(goal);
        results
            .add(format!("p99.9, {side}"), "us", latencies.percentile_us(99.9))
            .against("a raw durable write", raw.percentile_us(99.9));
    }
    for (side, latencies) in [("bare client", &bare), ("client crate", client)] {
        results
            .add(format!("p50, {side}"), "us", latencies.percentile_us(50.0))
            .against("a bare server", floor.percentile_us(50.0));
    }
    results.add("raw 4 KiB O_DSYNC write, p50", "us", raw.percentile_us(50.0));
    results.add("loopback round trip, p50", "us", trip.percentile_us(50.0));
    results.add_rounds("p50, bare client, us", &medians);
    results.add_rounds("p50, bare server, us", &floors);
    Ok(results)
}
