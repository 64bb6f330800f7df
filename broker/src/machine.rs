//! The CPUs and the memory that this process may use. In a container these are the container's.
//!
//! Invariant: a [`Machine`] is read once, at start. A limit that cannot be read counts as none.

use rustix::thread::CpuSet;
use std::path::{Path, PathBuf};

/// Memory that a shard with its connections should have. With less, there are fewer shards than
/// CPUs.
const SHARD_BYTES: u64 = 256 << 20;

/// With fewer CPUs, executors share them with clients, and the scheduler does better than pinning.
const PINNED_CPUS_MIN: usize = 4;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Machine {
    /// Numbers of the CPUs on which its threads may run.
    pub(crate) cpus: Vec<usize>,
    /// Number of CPUs that it may keep busy: fewer if a cgroup has a quota.
    pub(crate) cpus_busy: usize,
    /// Bytes that the system has, or that the cgroup allows.
    pub(crate) memory: u64,
    /// Other containers may see the same CPUs, and would pin their executors to the same ones.
    is_container: bool,
}

impl Machine {
    /// Reads the limits.
    pub(crate) fn look() -> Machine {
        let cpus = cpus();
        let busy = std::thread::available_parallelism().map_or(cpus.len(), |count| count.get());
        let system = rustix::system::sysinfo();
        let system = (system.totalram as u64).saturating_mul(u64::from(system.mem_unit));
        let cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let allowed = memory_limit(&cgroup, Path::new("/sys/fs/cgroup")).unwrap_or(u64::MAX);
        Machine {
            cpus_busy: busy.min(cpus.len()),
            cpus,
            memory: system.min(allowed),
            is_container: is_container(),
        }
    }

    /// Whether this many executors each get a CPU of their own by default.
    pub(crate) fn pins(&self, executors: usize) -> bool {
        let owns_cpus = !self.is_container && self.cpus_busy == self.cpus.len();
        owns_cpus && self.cpus_busy >= PINNED_CPUS_MIN && executors < self.cpus_busy
    }

    /// Returns the number of shards of a new data directory, and the reason for it.
    pub(crate) fn shards(&self) -> (u16, String) {
        let by_memory = usize::try_from(self.memory / SHARD_BYTES).unwrap_or(usize::MAX).max(1);
        // Pinned executors poll, so the kernel and the broker's other threads need a spare CPU.
        let has_spare = self.pins(self.cpus_busy - 1);
        let by_cpus = self.cpus_busy - usize::from(has_spare);
        let shards = u16::try_from(by_memory.min(by_cpus)).unwrap_or(u16::MAX);
        let why = if by_memory < by_cpus {
            format!("one for each {} MiB of memory", SHARD_BYTES >> 20)
        } else if has_spare {
            "one for each CPU but one".to_owned()
        } else {
            "one for each CPU that may be used".to_owned()
        };
        (shards, why)
    }
}

fn is_container() -> bool {
    // The root of a host's cgroups has no type, but that of a cgroup namespace has.
    let files = ["/.dockerenv", "/run/.containerenv", "/sys/fs/cgroup/cgroup.type"];
    let variables = ["KUBERNETES_SERVICE_HOST", "container"];
    files.iter().any(|file| Path::new(file).exists())
        || variables.iter().any(|name| std::env::var_os(name).is_some())
}

/// Returns the CPUs on which this process may run.
fn cpus() -> Vec<usize> {
    let all = |set: CpuSet| (0..CpuSet::MAX_CPU).filter(move |cpu| set.is_set(*cpu));
    match rustix::thread::sched_getaffinity(None) {
        Ok(set) if set.count() > 0 => all(set).collect(),
        _ => vec![0],
    }
}

/// Bytes that this process can get at the moment, without swapping or reaching a cgroup's limit.
pub(crate) fn available_memory() -> u64 {
    let read = |file| std::fs::read_to_string(file).unwrap_or_default();
    let system = value_in(&read("/proc/meminfo"), "MemAvailable:").saturating_mul(1024);
    let left = memory_left(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
    left.map_or(system, |left| left.min(system))
}

/// The names that a version of cgroups uses for memory.
struct MemoryNames {
    limits: &'static [&'static str],
    usage: &'static str,
    /// In `memory.stat`: the page cache that the kernel drops first.
    reclaimable: &'static str,
}

const VERSION_1: MemoryNames = MemoryNames {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: "total_inactive_file",
};
const VERSION_2: MemoryNames = MemoryNames {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: "inactive_file",
};

