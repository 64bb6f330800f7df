//! The portable runtime: tokio's tasks and timers, epoll for sockets, and threads for files.
//!
//! Invariants:
//! - memory that a thread reads or fills is held until the call has ended, even if nothing waits
//!   for it any more;
//! - a socket is tried before it is waited for, because epoll reports changes and tasks wait for
//!   states.

use super::file::{AsyncSocket, DirectFile};
use super::threads::IoThreadPool;
use ringmq_blocks::AlignedBuffer;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A full socket is checked again after this time: its client may have left.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps an executor awake for a while after each event.
#[derive(Debug)]
struct BusyPollState {
    last_event: Cell<Instant>,
    notify: Notify,
}

thread_local! {
    static AWAKE: Rc<BusyPollState> = Rc::new(BusyPollState { last_event: Cell::new(Instant::now()), notify: Notify::new() });
}

/// Records an event, which extends busy polling.
fn extend_busy_polling() {
    AWAKE.with(|awake| {
        awake.last_event.set(Instant::now());
        awake.notify.notify_one();
    });
}

/// Checks for events without sleeping for `busy_poll` after each. A sleeping CPU takes some 50 µs
/// to wake on a virtual machine.
async fn poll_busily(busy_poll: Duration) {
    let awake = AWAKE.with(Rc::clone);
    loop {
        awake.notify.notified().await;
        while awake.last_event.get().elapsed() < busy_poll {
            tokio::task::yield_now().await;
        }
    }
}

/// Runs `work` on this thread.
pub(super) fn run<T>(busy_poll: Duration, work: impl Future<Output = T>) -> io::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build_local(tokio::runtime::LocalOptions::default())?;
    Ok(runtime.block_on(async {
        if !busy_poll.is_zero() {
            drop(tokio::task::spawn_local(poll_busily(busy_poll)));
        }
        work.await
    }))
}

/// A buffer that a pool thread uses while [`await_keeping_alive`] keeps it alive.
struct RawBuffer {
    start: *mut u8,
    bytes: usize,
}

// SAFETY: the buffer stays where it is until the call has ended, and nobody else touches it
// meanwhile.
unsafe impl Send for RawBuffer {}

/// The descriptor of a file that [`await_keeping_alive`] keeps open.
#[derive(Clone, Copy)]
struct HeldFd(i32);

impl HeldFd {
    fn new(file: &DirectFile) -> HeldFd {
        HeldFd(std::os::fd::AsRawFd::as_raw_fd(&file.as_fd()))
    }

    fn borrowed(&self) -> BorrowedFd<'_> {
        // SAFETY: the file is open until the call has ended.
        unsafe { BorrowedFd::borrow_raw(self.0) }
    }
}

/// Waits for a call that has begun, and holds what it uses until it has ended. A separate task does
/// this, so the caller may be cancelled.
async fn await_keeping_alive<T: 'static, H: 'static>(
    call: impl Future<Output = T> + 'static,
    held: H,
) -> (T, H) {
    // `held` is not dropped with the task, because a call may still run when the executor ends.
    let held = ManuallyDrop::new(held);
    let holding = tokio::task::spawn_local(async move {
        let result = call.await;
        extend_busy_polling();
        (result, ManuallyDrop::into_inner(held))
    });
    holding.await.expect("the executor runs as long as its tasks")
}

/// Writes a buffer. Returns how many of its bytes were written.
pub(super) async fn write(
    threads: &IoThreadPool,
    file: &Rc<DirectFile>,
    buffer: Rc<AlignedBuffer>,
    at: u64,
) -> io::Result<usize> {
    let memory = RawBuffer { start: buffer.as_ptr().cast_mut(), bytes: buffer.len() };
    let fd = HeldFd::new(file);
    let call = threads.spawn(move || {
        let RawBuffer { start, bytes } = { memory };
        // SAFETY: the buffer is held until the call has ended, and nobody writes to it.
        let bytes = unsafe { std::slice::from_raw_parts(start, bytes) };
        retry_interrupted(|| rustix::io::pwrite(fd.borrowed(), bytes, at))
    });
    await_keeping_alive(call, (Rc::clone(file), buffer)).await.0
}

/// Writes several buffers contiguously. Returns the number of bytes written.
pub(super) async fn write_vectored(
    threads: &IoThreadPool,
    file: &Rc<DirectFile>,
    buffers: Vec<Rc<AlignedBuffer>>,
    at: u64,
) -> io::Result<usize> {
    let memory =
        |it: &Rc<AlignedBuffer>| RawBuffer { start: it.as_ptr().cast_mut(), bytes: it.len() };
    let memories: Vec<RawBuffer> = buffers.iter().map(memory).collect();
    let fd = HeldFd::new(file);
    let call = threads.spawn(move || {
        let slices = memories.iter().map(|memory| {
            // SAFETY: the buffers are held until the call has ended, and nobody writes to them.
            let bytes = unsafe { std::slice::from_raw_parts(memory.start, memory.bytes) };
            io::IoSlice::new(bytes)
        });
        let slices: Vec<_> = slices.collect();
        retry_interrupted(|| rustix::io::pwritev(fd.borrowed(), &slices, at))
    });
    await_keeping_alive(call, (Rc::clone(file), buffers)).await.0
}

