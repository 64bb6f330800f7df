//! The servers of `ringmq dev`, and commands that run against them.
#![allow(dead_code, unreachable_pub)] // Each test program uses its part.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::wait::within;

/// A directory on the disk of the build, because the system's temporary directory may be in memory.
pub fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("the build directory can be written")
}

pub fn ringmq() -> Command {
    crate::program()
}

/// An output that fails like a file on a full disk.
pub fn full_disk() -> Stdio {
    std::fs::File::create("/dev/full").expect("Linux has it").into()
}

pub fn signal(child: &Child, signal: Signal) {
    let pid = Pid::from_child(child);
    kill_process(pid, signal).expect("the child is ours and was not waited for");
}

pub fn wait(child: &mut Child, limit: Duration) -> Option<i32> {
    let ended = || child.try_wait().expect("the child is ours").ok_or_else(String::new);
    within(limit, "the process ends", ended).code()
}

/// A running `ringmq dev`. It is killed if it is dropped without a stop.
pub struct Dev {
    pub child: Child,
    pub namesrv: String,
    pub greeting: String,
}

impl Dev {
    pub fn start(directory: &Path) -> Dev {
        Dev::start_at(directory, 0)
    }

    /// With one shard, which is cheaper.
    pub fn small(directory: &Path) -> Dev {
        Dev::start_with(directory, &["--namesrv-port", "0", "--shards", "1"])
    }

    pub fn start_at(directory: &Path, namesrv_port: u16) -> Dev {
        Dev::start_with(directory, &["--namesrv-port", &namesrv_port.to_string()])
    }

    pub fn start_with(directory: &Path, more: &[&str]) -> Dev {
        let mut child = ringmq()
            .args(["dev", "--broker-port", "0", "--http-port", "0"])
            .args(more)
            .current_dir(directory)
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut greeting = String::new();
        while !greeting.contains("Ctrl-C stops") {
            let line = lines.next().expect("a greeting comes before the end");
            greeting.push_str(&line.expect("the greeting is text"));
            greeting.push('\n');
        }
        let namesrv = greeting.lines().find_map(|line| line.trim().strip_prefix("name server"));
        let namesrv = namesrv.expect("the address is in the greeting").trim().to_owned();
        Dev { child, namesrv, greeting }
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
    pub fn ok(&self, arguments: &[&str]) -> String {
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
    pub fn pipe(&self, arguments: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it runs");
        // A command that fails need not read its input.
        let _ = child.stdin.take().expect("it is piped").write_all(input);
        child.wait_with_output().expect("it is ours")
    }

    /// The messages that `topic consume` prints as JSON.
    pub fn messages(&self, topic: &str) -> Vec<serde_json::Value> {
        self.ok(&["topic", "consume", topic, "-o", "json"]).lines().map(json).collect()
    }

    pub fn code(&self, arguments: &[&str]) -> Option<i32> {
        self.run(arguments).status.code()
    }

    pub fn produce_lines(&self, topic: &str, lines: &str, more: &[&str]) {
        let mut child = self
            .command(&["topic", "produce", topic])
            .args(more)
            .stdin(Stdio::piped())
            .spawn()
            .expect("it runs");
        let mut stdin = child.stdin.take().expect("it is piped");
        stdin.write_all(lines.as_bytes()).expect("it reads");
        drop(stdin);
        assert_eq!(wait(&mut child, Duration::from_secs(30)), Some(0));
    }

    pub fn stop(mut self, with: Signal) {
        signal(&self.child, with);
        assert_eq!(wait(&mut self.child, Duration::from_secs(30)), Some(0), "a clean stop");
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // After a clean stop, there is no process left and this does nothing.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn json(text: &str) -> serde_json::Value {
    let value: serde_json::Value = serde_json::from_str(text).expect("one JSON document");
    assert_eq!(value["schema"], 1);
    value
}

/// The words of a command line that needs no quotes.
pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Returns stderr of a command that must end with this exit code.
#[track_caller]
pub fn told(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

/// Numbers below a bound that are the same for each run with a seed.
pub fn numbers(mut seed: u64) -> impl FnMut(usize) -> usize {
    move |below| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % below
    }
}
