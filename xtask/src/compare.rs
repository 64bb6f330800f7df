//! `cargo xtask compare`: the same programs run against RingMQ and against a reference (RocketMQ,
//! mosquitto or ActiveMQ Artemis), and what their clients observe is compared
//! (`tests/tests/interop/compare.rs`).

use crate::faults::find_tool;
use crate::interop::{self, AMQP_CLIENT, MQTT_CLIENT, NODE_CLIENT, PYTHON_CLIENT, results};
use crate::root;
use anyhow::{Context, ensure};
use std::path::PathBuf;
use std::process::Command;

/// Each client, by its kind and release. Those without a protocol in their name are RocketMQ's.
const CLIENTS: [&str; 18] = [
    "java-5.3.3",
    "java-4.7.1",
    "java-4.9.8",
    "java-5.5.0",
    "grpc-5.2.2",
    "spring-2.3.3",
    "go-2.1.3",
    "python-5.1.2",
    "node-1.0.8",
    "cpp-0.4.4",
    "generated-5.5.0",
    "mqtt-paho3-2.2.0",
    "mqtt-paho5-2.2.0",
    "amqp-jms-2.10.0",
    "amqp-spring-7.0.11",
    "amqp-proton-0.40.0",
    "amqp-go-1.5.1",
    "amqp-rhea-3.0.5",
];
const ROCKETMQ: &str = "5.3.3";
/// Older releases, such as that of Debian 12, send retained messages to shared subscriptions.
const MOSQUITTO: &str = "2.0.20";
const ARTEMIS: &str = "2.55.0";
const PYTHON_LINTER: &str = "ruff==0.14.0";
const NODE_LINTER: [&str; 3] = ["eslint@9.37.0", "@eslint/js@9.37.0", "globals@16.4.0"];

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
    let mut test = interop::test();
    test.arg("compare::");
    match flags[..] {
        ["--committed"] => {}
        ["--lint"] => return lint(),
        [] | ["--record"] => {
            test.envs(references(&clients)?);
            test.envs(flags.first().map(|_| ("COMPARE_RECORD", "1")));
        }
        _ => anyhow::bail!("use at most one of --committed, --record and --lint"),
    }
    let mut built = String::new();
    for client in clients {
        built += &format!("{client}={}\n", build(client)?.display());
    }
    test.env("COMPARE_CLIENTS", built);
    crate::run(test)
}

/// Finds or builds the references of these clients. Returns the variables that tell the test of them.
fn references(clients: &[&str]) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    let count = |protocol| clients.iter().filter(|client| client.starts_with(protocol)).count();
    let (mqtt, amqp) = (count("mqtt-"), count("amqp-"));
    let server = |name, release| maven(name, release, results(&format!("{name}-{release}")));
    let mut found = Vec::new();
    if mqtt > 0 {
        found.push(("COMPARE_MOSQUITTO", mosquitto()?));
    }
    if amqp > 0 {
        found.push(("COMPARE_ARTEMIS", server("artemis", ARTEMIS)?));
    }
    if clients.len() > mqtt + amqp {
        found.push(("COMPARE_ROCKETMQ", server("rocketmq", ROCKETMQ)?));
    }
    Ok(found)
}

/// Installs mosquitto from conda-forge. Without micromamba, the one on the path must do.
fn mosquitto() -> anyhow::Result<PathBuf> {
    let folder = results(&format!("mosquitto-{MOSQUITTO}"));
    let program = folder.join("sbin/mosquitto");
    if program.exists() {
        return Ok(program);
    }
    let Some(micromamba) = find_tool("micromamba") else {
        return find_tool("mosquitto").with_context(|| {
            format!("install micromamba or mosquitto {MOSQUITTO}, or use --committed")
        });
    };
    let mut install = Command::new(micromamba);
    install.args(["create", "-y", "-q", "-c", "conda-forge", "-p"]).arg(folder);
    install.arg(format!("mosquitto={MOSQUITTO}"));
    crate::run(install)?;
    Ok(program)
}

/// Returns what the test needs to start the program of a client.
fn build(client: &str) -> anyhow::Result<PathBuf> {
    let (kind, release) = client.rsplit_once('-').unwrap_or((client, ""));
    let folder = results(&format!("compare-{client}"));
    match kind {
        "java" => maven("remoting", release, folder),
        "go" => interop::build_go_program("compare", "./compare"),
        "python" => interop::install_python("python", &[PYTHON_CLIENT]),
        // Its module has the name of the other client's.
        "cpp" => interop::install_python("cpp", &[&format!("rocketmq=={release}")]),
        "node" => interop::install_node("node", &[NODE_CLIENT]),
        "mqtt-paho3" | "mqtt-paho5" => interop::install_python("python", &[MQTT_CLIENT]),
        "amqp-proton" => interop::install_python("python", &[AMQP_CLIENT]),
        "amqp-go" => interop::build_go_program("amqp", "./amqp"),
        "amqp-rhea" => interop::install_node("rhea", &[&format!("rhea@{release}")]),
        _ => maven(kind, release, folder),
    }
}

fn maven(programs: &str, release: &str, folder: PathBuf) -> anyhow::Result<PathBuf> {
    crate::run(interop::maven(&format!("compare/{programs}"), release, &folder))?;
    Ok(folder)
}

/// Runs the linters of the programs. That of Java is part of its build.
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
    let mut vet = interop::go("vet", "tests/interop/go");
    vet.args(["./compare", "./amqp"]);
    crate::run(vet)?;
    lint_load_generators()?;
    ["java-5.3.3", "grpc-5.2.2", "spring-2.3.3", "amqp-jms-2.10.0", "amqp-spring-7.0.11"]
        .into_iter()
        .try_for_each(|client| build(client).map(drop))?;
    maven("artemis", ARTEMIS, results(&format!("artemis-{ARTEMIS}"))).map(drop)
}

/// The same for the programs with which the benchmark drives other brokers.
fn lint_load_generators() -> anyhow::Result<()> {
    let mut vet = interop::go("vet", "bench/peers/nats");
    vet.arg(".");
    crate::run(vet)?;
    ["kafka", "rocketmq"].into_iter().try_for_each(|peer| {
        let folder = results(&format!("peers-{peer}"));
        let mut maven = interop::compile_java(&root().join("bench/peers/java"), &folder);
        maven.args(["-P", peer]);
        crate::run(maven)
    })
}
