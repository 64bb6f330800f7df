//! A master that others cannot reach, or whose disk hangs, is replaced, and nothing that was
//! acknowledged is lost.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use crate::network::{HUB_IP, VirtualNetwork, host_address, run_ip};
use ringmq_tests::elections::{ClusterHosts, FailoverCluster};
use ringmq_tests::faulty::{DiskOperation, FaultyDisk, OperationFilter};
use ringmq_tests::wait::eventually;
use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

impl VirtualNetwork {
    /// Drops the packets from `host` to `to`, or lets them through again. `None` is the hub.
    fn set_blocked(&self, host: Option<usize>, to: IpAddr, is_blocked: bool) {
        let (namespace, device) = match host {
            Some(host) => (&self.hosts[host], "net0"),
            None => (&self.hub, "switch"),
        };
        match is_blocked {
            // No interface has this MAC address.
            true => run_ip(&format!(
                "-n {namespace} neighbour replace {to} lladdr 02:00:00:00:00:01 nud permanent dev {device}"
            )),
            false => run_ip(&format!("-n {namespace} neighbour delete {to} dev {device}")),
        }
    }

    /// Partitions a host or heals the partition. Depending on `direction_selector`, it affects both directions,
    /// only outbound or only inbound traffic.
    fn set_host_partitioned(&self, direction_selector: u64, host: usize, is_blocked: bool) {
        let others = || (0..3).filter(|other| *other != host);
        match direction_selector % 3 {
            0 => {
                let namespace = &self.hosts[host];
                let state = if is_blocked { "down" } else { "up" };
                run_ip(&format!("-n {namespace} link set dev net0 {state}"));
            }
            1 => {
                others().for_each(|other| {
                    self.set_blocked(Some(host), host_address(other), is_blocked)
                });
                self.set_blocked(Some(host), HUB_IP.parse().unwrap(), is_blocked);
            }
            _ => {
                others().for_each(|other| {
                    self.set_blocked(Some(other), host_address(host), is_blocked)
                });
                self.set_blocked(None, host_address(host), is_blocked);
            }
        }
    }
}

/// promise: ack-is-durable
#[test]
fn a_partitioned_master_is_replaced_and_nothing_is_lost() {
    let rounds = ringmq_tests::rounds("RINGMQ_PARTITIONS", 3, 60);
    let dir = tempfile::tempdir().unwrap();
    // Build the binaries first: the isolated network cannot reach the package registry.
    ringmq_tests::server::all_binaries();
    let network = VirtualNetwork::new("partitions");
    let names = (1..=3).map(|n| SocketAddr::new(HUB_IP.parse().unwrap(), 9875 + n)).collect();
    let brokers = network.hosts.iter().cloned().zip((0..).map(host_address)).collect();
    let mut cluster = FailoverCluster::new(
        dir.path(),
        &ClusterHosts { name_servers: names, broker_netns_and_ips: brokers },
        &[],
    );
    let mut losses = cluster.run_failovers(
        rounds,
        |_, round, master| network.set_host_partitioned(round, master, true),
        |_, round, master| network.set_host_partitioned(round, master, false),
    );
    ringmq_tests::print_uncaptured(format_args!("partitions: {}", losses.describe()));
    drop(cluster);
}

/// The disk of the first master, which can hang: a loop device backed by a file on a `FaultyDisk`.
struct FaultyLoopDevice {
    disk: FaultyDisk,
    mount: PathBuf,
}

impl FaultyLoopDevice {
    fn new(dir: &Path, mount: PathBuf) -> FaultyLoopDevice {
        let disk = FaultyDisk::new(dir);
        let image = disk.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
        std::fs::create_dir(&mount).unwrap();
        let run = |program: &str, args: &[&str]| {
            let output = Command::new(program).args(args).arg(&image).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        };
        run("mkfs.ext4", &["-q"]);
        run("mount", &["-o", "loop", "--target", mount.to_str().unwrap(), "--source"]);
        FaultyLoopDevice { disk, mount }
    }
}

impl Drop for FaultyLoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

#[test]
fn a_master_whose_disk_hangs_is_replaced_and_nothing_is_lost() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let device = FaultyLoopDevice::new(other.path(), dir.path().join("0"));
    let flags = [("--stop-timeout", "2s"), ("--segment-bytes", "4 MiB")];
    let mut cluster = FailoverCluster::new(dir.path(), &ClusterHosts::local(), &flags);
    let fault = RefCell::new(None);
    let mut losses = cluster.run_failovers(
        1,
        |_, _, master| {
            assert_eq!(master, 0, "the first broker is the first master");
            fault.replace(Some(
                device.disk.hang(OperationFilter::new(DiskOperation::Sync, "image")),
            ));
        },
        |cluster, _, master| {
            fault.take().unwrap().lift();
            // The broker may have exited already, because its disk prevented a clean stop.
            let broker = cluster.broker(master).take().unwrap();
            broker.send_sigterm();
            eventually("the broker ends", || broker.has_exited());
            cluster.start(master);
        },
    );
    ringmq_tests::print_uncaptured(format_args!("hung disk: {}", losses.describe()));
    drop(cluster);
}
