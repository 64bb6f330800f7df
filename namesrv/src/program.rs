//! The entry point of a name server. `ringmq-namesrv` and `ringmq namesrv` run it.

use crate::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_service::program::{self, ServerProgram};
use std::ffi::OsString;
use std::process::ExitCode;
use tokio::runtime::Builder;

/// Runs a name server until it is told to stop. `arguments` begin with the name of the program.
pub fn main(arguments: Vec<OsString>) -> ExitCode {
    program::main::<NameServerHandle>(arguments)
}

/// Returns the definition of the name server's command line.
pub fn command() -> clap::Command {
    program::command::<NameServerHandle>()
}

impl ServerProgram for NameServerHandle {
    type Config = NamesrvConfig;
    const NAME: &'static str = "ringmq-namesrv";
    const ABOUT: &'static str =
        "RingMQ name server: tells clients and brokers which broker has a topic";
    /// Silences the Raft library, which logs every vote. The controller logs the important events
    /// itself.
    const LOG_FILTER: &'static str = "info,openraft=off";

    fn check_files(config: &NamesrvConfig) -> anyhow::Result<()> {
        NameServer::check(config)
    }

    /// This runtime only waits for signals: the server has a thread of its own.
    fn runtime() -> Builder {
        Builder::new_current_thread()
    }

    async fn start(config: NamesrvConfig) -> anyhow::Result<NameServerHandle> {
        NameServer::start(config)
    }

    fn ready_line(&self) -> String {
        let http = self.http_address().map_or_else(String::new, |at| format!(" http={at}"));
        format!("ready namesrv listen={}{http}", self.address())
    }

    fn is_running(&self) -> bool {
        NameServerHandle::is_running(self)
    }

    async fn stop(self) -> anyhow::Result<()> {
        NameServerHandle::stop(self)
    }
}
