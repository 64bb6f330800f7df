//! Runs an executor's tasks, and waits for its files and sockets. Only this module knows which
//! runtime is in use.
//!
//! `io_uring` uses glommio's tasks and timers and a ring of our own. `portable` uses tokio, epoll
//! and threads, for hosts that deny io_uring. Both use the same files with the same guarantees.

pub(crate) mod choice;
pub(crate) mod file;
mod portable;
pub(crate) mod ring;
mod tasks;
mod threads;

pub(crate) use tasks::TaskGroup;
pub(crate) use threads::PanicExitGuard;

use file::{AsyncSocket, DirectFile};
use glommio::{LocalExecutorBuilder, Placement};
use ring::UringDriver;
use ringmq_blocks::AlignedBuffer;
use rustix::event::PollFlags;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tasks::TaskSpawner;
use threads::IoThreadPool;

/// Threads that open and create files for an executor that has no disk yet.
const THREADS_MIN: usize = 2;

/// An executor's handle for tasks, timers, and file and socket I/O, on io_uring or the portable
/// runtime.
#[derive(Debug, Clone)]
pub(crate) struct IoRuntime {
    backend: IoBackend,
    threads: Rc<IoThreadPool>,
}

#[derive(Debug, Clone)]
enum IoBackend {
    IoUring(Rc<UringDriver>),
    Portable,
}

impl IoRuntime {
    /// Returns the same runtime with its own threads, for a disk with at most this many calls at
    /// the same time.
    pub(crate) fn with_own_thread_pool(&self, max_threads: usize) -> IoRuntime {
        IoRuntime {
            backend: self.backend.clone(),
            threads: Rc::new(self.threads.new_sibling(max_threads)),
        }
    }

    /// Returns the runtime's name in settings and metrics.
    pub(crate) fn name(&self) -> &'static str {
        match &self.backend {
            IoBackend::IoUring(_) => "io_uring",
            IoBackend::Portable => "portable",
        }
    }

    /// Returns a set of tasks that can be waited for together.
    pub(crate) fn task_group(&self) -> Rc<TaskGroup> {
        Rc::new(TaskGroup::new(match &self.backend {
            IoBackend::IoUring(ring) => {
                TaskSpawner::Glommio { low_priority: ring.low_priority_queue() }
            }
            IoBackend::Portable => TaskSpawner::Tokio,
        }))
    }

    /// Returns a timer for this time, which is at most 1 ms late. Only one task may use timers at a
    /// time.
    pub(crate) fn timer(&self, wait: Duration) -> RuntimeTimer {
        match &self.backend {
            IoBackend::IoUring(ring) => {
                ring.set_next_timer(Instant::now() + wait);
                RuntimeTimer::Glommio(glommio::timer::Timer::new(wait))
            }
            IoBackend::Portable => RuntimeTimer::Tokio(Box::pin(tokio::time::sleep(wait))),
        }
    }

    /// Waits for this time, or up to 10 ms longer.
    pub(crate) async fn sleep(&self, wait: Duration) {
        match &self.backend {
            IoBackend::IoUring(_) => glommio::timer::sleep(wait).await,
            IoBackend::Portable => tokio::time::sleep(wait).await,
        }
    }

    /// Writes a buffer. Returns how many of its bytes were written.
    pub(crate) async fn write(
        &self,
        file: &Rc<DirectFile>,
        buffer: Rc<AlignedBuffer>,
        at: u64,
    ) -> io::Result<usize> {
        match &self.backend {
            IoBackend::IoUring(ring) => ring.write(file, buffer, at).await,
            IoBackend::Portable => portable::write(&self.threads, file, buffer, at).await,
        }
    }

    /// Writes several buffers contiguously. Returns the number of bytes written.
    pub(crate) async fn write_vectored(
        &self,
        file: &Rc<DirectFile>,
        buffers: Vec<Rc<AlignedBuffer>>,
        at: u64,
    ) -> io::Result<usize> {
        match &self.backend {
            IoBackend::IoUring(ring) => ring.write_vectored(file, buffers, at).await,
            IoBackend::Portable => portable::write_vectored(&self.threads, file, buffers, at).await,
        }
    }

    /// Fills a buffer up to the end of the file. Position and length must be whole device blocks.
    pub(crate) async fn read(
        &self,
        file: &Rc<DirectFile>,
        buffer: AlignedBuffer,
        at: u64,
    ) -> io::Result<AlignedBuffer> {
        match &self.backend {
            IoBackend::IoUring(ring) => ring.read(file, buffer, at).await,
            IoBackend::Portable => portable::read(&self.threads, file, buffer, at).await,
        }
    }

    /// Makes everything durable that was written to a file.
    pub(crate) async fn sync(&self, file: &Rc<DirectFile>) -> io::Result<()> {
        match &self.backend {
            IoBackend::IoUring(ring) => ring.sync(file).await,
            IoBackend::Portable => portable::sync(&self.threads, file).await,
        }
    }

    /// Runs a blocking call on a pool thread, and waits for it.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let result = self.threads.spawn(call);
        match &self.backend {
            IoBackend::IoUring(ring) => ring.await_external(result).await,
            IoBackend::Portable => result.await,
        }
    }

    /// Waits until a socket is ready for one of `flags`, or broken. At most one task may wait to
    /// read and one to write.
    pub(crate) fn ready(&self, socket: &Rc<AsyncSocket>, flags: PollFlags) -> SocketReadiness {
        match &self.backend {
            IoBackend::IoUring(ring) => SocketReadiness::IoUring(ring.ready(socket, flags)),
            IoBackend::Portable => {
                SocketReadiness::Portable(portable::EpollReadiness::new(socket, flags))
            }
        }
    }

    /// Yields for one pass of the I/O loop, in which earlier operations are submitted and the tasks
    /// of completed ones are woken.
    pub(crate) async fn yield_to_io(&self) {
        match &self.backend {
            IoBackend::IoUring(ring) => ring.next_pass().await,
            IoBackend::Portable => tokio::task::yield_now().await,
        }
    }

    /// Switches to serving mode: the executor waits for events in the fastest way, and only
    /// [`IoRuntime::timer`] is punctual.
    pub(crate) fn enable_low_latency_waiting(&self) {
        if let IoBackend::IoUring(ring) = &self.backend {
            ring.set_max_blocking_wait(ring::LINGER_MAX);
        }
    }
}

