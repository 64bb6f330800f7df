//! Every subcommand against real servers: exit codes, `run.json`, and injected faults.
#![cfg(target_os = "linux")]

use crate::cluster::{BenchCluster, bench_command};
use ringmq::Message;
use ringmq_load::payload::BodyGenerator;
use ringmq_test_kit::CommandOutput;
use serde_json::Value;

impl BenchCluster {
    /// Runs a subcommand that must exit with one of `codes`. Returns its run.json.
    fn run(&self, codes: &[i32], line: &str) -> Value {
        self.expect_exit(codes, &format!("{line} --out out"));
        let report = self.read_json("out/run.json");
        assert_eq!(report["schema"], 1);
        report
    }

    /// Sends bodies to one queue, in this order.
    fn send_bodies(&self, topic: &str, bodies: &[Vec<u8>]) {
        self.servers.run(async |client| {
            let producer = client.producer("planter").topic(topic).build().await.expect("a route");
            let queue = producer.queues(topic).await.expect("a route")[0].clone();
            for body in bodies {
                let message = Message::new(topic, body.clone()).queue(queue.clone());
                let _receipt = producer.send(message).await.expect("stored");
            }
        });
    }
}

#[test]
fn the_closed_loop_reads_back_what_it_stored() {
    let cluster = BenchCluster::start();
    let report = cluster.run(&[0], "produce --count 2000 --in-flight 16");
    assert_eq!(report["correctness"]["acknowledged"], 2_000);
    assert_eq!(report["correctness"]["received"], 2_000);
    assert_eq!(report["produce"]["response"]["samples"], 2_000);
    assert!(report["produce"]["messages_per_second"].as_f64() > Some(0.0));
    assert!(report["environment"]["kernel"].as_str().is_some_and(|kernel| !kernel.is_empty()));
    assert!(report["produce"]["seconds"].as_array().is_some_and(|series| !series.is_empty()));

    let batches = "produce --count 5050 --batch 100 --producers 3 --in-flight 7";
    let report = cluster.run(&[0], batches);
    assert_eq!(report["correctness"]["received"], 5_050, "the last batch is a smaller one");
}

#[test]
fn the_open_loop_sends_what_is_due() {
    let cluster = BenchCluster::start();
    let open = "produce --rate 200 --duration 1s --warmup 200ms";
    // On a machine that is busy with other tests, the generator may not keep the schedule, and
    // reports that.
    let report = cluster.run(&[0, 3], open);
    assert_eq!(report["generator"]["requests"], 200);
    assert!(report["correctness"]["received"].as_u64() <= Some(200));
    assert!(report["produce"]["messages"].as_u64() < Some(170), "the warm-up is in no figure");
}

#[test]
fn a_rate_out_of_reach_is_called_saturated() {
    let cluster = BenchCluster::start();
    let report = cluster.run(&[3], "produce --rate 1000000000 --duration 100ms --warmup 0s");
    assert_eq!(report["generator"]["saturated"], true);
    assert_eq!(report["correctness"]["lost"], 0);
}

#[test]
fn load_and_raw_measurements_are_interleaved() {
    let cluster = BenchCluster::start();
    let report = cluster.run(&[0], "produce --with-limits --duration 1s --warmup 0s");
    let raw = &report["raw"];
    assert!(raw["durable_write_4kib"]["p50_us"].as_f64() > Some(1.0), "{raw}");
    let ratio = &raw["service_p50_to_durable_write_and_round_trip_two_cpus_ratio"];
    assert!(ratio.as_f64() > Some(0.0), "{raw}");
    assert_eq!(report["limits"]["source"], "interleaved");
    let shares = report["shares"].as_array().expect("shares of every limit");
    let stream = shares.iter().find(|share| share["limit"] == "one bare loopback stream");
    assert!(stream.is_some_and(|share| share["ratio"].as_f64() > Some(0.0)), "{shares:?}");
    let report = cluster.run(&[0], "e2e --with-limits --duration 2s --warmup 0s");
    assert_eq!(report["limits"]["source"], "interleaved");
    assert_eq!(report["correctness"]["received"], report["correctness"]["acknowledged"]);
    // The last message arrives its latency after it was sent. Both times leave out the raw
    // measurements.
    let number = |pointer| report.pointer(pointer).and_then(Value::as_f64).expect(pointer);
    let latest_ms = number("/produce/measured_ms") + number("/receive/response/max_us") / 1e3;
    assert!(number("/receive/measured_ms") <= latest_ms, "{report}");
}

