//! Runs an executor's tasks, and waits for its files and sockets. Only this folder knows which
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

pub(crate) use tasks::Tasks;
pub(crate) use threads::EndsProcessOnPanic;

use file::{File, Socket};
use glommio::io::DmaBuffer;
use glommio::{LocalExecutorBuilder, Placement};
use ring::Ring;
use rustix::event::PollFlags;
use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tasks::Spawner;
use threads::Threads;

/// Threads that open and make files for an executor that has no disk yet.
const THREADS_MIN: usize = 2;

/// See the module.
#[derive(Debug, Clone)]
pub(crate) struct Runtime {
    engine: Engine,
    threads: Rc<Threads>,
}

#[derive(Debug, Clone)]
enum Engine {
    IoUring(Rc<Ring>),
    Portable,
}

impl Runtime {
    /// Returns the same runtime with its own threads, for a disk with at most this many calls at
    /// the same time.
    pub(crate) fn with_threads(&self, most: usize) -> Runtime {
        Runtime { engine: self.engine.clone(), threads: Rc::new(self.threads.another(most)) }
    }

    /// Returns its name in settings and metrics.
    pub(crate) fn name(&self) -> &'static str {
        match &self.engine {
            Engine::IoUring(_) => "io_uring",
            Engine::Portable => "portable",
        }
    }

    /// Returns a set of tasks that can be waited for together.
    pub(crate) fn tasks(&self) -> Rc<Tasks> {
        Rc::new(Tasks::new(match &self.engine {
            Engine::IoUring(ring) => Spawner::Glommio { behind: ring.behind() },
            Engine::Portable => Spawner::Tokio,
        }))
    }

    /// Returns a timer for this time, which is at most 1 ms late. Only one task may use timers at a
    /// time.
    pub(crate) fn timer(&self, wait: Duration) -> Timer {
        match &self.engine {
            Engine::IoUring(ring) => {
                ring.expects(Instant::now() + wait);
                Timer::Glommio(glommio::timer::Timer::new(wait))
            }
            Engine::Portable => Timer::Tokio(Box::pin(tokio::time::sleep(wait))),
        }
    }

    /// Waits for this time, or up to 10 ms longer.
    pub(crate) async fn sleep(&self, wait: Duration) {
        match &self.engine {
            Engine::IoUring(_) => glommio::timer::sleep(wait).await,
            Engine::Portable => tokio::time::sleep(wait).await,
        }
    }

    /// Writes a buffer. Returns how many of its bytes were written.
    pub(crate) async fn write(
        &self,
        file: &Rc<File>,
        buffer: Rc<DmaBuffer>,
        at: u64,
    ) -> io::Result<usize> {
        match &self.engine {
            Engine::IoUring(ring) => ring.write(file, buffer, at).await,
            Engine::Portable => portable::write(&self.threads, file, buffer, at).await,
        }
    }

    /// The same for several buffers, one after the other.
    pub(crate) async fn write_vectored(
        &self,
        file: &Rc<File>,
        buffers: Vec<Rc<DmaBuffer>>,
        at: u64,
    ) -> io::Result<usize> {
        match &self.engine {
            Engine::IoUring(ring) => ring.write_vectored(file, buffers, at).await,
            Engine::Portable => portable::write_vectored(&self.threads, file, buffers, at).await,
        }
    }

    /// Fills a buffer up to the end of the file. Position and length must be whole device blocks.
    pub(crate) async fn read(
        &self,
        file: &Rc<File>,
        buffer: DmaBuffer,
        at: u64,
    ) -> io::Result<DmaBuffer> {
        match &self.engine {
            Engine::IoUring(ring) => ring.read(file, buffer, at).await,
            Engine::Portable => portable::read(&self.threads, file, buffer, at).await,
        }
    }

    /// Makes everything durable that was written to a file.
    pub(crate) async fn sync(&self, file: &Rc<File>) -> io::Result<()> {
        match &self.engine {
            Engine::IoUring(ring) => ring.sync(file).await,
            Engine::Portable => portable::sync(&self.threads, file).await,
        }
    }

    /// Runs a call that blocks on a thread, and waits for it.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let ended = self.threads.begin(call);
        match &self.engine {
            Engine::IoUring(ring) => ring.beside(ended).await,
            Engine::Portable => ended.await,
        }
    }

    /// Waits until a socket is ready for one of these, or broken. At most one task may wait to read
    /// and one to write.
    pub(crate) fn ready(&self, socket: &Rc<Socket>, flags: PollFlags) -> Operation {
        match &self.engine {
            Engine::IoUring(ring) => Operation::IoUring(ring.ready(socket, flags)),
            Engine::Portable => Operation::Portable(portable::Ready::new(socket, flags)),
        }
    }

    /// Waits until the kernel has received everything that was begun before, and everything that
    /// waits for a finished operation knows it.
    pub(crate) async fn passed(&self) {
        match &self.engine {
            Engine::IoUring(ring) => ring.passed().await,
            Engine::Portable => tokio::task::yield_now().await,
        }
    }

    /// From now on the executor serves: it waits for events in the fastest way, and only
    /// [`Runtime::timer`] is punctual.
    pub(crate) fn serves(&self) {
        if let Engine::IoUring(ring) = &self.engine {
            ring.lingers(ring::ROUND_MAX);
        }
    }
}

