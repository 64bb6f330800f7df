//! RocketMQ's Java client on RingMQ with a gateway, and on RocketMQ, interleaved. The client and
//! all servers share the CPUs. Also measures the latency that the gateway adds, against the client
//! crate.

use crate::rig::bare_client::connect_without_delay;
use crate::rig::bench_env::BenchEnv;
use crate::rig::rocketmq::{JavaClientTestbed, build_java_client};
use crate::rig::testbed::current_thread_runtime;
use anyhow::Context as _;
use ringmq::{Client, Compression, Flush, Message};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound, median};
use ringmq_load::limits::{CpuPlacement, RoundTripProbe};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Messages of a batch, as in `Load.java`.
const BATCH: u64 = 100;
/// Bytes of a body, as in `Load.java`.
const BODY: usize = 1024;
/// Max p50 latency that a gateway may add, in loopback round trips.
const ADDED_ROUND_TRIPS_MAX: f64 = 2.0;
/// CPU of a gateway for each message of a batch, µs: a core serves 100 000 a second.
const GATEWAY_CPU_MAX_US: f64 = 10.0;

#[derive(Debug, clap::Args)]
pub struct RocketMqArgs {
    /// Turns of each side
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Percentage of the messages of a full measurement
    #[arg(long, default_value_t = 100)]
    share: u64,
    /// Single messages with which the gateway is compared with the client crate
    #[arg(long, default_value_t = 3000)]
    singles: usize,
}

/// Arguments of `Load.java`: operation, message count, concurrent threads or requests, and
/// durability.
type LoadJavaArgs = (&'static str, u64, u32, &'static str);

/// The workloads of the Java client, with their names.
const WORKLOADS: [(&str, LoadJavaArgs); 8] = [
    ("one durable message in flight", ("sync", 2000, 1, "durable")),
    ("one message in flight", ("sync", 5000, 1, "written")),
    ("32 threads, durable", ("sync", 20_000, 32, "durable")),
    ("32 threads", ("sync", 30_000, 32, "written")),
    ("256 in flight", ("async", 40_000, 256, "written")),
    ("batches, durable", ("batch", 200_000, 8, "durable")),
    ("batches", ("batch", 200_000, 8, "written")),
    ("push consumer", ("push", 200_000, 1, "written")),
];

pub fn run(env: &BenchEnv, options: &RocketMqArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("rocketmq");
    let program = build_java_client()?;
    let mut sides =
        [JavaClientTestbed::ringmq(env, &program)?, JavaClientTestbed::rocketmq(env, &program)?];
    // Messages per second and server CPU per message, by workload and side.
    let mut all: Vec<[[Vec<f64>; 2]; 2]> = WORKLOADS.iter().map(|_| Default::default()).collect();
    let mut gateway_cpu_us = Vec::new();
    // The first round warms up.
    for round in 0..=options.rounds {
        for ((name, args), samples) in WORKLOADS.into_iter().zip(&mut all) {
            let (command, count, parallel, mode) = args;
            let count = (count * options.share / 100).max(BATCH) / BATCH * BATCH;
            // A consumer reads what was just sent in batches.
            let sent =
                if command == "push" { "batch-written" } else { &format!("{command}-{mode}") };
            let command = format!("{command} {sent}-{round} {count} {parallel} {mode}");
            for at in [round % 2, 1 - round % 2] {
                env.sync_disk()?;
                let before = sides[at].cpu_seconds()?;
                let rate = sides[at].measure_message_rate(&command)?;
                let used: Vec<f64> =
                    sides[at].cpu_seconds()?.iter().zip(before).map(|(a, b)| a - b).collect();
                if round == 0 {
                    continue;
                }
                let cpu_us = |seconds: f64| seconds * 1e6 / count as f64;
                samples[at][0].push(rate);
                samples[at][1].push(cpu_us(used.iter().sum()));
                if at == 0 && name == "batches" {
                    gateway_cpu_us.extend(used.last().copied().map(cpu_us));
                }
            }
        }
    }
    for ((name, args), [ours, theirs]) in WORKLOADS.into_iter().zip(&all) {
        let cpu_goal = match args {
            ("push", ..) => GoalBound::AtMost(0.5),
            // The scoreboard has their targets.
            ("sync", _, _, "written") => GoalBound::Shown,
            _ => GoalBound::AtMost(0.2),
        };
        let goals = [("messages/s", GoalBound::AtLeast(1.0)), ("us/message", cpu_goal)];
        for (at, (unit, goal)) in goals.into_iter().enumerate() {
            let what = if at == 0 { name.to_owned() } else { format!("CPU, {name}") };
            results.add_rounds(&what, &ours[at]);
            results.add_rounds(&format!("{what}, RocketMQ"), &theirs[at]);
            results.add_paired(what, unit, &ours[at], "RocketMQ", &theirs[at]).set_goal(goal);
        }
    }
    let what = "CPU of the gateway, batches";
    results.add(what, "us/message", median(&gateway_cpu_us)).at_most(GATEWAY_CPU_MAX_US);
    measure_gateway_overhead(&sides[0], options, &mut results)?;
    Ok(results)
}

