//! Differential tests against real servers: programs print what their clients observe, and RingMQ
//! with two gateways must give the lines that the reference (RocketMQ, mosquitto or Artemis) gave,
//! apart from `differences.toml`. See `cargo xtask compare`.

mod fields;

use super::reference::{ProtocolEndpoints, ReferenceServer};
use ringmq_test_kit::{Cluster, eventually};
use ringmq_test_support::extent::seeds_or;
use ringmq_test_support::output::report_skipped;
use ringmq_tests::print_uncaptured;
use ringmq_tests::remoting::RemotingTestClient;
use serde::Deserialize;
use serde_json::json;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

const CREATE_TOPIC: i64 = 17;
const ROUTE: i64 = 105;
const PUT_GROUP: i64 = 200;
/// Where the manual lists the differences from these references: page, heading, and maximum number
/// of rows.
const MANUAL_SECTIONS: [(&[ReferenceServer], &str, &str, usize); 2] = [
    (&[ReferenceServer::RocketMq], "rocketmq.md", "## Differences from RocketMQ", 20),
    (
        &[ReferenceServer::Mosquitto, ReferenceServer::Artemis],
        "differences.md",
        "## Intended differences",
        10,
    ),
];
/// The number of client programs that run concurrently. They are idle most of the time.
const PARALLEL_CLIENTS: usize = 2;
/// The client kind whose program generates its scenarios from seeds.
const GENERATED_CLIENT_KIND: &str = "generated";

/// The topics of the scenarios, without their prefix. A topic that is named after a message type
/// has that type.
const JAVA_TOPICS: &str = "fields batch refusals refusals-read-only counts trace trace-data normal transaction \
                       request receipt offsets rewind lookup filters large give-up orderly share reset \
                       attempts more-attempts";
const GRPC_TOPICS: &str = "fields counts idle receipts fifo delay transaction filters attempts";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DifferencesFile {
    difference: Vec<IntendedDifference>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct IntendedDifference {
    /// The first cell of this difference's row in the manual, which gives the reason.
    subject: String,
    #[serde(default)]
    reference: ReferenceServer,
    /// The reference's lines, each with RingMQ's. The scenario `*` stands for any.
    lines: Vec<[String; 2]>,
}

/// A test program, built with one release of a client library.
struct ClientProgram {
    /// Such as `java-5.3.3`.
    name: String,
    /// The directory of Java classes or Node's modules, the interpreter, or the program.
    artifact: PathBuf,
}

fn sources_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/compare")
}

fn load_differences() -> Vec<IntendedDifference> {
    let text = std::fs::read_to_string(sources_dir().join("differences.toml")).unwrap();
    toml::from_str::<DifferencesFile>(&text).unwrap().difference
}

/// The seeds of the generated scenarios.
fn seeds() -> Range<u32> {
    let seeds = seeds_or(0..300);
    assert!(seeds.windows(2).all(|pair| pair[0] + 1 == pair[1]), "the seeds must be one range");
    u32::try_from(seeds[0]).unwrap()..u32::try_from(seeds[seeds.len() - 1] + 1).unwrap()
}

/// Replaces a leading `*` in `listed`, a line of `differences.toml`, with the scenario of `line`.
fn expand_scenario_wildcard(line: &str, listed: &str) -> String {
    listed
        .strip_prefix('*')
        .map_or(listed.to_owned(), |fact| format!("{}{fact}", scenario_name(line)))
}

impl ClientProgram {
    /// The client programs for `reference` that `cargo xtask` has built.
    fn for_reference(reference: ReferenceServer) -> Vec<ClientProgram> {
        let built = std::env::var("COMPARE_CLIENTS").expect("run this by cargo xtask compare");
        let client = |(name, built): (&str, &str)| ClientProgram {
            name: name.into(),
            artifact: built.into(),
        };
        let all = built.lines().map(|line| client(line.split_once('=').unwrap()));
        all.filter(|client| client.reference() == reference).collect()
    }

    fn kind(&self) -> &str {
        self.name.rsplit_once('-').unwrap().0
    }

