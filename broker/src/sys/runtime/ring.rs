//! The executor's own io_uring for everything that messages need: it reads, writes and syncs files,
//! and waits for sockets.
//!
//! glommio's ring could do all of this. But each round of its loop enters the kernel three times to
//! set its timers, and a message needs two rounds: when it arrives and when it was written. With 7
//! µs for a system call that was a fifth of the time of one durable message (`goals one`: 1.27 of
//! disk and loopback, 1.07 with this ring). This ring enters the kernel once with everything that
//! arrived together, and finds finished operations without it. glommio still runs tasks and timers.
//!
//! Falling asleep and waking through glommio takes some ten system calls, at least 100 µs. That was
//! most of an executor's work for a consumer that catches up. So an executor with nothing to do
//! first waits here, in one system call, and goes to sleep only when nothing has arrived for a
//! while.
//!
//! On a virtual machine a sleeping CPU takes about 50 µs to wake, and a single message pays that
//! twice. So an executor polls before it waits (`busy_poll_us`), but only briefly if clients may
//! need its CPU.
//!
//! Invariants:
//! - what the kernel uses is held until it reports the end of the operation, even if nothing waits
//!   for it any more;
//! - a sleeping poller is woken by each operation that ends and by each that begins;
//! - the executor waits here only if none of its tasks can run, and not beyond the time at which
//!   glommio has something to do.

use super::file::{AsyncSocket, DirectFile};
use super::tasks::{TaskGroup, TaskSpawner};
use crate::signal::{TaskWaiters, WakeSignal};
use glommio::io::BufferedFile;
use glommio::{Shares, TaskQueueHandle};
use io_uring::{IoUring, opcode, squeue, types};
use ringmq_blocks::AlignedBuffer;
use rustix::event::{EventfdFlags, PollFlags, eventfd};
use slab::Slab;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{Ordering, fence};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// Size of the submission queue. More operations are submitted in several steps.
const SQ_ENTRIES: u32 = 256;
/// Size of the completion queue. The kernel keeps completions that do not fit, but must be entered
/// for them.
const CQ_ENTRIES: u32 = 4096;
/// A wait for a socket stays queued for this many passes of the poller, so that it can go to the
/// kernel together with the write that the last request may cause.
const SUBMIT_DELAY_PASSES: u32 = 4;
/// While glommio's own ring has something in progress, the poller lets it check this often.
const GLOMMIO_INTERVAL: Duration = Duration::from_micros(500);
/// With nothing in progress on its ring, glommio checks this often, and the executor waits here for
/// this long after the last event before it goes to sleep. A timer of glommio that was not
/// announced with [`UringDriver::set_next_timer`] may be late by this time.
pub(crate) const LINGER_MAX: Duration = Duration::from_millis(10);
/// Long enough to be a timer, and over before glommio would park: it polls its rings once more first.
const YIELD_SLEEP: Duration = Duration::from_micros(1);
/// Share of the executor's time for low-priority tasks, under load. The others have 1000.
const LOW_PRIORITY_SHARES: usize = 250;
/// Marks the user data of a request that cancels an operation, together with the operation's key.
const CANCEL_FLAG: u64 = 1 << 63;

/// Files, sockets and buffers that must stay alive while the kernel uses them.
#[derive(Debug)]
enum KeptAliveForKernel {
    File { _file: Rc<DirectFile>, _buffer: Option<Rc<AlignedBuffer>> },
    Vectored { _file: Rc<DirectFile>, _buffers: Vec<Rc<AlignedBuffer>>, _vectors: Vec<libc::iovec> },
    Socket { _socket: Rc<AsyncSocket> },
}

#[derive(Debug)]
enum OperationState {
    Running(Option<Waker>),
    Completed(i32),
    /// The future was dropped. The entry is freed after this many completions.
    Abandoned(u8),
}

