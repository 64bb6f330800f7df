//! Threads for calls that block.
//!
//! Invariants:
//! - a call that does not end takes one thread, and the pools of other disks have their own;
//! - threads start when there is work for them, and end after [`IDLE_TIMEOUT`] without any.

use rustix::thread::CpuSet;
use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;

/// A thread without work ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Stack size of a pool thread. The calls need little, and most of it is never touched.
const STACK_BYTES: usize = 256 << 10;

type BlockingCall = Box<dyn FnOnce() + Send>;

/// A pool of threads for blocking calls, started on demand.
#[derive(Debug)]
pub(crate) struct IoThreadPool {
    queue: Arc<CallQueue>,
    threads_max: usize,
    /// The CPUs on which the threads may run. Their executor may be kept on one CPU, where they
    /// would delay it.
    cpus: Option<CpuSet>,
}

#[derive(Default)]
struct CallQueue {
    state: Mutex<CallQueueState>,
    job_ready: Condvar,
}

#[derive(Default)]
struct CallQueueState {
    jobs: VecDeque<BlockingCall>,
    threads: usize,
    /// Threads that wait for a job.
    idle: usize,
    is_closed: bool,
}

impl std::fmt::Debug for CallQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.lock();
        let mut shown = f.debug_struct("CallQueue");
        shown.field("jobs", &state.jobs.len()).field("threads", &state.threads).finish()
    }
}

impl CallQueue {
    fn lock(&self) -> MutexGuard<'_, CallQueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs jobs on this thread until the pool closes or the thread is idle for too long.
    fn run(&self) {
        let mut state = self.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                drop(state);
                job();
                state = self.lock();
                continue;
            }
            if state.is_closed {
                break;
            }
            state.idle += 1;
            let (woken, waited) = self
                .job_ready
                .wait_timeout(state, IDLE_TIMEOUT)
                .unwrap_or_else(PoisonError::into_inner);
            state = woken;
            state.idle -= 1;
            if waited.timed_out() && state.jobs.is_empty() {
                break;
            }
        }
        state.threads -= 1;
    }
}

impl IoThreadPool {
    /// Creates a pool of at most this many threads, which may run on the same CPUs as the calling
    /// thread now.
    pub(crate) fn new(threads_max: usize) -> IoThreadPool {
        let cpus = rustix::thread::sched_getaffinity(None).ok();
        IoThreadPool { queue: Arc::default(), threads_max, cpus }
    }

    /// Creates a separate pool with the same CPU affinity, such as for another disk.
    pub(crate) fn new_sibling(&self, threads_max: usize) -> IoThreadPool {
        IoThreadPool { queue: Arc::default(), threads_max, cpus: self.cpus }
    }

    /// Starts a call at once, and returns a future for its result that any executor can await. If
    /// the future is dropped, the call continues.
    pub(crate) fn spawn<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        call: F,
    ) -> impl Future<Output = T> + use<T, F> {
        let (sender, result) = oneshot::channel();
        // The future may have been dropped.
        self.push(Box::new(move || drop(sender.send(call()))));
        async move { result.await.expect("a call that was begun ends") }
    }

    fn push(&self, job: BlockingCall) {
        let mut state = self.queue.lock();
        state.jobs.push_back(job);
        if state.idle >= state.jobs.len() || state.threads >= self.threads_max {
            drop(state);
            return self.queue.job_ready.notify_one();
        }
        state.threads += 1;
        drop(state);
        let queue = Arc::clone(&self.queue);
        let cpus = self.cpus;
        let thread = std::thread::Builder::new().name("ringmq-disk".to_owned());
        let started = thread.stack_size(STACK_BYTES).spawn(move || {
            let _ends_process = PanicExitGuard;
            if let Some(cpus) = cpus {
                // Without permission for this, the thread runs where its executor does.
                let _ = rustix::thread::sched_setaffinity(None, &cpus);
            }
            queue.run();
        });
        if let Err(error) = started {
            let mut state = self.queue.lock();
            state.threads -= 1;
            if state.threads == 0 {
                // Otherwise nothing would do these jobs.
                tracing::warn!(
                    "cannot start a thread, so work on files delays the executor: {error}"
                );
                let jobs = std::mem::take(&mut state.jobs);
                drop(state);
                jobs.into_iter().for_each(|job| job());
            }
        }
    }
}

impl Drop for IoThreadPool {
    fn drop(&mut self) {
        self.queue.lock().is_closed = true;
        self.queue.job_ready.notify_all();
    }
}

/// Ends the process when a thread panics. Otherwise the other threads would continue without a
/// shard or a transfer.
pub(crate) struct PanicExitGuard;

impl Drop for PanicExitGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let thread = std::thread::current();
            eprintln!(
                "ringmq-broker: {} panicked (message above): the process ends, acknowledged messages \
                 are on disk; please report this",
                thread.name().unwrap_or("a thread")
            );
            std::process::exit(70);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    #[test]
    fn calls_run_concurrently_up_to_the_limit_and_the_rest_are_queued() {
        let threads = IoThreadPool::new(2);
        let (began, begun) = channel();
        let hanging: Vec<_> = (0..2)
            .map(|_| {
                let (go, may_go) = channel::<()>();
                let began = began.clone();
                let call = threads.spawn(move || {
                    began.send(()).unwrap();
                    may_go.recv().unwrap();
                    7
                });
                (go, call)
            })
            .collect();
        (0..2).for_each(|_| begun.recv().unwrap());
        let third = threads.spawn(move || began.send(()).unwrap());
        assert!(begun.recv_timeout(Duration::from_millis(50)).is_err(), "two threads at most");
        for (go, call) in hanging {
            go.send(()).unwrap();
            assert_eq!(block_on(call), 7);
        }
        begun.recv().unwrap();
        block_on(third);
        let left = threads.spawn(|| 1);
        let queue = Arc::clone(&threads.queue);
        drop(threads);
        assert_eq!(block_on(left), 1, "what was begun ends");
        while queue.lock().threads > 0 {
            std::thread::yield_now();
        }
    }
}
