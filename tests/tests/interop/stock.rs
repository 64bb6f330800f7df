//! Programs of RocketMQ, as they are, and those that no registry has, with the classes that they are
//! built on.

use super::{Rig, finish};
use ringmq_tests::elections::free_address;
use ringmq_tests::say;
use ringmq_tests::server::{PATIENCE, Process};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Figures in the reports of benchmarks that must be 0.
const FAILURES: [&str; 6] = [
    "Send Failed",
    "Response Failed",
    "Send Message Failed",
    "UnexpectedCheck",
    "DuplicatedCheck",
    "Consume Fail",
];
/// Figures that say how much was done.
const RATES: [&str; 2] = ["Send TPS", "Consume TPS"];

/// Starts a class from the folder that `cargo xtask interop` built for it.
fn java(folder: &Path, variable: &str, class: &str, arguments: &[&str]) -> Child {
    let programs = std::env::var_os(variable).expect("run this by cargo xtask interop");
    let programs = PathBuf::from(programs);
    let classes =
        format!("{}:{}", programs.join("classes").display(), programs.join("lib/*").display());
    let mut java = Command::new("java");
    java.arg(format!("-Duser.home={}", folder.display())).current_dir(folder);
    java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, class]).args(arguments);
    java.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn the_exporter_collects_everything_with_its_own_classes() {
    let rig = Rig::new();
    let names = rig.site.namesrv();
    let program = java(rig.site.folder(), "INTEROP_EXPORTER", "Exporter", &[&names]);
    finish(Path::new("exporter"), program, |_| {});
    rig.end();
}

#[test]
fn the_dashboard_shows_and_changes_everything_with_its_own_classes() {
    let rig = Rig::new();
    // Nobody else listens at this address, so the port two below that of the broker is free.
    let ip = free_address(93).ip();
    let arguments = [
        format!("--listen={ip}:0"),
        "--broker-port=10921".to_owned(),
        "--grpc-port=0".to_owned(),
        "--register=false".to_owned(),
        format!("--namesrv={}", rig.site.namesrv()),
    ];
    let gateway = Process::start("gateway", "ringmq-gateway", &arguments);
    let names = gateway.address().to_string();
    let program = java(rig.site.folder(), "INTEROP_TOOLS", "Dashboard", &[&names]);
    finish(Path::new("dashboard"), program, |_| {});
    assert_eq!(gateway.terminate(), Some(0));
    rig.end();
}

/// A benchmark that runs until it is told to stop.
struct Benchmark {
    name: &'static str,
    program: Child,
}

impl Drop for Benchmark {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

impl Benchmark {
    fn start(rig: &Rig, name: &'static str, topic: &str) -> Benchmark {
        let class = format!("org.apache.rocketmq.example.benchmark.{name}");
        let names = rig.site.namesrv();
        // More threads than CPUs would only make the answers late.
        let arguments = ["-n", &names, "-t", topic, "-w", "2", "-ri", "1000"];
        let program = java(rig.site.folder(), "INTEROP_BENCHMARK", &class, &arguments);
        Benchmark { name, program }
    }

    /// Reads its reports until one says that messages passed. There is one each second.
    fn check(&mut self) {
        let (begun, output) = (Instant::now(), self.program.stdout.take().unwrap());
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            say(format_args!("[{}] {line}", self.name));
            let figures: Vec<(&str, &str)> = line
                .split(" | ")
                .filter_map(|part| part.rsplit_once(": "))
                .map(|(name, value)| (name.trim(), value.trim()))
                .collect();
            let of = |name: &str| {
                let found = figures.iter().find(|(known, _)| *known == name);
                found.map(|(_, value)| value.parse::<u64>().unwrap())
            };
            for name in FAILURES {
                assert_eq!(of(name).unwrap_or(0), 0, "{}: {line}", self.name);
            }
            if RATES.iter().any(|name| of(name).is_some_and(|rate| rate > 0)) {
                return;
            }
            assert!(begun.elapsed() < PATIENCE, "{} does nothing", self.name);
        }
        panic!("{} ended without a report", self.name);
    }
}

#[test]
fn the_benchmarks_of_rocketmq_report_no_failures() {
    let rig = Rig::new();
    for topic in ["single", "batches", "transactions"] {
        rig.topic(topic, ringmq::MessageType::Unspecified);
    }
    // One after the other: they give up after 3 s, which several starting at once may need.
    for (producer, topic, is_read) in [
        ("Producer", "single", true),
        ("BatchProducer", "batches", false),
        ("TransactionProducer", "transactions", false),
    ] {
        let mut sending = Benchmark::start(&rig, producer, topic);
        sending.check();
        if is_read {
            Benchmark::start(&rig, "Consumer", topic).check();
        }
    }
    rig.end();
}
