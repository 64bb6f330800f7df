//! Reads a pipe or a socket directly in the calling task.
//!
//! Tokio's stdin and files read on another thread. Such a read cannot be cancelled, and what it takes
//! out of a pipe after an interrupt is lost.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{read, retry_on_intr};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe::Receiver;

/// A pipe or socket with cancellation-safe reads. It stays in blocking mode, because other
/// processes may share that flag.
pub(super) struct CancellablePipe(Receiver);

impl CancellablePipe {
    /// Returns `None` if the file is neither a pipe nor a socket.
    pub(super) fn open(file: &File) -> io::Result<Option<CancellablePipe>> {
        let kind = file.metadata()?.file_type();
        if !kind.is_fifo() && !kind.is_socket() {
            return Ok(None);
        }
        Ok(Some(CancellablePipe(Receiver::from_file_unchecked(file.try_clone()?)?)))
    }

    /// Reads as if the pipe were in non-blocking mode.
    fn read_nonblocking(&self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        let mut polled = [PollFd::new(&self.0, PollFlags::IN)];
        if retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())))? == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let length = read(&self.0, buffer.initialize_unfilled())?;
        buffer.advance(length);
        Ok(())
    }
}

impl AsyncRead for CancellablePipe {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.poll_read_ready(context))?;
            match self.0.try_io(|| self.read_nonblocking(buffer)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }
}
