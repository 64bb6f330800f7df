//! Runs the program `ringmq` in a cluster's folder, as an administrator.

use crate::servers::{Fallible, Servers, pause_after, program};
use std::fs::File;
use std::io::Seek;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Then the operator interrupts a command, as one that watches a move whose target is offline.
const COMMAND_LIMIT: Duration = Duration::from_secs(25);

/// A command that has been started.
pub(crate) struct RunningCommand {
    child: Child,
    stdout: File,
    stderr: File,
}

impl RunningCommand {
    pub(crate) fn start(servers: &Servers, line: &str, released: bool) -> RunningCommand {
        let stdout = tempfile::tempfile().unwrap();
        let stderr = tempfile::tempfile().unwrap();
        let mut command = Command::new(program("ringmq", released));
        command.env_clear().env("HOME", servers.path("")).current_dir(servers.path(""));
        command.arg(format!("--namesrv={}", servers.address)).arg("--yes");
        if servers.setup.access_control {
            command.env("RINGMQ_USER", ringmq_access::SERVER).env("RINGMQ_PASSWORD_FILE", "key");
        }
        command.args(line.split_whitespace()).stdin(Stdio::null());
        command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap());
        RunningCommand { child: command.spawn().unwrap(), stdout, stderr }
    }

    /// Returns the output of a command that exits with 0.
    pub(crate) fn finish(mut self) -> Fallible<String> {
        let begun = Instant::now();
        while self.child.try_wait()?.is_none() && begun.elapsed() < COMMAND_LIMIT {
            std::thread::sleep(pause_after(begun));
        }
        self.child.kill()?;
        let status = self.child.wait()?;
        let mut file = if status.success() { self.stdout } else { self.stderr };
        file.rewind()?;
        let text = std::io::read_to_string(file)?;
        if status.success() { Ok(text) } else { Err(format!("{status}: {text}").into()) }
    }
}
