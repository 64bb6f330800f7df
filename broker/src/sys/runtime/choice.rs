//! Finds out which runtime a host allows, and why it is not io_uring.
//!
//! Invariant: io_uring counts as allowed only after a real executor has completed an operation on
//! its ring. Some hosts accept a plain ring and refuse what an executor needs.

use super::file::AsyncSocket;
use super::{IoRuntime, RuntimeKind};
use crate::sys;
use rustix::event::PollFlags;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::Duration;

/// The oldest kernel with which glommio and the rings of the executors work.
pub const KERNEL_MIN: (u32, u32) = (5, 8);
/// glommio does not start with less lockable memory.
const MEMLOCK_BYTES_MIN: u64 = 512 << 10;
/// The least memory that glommio registers on its rings. Blocks of the log come from the heap.
pub(super) const REGISTERED_BYTES: usize = 64 << 10;
/// Lockable memory of an executor's rings themselves, glommio's and ours. Only some kernels count
/// it, such as 6.18.
const RINGS_BYTES: u64 = 192 << 10;
/// Lockable memory of an executor. Registered memory counts on each of glommio's three rings.
const EXECUTOR_LOCKED_BYTES: u64 = RINGS_BYTES + 3 * REGISTERED_BYTES as u64;

/// The value of the `runtime` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimePreference {
    /// `io_uring` if the host allows it, otherwise `portable`.
    Auto,
    /// Only io_uring: a broker does not start where it is denied.
    IoUring,
    /// tokio, epoll and threads for files.
    Portable,
}

/// The runtime and the number of executors that this host allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RuntimeChoice {
    pub(crate) kind: RuntimeKind,
    /// Number of executors, at most as many as requested.
    pub(crate) executors: usize,
    /// Why `auto` fell back to the portable runtime, if it did.
    pub(crate) io_uring_denial: Option<IoUringDenial>,
}

/// Why io_uring cannot be used, and how to enable it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IoUringDenial {
    pub(crate) cause: String,
    pub(crate) remedy: String,
}

impl std::fmt::Display for IoUringDenial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "io_uring cannot be used ({}): {}", self.cause, self.remedy)
    }
}

impl std::error::Error for IoUringDenial {}

/// Chooses the runtime for this many executors.
pub(crate) fn choose(
    wanted: RuntimePreference,
    executors: usize,
) -> Result<RuntimeChoice, IoUringDenial> {
    let portable =
        |denial| RuntimeChoice { kind: RuntimeKind::Portable, executors, io_uring_denial: denial };
    if wanted == RuntimePreference::Portable {
        return Ok(portable(None));
    }
    match try_io_uring(executors) {
        Err(denial) if wanted == RuntimePreference::Auto => Ok(portable(Some(denial))),
        chosen => chosen,
    }
}

fn try_io_uring(wanted: usize) -> Result<RuntimeChoice, IoUringDenial> {
    sys::probe_io_uring().map_err(|error| denial_from(&error))?;
    let limit = raise_memlock_limit();
    if limit < MEMLOCK_BYTES_MIN {
        let limit = limit >> 10;
        let min = MEMLOCK_BYTES_MIN >> 10;
        return Err(IoUringDenial {
            cause: format!("{limit} KiB may be locked in memory, at least {min} KiB are needed"),
            remedy: MEMLOCK_REMEDY.to_owned(),
        });
    }
    let choice = fit_to_memlock(limit, wanted);
    // glommio panics if a ring that it needs is refused.
    let probe = std::thread::Builder::new().name("preflight".to_owned());
    let probe = probe.spawn(move || choice.kind.run(None, Duration::ZERO, probe_ring));
    let probe = probe.map_err(|error| denial_from(&error))?.join();
    match probe {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(error))) => return Err(denial_from(&error)),
        Ok(Err(error)) => {
            let cause = format!("{error:#}");
            let error = error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
            return Err(IoUringDenial {
                cause,
                remedy: IoUringHostRestrictions::detect().remedy(error),
            });
        }
        Err(_) => {
            let cause = "glommio panicked, see above".to_owned();
            return Err(IoUringDenial {
                cause,
                remedy: IoUringHostRestrictions::detect().remedy(Some(libc::ENOSYS)),
            });
        }
    }
    if choice.executors < wanted {
        tracing::warn!(
            "{} KiB may be locked in memory: that is enough for {} executors instead of {wanted}; to have them all: \
             `ulimit -l {needed}` or more, LimitMEMLOCK=infinity in the service file, or --ulimit memlock=-1 for a container",
            limit >> 10,
            choice.executors,
            needed = (wanted as u64 * EXECUTOR_LOCKED_BYTES) >> 10,
        );
    }
    Ok(choice)
}

/// Completes one operation on the ring: a wait for a socket that is already readable.
async fn probe_ring(runtime: IoRuntime) -> io::Result<()> {
    let (mut client, server) = UnixStream::pair()?;
    client.write_all(b"x")?;
    runtime.ready(&Rc::new(AsyncSocket::from(server)), PollFlags::IN).await.map(drop)
}

fn denial_from(error: &io::Error) -> IoUringDenial {
    let cause = error.to_string();
    // The error number adds nothing to the message.
    let cause = cause.split(" (os error").next().unwrap_or_default().to_owned();
    IoUringDenial { cause, remedy: IoUringHostRestrictions::detect().remedy(error.raw_os_error()) }
}