/// A future for a socket's readiness. Dropping it cancels the wait.
#[derive(Debug)]
pub(crate) enum SocketReadiness {
    IoUring(ring::UringOperation),
    Portable(portable::EpollReadiness),
}

impl Future for SocketReadiness {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            SocketReadiness::IoUring(operation) => Pin::new(operation).poll(cx),
            SocketReadiness::Portable(ready) => Pin::new(ready).poll(cx),
        }
    }
}

/// A timer future of either runtime.
pub(crate) enum RuntimeTimer {
    Glommio(glommio::timer::Timer),
    Tokio(Pin<Box<tokio::time::Sleep>>),
}

impl Future for RuntimeTimer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match self.get_mut() {
            RuntimeTimer::Glommio(timer) => Pin::new(timer).poll(cx).map(drop),
            RuntimeTimer::Tokio(sleep) => sleep.as_mut().poll(cx),
        }
    }
}

/// Which I/O runtime an executor uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuntimeKind {
    IoUring,
    Portable,
}

/// If glommio's preemption timer fires between polling and running, the executor goes to sleep
/// although tasks could run. With 200 µs, one start in ten on a busy machine stood still for ever.
/// So the time is long, and nothing depends on the timer: the ring's poller is always ready to run,
/// and lets glommio check often enough.
const PREEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// Wake an executor that went to sleep too early nevertheless. Ten wake-ups a second cost nothing.
/// A watchdog has no timer while it is itself the task that could run, so there are two, and their
/// timers rarely expire together.
const WATCHDOG_INTERVALS: [Duration; 2] =
    [Duration::from_millis(100), Duration::from_millis(5_050)];

