//! Ends the connection of a client that is slow to send a request head, or stops reading, and
//! notices one that leaves during a long poll.
//!
//! hyper has no timeout for writes, and one for idle time and head together. That one must be long,
//! because load balancers keep idle connections.

use ringmq_gateway_base::Config;
use ringmq_gateway_base::socket::ClientStream;
use std::io;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// How far a connection is with its request.
#[derive(Clone, Copy)]
pub(crate) enum RequestPhase {
    Idle,
    /// A head has begun, and must be complete by this time.
    ReadingHeadUntil(Instant),
    Serving,
}

/// The socket, which hyper and the running request share. They run in one task.
pub(crate) struct SharedStream {
    stream: ClientStream,
    /// The beginning of the next request, which [`SharedStream::wait_until_closed`] has read.
    read_ahead: Option<u8>,
}

impl SharedStream {
    pub(crate) fn new(stream: ClientStream) -> Mutex<SharedStream> {
        Mutex::new(SharedStream { stream, read_ahead: None })
    }

    pub(crate) fn into_inner(shared: Mutex<SharedStream>) -> ClientStream {
        shared.into_inner().expect("a panic ends the connection").stream
    }

    /// Waits until the client closes its sending side. Call it only after the request's body is read.
    pub(crate) fn wait_until_closed(shared: &Mutex<SharedStream>) -> impl Future<Output = ()> {
        std::future::poll_fn(move |context| {
            let shared = &mut *lock(shared);
            if shared.read_ahead.is_some() {
                return Poll::Pending;
            }
            let mut byte = [0];
            let mut buffer = ReadBuf::new(&mut byte);
            let read = ready!(Pin::new(&mut shared.stream).poll_read(context, &mut buffer));
            shared.read_ahead = read.ok().and(buffer.filled().first().copied());
            if shared.read_ahead.is_some() { Poll::Pending } else { Poll::Ready(()) }
        })
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.read_ahead.take_if(|_| buffer.remaining() > 0) {
            Some(byte) => {
                buffer.put_slice(&[byte]);
                Poll::Ready(Ok(()))
            }
            None => Pin::new(&mut self.stream).poll_read(context, buffer),
        }
    }
}

fn lock(shared: &Mutex<SharedStream>) -> MutexGuard<'_, SharedStream> {
    shared.lock().expect("a panic ends the connection")
}

/// A connection with timeouts for request heads and for writes.
pub(crate) struct TimedStream<'a> {
    stream: &'a Mutex<SharedStream>,
    config: &'a Config,
    phase: &'a Mutex<RequestPhase>,
    read_timer: Option<Pin<Box<Sleep>>>,
    write_timer: Option<Pin<Box<Sleep>>>,
}

impl<'a> TimedStream<'a> {
    pub(crate) fn new(
        stream: &'a Mutex<SharedStream>,
        config: &'a Config,
        phase: &'a Mutex<RequestPhase>,
    ) -> Self {
        TimedStream { stream, config, phase, read_timer: None, write_timer: None }
    }

    fn poll_timed_write<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut ClientStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = operation(Pin::new(&mut lock(self.stream).stream), context);
        if written.is_ready() {
            self.write_timer = None;
            return written;
        }
        let timer =
            self.write_timer.get_or_insert_with(|| Box::pin(sleep(self.config.write_timeout)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Err(timeout_error("write_timeout")))
    }
}

fn timeout_error(setting: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the client exceeded {setting}"))
}

impl AsyncRead for TimedStream<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = lock(this.stream).poll_read(context, buffer);
        let mut phase = this.phase.lock().expect("nothing panics with it locked");
        match *phase {
            RequestPhase::Idle if read.is_ready() => {
                *phase = RequestPhase::ReadingHeadUntil(
                    Instant::now() + this.config.http_api_read_timeout,
                )
            }
            RequestPhase::ReadingHeadUntil(deadline) if read.is_pending() => {
                ready!(
                    this.read_timer.insert(Box::pin(sleep_until(deadline))).as_mut().poll(context)
                );
                return Poll::Ready(Err(timeout_error("http_api_read_timeout")));
            }
            _ => {}
        }
        read
    }
}

impl AsyncWrite for TimedStream<'_> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut()
            .poll_timed_write(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_timed_write(context, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    /// Otherwise hyper copies each response into a buffer that never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_timed_write(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_timed_write(context, |stream, context| stream.poll_shutdown(context))
    }
}
