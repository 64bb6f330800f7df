//! The portable runtime: tokio's tasks and timers, epoll for sockets, and threads for files.
//!
//! Invariants:
//! - memory that a thread reads or fills is held until the call has ended, even if nothing waits
//!   for it any more;
//! - a socket is tried before it is waited for, because epoll reports changes and tasks wait for
//!   states.

use super::file::{File, Socket};
use super::threads::Threads;
use glommio::io::DmaBuffer;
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

/// A socket that takes nothing is checked again after this time: its client may have left.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Keeps an executor awake for a while after each event.
#[derive(Debug)]
struct Awake {
    last: Cell<Instant>,
    bell: Notify,
}

thread_local! {
    static AWAKE: Rc<Awake> = Rc::new(Awake { last: Cell::new(Instant::now()), bell: Notify::new() });
}

/// Something happened, so more may follow soon.
fn stay_awake() {
    AWAKE.with(|awake| {
        awake.last.set(Instant::now());
        awake.bell.notify_one();
    });
}

/// Checks for events without sleeping for `busy_poll` after each. A sleeping CPU takes some 50 µs
/// to wake on a virtual machine.
async fn poll_busily(busy_poll: Duration) {
    let awake = AWAKE.with(Rc::clone);
    loop {
        awake.bell.notified().await;
        while awake.last.get().elapsed() < busy_poll {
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

/// Memory for a thread, while [`hold`] has it.
struct Memory {
    start: *mut u8,
    bytes: usize,
}

// SAFETY: the buffer stays where it is until the call has ended, and nobody else touches it
// meanwhile.
unsafe impl Send for Memory {}

/// The number of a file that [`hold`] has.
#[derive(Clone, Copy)]
struct Number(i32);

impl Number {
    fn of(file: &File) -> Number {
        Number(std::os::fd::AsRawFd::as_raw_fd(&file.as_fd()))
    }

    fn file(&self) -> BorrowedFd<'_> {
        // SAFETY: the file is open until the call has ended.
        unsafe { BorrowedFd::borrow_raw(self.0) }
    }
}

/// Waits for a call that has begun, and holds what it uses until it has ended. A separate task does
/// this, so the caller may leave.
async fn hold<T: 'static, H: 'static>(call: impl Future<Output = T> + 'static, held: H) -> (T, H) {
    // It is not dropped with the task, because a call may still run when the executor ends.
    let held = ManuallyDrop::new(held);
    let holding = tokio::task::spawn_local(async move {
        let ended = call.await;
        stay_awake();
        (ended, ManuallyDrop::into_inner(held))
    });
    holding.await.expect("the executor runs as long as its tasks")
}

/// Writes a buffer. Returns how many of its bytes were written.
pub(super) async fn write(
    threads: &Threads,
    file: &Rc<File>,
    buffer: Rc<DmaBuffer>,
    at: u64,
) -> io::Result<usize> {
    let memory = Memory { start: buffer.as_ptr().cast_mut(), bytes: buffer.len() };
    let number = Number::of(file);
    let call = threads.begin(move || {
        let Memory { start, bytes } = { memory };
        // SAFETY: the buffer is held until the call has ended, and nobody writes to it.
        let bytes = unsafe { std::slice::from_raw_parts(start, bytes) };
        again(|| rustix::io::pwrite(number.file(), bytes, at))
    });
    hold(call, (Rc::clone(file), buffer)).await.0
}

/// The same for several buffers, one after the other.
pub(super) async fn write_vectored(
    threads: &Threads,
    file: &Rc<File>,
    buffers: Vec<Rc<DmaBuffer>>,
    at: u64,
) -> io::Result<usize> {
    let memory = |it: &Rc<DmaBuffer>| Memory { start: it.as_ptr().cast_mut(), bytes: it.len() };
    let memories: Vec<Memory> = buffers.iter().map(memory).collect();
    let number = Number::of(file);
    let call = threads.begin(move || {
        let slices = memories.iter().map(|memory| {
            // SAFETY: the buffers are held until the call has ended, and nobody writes to them.
            let bytes = unsafe { std::slice::from_raw_parts(memory.start, memory.bytes) };
            io::IoSlice::new(bytes)
        });
        let slices: Vec<_> = slices.collect();
        again(|| rustix::io::pwritev(number.file(), &slices, at))
    });
    hold(call, (Rc::clone(file), buffers)).await.0
}

/// Fills a buffer up to the end of the file.
pub(super) async fn read(
    threads: &Threads,
    file: &Rc<File>,
    mut buffer: DmaBuffer,
    at: u64,
) -> io::Result<DmaBuffer> {
    let memory = Memory { start: buffer.as_bytes_mut().as_mut_ptr(), bytes: buffer.len() };
    let number = Number::of(file);
    let call = threads.begin(move || {
        let Memory { start, bytes } = { memory };
        // SAFETY: the buffer is held until the call has ended, and nobody else touches it.
        let bytes = unsafe { std::slice::from_raw_parts_mut(start, bytes) };
        again(|| rustix::io::pread(number.file(), &mut *bytes, at))
    });
    let (read, (_, mut buffer)) = hold(call, (Rc::clone(file), buffer)).await;
    buffer.trim_to_size(read?);
    Ok(buffer)
}

/// Makes everything durable that was written to a file.
pub(super) async fn sync(threads: &Threads, file: &Rc<File>) -> io::Result<()> {
    let number = Number::of(file);
    let call = threads.begin(move || again(|| rustix::fs::fdatasync(number.file())));
    hold(call, Rc::clone(file)).await.0
}

/// Repeats a call that a signal interrupted before it did anything.
fn again<T>(call: impl FnMut() -> rustix::io::Result<T>) -> io::Result<T> {
    rustix::io::retry_on_intr(call).map_err(io::Error::from)
}

/// A wait until a socket is ready for one of these, or broken.
#[derive(Debug)]
pub(crate) struct Ready {
    socket: Rc<Socket>,
    flags: PollFlags,
    /// When a socket that takes nothing is checked again.
    asks: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The socket was not ready, so the next change means that it is.
    was_asked: bool,
}

impl Ready {
    pub(super) fn new(socket: &Rc<Socket>, mut flags: PollFlags) -> Ready {
        // Like the ring, this ends a wait for room if the client sends no more and takes nothing.
        flags.set(PollFlags::RDHUP, flags.contains(PollFlags::OUT));
        Ready { socket: Rc::clone(socket), flags, asks: None, was_asked: false }
    }

    /// Waits until the state of the socket may have changed.
    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let watched = self.socket.watched()?;
        if !self.flags.contains(PollFlags::OUT) {
            return watched.poll_read_ready(cx).map_ok(drop);
        }
        if let Poll::Ready(changed) = watched.poll_write_ready(cx) {
            return Poll::Ready(changed.map(drop));
        }
        // epoll tells only the reader that the client sends no more, and the reader may itself wait
        // for room.
        let asks = self.asks.get_or_insert_with(|| Box::pin(tokio::time::sleep(ASK_EVERY)));
        ready!(asks.as_mut().poll(cx));
        self.asks = None;
        Poll::Ready(Ok(()))
    }

    /// After this, a change is one that epoll has yet to report.
    fn forget_change(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let watched = self.socket.watched()?;
        let change = if self.flags.contains(PollFlags::OUT) {
            watched.poll_write_ready(cx)
        } else {
            watched.poll_read_ready(cx)
        };
        if let Poll::Ready(change) = change {
            change?.clear_ready();
        }
        Ok(())
    }
}

impl Future for Ready {
    type Output = io::Result<usize>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_change(cx))?;
            if self.was_asked && self.flags == PollFlags::IN {
                return Poll::Ready(Ok(usize::from(PollFlags::IN.bits())));
            }
            let found = look(&self.socket, self.flags)?;
            if !found.is_empty() {
                stay_awake();
                return Poll::Ready(Ok(usize::from(found.bits())));
            }
            self.forget_change(cx)?;
            self.was_asked = true;
        }
    }
}

/// Returns what a socket is ready for at this moment.
fn look(socket: &Socket, flags: PollFlags) -> io::Result<PollFlags> {
    let mut fds = [PollFd::new(socket, flags)];
    again(|| poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })))?;
    Ok(fds[0].revents())
}

/// Lets all other tasks that can run go first, before each step of this one.
#[derive(Debug)]
pub(super) struct Behind<F> {
    pub(super) task: Pin<Box<F>>,
    pub(super) has_yielded: bool,
}

impl<F: Future<Output = ()>> Future for Behind<F> {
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
    fn an_executor_that_looks_for_events_serves_timers_and_threads_and_ends() {
        let ended = run(Duration::from_secs(3600), async {
            stay_awake();
            let threads = Threads::new(1);
            let (called, ()) = tokio::join!(
                hold(threads.begin(|| 7), ()),
                tokio::time::sleep(Duration::from_millis(5))
            );
            called.0
        });
        assert_eq!(ended.unwrap(), 7);
    }
}
