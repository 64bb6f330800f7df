//! Checks of the data directory's file system and disks.

use std::path::Path;

use super::HostFinding;
use super::host::{BlockDevice, HostFiles, MountEntry};

/// More read-ahead slows writes and gains nothing. Measured beside a consumer that catches up:
/// an append takes 0.7 ms with 128 KiB, 1.2 ms with this value and 4.6 ms with
/// 8 MiB, and the consumer gets no more than with this value.
const READ_AHEAD_KIB_MAX: u64 = 1024;

pub(super) fn checks(
    host: &HostFiles,
    mount: Option<&MountEntry>,
    directory: &Path,
) -> Vec<HostFinding> {
    let Some(mount) = mount else {
        return vec![check_file_system(None), check_mount_options(None)];
    };
    let mut findings = vec![check_file_system(Some(mount)), check_mount_options(Some(mount))];
    let disks = host.disks(mount);
    if disks.is_empty() {
        let reason = "the queue and the cache of the disk decide what a durable write costs";
        let found = format!("no disk found for {} ({})", directory.display(), mount.source);
        findings.push(HostFinding::new("disk", reason).unknown(found));
    }
    for disk in &disks {
        findings.extend([
            check_disk_kind(host, disk),
            check_scheduler(host, disk),
            check_read_ahead(host, disk),
            check_write_cache(host, disk),
        ]);
    }
    findings
}

fn check_file_system(mount: Option<&MountEntry>) -> HostFinding {
    let finding = HostFinding::new(
        "file system",
        "the log is written with direct I/O into existing blocks, which ext4 and XFS do in place",
    );
    let Some(mount) = mount else { return finding.unknown("/proc/self/mountinfo cannot be read") };
    let found = format!("{} at {}", mount.fs_type, mount.mount_point);
    let remedy =
        "format a separate disk with mkfs.xfs, mount it, and name it with --data-dir".to_owned();
    match mount.fs_type.as_str() {
        "ext4" | "xfs" => finding.good(found),
        "tmpfs" | "ramfs" | "overlay" => finding.bad(
            format!("{found}: all messages are lost when the machine restarts or the container is removed"),
            remedy,
        ),
        kind if kind.starts_with("nfs") || kind.starts_with("fuse") || kind == "cifs" => {
            finding.bad(format!("{found}: every write waits for another process or host"), remedy)
        }
        "btrfs" | "zfs" | "bcachefs" => finding.warn(
            format!("{found}: it copies on write, so every write needs new blocks"),
            remedy,
        ),
        _ => finding.warn(format!("{found}: RingMQ was never measured on it"), remedy),
    }
}

fn check_mount_options(mount: Option<&MountEntry>) -> HostFinding {
    let finding = HostFinding::new(
        "mount options",
        "some options make durable writes slower, or not durable",
    );
    let Some(mount) = mount else { return finding.unknown("/proc/self/mountinfo cannot be read") };
    let has = |option: &str| mount.options.iter().any(|known| known == option);
    let point = &mount.mount_point;
    let remount = |option: &str| format!("mount -o remount,{option} {point} (and in /etc/fstab)");
    if has("nobarrier") || has("barrier=0") {
        let found = "nobarrier: acknowledged messages may be lost when the power fails";
        return finding.bad(found, remount("barrier=1"));
    }
    if has("data=journal") {
        let found = "data=journal: every block is written twice";
        let remedy = "tune2fs -o ^journal_data DEVICE, and mount it with data=ordered";
        return finding.warn(found, remedy);
    }
    if has("sync") || has("dirsync") {
        return finding
            .warn("sync: every change of a directory waits for the disk", remount("async"));
    }
    if has("strictatime") {
        return finding.warn("strictatime: every read becomes a write", remount("relatime"));
    }
    if has("discard") {
        let found = "discard: the disk clears freed blocks at once, and writes wait for that";
        let remedy = format!("{}; systemctl enable --now fstrim.timer", remount("nodiscard"));
        return finding.warn(found, remedy);
    }
    finding.good(mount.options.join(","))
}