    fn reference(&self) -> ReferenceServer {
        match self.name.split('-').next() {
            Some("mqtt") => ReferenceServer::Mosquitto,
            Some("amqp") => ReferenceServer::Artemis,
            _ => ReferenceServer::RocketMq,
        }
    }

    fn is_grpc(&self) -> bool {
        ["grpc", "python", "node"].contains(&self.kind())
    }

    /// The prefix of this client's topic and group names.
    fn topic_and_group_prefix(&self) -> String {
        self.name.replace('.', "_")
    }

    /// The committed file with the lines that this client observed at its reference server.
    fn baseline_path(&self) -> PathBuf {
        sources_dir().join(format!("observed/{}.txt", self.name))
    }

    /// Creates this client's topics and groups, as `mqadmin` does.
    fn create_topics_and_groups(&self, addresses: &ProtocolEndpoints) {
        let mut namesrv =
            RemotingTestClient::connect(addresses.remoting[0].parse::<SocketAddr>().unwrap());
        let mut broker = namesrv.connect_to_broker("default");
        let scenarios = match self.kind() {
            "java" => JAVA_TOPICS,
            "go" => "batch attempts orderly",
            GENERATED_CLIENT_KIND => "",
            "cpp" => "batch",
            "spring" => "normal request",
            _ => GRPC_TOPICS,
        };
        let named = |scenario| format!("{}-{scenario}", self.topic_and_group_prefix());
        for scenario in scenarios.split_whitespace() {
            let name = named(scenario);
            let is_typed = ["fifo", "delay", "transaction"].contains(&scenario);
            let kind = if is_typed { scenario.to_uppercase() } else { "NORMAL".to_owned() };
            let has_type = self.is_grpc() || scenario == "normal";
            let attributes = if has_type { format!("+message.type={kind}") } else { String::new() };
            let fields = [
                ("topic", &*name),
                ("defaultTopic", "TBW102"),
                ("readQueueNums", "4"),
                ("writeQueueNums", "4"),
                ("perm", if scenario.ends_with("read-only") { "4" } else { "6" }),
                ("topicFilterType", "SINGLE_TAG"),
                ("order", "false"),
                ("attributes", &attributes),
            ];
            let created = broker.call(CREATE_TOPIC, &fields, b"");
            assert_eq!(created.code, 0, "{created:?}");
            if self.is_grpc() {
                let backoff =
                    json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": { "next": [1000] } });
                let group = json!({
                    "groupName": name, "consumeMessageOrderly": scenario == "fifo", "retryMaxTimes": 2,
                    "groupRetryPolicy": backoff,
                });
                assert_eq!(broker.call(PUT_GROUP, &[], group.to_string().as_bytes()).code, 0);
            }
        }
        for topic in scenarios.split_whitespace().map(named) {
            eventually(&topic, || namesrv.call(ROUTE, &[("topic", &topic)], b"").code == 0);
        }
    }

