//! What a request of RocketMQ's remoting protocol costs a gateway that has ten times the topics, or
//! ten times the clients, of another. The two gateways are measured alternately, and share a
//! broker.

use crate::rig::bench_env::BenchEnv;
use crate::rig::process::set_open_files_limit;
use crate::rig::remoting::BareRemotingClient;
use crate::rig::server::{self, ServerProcess};
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use anyhow::ensure;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ringmq::{Client, TopicSpec};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound};
use serde_json::json;
use std::net::SocketAddr;

const HEARTBEAT: u32 = 34;
const SEND: u32 = 310;
/// The large side has this many times the topics or clients.
const FACTOR: usize = 10;
const CONSUMERS_PER_GROUP: usize = 20;
/// Topics or clients added to a gateway in each round.
const ADDED_PER_ROUND: usize = 200;
/// File descriptors that this process and a gateway need besides client connections.
const SPARE_FILES: usize = 1_000;
const CPU_GROWTH_GOAL: GoalBound = GoalBound::AtMost(1.25);

#[derive(Debug, clap::Args)]
pub struct TopicAndClientScalingArgs {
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
struct GatewayUnderLoad {
    gateway: ServerProcess,
    broker: SocketAddr,
    producer: BareRemotingClient,
    /// Number of topics that the producer has sent to, counted from `t0`.
    topics: usize,
    consumers: Vec<BareRemotingClient>,
}

/// A measured operation: one request, or a client's connect and first heartbeat.
type GatewayOperation = fn(&mut GatewayUnderLoad) -> anyhow::Result<()>;

impl GatewayUnderLoad {
    fn start(namesrv: SocketAddr, files: usize) -> anyhow::Result<GatewayUnderLoad> {
        let flags = [format!("--connections-max={files}"), "--http-listen=127.0.0.1:0".to_owned()];
        let gateway = server::start_gateway(namesrv, &flags)?;
        let broker =
            BareRemotingClient::connect(gateway.address("listen")?)?.broker_address("t0")?;
        let producer = BareRemotingClient::connect(broker)?;
        Ok(GatewayUnderLoad { gateway, broker, producer, topics: 0, consumers: Vec::new() })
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
        let port = self.broker.port();
        let number = self.consumers.len();
        let subscription =
            json!({ "topic": "t0", "subString": "*", "subVersion": 1, "expressionType": "TAG" });
        let group = json!({ "groupName": format!("g{port}-{}", number / CONSUMERS_PER_GROUP), "subscriptionDataSet": [subscription] });
        let heartbeat =
            json!({ "clientID": format!("c{port}-{number}"), "consumerDataSet": [group] });
        let mut consumer = BareRemotingClient::connect(self.broker)?;
        consumer.call(HEARTBEAT, json!({}), heartbeat.to_string().as_bytes())?;
        self.consumers.push(consumer);
        Ok(())
    }

    /// Runs `step` `count` times, and returns the CPU seconds that the gateway used.
    fn gateway_cpu_seconds_for(
        &mut self,
        step: GatewayOperation,
        count: usize,
    ) -> anyhow::Result<f64> {
        let before = self.gateway.cpu_seconds()?;
        (0..count).try_for_each(|_| step(self))?;
        Ok(self.gateway.cpu_seconds()? - before)
    }
}

pub fn run(
    env: &BenchEnv,
    options: &TopicAndClientScalingArgs,
) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("scale");
    let few = options.few;
    let many = options.few * FACTOR;
    let files = few + many + 2 * ADDED_PER_ROUND * options.rounds + SPARE_FILES;
    ensure!(
        set_open_files_limit(files)? == files,
        "it needs {files} open files: raise `ulimit -Hn`, or lower --few"
    );
    let bed = BrokerTestbed::start(env, &[])?;
    let namesrv = bed.namesrv.address("listen")?;
    current_thread_runtime()?
        .block_on(create_topics(namesrv, many + ADDED_PER_ROUND * options.rounds))?;
    let kinds: [(&str, &str, GatewayOperation); 2] = [
        ("topics", "the first send to a topic", GatewayUnderLoad::add_topic),
        ("clients", "the first heartbeat of a client", GatewayUnderLoad::add_consumer),
    ];
    for (kind, first, add) in kinds {
        let mut sides =
            [GatewayUnderLoad::start(namesrv, files)?, GatewayUnderLoad::start(namesrv, files)?];
        sides[0].gateway_cpu_seconds_for(add, many)?;
        sides[1].gateway_cpu_seconds_for(add, few)?;
        for (what, step, count) in [
            ("a send", (|side| side.send_to(0)) as GatewayOperation, options.sends),
            (first, add, ADDED_PER_ROUND),
        ] {
            // CPU time comes in ticks of 10 ms, so the rounds are added up.
            let mut us = [0.0; 2];
            for _ in 0..options.rounds {
                for (us, side) in us.iter_mut().zip(&mut sides) {
                    *us += side.gateway_cpu_seconds_for(step, count)? * 1e6
                        / (count * options.rounds) as f64;
                }
            }
            let what = format!("CPU of {what}, with {many} {kind}");
            results
                .add(what, "us", us[0])
                .against(&format!("that with {few}"), us[1])
                .set_goal(CPU_GROWTH_GOAL);
        }
        let stall = sides[0].gateway.metric("ringmq_gateway_longest_stall_microseconds")?;
        results.add(format!("longest stall, with {many} {kind}"), "us", stall).at_most(10_000.0);
    }
    Ok(results)
}

async fn create_topics(namesrv: SocketAddr, count: usize) -> anyhow::Result<()> {
    let admin = Client::connect(&namesrv.to_string()).await?.admin();
    let created = stream::iter(0..count)
        .map(|number| admin.create_topic(TopicSpec::new(format!("t{number}")).queues(1)));
    Ok(created.buffer_unordered(64).try_for_each(async |_| Ok(())).await?)
}
