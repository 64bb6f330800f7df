//! Ends the connection of a client that is slow to send a request head, or stops reading.
//!
//! hyper has no timeout for writes, and one for idle time and head together. That one must be long,
//! because load balancers keep idle connections.

use ringmq_gateway_base::Config;
use ringmq_gateway_base::socket::ClientStream;
use std::io;
use std::pin::Pin;
use std::sync::Mutex;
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

/// A connection with timeouts for request heads and for writes.
pub(crate) struct TimedStream<'a> {
    stream: &'a mut ClientStream,
    config: &'a Config,
    phase: &'a Mutex<RequestPhase>,
    read_timer: Option<Pin<Box<Sleep>>>,
    write_timer: Option<Pin<Box<Sleep>>>,
}

impl<'a> TimedStream<'a> {
    pub(crate) fn new(
        stream: &'a mut ClientStream,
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
        let written = operation(Pin::new(&mut *self.stream), context);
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
        let read = Pin::new(&mut *this.stream).poll_read(context, buffer);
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
