//! The executor's own ring for everything that messages need: it reads, writes and syncs files, and
//! waits for sockets.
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
//! Invariants:
//! - what the kernel uses is held until it reports the end of the operation, even if nothing waits
//!   for it any more;
//! - a sleeping poller is woken by each operation that ends and by each that begins;
//! - the executor waits here only if none of its tasks can run, and not beyond the time at which
//!   glommio has something to do.

use super::file::{File, Socket};
use super::tasks::{Spawner, Tasks};
use crate::signal::{Signal, Waiters};
use glommio::io::{BufferedFile, DmaBuffer};
use glommio::{Shares, TaskQueueHandle};
use io_uring::{IoUring, opcode, squeue, types};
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

/// Most operations that the kernel gets at once. More go in several steps.
const ENTRIES: u32 = 256;
/// Room for finished operations. The kernel keeps those that do not fit, but must be entered for
/// them.
const ENDED_ENTRIES: u32 = 4096;
/// A wait for a socket stays here for this many passes of the poller, so that it can go to the
/// kernel together with the write that the last request may cause.
const PATIENCE: u32 = 4;
/// While glommio's own ring has something in progress, the poller lets it check this often.
const ROUND: Duration = Duration::from_micros(500);
/// Otherwise it checks this often, and the executor waits here for this long after the last event
/// before it goes to sleep. A timer of glommio that was not announced with [`Ring::expects`] may be
/// late by this time.
pub(crate) const ROUND_MAX: Duration = Duration::from_millis(10);
/// Long enough to be a timer, and over before glommio would park: it polls its rings once more first.
const MOMENT: Duration = Duration::from_micros(1);
/// Share of the executor's time for tasks that run behind the others, under load. The others have
/// 1000.
const BEHIND_SHARES: usize = 250;
/// Marks the user data of a request that cancels an operation, together with the operation's key.
const CALLS_OFF: u64 = 1 << 63;

/// Held because the kernel uses it.
#[derive(Debug)]
enum Held {
    File { _file: Rc<File>, _buffer: Option<Rc<DmaBuffer>> },
    Vectored { _file: Rc<File>, _buffers: Vec<Rc<DmaBuffer>>, _vectors: Vec<libc::iovec> },
    Socket { _socket: Rc<Socket> },
}

#[derive(Debug)]
enum State {
    Running(Option<Waker>),
    Ended(i32),
    /// Nothing waits any more. It is over after this many answers of the kernel.
    Left(u8),
}

/// See the module.
pub(crate) struct Ring {
    uring: RefCell<IoUring>,
    operations: RefCell<Slab<(State, Option<Held>)>>,
    /// Operations that the kernel does not have yet.
    queued: RefCell<VecDeque<squeue::Entry>>,
    /// One of these cannot wait.
    is_urgent: Cell<bool>,
    /// Wakes the poller when it sleeps.
    work: Signal,
    is_asleep: Cell<bool>,
    /// Rings for everything that ends while the poller sleeps.
    bell: OwnedFd,
    passes: Cell<u64>,
    passengers: Waiters,
    /// Number of operations in progress outside of this ring.
    beside: Cell<usize>,
    /// When glommio has to check its timers.
    expected: Cell<Option<Instant>>,
    /// The queue of tasks that run behind the others.
    behind: TaskQueueHandle,
    /// How long the executor may wait here. `None` until [`Ring::lingers`] is called.
    lingers: Cell<Option<Duration>>,
    has_finished: Cell<bool>,
    tasks: Rc<Tasks>,
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("operations", &self.operations.borrow().len()).finish()
    }
}

impl Ring {
    /// Makes the ring of this executor and its poller, which polls for `busy_poll` after the last
    /// event before it sleeps. [`Ring::end`] must be called.
    pub(crate) fn start(busy_poll: Duration) -> io::Result<Rc<Ring>> {
        let uring = make()?;
        let bell = eventfd(0, EventfdFlags::CLOEXEC)?;
        uring.submitter().register_eventfd(bell.as_raw_fd())?;
        let heard = bell.try_clone()?;
        let behind = glommio::executor().create_task_queue(
            Shares::Static(BEHIND_SHARES),
            glommio::Latency::NotImportant,
            "behind",
        );
        let ring = Rc::new(Ring {
            uring: RefCell::new(uring),
            operations: RefCell::default(),
            queued: RefCell::default(),
            is_urgent: Cell::new(false),
            work: Signal::default(),
            is_asleep: Cell::new(false),
            bell,
            passes: Cell::new(0),
            passengers: Waiters::default(),
            beside: Cell::new(0),
            expected: Cell::new(None),
            behind,
            lingers: Cell::new(None),
            has_finished: Cell::new(false),
            tasks: Rc::new(Tasks::new(Spawner::Glommio { behind })),
        });
        ring.tasks.spawn(Rc::clone(&ring).poll(busy_poll));
        ring.tasks.spawn(Rc::clone(&ring).hear(heard));
        Ok(ring)
    }

