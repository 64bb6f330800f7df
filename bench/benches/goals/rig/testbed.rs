//! A broker on the first CPU, and what clients on the second need.

use super::bare_client::BareClient;
use super::bench_env::BenchEnv;
use super::cpus::{CpuRole, pin_to, unpin};
use super::server::{self, ServerProcess};
use ringmq_bench::args::{FlushMode, LoadArgs, SendRate, TargetArgs};
use std::path::Path;

/// The retention of the broker, and the length of a bare server's file: there are many rounds, and
/// the directory is removed only at the end.
pub const RETENTION_BYTES: u64 = 2 << 30;
/// After this many bytes a log writes over its own blocks: segments wait for a snapshot before they
/// are recycled.
pub const RECYCLE_AFTER_BYTES: u64 = 2 * RETENTION_BYTES;

/// A broker with its name server.
pub struct BrokerTestbed {
    pub broker: ServerProcess,
    pub namesrv: ServerProcess,
    dir: tempfile::TempDir,
}

impl BrokerTestbed {
    /// Starts the name server and the broker, and pins this thread to the client's CPU.
    pub fn start(env: &BenchEnv, flags: &[String]) -> anyhow::Result<BrokerTestbed> {
        BrokerTestbed::start_with(env, flags, &[])
    }

    /// Starts a testbed in which the name server gets the broker's flags too.
    pub fn start_with_shared_flags(
        env: &BenchEnv,
        flags: &[String],
    ) -> anyhow::Result<BrokerTestbed> {
        BrokerTestbed::start_with(env, flags, flags)
    }

    fn start_with(
        env: &BenchEnv,
        flags: &[String],
        namesrv_flags: &[String],
    ) -> anyhow::Result<BrokerTestbed> {
        // Child processes inherit this thread's CPU affinity, which an earlier testbed may have
        // set.
        unpin()?;
        let dir = env.temp_dir()?;
        let namesrv = server::start_namesrv(namesrv_flags)?;
        let mut options = server::BrokerLaunchOptions::new(&dir.path().join("data"));
        options.namesrv = Some(namesrv.address("listen")?);
        if !flags.iter().any(|flag| flag.starts_with("--pin=")) {
            options.flags.push("--pin=true".to_owned());
        }
        options.flags.push(format!("--retention-bytes={RETENTION_BYTES}"));
        options.flags.extend(flags.iter().cloned());
        let broker = options.start()?;
        pin_to(CpuRole::Client)?;
        Ok(BrokerTestbed { broker, namesrv, dir })
    }

    /// The directory of the broker's files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A connection of the bare client.
    pub fn connect(&self) -> anyhow::Result<BareClient> {
        self.broker.connect()
    }

    /// The target of a session of the client crate.
    pub fn session_target_args(&self, queues: u32) -> anyhow::Result<TargetArgs> {
        let namesrv = self.namesrv.address("listen")?.to_string();
        Ok(TargetArgs {
            namesrv,
            topic: None,
            queues,
            out: None,
            threads: 1,
            connections: 1,
            tls: None,
        })
    }
}

/// A closed loop of `in_flight` requests of `batch` messages.
pub fn closed_loop_args(in_flight: u32, batch: u32, size: usize, flush: FlushMode) -> LoadArgs {
    let rate = SendRate::Max;
    let count = None;
    let duration = None;
    let warmup = None;
    let producers = 1;
    LoadArgs { rate, in_flight, count, duration, warmup, size, batch, flush, producers }
}

/// A runtime whose tasks stay on this thread: that saves the wake-ups between threads.
pub fn current_thread_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}