#[test]
fn cached_limits_are_used_as_the_baseline() {
    let cluster = BenchCluster::start();
    let produce = "produce --count 200";
    assert_eq!(cluster.run(&[0], produce)["limits"], Value::Null, "nothing was measured");
    cluster.expect_exit(&[0], "limits --duration 40ms");
    let report = cluster.run(&[0], produce);
    let source = report["limits"]["source"].as_str().unwrap_or_default();
    assert!(source.ends_with("ringmq-bench/limits.json"), "{}", report["limits"]);
    assert!(report["limits"]["measured_at_ms"].as_u64() > Some(0));
    assert!(report["shares"].as_array().is_some_and(|shares| shares.len() >= 3));
}

#[test]
fn end_to_end_receives_everything() {
    let cluster = BenchCluster::start();
    let report = cluster.run(&[0], "e2e --count 2000 --in-flight 32 --consumers 2");
    assert_eq!(report["correctness"]["received"], 2_000);
    assert_eq!(report["receive"]["response"]["samples"], 2_000);
}

#[test]
fn consume_finds_duplicated_reordered_and_corrupt_messages() {
    let cluster = BenchCluster::start();
    cluster.run(&[0], "produce --topic kept --queues 2 --count 3000 --batch 50");
    for mode in ["push", "pull"] {
        let report = cluster.run(&[0], &format!("consume --topic kept --mode {mode}"));
        assert_eq!(report["correctness"]["received"], 3_000, "{mode}");
    }
    let report = cluster.run(&[0], "consume --topic=kept --mode=pull --count=1");
    assert_eq!(report["correctness"]["received"], 1);

    let mut template = BodyGenerator::new(1, 1, 100);
    let first = template.next(0).1;
    let second = template.next(0).1;
    let mut corrupt = template.next(0).1;
    corrupt[70] ^= 1;
    cluster.send_bodies("kept", &[second.clone(), first, second, corrupt]);
    let report = cluster.run(&[1], "consume --topic kept --mode pull");
    let correctness = &report["correctness"];
    assert_eq!(correctness["duplicated"], 1, "{correctness}");
    assert_eq!(correctness["out_of_order"], 1, "{correctness}");
    assert_eq!(correctness["corrupt"], 1, "{correctness}");
    let report = cluster.run(&[1], "consume --topic kept --mode push");
    assert_eq!(report["correctness"]["duplicated"], 1);
}

#[test]
fn an_empty_measurement_or_an_offline_broker_is_reported() {
    let mut cluster = BenchCluster::start();
    cluster.add_broker("second");
    let output = cluster.run_bench("produce --topic=kept --count=5 --warmup=1h").text();
    assert!(output.contains("no send was measured"), "{output}");
    cluster.servers.broker("second").stop();
    cluster.servers.wait_for_registrations();
    let rejected = cluster.run_bench("consume --topic=kept");
    assert!(
        rejected.code != Some(0) && rejected.text().contains("broker second has queues"),
        "{rejected:?}"
    );
}

#[test]
fn invalid_options_are_usage_errors() {
    for arguments in [
        "produce --batch 5000 --size 1024",
        "produce --size 10",
        "produce --rate fast",
        "e2e --duration 3parsecs",
    ] {
        let output = CommandOutput::capture(&mut bench_command(arguments));
        assert_eq!(output.code, Some(2), "{arguments}: {}", output.text());
    }
}