    /// Writes a buffer. Returns how many of its bytes were written.
    pub(crate) async fn write(
        self: &Rc<Self>,
        file: &Rc<File>,
        buffer: Rc<DmaBuffer>,
        at: u64,
    ) -> io::Result<usize> {
        let (start, bytes) = (buffer.as_ptr(), buffer.len() as u32);
        let entry =
            opcode::Write::new(types::Fd(file.as_fd().as_raw_fd()), start, bytes).offset(at);
        self.begin_now(entry.build(), file, Some(buffer)).await
    }

    /// The same for several buffers, one after the other.
    pub(crate) async fn write_vectored(
        self: &Rc<Self>,
        file: &Rc<File>,
        buffers: Vec<Rc<DmaBuffer>>,
        at: u64,
    ) -> io::Result<usize> {
        let vector = |buffer: &Rc<DmaBuffer>| libc::iovec {
            iov_base: buffer.as_ptr().cast_mut().cast(),
            iov_len: buffer.len(),
        };
        let vectors: Vec<_> = buffers.iter().map(vector).collect();
        let fd = types::Fd(file.as_fd().as_raw_fd());
        let entry = opcode::Writev::new(fd, vectors.as_ptr(), vectors.len() as u32).offset(at);
        self.is_urgent.set(true);
        let held = Held::Vectored { _file: Rc::clone(file), _buffers: buffers, _vectors: vectors };
        self.begin(entry.build(), held).await
    }

    /// Fills a buffer up to the end of the file. Position and length must be whole device blocks.
    pub(crate) async fn read(
        self: &Rc<Self>,
        file: &Rc<File>,
        mut buffer: DmaBuffer,
        at: u64,
    ) -> io::Result<DmaBuffer> {
        let (start, bytes) = (buffer.as_bytes_mut().as_mut_ptr(), buffer.len() as u32);
        let entry = opcode::Read::new(types::Fd(file.as_fd().as_raw_fd()), start, bytes).offset(at);
        let buffer = Rc::new(buffer);
        let read = self.begin_now(entry.build(), file, Some(Rc::clone(&buffer))).await?;
        let mut buffer = Rc::into_inner(buffer).expect("the operation has ended");
        buffer.trim_to_size(read);
        Ok(buffer)
    }

    /// Makes everything durable that was written to a file.
    pub(crate) async fn sync(self: &Rc<Self>, file: &Rc<File>) -> io::Result<()> {
        let entry = opcode::Fsync::new(types::Fd(file.as_fd().as_raw_fd()));
        let entry = entry.flags(types::FsyncFlags::DATASYNC).build();
        self.begin_now(entry, file, None).await.map(drop)
    }

    /// Waits until a socket is ready for one of these, or broken.
    pub(crate) fn ready(self: &Rc<Self>, socket: &Rc<Socket>, flags: PollFlags) -> Operation {
        let fd = types::Fd(socket.as_fd().as_raw_fd());
        let entry = opcode::PollAdd::new(fd, u32::from(flags.bits())).build();
        self.begin(entry, Held::Socket { _socket: Rc::clone(socket) })
    }

    /// Waits until the kernel has received everything that was begun before, and everything that
    /// waits for a finished operation knows it.
    pub(crate) async fn passed(&self) {
        let before = self.passes.get();
        self.wake();
        self.passengers.wait_while(|| self.passes.get() == before).await;
    }

    /// Returns the task queue that gets a fifth of the time.
    pub(super) fn behind(&self) -> TaskQueueHandle {
        self.behind
    }

    /// From now on the executor waits here for at most this time before it goes to sleep.
    pub(super) fn lingers(&self, most: Duration) {
        // This needs Linux 5.11.
        if self.uring.borrow().params().is_feature_ext_arg() {
            self.lingers.set(Some(most));
        }
    }

    /// Waits for an operation outside of this ring.
    pub(super) async fn beside<T>(&self, operation: impl Future<Output = T>) -> T {
        self.beside.set(self.beside.get() + 1);
        let result = operation.await;
        self.beside.set(self.beside.get() - 1);
        result
    }

