//! A fleet of MQTT devices, against mosquitto: persistent sessions that reconnect at once, and
//! retained publishes. The servers are interleaved, and have the same client.
//!
//! A run fails unless every device receives exactly its own messages, in order, and a later
//! subscriber every retained message.

use crate::rig::bed::runtime;
use crate::rig::mosquitto::{self, Side};
use crate::rig::mqtt::{Connection, Publishes};
use crate::rig::place::Place;
use crate::rig::process::allow_files;
use anyhow::{Context as _, ensure};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt as _, TryStreamExt as _};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The large fleet has this many times the devices.
const FACTOR: usize = 10;
/// Files of this program and of a server beside those of the devices.
const FILES: usize = 1_000;
/// Devices that create their sessions at a time, which is not measured.
const CREATING: usize = 64;
const PAYLOAD_BYTES: usize = 64;
/// A server is idle if it uses less than two ticks of CPU in this time.
const IDLE: (Duration, f64) = (Duration::from_millis(500), 0.015);
/// A round that takes longer has lost a message.
const ROUND_MAX: Duration = Duration::from_secs(300);
/// Mosquitto's default Receive Maximum, which is also the default limit of its client library.
const FEW_IN_FLIGHT: u16 = 20;
const SERVERS: [&str; 2] = ["RingMQ", "mosquitto"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Devices of the smaller fleet; 0 measures no reconnects
    #[arg(long, default_value_t = 1_000)]
    few: usize,
    /// Messages that wait for each device
    #[arg(long, default_value_t = 3)]
    waiting: usize,
    /// Retained publishes of a round; 0 measures none
    #[arg(long, default_value_t = 5_000)]
    retained: usize,
    /// Publishes in flight, unless the gateway's Receive Maximum is lower
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Flags for the gateway
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    gateway: Vec<String>,
    /// Measurements
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("fleet");
    results.note(mosquitto::version()?);
    let connections = options.few * FACTOR + FILES;
    let files = connections + FILES;
    ensure!(
        allow_files(files)? == files,
        "it needs {files} open files: raise `ulimit -Hn`, or lower --few"
    );
    let flags = [&[format!("--connections-max={connections}")], &options.gateway[..]].concat();
    runtime()?.block_on(async {
        if options.few > 0 {
            reconnects(place, options, &flags, &mut results).await?;
        }
        if options.retained > 0 {
            retained(place, options, &flags, &mut results).await?;
        }
        Ok(results)
    })
}

/// The rounds of one server with one fleet.
#[derive(Debug, Default)]
struct Reconnects {
    cpu_us_per_device: Vec<f64>,
    /// Until the last device has its messages.
    seconds: Vec<f64>,
    /// Connections that failed before their CONNACK, and were tried again.
    retries: usize,
}

impl Reconnects {
    /// CPU time comes in ticks of 10 ms, so the rounds are added up.
    fn cpu_us_mean(&self) -> f64 {
        self.cpu_us_per_device.iter().sum::<f64>() / self.cpu_us_per_device.len() as f64
    }
}

async fn reconnects(
    place: &Place,
    options: &Options,
    of_gateway: &[String],
    results: &mut Results,
) -> anyhow::Result<()> {
    let sizes @ [few, many] = [options.few, options.few * FACTOR];
    let mut measured: [[Reconnects; 2]; 2] = Default::default();
    for _ in 0..options.rounds {
        for (devices, measured) in sizes.into_iter().zip(&mut measured) {
            for (name, measured) in SERVERS.into_iter().zip(measured) {
                // A new server has nothing from an earlier reconnect in its caches.
                let side = if name == SERVERS[0] {
                    Side::ringmq(place, of_gateway)?
                } else {
                    Side::mosquitto(place, options.in_flight)?
                };
                let round = async {
                    prepare(side.address, devices, options.waiting).await?;
                    place.settle()?;
                    reconnect(&side, devices, options.waiting, measured).await
                };
                in_time(round).await.with_context(|| format!("{name} with {devices} devices"))?;
            }
        }
    }
    let cpu = |devices| format!("CPU per device, {devices} reconnect");
    let pair = (measured[1][0].cpu_us_mean(), measured[0][0].cpu_us_mean());
    results.ratio(cpu(many), "us", pair, &format!("that with {few}"), Goal::AtMost(1.5));
    for (devices, both @ [ours, theirs]) in sizes.into_iter().zip(&measured) {
        let pair = (ours.cpu_us_mean(), theirs.cpu_us_mean());
        results.ratio(cpu(devices), "us", pair, "mosquitto", Goal::Shown);
        let what = format!("until {devices} devices have their messages");
        let pair = (median(&ours.seconds), median(&theirs.seconds));
        results.ratio(what, "s", pair, "mosquitto", Goal::Shown);
        for (name, of) in SERVERS.into_iter().zip(both) {
            let side = format!("{name}, {devices} devices");
            results.note(rounds(&format!("{side}, us of CPU each"), &of.cpu_us_per_device));
            results.note(rounds(&format!("{side}, seconds"), &of.seconds));
            if of.retries > 0 {
                results.note(format!("{side}: {} connections were tried again", of.retries));
            }
        }
    }
    Ok(())
}

fn command_topic(device: usize) -> String {
    format!("devices/{device}/commands/set")
}

fn payload(number: usize) -> String {
    format!("{number:0PAYLOAD_BYTES$}")
}

