//! A master that others cannot reach, or whose disk hangs, is replaced, and nothing that was
//! acknowledged is lost.

use crate::network::{HUB_IP, VirtualNetwork, host_address, run_ip};
use ringmq_test_kit::{Cluster, all_binaries, run_checked};
use ringmq_test_support::extent::scaled;
use ringmq_tests::elected::replica;
use ringmq_tests::elections::{failover_set, run_failovers};
use ringmq_tests::faulty::{DiskOperation, FaultyDisk, OperationFilter};
use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

impl VirtualNetwork {
    /// Starts a cluster with the name servers on the hub, and a broker on each host.
    fn start_cluster(&self) -> Cluster {
        let cluster = failover_set().controller().build();
        let ports = Vec::from_iter(cluster.name_servers().iter().map(|it| it.address().port()));
        let namesrv = Vec::from_iter(ports.iter().map(|port| format!("{HUB_IP}:{port}")));
        let peers = Vec::from_iter((1..).zip(&namesrv).map(|(id, at)| format!("{id}={at}")));
        for (server, port) in cluster.name_servers().iter().zip(ports) {
            // The hub has only the bridge, for the servers, and loopback, for the test's clients.
            server.set_address((Ipv4Addr::UNSPECIFIED, port).into());
            server.set_flags(&["--insecure", "--peers", &peers.join(",")]);
        }
        for (host, broker) in cluster.brokers().enumerate() {
            broker.set_wrapper(&["ip", "netns", "exec", &self.hosts[host]]);
            broker.set_address(SocketAddr::new(host_address(host), 10911));
            broker.set_flags(&["--insecure", "--namesrv", &namesrv.join(";")]);
        }
        cluster.start_all();
        cluster
    }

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
    let rounds = scaled(3);
    // Build the binaries first: the isolated network cannot reach the package registry.
    all_binaries();
    let network = VirtualNetwork::new("partitions");
    let cluster = network.start_cluster();
    let mut losses = run_failovers(
        &cluster,
        cluster.client_builder(),
        rounds,
        |round, master| network.set_host_partitioned(round, master, true),
        |round, master| network.set_host_partitioned(round, master, false),
    );
    ringmq_tests::print_uncaptured(format_args!("partitions: {}", losses.describe()));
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
        let run =
            |program, args: &[&str]| run_checked(Command::new(program).args(args).arg(&image));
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
    let flags = ["--stop-timeout=2s", "--segment-bytes=4 MiB"];
    let cluster = failover_set().controller().broker_flags(&flags).build();
    let first = replica(&cluster, 0);
    first.set_flag("--data-dir", device.mount.display());
    cluster.start_all();
    let fault = RefCell::new(None);
    let hang = |_, master| {
        assert_eq!(master, 0, "the first broker is the first master");
        fault.replace(Some(device.disk.hang(OperationFilter::new(DiskOperation::Sync, "image"))));
    };
    let restore = |_, _| {
        fault.take().unwrap().lift();
        // The broker may have exited already, because its disk prevented a clean stop.
        first.terminate();
        first.start();
    };
    let mut losses = run_failovers(&cluster, cluster.client_builder(), 1, hang, restore);
    ringmq_tests::print_uncaptured(format_args!("hung disk: {}", losses.describe()));
}
