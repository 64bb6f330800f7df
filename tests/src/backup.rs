//! Runs `ringmq log` against an S3 endpoint of the test.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::cli::CommandOutput;
use crate::server::binary;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

/// The access key of every test's store, and its secret.
pub const ACCESS_KEY: &str = "key-of-the-tests";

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

    /// Runs a command.
    pub fn run(&self, line: &str) -> CommandOutput {
        CommandOutput::capture(&mut self.command(line))
    }

    /// The JSON of a command that succeeds.
    pub fn json(&self, line: &str) -> serde_json::Value {
        let output = self.run(&format!("{line} -o json"));
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        serde_json::from_str(&output.stdout).expect("it is JSON")
    }

    /// The times of a backup's restore points, as `--at` takes them.
    pub fn restore_points(&self, url: &str) -> Vec<String> {
        let table = self.run(&format!("inspect {url}")).stdout;
        let rows = table.lines().skip(1).map_while(|line| line.split_whitespace().nth(1));
        rows.map(str::to_owned).collect()
    }
}
