//! `cargo xtask compare`: the same programs run against RingMQ and against a reference (RocketMQ,
//! mosquitto or ActiveMQ Artemis), and what their clients observe is compared
//! (`tests/tests/interop/compare.rs`).

use crate::faults::{find_tool, is_root};
use crate::interop::{self, AMQP_CLIENT, MQTT_CLIENT, NODE_CLIENT, PYTHON_CLIENT, build_dir};
use crate::root;
use anyhow::{Context, ensure};
use std::path::PathBuf;
use std::process::Command;

/// Each client, by its kind and release. Those without a protocol in their name are RocketMQ's.
const CLIENTS: [&str; 18] = [
    "java-5.3.3",
    "java-4.7.1",
    "java-4.9.8",
    "java-5.5.1",
    "grpc-5.2.2",
    "spring-2.3.6",
    "go-2.1.3",
    "python-5.1.2",
    "node-1.0.8",
    "cpp-0.4.4",
    "generated-5.5.1",
    "mqtt-paho3-2.2.0",
    "mqtt-paho5-2.2.0",
    "amqp-jms-2.11.0",
    "amqp-spring-7.1.1",
    "amqp-proton-0.40.0",
    "amqp-go-1.7.0",
    "amqp-rhea-3.0.5",
];
const ROCKETMQ_VERSION: &str = "5.3.3";
/// Older releases, such as that of Debian 12, send retained messages to shared subscriptions.
const MOSQUITTO_VERSION: &str = "2.0.20";
const ARTEMIS_VERSION: &str = "2.58.0";
const PYTHON_LINTER: &str = "ruff==0.17.9";
const NODE_LINTER: [&str; 3] = ["eslint@10.17.0", "@eslint/js@10.0.1", "globals@17.16.0"];

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let (flags, named): (Vec<&str>, Vec<&str>) =
        args.iter().map(String::as_str).partition(|arg| arg.starts_with("--"));
    let is_named = |client: &str, name: &str| client.starts_with(name);
    for name in &named {
        ensure!(
            CLIENTS.iter().any(|client| is_named(client, name)),
            "{name} is none of {}",
            CLIENTS.join(", ")
        );
    }
    let mut clients = CLIENTS.to_vec();
    clients.retain(|client| named.is_empty() || named.iter().any(|name| is_named(client, name)));
    let mut test = interop::test_command();
    test.arg("compare::");
    match flags[..] {
        ["--committed"] => {}
        ["--lint"] => return lint(),
        [] | ["--record"] => {
            test.envs(reference_servers(&clients)?);
            test.envs(flags.first().map(|_| ("COMPARE_RECORD", "1")));
        }
        _ => anyhow::bail!("use at most one of --committed, --record and --lint"),
    }
    let mut built = String::new();
    for client in clients {
        built += &format!("{client}={}\n", build_client(client)?.display());
    }
    test.env("COMPARE_CLIENTS", built);
    if test.get_envs().any(|(name, _)| name == "COMPARE_ROCKETMQ") {
        // Cargo can download nothing in there.
        crate::run(crate::cargo(&["fetch", "--quiet", "--locked"]))?;
        test = with_only_loopback(&test)?;
    }
    crate::run(test)
}

/// The command in a network namespace of its own. RocketMQ's proxy listens on all interfaces, and
/// has no setting for that.
fn with_only_loopback(command: &Command) -> anyhow::Result<Command> {
    let ip = find_tool("ip").context("tools are missing: apt-get install iproute2")?;
    let mut isolated = Command::new("unshare");
    if !is_root() {
        isolated.args(["--map-current-user", "--keep-caps"]);
    }
    // The Java client 4.7.1 sends no traces unless its host has an address outside 127.0.0.0/8.
    let script = r#""$0" link set lo up; "$0" address add 192.0.2.10/32 dev lo; exec "$@""#;
    isolated.args(["--net", "sh", "-ec", script]).arg(ip);
    isolated.arg(command.get_program()).args(command.get_args()).current_dir(root());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => isolated.env(name, value),
            None => isolated.env_remove(name),
        };
    }
    Ok(isolated)
}

/// Finds or builds the reference servers for these clients. Returns the environment variables that
/// pass their paths to the test.
fn reference_servers(clients: &[&str]) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    let count = |protocol| clients.iter().filter(|client| client.starts_with(protocol)).count();
    let mqtt = count("mqtt-");
    let amqp = count("amqp-");
    let server =
        |name, release| build_with_maven(name, release, build_dir(&format!("{name}-{release}")));
    let mut found = Vec::new();
    if mqtt > 0 {
        found.push(("COMPARE_MOSQUITTO", install_mosquitto()?));
    }
    if amqp > 0 {
        found.push(("COMPARE_ARTEMIS", server("artemis", ARTEMIS_VERSION)?));
    }
    if clients.len() > mqtt + amqp {
        found.push(("COMPARE_ROCKETMQ", server("rocketmq", ROCKETMQ_VERSION)?));
    }
    Ok(found)
}