    /// Announces the next of glommio's timers that must not be late.
    pub(super) fn expects(&self, timer: Instant) {
        self.expected.set(Some(timer));
    }

    /// Ends the poller. Nothing may wait for an operation any more.
    pub(crate) async fn end(&self) {
        self.has_finished.set(true);
        self.work.set();
        if let Err(error) = rustix::io::write(&self.bell, &1u64.to_ne_bytes()) {
            tracing::warn!("cannot end the ring: {error}");
        }
        self.tasks.ended().await;
    }

    fn begin_now(
        self: &Rc<Self>,
        entry: squeue::Entry,
        file: &Rc<File>,
        buffer: Option<Rc<DmaBuffer>>,
    ) -> Operation {
        self.is_urgent.set(true);
        self.begin(entry, Held::File { _file: Rc::clone(file), _buffer: buffer })
    }

    fn begin(self: &Rc<Self>, entry: squeue::Entry, held: Held) -> Operation {
        let key = self.operations.borrow_mut().insert((State::Running(None), Some(held)));
        self.queue(entry.user_data(key as u64));
        Operation { ring: Rc::clone(self), key }
    }

    fn queue(&self, entry: squeue::Entry) {
        self.queued.borrow_mut().push_back(entry);
        self.wake();
    }

    fn wake(&self) {
        if self.is_asleep.get() {
            self.work.set();
        }
    }

    /// Gives the queued operations to the kernel.
    fn submit(&self) {
        let (mut uring, mut queued) = (self.uring.borrow_mut(), self.queued.borrow_mut());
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
        let ended = uring.completion();
        if ended.is_empty() {
            return false;
        }
        let mut operations = self.operations.borrow_mut();
        for entry in ended {
            let key = (entry.user_data() & !CALLS_OFF) as usize;
            let (state, held) = &mut operations[key];
            match state {
                State::Running(waker) => {
                    let waker = waker.take();
                    (*state, *held) = (State::Ended(entry.result()), None);
                    // This only marks the task as ready.
                    waker.into_iter().for_each(Waker::wake);
                }
                State::Left(1) => drop(operations.remove(key)),
                State::Left(answers) => *answers -= 1,
                State::Ended(_) => unreachable!("an operation ends once"),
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
            self.is_urgent.set(true);
        }
        entered.is_ok()
    }

    /// Collects finished operations and submits new ones, once in each round of the executor's
    /// tasks.
    async fn poll(self: Rc<Self>, busy_poll: Duration) {
        self.rings(false);
        let (mut last_event, mut last_round, mut patience) =
            (Instant::now(), Instant::now(), PATIENCE);
        while !self.has_finished.get() {
            let has_ended = self.reap();
            patience = if self.queued.borrow().is_empty() { PATIENCE } else { patience - 1 };
            if self.is_urgent.take() || patience == 0 {
                self.submit();
                patience = PATIENCE;
            }
            self.passes.set(self.passes.get() + 1);
            if !self.passengers.is_empty() {
                self.passengers.wake();
            }
            let now = Instant::now();
            if has_ended {
                last_event = now;
            }
            let (idle, left) = (now - last_event, self.round_left(now - last_round, now));
            if idle > busy_poll {
                let most = self.lingers.get().unwrap_or_default();
                let left = left.min(most.saturating_sub(idle));
                if left.is_zero() || self.beside.get() > 0 {
                    self.sleep().await;
                    last_round = Instant::now();
                } else if self.is_alone().await {
                    self.wait(left);
                }
            } else if left.is_zero() {
                glommio::timer::sleep(MOMENT).await;
                last_round = Instant::now();
            } else {
                glommio::executor().yield_task_queue_now().await;
            }
        }
    }

    /// Returns how long glommio need not check, if it last did so `ago`.
    fn round_left(&self, ago: Duration, now: Instant) -> Duration {
        let round = match self.lingers.get() {
            Some(most) if self.beside.get() == 0 => most,
            _ => ROUND,
        };
        let expected = self.expected.get().map(|timer| timer.saturating_duration_since(now));
        round.saturating_sub(ago).min(expected.unwrap_or(Duration::MAX))
    }

    /// Lets every task run that can. Returns whether there was none.
    async fn is_alone(&self) -> bool {
        // The count begins anew with each call.
        let _ = glommio::executor().executor_stats();
        let Ok(turn) = glommio::spawn_local_into(async {}, self.behind) else { return false };
        turn.await;
        // This task, and the one in the other queue.
        glommio::executor().executor_stats().tasks_executed() <= 2
    }

    /// Waits in the kernel until an operation ends, at most for this time.
    fn wait(&self, most: Duration) {
        self.submit();
        let (uring, most) = (self.uring.borrow(), types::Timespec::from(most));
        let waited =
            uring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&most));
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
        self.rings(true);
        // Operations that ended before the kernel saw the change ring no bell.
        fence(Ordering::SeqCst);
        if self.uring.borrow_mut().completion().is_empty() && !self.is_urgent.get() {
            self.is_asleep.set(true);
            self.work.wait().await;
            self.is_asleep.set(false);
        } else {
            glommio::executor().yield_task_queue_now().await;
        }
        self.rings(false);
    }

    /// Switches the bell on or off.
    fn rings(&self, rings: bool) {
        let mut uring = self.uring.borrow_mut();
        match rings {
            true => uring.completion().enable_eventfd(),
            false => uring.completion().disable_eventfd(),
        }
    }

    /// Wakes the poller when the bell rings.
    async fn hear(self: Rc<Self>, bell: OwnedFd) {
        // SAFETY: `into_raw_fd` gives the ownership up, the file takes it.
        let bell = unsafe { BufferedFile::from_raw_fd(bell.into_raw_fd()) };
        while !self.has_finished.get() {
            let heard = bell.read_at(0, size_of::<u64>()).await;
            heard.expect("an eventfd can be read");
            self.work.set();
        }
        let _ = bell.close().await;
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // The kernel may still read or fill a buffer of these. Losing the memory is better than
        // using it for something else.
        std::mem::forget(self.operations.take());
    }
}