/// Returns the lowest memory limit of the process's cgroups and of those above them, if there is
/// one. `own` is the text of /proc/PID/cgroup, `mounted` the folder where cgroups are mounted.
fn memory_limit(own: &str, mounted: &Path) -> Option<u64> {
    limited_groups(own, mounted).into_iter().map(|(limit, ..)| limit).min()
}

/// The least that one of those cgroups has left. Where the usage is unknown, nothing is left.
fn memory_left(own: &str, mounted: &Path) -> Option<u64> {
    let left = |(limit, folder, names): (u64, PathBuf, &MemoryNames)| {
        let stat = std::fs::read_to_string(folder.join("memory.stat")).unwrap_or_default();
        let usage = number_in(&folder.join(names.usage)).unwrap_or(u64::MAX);
        limit.saturating_sub(usage.saturating_sub(value_in(&stat, names.reclaimable)))
    };
    limited_groups(own, mounted).into_iter().map(left).min()
}

/// The limit and the folder of each of those cgroups that has a limit.
fn limited_groups(own: &str, mounted: &Path) -> Vec<(u64, PathBuf, &'static MemoryNames)> {
    let mut groups = Vec::new();
    for line in own.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next().unwrap_or(""), parts.next().unwrap_or("/"));
        let (root, names) = match controllers {
            "" => (mounted.to_owned(), &VERSION_2),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mounted.join("memory"), &VERSION_1)
            }
            _ => continue,
        };
        // In a container the path may be the one outside. Folders that do not exist are skipped, up
        // to the root, which does.
        for folder in Path::new(path.trim_start_matches('/')).ancestors() {
            let folder = root.join(folder);
            let limit = names.limits.iter().filter_map(|file| number_in(&folder.join(file))).min();
            groups.extend(limit.map(|limit| (limit, folder, names)));
        }
    }
    groups
}

fn number_in(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The number after a name, or 0.
fn value_in(text: &str, name: &str) -> u64 {
    let value = text.split_ascii_whitespace().skip_while(|word| *word != name).nth(1);
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(cpus_busy: usize, memory: u64) -> u16 {
        Machine { cpus: (0..16).collect(), cpus_busy, memory, is_container: true }.shards().0
    }

    #[test]
    fn shards_follow_the_quota_and_the_memory() {
        assert_eq!(with(16, 64 << 30), 16);
        assert_eq!(with(1, 64 << 30), 1);
        assert_eq!(with(16, 512 << 20), 2);
        assert_eq!(with(2, 100 << 20), 1);
        assert!(Machine::look().shards().0 >= 1);
    }

    #[test]
    fn executors_are_pinned_beside_a_spare_cpu_and_never_in_a_container() {
        let chosen = |cpus: usize, cpus_busy, gib: u64, is_container| {
            let cpus = (0..cpus).collect();
            let machine = Machine { cpus, cpus_busy, memory: gib << 30, is_container };
            let shards = machine.shards().0;
            assert!(!machine.pins(cpus_busy));
            (shards, machine.pins(shards.into()))
        };
        assert_eq!(chosen(3, 3, 64, false), (3, false));
        assert_eq!(chosen(4, 4, 64, false), (3, true));
        assert_eq!(chosen(64, 8, 64, false), (8, false));
        assert_eq!(chosen(64, 64, 2, false), (8, true));
        assert_eq!(chosen(64, 64, 2, true), (8, false));
    }

    #[test]
    fn the_lowest_limit_above_a_process_counts() {
        let folder = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = folder.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let limit = |own| memory_limit(own, folder.path());
        assert_eq!(limit("0::/\n"), None);
        write("pods/memory.max", "536870912\n");
        write("pods/one/memory.max", "max\n");
        assert_eq!(limit("0::/pods/one\n"), Some(512 << 20));
        write("pods/one/memory.high", "268435456\n");
        assert_eq!(limit("0::/pods/one\n"), Some(256 << 20));
        let left = |own| memory_left(own, folder.path());
        assert_eq!((left("0::/\n"), left("0::/pods/one\n")), (None, Some(0)));
        write("pods/one/memory.current", "1048576\n");
        // A neighbour has filled the group above, partly with page cache.
        write("pods/memory.current", "536870912\n");
        write("pods/memory.stat", "active_file 7\ninactive_file 4096\n");
        assert_eq!(left("0::/pods/one\n"), Some(4096));
        // Version 1 of cgroups, in a container that sees its own group as the root.
        write("memory/memory.limit_in_bytes", "1048576\n");
        assert_eq!(limit("9:cpu,memory:/docker/1f\n0::/\n"), Some(1 << 20));
        assert_eq!(limit("9:cpu:/docker/1f\n"), None);
    }
}
