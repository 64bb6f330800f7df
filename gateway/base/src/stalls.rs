//! Keeps requests from holding the threads of the runtime, and measures how long they do.

use std::future::poll_fn;
use std::num::NonZero;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Compressing, decompressing or parsing more than this takes too long for a thread of the runtime.
pub const OFFLOAD_THRESHOLD_BYTES: usize = 64 << 10;
/// A stall is reported for one or two such periods.
const REPORT_PERIOD: Duration = Duration::from_secs(60);
/// The low bits of an entry are µs, and the others the number of its period.
const MICROS_BITS: u32 = 36;

/// Records the longest times for which a task blocked a runtime thread, and limits concurrent large
/// jobs.
#[derive(Debug)]
pub struct RuntimeStallMonitor {
    started_at: Instant,
    /// The longest stall of the latest even period, and of the latest odd one.
    longest_stall_by_period: [AtomicU64; 2],
    offload_permits: Semaphore,
}

impl Default for RuntimeStallMonitor {
    fn default() -> RuntimeStallMonitor {
        let permits = Semaphore::new(std::thread::available_parallelism().map_or(1, NonZero::get));
        RuntimeStallMonitor {
            started_at: Instant::now(),
            longest_stall_by_period: Default::default(),
            offload_permits: permits,
        }
    }
}

thread_local! {
    /// The task that this thread polls has handed the runtime's work to another thread.
    static IS_ASIDE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl RuntimeStallMonitor {
    /// Runs a task, and records how long each poll holds its thread.
    pub async fn run_measuring_polls<T>(&self, task: impl Future<Output = T> + Unpin) -> T {
        let mut task = pin!(task);
        poll_fn(|context| {
            let started_at = Instant::now();
            let polled = task.as_mut().poll(context);
            if !IS_ASIDE.take() {
                self.record_stall(started_at, started_at.elapsed());
            }
            polled
        })
        .await
    }

    /// Runs large work with `block_in_place`, as many jobs at a time as there are CPUs. The permit
    /// is released after the first poll.
    pub async fn offload_if<T>(&self, is_large: bool, work: impl Future<Output = T> + Unpin) -> T {
        if !is_large || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            return work.await;
        }
        let mut permit = self.offload_permits.acquire().await.ok();
        let mut work = pin!(work);
        poll_fn(|context| {
            IS_ASIDE.set(true);
            let polled = tokio::task::block_in_place(|| work.as_mut().poll(context));
            drop(permit.take());
            polled
        })
        .await
    }

    fn period_number(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.started_at).as_secs() / REPORT_PERIOD.as_secs()
    }

    fn record_stall(&self, at: Instant, elapsed: Duration) {
        let period = self.period_number(at);
        let micros = (elapsed.as_micros() as u64).min((1 << MICROS_BITS) - 1);
        let longest = &self.longest_stall_by_period[period as usize % 2];
        let entry = period << MICROS_BITS | micros;
        // Most polls write nothing, so threads share the cache line.
        if longest.load(Relaxed) < entry {
            longest.fetch_max(entry, Relaxed);
        }
    }

    /// The longest stall of this period and the one before.
    pub fn longest_recent_stall(&self, now: Instant) -> Duration {
        let entries = self.longest_stall_by_period.iter().map(|entry| entry.load(Relaxed));
        let recent = entries.filter(|entry| (entry >> MICROS_BITS) + 1 >= self.period_number(now));
        Duration::from_micros(recent.map(|entry| entry % (1 << MICROS_BITS)).max().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_reported_until_the_next_period_is_over() {
        let stalls = RuntimeStallMonitor::default();
        let at = |periods| stalls.started_at + REPORT_PERIOD * periods;
        let ms = Duration::from_millis;
        stalls.record_stall(at(0), ms(30));
        stalls.record_stall(at(0), ms(5));
        stalls.record_stall(at(1), ms(7));
        assert_eq!(
            [1, 2, 3].map(|now| stalls.longest_recent_stall(at(now))),
            [ms(30), ms(7), ms(0)]
        );
        stalls.record_stall(at(2), ms(1));
        assert_eq!(stalls.longest_recent_stall(at(2)), ms(7));
    }

    #[test]
    fn large_work_lets_other_tasks_run() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let large = runtime.spawn(async {
            let (done, is_done) = std::sync::mpsc::channel();
            let work = async move {
                tokio::spawn(async move { done.send(()).unwrap() });
                is_done.recv_timeout(Duration::from_secs(60))
            };
            RuntimeStallMonitor::default().offload_if(true, pin!(work)).await
        });
        assert_eq!(runtime.block_on(large).unwrap(), Ok(()));
    }
}
