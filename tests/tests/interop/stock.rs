//! Runs RocketMQ's own tools unmodified. Those that no registry publishes are tested through the
//! classes that they are built on.

use super::rocketmq::build_dir_from_env;
use super::{InteropCluster, wait_for_scenarios};
use ringmq_test_kit::{WAIT_TIMEOUT, unshared_address};
use ringmq_tests::print_uncaptured;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

/// Counters in benchmark reports that must be 0.
const FAILURE_COUNTERS: [&str; 6] = [
    "Send Failed",
    "Response Failed",
    "Send Message Failed",
    "UnexpectedCheck",
    "DuplicatedCheck",
    "Consume Fail",
];
/// Throughput metrics in benchmark reports.
const THROUGHPUT_METRICS: [&str; 2] = ["Send TPS", "Consume TPS"];

/// Starts a Java class from the directory that `cargo xtask interop` built for it.
fn spawn_java(dir: &Path, variable: &str, class: &str, arguments: &[&str]) -> Child {
    let mut java = crate::reference::java_command(&build_dir_from_env(variable), dir);
    java.current_dir(dir).arg(class).args(arguments);
    java.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn the_exporter_collects_everything_with_its_own_classes() {
    let rig = InteropCluster::new();
    let namesrv = rig.cluster.namesrv();
    let program = spawn_java(rig.cluster.directory(), "INTEROP_EXPORTER", "Exporter", &[namesrv]);
    wait_for_scenarios(Path::new("exporter"), program, |_| {});
    rig.shutdown();
}

#[test]
fn the_dashboard_shows_and_changes_everything_with_its_own_classes() {
    let mut rig = InteropCluster::new();
    // Nobody else listens at this address, so the port two below that of the broker is free.
    let listen = format!("--listen={}", unshared_address());
    let flags = [&listen, "--broker-port=10921", "--grpc-port=0", "--register=false"];
    let gateway = rig.cluster.add_gateway(&flags);
    let namesrv = gateway.address().to_string();
    let program = spawn_java(rig.cluster.directory(), "INTEROP_TOOLS", "Dashboard", &[&namesrv]);
    wait_for_scenarios(Path::new("dashboard"), program, |_| {});
    rig.shutdown();
}

/// One of RocketMQ's benchmark programs, which runs until this is dropped.
struct RocketMqBenchmark {
    name: &'static str,
    child: Child,
}

impl Drop for RocketMqBenchmark {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl RocketMqBenchmark {
    fn start(rig: &InteropCluster, name: &'static str, topic: &str) -> RocketMqBenchmark {
        let class = format!("org.apache.rocketmq.example.benchmark.{name}");
        let namesrv = rig.cluster.namesrv();
        // More threads than CPUs would only delay the responses.
        let arguments = ["-n", namesrv, "-t", topic, "-w", "2", "-ri", "1000"];
        let program = spawn_java(rig.cluster.directory(), "INTEROP_BENCHMARK", &class, &arguments);
        RocketMqBenchmark { name, child: program }
    }

    /// Reads the benchmark's reports, one per second, until one shows throughput. Asserts that none
    /// shows failures.
    fn check_reports(&mut self) {
        let started = Instant::now();
        let output = self.child.stdout.take().unwrap();
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            print_uncaptured(format_args!("[{}] {line}", self.name));
            let metrics: Vec<(&str, &str)> = line
                .split(" | ")
                .filter_map(|part| part.rsplit_once(": "))
                .map(|(name, value)| (name.trim(), value.trim()))
                .collect();
            let metric = |name: &str| {
                let found = metrics.iter().find(|(key, _)| *key == name);
                found.map(|(_, value)| value.parse::<u64>().unwrap())
            };
            for name in FAILURE_COUNTERS {
                assert_eq!(metric(name).unwrap_or(0), 0, "{}: {line}", self.name);
            }
            if THROUGHPUT_METRICS.iter().any(|name| metric(name).is_some_and(|rate| rate > 0)) {
                return;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "{} does nothing", self.name);
        }
        panic!("{} ended without a report", self.name);
    }
}

#[test]
fn the_benchmarks_of_rocketmq_report_no_failures() {
    let rig = InteropCluster::new();
    for topic in ["single", "batches", "transactions"] {
        rig.create_topic(topic, ringmq::MessageType::Unspecified);
    }
    // Run the benchmarks sequentially: they time out after 3 s, which several starting at once may
    // exceed.
    for (producer, topic, is_consumed) in [
        ("Producer", "single", true),
        ("BatchProducer", "batches", false),
        ("TransactionProducer", "transactions", false),
    ] {
        let mut benchmark = RocketMqBenchmark::start(&rig, producer, topic);
        benchmark.check_reports();
        if is_consumed {
            RocketMqBenchmark::start(&rig, "Consumer", topic).check_reports();
        }
    }
    rig.shutdown();
}
