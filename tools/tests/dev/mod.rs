//! The servers of `ringmq dev`, and commands that run against them.
#![allow(dead_code, unreachable_pub)] // Each test program uses only some helpers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::wait::eventually_within;

/// A temporary directory on the build's disk, because the system's temporary directory may be in
/// memory.
pub fn temp_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the build directory can be written")
}

pub fn ringmq() -> Command {
    crate::isolated_command()
}

/// An output that fails like a file on a full disk.
pub fn full_disk() -> Stdio {
    std::fs::File::create("/dev/full").expect("Linux has it").into()
}

pub fn send_signal(child: &Child, signal: Signal) {
    let pid = Pid::from_child(child);
    kill_process(pid, signal).expect("the child is ours and was not waited for");
}

pub fn wait_for_exit(child: &mut Child, timeout: Duration) -> Option<i32> {
    let ended = || child.try_wait().expect("the child is ours").ok_or_else(String::new);
    eventually_within(timeout, "the process ends", ended).code()
}

/// A running `ringmq dev`. It is killed if it is dropped without a stop.
pub struct DevCluster {
    pub child: Child,
    pub namesrv: String,
    pub banner: String,
}

impl DevCluster {
    pub fn start(directory: &Path) -> DevCluster {
        DevCluster::start_at(directory, 0)
    }

    /// Starts a cluster with one shard, which is cheaper.
    pub fn start_small(directory: &Path) -> DevCluster {
        DevCluster::start_with(directory, &["--namesrv-port", "0", "--shards", "1"])
    }

    pub fn start_at(directory: &Path, namesrv_port: u16) -> DevCluster {
        DevCluster::start_with(directory, &["--namesrv-port", &namesrv_port.to_string()])
    }

    pub fn start_with(directory: &Path, extra_args: &[&str]) -> DevCluster {
        let mut child = ringmq()
            .args(["dev", "--broker-port", "0", "--http-port", "0"])
            .args(extra_args)
            .current_dir(directory)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut banner = String::new();
        while !banner.contains("Ctrl-C stops") {
            let line = lines.next().expect("a greeting comes before the end");
            banner.push_str(&line.expect("the greeting is text"));
            banner.push('\n');
        }
        let namesrv = banner.lines().find_map(|line| line.trim().strip_prefix("name server"));
        let namesrv = namesrv.expect("the address is in the greeting").trim().to_owned();
        DevCluster { child, namesrv, banner }
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("it runs")
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = ringmq();
        command.args(["--namesrv", &self.namesrv]).args(arguments);
        command
    }

    /// Returns the output of a command that must succeed.
    pub fn run_ok(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {stderr}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Starts a command with this input, and with its stderr in a pipe.
    pub fn spawn(&self, arguments: &[&str], input: Stdio) -> Child {
        self.command(arguments).stdin(input).stderr(Stdio::piped()).spawn().expect("it runs")
    }

    /// Runs a command with this input in a pipe.
    pub fn run_with_stdin(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it runs");
        // A command that fails need not read its input.
        let _ = child.stdin.take().expect("it is piped").write_all(input);
        child.wait_with_output().expect("it is ours")
    }

    /// The messages that `topic consume` prints as JSON.
    pub fn messages(&self, topic: &str) -> Vec<serde_json::Value> {
        self.run_ok(&["topic", "consume", topic, "-o", "json"]).lines().map(parse_json).collect()
    }

    pub fn exit_code(&self, arguments: &[&str]) -> Option<i32> {
        self.run(arguments).status.code()
    }

    pub fn produce_lines(&self, topic: &str, lines: &str, extra_args: &[&str]) {
        let mut child = self
            .command(&["topic", "produce", topic])
            .args(extra_args)
            .stdin(Stdio::piped())
            .spawn()
            .expect("it runs");
        let mut stdin = child.stdin.take().expect("it is piped");
        stdin.write_all(lines.as_bytes()).expect("it reads");
        drop(stdin);
        assert_eq!(wait_for_exit(&mut child, Duration::from_secs(30)), Some(0));
    }

    pub fn stop(mut self, stop_signal: Signal) {
        send_signal(&self.child, stop_signal);
        assert_eq!(
            wait_for_exit(&mut self.child, Duration::from_secs(30)),
            Some(0),
            "a clean stop"
        );
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // After a clean stop, there is no process left and this does nothing.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn parse_json(text: &str) -> serde_json::Value {
    let value: serde_json::Value = serde_json::from_str(text).expect("one JSON document");
    assert_eq!(value["schema"], 1);
    value
}

/// Splits a command line without quotes into arguments.
pub fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Asserts a command's exit code, and returns its stderr.
#[track_caller]
pub fn expect_exit(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

/// A deterministic generator of random numbers below a given bound.
pub fn seeded_random(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |bound| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % bound
    }
}
