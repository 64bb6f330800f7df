//! RocketMQ's Java client on RingMQ with a gateway, and on RocketMQ, in turns. The client and all servers
//! share the CPUs. Also, what the gateway adds to a message, against the client crate.

use crate::rig::place::Place;
use crate::rig::rocketmq::{Side, program};
use anyhow::Context as _;
use ringmq::{Client, Compression, Flush, Message};
use ringmq_bench::goals::{Goal, Results, median, rounds};
use ringmq_load::limits::{Ends, RoundTrips};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Messages of a batch, as in `Load.java`.
const BATCH: u64 = 100;
/// Bytes of a body, as there.
const BODY: usize = 1024;
/// What a gateway may add to a message at p50.
const ROUND_TRIPS: f64 = 2.0;
/// CPU of a gateway for each message of a batch, µs: a core serves 100 000 a second.
const CPU_US: f64 = 10.0;

#[derive(Debug, clap::Args)]
pub struct Options {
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

/// One way to use a cluster.
struct Way {
    what: &'static str,
    /// What `Load.java` does, how many messages it takes, how many threads or requests at a time, and whether messages
    /// must be durable.
    order: (&'static str, u64, u32, &'static str),
}

const fn way(what: &'static str, order: (&'static str, u64, u32, &'static str)) -> Way {
    Way { what, order }
}

const WAYS: [Way; 8] = [
    way("one durable message in flight", ("sync", 2000, 1, "durable")),
    way("one message in flight", ("sync", 5000, 1, "written")),
    way("32 threads, durable", ("sync", 20_000, 32, "durable")),
    way("32 threads", ("sync", 30_000, 32, "written")),
    way("256 in flight", ("async", 40_000, 256, "written")),
    way("batches, durable", ("batch", 200_000, 8, "durable")),
    way("batches", ("batch", 200_000, 8, "written")),
    way("push consumer", ("push", 200_000, 1, "written")),
];

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("rocketmq");
    let program = program()?;
    let mut sides = [Side::ringmq(place, &program)?, Side::rocketmq(place, &program)?];
    // Messages a second and CPU of the servers for each, by way and side.
    let mut all: Vec<[[Vec<f64>; 2]; 2]> = WAYS.iter().map(|_| Default::default()).collect();
    let mut of_gateway = Vec::new();
    // The first round warms up.
    for round in 0..=options.rounds {
        for (way, found) in WAYS.iter().zip(&mut all) {
            let (order, count, parallel, mode) = way.order;
            let count = (count * options.share / 100).max(BATCH) / BATCH * BATCH;
            // A consumer reads what was just sent in batches.
            let sent = if order == "push" { "batch-written" } else { &format!("{order}-{mode}") };
            let order = format!("{order} {sent}-{round} {count} {parallel} {mode}");
            let mut turns = [0, 1];
            turns.rotate_left(round % 2);
            for at in turns {
                place.settle()?;
                let before = sides[at].cpu_seconds()?;
                let rate = sides[at].order(&order)?;
                let used: Vec<f64> =
                    sides[at].cpu_seconds()?.iter().zip(before).map(|(a, b)| a - b).collect();
                if round == 0 {
                    continue;
                }
                let cpu_us = |seconds: f64| seconds * 1e6 / count as f64;
                found[at][0].push(rate);
                found[at][1].push(cpu_us(used.iter().sum()));
                if at == 0 && way.what == "batches" {
                    of_gateway.extend(used.last().copied().map(cpu_us));
                }
            }
        }
    }
    for (way, [ours, theirs]) in WAYS.iter().zip(&all) {
        let cpu_goal = match way.order {
            ("push", ..) => Goal::AtMost(0.5),
            // The scoreboard has their targets.
            ("sync", _, _, "written") => Goal::Shown,
            _ => Goal::AtMost(0.2),
        };
        let goals = [("messages/s", Goal::AtLeast(1.0)), ("us/message", cpu_goal)];
        for (at, (unit, goal)) in goals.into_iter().enumerate() {
            let what = if at == 0 { way.what.to_owned() } else { format!("CPU, {}", way.what) };
            results.note(rounds(&what, &ours[at]));
            results.note(rounds(&format!("{what}, RocketMQ"), &theirs[at]));
            results.paired(what, unit, (&ours[at], &theirs[at]), "RocketMQ", goal);
        }
    }
    let what = "CPU of the gateway, batches";
    results.figure(what, "us/message", median(&of_gateway), Goal::AtMost(CPU_US));
    added(&sides[0], options, &mut results)?;
    Ok(results)
}

/// Measures what the gateway adds to a message.
fn added(side: &Side, options: &Options, results: &mut Results) -> anyhow::Result<()> {
    let mut trips = RoundTrips::start(Ends::OnTwoCpus)?;
    trips.measure(Duration::from_secs(1))?;
    let trip = trips.finish()?.at_ns(50.0) as f64 / 1000.0;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (direct, through) = runtime.block_on(async {
        let client = Client::connect(&side.namesrv()?).await?;
        let producer = client.producer("added").compression(Compression::None).build().await?;
        let mut gateway = Bare::connect(side.names())?;
        let (mut direct, mut through) = (Vec::new(), Vec::new());
        for _ in 0..options.singles {
            let begun = Instant::now();
            let message = Message::new("ready", vec![b'x'; BODY]).flush(Flush::Async);
            let _ = producer.send(message).await?;
            direct.push(begun.elapsed().as_secs_f64() * 1e6);
            let begun = Instant::now();
            gateway.send()?;
            through.push(begun.elapsed().as_secs_f64() * 1e6);
        }
        anyhow::Ok((median(&direct), median(&through)))
    })?;
    results.figure("loopback round trip, p50", "us", trip, Goal::Shown);
    let both = (through, direct);
    results.ratio("one message, p50", "us", both, "the client crate", Goal::Shown);
    let added = (through - direct) / trip;
    results.figure("added by the gateway", "round trips", added, Goal::AtMost(ROUND_TRIPS));
    Ok(())
}

/// RocketMQ's protocol with the least code: one frame, again and again.
struct Bare {
    stream: TcpStream,
    frame: Vec<u8>,
    answer: Vec<u8>,
}

impl Bare {
    fn connect(address: std::net::SocketAddr) -> anyhow::Result<Bare> {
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
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(Bare { stream, frame, answer: Vec::new() })
    }

    fn send(&mut self) -> anyhow::Result<()> {
        self.stream.write_all(&self.frame)?;
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        self.answer.resize(u32::from_be_bytes(length) as usize, 0);
        self.stream.read_exact(&mut self.answer)?;
        let text = String::from_utf8_lossy(self.answer.get(4..).unwrap_or_default());
        text.contains("\"code\":0").then_some(()).with_context(|| format!("refused: {text}"))
    }
}