impl RuntimeKind {
    /// Returns the runtime's name in settings and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RuntimeKind::IoUring => "io_uring",
            RuntimeKind::Portable => "portable",
        }
    }

    /// Creates an executor on this thread, on its own CPU if one is named, and runs `work` on it.
    /// The executor polls for `busy_poll` after the last event before it sleeps.
    pub(crate) fn run<T>(
        self,
        cpu: Option<usize>,
        busy_poll: Duration,
        work: impl AsyncFnOnce(IoRuntime) -> T,
    ) -> anyhow::Result<T> {
        let threads = Rc::new(IoThreadPool::new(THREADS_MIN));
        // glommio's own pinning reads the CPU topology, and panics on that of some virtual machines.
        if let Some(cpu) = cpu {
            pin_to_cpu(cpu);
        }
        match self {
            RuntimeKind::IoUring => {
                let builder = LocalExecutorBuilder::new(Placement::Unbound)
                    .name("ringmq")
                    .io_memory(choice::REGISTERED_BYTES)
                    .preempt_timer(PREEMPT_INTERVAL);
                let executor =
                    ringmq_blocks::without_huge_pages(|| builder.make()).map_err(|error| {
                        choice::ring_error("cannot make an executor", &error.into())
                    })?;
                executor.run(async {
                    let watchdogs = WATCHDOG_INTERVALS.map(|interval| {
                        glommio::spawn_local(async move {
                            loop {
                                glommio::timer::sleep(interval).await;
                            }
                        })
                    });
                    let result = with_ring(busy_poll, threads, work).await;
                    // glommio leaks a task that has not ended when its executor does.
                    for watchdog in watchdogs {
                        let _: Option<()> = watchdog.cancel().await;
                    }
                    result
                })
            }
            RuntimeKind::Portable => Ok(portable::run(
                busy_poll,
                work(IoRuntime { backend: IoBackend::Portable, threads }),
            )?),
        }
    }
}

async fn with_ring<T>(
    busy_poll: Duration,
    threads: Rc<IoThreadPool>,
    work: impl AsyncFnOnce(IoRuntime) -> T,
) -> anyhow::Result<T> {
    // The first timer of an executor is some 9 ms late.
    glommio::timer::sleep(Duration::from_micros(1)).await;
    let ring = UringDriver::start(busy_poll);
    let ring = ring.map_err(|error| choice::ring_error("cannot make an io_uring", &error))?;
    let result = work(IoRuntime { backend: IoBackend::IoUring(Rc::clone(&ring)), threads }).await;
    ring.shut_down().await;
    Ok(result)
}

fn pin_to_cpu(cpu: usize) {
    let mut cpus = rustix::thread::CpuSet::new();
    cpus.set(cpu);
    if let Err(error) = rustix::thread::sched_setaffinity(None, &cpus) {
        tracing::warn!("an executor cannot stay on CPU {cpu}: {error}");
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Runs a test on the runtime that RINGMQ_RUNTIME names, io_uring by default.
    pub(crate) fn on_runtime<T>(test: impl AsyncFnOnce(IoRuntime) -> T) -> T {
        let kind = match std::env::var("RINGMQ_RUNTIME").as_deref() {
            Ok("portable") => RuntimeKind::Portable,
            _ => RuntimeKind::IoUring,
        };
        kind.run(None, Duration::ZERO, test).unwrap()
    }

    #[test]
    fn blocking_threads_are_not_pinned_to_their_executors_cpu() {
        let cpus = || rustix::thread::sched_getaffinity(None).unwrap();
        let all = cpus();
        let first = (0..).find(|cpu| all.is_set(*cpu));
        let test = async move |runtime: IoRuntime| {
            assert_eq!(cpus().count(), 1);
            assert_eq!(runtime.blocking(cpus).await, all);
        };
        for kind in [RuntimeKind::Portable, RuntimeKind::IoUring] {
            let pinned = move || kind.run(first, Duration::ZERO, test).unwrap();
            std::thread::spawn(pinned).join().unwrap();
        }
    }

    impl IoRuntime {
        /// Spawns a task, and returns a future for its result.
        pub(crate) fn spawn_joinable<T: 'static, F: Future<Output = T> + 'static>(
            &self,
            task: F,
        ) -> impl Future<Output = T> + use<T, F> {
            let (sender, result) = tokio::sync::oneshot::channel();
            self.task_group().spawn(async move { drop(sender.send(task.await)) });
            async move { result.await.unwrap() }
        }
    }
}
