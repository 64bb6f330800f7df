//! Results as files, and the subcommands that search, replay and compare: against real servers.
#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;

use crate::cluster::BenchCluster;
use ringmq_bench::hlog::read_log;
use ringmq_bench::outcome::RunResult;
use ringmq_load::record::LatencyHistogram;
use serde_json::Value;

#[test]
fn the_files_hold_what_the_report_says() {
    let cluster = BenchCluster::start();
    // On a busy machine the generator may not keep the schedule. The files are complete
    // nevertheless.
    cluster.expect_exit(&[0, 3], "e2e --rate 400 --duration 3s --warmup 500ms --out out");
    let report = cluster.read_json("out/run.json");
    let intervals = read_log(&cluster.path("out/run.hlog")).expect("an interval log");
    for direction in ["produce", "receive"] {
        let response = &report[direction]["response"];
        let is_direction = |tag: &str| tag == direction;
        let merged: LatencyHistogram = intervals
            .iter()
            .filter(|(tag, _)| is_direction(tag))
            .map(|(_, interval)| interval.response.clone())
            .collect();
        let summary = serde_json::to_value(merged.summary()).expect("JSON");
        assert_eq!(&summary, response, "{direction}: merged seconds are the whole");
        let text = fs::read_to_string(cluster.path(&format!("out/{direction}-response.hgrm")));
        let samples = response["samples"].as_u64().expect("a number");
        let total = format!("Total count    = {samples:>12}]");
        assert!(text.expect("percentiles").contains(&total), "{direction}: {total}");
    }
    assert!(cluster.path("out/produce-service.hgrm").is_file());
    assert!(!cluster.path("out/receive-service.hgrm").exists());
    assert!(report["cpu"]["seconds"].as_array().is_some_and(|seconds| seconds.len() >= 2));
    let page = fs::read_to_string(cluster.path("out/report.html")).expect("a page");
    for part in ["Latency by percentile", "Latency over time", "Rate and errors", "CPU", "<svg"] {
        assert!(page.contains(part), "{part}");
    }
    for outside in ["<script", "http://", "https://", "url(", "@import", "<link", "src="] {
        assert!(!page.contains(outside), "the page needs {outside}");
    }

    // A result of another subcommand in the same directory removes the files of this one.
    cluster.expect_exit(&[0], "produce --topic kept --count 500 --out out");
    assert!(cluster.path("out/produce-response.hgrm").is_file());
    assert!(!cluster.path("out/receive-response.hgrm").exists());
    cluster.expect_exit(&[0], "consume --topic kept --mode pull --out out");
    assert!(!cluster.path("out/run.hlog").exists());
    let read = RunResult::read(&cluster.path("out")).expect("a result without latencies");
    assert!(read.series.is_empty());
    let text = cluster.expect_exit(&[0], "compare out out");
    assert!(text.contains("receive rate") && !text.contains("p99"), "{text}");
}

#[test]
fn a_sweep_tries_confirms_and_reports_every_step() {
    let cluster = BenchCluster::start();
    let sweep = "sweep --slo p50<20s --min-rate 50 --max-rate 200 --resolution 50% \
                 --step-duration 500ms --warmup 100ms --out out";
    // On a machine that is too busy to keep the schedule, the search may end with 3.
    let text = cluster.expect_exit(&[0, 3], sweep);
    let report = cluster.read_json("out/run.json");
    let steps = report["sweep"]["steps"].as_array().expect("steps");
    assert_eq!(report["verb"], "sweep");
    assert_eq!(steps[0]["messages_per_second"], 50);
    assert!(text.contains("verdict"), "{text}");
    if let Some(rate) = report["sweep"]["messages_per_second"].as_u64() {
        let last = steps.last().expect("a step");
        assert_eq!((&last["confirmation"], &last["verdict"]), (&true.into(), &"holds".into()));
        assert_eq!(last["messages_per_second"], rate);
        let text = cluster.expect_exit(&[0], "compare out out");
        assert!(text.contains("highest rate"), "{text}");
    } else {
        cluster.expect_exit(&[2], "compare out out");
    }

    // No rate meets this bound, so the search ends at the lowest.
    let impossible = "sweep --slo max<1us --min-rate 50 --max-rate 100 --step-duration 400ms \
                      --warmup 100ms --out out";
    cluster.expect_exit(&[1, 3], impossible);
    assert_eq!(cluster.read_json("out/run.json")["sweep"]["messages_per_second"], Value::Null);
    let hopeless = "sweep --slo p50<1s --min-rate 1000000000 --max-rate 1000000000 \
                    --step-duration 200ms --warmup 10ms";
    let text = cluster.expect_exit(&[3], hopeless);
    assert!(text.contains("generator cannot keep its schedule"), "{text}");
    for usage in ["sweep --slo p99", "sweep", "sweep --slo p99<1ms --min-rate 5 --max-rate 4"] {
        cluster.expect_exit(&[2], usage);
    }
}

