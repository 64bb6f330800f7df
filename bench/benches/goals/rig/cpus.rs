//! CPU pinning for the broker and the client. On a machine with one CPU, they share it.

use anyhow::{Context as _, anyhow};
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::sync::OnceLock;
use std::time::Duration;

/// The broker's default `busy_poll_us`, for the servers that it is compared with.
pub const BUSY_POLL: Duration = Duration::from_micros(250);

/// The CPU that a thread is pinned to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuRole {
    /// The first CPU, which runs the broker's executor.
    Broker,
    /// The second CPU, which runs the client.
    Client,
}

impl CpuRole {
    /// The other CPU.
    pub fn other(self) -> CpuRole {
        if self == CpuRole::Broker { CpuRole::Client } else { CpuRole::Broker }
    }

    fn cpu(self) -> anyhow::Result<usize> {
        let allowed = all_cpus()?;
        let mut usable = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
        let first = usable.next().context("a CPU")?;
        Ok(match self {
            CpuRole::Broker => first,
            CpuRole::Client => usable.next().unwrap_or(first),
        })
    }
}

/// Pins this thread, and threads and processes that it starts, to one CPU.
pub fn pin_to(role: CpuRole) -> anyhow::Result<()> {
    let mut only = CpuSet::new();
    only.set(role.cpu()?);
    Ok(sched_setaffinity(None, &only)?)
}

/// Lets this thread, and threads and processes that it starts, run on every CPU.
pub fn unpin() -> anyhow::Result<()> {
    Ok(sched_setaffinity(None, &all_cpus()?)?)
}

/// An executor for this thread on the broker's CPU. It polls for this long before it sleeps.
pub fn executor_on_broker_cpu(busy_poll: Duration) -> anyhow::Result<LocalExecutor> {
    let placement = Placement::Fixed(CpuRole::Broker.cpu()?);
    let built = LocalExecutorBuilder::new(placement).spin_before_park(busy_poll).make();
    built.map_err(|error| anyhow!("cannot make an executor: {error}"))
}

/// The CPUs that this process had when it started.
fn all_cpus() -> anyhow::Result<CpuSet> {
    static ALL: OnceLock<CpuSet> = OnceLock::new();
    let now = sched_getaffinity(None)?;
    Ok(*ALL.get_or_init(|| now))
}