/// A wait for a socket. Dropping it ends the wait.
#[derive(Debug)]
pub(crate) enum Operation {
    IoUring(ring::Operation),
    Portable(portable::Ready),
}

impl Future for Operation {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Operation::IoUring(operation) => Pin::new(operation).poll(cx),
            Operation::Portable(ready) => Pin::new(ready).poll(cx),
        }
    }
}

/// Ends at its time.
pub(crate) enum Timer {
    Glommio(glommio::timer::Timer),
    Tokio(Pin<Box<tokio::time::Sleep>>),
}

impl Future for Timer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match self.get_mut() {
            Timer::Glommio(timer) => Pin::new(timer).poll(cx).map(drop),
            Timer::Tokio(sleep) => sleep.as_mut().poll(cx),
        }
    }
}

/// The runtime of an executor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    IoUring {
        /// Bytes that each executor registers on its rings.
        ring_memory: usize,
    },
    Portable,
}

/// If glommio's preemption timer fires between polling and running, the executor goes to sleep
/// although tasks could run. With 200 µs, one start in ten on a busy machine stood still for ever.
/// So the time is long, and nothing depends on the timer: the ring's poller is always ready to run,
/// and lets glommio check often enough.
const PREEMPT: Duration = Duration::from_secs(2);
/// Wakes an executor that went to sleep too early nevertheless. Ten wake-ups a second cost nothing.
const PULSE: Duration = Duration::from_millis(100);

impl Kind {
    /// Returns its name in settings and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::IoUring { .. } => "io_uring",
            Kind::Portable => "portable",
        }
    }

    /// Makes an executor on this thread, on its own CPU if one is named, and runs `work` on it. The
    /// executor polls for `busy_poll` after the last event before it sleeps.
    pub(crate) fn run<T>(
        self,
        cpu: Option<usize>,
        busy_poll: Duration,
        work: impl AsyncFnOnce(Runtime) -> T,
    ) -> anyhow::Result<T> {
        let threads = Rc::new(Threads::new(THREADS_MIN));
        // glommio's own pinning reads the CPU topology, and panics on that of some virtual machines.
        if let Some(cpu) = cpu {
            pin(cpu);
        }
        match self {
            Kind::IoUring { ring_memory } => {
                let executor = LocalExecutorBuilder::new(Placement::Unbound)
                    .name("ringmq")
                    .io_memory(ring_memory)
                    .preempt_timer(PREEMPT)
                    .make()
                    .map_err(|error| choice::no_ring("cannot make an executor", &error.into()))?;
                executor.run(async {
                    let beats = Rc::new(Cell::new(true));
                    let beating = Rc::clone(&beats);
                    let pulse = glommio::spawn_local(async move {
                        while beating.get() {
                            glommio::timer::sleep(PULSE).await;
                        }
                    });
                    let result = with_ring(busy_poll, threads, work).await;
                    beats.set(false);
                    pulse.await;
                    result
                })
            }
            Kind::Portable => {
                Ok(portable::run(busy_poll, work(Runtime { engine: Engine::Portable, threads }))?)
            }
        }
    }
}

async fn with_ring<T>(
    busy_poll: Duration,
    threads: Rc<Threads>,
    work: impl AsyncFnOnce(Runtime) -> T,
) -> anyhow::Result<T> {
    // The first timer of an executor is some 9 ms late.
    glommio::timer::sleep(Duration::from_micros(1)).await;
    let ring = Ring::start(busy_poll);
    let ring = ring.map_err(|error| choice::no_ring("cannot make an io_uring", &error))?;
    let result = work(Runtime { engine: Engine::IoUring(Rc::clone(&ring)), threads }).await;
    ring.end().await;
    Ok(result)
}

/// Keeps this thread on one CPU.
fn pin(cpu: usize) {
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
    pub(crate) fn on_runtime<T>(test: impl AsyncFnOnce(Runtime) -> T) -> T {
        let kind = match std::env::var("RINGMQ_RUNTIME").as_deref() {
            Ok("portable") => Kind::Portable,
            _ => Kind::IoUring { ring_memory: 64 << 10 },
        };
        kind.run(None, Duration::ZERO, test).unwrap()
    }

    #[test]
    fn files_do_not_wait_for_the_cpu_of_their_executor() {
        let cpus = || rustix::thread::sched_getaffinity(None).unwrap();
        let all = cpus();
        let first = (0..).find(|cpu| all.is_set(*cpu));
        let test = async move |runtime: Runtime| {
            assert_eq!(cpus().count(), 1);
            assert_eq!(runtime.blocking(cpus).await, all);
        };
        for kind in [Kind::Portable, Kind::IoUring { ring_memory: 64 << 10 }] {
            let pinned = move || kind.run(first, Duration::ZERO, test).unwrap();
            std::thread::spawn(pinned).join().unwrap();
        }
    }

    impl Runtime {
        /// Runs a task. The result waits for it.
        pub(crate) fn join<T: 'static, F: Future<Output = T> + 'static>(
            &self,
            task: F,
        ) -> impl Future<Output = T> + use<T, F> {
            let (sender, result) = tokio::sync::oneshot::channel();
            self.tasks().spawn(async move { drop(sender.send(task.await)) });
            async move { result.await.unwrap() }
        }
    }
}
