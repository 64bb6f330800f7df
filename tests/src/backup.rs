//! Runs `ringmq log` against an S3 endpoint of the test.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::cli::Ran;
use crate::server::binary;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

/// The access key of every test's store, and its secret.
pub const KEY: &str = "key-of-the-tests";

/// Where the commands run, and their store.
#[derive(Debug)]
pub struct BackupHost {
    /// The working directory.
    pub folder: PathBuf,
    /// On loopback.
    pub endpoint: SocketAddr,
}

impl BackupHost {
    /// `ringmq log` with these arguments, fixed keys, and nothing of the test's environment.
    pub fn command(&self, line: &str) -> Command {
        assert!(self.endpoint.ip().is_loopback());
        let mut command = Command::new(binary("ringmq"));
        command.env_clear().env("AWS_ENDPOINT_URL", format!("http://{}", self.endpoint));
        command.env("AWS_ACCESS_KEY_ID", KEY).env("AWS_SECRET_ACCESS_KEY", KEY);
        // Reading the host's CAs would take longer than most commands.
        command.env("AWS_DISABLE_SYSTEM_CERTIFICATES", "true");
        command.current_dir(&self.folder).arg("log").args(line.split(' '));
        command
    }

    /// Runs a command.
    pub fn run(&self, line: &str) -> Ran {
        Ran::of(&mut self.command(line))
    }

    /// The JSON of a command that succeeds.
    pub fn json(&self, line: &str) -> serde_json::Value {
        let ran = self.run(&format!("{line} -o json"));
        assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
        serde_json::from_str(&ran.out).expect("it is JSON")
    }

    /// The times of a backup's restore points, as `--at` takes them.
    pub fn points(&self, url: &str) -> Vec<String> {
        let table = self.run(&format!("inspect {url}")).out;
        let rows = table.lines().skip(1).map_while(|line| line.split_whitespace().nth(1));
        rows.map(str::to_owned).collect()
    }
}
