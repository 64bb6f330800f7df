//! System calls, descriptors and instructions that no safe crate offers. Of the servers' code, only
//! this module and `ringmq-blocks` are `unsafe`.
//!
//! Invariant: each `unsafe` block is one operation, with the reason why it is sound beside it.
#![allow(unsafe_code)]

mod copy;
pub(crate) mod runtime;

pub(crate) use copy::DmaBlock;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// Tests whether this process may create an io_uring, with the smallest possible ring.
pub(crate) fn probe_io_uring() -> io::Result<()> {
    // `struct io_uring_params` is 120 bytes of plain numbers; zero asks for the defaults.
    let mut params = [0u64; 15];
    // SAFETY: the kernel writes at most 120 bytes, the size of `params`, which outlives the call.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, 2u32, params.as_mut_ptr()) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call returned a new descriptor that nobody else owns.
    drop(unsafe { OwnedFd::from_raw_fd(fd as i32) });
    Ok(())
}

/// Returns the alignment that O_DIRECT needs in memory and in the file: 0, 0 if the file system
/// refuses O_DIRECT, and `None` if it does not say (kernels before 6.1).
pub(crate) fn direct_io_alignment(path: &Path) -> io::Result<Option<(u32, u32)>> {
    use std::os::unix::ffi::OsStrExt;
    let name = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: `statx` is plain numbers, for which zero is a value.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: `name` ends with zero and `found` has the size the kernel writes; both outlive the
    // call.
    let code =
        unsafe { libc::statx(libc::AT_FDCWD, name.as_ptr(), 0, libc::STATX_DIOALIGN, &mut found) };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }
    let is_reported = found.stx_mask & libc::STATX_DIOALIGN != 0;
    Ok(is_reported.then_some((found.stx_dio_mem_align, found.stx_dio_offset_align)))
}

/// Makes the allocator keep freed buffers of requests instead of returning them to the system: each
/// fresh block of 1 MiB from the kernel costs 256 page faults.
pub(crate) fn make_malloc_keep_freed_memory() {
    #[cfg(target_env = "gnu")]
    {
        /// Blocks up to this length are kept.
        const KEPT_BYTES: i32 = 32 << 20;
        // SAFETY: mallopt sets numbers inside the allocator and touches no memory of ours.
        unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, KEPT_BYTES) };
        // SAFETY: as above.
        unsafe { libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES) };
    }
}

/// Writes to the disk what the page cache has of a range of a file, and waits for that. The range
/// is durable only after a sync, which must follow. An error must not be ignored: the kernel
/// reports each failed write only once per descriptor, so that sync would succeed.
pub(crate) fn write_back(file: &std::fs::File, from: u64, bytes: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let (Ok(from), Ok(bytes)) = (i64::try_from(from), i64::try_from(bytes)) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    // SAFETY: the call gets numbers only; the descriptor is borrowed from the file for its length.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), from, bytes, flags) } {
        0 => Ok(()),
        _ => match io::Error::last_os_error() {
            // The call is not available here. Nothing was written, so no error is lost.
            error if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => Ok(()),
            error => Err(error),
        },
    }
}

/// Returns the number of blocks of 512 bytes that this thread has read from disks, read-ahead
/// included. It is 0 if the kernel does not count them.
pub(crate) fn blocks_read_by_thread() -> u64 {
    // SAFETY: `rusage` is plain numbers, for which zero is a value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes to `usage` alone, which outlives the call.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &mut usage) };
    u64::try_from(usage.ru_inblock).unwrap_or(0)
}

/// Waits for SIGTERM and SIGINT.
#[derive(Debug)]
pub struct ShutdownSignals {
    set: libc::sigset_t,
}

impl ShutdownSignals {
    /// Blocks SIGTERM and SIGINT for this thread and for those that it starts later.
    pub fn block() -> io::Result<ShutdownSignals> {
        // SAFETY: a signal set is plain bits, for which zero is a value; `sigemptyset` sets them.
        let mut set: libc::sigset_t = unsafe { std::mem::zeroed() };
        // SAFETY: `set` is valid for the calls, which only write to it.
        unsafe {
            libc::sigemptyset(&mut set);
            libc::sigaddset(&mut set, libc::SIGTERM);
            libc::sigaddset(&mut set, libc::SIGINT);
        }
        // SAFETY: `set` is initialised, the old mask is not asked for.
        match unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()) } {
            0 => Ok(ShutdownSignals { set }),
            code => Err(io::Error::from_raw_os_error(code)),
        }
    }

    /// Waits for SIGTERM or SIGINT. Returns the signal's name.
    pub fn wait(&self) -> io::Result<&'static str> {
        let mut signal = 0;
        // SAFETY: both pointers are to values of ours that outlive the call.
        match unsafe { libc::sigwait(&self.set, &mut signal) } {
            0 if signal == libc::SIGTERM => Ok("SIGTERM"),
            0 => Ok("SIGINT"),
            code => Err(io::Error::from_raw_os_error(code)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_uring_is_there_and_alignment_is_known() {
        probe_io_uring().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        direct_io_alignment(file.path()).unwrap();
    }
}