/// An executor's own io_uring, with its operations in flight and its poller.
pub(crate) struct UringDriver {
    uring: RefCell<IoUring>,
    operations: RefCell<Slab<(OperationState, Option<KeptAliveForKernel>)>>,
    /// Operations that are not submitted yet.
    queued: RefCell<VecDeque<squeue::Entry>>,
    /// A queued operation must be submitted in the next pass.
    must_submit_next_pass: Cell<bool>,
    /// Wakes the poller when it sleeps.
    poller_wakeup: WakeSignal,
    is_asleep: Cell<bool>,
    /// Signalled for each completion while the poller sleeps.
    event_fd: OwnedFd,
    passes: Cell<u64>,
    pass_waiters: TaskWaiters,
    /// Number of operations in progress outside of this ring.
    external_ops: Cell<usize>,
    /// When glommio has to check its timers.
    next_timer: Cell<Option<Instant>>,
    /// The queue of low-priority tasks.
    low_priority: TaskQueueHandle,
    /// How long the executor may block in this ring. `None` until [`UringDriver::set_max_blocking_wait`] is called.
    max_blocking_wait: Cell<Option<Duration>>,
    has_finished: Cell<bool>,
    tasks: Rc<TaskGroup>,
}

impl std::fmt::Debug for UringDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UringDriver").field("operations", &self.operations.borrow().len()).finish()
    }
}

impl UringDriver {
    /// Creates the ring of this executor and its poller, which polls for `busy_poll` after the last
    /// event before it sleeps. [`UringDriver::shut_down`] must be called.
    pub(crate) fn start(busy_poll: Duration) -> io::Result<Rc<UringDriver>> {
        let uring = build_uring()?;
        let event_fd = eventfd(0, EventfdFlags::CLOEXEC)?;
        uring.submitter().register_eventfd(event_fd.as_raw_fd())?;
        let event_reader = event_fd.try_clone()?;
        let low_priority = glommio::executor().create_task_queue(
            Shares::Static(LOW_PRIORITY_SHARES),
            glommio::Latency::NotImportant,
            "behind",
        );
        let ring = Rc::new(UringDriver {
            uring: RefCell::new(uring),
            operations: RefCell::default(),
            queued: RefCell::default(),
            must_submit_next_pass: Cell::new(false),
            poller_wakeup: WakeSignal::default(),
            is_asleep: Cell::new(false),
            event_fd,
            passes: Cell::new(0),
            pass_waiters: TaskWaiters::default(),
            external_ops: Cell::new(0),
            next_timer: Cell::new(None),
            low_priority,
            max_blocking_wait: Cell::new(None),
            has_finished: Cell::new(false),
            tasks: Rc::new(TaskGroup::new(TaskSpawner::Glommio { low_priority })),
        });
        ring.tasks.spawn(Rc::clone(&ring).run_poller(busy_poll));
        ring.tasks.spawn(Rc::clone(&ring).watch_eventfd(event_reader));
        Ok(ring)
    }

    /// Writes a buffer. Returns how many of its bytes were written.
    pub(crate) async fn write(
        self: &Rc<Self>,
        file: &Rc<DirectFile>,
        buffer: Rc<AlignedBuffer>,
        at: u64,
    ) -> io::Result<usize> {
        let start = buffer.as_ptr();
        let bytes = buffer.len() as u32;
        let entry =
            opcode::Write::new(types::Fd(file.as_fd().as_raw_fd()), start, bytes).offset(at);
        self.begin_urgent_file_operation(entry.build(), file, Some(buffer)).await
    }

    /// Writes several buffers contiguously. Returns the number of bytes written.
    pub(crate) async fn write_vectored(
        self: &Rc<Self>,
        file: &Rc<DirectFile>,
        buffers: Vec<Rc<AlignedBuffer>>,
        at: u64,
    ) -> io::Result<usize> {
        let vector = |buffer: &Rc<AlignedBuffer>| libc::iovec {
            iov_base: buffer.as_ptr().cast_mut().cast(),
            iov_len: buffer.len(),
        };
        let vectors: Vec<_> = buffers.iter().map(vector).collect();
        let fd = types::Fd(file.as_fd().as_raw_fd());
        let entry = opcode::Writev::new(fd, vectors.as_ptr(), vectors.len() as u32).offset(at);
        self.must_submit_next_pass.set(true);
        let resources = KeptAliveForKernel::Vectored {
            _file: Rc::clone(file),
            _buffers: buffers,
            _vectors: vectors,
        };
        self.begin(entry.build(), resources).await
    }