/// Makes a ring that does not interrupt the executor when an operation ends, if the kernel can do
/// that (5.19).
fn make() -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(ENDED_ENTRIES);
    let quiet = builder.clone().setup_coop_taskrun().setup_taskrun_flag().build(ENTRIES);
    quiet.or_else(|_| builder.build(ENTRIES))
}

/// An operation that the kernel was asked for. Dropping it ends the wait, but an operation on a
/// file continues.
#[derive(Debug)]
pub(crate) struct Operation {
    ring: Rc<Ring>,
    key: usize,
}

impl Future for Operation {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match &mut self.ring.operations.borrow_mut()[self.key].0 {
            State::Running(waker) => {
                *waker = Some(cx.waker().clone());
                Poll::Pending
            }
            State::Ended(result) => Poll::Ready(match usize::try_from(*result) {
                Ok(result) => Ok(result),
                Err(_) => Err(io::Error::from_raw_os_error(-*result)),
            }),
            State::Left(_) => unreachable!("whoever waits has not left"),
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let mut operations = self.ring.operations.borrow_mut();
        let (state, held) = &mut operations[self.key];
        if let State::Ended(_) = state {
            operations.remove(self.key);
            return;
        }
        // It must be cancelled, because it may never end.
        let is_endless = matches!(held, Some(Held::Socket { .. }));
        *state = State::Left(1 + u8::from(is_endless));
        drop(operations);
        if is_endless {
            let entry = opcode::PollRemove::new(self.key as u64).build();
            self.ring.queue(entry.user_data(self.key as u64 | CALLS_OFF));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::threads::Threads;
    use super::*;
    use crate::sys::runtime::file::Access;
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    const BYTES: usize = 4096;

    fn on_ring(busy_poll: Duration, test: impl AsyncFnOnce(&Rc<Ring>) + 'static) {
        glommio::LocalExecutorBuilder::default().make().unwrap().run(async move {
            let ring = Ring::start(busy_poll).unwrap();
            test(&ring).await;
            ring.end().await;
            assert!(ring.operations.borrow().is_empty(), "nothing is left behind");
        });
    }

    fn new_buffer(bytes: usize) -> DmaBuffer {
        let mut buffer = glommio::allocate_dma_buffer_global(bytes);
        buffer.trim_to_size(bytes);
        buffer
    }

    fn filled(with: u8) -> Rc<DmaBuffer> {
        let mut buffer = new_buffer(BYTES);
        buffer.as_bytes_mut().fill(with);
        Rc::new(buffer)
    }

    fn file() -> (tempfile::TempDir, Rc<File>) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"").unwrap();
        (dir, Rc::new(File::open(&path, Access::Write).unwrap()))
    }

