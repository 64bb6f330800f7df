//! Writes messages to stdout, and finds out whether the reader took them.
//!
//! A write to a pipe succeeds before anything has read it. Messages that `head -3` left in the pipe
//! must not count as consumed, so a command waits for [`taken`] before it commits.

use std::io::{self, Write as _};

use tokio::task::{JoinError, JoinHandle};

/// Text that is being written.
pub(super) type Writing = JoinHandle<io::Result<()>>;

/// Writes `text` on another thread, so that a reader that pauses does not stop the consumer's
/// heartbeats.
pub(super) async fn write(text: Vec<u8>) -> io::Result<()> {
    written(begin_write(text).await)
}

/// Begins a [`write`], which continues if its future is dropped.
pub(super) fn begin_write(text: Vec<u8>) -> Writing {
    tokio::task::spawn_blocking(move || {
        let mut out = io::stdout().lock();
        out.write_all(&text)?;
        out.flush()
    })
}

/// Returns the result of a write that ended.
pub(super) fn written(ended: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    ended.unwrap_or_else(|_| Err(io::Error::other("the thread that writes panicked")))
}

/// Waits until the reader of a pipe has taken everything. Fails with `BrokenPipe` if the reader
/// ended before or right after that. For files and terminals, it returns at once.
#[cfg(target_os = "linux")]
pub(super) async fn taken() -> io::Result<()> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use rustix::fs::{FileType, fstat};
    use std::time::Duration;

    const PAUSE: Duration = Duration::from_millis(2);
    /// `head` reads a whole block, prints its lines, and ends: wait a little for that.
    const PAUSES_AFTER_LAST: u32 = 25;

    let out = io::stdout();
    if FileType::from_raw_mode(fstat(&out)?.st_mode) != FileType::Fifo {
        return Ok(());
    }
    let mut pauses = 0;
    while pauses < PAUSES_AFTER_LAST {
        let mut reader = [PollFd::new(&out, PollFlags::empty())];
        poll(&mut reader, Some(&Timespec::default()))?;
        if reader[0].revents().contains(PollFlags::ERR) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let is_empty = rustix::io::ioctl_fionread(&out)? == 0;
        pauses = if is_empty { pauses + 1 } else { 0 };
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Other systems than Linux do not tell.
#[cfg(not(target_os = "linux"))]
pub(super) async fn taken() -> io::Result<()> {
    Ok(())
}
