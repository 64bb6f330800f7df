//! CPU checks: the frequency governor, the clock source, and device interrupts.

use std::collections::BTreeMap;

use ringmq_args::values::CpuList;

use super::HostFinding;
use super::host::HostFiles;

/// An interrupt is worth moving if it fired at least this often since boot.
const INTERRUPTS_MIN: u64 = 10_000;
/// Maximum number of interrupts that a finding lists.
const INTERRUPTS_SHOWN_MAX: usize = 4;

pub(super) fn checks(host: &HostFiles, broker_cpus: Option<&CpuList>) -> Vec<HostFinding> {
    vec![check_governor(host), check_clock_source(host), check_interrupts(host, broker_cpus)]
}

fn check_governor(host: &HostFiles) -> HostFinding {
    let finding = HostFinding::new(
        "CPU governor",
        "a CPU that lowers its frequency when idle adds latency to the next message",
    );
    let cpus = host.list_directory("sys/devices/system/cpu");
    let is_cpu =
        |name: &&String| name.strip_prefix("cpu").is_some_and(|n| n.parse::<u32>().is_ok());
    let mut governors: BTreeMap<String, usize> = BTreeMap::new();
    for cpu in cpus.iter().filter(is_cpu) {
        let path = format!("sys/devices/system/cpu/{cpu}/cpufreq/scaling_governor");
        if let Some(governor) = host.read_text(&path) {
            *governors.entry(governor).or_default() += 1;
        }
    }
    let found: Vec<String> =
        governors.iter().map(|(governor, count)| format!("{governor} on {count}")).collect();
    match (governors.len(), governors.contains_key("performance")) {
        (0, _) => finding.unknown("cannot be set here; on a virtual machine, the host decides"),
        (1, true) => finding.good(found.join(", ")),
        _ => finding.warn(found.join(", "), "cpupower frequency-set -g performance"),
    }
}

fn check_clock_source(host: &HostFiles) -> HostFinding {
    let finding =
        HostFinding::new("clock source", "the broker reads the clock several times per message");
    let path = "sys/devices/system/clocksource/clocksource0/current_clocksource";
    match host.read_text(path) {
        None => finding.unknown("unknown"),
        Some(source) if ["hpet", "acpi_pm", "jiffies", "xen"].contains(&source.as_str()) => finding
            .warn(
                format!("{source}: each reading is a system call or asks a slow device"),
                format!(
                    "echo tsc > /{path} (or kvm-clock: available_clocksource beside it lists them)"
                ),
            ),
        Some(source) => finding.good(source),
    }
}

struct DeviceInterrupt {
    number: String,
    name: String,
    count_on_broker_cpus: u64,
}

fn check_interrupts(host: &HostFiles, broker_cpus: Option<&CpuList>) -> HostFinding {
    let finding = HostFinding::new(
        "interrupts",
        "an interrupt on a CPU of the broker delays the message that it works on",
    );
    let Some(table) = host.read_text("proc/interrupts") else {
        return finding.unknown("/proc/interrupts cannot be read");
    };
    let mut lines = table.lines();
    let columns: Vec<u32> = lines
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("CPU")?.parse().ok())
        .collect();
    let is_broker_cpu =
        |cpu: &u32| broker_cpus.is_none_or(|broker_cpus| broker_cpus.contains(*cpu));
    let others: Vec<u32> = columns.iter().copied().filter(|cpu| !is_broker_cpu(cpu)).collect();
    if others.is_empty() {
        let found = "not checked: the broker uses all CPUs, unless --cpus names those that it uses";
        return finding.unknown(found);
    }
    let mut busy: Vec<DeviceInterrupt> =
        lines.filter_map(|line| parse_interrupt(line, &columns, is_broker_cpu)).collect();
    // NVMe disks have an interrupt for each CPU, which is right and cannot be changed.
    busy.retain(|interrupt| {
        interrupt.count_on_broker_cpus >= INTERRUPTS_MIN && !interrupt.name.contains("nvme")
    });
    busy.sort_by_key(|interrupt| std::cmp::Reverse(interrupt.count_on_broker_cpus));
    if busy.is_empty() {
        return finding.good("few on the CPUs of the broker");
    }
    let named = |interrupt: &DeviceInterrupt| {
        format!("{} ({}): {}", interrupt.number, interrupt.name, interrupt.count_on_broker_cpus)
    };
    let found: Vec<String> = busy.iter().take(INTERRUPTS_SHOWN_MAX).map(named).collect();
    let list = others.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let commands: Vec<String> = busy
        .iter()
        .take(INTERRUPTS_SHOWN_MAX)
        .map(|at| format!("echo {list} > /proc/irq/{}/smp_affinity_list", at.number))
        .collect();
    finding.warn(
        format!("on the broker's CPUs, since boot: {}", found.join(", ")),
        format!(
            "{} (and stop irqbalance, or exclude these CPUs in its settings)",
            commands.join("; ")
        ),
    )
}

/// Parses a line like ` 36:   0   8241645 PCI-MSIX-0000:00:02.0   1-edge   virtio1-req.0`. Only
/// interrupts with a number belong to devices.
fn parse_interrupt(
    line: &str,
    columns: &[u32],
    is_broker_cpu: impl Fn(&u32) -> bool,
) -> Option<DeviceInterrupt> {
    let (number, rest) = line.trim().split_once(':')?;
    number.parse::<u32>().ok()?;
    let words: Vec<&str> = rest.split_whitespace().collect();
    let counts = words.get(..columns.len())?;
    let on_broker = columns
        .iter()
        .zip(counts)
        .filter(|(cpu, _)| is_broker_cpu(cpu))
        .map(|(_, count)| count.parse::<u64>().unwrap_or(0))
        .sum();
    let name = words.last()?.to_string();
    Some(DeviceInterrupt { number: number.to_owned(), name, count_on_broker_cpus: on_broker })
}
