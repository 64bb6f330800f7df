//! The CPUs and the memory that this process may use. In a container these are the container's.
//!
//! A broker has at most 8 shards by default: a topic with the default queues reaches no more, and
//! four shards saturate one disk. Each shard costs memory, open files and a log write for each new
//! topic.
//!
//! Invariant: a [`HostResources`] is read once, at start. A limit that cannot be read counts as none.

use ringmq_schema::limits::QUEUES_DEFAULT;
use rustix::thread::CpuSet;
use std::path::{Path, PathBuf};

/// Memory that a shard with its connections should have. With less, there are fewer shards than
/// CPUs.
const MEMORY_PER_SHARD: u64 = 256 << 20;

/// A topic with the default number of queues reaches no more shards. Each costs memory, files and
/// connections, and a data directory keeps its shards for ever.
const DEFAULT_SHARDS_MAX: usize = QUEUES_DEFAULT as usize;

/// With fewer CPUs, executors share them with clients, and the scheduler does better than pinning.
const PINNED_CPUS_MIN: usize = 4;

/// The CPUs and memory that this process may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostResources {
    /// Numbers of the CPUs on which the process may run.
    pub(crate) cpus: Vec<usize>,
    /// Number of CPUs that the process may keep busy: fewer if a cgroup has a quota.
    pub(crate) cpu_quota: usize,
    /// Bytes that the system has, or that the cgroup allows.
    pub(crate) memory: u64,
    /// Other containers may see the same CPUs, and would pin their executors to the same ones.
    is_container: bool,
}

impl HostResources {
    /// Reads the limits from the system and the cgroups.
    pub(crate) fn detect() -> HostResources {
        let cpus = allowed_cpus();
        let busy = std::thread::available_parallelism().map_or(cpus.len(), |count| count.get());
        let system = rustix::system::sysinfo();
        let system = (system.totalram as u64).saturating_mul(u64::from(system.mem_unit));
        let cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let allowed = memory_limit(&cgroup, Path::new("/sys/fs/cgroup")).unwrap_or(u64::MAX);
        HostResources {
            cpu_quota: busy.min(cpus.len()),
            cpus,
            memory: system.min(allowed),
            is_container: is_container(),
        }
    }

    /// Whether this many executors each get a CPU of their own by default, if other brokers leave any.
    pub(crate) fn should_pin(&self, executors: usize) -> bool {
        let owns_cpus = !self.is_container && self.cpu_quota == self.cpus.len();
        owns_cpus && self.cpu_quota >= PINNED_CPUS_MIN && executors < self.cpu_quota
    }

    /// Returns the number of shards of a new data directory, and the reason for it.
    pub(crate) fn default_shards(&self) -> (u16, String) {
        let by_memory =
            usize::try_from(self.memory / MEMORY_PER_SHARD).unwrap_or(usize::MAX).max(1);
        // Pinned executors poll, so the kernel and the broker's other threads need a spare CPU.
        let has_spare = self.should_pin(self.cpu_quota - 1);
        let by_cpus = self.cpu_quota - usize::from(has_spare);
        let fitting = by_memory.min(by_cpus);
        let shards = fitting.min(DEFAULT_SHARDS_MAX) as u16;
        let reason = if fitting > DEFAULT_SHARDS_MAX {
            "one for each queue of a default topic; `shards` allows more".to_owned()
        } else if by_memory < by_cpus {
            format!("one for each {} MiB of memory", MEMORY_PER_SHARD >> 20)
        } else if has_spare {
            "one for each CPU but one".to_owned()
        } else {
            "one for each CPU that may be used".to_owned()
        };
        (shards, reason)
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
fn allowed_cpus() -> Vec<usize> {
    let all = |set: CpuSet| (0..CpuSet::MAX_CPU).filter(move |cpu| set.is_set(*cpu));
    match rustix::thread::sched_getaffinity(None) {
        Ok(set) if set.count() > 0 => all(set).collect(),
        _ => vec![0],
    }
}

/// Bytes that this process can get at the moment, without swapping or reaching a cgroup's limit.
pub(crate) fn available_memory() -> u64 {
    let read = |file| std::fs::read_to_string(file).unwrap_or_default();
    let system = parse_field(&read("/proc/meminfo"), "MemAvailable:").saturating_mul(1024);
    let left = memory_left(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
    left.map_or(system, |left| left.min(system))
}

/// Names of the memory files in one version of cgroups.
struct CgroupMemoryFiles {
    limits: &'static [&'static str],
    usage: &'static str,
    /// In `memory.stat`: the page cache that the kernel drops first.
    reclaimable: &'static str,
}

const CGROUP_V1: CgroupMemoryFiles = CgroupMemoryFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    reclaimable: "total_inactive_file",
};
const CGROUP_V2: CgroupMemoryFiles = CgroupMemoryFiles {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    reclaimable: "inactive_file",
};

/// Returns the lowest memory limit of the process's cgroups and of those above them, if there is
/// one. `cgroups` is the text of /proc/PID/cgroup, `mount_point` the directory where cgroups are
/// mounted.
fn memory_limit(cgroups: &str, mount_point: &Path) -> Option<u64> {
    limited_cgroups(cgroups, mount_point).into_iter().map(|(limit, ..)| limit).min()
}

/// Returns the lowest remaining memory among the process's cgroups and their ancestors. Unknown
/// usage counts as full.
fn memory_left(cgroups: &str, mount_point: &Path) -> Option<u64> {
    let left = |(limit, dir, names): (u64, PathBuf, &CgroupMemoryFiles)| {
        let stat = std::fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let usage = read_number(&dir.join(names.usage)).unwrap_or(u64::MAX);
        limit.saturating_sub(usage.saturating_sub(parse_field(&stat, names.reclaimable)))
    };
    limited_cgroups(cgroups, mount_point).into_iter().map(left).min()
}

/// Returns the limit and directory of each of the process's cgroups and their ancestors that has a
/// memory limit.
fn limited_cgroups(
    cgroups: &str,
    mount_point: &Path,
) -> Vec<(u64, PathBuf, &'static CgroupMemoryFiles)> {
    let mut groups = Vec::new();
    for line in cgroups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let controllers = parts.next().unwrap_or("");
        let path = parts.next().unwrap_or("/");
        let (root, names) = match controllers {
            "" => (mount_point.to_owned(), &CGROUP_V2),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mount_point.join("memory"), &CGROUP_V1)
            }
            _ => continue,
        };
        // In a container the path may be the host's. Directories that do not exist are skipped, up
        // to the root, which does.
        for dir in Path::new(path.trim_start_matches('/')).ancestors() {
            let dir = root.join(dir);
            let limit = names.limits.iter().filter_map(|file| read_number(&dir.join(file))).min();
            groups.extend(limit.map(|limit| (limit, dir, names)));
        }
    }
    groups
}

