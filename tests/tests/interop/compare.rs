//! The real server decides: programs print what their clients observe, and RingMQ with two gateways
//! must give the lines that the reference (RocketMQ, mosquitto or Artemis) gave, apart from
//! `differences.toml`. See `cargo xtask compare`.

mod fields;

use super::reference::{Addresses, Reference};
use ringmq_tests::remoting::Remoting;
use ringmq_tests::say;
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use serde::Deserialize;
use serde_json::json;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

const CREATE_TOPIC: i64 = 17;
const ROUTE: i64 = 105;
const PUT_GROUP: i64 = 200;
/// Where the manual has the differences from these references: page, heading, and most rows.
const MANUAL: [(&[Reference], &str, &str, usize); 2] = [
    (&[Reference::RocketMq], "rocketmq.md", "## Differences from RocketMQ", 20),
    (&[Reference::Mosquitto, Reference::Artemis], "differences.md", "## Intended differences", 10),
];
/// Programs that run at the same time. They wait most of the time.
const AT_A_TIME: usize = 2;
/// The kind of the program that draws its scenarios from seeds.
const GENERATED: &str = "generated";

/// The topics of the scenarios, without their prefix. One that is named after a type has it.
const OF_JAVA: &str = "fields batch refusals refusals-read-only counts trace trace-data normal transaction \
                       request receipt offsets rewind lookup filters large give-up orderly share reset \
                       attempts more-attempts";
const OF_GRPC: &str = "fields counts idle receipts fifo delay transaction filters attempts";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Differences {
    difference: Vec<Difference>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    /// Its row in the manual, which has the reason.
    subject: String,
    #[serde(default)]
    reference: Reference,
    /// The reference's lines, each with RingMQ's. The scenario `*` stands for any.
    lines: Vec<[String; 2]>,
}

/// A program, and the release of its client.
struct Client {
    /// Such as `java-5.3.3`.
    name: String,
    /// The folder of Java classes or Node's modules, the interpreter, or the program.
    built: PathBuf,
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/compare")
}

fn differences() -> Vec<Difference> {
    let text = std::fs::read_to_string(sources().join("differences.toml")).unwrap();
    toml::from_str::<Differences>(&text).unwrap().difference
}

/// The seeds of the generated scenarios.
fn seeds() -> Range<u32> {
    let Ok(range) = std::env::var("COMPARE_SEEDS") else { return 0..300 };
    let (first, end) = range.split_once("..").expect("COMPARE_SEEDS is a range, such as 17..18");
    first.parse().unwrap()..end.parse().unwrap()
}

/// A line of `differences.toml`, in the scenario of `line` if it is for any.
fn in_scenario_of(line: &str, listed: &str) -> String {
    listed.strip_prefix('*').map_or(listed.to_owned(), |fact| format!("{}{fact}", scenario(line)))
}

impl Client {
    /// Those of a reference that `cargo xtask` has built.
    fn all_of(reference: Reference) -> Vec<Client> {
        let built = std::env::var("COMPARE_CLIENTS").expect("run this by cargo xtask compare");
        let client =
            |(name, built): (&str, &str)| Client { name: name.into(), built: built.into() };
        let all = built.lines().map(|line| client(line.split_once('=').unwrap()));
        all.filter(|client| client.reference() == reference).collect()
    }

    fn kind(&self) -> &str {
        self.name.rsplit_once('-').unwrap().0
    }

    fn reference(&self) -> Reference {
        match self.name.split('-').next() {
            Some("mqtt") => Reference::Mosquitto,
            Some("amqp") => Reference::Artemis,
            _ => Reference::RocketMq,
        }
    }

    fn is_grpc(&self) -> bool {
        ["grpc", "python", "node"].contains(&self.kind())
    }

    /// Begins the names of its topics and groups.
    fn prefix(&self) -> String {
        self.name.replace('.', "_")
    }

    /// The file with the lines of its reference.
    fn committed(&self) -> PathBuf {
        sources().join(format!("observed/{}.txt", self.name))
    }

