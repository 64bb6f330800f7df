//! Limits the number and lifetime of HTTP connections for metrics and health checks.
//!
//! Invariant: at most [`CONNECTIONS_MAX`] exist at once, and none for longer than [`LIFETIME`]. So
//! a client that hangs cannot use up the server's descriptors, nor keep other clients out for long.

use crate::tls::ServerTls;
use ringmq_tls::{MaybeTlsStream, TlsSession};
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
/// The response to a plaintext client on a TLS-only port.
const TLS_REQUIRED_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port speaks TLS: use https://\n";

/// A listener for `axum::serve` that limits the number and lifetime of its connections.
#[derive(Debug)]
pub struct BoundedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    tls: Option<Arc<ServerTls>>,
}

impl BoundedListener {
    /// Limits the connections of a listener. With a certificate, it only speaks TLS.
    pub fn new(listener: TcpListener, tls: Option<Arc<ServerTls>>) -> BoundedListener {
        BoundedListener { listener, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)), tls }
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = BoundedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (BoundedConnection, SocketAddr) {
        loop {
            let permits = self.permits.clone();
            let permit = permits.acquire_owned().await.expect("the semaphore is never closed");
            // The standard listener logs a failure and waits.
            let (socket, from) = axum::serve::Listener::accept(&mut self.listener).await;
            match MaybeTlsStream::accept(socket, self.tls.as_ref().map(|tls| tls.http_config())) {
                Ok(stream) => {
                    let deadline = Box::pin(tokio::time::sleep(LIFETIME));
                    return (BoundedConnection { stream, deadline, _permit: permit }, from);
                }
                Err(error) => tracing::warn!(%error, "a connection could not be encrypted"),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// An HTTP connection that holds a permit of its listener, and fails after its deadline.
#[derive(Debug)]
pub struct BoundedConnection {
    stream: MaybeTlsStream,
    deadline: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl BoundedConnection {
    fn check_deadline(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.deadline.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for BoundedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_deadline(context)?;
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.stream.session().is_some_and(TlsSession::is_plaintext) {
            // The socket is new, and takes these few bytes at once.
            let _ = self.stream.socket().try_write(TLS_REQUIRED_RESPONSE);
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        read
    }
}

impl AsyncWrite for BoundedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_deadline(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
