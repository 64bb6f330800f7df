//! Chooses the CPU of each executor, and the NUMA node of its buffers.
//!
//! A broker claims a CPU by binding an abstract socket that is named after it. The kernel gives a name
//! to one process of a network namespace, and frees it however that process ends.
//!
//! Pinned executors poll, so two on one CPU would delay each other while other CPUs are idle.
//!
//! Invariants:
//! - without `pin = true`, no two executors of a host are pinned to the same CPU, and one CPU stays
//!   spare;
//! - a broker pins all of its executors, or none.

use crate::machine::HostResources;
use rustix::thread::CpuSet;
use std::collections::{BTreeMap, BTreeSet};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

const CPU_DIRECTORY: &str = "/sys/devices/system/cpu";
/// Brokers of all releases must agree on this.
const CLAIM_PREFIX: &str = "ringmq-cpu";

/// The CPUs of a broker's executors. Dropping it leaves them to other brokers.
#[derive(Debug, Default)]
pub(crate) struct ExecutorPlacement {
    /// The CPU of each executor. Empty if they are not pinned.
    pinned: Vec<Cpu>,
    /// All CPUs on which the process may run.
    allowed: Vec<Cpu>,
    _claims: Vec<UnixDatagram>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cpu {
    number: usize,
    node: usize,
}

impl ExecutorPlacement {
    /// `pin` is the setting of that name.
    pub(crate) fn choose(
        machine: &HostResources,
        executors: usize,
        pin: Option<bool>,
    ) -> ExecutorPlacement {
        if !pin.unwrap_or_else(|| machine.should_pin(executors)) {
            return ExecutorPlacement::default();
        }
        let allowed = in_order_of_preference(&machine.cpus, Path::new(CPU_DIRECTORY));
        let placement = Self::claim(allowed, executors, pin.is_some(), CLAIM_PREFIX);
        if !placement.pinned.is_empty() {
            let cpus: Vec<usize> = placement.pinned.iter().map(|cpu| cpu.number).collect();
            tracing::info!(?cpus, "the shard threads are pinned");
        }
        placement
    }

    fn claim(
        allowed: Vec<Cpu>,
        executors: usize,
        is_required: bool,
        prefix: &str,
    ) -> ExecutorPlacement {
        let bind = |cpu: &Cpu| {
            let name = SocketAddr::from_abstract_name(format!("{prefix}-{}", cpu.number)).ok()?;
            Some((*cpu, UnixDatagram::bind_addr(&name).ok()?))
        };
        let candidates = allowed.iter().take(allowed.len() - usize::from(!is_required));
        let (mut pinned, claims): (Vec<_>, Vec<_>) =
            candidates.filter_map(bind).take(executors).unzip();
        let free = pinned.len();
        if free < executors && !is_required {
            tracing::info!(
                "the shard threads are not pinned: other brokers leave {free} CPUs for {executors}"
            );
            return ExecutorPlacement::default();
        }
        if free < executors {
            tracing::warn!(
                "`pin` is true, but {free} CPUs are free for {executors} shard threads, so the rest \
                 share theirs: lower `cores`, or give each broker its own CPUs"
            );
            let taken: Vec<Cpu> =
                allowed.iter().filter(|it| !pinned.contains(it)).copied().collect();
            pinned.extend(taken.iter().chain(allowed.iter().cycle()).take(executors - free));
        }
        ExecutorPlacement { pinned, allowed, _claims: claims }
    }

    pub(crate) fn cpu_of(&self, executor: usize) -> Option<usize> {
        self.pinned.get(executor).map(|cpu| cpu.number)
    }

    /// The NUMA node on which an executor stays, if the broker may use several.
    pub(crate) fn node_of(&self, executor: usize) -> Option<usize> {
        let node = self.pinned.get(executor)?.node;
        self.allowed.iter().any(|cpu| cpu.node != node).then_some(node)
    }