    /// Creates its topics and groups, as `mqadmin` does.
    fn prepare(&self, addresses: &Addresses) {
        let mut names = Remoting::connect(addresses.remoting[0].parse::<SocketAddr>().unwrap());
        let mut broker = names.of_topic("default");
        let scenarios = match self.kind() {
            "java" => OF_JAVA,
            "go" => "batch attempts orderly",
            GENERATED => "",
            "cpp" => "batch",
            "spring" => "normal request",
            _ => OF_GRPC,
        };
        let named = |scenario| format!("{}-{scenario}", self.prefix());
        for scenario in scenarios.split_whitespace() {
            let (name, is_typed) =
                (named(scenario), ["fifo", "delay", "transaction"].contains(&scenario));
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
                let pauses =
                    json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": { "next": [1000] } });
                let group = json!({
                    "groupName": name, "consumeMessageOrderly": scenario == "fifo", "retryMaxTimes": 2,
                    "groupRetryPolicy": pauses,
                });
                assert_eq!(broker.call(PUT_GROUP, &[], group.to_string().as_bytes()).code, 0);
            }
        }
        for topic in scenarios.split_whitespace().map(named) {
            eventually(&topic, || names.call(ROUTE, &[("topic", &topic)], b"").code == 0);
        }
    }

    fn command(&self, home: &Path) -> Command {
        let script = |program: &Path, script: &str| {
            let mut command = Command::new(program);
            command.arg(sources().join(script));
            command
        };
        let mut command = match self.kind() {
            "go" | "amqp-go" => Command::new(&self.built),
            "python" => script(&self.built, "grpc_client.py"),
            "cpp" => script(&self.built, "cpp_client.py"),
            "node" => script(Path::new("node"), "grpc_client.js"),
            "mqtt-paho3" | "mqtt-paho5" => {
                let mut paho = script(&self.built, "mqtt_client.py");
                paho.arg(if self.kind() == "mqtt-paho3" { "3.1.1" } else { "5" });
                paho
            }
            "amqp-proton" => script(&self.built, "amqp_client.py"),
            "amqp-rhea" => script(Path::new("node"), "amqp_client.js"),
            _ => {
                let mut java = super::reference::java(&self.built, home);
                java.args(["-Drocketmq.client.rebalance.waitInterval=2000", "Compare"]);
                java
            }
        };
        // Clients write logs into the home directory.
        command.env("HOME", home).env("NODE_PATH", &self.built).current_dir(home);
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    /// Runs its program. Returns the lines, by scenario and then in their order.
    fn observe(&self, addresses: &Addresses) -> Vec<String> {
        // Clients of MQTT and AMQP create what they use.
        if self.reference() == Reference::RocketMq {
            self.prepare(addresses);
        }
        let (home, begun) = (tempfile::tempdir().unwrap(), std::time::Instant::now());
        let mut command = self.command(home.path());
        command.arg(self.prefix());
        match self.reference() {
            Reference::RocketMq if self.kind() == GENERATED => {
                command.args(&addresses.remoting).args(&addresses.grpc);
                command.args([seeds().start, seeds().end].map(|seed| seed.to_string()))
            }
            Reference::RocketMq if self.is_grpc() => command.args(&addresses.grpc),
            Reference::RocketMq => command.args(&addresses.remoting),
            Reference::Mosquitto => command.args(&addresses.mqtt).args(&addresses.websocket),
            Reference::Artemis => command.args(&addresses.amqp),
        };
        let output = command.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "{}: {output:?}", self.name);
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut lines: Vec<String> =
            printed.lines().filter_map(|line| line.strip_prefix("= ")).map(str::to_owned).collect();
        assert!(!lines.is_empty(), "{} has observed nothing", self.name);
        lines.sort_by(|a, b| scenario(a).cmp(scenario(b)));
        say(format_args!("[{}] {} facts in {:.0?}", self.name, lines.len(), begun.elapsed()));
        lines
    }

    /// The lines that are not as expected, as in a diff.
    fn compare(&self, observed: &[String], differences: &[Difference]) -> Vec<String> {
        let reference = std::fs::read_to_string(self.committed()).unwrap();
        let applies = |difference: &&Difference| difference.reference == self.reference();
        let intended = || differences.iter().filter(applies).flat_map(|it| &it.lines);
        let own = |line: &str| {
            let listed = intended().find(|[its, _]| in_scenario_of(line, its) == line);
            listed.map_or(line.to_owned(), |[_, own]| in_scenario_of(line, own))
        };
        let has_run = |line: &&str| {
            self.kind() != GENERATED || seeds().contains(&scenario(line).parse::<u32>().unwrap())
        };
        let expected: Vec<String> = reference.lines().filter(has_run).map(own).collect();
        let missing = expected.iter().filter(|line| !observed.contains(line));
        let surplus = observed.iter().filter(|line| !expected.contains(line));
        let missing = missing.map(|line| format!("{} - {line}", self.name));
        missing.chain(surplus.map(|line| format!("{} + {line}", self.name))).collect()
    }
}

fn scenario(line: &str) -> &str {
    line.split(':').next().unwrap_or_default()
}