/// Fills a buffer up to the end of the file.
pub(super) async fn read(
    threads: &IoThreadPool,
    file: &Rc<DirectFile>,
    mut buffer: AlignedBuffer,
    at: u64,
) -> io::Result<AlignedBuffer> {
    let memory = RawBuffer { start: buffer.as_bytes_mut().as_mut_ptr(), bytes: buffer.len() };
    let fd = HeldFd::new(file);
    let call = threads.spawn(move || {
        let RawBuffer { start, bytes } = { memory };
        // SAFETY: the buffer is held until the call has ended, and nobody else touches it.
        let bytes = unsafe { std::slice::from_raw_parts_mut(start, bytes) };
        retry_interrupted(|| rustix::io::pread(fd.borrowed(), &mut *bytes, at))
    });
    let (read, (_, mut buffer)) = await_keeping_alive(call, (Rc::clone(file), buffer)).await;
    buffer.trim_to_size(read?);
    Ok(buffer)
}

/// Makes everything durable that was written to a file.
pub(super) async fn sync(threads: &IoThreadPool, file: &Rc<DirectFile>) -> io::Result<()> {
    let fd = HeldFd::new(file);
    let call = threads.spawn(move || retry_interrupted(|| rustix::fs::fdatasync(fd.borrowed())));
    await_keeping_alive(call, Rc::clone(file)).await.0
}

/// Repeats a call that a signal interrupted before it did anything.
fn retry_interrupted<T>(call: impl FnMut() -> rustix::io::Result<T>) -> io::Result<T> {
    rustix::io::retry_on_intr(call).map_err(io::Error::from)
}

/// A future that completes when a socket is ready for one of `flags`, or broken.
#[derive(Debug)]
pub(crate) struct EpollReadiness {
    socket: Rc<AsyncSocket>,
    flags: PollFlags,
    /// Timer for checking a full socket again.
    recheck: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The socket was not ready, so the next change means that it is.
    was_polled: bool,
}

impl EpollReadiness {
    pub(super) fn new(socket: &Rc<AsyncSocket>, mut flags: PollFlags) -> EpollReadiness {
        // As with io_uring, a wait for writability ends if the client has closed its side and reads
        // nothing.
        flags.set(PollFlags::RDHUP, flags.contains(PollFlags::OUT));
        EpollReadiness { socket: Rc::clone(socket), flags, recheck: None, was_polled: false }
    }

    /// Waits until the state of the socket may have changed.
    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let registration = self.socket.registration()?;
        if !self.flags.contains(PollFlags::OUT) {
            return registration.poll_read_ready(cx).map_ok(drop);
        }
        if let Poll::Ready(changed) = registration.poll_write_ready(cx) {
            return Poll::Ready(changed.map(drop));
        }
        // epoll reports a half-close only to the reader, which may itself be paused by
        // backpressure.
        let recheck =
            self.recheck.get_or_insert_with(|| Box::pin(tokio::time::sleep(RECHECK_INTERVAL)));
        ready!(recheck.as_mut().poll(cx));
        self.recheck = None;
        Poll::Ready(Ok(()))
    }

    /// Clears the cached readiness, so that only a new epoll event counts as a change.
    fn clear_readiness(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let registration = self.socket.registration()?;
        let change = if self.flags.contains(PollFlags::OUT) {
            registration.poll_write_ready(cx)
        } else {
            registration.poll_read_ready(cx)
        };
        if let Poll::Ready(change) = change {
            change?.clear_ready();
        }
        Ok(())
    }
}

impl Future for EpollReadiness {
    type Output = io::Result<usize>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_change(cx))?;
            if self.was_polled && self.flags == PollFlags::IN {
                return Poll::Ready(Ok(usize::from(PollFlags::IN.bits())));
            }
            let found = poll_now(&self.socket, self.flags)?;
            if !found.is_empty() {
                extend_busy_polling();
                return Poll::Ready(Ok(usize::from(found.bits())));
            }
            self.clear_readiness(cx)?;
            self.was_polled = true;
        }
    }
}

/// Returns what a socket is ready for at this moment.
fn poll_now(socket: &AsyncSocket, flags: PollFlags) -> io::Result<PollFlags> {
    let mut fds = [PollFd::new(socket, flags)];
    retry_interrupted(|| poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })))?;
    Ok(fds[0].revents())
}

/// Lets all other tasks that can run go first, before each step of this one.
#[derive(Debug)]
pub(super) struct LowPriorityTask<F> {
    pub(super) task: Pin<Box<F>>,
    pub(super) has_yielded: bool,
}

impl<F: Future<Output = ()>> Future for LowPriorityTask<F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.has_yielded = !self.has_yielded;
        if self.has_yielded {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.task.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_polling_executor_serves_timers_and_threads_and_exits() {
        let result = run(Duration::from_secs(3600), async {
            extend_busy_polling();
            let threads = IoThreadPool::new(1);
            let (called, ()) = tokio::join!(
                await_keeping_alive(threads.spawn(|| 7), ()),
                tokio::time::sleep(Duration::from_millis(5))
            );
            called.0
        });
        assert_eq!(result.unwrap(), 7);
    }
}