/// Installs mosquitto from conda-forge. Without micromamba, the one on the `PATH` is used.
fn install_mosquitto() -> anyhow::Result<PathBuf> {
    let dir = build_dir(&format!("mosquitto-{MOSQUITTO_VERSION}"));
    let program = dir.join("sbin/mosquitto");
    if program.exists() {
        return Ok(program);
    }
    let Some(micromamba) = find_tool("micromamba") else {
        return find_tool("mosquitto").with_context(|| {
            format!("install micromamba or mosquitto {MOSQUITTO_VERSION}, or use --committed")
        });
    };
    let mut install = Command::new(micromamba);
    install.args(["create", "-y", "-q", "-c", "conda-forge", "-p"]).arg(dir);
    install.arg(format!("mosquitto={MOSQUITTO_VERSION}"));
    crate::run(install)?;
    Ok(program)
}

/// Builds or installs a client. Returns the path that the test needs to start its program.
fn build_client(client: &str) -> anyhow::Result<PathBuf> {
    let (kind, release) = client.rsplit_once('-').unwrap_or((client, ""));
    let dir = build_dir(&format!("compare-{client}"));
    match kind {
        "java" => build_with_maven("remoting", release, dir),
        "go" => interop::build_go_program("compare", "./compare"),
        "python" => interop::install_python("python", &[PYTHON_CLIENT]),
        // A separate environment, because its Python module has the same name as that of the gRPC
        // client.
        "cpp" => interop::install_python("cpp", &[&format!("rocketmq=={release}")]),
        "node" => interop::install_node("node", &[NODE_CLIENT]),
        "mqtt-paho3" | "mqtt-paho5" => interop::install_python("python", &[MQTT_CLIENT]),
        "amqp-proton" => interop::install_python("python", &[AMQP_CLIENT]),
        "amqp-go" => interop::build_go_program("amqp", "./amqp"),
        "amqp-rhea" => interop::install_node("rhea", &[&format!("rhea@{release}")]),
        _ => build_with_maven(kind, release, dir),
    }
}

fn build_with_maven(programs: &str, release: &str, dir: PathBuf) -> anyhow::Result<PathBuf> {
    crate::run(interop::maven_command(&format!("compare/{programs}"), release, &dir))?;
    Ok(dir)
}

/// Runs the linters of the programs. Java is linted as part of its build.
fn lint() -> anyhow::Result<()> {
    let sources = root().join("tests/interop/compare");
    let mut ruff = Command::new(interop::install_python("python", &[PYTHON_LINTER])?);
    ruff.args(["-m", "ruff", "check", "--no-cache"]).arg(&sources);
    ruff.arg(root().join("tests/interop/amqp"));
    crate::run(ruff)?;
    let modules = interop::install_node("eslint", &NODE_LINTER)?;
    let mut eslint = Command::new(modules.join(".bin/eslint"));
    eslint.env("NODE_PATH", &modules).current_dir(&sources);
    crate::run(eslint)?;
    let mut vet = interop::go_command("vet", "tests/interop/go");
    vet.args(["./compare", "./amqp"]);
    crate::run(vet)?;
    let mut vet = interop::go_command("vet", interop::GO_APPLICATION);
    vet.arg(".");
    crate::run(vet)?;
    interop::build_java_application()?;
    lint_load_generators()?;
    ["java-5.3.3", "grpc-5.2.2", "spring-2.3.6", "amqp-jms-2.11.0", "amqp-spring-7.1.1"]
        .into_iter()
        .try_for_each(|client| build_client(client).map(drop))?;
    build_with_maven("artemis", ARTEMIS_VERSION, build_dir(&format!("artemis-{ARTEMIS_VERSION}")))
        .map(drop)
}

/// Lints the programs with which the benchmark drives other brokers.
fn lint_load_generators() -> anyhow::Result<()> {
    let mut vet = interop::go_command("vet", "bench/peers/nats");
    vet.arg(".");
    crate::run(vet)?;
    ["kafka", "rocketmq"].into_iter().try_for_each(|peer| {
        let dir = build_dir(&format!("peers-{peer}"));
        let mut maven = interop::compile_java(&root().join("bench/peers/java"), &dir);
        maven.args(["-P", peer]);
        crate::run(maven)
    })
}
