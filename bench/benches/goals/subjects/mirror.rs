//! `ringmq mirror` copies a backlog of RocketMQ, interleaved with RocketMQ's push consumer, which only counts the
//! same messages. All programs share the CPUs, so the mirror also pays for the broker that stores its copies.

use crate::rig::bench_env::BenchEnv;
use crate::rig::process::{ChildGuard, memory_mib};
use crate::rig::rocketmq::{JavaClientTestbed, build_java_client};
use crate::rig::server;
use anyhow::ensure;
use ringmq_bench::goals::GoalBenchmarkResults;
use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Max factor by which memory may grow with ten times the messages.
const MEMORY_GROWTH_MAX: f64 = 1.25;

#[derive(Debug, clap::Args)]
pub struct MirrorArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Messages of 1 KiB in a turn
    #[arg(long, default_value_t = 500_000)]
    messages: u64,
    /// Messages of 64 bytes with which the memory is measured, beside a tenth of them
    #[arg(long, default_value_t = 10_000_000)]
    many: u64,
}

pub fn run(env: &BenchEnv, options: &MirrorArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("mirror");
    let folder = env.temp_dir()?;
    let mut source = JavaClientTestbed::rocketmq(env, &build_java_client()?)?;
    let namesrv = server::start_namesrv(&[])?;
    let mut settings = server::BrokerLaunchOptions::new(&folder.path().join("data"));
    settings.namesrv = Some(namesrv.address("listen")?);
    let _broker = settings.start()?;
    let clusters =
        [namesrv.address("listen")?, source.route_address()].map(|address| address.to_string());
    let mut rates = [Vec::new(), Vec::new()];
    // The first round warms up.
    for round in 0..=options.rounds {
        let topic = format!("backlog-{round}");
        let count = options.messages;
        source.measure_message_rate(&format!("batch {topic} {count} 8 written"))?;
        for side in [round % 2, 1 - round % 2] {
            env.sync_disk()?;
            let rate = match side {
                0 => measure_mirror_rate_and_memory(&clusters, &topic, count)?.0,
                _ => source.measure_message_rate(&format!("push {topic} {count} 1 written"))?,
            };
            rates[side].extend((round > 0).then_some(rate));
        }
    }
    results.add_rounds("the mirror", &rates[0]);
    results.add_rounds("RocketMQ's push consumer", &rates[1]);
    results.add_medians(
        "a backlog of 1 KiB messages",
        "messages/s",
        &rates[0],
        "RocketMQ's push consumer",
        &rates[1],
    );
    let mut peaks = Vec::new();
    for count in [options.many, options.many / 10] {
        let topic = format!("small-{count}");
        source.measure_message_rate(&format!("batch {topic} {count} 8 written 64"))?;
        peaks.push(measure_mirror_rate_and_memory(&clusters, &topic, count)?.1);
    }
    let what = format!("peak memory with {} messages", options.many);
    results
        .add(what, "MiB", peaks[0])
        .against("a tenth of them", peaks[1])
        .at_most(MEMORY_GROWTH_MAX);
    Ok(results)
}

/// Mirrors a topic. Returns messages per second over the whole life of the process, and its peak
/// memory in MiB.
fn measure_mirror_rate_and_memory(
    [target, source]: &[String; 2],
    topic: &str,
    count: u64,
) -> anyhow::Result<(f64, f64)> {
    let mut command = Command::new(server::build_and_locate_binary(server::CLI)?);
    command.args([
        "--namesrv",
        target,
        "-q",
        "-o",
        "json",
        "mirror",
        source,
        "--until-end",
        "--topic",
        topic,
    ]);
    let started = Instant::now();
    let mut peak = 0.0;
    let mut mirror = ChildGuard(command.stdout(Stdio::piped()).spawn()?);
    while mirror.0.try_wait()?.is_none() {
        peak = memory_mib(&mirror.0.id().to_string(), "VmHWM").unwrap_or(peak);
        std::thread::sleep(Duration::from_millis(10));
    }
    let rate = count as f64 / started.elapsed().as_secs_f64();
    let mut output = String::new();
    mirror.0.stdout.take().map(|mut stdout| stdout.read_to_string(&mut output)).transpose()?;
    let copied =
        serde_json::from_str::<serde_json::Value>(&output)?["topics"][0]["copied"].as_u64();
    ensure!(copied == Some(count), "the mirror has copied {copied:?} of {count} messages");
    Ok((rate, peak))
}