    fn command(&self, home: &Path) -> Command {
        let script = |program: &Path, script: &str| {
            let mut command = Command::new(program);
            command.arg(sources_dir().join(script));
            command
        };
        let mut command = match self.kind() {
            "go" | "amqp-go" => Command::new(&self.artifact),
            "python" => script(&self.artifact, "grpc_client.py"),
            "cpp" => script(&self.artifact, "cpp_client.py"),
            "node" => script(Path::new("node"), "grpc_client.js"),
            "mqtt-paho3" | "mqtt-paho5" => {
                let mut paho = script(&self.artifact, "mqtt_client.py");
                paho.arg(if self.kind() == "mqtt-paho3" { "3.1.1" } else { "5" });
                paho
            }
            "amqp-proton" => script(&self.artifact, "amqp_client.py"),
            "amqp-rhea" => script(Path::new("node"), "amqp_client.js"),
            _ => {
                let mut java = super::reference::java_command(&self.artifact, home);
                java.args(["-Drocketmq.client.rebalance.waitInterval=2000", "Compare"]);
                java
            }
        };
        // Clients write logs into the home directory.
        command.env("HOME", home).env("NODE_PATH", &self.artifact).current_dir(home);
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    /// Runs the program. Returns its observation lines, stably sorted by scenario.
    fn run_and_collect_observations(&self, addresses: &ProtocolEndpoints) -> Vec<String> {
        // Clients of MQTT and AMQP create what they use.
        if self.reference() == ReferenceServer::RocketMq {
            self.create_topics_and_groups(addresses);
        }
        let home = tempfile::tempdir().unwrap();
        let started = std::time::Instant::now();
        let mut command = self.command(home.path());
        command.arg(self.topic_and_group_prefix());
        match self.reference() {
            ReferenceServer::RocketMq if self.kind() == GENERATED_CLIENT_KIND => {
                command.args(&addresses.remoting).args(&addresses.grpc);
                command.args([seeds().start, seeds().end].map(|seed| seed.to_string()))
            }
            ReferenceServer::RocketMq if self.is_grpc() => command.args(&addresses.grpc),
            ReferenceServer::RocketMq => command.args(&addresses.remoting),
            ReferenceServer::Mosquitto => command.args(&addresses.mqtt).args(&addresses.websocket),
            ReferenceServer::Artemis => command.args(&addresses.amqp),
        };
        let output = command.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "{}: {output:?}", self.name);
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut lines: Vec<String> =
            printed.lines().filter_map(|line| line.strip_prefix("= ")).map(str::to_owned).collect();
        assert!(!lines.is_empty(), "{} has observed nothing", self.name);
        lines.sort_by(|a, b| scenario_name(a).cmp(scenario_name(b)));
        print_uncaptured(format_args!(
            "[{}] {} facts in {:.0?}",
            self.name,
            lines.len(),
            started.elapsed()
        ));
        lines
    }

    /// Returns the missing and the unexpected lines, marked as in a diff.
    fn diff_from_baseline(
        &self,
        observed: &[String],
        differences: &[IntendedDifference],
    ) -> Vec<String> {
        let reference = std::fs::read_to_string(self.baseline_path()).unwrap();
        let applies = |difference: &&IntendedDifference| difference.reference == self.reference();
        let intended = || differences.iter().filter(applies).flat_map(|it| &it.lines);
        let ringmq_line = |line: &str| {
            let listed = intended()
                .find(|[reference_line, _]| expand_scenario_wildcard(line, reference_line) == line);
            listed.map_or(line.to_owned(), |[_, ringmq_line]| {
                expand_scenario_wildcard(line, ringmq_line)
            })
        };
        let has_run = |line: &&str| {
            self.kind() != GENERATED_CLIENT_KIND
                || seeds().contains(&scenario_name(line).parse::<u32>().unwrap())
        };
        let expected: Vec<String> = reference.lines().filter(has_run).map(ringmq_line).collect();
        let missing = expected.iter().filter(|line| !observed.contains(line));
        let surplus = observed.iter().filter(|line| !expected.contains(line));
        let missing = missing.map(|line| format!("{} - {line}", self.name));
        missing.chain(surplus.map(|line| format!("{} + {line}", self.name))).collect()
    }
}

fn scenario_name(line: &str) -> &str {
    line.split(':').next().unwrap_or_default()
}

