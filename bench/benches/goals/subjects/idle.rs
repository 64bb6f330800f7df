//! CPU and memory of an idle broker, and how soon it is ready.

use crate::rig::bench_env::BenchEnv;
use crate::rig::server;
use anyhow::Context as _;
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use std::time::Duration;

/// Time for the broker to finish its startup work.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub struct IdleBenchArgs {
    /// Starts
    #[arg(long, default_value_t = 7)]
    starts: usize,
    /// Seconds that the last one is measured
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &IdleBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("idle");
    let dir = env.temp_dir()?;
    let namesrv = server::start_namesrv(&[])?;
    let mut fresh = Vec::new();
    let mut restarted = Vec::new();
    let mut last = None;
    for number in 0..options.starts {
        let mut launch = server::BrokerLaunchOptions::new(&dir.path().join(number.to_string()));
        launch.namesrv = Some(namesrv.address("listen")?);
        launch.flags.clone_from(&options.broker);
        launch.flags.push(format!("--broker=idle-{number}"));
        let broker = launch.start()?;
        fresh.push(broker.time_to_ready.as_secs_f64() * 1e3);
        broker.stop()?;
        let broker = launch.start()?;
        restarted.push(broker.time_to_ready.as_secs_f64() * 1e3);
        last = Some(broker);
    }
    let broker = last.context("a start")?;
    std::thread::sleep(SETTLE_TIME);
    let before = broker.cpu_seconds()?;
    std::thread::sleep(Duration::from_secs(options.seconds));
    let used = (broker.cpu_seconds()? - before) / options.seconds as f64 * 100.0;
    // Wake-ups by timers alone take 0.8 to 1 % on virtual machines.
    results.add("CPU", "% of a core", used).at_most(1.5);
    results.add("resident", "MiB", broker.resident_mib()?).at_most(64.0);
    results.add("ready, new directory", "ms", median(&fresh)).at_most(100.0);
    results.add("ready, existing directory", "ms", median(&restarted)).at_most(100.0);
    results.add_rounds("ready, new directory, ms", &fresh);
    results.add_rounds("ready, existing directory, ms", &restarted);
    Ok(results)
}