fn read_number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns the number that follows `name` in `text`, or 0.
fn parse_field(text: &str, name: &str) -> u64 {
    let value = text.split_ascii_whitespace().skip_while(|word| *word != name).nth(1);
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards_for(cpu_quota: usize, memory: u64) -> u16 {
        HostResources { cpus: (0..16).collect(), cpu_quota, memory, is_container: true }
            .default_shards()
            .0
    }

    #[test]
    fn shards_follow_the_quota_and_the_memory() {
        assert_eq!(shards_for(6, 64 << 30), 6);
        assert_eq!(shards_for(1, 64 << 30), 1);
        assert_eq!(shards_for(16, 512 << 20), 2);
        assert_eq!(shards_for(2, 100 << 20), 1);
        assert!(HostResources::detect().default_shards().0 >= 1);
    }

    #[test]
    fn a_default_topic_reaches_every_default_shard() {
        assert_eq!(u32::from(shards_for(16, 64 << 30)), QUEUES_DEFAULT);
    }

    #[test]
    fn executors_are_pinned_beside_a_spare_cpu_and_never_in_a_container() {
        let chosen = |cpus: usize, cpu_quota, gib: u64, is_container| {
            let cpus = (0..cpus).collect();
            let machine = HostResources { cpus, cpu_quota, memory: gib << 30, is_container };
            let shards = machine.default_shards().0;
            assert!(!machine.should_pin(cpu_quota));
            (shards, machine.should_pin(shards.into()))
        };
        assert_eq!(chosen(3, 3, 64, false), (3, false));
        assert_eq!(chosen(4, 4, 64, false), (3, true));
        assert_eq!(chosen(64, 8, 64, false), (8, false));
        assert_eq!(chosen(64, 64, 2, false), (8, true));
        assert_eq!(chosen(64, 64, 2, true), (8, false));
    }

    #[test]
    fn the_lowest_limit_in_the_cgroup_hierarchy_applies() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let limit = |cgroups| memory_limit(cgroups, dir.path());
        assert_eq!(limit("0::/\n"), None);
        write("pods/memory.max", "536870912\n");
        write("pods/one/memory.max", "max\n");
        assert_eq!(limit("0::/pods/one\n"), Some(512 << 20));
        write("pods/one/memory.high", "268435456\n");
        assert_eq!(limit("0::/pods/one\n"), Some(256 << 20));
        let left = |cgroups| memory_left(cgroups, dir.path());
        assert_eq!((left("0::/\n"), left("0::/pods/one\n")), (None, Some(0)));
        write("pods/one/memory.current", "1048576\n");
        // A sibling has filled the parent cgroup, partly with page cache.
        write("pods/memory.current", "536870912\n");
        write("pods/memory.stat", "active_file 7\ninactive_file 4096\n");
        assert_eq!(left("0::/pods/one\n"), Some(4096));
        // Version 1 of cgroups, in a container that sees its own group as the root.
        write("memory/memory.limit_in_bytes", "1048576\n");
        assert_eq!(limit("9:cpu,memory:/docker/1f\n0::/\n"), Some(1 << 20));
        assert_eq!(limit("9:cpu:/docker/1f\n"), None);
    }
}
