//! Files and sockets for both runtimes: plain descriptors that need no executor.
//!
//! Invariants:
//! - the log's files are opened without the page cache if the file system can do that;
//! - dropping a file or a socket closes it, and nothing watches its number afterwards.

use std::cell::OnceCell;
use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The mode in which a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenMode {
    Read,
    /// Reads and writes. A write becomes durable with a sync.
    Write,
    /// Writes that are each durable, with the extents and the size that a read of them needs.
    WriteDurably,
}

/// A segment or index file, opened with O_DIRECT where that is supported.
#[derive(Debug)]
pub(crate) struct DirectFile(std::fs::File);

impl DirectFile {
    /// Opens an existing file. This blocks.
    pub(crate) fn open(path: &Path, access: OpenMode) -> io::Result<DirectFile> {
        let flags = match access {
            OpenMode::Read | OpenMode::Write => 0,
            // rustix's `OFlags::DSYNC` is O_SYNC, with which a write also commits its timestamps.
            OpenMode::WriteDurably => libc::O_DSYNC,
        };
        let open = |flags| {
            let mut options = OpenOptions::new();
            options.read(true).write(access != OpenMode::Read);
            options.custom_flags(flags).open(path)
        };
        match open(flags | libc::O_DIRECT) {
            // The file system has no O_DIRECT. Writes are as durable without it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => open(flags),
            opened => opened,
        }
        .map(DirectFile)
    }
}

/// Whether the file system can read and write this file without the page cache. This blocks.
pub(crate) fn supports_direct_io(path: &Path) -> io::Result<bool> {
    let mut options = OpenOptions::new();
    match options.read(true).custom_flags(libc::O_DIRECT).open(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
        Err(error) => Err(error),
    }
}

impl AsFd for DirectFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A socket that tasks wait for.
#[derive(Debug)]
pub(crate) struct AsyncSocket {
    /// The registration at epoll, made by the first wait. It must be dropped before the descriptor:
    /// epoll would watch it while a duplicate is open.
    registration: OnceCell<AsyncFd<RawFd>>,
    fd: OwnedFd,
}

impl AsyncSocket {
    /// Returns the socket's epoll registration. May only be called inside the portable runtime.
    pub(super) fn registration(&self) -> io::Result<&AsyncFd<RawFd>> {
        if let Some(watched) = self.registration.get() {
            return Ok(watched);
        }
        let both = Interest::READABLE | Interest::WRITABLE;
        // SAFETY: the descriptor stays open as long as `self`, which drops the registration before
        // it.
        let watched = unsafe { AsyncFd::register_with_interest(self.fd.as_raw_fd(), both) };
        let watched = watched.map_err(|error| error.into_parts().1)?;
        Ok(self.registration.get_or_init(|| watched))
    }
}

impl<T: Into<OwnedFd>> From<T> for AsyncSocket {
    fn from(fd: T) -> AsyncSocket {
        AsyncSocket { registration: OnceCell::new(), fd: fd.into() }
    }
}

impl AsFd for AsyncSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
