//! CPU during a run: of the generator, of the host, and of a broker on this host.
//!
//! A thread reads /proc once a second, so the report shows if the generator is saturated or the
//! host busy with other work. The unit is cores: 1.5 is one core and a half. On other systems than
//! Linux nothing is measured.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};

use crate::run::LoadRun;

/// The unit of CPU times in /proc (USER_HZ). It is the same on all architectures of RingMQ.
const TICKS_PER_SECOND: f64 = 100.0;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// CPU usage during a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct CpuUsage {
    pub host_cores: usize,
    pub generator_busy_cores_mean: f64,
    pub host_busy_cores_mean: f64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub broker_busy_cores_mean: Option<f64>,
    pub seconds: Vec<CpuSecond>,
}

/// CPU usage during one second.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct CpuSecond {
    pub second: f64,
    pub generator_busy_cores: f64,
    pub host_busy_cores: f64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub broker_busy_cores: Option<f64>,
}

/// The CPU tick counters at one moment.
#[derive(Debug, Clone, Copy)]
struct CpuSample {
    at_ns: u64,
    generator_ticks: u64,
    host_busy_ticks: u64,
    broker_ticks: Option<u64>,
}

/// A thread that samples CPU usage.
#[derive(Debug)]
pub struct CpuSampler {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<CpuSample>>,
}

impl CpuSampler {
    /// Starts sampling, including a broker if its process is known. `None` without /proc. A process
    /// that does not exist is an error.
    pub fn start(
        run: &Arc<LoadRun>,
        broker_pid: Option<u32>,
    ) -> anyhow::Result<Option<CpuSampler>> {
        let proc = PathBuf::from("/proc");
        if let Some(pid) = broker_pid
            && process_ticks(&proc, &pid.to_string()).is_none()
        {
            bail!("--broker-pid {pid}: this host has no such process");
        }
        if read_sample(&proc, run.clock.now_ns(), broker_pid).is_none() {
            return Ok(None);
        }
        let run = Arc::clone(run);
        let (stop, stopped) = mpsc::channel();
        let watch = move || {
            let mut samples = Vec::new();
            loop {
                samples.extend(read_sample(&proc, run.clock.now_ns(), broker_pid));
                if stopped.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    samples.extend(read_sample(&proc, run.clock.now_ns(), broker_pid));
                    return samples;
                }
            }
        };
        let thread = std::thread::Builder::new().name("cpu".into()).spawn(watch);
        Ok(Some(CpuSampler {
            stop,
            thread: thread.context("starting the thread that watches CPU")?,
        }))
    }

    /// Stops the thread. The means cover approximately `from_ns` to `to_ns`.
    pub fn finish(self, from_ns: u64, to_ns: u64) -> CpuUsage {
        // The thread may have ended already.
        let _ = self.stop.send(());
        let samples = self.thread.join().unwrap_or_default();
        summarize(&samples, from_ns, to_ns)
    }
}

fn summarize(samples: &[CpuSample], from_ns: u64, to_ns: u64) -> CpuUsage {
    let mut seconds: Vec<CpuSecond> = Vec::new();
    for pair in samples.windows(2) {
        // The last sample may follow the one before at once, and ticks are too coarse for that.
        if pair[1].at_ns - pair[0].at_ns > 100_000_000 {
            seconds.push(usage_between(&pair[0], &pair[1]));
        }
    }
    let first = samples.iter().rev().find(|sample| sample.at_ns <= from_ns).or(samples.first());
    let last = samples.iter().find(|sample| sample.at_ns >= to_ns).or(samples.last());
    let mean = match (first, last) {
        (Some(first), Some(last)) if last.at_ns > first.at_ns => Some(usage_between(first, last)),
        _ => None,
    };
    let mean_of = |get: fn(&CpuSecond) -> f64| mean.as_ref().map_or(0.0, get);
    CpuUsage {
        host_cores: std::thread::available_parallelism().map_or(1, usize::from),
        generator_busy_cores_mean: mean_of(|mean| mean.generator_busy_cores),
        host_busy_cores_mean: mean_of(|mean| mean.host_busy_cores),
        broker_busy_cores_mean: mean.as_ref().and_then(|mean| mean.broker_busy_cores),
        seconds,
    }
}

fn usage_between(a: &CpuSample, b: &CpuSample) -> CpuSecond {
    let elapsed = (b.at_ns - a.at_ns) as f64 / 1e9;
    let cores = |a: u64, b: u64| b.saturating_sub(a) as f64 / TICKS_PER_SECOND / elapsed;
    CpuSecond {
        second: a.at_ns as f64 / 1e9,
        generator_busy_cores: cores(a.generator_ticks, b.generator_ticks),
        host_busy_cores: cores(a.host_busy_ticks, b.host_busy_ticks),
        broker_busy_cores: a.broker_ticks.zip(b.broker_ticks).map(|(a, b)| cores(a, b)),
    }
}

