//! Runs `ringmq log` against an S3 endpoint of the test.

use ringmq_test_kit::{CommandOutput, binary, run_checked};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

/// The access key of every test's store, and its secret.
pub const ACCESS_KEY: &str = "key-of-the-tests";

/// A library that shifts the wall clock of one process.
const WRONG_CLOCK_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += atol(getenv("CLOCK_ERROR_SECONDS"));
    return result;
}
"#;

/// Builds a library for `LD_PRELOAD` that sets a process's wall clock ahead by `CLOCK_ERROR_SECONDS`.
pub fn wrong_clock_library(directory: &std::path::Path) -> PathBuf {
    let library = directory.join("clock.so");
    if !library.exists() {
        let source = library.with_extension("c");
        std::fs::write(&source, WRONG_CLOCK_SOURCE).expect("there is space");
        let mut compiler = Command::new("cc");
        run_checked(compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]));
    }
    library
}

/// The working directory and the S3 endpoint for backup commands.
#[derive(Debug)]
pub struct BackupCommandRunner {
    /// The working directory.
    pub directory: PathBuf,
    /// The S3 endpoint, on loopback.
    pub endpoint: SocketAddr,
}

impl BackupCommandRunner {
    /// `ringmq log` with these arguments, fixed keys, and nothing of the test's environment.
    pub fn command(&self, line: &str) -> Command {
        assert!(self.endpoint.ip().is_loopback());
        let mut command = Command::new(binary("ringmq"));
        command.env_clear().env("AWS_ENDPOINT_URL", format!("http://{}", self.endpoint));
        command.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", ACCESS_KEY);
        // Reading the host's CAs would take longer than most commands.
        command.env("AWS_DISABLE_SYSTEM_CERTIFICATES", "true");
        command.current_dir(&self.directory).arg("log").args(line.split(' '));
        command
    }

    /// Like [`BackupCommandRunner::command`], with a wall clock that is ahead by this many seconds.
    pub fn command_with_clock_error(&self, line: &str, seconds: i64) -> Command {
        let library = wrong_clock_library(&self.directory);
        let mut command = self.command(line);
        command.env("LD_PRELOAD", library).env("CLOCK_ERROR_SECONDS", seconds.to_string());
        command
    }

    /// Runs a command.
    pub fn run(&self, line: &str) -> CommandOutput {
        CommandOutput::capture(&mut self.command(line))
    }

    /// The JSON of a command that succeeds.
    pub fn json(&self, line: &str) -> serde_json::Value {
        let output = self.run(&format!("{line} -o json"));
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.json()
    }

    /// The times of a backup's restore points, as `--at` takes them.
    pub fn restore_points(&self, url: &str) -> Vec<String> {
        let table = self.run(&format!("inspect {url}")).stdout;
        let rows = table.lines().skip(1).map_while(|line| line.split_whitespace().nth(1));
        rows.map(str::to_owned).collect()
    }
}