const WORKLOAD: &str = "
name: fan <script>out</script>
topics: 2
partitionsPerTopic: 4
messageSize: 256
useRandomizedPayloads: true
randomBytesRatio: 0.5
randomizedPayloadPoolSize: 4
keyDistributor: KEY_ROUND_ROBIN
subscriptionsPerTopic: 2
consumerPerSubscription: 2
producersPerTopic: 2
producerRate: 400
testDurationMinutes: 15
warmupDurationMinutes: 1
";

#[test]
fn a_workload_file_runs_as_it_is() {
    let cluster = BenchCluster::start();
    fs::write(cluster.path("w.yaml"), WORKLOAD).expect("a file");
    // 15 min and 1 min times 0.002: 1.8 s and 0.12 s.
    cluster.expect_exit(&[0, 3], "workload w.yaml --duration-scale 0.002 --out out");
    let report = cluster.read_json("out/run.json");
    let correctness = &report["correctness"];
    let acknowledged = correctness["acknowledged"].as_u64().expect("a number");
    assert!(acknowledged > 100, "{correctness}");
    assert_eq!(correctness["received"], 2 * acknowledged, "each subscription gets everything");
    assert_eq!(report["parameters"]["workload"]["partitionsPerTopic"], 4);
    let page = fs::read_to_string(cluster.path("out/report.html")).expect("a page");
    assert!(page.contains("fan &#60;script&#62;out") && !page.contains("<script"), "escaped");

    // At full speed and without subscriptions: stored messages are read back.
    let alone = WORKLOAD.replace("subscriptionsPerTopic: 2", "subscriptionsPerTopic: 0");
    let alone = alone.replace("producerRate: 400", "producerRate: 0");
    fs::write(cluster.path("w.yaml"), alone).expect("a file");
    cluster.expect_exit(&[0], "workload w.yaml --duration-scale 0.0005 --in-flight 8 --out out");
    let correctness = &cluster.read_json("out/run.json")["correctness"];
    assert_eq!(correctness["received"], correctness["acknowledged"]);
    assert!(correctness["received"].as_u64() > Some(0), "{correctness}");
}

#[test]
fn a_backlog_is_built_and_drained() {
    let cluster = BenchCluster::start();
    // 0.1 GiB times 0.002: 215 kB for each of two topics' two subscriptions.
    let text = WORKLOAD.to_owned() + "consumerBacklogSizeGB: 0.1\n";
    fs::write(cluster.path("w.yaml"), text).expect("a file");
    let output = cluster.expect_exit(&[0, 3], "workload w.yaml --duration-scale 0.002 --out out");
    assert!(output.contains("backlog: "), "{output}");
    let report = cluster.read_json("out/run.json");
    let backlog = &report["backlog"];
    assert!(backlog["reached_bytes"].as_u64() >= backlog["wanted_bytes"].as_u64(), "{backlog}");
    assert!(backlog["drain_ms"].as_f64() > Some(0.0), "{backlog}");
    let acknowledged = report["correctness"]["acknowledged"].as_u64().expect("a number");
    assert_eq!(report["correctness"]["received"], 2 * acknowledged);
}

#[test]
fn workloads_that_cannot_be_run_are_rejected() {
    let cluster = BenchCluster::start();
    let text = WORKLOAD.replace("messageSize", "mesageSize");
    fs::write(cluster.path("w.yaml"), text).expect("a file");
    let output = cluster.expect_exit(&[2], "workload w.yaml");
    assert!(output.contains("unknown key mesageSize: did you mean messageSize?"), "{output}");
    cluster.expect_exit(&[2], "workload missing.yaml");
}

