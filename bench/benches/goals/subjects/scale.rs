//! What a request of RocketMQ's remoting protocol costs a gateway that has ten times the topics, or ten
//! times the clients, of another. The two gateways take turns, and share a broker.

use crate::rig::bed::{Bed, runtime};
use crate::rig::place::Place;
use crate::rig::process::allow_files;
use crate::rig::remoting::Remoting;
use crate::rig::server::{self, Server};
use anyhow::ensure;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ringmq::{Client, TopicSpec};
use ringmq_bench::goals::{Goal, Results};
use serde_json::json;
use std::net::SocketAddr;

const HEARTBEAT: u32 = 34;
const SEND: u32 = 310;
/// The large side has this many times the topics or clients.
const FACTOR: usize = 10;
/// Consumers of a group.
const MEMBERS: usize = 20;
/// Topics or clients that a gateway meets in a round.
const NEW: usize = 200;
/// Files of this program and of a gateway beside those of the clients.
const FILES: usize = 1_000;
const FLAT: Goal = Goal::AtMost(1.25);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Topics, and clients, of the smaller gateway
    #[arg(long, default_value_t = 1_000)]
    few: usize,
    /// Sends of a round
    #[arg(long, default_value_t = 2_000)]
    sends: usize,
    /// Measurements
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

/// A gateway with its topics and clients.
struct Side {
    gateway: Server,
    broker: SocketAddr,
    producer: Remoting,
    /// It has sent to the topics with lower numbers.
    topics: usize,
    consumers: Vec<Remoting>,
}

/// One request, or what a client does first.
type Step = fn(&mut Side) -> anyhow::Result<()>;

impl Side {
    fn start(namesrv: SocketAddr, files: usize) -> anyhow::Result<Side> {
        let flags = [format!("--connections-max={files}"), "--http-listen=127.0.0.1:0".to_owned()];
        let gateway = server::gateway_with(namesrv, &flags)?;
        let broker = Remoting::connect(gateway.address("listen")?)?.broker_of("t0")?;
        let producer = Remoting::connect(broker)?;
        Ok(Side { gateway, broker, producer, topics: 0, consumers: Vec::new() })
    }

    fn send_to(&mut self, topic: usize) -> anyhow::Result<()> {
        let fields =
            json!({ "a": "p", "b": format!("t{topic}"), "e": "0", "f": "0", "g": "1", "h": "0" });
        self.producer.call(SEND, fields, &[b'x'; 1024]).map(drop)
    }

    fn add_topic(&mut self) -> anyhow::Result<()> {
        self.topics += 1;
        self.send_to(self.topics - 1)
    }

    fn add_consumer(&mut self) -> anyhow::Result<()> {
        let (port, number) = (self.broker.port(), self.consumers.len());
        let subscription =
            json!({ "topic": "t0", "subString": "*", "subVersion": 1, "expressionType": "TAG" });
        let group = json!({ "groupName": format!("g{port}-{}", number / MEMBERS), "subscriptionDataSet": [subscription] });
        let said = json!({ "clientID": format!("c{port}-{number}"), "consumerDataSet": [group] });
        let mut consumer = Remoting::connect(self.broker)?;
        consumer.call(HEARTBEAT, json!({}), said.to_string().as_bytes())?;
        self.consumers.push(consumer);
        Ok(())
    }

    /// Returns the gateway's CPU seconds for a step, this many times.
    fn repeat(&mut self, step: Step, count: usize) -> anyhow::Result<f64> {
        let before = self.gateway.cpu_seconds()?;
        (0..count).try_for_each(|_| step(self))?;
        Ok(self.gateway.cpu_seconds()? - before)
    }
}

pub fn run(place: &Place, options: &Options) -> anyhow::Result<Results> {
    let mut results = Results::new("scale");
    let (few, many) = (options.few, options.few * FACTOR);
    let files = few + many + 2 * NEW * options.rounds + FILES;
    ensure!(
        allow_files(files)? == files,
        "it needs {files} open files: raise `ulimit -Hn`, or lower --few"
    );
    let bed = Bed::start(place, &[])?;
    let namesrv = bed.namesrv.address("listen")?;
    runtime()?.block_on(create_topics(namesrv, many + NEW * options.rounds))?;
    let kinds: [(&str, &str, Step); 2] = [
        ("topics", "the first send to a topic", Side::add_topic),
        ("clients", "the first heartbeat of a client", Side::add_consumer),
    ];
    for (kind, first, add) in kinds {
        let mut sides = [Side::start(namesrv, files)?, Side::start(namesrv, files)?];
        sides[0].repeat(add, many)?;
        sides[1].repeat(add, few)?;
        for (what, step, count) in
            [("a send", (|side| side.send_to(0)) as Step, options.sends), (first, add, NEW)]
        {
            // CPU time comes in ticks of 10 ms, so the rounds are added up.
            let mut us = [0.0; 2];
            for _ in 0..options.rounds {
                for (us, side) in us.iter_mut().zip(&mut sides) {
                    *us += side.repeat(step, count)? * 1e6 / (count * options.rounds) as f64;
                }
            }
            let what = format!("CPU of {what}, with {many} {kind}");
            results.ratio(what, "us", us.into(), &format!("that with {few}"), FLAT);
        }
        let stall = sides[0].gateway.metric("ringmq_gateway_longest_stall_microseconds")?;
        results.figure(
            format!("longest stall, with {many} {kind}"),
            "us",
            stall,
            Goal::AtMost(10_000.0),
        );
    }
    Ok(results)
}

async fn create_topics(namesrv: SocketAddr, count: usize) -> anyhow::Result<()> {
    let admin = Client::connect(&namesrv.to_string()).await?.admin();
    let created = stream::iter(0..count)
        .map(|number| admin.create_topic(TopicSpec::new(format!("t{number}")).queues(1)));
    Ok(created.buffer_unordered(64).try_for_each(async |_| Ok(())).await?)
}