    /// Fills a buffer up to the end of the file. Position and length must be whole device blocks.
    pub(crate) async fn read(
        self: &Rc<Self>,
        file: &Rc<DirectFile>,
        mut buffer: AlignedBuffer,
        at: u64,
    ) -> io::Result<AlignedBuffer> {
        let start = buffer.as_bytes_mut().as_mut_ptr();
        let bytes = buffer.len() as u32;
        let entry = opcode::Read::new(types::Fd(file.as_fd().as_raw_fd()), start, bytes).offset(at);
        let buffer = Rc::new(buffer);
        let read =
            self.begin_urgent_file_operation(entry.build(), file, Some(Rc::clone(&buffer))).await?;
        let mut buffer = Rc::into_inner(buffer).expect("the operation has ended");
        buffer.trim_to_size(read);
        Ok(buffer)
    }

    /// Makes everything durable that was written to a file.
    pub(crate) async fn sync(self: &Rc<Self>, file: &Rc<DirectFile>) -> io::Result<()> {
        let entry = opcode::Fsync::new(types::Fd(file.as_fd().as_raw_fd()));
        let entry = entry.flags(types::FsyncFlags::DATASYNC).build();
        self.begin_urgent_file_operation(entry, file, None).await.map(drop)
    }

    /// Waits until a socket is ready for one of `flags`, or broken.
    pub(crate) fn ready(
        self: &Rc<Self>,
        socket: &Rc<AsyncSocket>,
        flags: PollFlags,
    ) -> UringOperation {
        let fd = types::Fd(socket.as_fd().as_raw_fd());
        let entry = opcode::PollAdd::new(fd, u32::from(flags.bits())).build();
        self.begin(entry, KeptAliveForKernel::Socket { _socket: Rc::clone(socket) })
    }

    /// Waits for the poller's next pass, in which earlier operations are submitted and the tasks of
    /// completed ones are woken.
    pub(crate) async fn next_pass(&self) {
        let before = self.passes.get();
        self.wake();
        self.pass_waiters.wait_while(|| self.passes.get() == before).await;
    }

    /// Returns the task queue that gets a fifth of the time.
    pub(super) fn low_priority_queue(&self) -> TaskQueueHandle {
        self.low_priority
    }

    /// Lets the executor block in this ring for up to `max_wait` before it goes to sleep.
    pub(super) fn set_max_blocking_wait(&self, max_wait: Duration) {
        // This needs Linux 5.11.
        if self.uring.borrow().params().is_feature_ext_arg() {
            self.max_blocking_wait.set(Some(max_wait));
        }
    }

    /// Waits for an operation outside of this ring.
    pub(super) async fn await_external<T>(&self, operation: impl Future<Output = T>) -> T {
        self.external_ops.set(self.external_ops.get() + 1);
        let result = operation.await;
        self.external_ops.set(self.external_ops.get() - 1);
        result
    }

    /// Announces the next of glommio's timers that must not be late.
    pub(super) fn set_next_timer(&self, timer: Instant) {
        self.next_timer.set(Some(timer));
    }

    /// Ends the poller. Nothing may wait for an operation any more.
    pub(crate) async fn shut_down(&self) {
        self.has_finished.set(true);
        self.poller_wakeup.set();
        if let Err(error) = rustix::io::write(&self.event_fd, &1u64.to_ne_bytes()) {
            tracing::warn!("cannot end the ring: {error}");
        }
        self.tasks.join_all().await;
    }

    fn begin_urgent_file_operation(
        self: &Rc<Self>,
        entry: squeue::Entry,
        file: &Rc<DirectFile>,
        buffer: Option<Rc<AlignedBuffer>>,
    ) -> UringOperation {
        self.must_submit_next_pass.set(true);
        self.begin(entry, KeptAliveForKernel::File { _file: Rc::clone(file), _buffer: buffer })
    }

