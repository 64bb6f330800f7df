//! Writes messages to stdout, and finds out whether the reader has read them.
//!
//! A write to a pipe succeeds before anything has read it. Messages that `head -3` left in the pipe
//! must not count as consumed, so a command calls [`wait_until_drained`] before it commits.

use std::io::{self, Write as _};

use tokio::task::{JoinError, JoinHandle};

/// A write to stdout that runs on a blocking thread.
pub(super) type PendingStdoutWrite = JoinHandle<io::Result<()>>;

/// Writes `text` on another thread, so that a reader that pauses does not stop the consumer's
/// heartbeats.
pub(super) async fn write(text: Vec<u8>) -> io::Result<()> {
    write_result(begin_write(text).await)
}

/// Begins a [`write`], which continues if its future is dropped.
pub(super) fn begin_write(text: Vec<u8>) -> PendingStdoutWrite {
    tokio::task::spawn_blocking(move || {
        let mut out = io::stdout().lock();
        out.write_all(&text)?;
        out.flush()
    })
}

/// Returns the result of a finished write, with a panic as an error.
pub(super) fn write_result(joined: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    joined.unwrap_or_else(|_| Err(io::Error::other("the thread that writes panicked")))
}

/// Waits until the reader of a pipe has read everything. Fails with `BrokenPipe` if the reader
/// exited before or right after that. For files and terminals, it returns at once.
#[cfg(target_os = "linux")]
pub(super) async fn wait_until_drained() -> io::Result<()> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fs::{FileType, fstat};
    use std::time::Duration;

    const POLL_INTERVAL: Duration = Duration::from_millis(2);
    /// `head` reads a whole block, prints its lines, and ends: wait a little for that.
    const POLLS_AFTER_DRAIN: u32 = 25;

    let out = io::stdout();
    if FileType::from_raw_mode(fstat(&out)?.st_mode) != FileType::Fifo {
        return Ok(());
    }
    let mut empty_polls = 0;
    while empty_polls < POLLS_AFTER_DRAIN {
        let mut reader = [PollFd::new(&out, PollFlags::empty())];
        poll(&mut reader, Some(&Timespec::default()))?;
        if reader[0].revents().contains(PollFlags::ERR) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let is_empty = rustix::io::ioctl_fionread(&out)? == 0;
        empty_polls = if is_empty { empty_polls + 1 } else { 0 };
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns at once: the check is only implemented for Linux.
#[cfg(not(target_os = "linux"))]
pub(super) async fn wait_until_drained() -> io::Result<()> {
    Ok(())
}