/// Runs `work` for each client in parallel, and returns all resulting lines.
fn for_each_client(
    clients: &[ClientProgram],
    work: impl Fn(&ClientProgram) -> Vec<String> + Sync,
) -> Vec<String> {
    let waiting = Mutex::new(clients.iter());
    let next = || waiting.lock().unwrap().next();
    let all = || std::iter::from_fn(next).flat_map(&work).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads = [(); PARALLEL_CLIENTS].map(|()| scope.spawn(all));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Runs the clients against a reference server, unless `--committed` was given. Returns how its
/// lines differ from the committed ones, or replaces those.
fn diff_or_record_baselines(reference: ReferenceServer, clients: &[ClientProgram]) -> Vec<String> {
    let Some(server) = reference.start() else { return Vec::new() };
    for_each_client(clients, |client| {
        let observed = client.run_and_collect_observations(&server.addresses);
        if std::env::var_os("COMPARE_RECORD").is_some() {
            std::fs::write(client.baseline_path(), observed.join("\n") + "\n").unwrap();
        }
        client.diff_from_baseline(&observed, &[])
    })
}

/// Compares what the selected clients of a reference observe.
fn compare_with(reference: ReferenceServer) {
    let clients = ClientProgram::for_reference(reference);
    if clients.is_empty() {
        return report_skipped(format_args!("no client of {reference:?} is selected"));
    }
    let _serial = ringmq_tests::serialize_tests();
    let mut changed = diff_or_record_baselines(reference, &clients);
    if !changed.is_empty() {
        // RocketMQ loses a reply now and then. Its lines must be reproducible; RingMQ gets no second try.
        print_uncaptured(format_args!(
            "{reference:?} is asked again because of:\n{}",
            changed.join("\n")
        ));
        let mut again = ClientProgram::for_reference(reference);
        again.retain(|client| changed.iter().any(|line| line.starts_with(&client.name)));
        changed = diff_or_record_baselines(reference, &again);
    }
    assert!(
        changed.is_empty(),
        "{reference:?} gives other lines than the committed ones:\n{}",
        changed.join("\n")
    );
    let site = Cluster::builder()
        .localhost()
        .broker("broker-a")
        .broker_flags(&["--transaction-timeout=2s", "--transaction-check-interval=2s"])
        .broker_flags(&["--auto-create-topics=true"])
        .gateway()
        .gateway()
        // Use long send timeouts, because the machine may be busy.
        .gateway_flags(&["--send-timeout=25 s"])
        .start();
    let both = |port| [0, 1].map(|at| site.gateways()[at].ready_line_value(port));
    let addresses = ProtocolEndpoints {
        remoting: both("listen"),
        grpc: both("grpc"),
        mqtt: both("mqtt"),
        websocket: Some(site.gateway().ready_line_value("mqtt")),
        amqp: both("amqp"),
    };
    let differences = load_differences();
    let unexpected = for_each_client(&clients, |client| {
        client.diff_from_baseline(&client.run_and_collect_observations(&addresses), &differences)
    });
    assert!(unexpected.is_empty(), "- expected, + observed:\n{}", unexpected.join("\n"));
    site.shut_down();
}

#[test]
fn clients_observe_what_they_observe_with_rocketmq() {
    compare_with(ReferenceServer::RocketMq);
}

#[test]
fn clients_observe_what_they_observe_with_mosquitto() {
    compare_with(ReferenceServer::Mosquitto);
}

#[test]
fn clients_observe_what_they_observe_with_artemis() {
    compare_with(ReferenceServer::Artemis);
}

#[test]
fn each_difference_is_used_and_has_its_reason_in_the_manual() {
    let files = std::fs::read_dir(sources_dir().join("observed")).unwrap();
    let observed: String =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    for (references, page, heading, rows_max) in MANUAL_SECTIONS {
        let manual = sources_dir().join("../../../docs/clients").join(page);
        let manual = std::fs::read_to_string(manual).unwrap();
        let (_, section) = manual.split_once(&format!("\n{heading}")).unwrap();
        let section = section.split("\n## ").next().unwrap();
        let rows: Vec<&str> = section.lines().filter(|line| line.starts_with("| ")).collect();
        assert!(rows.len() <= 1 + rows_max, "{page} has {} rows", rows.len());
        let listed = load_differences().into_iter().filter(|it| references.contains(&it.reference));
        for IntendedDifference { subject, reference, lines } in listed {
            assert!(
                rows.iter().any(|row| row.starts_with(&format!("| {subject} |"))),
                "{subject} is not in {page}"
            );
            for [reference_line, _] in lines {
                assert!(
                    observed
                        .lines()
                        .any(|line| line == expand_scenario_wildcard(line, &reference_line)),
                    "{reference:?} never gave {reference_line:?}"
                );
            }
        }
    }
}
