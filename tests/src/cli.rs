//! Runs the program `ringmq` against a cluster.
#![allow(clippy::missing_panics_doc)] // Test support reports failures by panicking.

use crate::server::binary;
use std::process::Command;

/// The exit code and output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// Its exit code.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Runs a command until it exits.
    pub fn capture(command: &mut Command) -> CommandOutput {
        let output = command.output().expect("the program is there");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        CommandOutput {
            code: output.status.code(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }
}

/// Runs a command whose arguments are separated by spaces.
pub fn ringmq(namesrv: &str, line: &str) -> CommandOutput {
    let mut command = Command::new(binary("ringmq"));
    CommandOutput::capture(command.args(["--namesrv", namesrv]).args(line.split(' ')))
}

/// Runs a command that must succeed, and parses its JSON output.
pub fn json(namesrv: &str, line: &str) -> serde_json::Value {
    let output = ringmq(namesrv, &format!("{line} -o json"));
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{line}: {output:?}"))
}
