//! A fleet of MQTT devices, against mosquitto: persistent sessions that reconnect at once, and
//! retained publishes. The servers are interleaved, and have the same client.
//!
//! A run fails unless every device receives exactly its own messages, in order, and a later
//! subscriber every retained message.

use crate::rig::bench_env::BenchEnv;
use crate::rig::mosquitto::{self, MqttServerUnderTest};
use crate::rig::mqtt::{BareMqttClient, PrebuiltPublishes};
use crate::rig::process::set_open_files_limit;
use crate::rig::testbed::current_thread_runtime;
use anyhow::{Context as _, ensure};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt as _, TryStreamExt as _};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The large fleet has this many times the devices.
const LARGE_FLEET_FACTOR: usize = 10;
/// File descriptors that this program and a server need besides those of the devices.
const SPARE_FILES: usize = 1_000;
/// Number of devices that create their sessions concurrently. This phase is not measured.
const SETUP_CONCURRENCY: usize = 64;
const PAYLOAD_BYTES: usize = 64;
/// A server is idle if it uses less than two ticks of CPU in this time.
const IDLE_THRESHOLD: (Duration, f64) = (Duration::from_millis(500), 0.015);
/// A round that takes longer has lost a message.
const ROUND_TIMEOUT: Duration = Duration::from_secs(300);
/// Mosquitto's default Receive Maximum, which is also the default limit of its client library.
const FEW_IN_FLIGHT: u16 = 20;
const SERVERS: [&str; 2] = ["RingMQ", "mosquitto"];

