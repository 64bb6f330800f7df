//! Connections for metrics and health.
//!
//! Invariant: at most [`CONNECTIONS_MAX`] exist at once, and none for longer than [`LIFETIME`]. So
//! a client that hangs cannot use up the server's descriptors, nor keep other clients out for long.

use crate::tls::Tls;
use ringmq_tls::{Session, Stream};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;

const CONNECTIONS_MAX: usize = 64;
/// A connection is closed after this time, busy or not. Scrapers connect again.
const LIFETIME: Duration = Duration::from_secs(60);
/// The answer to a client that begins without TLS where only TLS is spoken.
const ONLY_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port speaks TLS: use https://\n";

/// A listener for `axum::serve`.
#[derive(Debug)]
pub struct Bounded {
    listener: TcpListener,
    places: Arc<Semaphore>,
    tls: Option<Arc<Tls>>,
}

impl Bounded {
    /// Limits the connections of a listener. With a certificate, it only speaks TLS.
    pub fn new(listener: TcpListener, tls: Option<Arc<Tls>>) -> Bounded {
        Bounded { listener, places: Arc::new(Semaphore::new(CONNECTIONS_MAX)), tls }
    }
}

impl axum::serve::Listener for Bounded {
    type Io = Held;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Held, SocketAddr) {
        loop {
            let places = self.places.clone();
            let place = places.acquire_owned().await.expect("the semaphore is never closed");
            // The standard listener logs a failure and waits.
            let (socket, from) = axum::serve::Listener::accept(&mut self.listener).await;
            match Stream::accept(socket, self.tls.as_ref().map(|tls| tls.http())) {
                Ok(stream) => {
                    let end = Box::pin(tokio::time::sleep(LIFETIME));
                    return (Held { stream, end, _place: place }, from);
                }
                Err(error) => tracing::warn!(%error, "a connection could not be encrypted"),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection with its place, until its time is over.
#[derive(Debug)]
pub struct Held {
    stream: Stream,
    end: Pin<Box<Sleep>>,
    _place: OwnedSemaphorePermit,
}

impl Held {
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.end.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for Held {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.stream.session().is_some_and(Session::is_plain) {
            // The socket is new, and takes these few bytes at once.
            let _ = self.stream.socket().try_write(ONLY_TLS);
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        read
    }
}

impl AsyncWrite for Held {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