fn read_sample(proc: &Path, at_ns: u64, broker_pid: Option<u32>) -> Option<CpuSample> {
    Some(CpuSample {
        at_ns,
        generator_ticks: process_ticks(proc, "self")?,
        host_busy_ticks: host_ticks(proc)?,
        broker_ticks: broker_pid.and_then(|pid| process_ticks(proc, &pid.to_string())),
    })
}

/// The process that listens at a port of the loopback. `None` if it is this one, or of another user
/// and invisible.
pub fn pid_listening_on_loopback(port: u16) -> Option<u32> {
    let pid = listener_pid(Path::new("/proc"), port)?;
    (pid != std::process::id()).then_some(pid)
}

fn listener_pid(proc: &Path, port: u16) -> Option<u32> {
    const LISTENING: &str = "0A";
    let table = fs::read_to_string(proc.join("net/tcp")).ok()?;
    let inode = table.lines().find_map(|line| {
        // sl, local address, remote address, state, queues, timer, retransmits, uid, timeout, inode
        let mut fields = line.split_whitespace();
        let (address, local_port) = fields.nth(1)?.split_once(':')?;
        let state = fields.nth(1)?;
        let reachable = address.ends_with("7F") || address == "00000000";
        let ours =
            reachable && state == LISTENING && u16::from_str_radix(local_port, 16) == Ok(port);
        if ours { fields.nth(5).map(str::to_owned) } else { None }
    })?;
    let socket = format!("socket:[{inode}]");
    let holds = |pid: &u32| {
        let open = fs::read_dir(proc.join(pid.to_string()).join("fd")).into_iter().flatten();
        open.flatten().any(|file| {
            fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str())
        })
    };
    let processes = fs::read_dir(proc).ok()?.flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.into_iter().find(holds)
}

/// User and system time of a process with all its threads.
fn process_ticks(proc: &Path, process: &str) -> Option<u64> {
    read_ticks(&proc.join(process).join("stat"))
}

/// CPU seconds of a process or a thread, from its `stat` in /proc.
pub fn cpu_seconds(stat: &Path) -> Option<f64> {
    read_ticks(stat).map(|ticks| ticks as f64 / TICKS_PER_SECOND)
}

fn read_ticks(stat: &Path) -> Option<u64> {
    let stat = fs::read_to_string(stat).ok()?;
    // The name in parentheses may hold anything; what follows begins with field 3.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Busy ticks summed over all CPUs.
fn host_ticks(proc: &Path) -> Option<u64> {
    let stat = fs::read_to_string(proc.join("stat")).ok()?;
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    // user nice system idle iowait irq softirq steal. `user` includes guests.
    let busy = |(at, ticks): (usize, &str)| match at {
        3 | 4 => Some(0),
        _ => ticks.parse::<u64>().ok(),
    };
    fields.take(8).enumerate().map(busy).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_proc() -> tempfile::TempDir {
        let proc = tempfile::tempdir().unwrap();
        fs::create_dir(proc.path().join("self")).unwrap();
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 100 0 0 0 700 300 0 0 20 0 4 0 5 6 7";
        fs::write(proc.path().join("self/stat"), stat).unwrap();
        let stat = "cpu  100 1 50 9000 800 7 8 4 0 0\ncpu0 1 2 3\n";
        fs::write(proc.path().join("stat"), stat).unwrap();
        proc
    }

    #[test]
    fn ticks_are_read() {
        let proc = fake_proc();
        let seen = read_sample(proc.path(), 5, Some(77)).unwrap();
        assert_eq!(
            (seen.generator_ticks, seen.host_busy_ticks, seen.broker_ticks),
            (1_000, 170, None)
        );
        assert!(read_sample(&proc.path().join("self"), 5, None).is_none());
    }

    #[test]
    fn a_listener_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(super::listener_pid(Path::new("/proc"), port), Some(std::process::id()));
        assert_eq!(pid_listening_on_loopback(port), None, "it is this process");
        drop(listener);
        assert_eq!(super::listener_pid(Path::new("/proc"), port), None);
    }

    #[test]
    fn means_are_over_the_measured_time() {
        let at = |second: u64, generator: u64| CpuSample {
            at_ns: second * 1_000_000_000,
            generator_ticks: generator,
            host_busy_ticks: 2 * generator,
            broker_ticks: Some(generator / 2),
        };
        let samples = [at(0, 0), at(1, 200), at(2, 250), at(3, 300), at(4, 700)];
        let cpu = summarize(&samples, 1_200_000_000, 2_900_000_000);
        assert_eq!(cpu.generator_busy_cores_mean, 0.5);
        assert_eq!(cpu.host_busy_cores_mean, 1.0);
        assert_eq!(cpu.broker_busy_cores_mean, Some(0.25));
        let series: Vec<f64> = cpu.seconds.iter().map(|s| s.generator_busy_cores).collect();
        assert_eq!(series, [2.0, 0.5, 0.5, 4.0]);
    }
}
