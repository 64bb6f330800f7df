//! promise: ack-is-durable. Power loss on a real file system, many times over on one data directory.
//!
//! The file system on a loop-mounted image is shut down under load (`xfs_io -x -c shutdown`: whatever was not
//! synced is gone, extents and sizes included), mounted again, and the broker started on what is left. What was
//! acknowledged SYNC before the power went must be there, and so must what was acknowledged ASYNC and flushed since.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::durability::{Load, restart, wait_for_ring};
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::wait::eventually;
use std::path::{Path, PathBuf};
use std::process::Command;

fn run(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {errors}");
}

/// A file system of its own on an image, unmounted when dropped.
struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    fn make(folder: &Path) -> Disk {
        let disk = Disk { image: folder.join("image"), mount: folder.join("mount") };
        std::fs::create_dir(&disk.mount).unwrap();
        std::fs::File::create(&disk.image).unwrap().set_len(1 << 30).unwrap();
        run("mkfs.ext4", &["-q", disk.image.to_str().unwrap()]);
        disk.plug_in();
        disk
    }

    fn plug_in(&self) {
        let (image, mount) = (self.image.to_str().unwrap(), self.mount.to_str().unwrap());
        run("mount", &["-o", "loop", image, mount]);
    }

    fn lose_power(&self) {
        run("xfs_io", &["-x", "-c", "shutdown", self.mount.to_str().unwrap()]);
    }

    /// The mount stays busy for a moment after a kill: the rings are torn down by the kernel.
    fn unplug(&self) {
        let mount = self.mount.to_str().unwrap();
        eventually("the file system is let go", || {
            Command::new("umount").arg(mount).output().unwrap().status.success()
        });
        // A mount namespace that another test made meanwhile keeps the dead file system, and mounting
        // the same file would return it. A copy gets a loop device of its own.
        let copy = self.image.with_extension("copy");
        run("cp", &["--sparse=always", self.image.to_str().unwrap(), copy.to_str().unwrap()]);
        std::fs::rename(copy, &self.image).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

#[test]
fn power_loss_loses_nothing_acknowledged() {
    let cycles = ringmq_tests::rounds("RINGMQ_POWER_LOSSES", 10, 25);
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::make(folder.path());
    let options = BrokerOptions::new("broker-a", &disk.mount.join("data")).on_each_runtime();
    let mut broker = options[0].start();
    let mut load = Load::new(&broker, 4, false);
    for cycle in 0..cycles {
        let is_async = cycle % 4 >= 2;
        load.async_thirds = if is_async { 3 } else { 0 };
        let producers = load.start(broker.address());
        if is_async {
            wait_for_ring(&options[0]);
        }
        load.wait_for(20 + cycle * 53 % 700);
        // The list comes first: what is acknowledged while the power goes may be either.
        let ends = load.snapshot();
        if is_async {
            // The simulation checks the 500 ms: here they depend on the machine's load.
            load.wait_until_durable(broker.address(), &ends);
            // Writeback leaves pages of different ages.
            let ring = options[0].data_dir.join("shard-0000/staging.ring");
            std::fs::File::open(ring).unwrap().sync_data().unwrap();
            load.wait_for(cycle * 29 % 200);
        }
        disk.lose_power();
        broker.kill();
        producers.join();
        load.forget_beyond(&ends);
        disk.unplug();
        disk.plug_in();
        broker = restart(&options[(cycle as usize + 1) % 2]);
        load.verify(broker.address());
    }
    load.verify_all(broker.address());
    ringmq_tests::say(format_args!(
        "power loss: {cycles} cycles, {} messages acknowledged, 0 lost",
        load.acknowledged()
    ));
    assert_eq!(broker.terminate(), Some(0));
    disk.unplug();
}