/// Does something with each client, and returns the lines of all.
fn with_each(clients: &[Client], work: impl Fn(&Client) -> Vec<String> + Sync) -> Vec<String> {
    let waiting = Mutex::new(clients.iter());
    let next = || waiting.lock().unwrap().next();
    let all = || std::iter::from_fn(next).flat_map(&work).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads = [(); AT_A_TIME].map(|()| scope.spawn(all));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

/// Runs a reference, unless `--committed` was given. Returns how its lines differ from the committed
/// ones, or replaces those.
fn ask(reference: Reference, clients: &[Client]) -> Vec<String> {
    let Some(server) = reference.start() else { return Vec::new() };
    with_each(clients, |client| {
        let observed = client.observe(&server.addresses);
        if std::env::var_os("COMPARE_RECORD").is_some() {
            std::fs::write(client.committed(), observed.join("\n") + "\n").unwrap();
        }
        client.compare(&observed, &[])
    })
}

/// Compares what the selected clients of a reference observe.
fn compare_with(reference: Reference) {
    /// Each comparison takes all of a small machine.
    static ALONE: Mutex<()> = Mutex::new(());
    let clients = Client::all_of(reference);
    if clients.is_empty() {
        return say(format_args!("no client of {reference:?} is selected"));
    }
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let mut changed = ask(reference, &clients);
    if !changed.is_empty() {
        // RocketMQ loses a reply now and then. Its lines must be reproducible; RingMQ gets no second try.
        say(format_args!("{reference:?} is asked again because of:\n{}", changed.join("\n")));
        let mut again = Client::all_of(reference);
        again.retain(|client| changed.iter().any(|line| line.starts_with(&client.name)));
        changed = ask(reference, &again);
    }
    assert!(
        changed.is_empty(),
        "{reference:?} gives other lines than the committed ones:\n{}",
        changed.join("\n")
    );
    let folder = tempfile::tempdir().unwrap();
    let checks = ["--transaction-timeout=2s", "--transaction-check-interval=2s"];
    let site = Site::of(
        folder.path(),
        &["broker-a"],
        &[&checks[..], &["--auto-create-topics=true"]].concat(),
    );
    site.run(async |_| {});
    // The machine may be busy.
    let site = site.with_gateway(&["--send-timeout=25 s"]).with_gateway(&["--send-timeout=25 s"]);
    let both = |port| [0, 1].map(|at| site.gateways[at].value(port).to_owned());
    let addresses = Addresses {
        remoting: [0, 1].map(|at| site.gateways[at].address().to_string()),
        grpc: both("grpc"),
        mqtt: both("mqtt"),
        websocket: Some(site.gateway().value("mqtt").to_owned()),
        amqp: both("amqp"),
    };
    let differences = differences();
    let unexpected =
        with_each(&clients, |client| client.compare(&client.observe(&addresses), &differences));
    assert!(unexpected.is_empty(), "- expected, + observed:\n{}", unexpected.join("\n"));
    site.end();
}

#[test]
fn clients_observe_what_they_observe_with_rocketmq() {
    compare_with(Reference::RocketMq);
}

#[test]
fn clients_observe_what_they_observe_with_mosquitto() {
    compare_with(Reference::Mosquitto);
}

#[test]
fn clients_observe_what_they_observe_with_artemis() {
    compare_with(Reference::Artemis);
}

#[test]
fn each_difference_is_used_and_has_its_reason_in_the_manual() {
    let files = std::fs::read_dir(sources().join("observed")).unwrap();
    let observed: String =
        files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    for (references, page, heading, rows_max) in MANUAL {
        let manual = sources().join("../../../docs/clients").join(page);
        let manual = std::fs::read_to_string(manual).unwrap();
        let (_, section) = manual.split_once(&format!("\n{heading}")).unwrap();
        let section = section.split("\n## ").next().unwrap();
        let rows: Vec<&str> = section.lines().filter(|line| line.starts_with("| ")).collect();
        assert!(rows.len() <= 1 + rows_max, "{page} has {} rows", rows.len());
        let listed = differences().into_iter().filter(|it| references.contains(&it.reference));
        for Difference { subject, reference, lines } in listed {
            assert!(
                rows.iter().any(|row| row.starts_with(&format!("| {subject} |"))),
                "{subject} is not in {page}"
            );
            for [its, _] in lines {
                assert!(
                    observed.lines().any(|line| line == in_scenario_of(line, &its)),
                    "{reference:?} never gave {its:?}"
                );
            }
        }
    }
}
