//! A socket of tokio, with or without TLS.

use crate::Session;
use rustls::ServerConfig;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// See the module. What was written needs a flush.
#[derive(Debug)]
pub struct Stream {
    socket: TcpStream,
    session: Option<Box<Session>>,
}

/// Writes what the socket takes at once.
struct AtOnce<'a>(&'a TcpStream);

impl Write for AtOnce<'_> {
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

impl Stream {
    /// Without a session, nothing is encrypted.
    pub fn new(socket: TcpStream, session: Option<Session>) -> Stream {
        Stream { socket, session: session.map(Box::new) }
    }

    /// Of a server that accepted the connection. Keys are exchanged while it is read.
    pub fn accept(socket: TcpStream, config: Option<Arc<ServerConfig>>) -> io::Result<Stream> {
        let session = config.map(Session::accept).transpose();
        Ok(Stream::new(socket, session.map_err(io::Error::other)?))
    }

    /// Returns the socket, for its options and addresses.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns the session, if there is one.
    pub fn session(&self) -> Option<&Session> {
        self.session.as_deref()
    }

    /// Returns the socket and the session.
    pub fn into_parts(self) -> (TcpStream, Option<Session>) {
        (self.socket, self.session.map(|session| *session))
    }

    /// Exchanges keys and certificates. Reading and writing do so, too.
    pub async fn shake_hands(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_hands(context)).await
    }

    fn poll_hands(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Stream { socket, session: Some(session) } = self else { return Poll::Ready(Ok(())) };
        while session.is_handshaking() {
            if !session.send(&mut AtOnce(socket))? {
                ready!(socket.poll_write_ready(context))?;
                continue;
            }
            let mut nowhere: &mut [u8] = &mut [];
            match session.receive(&mut |into| socket.try_read(into), &mut nowhere) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    let text = "the connection was closed before it was encrypted: does the server speak TLS there?";
                    return Poll::Ready(Err(io::Error::new(ErrorKind::UnexpectedEof, text)));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(socket.poll_read_ready(context))?;
                }
                Err(error) => {
                    // The other side learns why, if it can.
                    let _ = session.send(&mut AtOnce(socket));
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(session) = &mut self.session {
            while !session.send(&mut AtOnce(&self.socket))? {
                ready!(self.socket.poll_write_ready(context))?;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Stream { socket, session } = &mut *self;
        let Some(session) = session else { return Pin::new(socket).poll_read(context, buffer) };
        loop {
            let read = session.read(|into| socket.try_read(into), &mut *buffer);
            // What the socket does not take goes with the next bytes that are written.
            let _ = session.send(&mut AtOnce(socket));
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(socket.poll_read_ready(context))?;
                }
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.session.is_none() {
            return Pin::new(&mut self.socket).poll_write(context, bytes);
        }
        ready!(self.poll_hands(context))?;
        ready!(self.poll_send(context))?;
        let Some(session) = &mut self.session else { return Poll::Ready(Ok(0)) };
        Poll::Ready(session.encrypt(&[IoSlice::new(bytes)]))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(session) = &mut self.session {
            session.close();
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
