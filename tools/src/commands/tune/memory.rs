//! Checks of the kernel, io_uring, memory, and the process's resource limits.

use super::HostFinding;
use super::host::HostFiles;

/// Lockable memory per CPU that the broker needs to run an executor on each CPU.
const MEMLOCK_BYTES_PER_CPU: u64 = 512 << 10;
/// With less lockable memory, io_uring does not work, and the broker uses its portable runtime.
const MEMLOCK_BYTES_MIN: u64 = 512 << 10;
/// Enough for the segments, indexes and connections of a medium broker.
const OPEN_FILES_MIN: u64 = 65_536;
const SWAPPINESS_MAX: u64 = 1;

pub(super) fn checks(host: &HostFiles) -> Vec<HostFinding> {
    vec![check_huge_pages(host), check_memlock(host), check_open_files(host), check_swap(host)]
}

pub(super) fn check_kernel(host: &HostFiles) -> HostFinding {
    let finding = HostFinding::new(
        "kernel",
        "newer kernels have a faster io_uring with fewer bugs; the broker needs 5.8 or newer",
    );
    let Some(release) = host.read_text("proc/sys/kernel/osrelease") else {
        return finding.unknown("/proc/sys/kernel/osrelease cannot be read");
    };
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return finding.unknown(release);
    };
    let newer = "install Linux 6.1 or newer: apt-get install linux-image-amd64";
    if (major, minor) < ringmq_broker::KERNEL_MIN {
        finding.bad(release, newer)
    } else if (major, minor) < (6, 1) {
        finding.warn(release, newer)
    } else {
        finding.good(release)
    }
}

/// `is_denied`: a broker that starts here cannot use io_uring, whatever the setting says.
pub(super) fn check_io_uring(host: &HostFiles, is_denied: bool) -> HostFinding {
    let finding = HostFinding::new("io_uring", "without it, the broker uses its portable runtime");
    match host.read_number("proc/sys/kernel/io_uring_disabled") {
        Some(1) => finding.warn(
            "the kernel allows it only to root and to kernel.io_uring_group",
            "sysctl -w kernel.io_uring_disabled=0",
        ),
        Some(2..) => finding
            .warn("the kernel denies it to all users", "sysctl -w kernel.io_uring_disabled=0"),
        // Kernels before 6.6 have no such setting.
        Some(0) | None if is_denied => {
            finding.unknown("the kernel does not deny it, but something else does: see runtime")
        }
        Some(0) | None => finding.good("the kernel does not deny it"),
    }
}

fn check_huge_pages(host: &HostFiles) -> HostFinding {
    let finding = HostFinding::new(
        "transparent huge pages",
        "with `always`, the kernel may stop a thread to form a huge page, and caches take more memory",
    );
    let path = "sys/kernel/mm/transparent_hugepage";
    match host.read_bracketed_choice(&format!("{path}/enabled")) {
        None => finding.unknown("unknown"),
        Some(chosen) if chosen == "always" => {
            finding.warn(chosen, format!("echo madvise > /{path}/enabled"))
        }
        Some(chosen) => match host.read_bracketed_choice(&format!("{path}/defrag")) {
            Some(defrag) if defrag == "always" => finding.warn(
                format!("{chosen}, defrag always"),
                format!("echo defer+madvise > /{path}/defrag"),
            ),
            _ => finding.good(chosen),
        },
    }
}

/// The soft limit of this process, which a broker started from here would have too. The inner
/// `None` means unlimited.
fn soft_limit(host: &HostFiles, name: &str) -> Option<Option<u64>> {
    let limits = host.read_text("proc/self/limits")?;
    let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(None),
        number => Some(Some(number.parse().ok()?)),
    }
}

fn check_memlock(host: &HostFiles) -> HostFinding {
    let finding =
        HostFinding::new("memlock", "io_uring locks memory for each executor of the broker");
    let online = host.read_text("sys/devices/system/cpu/online").unwrap_or_default();
    let cpus = ringmq_args::values::cpus(&online).map_or(1, |cpus| cpus.count().max(1));
    let needed = MEMLOCK_BYTES_PER_CPU * cpus as u64;
    match soft_limit(host, "Max locked memory") {
        None => finding.unknown("/proc/self/limits cannot be read"),
        Some(None) => finding.good("unlimited"),
        Some(Some(bytes)) if bytes >= needed => finding.good(format!("{} KiB", bytes >> 10)),
        Some(Some(bytes)) => {
            let cost = if bytes < MEMLOCK_BYTES_MIN {
                "too little for io_uring, so the broker uses its portable runtime, which takes a quarter more CPU \
                 for a single message"
            } else {
                "the broker may run fewer executors than there are CPUs"
            };
            finding.warn(
                format!("{} KiB: {cost}", bytes >> 10),
                format!(
                    "ulimit -l unlimited, LimitMEMLOCK=infinity in the service file, or --ulimit memlock=-1 for a \
                     container; {} KiB are enough here",
                    needed >> 10
                ),
            )
        }
    }
}

fn check_open_files(host: &HostFiles) -> HostFinding {
    let finding =
        HostFinding::new("open files", "each segment, index and connection needs an open file");
    match soft_limit(host, "Max open files") {
        None => finding.unknown("/proc/self/limits cannot be read"),
        Some(Some(files)) if files < OPEN_FILES_MIN => finding.warn(
            files.to_string(),
            format!(
                "ulimit -n {OPEN_FILES_MIN}, or LimitNOFILE={OPEN_FILES_MIN} in the service file"
            ),
        ),
        Some(files) => {
            finding.good(files.map_or("unlimited".to_owned(), |files| files.to_string()))
        }
    }
}

fn check_swap(host: &HostFiles) -> HostFinding {
    let finding = HostFinding::new(
        "swap",
        "a message waits for the disk if it needs memory that was swapped out",
    );
    let Some(swaps) = host.read_text("proc/swaps") else {
        return finding.unknown("/proc/swaps cannot be read");
    };
    let areas: Vec<&str> =
        swaps.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    if areas.is_empty() {
        return finding.good("none");
    }
    match host.read_number("proc/sys/vm/swappiness") {
        Some(swappiness) if swappiness <= SWAPPINESS_MAX => {
            finding.good(format!("{}, swappiness {swappiness}", areas.join(", ")))
        }
        swappiness => {
            let shown = swappiness.map_or("unknown".to_owned(), |value| value.to_string());
            finding.warn(
                format!("{}, swappiness {shown}", areas.join(", ")),
                "swapoff -a, or sysctl -w vm.swappiness=1",
            )
        }
    }
}
