//! `cargo xtask compare`: the same programs run against RocketMQ and against RingMQ, and what their
//! clients observe is compared (`tests/tests/interop/compare.rs`).

use crate::interop::{self, NODE_CLIENT, PYTHON_CLIENT, results};
use crate::root;
use anyhow::ensure;
use std::path::PathBuf;
use std::process::Command;

/// Each client, by its kind and release.
const CLIENTS: [&str; 10] = [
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
];
const ROCKETMQ: &str = "5.3.3";
const PYTHON_LINTER: &str = "ruff==0.14.0";
const NODE_LINTER: [&str; 3] = ["eslint@9.37.0", "@eslint/js@9.37.0", "globals@16.4.0"];

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let (flags, named): (Vec<&str>, Vec<&str>) =
        args.iter().map(String::as_str).partition(|arg| arg.starts_with("--"));
    let mut test = interop::test();
    test.arg("compare::");
    match flags[..] {
        ["--committed"] => {}
        ["--lint"] => return lint(),
        [] | ["--record"] => {
            let folder = results(&format!("rocketmq-{ROCKETMQ}"));
            test.env("COMPARE_ROCKETMQ", maven("rocketmq", ROCKETMQ, folder)?);
            test.envs(flags.first().map(|_| ("COMPARE_RECORD", "1")));
        }
        _ => anyhow::bail!("use at most one of --committed, --record and --lint"),
    }
    let is_named = |client: &str, name: &str| client.starts_with(name);
    for name in &named {
        ensure!(
            CLIENTS.iter().any(|client| is_named(client, name)),
            "{name} is none of {}",
            CLIENTS.join(", ")
        );
    }
    let mut built = String::new();
    for client in CLIENTS {
        if named.is_empty() || named.iter().any(|name| is_named(client, name)) {
            built += &format!("{client}={}\n", build(client)?.display());
        }
    }
    test.env("COMPARE_CLIENTS", built);
    crate::run(test)
}

/// Returns what the test needs to start the program of a client.
fn build(client: &str) -> anyhow::Result<PathBuf> {
    let (kind, release) = client.split_once('-').unwrap_or((client, ""));
    let folder = results(&format!("compare-{client}"));
    match kind {
        "java" => maven("remoting", release, folder),
        "go" => interop::build_go_program("compare", "./compare"),
        "python" => interop::install_python("python", &[PYTHON_CLIENT]),
        // Its module has the name of the other client's.
        "cpp" => interop::install_python("cpp", &[&format!("rocketmq=={release}")]),
        "node" => interop::install_node("node", &[NODE_CLIENT]),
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
    let mut vet = Command::new("go");
    vet.args(["vet", "./compare"]).current_dir(root().join("tests/interop/go"));
    crate::run(vet)?;
    ["java-5.3.3", "grpc-5.2.2", "spring-2.3.3"]
        .into_iter()
        .try_for_each(|client| build(client).map(drop))?;
    Ok(())
}