    fn begin(
        self: &Rc<Self>,
        entry: squeue::Entry,
        resources: KeptAliveForKernel,
    ) -> UringOperation {
        let key =
            self.operations.borrow_mut().insert((OperationState::Running(None), Some(resources)));
        self.queue(entry.user_data(key as u64));
        UringOperation { ring: Rc::clone(self), key }
    }

    fn queue(&self, entry: squeue::Entry) {
        self.queued.borrow_mut().push_back(entry);
        self.wake();
    }

    fn wake(&self) {
        if self.is_asleep.get() {
            self.poller_wakeup.set();
        }
    }

    /// Submits the queued operations to the kernel.
    fn submit(&self) {
        let mut uring = self.uring.borrow_mut();
        let mut queued = self.queued.borrow_mut();
        loop {
            let mut entries = uring.submission();
            while !entries.is_full()
                && let Some(entry) = queued.pop_front()
            {
                // SAFETY: what the entry points to is held by `operations` until the kernel says
                // that it has ended.
                let pushed = unsafe { entries.push(&entry) };
                pushed.expect("there is room");
            }
            if entries.is_empty() {
                return;
            }
            drop(entries);
            if !self.enter(&uring) {
                return;
            }
        }
    }

    /// Wakes the tasks whose operations have ended. Returns whether there were any.
    fn reap(&self) -> bool {
        let mut uring = self.uring.borrow_mut();
        if uring.submission().taskrun() {
            self.enter(&uring);
        }
        let completions = uring.completion();
        if completions.is_empty() {
            return false;
        }
        let mut operations = self.operations.borrow_mut();
        for entry in completions {
            let key = (entry.user_data() & !CANCEL_FLAG) as usize;
            let (state, resources) = &mut operations[key];
            match state {
                OperationState::Running(waker) => {
                    let waker = waker.take();
                    (*state, *resources) = (OperationState::Completed(entry.result()), None);
                    // This only marks the task as ready.
                    waker.into_iter().for_each(Waker::wake);
                }
                OperationState::Abandoned(1) => drop(operations.remove(key)),
                OperationState::Abandoned(remaining) => *remaining -= 1,
                OperationState::Completed(_) => unreachable!("an operation ends once"),
            }
        }
        if uring.submission().cq_overflow() {
            // The kernel delivers what did not fit only when it is entered.
            self.enter(&uring);
        }
        true
    }

    /// Enters the kernel. Returns whether it accepted the operations.
    fn enter(&self, uring: &IoUring) -> bool {
        let entered = uring.submit();
        if let Err(error) = &entered {
            // Too many finished operations were not collected, or memory is short. The next pass
            // tries again.
            tracing::debug!("the ring accepts nothing at the moment: {error}");
            self.must_submit_next_pass.set(true);
        }
        entered.is_ok()
    }

    /// Collects finished operations and submits new ones, once in each round of the executor's
    /// tasks.
    async fn run_poller(self: Rc<Self>, busy_poll: Duration) {
        self.set_eventfd_notifications(false);
        let mut last_event = Instant::now();
        let mut last_round = Instant::now();
        let mut passes_left = SUBMIT_DELAY_PASSES;
        while !self.has_finished.get() {
            let has_completions = self.reap();
            passes_left =
                if self.queued.borrow().is_empty() { SUBMIT_DELAY_PASSES } else { passes_left - 1 };
            if self.must_submit_next_pass.take() || passes_left == 0 {
                self.submit();
                passes_left = SUBMIT_DELAY_PASSES;
            }
            self.passes.set(self.passes.get() + 1);
            if !self.pass_waiters.is_empty() {
                self.pass_waiters.wake();
            }
            let now = Instant::now();
            if has_completions {
                last_event = now;
            }
            let idle = now - last_event;
            let left = self.time_until_yield_to_glommio(now - last_round, now);
            if idle > busy_poll {
                let max_wait = self.max_blocking_wait.get().unwrap_or_default();
                let left = left.min(max_wait.saturating_sub(idle));
                if left.is_zero() || self.external_ops.get() > 0 {
                    self.sleep().await;
                    last_round = Instant::now();
                } else if self.yield_and_check_no_task_ran().await {
                    self.wait(left);
                }
            } else if left.is_zero() {
                glommio::timer::sleep(YIELD_SLEEP).await;
                last_round = Instant::now();
            } else {
                glommio::executor().yield_task_queue_now().await;
            }
        }
    }

