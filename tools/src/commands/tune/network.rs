//! Checks of TCP settings.

use super::HostFinding;
use super::host::HostFiles;

pub(super) fn check_congestion_control(host: &HostFiles) -> HostFinding {
    let finding = HostFinding::new(
        "congestion control",
        "bbr sends at an estimated rate, by a timer. Measured over loopback with the log in memory: a consumer that \
         catches up reads 0.9 instead of 1.4 GB/s, and each byte costs the broker 28 % more CPU",
    );
    match host.read_text("proc/sys/net/ipv4/tcp_congestion_control") {
        None => finding.unknown("/proc/sys/net/ipv4/tcp_congestion_control cannot be read"),
        Some(name) if name.starts_with("bbr") => finding.warn(
            name,
            "sysctl -w net.ipv4.tcp_congestion_control=cubic (bbr is for long distances with packet loss)",
        ),
        Some(name) => finding.good(name),
    }
}