fn is_virtual(host: &HostFiles, disk: &BlockDevice) -> bool {
    let prefixes = ["vd", "xvd", "zram", "loop", "nbd", "rbd"];
    let driver = host.read_link(&format!("{}/device/driver", disk.path)).unwrap_or_default();
    prefixes.iter().any(|prefix| disk.name.starts_with(prefix))
        || ["virtio", "xen", "vmw", "hv_"].iter().any(|name| driver.contains(name))
}

fn check_disk_kind(host: &HostFiles, disk: &BlockDevice) -> HostFinding {
    let finding = HostFinding::new(
        "kind of disk",
        "on a virtual disk, other guests and the host's cache affect the latency of every write",
    );
    if is_virtual(host, disk) {
        finding.warn(
            format!("{}: a virtual disk", disk.name),
            "pass a local NVMe disk through, or measure this one: ringmq bench limits --dir DIR",
        )
    } else if host.read_number(&format!("{}/queue/rotational", disk.path)) == Some(1) {
        finding.warn(
            format!("{}: a rotating disk, or one that claims to be", disk.name),
            "use an NVMe disk: each durable write here waits for a rotation",
        )
    } else {
        finding.good(disk.name.clone())
    }
}

fn check_scheduler(host: &HostFiles, disk: &BlockDevice) -> HostFinding {
    let finding = HostFinding::new(
        "I/O scheduler",
        "the broker orders its own writes; a scheduler delays them to sort them again",
    );
    let path = format!("{}/queue/scheduler", disk.path);
    let Some(chosen) = host.read_bracketed_choice(&path) else {
        return finding.unknown(format!("{}: unknown", disk.name));
    };
    let found = format!("{}: {chosen}", disk.name);
    match chosen.as_str() {
        "none" | "noop" => finding.good(found),
        _ => finding.warn(found, setting_remedy(disk, "queue/scheduler", "none")),
    }
}

/// Returns how to change a setting of a disk, now and permanently.
fn setting_remedy(BlockDevice { name, path }: &BlockDevice, setting: &str, value: &str) -> String {
    format!(
        "echo {value} > /{path}/{setting} (permanently: a udev rule, ACTION==\"add|change\", \
         KERNEL==\"{name}\", ATTR{{{setting}}}=\"{value}\")"
    )
}

fn check_read_ahead(host: &HostFiles, disk: &BlockDevice) -> HostFinding {
    let finding = HostFinding::new(
        "read-ahead",
        "writes of the log wait while the disk reads ahead for a consumer that catches up",
    );
    let path = format!("{}/queue/read_ahead_kb", disk.path);
    let Some(kib) = host.read_number(&path) else {
        return finding.unknown(format!("{}: unknown", disk.name));
    };
    let found = format!("{}: {kib} KiB", disk.name);
    match kib {
        0..=READ_AHEAD_KIB_MAX => finding.good(found),
        _ => {
            let max = READ_AHEAD_KIB_MAX.to_string();
            finding.warn(found, setting_remedy(disk, "queue/read_ahead_kb", &max))
        }
    }
}

fn check_write_cache(host: &HostFiles, disk: &BlockDevice) -> HostFinding {
    let finding = HostFinding::new(
        "durable writes",
        "without FUA, a durable write flushes the whole cache of the disk instead of its own block",
    );
    let cache = host.read_text(&format!("{}/queue/write_cache", disk.path));
    let fua = host.read_text(&format!("{}/queue/fua", disk.path));
    let name = &disk.name;
    match (cache.as_deref(), fua.as_deref()) {
        (Some("write through"), _) => finding.good(format!("{name}: no volatile cache")),
        (Some(_), Some("1")) => finding.good(format!("{name}: volatile cache, FUA")),
        (Some(_), Some(_)) => finding.warn(
            format!("{name}: volatile cache, no FUA"),
            format!(
                "use a disk with power-loss protection or FUA (1 in /sys/block/{name}/queue/fua)"
            ),
        ),
        _ => finding.unknown(format!("{name}: unknown")),
    }
}
