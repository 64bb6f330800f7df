//! Checks of the machine before the broker starts.
//!
//! Each check that fails reports in one line what is missing and how to get it.

use crate::sys;
use crate::sys::runtime::choice::{IoUringDenial, RuntimeChoice, RuntimePreference, choose};
use anyhow::{Context, anyhow, bail};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Length of the probe file: at least one block of the device.
const PROBE_BYTES: usize = 4096;

/// Checks the machine and the data directory, where it leaves the probe file. Returns the runtime
/// and the number of executors that are possible.
pub(crate) fn check_host_and_choose_runtime(
    probe: &Path,
    runtime: RuntimePreference,
    executors: usize,
    files: u64,
) -> anyhow::Result<RuntimeChoice> {
    let choice = choose(runtime, executors)
        .map_err(|denial| anyhow!("{denial}. Or run without io_uring: `--runtime auto`"))?;
    if let Some(IoUringDenial { cause, .. }) = &choice.io_uring_denial {
        tracing::info!(
            "io_uring is denied here ({cause}), so the portable runtime is used: same files, same guarantees, a little \
             slower. `ringmq tune check` says how to allow it."
        );
    }
    raise_file_limit(files);
    warn_if_ephemeral(probe.parent().unwrap_or(probe));
    probe_disk(probe)?;
    Ok(choice)
}

/// Checks the extra data directories. They get no probe: a full disk must not keep the shards on the others
/// from starting.
pub(crate) fn check_extra_dirs(dirs: &[PathBuf]) {
    dirs.iter().for_each(|dir| warn_if_ephemeral(dir));
}

/// The runtime that a broker gets on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetectedRuntime {
    /// `io_uring` or `portable`.
    pub name: &'static str,
    /// Why it is not io_uring, and what would allow it.
    pub fallback_reason: Option<String>,
}

/// Finds the runtime that a broker gets on this host.
pub fn detect_runtime() -> DetectedRuntime {
    match choose(RuntimePreference::Auto, 1) {
        Ok(RuntimeChoice { kind, io_uring_denial: denial, .. }) => DetectedRuntime {
            name: kind.name(),
            fallback_reason: denial.map(|denial| denial.to_string()),
        },
        Err(denial) => {
            DetectedRuntime { name: "portable", fallback_reason: Some(denial.to_string()) }
        }
    }
}

/// Warns if the data directory does not survive a restart of the machine, or the container.
fn warn_if_ephemeral(dir: &Path) {
    let Ok(found) = rustix::fs::statfs(dir) else { return };
    if let Some(warning) = ephemeral_warning(found.f_type as u64) {
        tracing::warn!("{} {warning}", dir.display());
    }
}

fn ephemeral_warning(file_system: u64) -> Option<&'static str> {
    match file_system {
        // tmpfs and ramfs.
        0x0102_1994 | 0x8584_58f6 => Some(
            "is on a RAM disk: every message is lost when the machine restarts, acknowledged or \
             not. Choose a data directory on a disk",
        ),
        // overlayfs.
        0x794c_7630 => Some(
            "is part of a container's own file system: every message is lost when the container is removed. Mount a \
             volume there",
        ),
        _ => None,
    }
}

/// Raises the soft limit of open files as far as possible. A hard limit that is lower is divided
/// by [`crate::executor::file_budget`].
fn raise_file_limit(wanted: u64) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let reachable = wanted.min(files_hard_max() as u64);
    if limit.current.is_some_and(|current| current < reachable) {
        let raised = Rlimit { current: Some(reachable), maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("cannot raise the limit of open files to {reachable}: {error}");
        }
    }
    if reachable < wanted {
        tracing::warn!(
            "only {reachable} files may be open, with these settings {wanted} could be needed: raise \
             `ulimit -n`, or lower max_connections or transfer_bytes"
        );
    }
}

/// Returns the number to which the limit of open files can be raised.
pub(crate) fn files_hard_max() -> usize {
    use rustix::process::{Resource, getrlimit};
    let max = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    usize::try_from(max).unwrap_or(usize::MAX)
}

/// Returns the number of files that may be open.
pub(crate) fn files_max() -> usize {
    use rustix::process::{Resource, getrlimit};
    let max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(max).unwrap_or(usize::MAX)
}

fn probe_disk(probe: &Path) -> anyhow::Result<()> {
    let folder = probe.parent().unwrap_or(probe).display();
    let write = || -> std::io::Result<()> {
        let mut file = std::fs::File::create(probe)?;
        file.write_all(&[0x5a; PROBE_BYTES])?;
        file.sync_all()
    };
    write().with_context(|| format!("cannot write in the data directory {folder}"))?;
    let found = sys::direct_io_alignment(probe)
        .with_context(|| format!("cannot ask for the alignment of {}", probe.display()))?;
    match found {
        Some((memory, file)) if memory > 4096 || file > 4096 => bail!(
            "the disk of {folder} wants O_DIRECT aligned to {} bytes, at most 4096 are supported: \
             use another disk",
            memory.max(file)
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_passes_and_an_unwritable_directory_is_rejected() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let check =
            |path: &Path| check_host_and_choose_runtime(path, RuntimePreference::Auto, 1, 64);
        assert_eq!(check(&dir.path().join("probe")).unwrap().executors, 1);
        let error = check(Path::new("/proc/probe")).unwrap_err();
        assert!(error.to_string().contains("cannot write in the data directory"), "{error}");
    }

    #[test]
    fn ephemeral_file_systems_get_a_warning() {
        assert!(ephemeral_warning(0x0102_1994).unwrap().contains("restarts"));
        assert!(ephemeral_warning(0x794c_7630).unwrap().contains("volume"));
        // ext4.
        assert_eq!(ephemeral_warning(0xef53), None);
    }
}
