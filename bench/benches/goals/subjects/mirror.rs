//! `ringmq mirror` copies a backlog of RocketMQ, interleaved with RocketMQ's push consumer, which only counts the
//! same messages. All programs share the CPUs, so the mirror also pays for the broker that stores its copies.

use crate::rig::place::Place;
use crate::rig::process::{Owned, memory_mib};
use crate::rig::rocketmq::{Side, program};
use crate::rig::server;
use anyhow::ensure;
use ringmq_bench::goals::{Goal, Results, median, rounds};
use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How much more memory ten times the messages may take.
const FLAT: f64 = 1.25;

#[derive(Debug, clap::Args)]
pub struct Options {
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

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let (mut results, folder) = (Results::new("mirror"), place.folder()?);
    let mut source = Side::rocketmq(place, &program()?)?;
    let namesrv = server::namesrv()?;
    let mut settings = server::Options::new(&folder.path().join("data"));
    settings.namesrv = Some(namesrv.address("listen")?);
    let _broker = settings.start()?;
    let clusters = [namesrv.address("listen")?, source.names()].map(|address| address.to_string());
    let mut rates = [Vec::new(), Vec::new()];
    // The first round warms up.
    for round in 0..=options.rounds {
        let (topic, count) = (format!("backlog-{round}"), options.messages);
        source.order(&format!("batch {topic} {count} 8 written"))?;
        for side in [round % 2, 1 - round % 2] {
            place.settle()?;
            let rate = match side {
                0 => copy(&clusters, &topic, count)?.0,
                _ => source.order(&format!("push {topic} {count} 1 written"))?,
            };
            rates[side].extend((round > 0).then_some(rate));
        }
    }
    results.note(rounds("the mirror", &rates[0]));
    results.note(rounds("RocketMQ's push consumer", &rates[1]));
    let both = (median(&rates[0]), median(&rates[1]));
    results.ratio(
        "a backlog of 1 KiB messages",
        "messages/s",
        both,
        "RocketMQ's push consumer",
        Goal::Shown,
    );
    let mut peaks = Vec::new();
    for count in [options.many, options.many / 10] {
        let topic = format!("small-{count}");
        source.order(&format!("batch {topic} {count} 8 written 64"))?;
        peaks.push(copy(&clusters, &topic, count)?.1);
    }
    let what = format!("peak memory with {} messages", options.many);
    results.ratio(what, "MiB", (peaks[0], peaks[1]), "a tenth of them", Goal::AtMost(FLAT));
    Ok(results)
}

/// Copies a topic. Returns the messages a second, from the start of the program to its end, and its peak memory.
fn copy([here, source]: &[String; 2], topic: &str, count: u64) -> anyhow::Result<(f64, f64)> {
    let mut command = Command::new(server::binary(server::CLI)?);
    command.args([
        "--namesrv",
        here,
        "-q",
        "-o",
        "json",
        "mirror",
        source,
        "--until-end",
        "--topic",
        topic,
    ]);
    let (begun, mut peak) = (Instant::now(), 0.0);
    let mut mirror = Owned(command.stdout(Stdio::piped()).spawn()?);
    while mirror.0.try_wait()?.is_none() {
        peak = memory_mib(&mirror.0.id().to_string(), "VmHWM").unwrap_or(peak);
        std::thread::sleep(Duration::from_millis(10));
    }
    let (rate, mut output) = (count as f64 / begun.elapsed().as_secs_f64(), String::new());
    mirror.0.stdout.take().map(|mut stdout| stdout.read_to_string(&mut output)).transpose()?;
    let copied =
        serde_json::from_str::<serde_json::Value>(&output)?["topics"][0]["copied"].as_u64();
    ensure!(copied == Some(count), "the mirror has copied {copied:?} of {count} messages");
    Ok((rate, peak))
}
