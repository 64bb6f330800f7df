//! A master that others cannot reach, or whose disk does not answer, is replaced, and nothing that was acknowledged is
//! lost.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::network::{HUB, Network, address, ip};
use ringmq_tests::elections::{Cluster, Hosts};
use ringmq_tests::faulty::{FaultyDisk, Operation, Which};
use ringmq_tests::wait::eventually;
use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

impl Network {
    /// What this host sends to that address is lost, or arrives again. `None`: the hub.
    fn cut(&self, host: Option<usize>, to: IpAddr, is_cut: bool) {
        let (namespace, device) = match host {
            Some(host) => (&self.hosts[host], "net0"),
            None => (&self.hub, "switch"),
        };
        match is_cut {
            // Nobody has this address.
            true => ip(&format!(
                "-n {namespace} neighbour replace {to} lladdr 02:00:00:00:00:01 nud permanent dev {device}"
            )),
            false => ip(&format!("-n {namespace} neighbour delete {to} dev {device}")),
        }
    }

    /// Cuts a host off: from everybody, only what it sends, or only what it should get.
    fn isolate(&self, round: u64, host: usize, is_cut: bool) {
        let others = || (0..3).filter(|other| *other != host);
        match round % 3 {
            0 => {
                let (namespace, state) = (&self.hosts[host], if is_cut { "down" } else { "up" });
                ip(&format!("-n {namespace} link set dev net0 {state}"));
            }
            1 => {
                others().for_each(|other| self.cut(Some(host), address(other), is_cut));
                self.cut(Some(host), HUB.parse().unwrap(), is_cut);
            }
            _ => {
                others().for_each(|other| self.cut(Some(other), address(host), is_cut));
                self.cut(None, address(host), is_cut);
            }
        }
    }
}

/// promise: ack-is-durable
#[test]
fn a_master_that_is_cut_off_is_replaced_and_nothing_is_lost() {
    let rounds = ringmq_tests::rounds("RINGMQ_PARTITIONS", 3, 60);
    let folder = tempfile::tempdir().unwrap();
    // Programs are built where the package registry can be reached.
    ringmq_tests::server::all_binaries();
    let network = Network::new("partitions");
    let names = (1..=3).map(|n| SocketAddr::new(HUB.parse().unwrap(), 9875 + n)).collect();
    let brokers = network.hosts.iter().cloned().zip((0..).map(address)).collect();
    let mut cluster = Cluster::new(folder.path(), &Hosts { names, brokers }, &[]);
    let mut losses = cluster.lose_masters(
        rounds,
        |_, round, master| network.isolate(round, master, true),
        |_, round, master| network.isolate(round, master, false),
    );
    ringmq_tests::say(format_args!("partitions: {}", losses.describe()));
    drop(cluster);
}

/// The disk of the first master, which can hang: a block device in a file on a disk of our own.
struct Device {
    disk: FaultyDisk,
    mount: PathBuf,
}

impl Device {
    fn new(folder: &Path, mount: PathBuf) -> Device {
        let disk = FaultyDisk::new(folder);
        let image = disk.path().join("image");
        std::fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
        std::fs::create_dir(&mount).unwrap();
        let run = |program: &str, args: &[&str]| {
            let output = Command::new(program).args(args).arg(&image).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        };
        run("mkfs.ext4", &["-q"]);
        run("mount", &["-o", "loop", "--target", mount.to_str().unwrap(), "--source"]);
        Device { disk, mount }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

#[test]
fn a_master_whose_disk_hangs_is_replaced_and_nothing_is_lost() {
    let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let device = Device::new(other.path(), folder.path().join("0"));
    let more = [("--stop-timeout", "2s"), ("--segment-bytes", "4 MiB")];
    let mut cluster = Cluster::new(folder.path(), &Hosts::local(), &more);
    let trouble = RefCell::new(None);
    let mut losses = cluster.lose_masters(
        1,
        |_, _, master| {
            assert_eq!(master, 0, "the first broker is the first master");
            trouble.replace(Some(device.disk.hold(Which::new(Operation::Sync, "image"))));
        },
        |cluster, _, master| {
            trouble.take().unwrap().lift();
            // It may have ended, because its disk did not let it stop.
            let mut broker = cluster.broker(master).take().unwrap();
            broker.ask_to_stop();
            eventually("the broker ends", || broker.has_left());
            cluster.start(master);
        },
    );
    ringmq_tests::say(format_args!("hung disk: {}", losses.describe()));
    drop(cluster);
}