#[test]
fn the_examples_are_workloads() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("workloads");
    let mut read = 0;
    for entry in fs::read_dir(directory).expect("examples") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "yaml") {
            ringmq_bench::workload::WorkloadFile::read(&path, &Default::default())
                .expect("a workload");
            read += 1;
        }
    }
    assert_eq!(read, 3);
}

#[test]
fn results_are_compared_where_they_are_comparable() {
    let cluster = BenchCluster::start();
    // With three runs, whole runs are resampled, so they need not last any number of seconds.
    for (name, options) in
        [("a/1", ""), ("a/2", ""), ("a/3", ""), ("b", ""), ("big", " --size 2048")]
    {
        let run = format!("produce --count 6000 --in-flight 4{options} --out {name}");
        cluster.expect_exit(&[0], &run);
    }
    let text = cluster.expect_exit(&[0], "compare a a/1,a/2,a/3 --out cmp");
    assert!(text.contains("no regression") && text.contains("produce p99"), "{text}");
    assert!(text.contains("resampled: whole runs"), "{text}");
    let compared = cluster.read_json("cmp/compare.json");
    assert_eq!((&compared["before"], &compared["regression"]), (&compared["after"], &false.into()));
    for row in compared["rows"].as_array().expect("rows") {
        assert_eq!(row["ratio"], 1.0, "{row}");
    }
    let page = fs::read_to_string(cluster.path("cmp/report.html")).expect("a page");
    assert!(page.contains("B against A") && !page.contains("<script"));

    // Whether b is worse than a depends on the machine. But two comparisons give the same result.
    let once = cluster.expect_exit(&[0, 1], "compare a b");
    assert_eq!(once, cluster.expect_exit(&[0, 1], "compare a b"));
    let text = cluster.expect_exit(&[2], "compare a big");
    assert!(text.contains("size_bytes: 1024 and 2048"), "{text}");
    cluster.expect_exit(&[0, 1], "compare a big --force");

    // A result with the histograms of another run is rejected.
    fs::copy(cluster.path("a/1/run.json"), cluster.path("b/run.json")).expect("a copy");
    let report = cluster.path("b/run.json");
    let changed = fs::read_to_string(&report).expect("a report").replace("6000", "6001");
    fs::write(&report, changed).expect("written");
    let text = cluster.expect_exit(&[1], "compare a b");
    assert!(text.contains("they are of different runs"), "{text}");
    cluster.expect_exit(&[1], "compare a nowhere");
}

/// The same run, with every latency 1.5 times as long.
fn with_inflated_latencies(outcome: &RunResult) -> RunResult {
    let mut slower = outcome.clone();
    for track in &mut slower.series {
        for interval in &mut track.intervals {
            let mut latencies = LatencyHistogram::default();
            for (ns, count) in interval.response.pairs() {
                latencies.add(ns * 3 / 2, *count);
            }
            interval.response = latencies.to_sparse();
        }
        track.response = track.intervals.iter().map(|i| i.response.clone()).collect();
    }
    let produce = slower.report.produce.as_mut().expect("it was sent");
    produce.response = Some(slower.series[0].response.summary());
    slower
}

#[test]
fn a_regression_exits_with_one_and_an_improvement_with_zero() {
    let cluster = BenchCluster::start();
    cluster.expect_exit(&[0], "produce --duration 4s --warmup 0s --in-flight 4 --out fast/1");
    let fast = RunResult::read(&cluster.path("fast/1")).expect("a result");
    for name in ["fast/2", "fast/3"] {
        fast.write(&cluster.path(name)).expect("a copy");
    }
    for name in ["slow/1", "slow/2", "slow/3"] {
        with_inflated_latencies(&fast).write(&cluster.path(name)).expect("a result");
    }
    let text = cluster.expect_exit(&[1], "compare fast slow");
    assert!(text.contains("regression: produce p50, produce p99"), "{text}");
    assert!(text.contains("resampled: whole runs"), "{text}");
    let text = cluster.expect_exit(&[0], "compare slow fast");
    assert!(text.contains("better") && text.contains("no regression"), "{text}");
    cluster.expect_exit(&[0], "compare fast slow --tolerance 60%");
}