/// Measures the latency that the gateway adds to a send.
fn measure_gateway_overhead(
    side: &JavaClientTestbed,
    options: &RocketMqArgs,
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let mut trips = RoundTripProbe::start(CpuPlacement::OnTwoCpus)?;
    trips.measure(Duration::from_secs(1))?;
    let trip = trips.finish()?.percentile_us(50.0);
    let runtime = current_thread_runtime()?;
    let (direct, through) = runtime.block_on(async {
        let client = Client::connect(&side.namesrv()?).await?;
        let producer = client.producer("added").compression(Compression::None).build().await?;
        let mut gateway = RepeatingRemotingSender::connect(side.route_address())?;
        let mut direct = Vec::new();
        let mut through = Vec::new();
        for _ in 0..options.singles {
            let started = Instant::now();
            let message = Message::new("ready", vec![b'x'; BODY]).flush(Flush::Async);
            let _ = producer.send(message).await?;
            direct.push(started.elapsed().as_secs_f64() * 1e6);
            let started = Instant::now();
            gateway.send()?;
            through.push(started.elapsed().as_secs_f64() * 1e6);
        }
        anyhow::Ok((median(&direct), median(&through)))
    })?;
    results.add("loopback round trip, p50", "us", trip);
    results.add("one message, p50", "us", through).against("the client crate", direct);
    let added = (through - direct) / trip;
    results.add("added by the gateway", "round trips", added).at_most(ADDED_ROUND_TRIPS_MAX);
    Ok(())
}

/// A minimal client of RocketMQ's remoting protocol, which repeats one send frame.
struct RepeatingRemotingSender {
    stream: TcpStream,
    frame: Vec<u8>,
    response: Vec<u8>,
}

impl RepeatingRemotingSender {
    fn connect(address: std::net::SocketAddr) -> anyhow::Result<RepeatingRemotingSender> {
        let fields = serde_json::json!({
            "a": "added", "b": "ready", "c": "TBW102", "d": "8", "e": "0", "f": "0", "g": "1", "h": "0",
            "i": "UNIQ_KEY\u{1}7F0000010E9830946E096F69EE940000\u{2}WAIT\u{1}false\u{2}",
            "j": "0", "k": "false", "m": "false", "n": "broker-a"
        });
        let header = serde_json::json!({
            "code": 310, "extFields": fields, "flag": 0, "language": "JAVA", "opaque": 1,
            "serializeTypeCurrentRPC": "JSON", "version": 479
        });
        let header = header.to_string();
        let length = (4 + header.len() + BODY) as u32;
        let mut frame = length.to_be_bytes().to_vec();
        frame.extend((header.len() as u32).to_be_bytes());
        frame.extend(header.as_bytes());
        frame.resize(frame.len() + BODY, b'x');
        let stream = connect_without_delay(address)?;
        Ok(RepeatingRemotingSender { stream, frame, response: Vec::new() })
    }

    fn send(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.frame)?;
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        self.response.resize(u32::from_be_bytes(length) as usize, 0);
        self.stream.read_exact(&mut self.response)?;
        let text = String::from_utf8_lossy(self.response.get(4..).unwrap_or_default());
        text.contains("\"code\":0").then_some(()).with_context(|| format!("refused: {text}"))
    }
}