/// Leaves a session for each device, with messages that were published while it was offline.
async fn prepare(at: SocketAddr, devices: usize, waiting: usize) -> anyhow::Result<()> {
    let create = async |device| {
        let mut connection = Connection::persistent(at, device).await?;
        connection.subscribe(&format!("devices/{device}/commands/#")).await?;
        connection.disconnect().await
    };
    stream::iter(0..devices).map(Ok).try_for_each_concurrent(CREATING, create).await?;
    let mut commands = Publishes::default();
    for number in 0..waiting {
        for device in 0..devices {
            commands.push(&command_topic(device), payload(number).as_bytes(), false);
        }
    }
    let mut service = Connection::clean(at, "service").await?;
    service.publish(&commands, service.receive_maximum).await?;
    service.disconnect().await
}

/// The CPU time runs until the devices have disconnected and the server is idle. So it includes the
/// writes that a server defers, whenever they happen.
async fn reconnect(
    side: &Side,
    devices: usize,
    waiting: usize,
    measured: &mut Reconnects,
) -> anyhow::Result<()> {
    let cpu = cpu_when_idle(side).await?;
    let begun = Instant::now();
    let resumed = (0..devices).map(|device| async move {
        resume(side.address, device, waiting).await.with_context(|| format!("device {device}"))
    });
    let resumed: Vec<_> = resumed.collect::<FuturesUnordered<_>>().try_collect().await?;
    measured.seconds.push(begun.elapsed().as_secs_f64());
    measured.retries += resumed.iter().map(|(_, retries)| retries).sum::<usize>();
    let connections = stream::iter(resumed).map(|(connection, _)| Ok(connection));
    connections.try_for_each_concurrent(None, Connection::disconnect).await?;
    measured.cpu_us_per_device.push((cpu_when_idle(side).await? - cpu) * 1e6 / devices as f64);
    Ok(())
}

/// Returns the connection once it has received its messages, and how many attempts failed.
async fn resume(
    at: SocketAddr,
    device: usize,
    waiting: usize,
) -> anyhow::Result<(Connection, usize)> {
    let mut retries = 0;
    let mut connection = loop {
        match Connection::persistent(at, device).await {
            // The kernel resets some connections when the listen backlog is full.
            Err(error) if error.is::<std::io::Error>() && retries < 10 => retries += 1,
            connected => break connected?,
        }
    };
    ensure!(connection.is_session_present, "its session is lost");
    for number in 0..waiting {
        let got = connection.receive().await?;
        let is_next = got.topic == command_topic(device) && got.payload == payload(number);
        ensure!(is_next, "expected its message {number}: {got:?}");
    }
    Ok((connection, retries))
}

async fn cpu_when_idle(side: &Side) -> anyhow::Result<f64> {
    loop {
        let before = side.cpu_seconds()?;
        tokio::time::sleep(IDLE.0).await;
        let after = side.cpu_seconds()?;
        if after - before < IDLE.1 {
            return Ok(after);
        }
    }
}

async fn retained(
    place: &Place,
    options: &Options,
    of_gateway: &[String],
    results: &mut Results,
) -> anyhow::Result<()> {
    let count = options.retained;
    let ringmq = Side::ringmq(place, of_gateway)?;
    let offered = Connection::clean(ringmq.address, "probe").await?.receive_maximum;
    results.note(format!("the Receive Maximum of the gateway is {offered}"));
    let most = offered.min(options.in_flight);
    let sides = [ringmq, Side::mosquitto(place, most)?];
    let windows = [(most, Goal::AtMost(2.0)), (FEW_IN_FLIGHT, Goal::Shown)];
    for (in_flight, goal) in windows.into_iter().take(if most > FEW_IN_FLIGHT { 2 } else { 1 }) {
        let mut ms = [Vec::new(), Vec::new()];
        // The first round creates RingMQ's topics and connections.
        for round in 0..=options.rounds {
            for ((name, side), ms) in SERVERS.into_iter().zip(&sides).zip(&mut ms) {
                place.settle()?;
                let prefix = format!("states/{in_flight}/{round}");
                let took = in_time(retain(side.address, &prefix, count, in_flight)).await;
                let took = took.with_context(|| format!("retained messages of {name}"))?;
                ms.extend((round > 0).then_some(took.as_secs_f64() * 1e3));
            }
        }
        let what = format!("{count} retained publishes, {in_flight} in flight");
        let pair = (median(&ms[0]), median(&ms[1]));
        results.ratio(&what, "ms", pair, "mosquitto", goal);
        for (name, ms) in SERVERS.into_iter().zip(&ms) {
            results.note(rounds(&format!("{name}, {what}, ms"), ms));
        }
    }
    Ok(())
}

/// Publishes to new MQTT topics on one connection. Returns the time until the last PUBACK.
async fn retain(
    at: SocketAddr,
    prefix: &str,
    count: usize,
    in_flight: u16,
) -> anyhow::Result<Duration> {
    let (mut states, mut missing) = (Publishes::default(), BTreeSet::new());
    for number in 0..count {
        let (topic, payload) = (format!("{prefix}/{number}"), payload(number));
        states.push(&topic, payload.as_bytes(), true);
        missing.insert((topic.into(), payload.into()));
    }
    let mut publisher = Connection::clean(at, "publisher").await?;
    let begun = Instant::now();
    publisher.publish(&states, in_flight).await?;
    let took = begun.elapsed();
    publisher.disconnect().await?;

    let mut subscriber = Connection::clean(at, "subscriber").await?;
    subscriber.subscribe(&format!("{prefix}/+")).await?;
    while !missing.is_empty() {
        let got = subscriber.receive().await?;
        ensure!(missing.remove(&(got.topic.clone(), got.payload.clone())), "unexpected: {got:?}");
    }
    subscriber.disconnect().await?;
    Ok(took)
}

async fn in_time<T>(round: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let ended = tokio::time::timeout(ROUND_MAX, round).await;
    ended.with_context(|| format!("messages are missing after {ROUND_MAX:?}"))?
}