    #[test]
    fn more_is_written_at_once_than_the_ring_takes_and_read_again() {
        on_ring(Duration::from_micros(250), async |ring| {
            let (_dir, file) = file();
            let count = 3 * ENTRIES as usize;
            let write = |number: usize| {
                let (ring, file) = (Rc::clone(ring), Rc::clone(&file));
                let at = (number * BYTES) as u64;
                glommio::spawn_local(
                    async move { ring.write(&file, filled(number as u8), at).await },
                )
            };
            for write in (0..count).map(write).collect::<Vec<_>>() {
                assert_eq!(write.await.unwrap(), BYTES);
            }
            ring.sync(&file).await.unwrap();
            for number in [0, 200, count - 1] {
                let read = ring.read(&file, new_buffer(BYTES), (number * BYTES) as u64).await;
                assert!(read.unwrap().as_bytes().iter().all(|byte| *byte == number as u8));
            }
            let end = ((count - 1) * BYTES) as u64;
            assert_eq!(ring.read(&file, new_buffer(2 * BYTES), end).await.unwrap().len(), BYTES);
            let error = ring.read(&file, new_buffer(BYTES), 1).await.unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EINVAL), "not at a block's begin");
        });
    }

    #[test]
    fn a_write_that_nobody_waits_for_keeps_its_buffer_until_it_has_ended() {
        on_ring(Duration::ZERO, async |ring| {
            let (_dir, file) = file();
            let buffer = filled(7);
            let mut write = Box::pin(ring.write(&file, Rc::clone(&buffer), 0));
            let begun = write.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(begun.is_pending());
            drop(write);
            assert_eq!(Rc::strong_count(&buffer), 2);
            while Rc::strong_count(&buffer) == 2 {
                ring.passed().await;
            }
            assert_eq!(ring.read(&file, new_buffer(BYTES), 0).await.unwrap().as_bytes()[0], 7);
        });
    }

    /// The executor may wait here for an hour, so a wait that should not happen would last as long.
    #[test]
    fn an_executor_that_waits_in_the_ring_holds_nothing_up() {
        on_ring(Duration::ZERO, async |ring| {
            ring.lingers(Duration::from_secs(3600));
            // Tasks that wake each other in both queues.
            let (here, there) = (Rc::new(Signal::default()), Rc::new(Signal::default()));
            let (heard, answers) = (Rc::clone(&there), Rc::clone(&here));
            let answering = glommio::spawn_local_into(
                async move {
                    for _ in 0..1000 {
                        heard.wait().await;
                        answers.set();
                    }
                },
                ring.behind,
            );
            for _ in 0..1000 {
                there.set();
                here.wait().await;
            }
            answering.unwrap().await;
            let pause = Duration::from_millis(1);
            let (mut client, server) = UnixStream::pair().unwrap();
            let writes = std::thread::spawn(move || {
                std::thread::sleep(pause);
                client.write_all(b"x").unwrap();
            });
            ring.ready(&Rc::new(Socket::from(server)), PollFlags::IN).await.unwrap();
            writes.join().unwrap();
            let threads = Threads::new(1);
            for _ in 0..10 {
                ring.beside(threads.begin(|| ())).await;
            }
            ring.expects(Instant::now() + pause);
            glommio::timer::sleep(pause).await;
        });
    }

    #[test]
    fn more_ends_at_once_than_there_is_room_for() {
        on_ring(Duration::ZERO, async |ring| {
            let (mut client, server) = UnixStream::pair().unwrap();
            let server = Rc::new(Socket::from(server));
            let wait = |_| ring.ready(&server, PollFlags::IN);
            let waits = (0..2 * ENDED_ENTRIES).map(wait).collect::<Vec<_>>();
            ring.passed().await;
            client.write_all(b"x").unwrap();
            for wait in waits {
                wait.await.unwrap();
            }
        });
    }

    #[test]
    fn a_sleeping_poller_hears_sockets_and_what_was_called_off_does_not_end_the_next() {
        for busy_poll in [Duration::ZERO, Duration::from_micros(250)] {
            on_ring(busy_poll, async |ring| {
                let (mut client, server) = UnixStream::pair().unwrap();
                let server = Rc::new(Socket::from(server));
                let mut bytes = [0; 16];
                for round in 0..200 {
                    // Cancelled before, while or after the kernel learns of it.
                    let called_off = ring.ready(&server, PollFlags::IN);
                    for _ in 0..round % 7 {
                        ring.passed().await;
                    }
                    drop(called_off);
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
                    ring.passed().await;
                }
            });
        }
    }
}
