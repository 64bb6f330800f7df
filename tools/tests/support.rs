//! What these tests need beyond the kit.

use std::path::Path;
use std::process::{Child, Stdio};

use ringmq_test_kit::{CliCommand, Cluster, CommandOutput, ServerProcess, Signal, eventually_ok};
use rustix::process::{Pid, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// A temporary directory on the build's disk, because the system's temporary directory may be in
/// memory.
pub(crate) fn temp_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// A cluster with `broker-a`. As that of `ringmq dev`, it accepts the longest messages, and a send
/// creates its topic.
pub(crate) fn start_cluster() -> Cluster {
    Cluster::builder().broker("broker-a").broker_flags(&["--auto-create-topics=true"]).start()
}

/// Like [`start_cluster`], with the topic that `topic create` makes of these arguments.
pub(crate) fn start_cluster_with_topic(arguments: &str) -> Cluster {
    let cluster = start_cluster();
    cluster.cli(&format!("topic create {arguments}")).succeeds();
    cluster
}

/// `ringmq dev` on free ports, with its data in this directory. `flags` may name a port instead.
pub(crate) fn dev_command(directory: &Path, flags: &str) -> CliCommand {
    let ports = ["--namesrv-port", "--broker-port", "--http-port"].into_iter();
    let free = ports.filter(|port| !flags.contains(port)).flat_map(|port| [port, "0"]);
    CliCommand::new(&format!("dev {flags}")).args(free).current_dir(directory)
}

/// Starts [`dev_command`], and waits for the end of its banner.
pub(crate) fn start_dev(directory: &Path, flags: &str) -> ServerProcess {
    let dev = dev_command(directory, flags).spawn();
    dev.wait_for_output("Ctrl-C stops");
    dev
}

/// The rest of the line with this label in the banner of `ringmq dev`.
pub(crate) fn banner_value(dev: &ServerProcess, label: &str) -> Option<String> {
    dev.stdout().lines().find_map(|line| Some(line.trim().strip_prefix(label)?.trim().to_owned()))
}

pub(crate) fn dev_namesrv(dev: &ServerProcess) -> String {
    banner_value(dev, "name server").expect("the address is in the banner")
}

/// Sends a signal, after which the program must exit with 0.
#[track_caller]
pub(crate) fn stop_cleanly(process: &ServerProcess, signal: Signal) {
    process.signal(signal);
    assert_eq!(process.wait_for_exit(), Some(0), "a clean stop");
}

/// An output that fails like a file on a full disk.
pub(crate) fn full_disk() -> Stdio {
    std::fs::File::create("/dev/full").expect("Linux has it").into()
}

/// Starts a command whose input the test provides, and whose output it reads from pipes.
pub(crate) fn spawn_piped(command: &CliCommand, input: impl Into<Stdio>) -> Child {
    command.command().stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

pub(crate) fn send_signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("the child is ours and was not waited for");
}

/// Waits for the exit of a child whose output fits its pipes, and leaves its input open.
pub(crate) fn wait_for_exit(child: &mut Child) -> Option<i32> {
    eventually_ok("the process ends", || child.try_wait().unwrap().ok_or_else(String::new)).code()
}

/// Closes a child's input, reads its output to the end, and asserts its exit code.
#[track_caller]
pub(crate) fn finish_with(child: Child, code: i32) -> CommandOutput {
    let output = CommandOutput::from(child.wait_with_output().unwrap());
    assert_eq!(output.code, Some(code), "{}", output.stderr);
    output
}

/// Parses a JSON document, which must have the version of the schema.
#[track_caller]
pub(crate) fn parse_json(text: &str) -> Value {
    let value: Value = serde_json::from_str(text).expect("one JSON document");
    assert_eq!(value["schema"], 1);
    value
}

/// Runs a command with `-o json`, asserts that it exits with 0, and applies [`parse_json`].
pub(crate) trait VersionedJson {
    fn document(&self) -> Value;
    /// For a command that prints a document in each line.
    fn documents(&self) -> Vec<Value>;
}

impl VersionedJson for CliCommand {
    #[track_caller]
    fn document(&self) -> Value {
        parse_json(&self.clone().args(["-o", "json"]).succeeds())
    }

    #[track_caller]
    fn documents(&self) -> Vec<Value> {
        self.clone().args(["-o", "json"]).succeeds().lines().map(parse_json).collect()
    }
}

/// A deterministic generator of random numbers below a given bound.
pub(crate) fn seeded_random(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |bound| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % bound
    }
}
