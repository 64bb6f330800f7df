//! Runs the program `ringmq` against a cluster.

use crate::server::binary;
use crate::wait::eventually_ok;
use std::process::Command;

/// A command of `ringmq` for one cluster, which runs when its result is asked for.
#[derive(Debug)]
#[must_use]
pub struct CliCommand {
    namesrv: String,
    line: String,
}

impl CliCommand {
    pub(crate) fn new(namesrv: &str, line: &str) -> CliCommand {
        CliCommand { namesrv: namesrv.to_owned(), line: line.to_owned() }
    }

    /// Runs it, whatever its result.
    pub fn output(&self) -> CommandOutput {
        ringmq(&self.namesrv, &self.line)
    }

    /// Runs it, asserts that it exits with 0, and returns its standard output.
    pub fn succeeds(&self) -> String {
        self.stdout_if_successful().unwrap_or_else(|error| panic!("{}: {error}", self.line))
    }

    /// Repeats it until it exits with 0, and returns its standard output.
    pub fn eventually_succeeds(&self) -> String {
        eventually_ok(&self.line, || self.stdout_if_successful())
    }

    /// Runs it with `-o json`, asserts that it exits with 0, and parses its output.
    pub fn json(&self) -> serde_json::Value {
        json(&self.namesrv, &self.line)
    }

    fn stdout_if_successful(&self) -> Result<String, String> {
        let output = self.output();
        if output.code == Some(0) { Ok(output.stdout) } else { Err(format!("{output:?}")) }
    }
}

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
