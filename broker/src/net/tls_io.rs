//! Non-blocking socket I/O for the executors' TLS sessions.

use crate::sys::runtime::file::AsyncSocket;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags};
use std::io::{self, IoSlice, Write};

const FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

/// Receives the available bytes without blocking.
pub(crate) fn receive(socket: &AsyncSocket, into: &mut [u8]) -> io::Result<usize> {
    Ok(rustix::net::recv(socket, into, RecvFlags::DONTWAIT)?.0)
}

/// A writer that sends what the socket accepts without blocking.
pub(crate) struct NonBlockingWriter<'a> {
    socket: &'a AsyncSocket,
    /// Number of bytes that the socket accepted.
    pub(crate) sent: usize,
}

impl NonBlockingWriter<'_> {
    pub(crate) fn new(socket: &AsyncSocket) -> NonBlockingWriter<'_> {
        NonBlockingWriter { socket, sent: 0 }
    }
}

impl Write for NonBlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut control = SendAncillaryBuffer::default();
        let sent = rustix::net::sendmsg(self.socket, bytes, &mut control, FLAGS)?;
        self.sent += sent;
        Ok(sent)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
