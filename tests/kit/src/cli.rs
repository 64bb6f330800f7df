//! Runs the program `ringmq`, and other programs that end by themselves.

use crate::process::ServerProcess;
use crate::programs::binary;
use crate::wait::eventually_ok;
use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A command of `ringmq`, which runs when its result is asked for. It sees no address, user or
/// configuration of the user who runs the tests.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct CliCommand {
    args: Vec<OsString>,
    env: Vec<(String, OsString)>,
    directory: Option<PathBuf>,
    input: Vec<u8>,
}

impl CliCommand {
    /// A command for no cluster, whose arguments are separated by spaces.
    pub fn new(line: &str) -> CliCommand {
        CliCommand::default().args(line.split_whitespace())
    }

    /// Adds an argument, which may have spaces.
    pub fn arg(self, arg: impl AsRef<OsStr>) -> CliCommand {
        self.args([arg])
    }

    /// Adds arguments.
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> CliCommand {
        self.args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Adds a flag before the verb.
    pub fn global_flag(mut self, name: &str, value: impl AsRef<OsStr>) -> CliCommand {
        self.args.splice(..0, [name.into(), value.as_ref().to_owned()]);
        self
    }

    /// Names the name servers.
    pub fn namesrv(self, addresses: &str) -> CliCommand {
        self.global_flag("--namesrv", addresses)
    }

    /// Sets a variable.
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> CliCommand {
        self.env.push((name.to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Sets the working directory.
    pub fn current_dir(mut self, directory: &Path) -> CliCommand {
        self.directory = Some(directory.to_owned());
        self
    }

    /// Sets what it reads from a pipe.
    pub fn stdin(mut self, input: impl AsRef<[u8]>) -> CliCommand {
        self.input = input.as_ref().to_owned();
        self
    }

    /// The command without its input, for a test that needs pipes of its own.
    pub fn command(&self) -> Command {
        let mut command = Command::new(binary("ringmq"));
        for name in ["NAMESRV_ADDR", "RINGMQ_NAMESRV_URL", "RINGMQ_CONTEXT", "RINGMQ_USER"] {
            command.env_remove(name);
        }
        command.env("XDG_CONFIG_HOME", "/nonexistent").envs(self.env.clone()).args(&self.args);
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        command
    }

    /// Starts it beside the test.
    pub fn spawn(&self) -> ServerProcess {
        ServerProcess::spawn("ringmq", self.command()).expect("the program is there")
    }

    /// Runs it, whatever its result.
    pub fn output(&self) -> CommandOutput {
        let mut command = self.command();
        if self.input.is_empty() {
            return CommandOutput::capture(&mut command);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program is there");
        let mut pipe = child.stdin.take().expect("piped");
        std::thread::scope(|scope| {
            // A command that fails need not read its input.
            scope.spawn(move || pipe.write_all(&self.input));
            child.wait_with_output().expect("it is ours").into()
        })
    }

    /// Runs it, and asserts its exit code.
    #[track_caller]
    pub fn exits_with(&self, code: i32) -> CommandOutput {
        let output = self.output();
        assert_eq!(output.code, Some(code), "{:?}: {output:?}", self.args);
        output
    }

    /// Runs it, asserts that it exits with 0, and returns its standard output.
    #[track_caller]
    pub fn succeeds(&self) -> String {
        self.exits_with(0).stdout
    }

    /// Runs it, and asserts its exit code and that its standard error has this text.
    #[track_caller]
    pub fn fails_with(&self, code: i32, text: &str) {
        let stderr = self.exits_with(code).stderr;
        assert!(stderr.contains(text), "{:?} does not say {text:?}: {stderr}", self.args);
    }

    /// Runs it with `-o json`, asserts that it exits with 0, and parses its output.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        self.clone().args(["-o", "json"]).exits_with(0).json()
    }

    /// Repeats it until its result is as expected.
    pub fn eventually(&self, is_expected: impl Fn(&CommandOutput) -> bool) -> CommandOutput {
        eventually_ok(&format!("{:?}", self.args), || {
            let output = self.output();
            if is_expected(&output) { Ok(output) } else { Err(format!("{output:?}")) }
        })
    }

    /// Repeats it until it exits with 0, and returns its standard output.
    pub fn eventually_succeeds(&self) -> String {
        self.eventually(|output| output.code == Some(0)).stdout
    }

    /// Repeats it until its standard output has this text, and returns that output.
    pub fn eventually_prints(&self, text: &str) -> String {
        self.eventually(|output| output.stdout.contains(text)).stdout
    }

    /// Repeats it with `-o json` until its document is as expected, whatever its exit code.
    pub fn eventually_json(
        &self,
        is_expected: impl Fn(&serde_json::Value) -> bool,
    ) -> serde_json::Value {
        let holds =
            |it: &CommandOutput| serde_json::from_str(&it.stdout).is_ok_and(|it| is_expected(&it));
        self.clone().args(["-o", "json"]).eventually(holds).json()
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
        command.output().unwrap_or_else(|error| panic!("{command:?}: {error}")).into()
    }

    /// Its standard output, as one JSON document.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Its standard output, and then its standard error.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> CommandOutput {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        CommandOutput { code: output.status.code(), stdout, stderr }
    }
}

/// Runs any program, asserts that it exits with 0, and returns its standard output.
#[track_caller]
pub fn run_checked(command: &mut Command) -> String {
    let output = CommandOutput::capture(command);
    assert_eq!(output.code, Some(0), "{command:?}: {output:?}");
    output.stdout
}