    /// Keeps this many bytes ready for each executor. A page comes from the node of the thread that
    /// touches it first, so that thread runs on the executor's node.
    pub(crate) fn keep_memory_prefaulted(&self, executors: usize, bytes_each: usize) {
        let mut bytes_by_node = BTreeMap::new();
        for executor in 0..executors {
            *bytes_by_node.entry(self.node_of(executor)).or_default() += bytes_each;
        }
        for (node, bytes) in bytes_by_node {
            let Some(node) = node else {
                ringmq_blocks::keep_memory_prefaulted(bytes);
                continue;
            };
            let mut cpus = CpuSet::new();
            self.allowed.iter().filter(|cpu| cpu.node == node).for_each(|cpu| cpus.set(cpu.number));
            ringmq_blocks::keep_memory_prefaulted_on_node(node, bytes, move || {
                // Without permission for this, memory may be on another node, which is only slower.
                let _ = rustix::thread::sched_setaffinity(None, &cpus);
            });
        }
    }
}

/// Sorts CPUs node by node, but the second hyperthread of a core behind the first ones of all cores.
/// A CPU whose topology is unknown is a core of node 0.
fn in_order_of_preference(numbers: &[usize], directory: &Path) -> Vec<Cpu> {
    let mut cores = BTreeSet::new();
    let describe = |&number: &usize| {
        let directory = directory.join(format!("cpu{number}"));
        let mut entries = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        let node =
            entries.find_map(|it| it.file_name().to_str()?.strip_prefix("node")?.parse().ok());
        let core = std::fs::read_to_string(directory.join("topology/thread_siblings_list"));
        let is_sibling = core.is_ok_and(|core| !cores.insert(core));
        (is_sibling, Cpu { number, node: node.unwrap_or(0) })
    };
    let mut cpus: Vec<(bool, Cpu)> = numbers.iter().map(describe).collect();
    cpus.sort_by_key(|(is_sibling, cpu)| (*is_sibling, cpu.node, cpu.number));
    cpus.into_iter().map(|(_, cpu)| cpu).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Places executors on 8 CPUs of two nodes, which exist only under this name.
    fn place(host: &tempfile::TempDir, executors: usize, is_required: bool) -> ExecutorPlacement {
        let cpus = (0..8).map(|number| Cpu { number, node: number / 4 }).collect();
        let prefix = host.path().file_name().unwrap().to_str().unwrap();
        ExecutorPlacement::claim(cpus, executors, is_required, prefix)
    }

    fn cpus(placement: &ExecutorPlacement) -> Vec<usize> {
        (0..).map_while(|executor| placement.cpu_of(executor)).collect()
    }

    #[test]
    fn brokers_take_different_cpus_and_leave_one_spare() {
        let host = tempfile::tempdir().unwrap();
        let (first, second) = (place(&host, 3, false), place(&host, 3, false));
        assert_eq!([cpus(&first), cpus(&second)], [[0, 1, 2], [3, 4, 5]]);
        assert_eq!([0, 1, 2].map(|it| second.node_of(it)), [Some(0), Some(1), Some(1)]);
        let third = place(&host, 2, false);
        assert_eq!((third.cpu_of(0), third.node_of(0)), (None, None));
    }

    #[test]
    fn required_pinning_takes_free_cpus_first() {
        let host = tempfile::tempdir().unwrap();
        let _other = place(&host, 5, false);
        assert_eq!(cpus(&place(&host, 10, true)), [5, 6, 7, 0, 1, 2, 3, 4, 0, 1]);
    }

    #[test]
    fn whole_cores_of_one_node_come_first() {
        let directory = tempfile::tempdir().unwrap();
        // Neighbours are hyperthreads of one core, and the cores alternate between two nodes.
        for number in 0..8 {
            let cpu = directory.path().join(format!("cpu{number}"));
            std::fs::create_dir_all(cpu.join("topology")).unwrap();
            std::fs::create_dir(cpu.join(format!("node{}", number / 2 % 2))).unwrap();
            let siblings = format!("{}-{}\n", number & !1, number | 1);
            std::fs::write(cpu.join("topology/thread_siblings_list"), siblings).unwrap();
        }
        let order = |numbers: &[usize]| {
            let sorted = in_order_of_preference(numbers, directory.path());
            sorted.iter().map(|cpu| cpu.number).collect::<Vec<_>>()
        };
        assert_eq!(order(&[0, 1, 2, 3, 4, 5, 6, 7]), [0, 4, 2, 6, 1, 5, 3, 7]);
        assert_eq!(order(&[1, 2, 3, 9]), [1, 9, 2, 3]);
    }
}