#[derive(Debug, clap::Args)]
pub struct FleetBenchArgs {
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

pub fn run(env: &BenchEnv, options: &FleetBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("fleet");
    results.add_note(mosquitto::version()?);
    let connections = options.few * LARGE_FLEET_FACTOR + SPARE_FILES;
    let files = connections + SPARE_FILES;
    ensure!(
        set_open_files_limit(files)? == files,
        "it needs {files} open files: raise `ulimit -Hn`, or lower --few"
    );
    let flags = [&[format!("--connections-max={connections}")], &options.gateway[..]].concat();
    current_thread_runtime()?.block_on(async {
        if options.few > 0 {
            measure_reconnects(env, options, &flags, &mut results).await?;
        }
        if options.retained > 0 {
            measure_retained(env, options, &flags, &mut results).await?;
        }
        Ok(results)
    })
}

/// The results of all reconnect rounds for one server and one fleet size.
#[derive(Debug, Default)]
struct ReconnectResults {
    cpu_us_per_device: Vec<f64>,
    /// For each round, the time until the last device has received its messages.
    seconds_by_round: Vec<f64>,
    /// Connections that failed before their CONNACK, and were tried again.
    connect_retries: usize,
}

impl ReconnectResults {
    /// CPU time comes in ticks of 10 ms, so the rounds are added up.
    fn cpu_us_mean(&self) -> f64 {
        self.cpu_us_per_device.iter().sum::<f64>() / self.cpu_us_per_device.len() as f64
    }
}

async fn measure_reconnects(
    env: &BenchEnv,
    options: &FleetBenchArgs,
    gateway_flags: &[String],
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let sizes @ [few, many] = [options.few, options.few * LARGE_FLEET_FACTOR];
    let mut measured: [[ReconnectResults; 2]; 2] = Default::default();
    for _ in 0..options.rounds {
        for (devices, measured) in sizes.into_iter().zip(&mut measured) {
            for (name, measured) in SERVERS.into_iter().zip(measured) {
                // A new server has nothing from an earlier reconnect in its caches.
                let label = if name == SERVERS[0] {
                    MqttServerUnderTest::ringmq(env, gateway_flags)?
                } else {
                    MqttServerUnderTest::mosquitto(env, options.in_flight)?
                };
                let round = async {
                    prepare_sessions(label.address, devices, options.waiting).await?;
                    env.sync_disk()?;
                    reconnect_fleet(&label, devices, options.waiting, measured).await
                };
                with_round_timeout(round)
                    .await
                    .with_context(|| format!("{name} with {devices} devices"))?;
            }
        }
    }
    let cpu = |devices| format!("CPU per device, {devices} reconnect");
    results
        .add(cpu(many), "us", measured[1][0].cpu_us_mean())
        .against(&format!("that with {few}"), measured[0][0].cpu_us_mean())
        .at_most(1.5);
    for (devices, both @ [ours, theirs]) in sizes.into_iter().zip(&measured) {
        results
            .add(cpu(devices), "us", ours.cpu_us_mean())
            .against("mosquitto", theirs.cpu_us_mean());
        let what = format!("until {devices} devices have their messages");
        results.add_medians(
            what,
            "s",
            &ours.seconds_by_round,
            "mosquitto",
            &theirs.seconds_by_round,
        );
        for (name, result) in SERVERS.into_iter().zip(both) {
            let label = format!("{name}, {devices} devices");
            results.add_rounds(&format!("{label}, us of CPU each"), &result.cpu_us_per_device);
            results.add_rounds(&format!("{label}, seconds"), &result.seconds_by_round);
            if result.connect_retries > 0 {
                results.add_note(format!(
                    "{label}: {} connections were tried again",
                    result.connect_retries
                ));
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
async fn prepare_sessions(
    address: SocketAddr,
    devices: usize,
    queued_per_device: usize,
) -> anyhow::Result<()> {
    let create = async |device| {
        let mut connection = BareMqttClient::connect_persistent(address, device).await?;
        connection.subscribe(&format!("devices/{device}/commands/#")).await?;
        connection.disconnect().await
    };
    stream::iter(0..devices).map(Ok).try_for_each_concurrent(SETUP_CONCURRENCY, create).await?;
    let mut commands = PrebuiltPublishes::default();
    for number in 0..queued_per_device {
        for device in 0..devices {
            commands.push(&command_topic(device), payload(number).as_bytes(), false);
        }
    }
    let mut service = BareMqttClient::connect_clean(address, "service").await?;
    service.publish(&commands, service.receive_maximum).await?;
    service.disconnect().await
}

/// Reconnects all devices at once. CPU time is counted until the devices have disconnected and the
/// server is idle. So it includes the writes that a server defers, whenever they happen.
async fn reconnect_fleet(
    server: &MqttServerUnderTest,
    devices: usize,
    queued_per_device: usize,
    measured: &mut ReconnectResults,
) -> anyhow::Result<()> {
    let cpu = cpu_seconds_once_idle(server).await?;
    let begun = Instant::now();
    let resumed = (0..devices).map(|device| async move {
        resume_session(server.address, device, queued_per_device)
            .await
            .with_context(|| format!("device {device}"))
    });
    let resumed: Vec<_> = resumed.collect::<FuturesUnordered<_>>().try_collect().await?;
    measured.seconds_by_round.push(begun.elapsed().as_secs_f64());
    measured.connect_retries += resumed.iter().map(|(_, retries)| retries).sum::<usize>();
    let connections = stream::iter(resumed).map(|(connection, _)| Ok(connection));
    connections.try_for_each_concurrent(None, BareMqttClient::disconnect).await?;
    measured
        .cpu_us_per_device
        .push((cpu_seconds_once_idle(server).await? - cpu) * 1e6 / devices as f64);
    Ok(())
}

/// Returns the connection once it has received its messages, and how many attempts failed.
async fn resume_session(
    address: SocketAddr,
    device: usize,
    queued_messages: usize,
) -> anyhow::Result<(BareMqttClient, usize)> {
    let mut retries = 0;
    let mut connection = loop {
        match BareMqttClient::connect_persistent(address, device).await {
            // The kernel resets some connections when the listen backlog is full.
            Err(error) if error.is::<std::io::Error>() && retries < 10 => retries += 1,
            connected => break connected?,
        }
    };
    ensure!(connection.is_session_present, "its session is lost");
    for number in 0..queued_messages {
        let got = connection.receive().await?;
        let is_next = got.topic == command_topic(device) && got.payload == payload(number);
        ensure!(is_next, "expected its message {number}: {got:?}");
    }
    Ok((connection, retries))
}

async fn cpu_seconds_once_idle(server: &MqttServerUnderTest) -> anyhow::Result<f64> {
    loop {
        let before = server.cpu_seconds()?;
        tokio::time::sleep(IDLE_THRESHOLD.0).await;
        let after = server.cpu_seconds()?;
        if after - before < IDLE_THRESHOLD.1 {
            return Ok(after);
        }
    }
}

async fn measure_retained(
    env: &BenchEnv,
    options: &FleetBenchArgs,
    gateway_flags: &[String],
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let count = options.retained;
    let ringmq = MqttServerUnderTest::ringmq(env, gateway_flags)?;
    let offered = BareMqttClient::connect_clean(ringmq.address, "probe").await?.receive_maximum;
    results.add_note(format!("the Receive Maximum of the gateway is {offered}"));
    let in_flight_max = offered.min(options.in_flight);
    let servers = [ringmq, MqttServerUnderTest::mosquitto(env, in_flight_max)?];
    let windows = [(in_flight_max, GoalBound::AtMost(2.0)), (FEW_IN_FLIGHT, GoalBound::Shown)];
    for (in_flight, goal) in
        windows.into_iter().take(if in_flight_max > FEW_IN_FLIGHT { 2 } else { 1 })
    {
        let mut ms = [Vec::new(), Vec::new()];
        // The first round creates RingMQ's topics and connections.
        for round in 0..=options.rounds {
            for ((name, server), ms) in SERVERS.into_iter().zip(&servers).zip(&mut ms) {
                env.sync_disk()?;
                let prefix = format!("states/{in_flight}/{round}");
                let took =
                    with_round_timeout(publish_retained(server.address, &prefix, count, in_flight))
                        .await;
                let took = took.with_context(|| format!("retained messages of {name}"))?;
                ms.extend((round > 0).then_some(took.as_secs_f64() * 1e3));
            }
        }
        let what = format!("{count} retained publishes, {in_flight} in flight");
        results.add_medians(&what, "ms", &ms[0], "mosquitto", &ms[1]).set_goal(goal);
        for (name, ms) in SERVERS.into_iter().zip(&ms) {
            results.add_rounds(&format!("{name}, {what}, ms"), ms);
        }
    }
    Ok(())
}

/// Publishes to new MQTT topics on one connection. Returns the time until the last PUBACK.
async fn publish_retained(
    address: SocketAddr,
    prefix: &str,
    count: usize,
    in_flight: u16,
) -> anyhow::Result<Duration> {
    let mut states = PrebuiltPublishes::default();
    let mut missing = BTreeSet::new();
    for number in 0..count {
        let topic = format!("{prefix}/{number}");
        let payload = payload(number);
        states.push(&topic, payload.as_bytes(), true);
        missing.insert((topic.into(), payload.into()));
    }
    let mut publisher = BareMqttClient::connect_clean(address, "publisher").await?;
    let begun = Instant::now();
    publisher.publish(&states, in_flight).await?;
    let took = begun.elapsed();
    publisher.disconnect().await?;

    let mut subscriber = BareMqttClient::connect_clean(address, "subscriber").await?;
    subscriber.subscribe(&format!("{prefix}/+")).await?;
    while !missing.is_empty() {
        let got = subscriber.receive().await?;
        ensure!(missing.remove(&(got.topic.clone(), got.payload.clone())), "unexpected: {got:?}");
    }
    subscriber.disconnect().await?;
    Ok(took)
}

async fn with_round_timeout<T>(
    round: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let ended = tokio::time::timeout(ROUND_TIMEOUT, round).await;
    ended.with_context(|| format!("messages are missing after {ROUND_TIMEOUT:?}"))?
}