    /// Returns how long glommio need not check, if it last did so `ago`.
    fn time_until_yield_to_glommio(&self, ago: Duration, now: Instant) -> Duration {
        let round = match self.max_blocking_wait.get() {
            Some(max_wait) if self.external_ops.get() == 0 => max_wait,
            _ => GLOMMIO_INTERVAL,
        };
        let expected = self.next_timer.get().map(|timer| timer.saturating_duration_since(now));
        round.saturating_sub(ago).min(expected.unwrap_or(Duration::MAX))
    }

    /// Lets every runnable task run. Returns whether there was none.
    async fn yield_and_check_no_task_ran(&self) -> bool {
        // Reading the statistics resets them.
        let _ = glommio::executor().executor_stats();
        let Ok(turn) = glommio::spawn_local_into(async {}, self.low_priority) else { return false };
        turn.await;
        // This task, and the one in the other queue.
        glommio::executor().executor_stats().tasks_executed() <= 2
    }

    /// Waits in the kernel until an operation ends, at most for this time.
    fn wait(&self, max_wait: Duration) {
        self.submit();
        let uring = self.uring.borrow();
        let max_wait = types::Timespec::from(max_wait);
        let waited =
            uring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&max_wait));
        if let Err(error) = waited
            && !matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR))
        {
            // Nothing is lost: the poller continues, and goes to sleep in the end.
            tracing::debug!("cannot wait on the ring: {error}");
        }
    }

    /// Sleeps until an operation ends or begins.
    async fn sleep(&self) {
        self.submit();
        self.set_eventfd_notifications(true);
        // Operations that ended before the kernel saw the change do not signal the eventfd.
        fence(Ordering::SeqCst);
        if self.uring.borrow_mut().completion().is_empty() && !self.must_submit_next_pass.get() {
            self.is_asleep.set(true);
            self.poller_wakeup.wait().await;
            self.is_asleep.set(false);
        } else {
            glommio::executor().yield_task_queue_now().await;
        }
        self.set_eventfd_notifications(false);
    }

    /// Enables or disables eventfd notifications of completions.
    fn set_eventfd_notifications(&self, is_enabled: bool) {
        let mut uring = self.uring.borrow_mut();
        match is_enabled {
            true => uring.completion().enable_eventfd(),
            false => uring.completion().disable_eventfd(),
        }
    }

    /// Wakes the poller when the eventfd is signalled.
    async fn watch_eventfd(self: Rc<Self>, event_fd: OwnedFd) {
        // SAFETY: `into_raw_fd` gives the ownership up, the file takes it.
        let event_fd = unsafe { BufferedFile::from_raw_fd(event_fd.into_raw_fd()) };
        while !self.has_finished.get() {
            let read = event_fd.read_at(0, size_of::<u64>()).await;
            read.expect("an eventfd can be read");
            self.poller_wakeup.set();
        }
        let _ = event_fd.close().await;
    }
}

impl Drop for UringDriver {
    fn drop(&mut self) {
        // The kernel may still read or fill a buffer of these operations. Leaking the memory is
        // better than using it for something else.
        std::mem::forget(self.operations.take());
    }
}

/// Creates a ring that does not interrupt the executor when an operation ends, if the kernel can do
/// that (5.19).
fn build_uring() -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(CQ_ENTRIES);
    let quiet = builder.clone().setup_coop_taskrun().setup_taskrun_flag().build(SQ_ENTRIES);
    quiet.or_else(|_| builder.build(SQ_ENTRIES))
}

