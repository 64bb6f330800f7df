//! promise: ack-is-durable. Power loss on a real file system, many times over on one data directory.
//!
//! The file system on a loop-mounted image is shut down under load (`xfs_io -x -c shutdown`: whatever was not
//! synced is gone, extents and sizes included), mounted again, and the broker started on what is left. What was
//! acknowledged SYNC before the power went must be there, and so must what was acknowledged ASYNC and flushed since.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq_tests::durability::{
    JournaledLoad, restart_broker_when_unlocked, wait_for_staging_ring,
};
use ringmq_tests::server::BrokerOptions;
use ringmq_tests::wait::eventually;
use std::path::{Path, PathBuf};
use std::process::Command;

fn run_command(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {args:?}: {errors}");
}

/// A loop-mounted ext4 image that can simulate a power loss. It is unmounted on drop.
struct PowerLossDisk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl PowerLossDisk {
    fn create(dir: &Path) -> PowerLossDisk {
        let disk = PowerLossDisk { image: dir.join("image"), mount_point: dir.join("mount") };
        std::fs::create_dir(&disk.mount_point).unwrap();
        std::fs::File::create(&disk.image).unwrap().set_len(1 << 30).unwrap();
        run_command("mkfs.ext4", &["-q", disk.image.to_str().unwrap()]);
        disk.mount();
        disk
    }

    fn mount(&self) {
        let image = self.image.to_str().unwrap();
        let mount = self.mount_point.to_str().unwrap();
        run_command("mount", &["-o", "loop", image, mount]);
    }

    fn lose_power(&self) {
        run_command("xfs_io", &["-x", "-c", "shutdown", self.mount_point.to_str().unwrap()]);
    }

    /// Unmounts the image. It stays busy briefly after a kill, while the kernel tears down the
    /// io_uring instances.
    fn unmount(&self) {
        let mount = self.mount_point.to_str().unwrap();
        eventually("the file system is let go", || {
            Command::new("umount").arg(mount).output().unwrap().status.success()
        });
        // A mount namespace that another test made meanwhile keeps the dead file system, and mounting
        // the same file would return it. A copy gets a loop device of its own.
        let copy = self.image.with_extension("copy");
        run_command(
            "cp",
            &["--sparse=always", self.image.to_str().unwrap(), copy.to_str().unwrap()],
        );
        std::fs::rename(copy, &self.image).unwrap();
    }
}

impl Drop for PowerLossDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount_point).output();
    }
}

#[test]
fn power_loss_loses_nothing_acknowledged() {
    let cycles = ringmq_tests::rounds("RINGMQ_POWER_LOSSES", 10, 25);
    let dir = tempfile::tempdir().unwrap();
    let disk = PowerLossDisk::create(dir.path());
    let options = BrokerOptions::new("broker-a", &disk.mount_point.join("data")).on_each_runtime();
    let mut broker = options[0].start();
    let mut load = JournaledLoad::new(&broker, 4, false);
    for cycle in 0..cycles {
        let is_async = cycle % 4 >= 2;
        load.async_batches_in_three = if is_async { 3 } else { 0 };
        let producers = load.start(broker.address());
        if is_async {
            wait_for_staging_ring(&options[0]);
        }
        load.wait_for_acks(20 + cycle * 53 % 700);
        // Snapshot the offsets first: messages acknowledged during the power loss may or may not
        // survive.
        let ends = load.acknowledged_ends();
        if is_async {
            // The simulation checks the flush deadline of 500 ms. Here the timing depends on the
            // machine's load.
            load.wait_until_durable(broker.address(), &ends);
            // Writeback leaves pages of different ages.
            let ring = options[0].data_dir.join("shard-0000/staging.ring");
            std::fs::File::open(ring).unwrap().sync_data().unwrap();
            load.wait_for_acks(cycle * 29 % 200);
        }
        disk.lose_power();
        broker.kill();
        producers.join();
        load.forget_acks_from_offsets(&ends);
        disk.unmount();
        disk.mount();
        broker = restart_broker_when_unlocked(&options[(cycle as usize + 1) % 2]);
        load.verify(broker.address());
    }
    load.verify_all(broker.address());
    ringmq_tests::print_uncaptured(format_args!(
        "power loss: {cycles} cycles, {} messages acknowledged, 0 lost",
        load.acknowledged()
    ));
    assert_eq!(broker.terminate(), Some(0));
    disk.unmount();
}
