//! CPU, memory, open files and the lifetime of a process.

use anyhow::{Context as _, bail, ensure};
use ringmq_load::cpu::cpu_seconds;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Waits until this server accepts connections.
    pub fn wait_for_port(&mut self, address: SocketAddr) -> anyhow::Result<()> {
        let begun = Instant::now();
        while TcpStream::connect(address).is_err() {
            if let Some(status) = self.0.try_wait()? {
                bail!("the server ended before it was ready: {status}");
            }
            ensure!(begun.elapsed() < START_TIMEOUT, "the server does not listen on {address}");
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A free port on the loopback, for a server that cannot take port 0.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?)
}

/// Lets this program, and those that it starts, open this many files, or as many as the host allows. Returns how
/// many.
pub fn set_open_files_limit(requested: usize) -> anyhow::Result<usize> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let reachable = maximum.map_or(requested as u64, |hard_limit| hard_limit.min(requested as u64));
    let raised = Rlimit { current: Some(reachable), maximum };
    setrlimit(Resource::Nofile, raised).context("raising the limit of open files")?;
    Ok(reachable as usize)
}

/// CPU seconds that a process has used, all threads.
pub fn process_cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    read_cpu_seconds(&format!("/proc/{pid}/stat"))
}

/// CPU seconds that a thread of this process has used.
pub fn thread_cpu_seconds(id: rustix::thread::Pid) -> anyhow::Result<f64> {
    read_cpu_seconds(&format!("/proc/self/task/{id}/stat"))
}

fn read_cpu_seconds(stat_path: &str) -> anyhow::Result<f64> {
    cpu_seconds(Path::new(stat_path)).with_context(|| format!("no CPU time in {stat_path}"))
}

/// The resident set size of a process, in MiB.
pub fn resident_mib(pid: u32) -> anyhow::Result<f64> {
    memory_mib(&pid.to_string(), "VmRSS")
}

/// One of the sizes in a process's `status`, MiB.
pub fn memory_mib(process: &str, field: &str) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let text = line.with_context(|| format!("process {process} has no {field}"))?;
    let kib: f64 = text.split_whitespace().next().context("a number")?.parse()?;
    Ok(kib / 1024.0)
}
