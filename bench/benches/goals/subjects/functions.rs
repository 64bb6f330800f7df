//! Filter functions on a real broker: what a call costs, and what endless loops do to a producer.
//!
//! The functions are built from the Rust template, so this needs the target
//! `wasm32-unknown-unknown`. A rate per core is the messages examined, divided by the time that the
//! shard spent on functions.

use crate::rig::bare_client::BareClient;
use crate::rig::bench_env::BenchEnv;
use crate::rig::requests::PrebuiltBatch;
use crate::rig::testbed::{BrokerTestbed, current_thread_runtime};
use anyhow::{Context as _, anyhow, ensure};
use ringmq::{Admin, Client, ConsumeFrom, Filter, Message, TopicSpec};
use ringmq_bench::goals::{GoalBenchmarkResults, GoalBound, median};
use ringmq_load::record::LatencyHistogram;
use ringmq_schema::produce::Flush;
use std::convert::Infallible;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const ENDLESS_LOOP_WAT: &str = r#"(module (memory (export "memory") 1) (func (export "ringmq_reads_body"))
    (func (export "ringmq_buffer_v1") (param i32) (result i32) i32.const 0)
    (func (export "ringmq_filter_v1") (param i32 i32) (result i32) (loop br 0) i32.const 0))"#;

#[derive(Debug, clap::Args)]
pub struct FunctionsBenchArgs {
    /// Thousands of messages in the topic
    #[arg(long, default_value_t = 40)]
    thousands: u64,
    /// Measurements of each side
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Consumer groups that call an endless loop
    #[arg(long, default_value_t = 100)]
    consumers: usize,
    /// Milliseconds of each measurement of sends
    #[arg(long, default_value_t = 2000)]
    slice_ms: u64,
    /// Flags for the broker
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    broker: Vec<String>,
}

pub fn run(env: &BenchEnv, options: &FunctionsBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    let mut results = GoalBenchmarkResults::new("functions");
    let modules = [
        ("region", compile_function(env, "functions/region.rs")?),
        ("big_order", compile_function(env, "../tools/commands/assets/functions/rust/lib.rs")?),
        ("endless", wat::parse_str(ENDLESS_LOOP_WAT)?),
    ];
    let testbed = BrokerTestbed::start(env, &options.broker)?;
    current_thread_runtime()?.block_on(async {
        let client = Client::connect(testbed.namesrv.address("listen")?.to_string()).await?;
        for (name, module) in &modules {
            client.admin().deploy_function(name, module).await?;
        }
        produce_orders(&client, options.thousands).await?;
        measure_filter_rates(&client, options, &mut results).await?;
        time_sends_beside_endless_loops(&client, testbed.connect()?, options, &mut results).await
    })?;
    Ok(results)
}