/// A future for one io_uring operation. Dropping it ends the wait, but an operation on a file
/// continues.
#[derive(Debug)]
pub(crate) struct UringOperation {
    ring: Rc<UringDriver>,
    key: usize,
}

impl Future for UringOperation {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match &mut self.ring.operations.borrow_mut()[self.key].0 {
            OperationState::Running(waker) => {
                *waker = Some(cx.waker().clone());
                Poll::Pending
            }
            OperationState::Completed(result) => Poll::Ready(match usize::try_from(*result) {
                Ok(result) => Ok(result),
                Err(_) => Err(io::Error::from_raw_os_error(-*result)),
            }),
            OperationState::Abandoned(_) => unreachable!("whoever waits has not left"),
        }
    }
}

impl Drop for UringOperation {
    fn drop(&mut self) {
        let mut operations = self.ring.operations.borrow_mut();
        let (state, resources) = &mut operations[self.key];
        if let OperationState::Completed(_) = state {
            operations.remove(self.key);
            return;
        }
        // A socket poll must be cancelled, because it may never end.
        let needs_cancel = matches!(resources, Some(KeptAliveForKernel::Socket { .. }));
        *state = OperationState::Abandoned(1 + u8::from(needs_cancel));
        drop(operations);
        if needs_cancel {
            let entry = opcode::PollRemove::new(self.key as u64).build();
            self.ring.queue(entry.user_data(self.key as u64 | CANCEL_FLAG));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::threads::IoThreadPool;
    use super::*;
    use crate::sys::runtime::file::OpenMode;
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    const BYTES: usize = 4096;

    fn on_ring(busy_poll: Duration, test: impl AsyncFnOnce(&Rc<UringDriver>) + 'static) {
        glommio::LocalExecutorBuilder::default().make().unwrap().run(async move {
            let ring = UringDriver::start(busy_poll).unwrap();
            test(&ring).await;
            ring.shut_down().await;
            assert!(ring.operations.borrow().is_empty(), "nothing is left behind");
        });
    }

    fn filled_buffer(byte: u8) -> Rc<AlignedBuffer> {
        let mut buffer = AlignedBuffer::new(BYTES);
        buffer.as_bytes_mut().fill(byte);
        Rc::new(buffer)
    }

    fn file() -> (tempfile::TempDir, Rc<DirectFile>) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"").unwrap();
        (dir, Rc::new(DirectFile::open(&path, OpenMode::Write).unwrap()))
    }

