//! Runs the program `ringmq` in a cluster's directory, as an administrator.

use crate::servers::{DriverResult, HistoryServers, poll_interval, program_path};
use std::fs::File;
use std::io::Seek;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// After this time the operator interrupts a command, such as one that watches a move whose target
/// is offline.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(25);

/// A command that has been started.
pub(crate) struct RunningCommand {
    child: Child,
    stdout: File,
    stderr: File,
}

impl RunningCommand {
    pub(crate) fn start(
        servers: &HistoryServers,
        line: &str,
        use_last_release: bool,
    ) -> RunningCommand {
        let mut command = Command::new(program_path("ringmq", use_last_release));
        command.env_clear().env("HOME", servers.path("")).current_dir(servers.path(""));
        command.arg(format!("--namesrv={}", servers.namesrv_address())).arg("--yes");
        if servers.setup.access_control {
            command
                .env("RINGMQ_USER", ringmq_access::SERVER_USER)
                .env("RINGMQ_PASSWORD_FILE", "key");
        }
        RunningCommand::spawn(command.args(line.split_whitespace()))
    }

    pub(crate) fn spawn(command: &mut Command) -> RunningCommand {
        let stdout = tempfile::tempfile().unwrap();
        let stderr = tempfile::tempfile().unwrap();
        command.stdin(Stdio::null());
        command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap());
        RunningCommand { child: command.spawn().unwrap(), stdout, stderr }
    }

    /// Returns the output of a command that exits with 0.
    pub(crate) fn finish(mut self) -> DriverResult<String> {
        let status = self.wait()?;
        let text = read_all(if status.success() { self.stdout } else { self.stderr })?;
        if status.success() { Ok(text) } else { Err(format!("{status}: {text}").into()) }
    }

    /// Returns the output, whatever the exit code.
    pub(crate) fn output(mut self) -> DriverResult<String> {
        self.wait()?;
        read_all(self.stdout)
    }

    fn wait(&mut self) -> DriverResult<ExitStatus> {
        let started = Instant::now();
        while self.child.try_wait()?.is_none() && started.elapsed() < COMMAND_TIMEOUT {
            std::thread::sleep(poll_interval(started));
        }
        self.child.kill()?;
        Ok(self.child.wait()?)
    }
}

fn read_all(mut file: File) -> DriverResult<String> {
    file.rewind()?;
    Ok(std::io::read_to_string(file)?)
}