/// Compiles a function with the settings of the template.
fn compile_function(env: &BenchEnv, source: &str) -> anyhow::Result<Vec<u8>> {
    let dir = env.temp_dir()?;
    let module = dir.path().join("function.wasm");
    let mut rustc = Command::new("rustc");
    rustc.args(["--edition=2024", "--crate-type=cdylib", "--target=wasm32-unknown-unknown"]);
    rustc.args(["-Copt-level=3", "-Clto", "-Ccodegen-units=1", "-Cstrip=symbols"]);
    rustc.args(["-Clink-arg=-zstack-size=65536", "-o"]).arg(&module);
    let built =
        rustc.arg(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/..")).join(source)).status();
    ensure!(built.context("running rustc")?.success(), "{source} cannot be built");
    Ok(std::fs::read(module)?)
}

/// Produces orders of 1 KiB with four properties. `amount` is the last of 29 fields, so all of the
/// body is searched.
async fn produce_orders(client: &Client, thousands: u64) -> anyhow::Result<()> {
    client.admin().create_topic(TopicSpec::new("orders").queues(1)).await?;
    let producer = client.producer("shop").build().await?;
    let item = r#"{"sku":"A-100482","name":"Bicycle lamp, rechargeable, 300 lumen","count":2,"price":19.95}"#;
    let items = [item; 6].join(",");
    let order = |n: u32| {
        let (amount, region) = if n % 10 == 9 { (700, "eu") } else { (100, "us") };
        let head = format!(r#"{{"id":{n},"customer":"c-20391","items":[{items}],"note":""#);
        let body = format!(r#"{head:x<1009}","amount":{amount}}}"#);
        let message = Message::new("orders", body).property("kind", "order");
        message.property("region", region).property("source", "web").property("currency", "EUR")
    };
    for _ in 0..thousands {
        drop(producer.send_batch((0..1000).map(order).collect::<Vec<_>>()).await?);
    }
    Ok(())
}

async fn measure_filter_rates(
    client: &Client,
    options: &FunctionsBenchArgs,
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let sides =
        [("a property", "region('eu')", 1e6), ("a field of 1 KiB of JSON", "big_order(500)", 1e5)];
    let admin = client.admin();
    let count = options.thousands * 1000;
    let mut samples: [[Vec<f64>; 2]; 2] = Default::default();
    let mut busy = function_busy_seconds(&admin).await?;
    for round in 0..options.rounds {
        for (side, ((_, sql, _), [per_core, real])) in sides.iter().zip(&mut samples).enumerate() {
            let builder =
                client.pull_consumer(format!("rate-{round}-{side}")).from(ConsumeFrom::First);
            let mut consumer = builder.assign_topic("orders", Filter::sql(sql)).build().await?;
            let begun = Instant::now();
            let mut received = 0;
            while received < count / 10 {
                ensure!(begun.elapsed() < TIMEOUT, "only {received} messages match {sql}");
                received += consumer.poll(TIMEOUT).await?.len() as u64;
            }
            real.push(count as f64 / begun.elapsed().as_secs_f64());
            consumer.close(TIMEOUT).await?;
            let before = std::mem::replace(&mut busy, function_busy_seconds(&admin).await?);
            per_core.push(count as f64 / (busy - before));
        }
    }
    for ((what, _, goal), [per_core, real]) in sides.iter().zip(&samples) {
        results.add(format!("{what}, per core"), "messages/s", median(per_core)).at_least(*goal);
        results.add(format!("{what}, within function_share"), "messages/s", median(real));
        results.add_rounds(what, per_core);
    }
    for function in admin.functions().await?.iter().filter(|it| it.calls > 0) {
        ensure!(function.faults == 0 && function.matches * 10 == function.calls, "{function:?}");
        results.add_note(format!(
            "{}: {} fuel per call",
            function.name,
            function.fuel / function.calls
        ));
    }
    Ok(())
}

/// The total time that shards have spent on filter functions.
async fn function_busy_seconds(admin: &Admin) -> anyhow::Result<f64> {
    // Shards publish their metrics once a second.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let report = admin.broker_report(admin.brokers().await?.first().context("a broker")?).await?;
    let lines = report.metrics.lines().filter(|it| it.starts_with("ringmq_function_busy_"));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() / 1e6)
}

async fn time_sends_beside_endless_loops(
    client: &Client,
    mut bare_client: BareClient,
    options: &FunctionsBenchArgs,
    results: &mut GoalBenchmarkResults,
) -> anyhow::Result<()> {
    let topic = bare_client.create_topic("quiet", 1)?;
    let slice = Duration::from_millis(options.slice_ms);
    let mut latencies: [LatencyHistogram; 2] = Default::default();
    for round in 0..2 * options.rounds {
        // Alternate the order, so that each case runs first equally often.
        for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
            let mut consumers = Vec::new();
            for number in 0..[options.consumers, 0][side] {
                let builder =
                    client.push_consumer(format!("loop-{number}")).from(ConsumeFrom::First);
                let builder = builder.subscribe("orders", Filter::sql("endless()"));
                consumers.push(builder.listen(async |_| Ok::<_, Infallible>(())).await?);
            }
            // Wait until the last requests of closed consumers have been processed.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let sending = tokio::task::spawn_blocking(move || {
                (
                    bare_client.measure_serial_sends(
                        &PrebuiltBatch::new(topic, 0, 1, 1024),
                        Flush::Sync,
                        slice,
                    ),
                    bare_client,
                )
            });
            let measured;
            (measured, bare_client) =
                sending.await.map_err(|_| anyhow!("the producer panicked"))?;
            latencies[side].merge(&measured?);
            for consumer in consumers {
                consumer.close(TIMEOUT).await?;
            }
        }
    }
    for (name, percent, goal) in
        [("p50", 50.0, GoalBound::Shown), ("p99", 99.0, GoalBound::AtMost(1.5))]
    {
        let us = |side: usize| latencies[side].percentile_us(percent);
        let what = format!("{name} of durable sends beside {} endless loops", options.consumers);
        results.add(what, "us", us(0)).against("no consumers", us(1)).set_goal(goal);
    }
    let faults: u64 = client.admin().functions().await?.iter().map(|it| it.faults).sum();
    ensure!(faults > 0, "no loop ran");
    results.add_note(format!("{faults} calls ran out of fuel"));
    Ok(())
}