    #[test]
    fn more_is_written_at_once_than_the_ring_takes_and_read_again() {
        on_ring(Duration::from_micros(250), async |ring| {
            let (_dir, file) = file();
            let count = 3 * SQ_ENTRIES as usize;
            let write = |number: usize| {
                let ring = Rc::clone(ring);
                let file = Rc::clone(&file);
                let at = (number * BYTES) as u64;
                glommio::spawn_local(async move {
                    ring.write(&file, filled_buffer(number as u8), at).await
                })
            };
            for write in (0..count).map(write).collect::<Vec<_>>() {
                assert_eq!(write.await.unwrap(), BYTES);
            }
            ring.sync(&file).await.unwrap();
            for number in [0, 200, count - 1] {
                let read =
                    ring.read(&file, AlignedBuffer::new(BYTES), (number * BYTES) as u64).await;
                assert!(read.unwrap().as_bytes().iter().all(|byte| *byte == number as u8));
            }
            let end = ((count - 1) * BYTES) as u64;
            assert_eq!(
                ring.read(&file, AlignedBuffer::new(2 * BYTES), end).await.unwrap().len(),
                BYTES
            );
            let error = ring.read(&file, AlignedBuffer::new(BYTES), 1).await.unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EINVAL), "not at a block's begin");
        });
    }

    #[test]
    fn a_write_that_nobody_waits_for_keeps_its_buffer_until_it_has_ended() {
        on_ring(Duration::ZERO, async |ring| {
            let (_dir, file) = file();
            let buffer = filled_buffer(7);
            let mut write = Box::pin(ring.write(&file, Rc::clone(&buffer), 0));
            let begun = write.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(begun.is_pending());
            drop(write);
            assert_eq!(Rc::strong_count(&buffer), 2);
            while Rc::strong_count(&buffer) == 2 {
                ring.next_pass().await;
            }
            assert_eq!(
                ring.read(&file, AlignedBuffer::new(BYTES), 0).await.unwrap().as_bytes()[0],
                7
            );
        });
    }

    /// The executor may wait here for an hour, so a wait that should not happen would last as long.
    #[test]
    fn an_executor_that_waits_in_the_ring_holds_nothing_up() {
        on_ring(Duration::ZERO, async |ring| {
            ring.set_max_blocking_wait(Duration::from_secs(3600));
            // Tasks that wake each other in both queues.
            let here = Rc::new(WakeSignal::default());
            let there = Rc::new(WakeSignal::default());
            let ping = Rc::clone(&there);
            let pong = Rc::clone(&here);
            let responder = glommio::spawn_local_into(
                async move {
                    for _ in 0..1000 {
                        ping.wait().await;
                        pong.set();
                    }
                },
                ring.low_priority,
            );
            for _ in 0..1000 {
                there.set();
                here.wait().await;
            }
            responder.unwrap().await;
            let pause = Duration::from_millis(1);
            let (mut client, server) = UnixStream::pair().unwrap();
            let writes = std::thread::spawn(move || {
                std::thread::sleep(pause);
                client.write_all(b"x").unwrap();
            });
            ring.ready(&Rc::new(AsyncSocket::from(server)), PollFlags::IN).await.unwrap();
            writes.join().unwrap();
            let threads = IoThreadPool::new(1);
            for _ in 0..10 {
                ring.await_external(threads.spawn(|| ())).await;
            }
            ring.set_next_timer(Instant::now() + pause);
            glommio::timer::sleep(pause).await;
        });
    }

    #[test]
    fn completions_that_overflow_the_queue_are_delivered() {
        on_ring(Duration::ZERO, async |ring| {
            let (mut client, server) = UnixStream::pair().unwrap();
            let server = Rc::new(AsyncSocket::from(server));
            let wait = |_| ring.ready(&server, PollFlags::IN);
            let waits = (0..2 * CQ_ENTRIES).map(wait).collect::<Vec<_>>();
            ring.next_pass().await;
            client.write_all(b"x").unwrap();
            for wait in waits {
                wait.await.unwrap();
            }
        });
    }

    #[test]
    fn sockets_wake_a_sleeping_poller_and_a_cancelled_poll_does_not_end_the_next() {
        for busy_poll in [Duration::ZERO, Duration::from_micros(250)] {
            on_ring(busy_poll, async |ring| {
                let (mut client, server) = UnixStream::pair().unwrap();
                let server = Rc::new(AsyncSocket::from(server));
                let mut bytes = [0; 16];
                for round in 0..200 {
                    // Cancelled before, while or after the kernel learns of it.
                    let cancelled = ring.ready(&server, PollFlags::IN);
                    for _ in 0..round % 7 {
                        ring.next_pass().await;
                    }
                    drop(cancelled);
                    let ready = ring.ready(&server, PollFlags::IN);
                    let mut writer = client.try_clone().unwrap();
                    let writes = std::thread::spawn(move || {
                        std::thread::sleep(Duration::from_micros(round * 5));
                        writer.write_all(b"x").unwrap();
                    });
                    let flags = PollFlags::from_bits_retain(ready.await.unwrap() as u16);
                    assert!(flags.contains(PollFlags::IN), "round {round}: {flags:?}");
                    assert_eq!(rustix::io::read(&*server, &mut bytes).unwrap(), 1);
                    writes.join().unwrap();
                }
                client.flush().unwrap();
                drop(client);
                assert!(ring.ready(&server, PollFlags::IN).await.is_ok(), "the end is heard too");
                while Rc::strong_count(&server) > 1 {
                    ring.next_pass().await;
                }
            });
        }
    }
}
