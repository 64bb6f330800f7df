//! Describes the machine of a run. Results cannot be compared without it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The hardware, kernel and build that results depend on.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct HostEnvironment {
    pub kernel: String,
    pub cpu: String,
    pub cores: usize,
    pub memory_bytes: u64,
    pub directory: String,
    pub disk_device: String,
    pub disk_filesystem: String,
    #[serde(default)]
    pub disk_read_ahead_kib: Option<u64>,
    #[serde(default)]
    pub tcp_congestion_control: String,
    #[serde(default)]
    pub kernel_workers_cpu_mask: String,
    pub client_version: String,
    pub optimised: bool,
    pub started_at_ms: u64,
}

impl HostEnvironment {
    /// Reads this host's environment. Values that cannot be read are empty or zero. The disk is
    /// that of `directory`.
    pub fn read(directory: &Path) -> HostEnvironment {
        let (disk_device, disk_filesystem) =
            device_and_filesystem_of(directory).unwrap_or_default();
        HostEnvironment {
            kernel: first_line("/proc/sys/kernel/osrelease"),
            cpu: read_field("/proc/cpuinfo", "model name").unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_bytes(),
            directory: directory.display().to_string(),
            disk_device,
            disk_filesystem,
            disk_read_ahead_kib: read_ahead_kib(directory),
            tcp_congestion_control: first_line("/proc/sys/net/ipv4/tcp_congestion_control"),
            kernel_workers_cpu_mask: first_line("/sys/devices/virtual/workqueue/cpumask"),
            client_version: env!("CARGO_PKG_VERSION").to_owned(),
            optimised: !cfg!(debug_assertions),
            started_at_ms: since_epoch_ms(),
        }
    }

    /// Whether the disk is a loop device: a RAM disk, or a file system of its own on another disk.
    pub fn is_loop_device(&self) -> bool {
        self.disk_device.starts_with("/dev/loop")
    }

    /// A human-readable summary in one line.
    pub fn summary(&self) -> String {
        let ahead = self.disk_read_ahead_kib;
        let ahead = ahead.map_or(String::new(), |kib| format!(", which reads {kib} KiB ahead"));
        let tcp = match self.tcp_congestion_control.as_str() {
            "" => String::new(),
            name => format!(", TCP with {name}"),
        };
        let workers = match self.kernel_workers_cpu_mask.as_str() {
            mask if cpus_in_mask(mask) >= self.cores as u32 || cpus_in_mask(mask) == 0 => {
                String::new()
            }
            mask => format!(" with its workers on CPU mask {mask}"),
        };
        format!(
            "{} cores of {}, kernel {}{workers}{tcp}, {} on {}{ahead}",
            self.cores, self.cpu, self.kernel, self.disk_filesystem, self.disk_device
        )
    }
}

/// The read-ahead of the disk that holds `directory`. The cost of catch-up reads depends on it, for
/// other brokers too. `None` without a disk.
fn read_ahead_kib(directory: &Path) -> Option<u64> {
    let device = std::fs::metadata(directory).ok()?.dev();
    let disk = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
    // A partition uses the setting of its disk.
    let files = ["queue", "../queue"].map(|queue| format!("{disk}/{queue}/read_ahead_kb"));
    files.iter().find_map(|file| first_line(file).parse().ok())
}

/// The number of CPUs in a mask as sysfs writes it: hexadecimal digits with a comma after each
/// eight.
fn cpus_in_mask(mask: &str) -> u32 {
    mask.chars().filter_map(|digit| digit.to_digit(16)).map(u32::count_ones).sum()
}

/// Milliseconds since 1970, UTC.
pub fn since_epoch_ms() -> u64 {
    ringmq_units::epoch_ms(std::time::SystemTime::now())
}

/// Formats milliseconds since 1970 like `2026-01-31 12:00:05Z`.
pub fn format_utc(ms: u64) -> String {
    let days = ms / 86_400_000;
    let seconds = ms / 1_000 % 86_400;
    // Howard Hinnant's `civil_from_days`: years begin in March, so that the leap day is the last
    // one.
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * march + 2) / 5 + 1;
    let month = if march < 10 { march + 3 } else { march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let hour = seconds / 3_600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}Z")
}

fn first_line(path: &str) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().next().unwrap_or_default().trim().to_owned()
}

fn read_field(path: &str, key: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        (name.trim() == key).then(|| value.trim().to_owned())
    })
}

fn memory_bytes() -> u64 {
    let line = read_field("/proc/meminfo", "MemTotal").unwrap_or_default();
    let kib: u64 = line.trim_end_matches(" kB").parse().unwrap_or(0);
    kib * 1024
}

/// Device and file system type of the mount that holds `directory`.
fn device_and_filesystem_of(directory: &Path) -> Option<(String, String)> {
    let directory = directory.canonicalize().ok()?;
    let mounts = std::fs::read_to_string("/proc/self/mounts").ok()?;
    find_innermost_mount(&mounts, &directory)
}

fn find_innermost_mount(mounts: &str, directory: &Path) -> Option<(String, String)> {
    mounts
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            let device = words.next()?;
            let point = words.next()?;
            let kind = words.next()?;
            let point = point.replace("\\040", " ");
            directory.starts_with(&point).then_some((point.len(), device, kind))
        })
        // Of several mounts on the same point, the last hides the others.
        .max_by_key(|(length, ..)| *length)
        .map(|(_, device, kind)| (device.to_owned(), kind.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_holds_a_directory() {
        let mounts = "/dev/a / ext4 rw 0 0\n/dev/b /mnt/my\\040disk xfs rw 0 0\n";
        let device_of =
            |path: &str| find_innermost_mount(mounts, Path::new(path)).map(|(device, _)| device);
        assert_eq!(device_of("/mnt/my disk/x").as_deref(), Some("/dev/b"));
        assert_eq!(device_of("/mnt/other").as_deref(), Some("/dev/a"));
    }

    #[test]
    fn dates_are_written() {
        assert_eq!(format_utc(1_769_860_805_250), "2026-01-31 12:00:05Z");
        assert_eq!(format_utc(951_782_400_000), "2000-02-29 00:00:00Z");
    }

    #[test]
    fn masks_are_counted() {
        assert_eq!(
            (cpus_in_mask("2"), cpus_in_mask("ffffffff,fffffffe"), cpus_in_mask("")),
            (1, 63, 0)
        );
    }

    #[test]
    fn the_environment_can_be_read_here() {
        let environment = HostEnvironment::read(Path::new("."));
        assert!(environment.cores > 0);
        assert!(environment.started_at_ms > 0);
    }
}