/// Makes an error about a ring, with the remedy if there is one.
pub(super) fn ring_error(context: &str, error: &io::Error) -> anyhow::Error {
    let error = io::Error::from_raw_os_error(error.raw_os_error().unwrap_or(libc::EIO));
    let context = match error.raw_os_error() {
        Some(libc::ENOMEM) => format!("{context}: {MEMLOCK_REMEDY}"),
        _ => context.to_owned(),
    };
    anyhow::Error::new(error).context(context)
}

/// What may forbid io_uring on this host.
struct IoUringHostRestrictions {
    kernel_release: String,
    /// A seccomp profile restricts the system calls.
    has_seccomp: bool,
    /// A sysctl disables io_uring.
    is_disabled_by_sysctl: bool,
}

impl IoUringHostRestrictions {
    fn detect() -> IoUringHostRestrictions {
        let text = |path| std::fs::read_to_string(path).unwrap_or_default();
        IoUringHostRestrictions {
            kernel_release: text("/proc/sys/kernel/osrelease"),
            has_seccomp: text("/proc/self/status").contains("\nSeccomp:\t2"),
            is_disabled_by_sysctl: !matches!(
                text("/proc/sys/kernel/io_uring_disabled").trim(),
                "" | "0"
            ),
        }
    }

    fn remedy(&self, error: Option<i32>) -> String {
        let mut numbers =
            self.kernel_release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
        let kernel = numbers.next().and_then(Result::ok).zip(numbers.next().and_then(Result::ok));
        let (major, minor) = KERNEL_MIN;
        match error {
            Some(libc::ENOSYS | libc::EPERM)
                if kernel.is_some_and(|kernel| kernel < KERNEL_MIN) =>
            {
                format!(
                    "this is Linux {}, {major}.{minor} or newer is needed",
                    self.kernel_release.trim()
                )
            }
            Some(libc::EPERM) if self.is_disabled_by_sysctl => {
                "the system forbids it: sysctl -w kernel.io_uring_disabled=0".to_owned()
            }
            Some(libc::ENOSYS | libc::EPERM) => {
                let seen = if self.has_seccomp {
                    "a seccomp profile is in force and most likely forbids it, as those of Docker and Podman do"
                } else {
                    "a seccomp profile may forbid it, as those of Docker and Podman do"
                };
                format!(
                    "{seen} (`grep Seccomp: /proc/self/status` says 2 where there is one). Run the container with \
                     --security-opt seccomp=FILE: deploy/seccomp.json of RingMQ, or another profile that allows \
                     io_uring_setup, io_uring_enter and io_uring_register. Without io_uring in the kernel itself (CONFIG_IO_URING) \
                     another kernel is needed, {major}.{minor} or newer"
                )
            }
            Some(libc::ENOMEM) => MEMLOCK_REMEDY.to_owned(),
            _ => "see `man 2 io_uring_setup`".to_owned(),
        }
    }
}

/// What to do if too little memory may be locked.
const MEMLOCK_REMEDY: &str = "the memory that this user may lock is used up, by all of its processes together: \
    `ulimit -l unlimited`, LimitMEMLOCK=infinity in the service file, or --ulimit memlock=-1 for a container";

/// Raises the limit of lockable memory as far as possible. Returns the limit.
fn raise_memlock_limit() -> u64 {
    let limit = getrlimit(Resource::Memlock);
    for maximum in [None, limit.maximum] {
        if setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum }).is_ok() {
            break;
        }
    }
    getrlimit(Resource::Memlock).current.unwrap_or(u64::MAX)
}

fn fit_to_memlock(limit: u64, wanted: usize) -> RuntimeChoice {
    let max = usize::try_from(limit / EXECUTOR_LOCKED_BYTES).unwrap_or(usize::MAX);
    let executors = wanted.min(max).max(1);
    RuntimeChoice { kind: RuntimeKind::IoUring, executors, io_uring_denial: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executors_fit_the_memory_that_may_be_locked() {
        let fits = |limit, wanted| fit_to_memlock(limit, wanted).executors;
        assert_eq!(fits(u64::MAX, 64), 64);
        assert_eq!(fits(8 << 20, 16), 16);
        assert_eq!(fits(8 << 20, 64), 21);
        assert_eq!(fits(MEMLOCK_BYTES_MIN, 4), 1);
    }

    #[test]
    fn the_cause_of_a_missing_io_uring_is_named() {
        let host = |release: &str, is_filtered, is_disabled| IoUringHostRestrictions {
            kernel_release: release.to_owned(),
            has_seccomp: is_filtered,
            is_disabled_by_sysctl: is_disabled,
        };
        let none = Some(libc::ENOSYS);
        let forbidden = Some(libc::EPERM);
        let remedy = host("6.1.0-13-amd64\n", true, false).remedy(none);
        assert!(remedy.starts_with("a seccomp profile is in force"), "{remedy}");
        let remedy = host("6.1.0-13-amd64\n", false, false).remedy(forbidden);
        assert!(remedy.starts_with("a seccomp profile may forbid it"), "{remedy}");
        assert!(host("6.8.0", false, true).remedy(forbidden).contains("io_uring_disabled=0"));
        let remedy = host("5.4.0-100\n", true, false).remedy(none);
        assert_eq!(remedy, "this is Linux 5.4.0-100, 5.8 or newer is needed");
        assert!(host("6.8.0", false, false).remedy(Some(libc::ENOMEM)).contains("ulimit -l"));
    }
}
