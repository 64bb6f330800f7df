//! A name server and a broker with default settings, and the program that uses them.

use std::path::PathBuf;
use std::process::Command;

use ringmq_test_kit::{Cluster, CommandOutput, TestServer};
use tempfile::TempDir;

pub(crate) struct BenchCluster {
    pub(crate) servers: Cluster,
    directory: TempDir,
}

impl BenchCluster {
    pub(crate) fn start() -> BenchCluster {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("on a disk");
        let servers = Cluster::builder().directory(directory.path()).start();
        let mut cluster = BenchCluster { servers, directory };
        cluster.add_broker("broker-a");
        cluster
    }

    /// Starts the first broker, or a second one.
    pub(crate) fn add_broker(&mut self, name: &str) {
        let broker = self.servers.define_replica(name, &[]);
        for flag in ["--cores", "--segment-bytes", "--zero-ahead-bytes", "--disk-free-bytes"] {
            broker.remove_flag(flag);
        }
        broker.start();
        self.servers.wait_for_registrations();
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Runs the binary in the cluster's directory. Its arguments are separated by spaces.
    pub(crate) fn run_bench(&self, line: &str) -> CommandOutput {
        let mut command = bench_command(line);
        command.env("NAMESRV_ADDR", self.servers.namesrv()).current_dir(&self.directory);
        // Without the limits that this host has measured earlier.
        CommandOutput::capture(command.env("XDG_CACHE_HOME", self.directory.path()))
    }

    /// Runs a subcommand that must exit with one of `codes`. Returns its output.
    pub(crate) fn expect_exit(&self, codes: &[i32], line: &str) -> String {
        let output = self.run_bench(line);
        let code = output.code.expect("it ended by itself");
        assert!(codes.contains(&code), "{line} ended with {code}: {}", output.text());
        output.text()
    }

    pub(crate) fn read_json(&self, name: &str) -> serde_json::Value {
        let text = std::fs::read_to_string(self.path(name)).expect("a file of JSON");
        serde_json::from_str(&text).expect("JSON")
    }
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.servers.brokers().filter(|it| it.is_started()).for_each(TestServer::stop);
        }
    }
}

pub(crate) fn bench_command(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ringmq-bench"));
    command.args(line.split(' '));
    command
}
