//! A tokio socket, with or without TLS.

use crate::TlsSession;
use rustls::ServerConfig;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A tokio TCP stream, with or without TLS. Writes must be flushed.
#[derive(Debug)]
pub struct MaybeTlsStream {
    socket: TcpStream,
    session: Option<Box<TlsSession>>,
}

/// Adapts a tokio socket to `Write`. It writes as much as the socket accepts without blocking.
#[derive(Debug)]
pub struct NonBlockingWriter<'a>(pub &'a TcpStream);

impl Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MaybeTlsStream {
    /// Wraps a socket. Without a session, nothing is encrypted.
    pub fn new(socket: TcpStream, session: Option<TlsSession>) -> MaybeTlsStream {
        MaybeTlsStream { socket, session: session.map(Box::new) }
    }

    /// Wraps a connection that a server accepted. The handshake happens during reads.
    pub fn accept(
        socket: TcpStream,
        config: Option<Arc<ServerConfig>>,
    ) -> io::Result<MaybeTlsStream> {
        let session = config.map(TlsSession::accept).transpose();
        Ok(MaybeTlsStream::new(socket, session.map_err(io::Error::other)?))
    }

    /// Returns the socket, for its options and addresses.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns the session, if there is one.
    pub fn session(&self) -> Option<&TlsSession> {
        self.session.as_deref()
    }

    /// Returns the socket and the session.
    pub fn into_parts(self) -> (TcpStream, Option<TlsSession>) {
        (self.socket, self.session.map(|session| *session))
    }

    /// Completes the TLS handshake. Reads and writes also drive it.
    pub async fn handshake(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_handshake(context)).await
    }

    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let MaybeTlsStream { socket, session: Some(session) } = self else {
            return Poll::Ready(Ok(()));
        };
        while session.is_handshaking() {
            if !session.try_flush(&mut NonBlockingWriter(socket))? {
                ready!(socket.poll_write_ready(context))?;
                continue;
            }
            let mut no_output: &mut [u8] = &mut [];
            match session.receive(&mut |into| socket.try_read(into), &mut no_output) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    let text = "the connection was closed before it was encrypted: does the server speak TLS there?";
                    return Poll::Ready(Err(io::Error::new(ErrorKind::UnexpectedEof, text)));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(socket.poll_read_ready(context))?;
                }
                Err(error) => {
                    // Try to send the TLS alert to the peer.
                    let _ = session.try_flush(&mut NonBlockingWriter(socket));
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(session) = &mut self.session {
            while !session.try_flush(&mut NonBlockingWriter(&self.socket))? {
                ready!(self.socket.poll_write_ready(context))?;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let MaybeTlsStream { socket, session } = &mut *self;
        let Some(session) = session else { return Pin::new(socket).poll_read(context, buffer) };
        loop {
            let read = session.read(|into| socket.try_read(into), &mut *buffer);
            // Output that the socket does not accept now is sent with the next write.
            let _ = session.try_flush(&mut NonBlockingWriter(socket));
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(socket.poll_read_ready(context))?;
                }
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.session.is_none() {
            return Pin::new(&mut self.socket).poll_write(context, bytes);
        }
        ready!(self.poll_handshake(context))?;
        ready!(self.poll_send(context))?;
        let Some(session) = &mut self.session else { return Poll::Ready(Ok(0)) };
        Poll::Ready(session.encrypt(&[IoSlice::new(bytes)]))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(session) = &mut self.session {
            session.queue_close_notify();
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
