//! `cargo xtask faults`: the fault injection suite, which breaks disks and networks for real.

use crate::cargo;
use anyhow::bail;
use std::path::{Path, PathBuf};

/// Programs that the suite runs, and the Debian packages that have them.
const REQUIRED_TOOLS: &[(&str, &str)] = &[
    ("mkfs.ext4", "e2fsprogs"),
    ("losetup", "mount"),
    ("xfs_io", "xfsprogs"),
    ("strace", "strace"),
    ("valgrind", "valgrind"),
    ("ip", "iproute2"),
    ("curl", "curl"),
    ("openssl", "openssl"),
    ("promtool", "prometheus"),
    ("systemd-analyze", "systemd"),
    ("chromium", "chromium"),
    ("chromedriver", "chromium-driver"),
    ("make", "make"),
    ("clang", "clang"),
    ("wasm-ld", "lld"),
    ("npm", "npm"),
    ("mosquitto_sub", "mosquitto-clients"),
];

/// Fails if this machine cannot run the suite.
pub(crate) fn check_machine() -> anyhow::Result<()> {
    let mut missing: Vec<_> = REQUIRED_TOOLS
        .iter()
        .filter(|(tool, _)| !is_installed(tool))
        .map(|(_, package)| *package)
        .collect();
    missing.dedup();
    if !missing.is_empty() {
        bail!("tools are missing: apt-get install {}", missing.join(" "));
    }
    if !is_root() {
        bail!("mounts and network namespaces are made: run it as root");
    }
    if !Path::new("/dev/fuse").exists() {
        bail!("there is no /dev/fuse for the file system that fails on command: modprobe fuse");
    }
    Ok(())
}

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    check_machine()?;
    let mut command = cargo(&[
        "test",
        // With the whole workspace, dependencies keep the features of earlier builds.
        "--workspace",
        "--test",
        "faults",
        "--",
        "--nocapture",
    ]);
    command.args(args);
    crate::run(command)
}

pub(crate) fn is_installed(tool: &str) -> bool {
    find_tool(tool).is_some()
}

pub(crate) fn find_tool(tool: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Not everybody's PATH has the directories of system tools, but root's shell finds them.
    let system = ["/usr/sbin", "/sbin"].map(Into::into);
    let directories = std::env::split_paths(&path).chain(system);
    directories.map(|directory| directory.join(tool)).find(|file| file.is_file())
}

/// Whether the effective user is root, as the kernel says.
pub(crate) fn is_root() -> bool {
    let status = std::fs::read_to_string(Path::new("/proc/self/status")).unwrap_or_default();
    let uids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    uids.and_then(|uids| uids.split_whitespace().nth(1)) == Some("0")
}
