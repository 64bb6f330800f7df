//! promise: ack-is-durable. Power loss on a real file system, many times over on one data directory.
//!
//! The file system on a loop-mounted image is shut down under load (`xfs_io -x -c shutdown`: whatever was not
//! synced is gone, extents and sizes included), mounted again, and the broker started on what is left. What was
//! acknowledged SYNC before the power went must be there, and so must what was acknowledged ASYNC and flushed since.

use crate::mount::MountGuard;
use ringmq_test_kit::{TestServer, eventually, run_checked};
use ringmq_test_support::extent::scaled;
use ringmq_tests::durability::JournaledLoad;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A loop-mounted ext4 image that can simulate a power loss. It is unmounted on drop.
struct PowerLossDisk {
    image: PathBuf,
    mount: MountGuard,
}

impl PowerLossDisk {
    fn create(dir: &Path) -> PowerLossDisk {
        PowerLossDisk { image: dir.join("image"), mount: MountGuard::ext4(dir, 1024) }
    }

    fn mount(&self) {
        run_checked(Command::new("mount").args(["-o", "loop"]).args([&self.image, &self.mount.0]));
    }

    fn lose_power(&self) {
        run_checked(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount.0));
    }

    /// Unmounts the image. It stays busy briefly after a kill, while the kernel tears down the
    /// io_uring instances.
    fn unmount(&self) {
        eventually("the file system is let go", || {
            Command::new("umount").arg(&self.mount.0).output().unwrap().status.success()
        });
        // A mount namespace that another test made meanwhile keeps the dead file system, and mounting
        // the same file would return it. A copy gets a loop device of its own.
        let copy = self.image.with_extension("copy");
        run_checked(Command::new("cp").arg("--sparse=always").args([&self.image, &copy]));
        std::fs::rename(copy, &self.image).unwrap();
    }
}

#[test]
fn power_loss_loses_nothing_acknowledged() {
    let cycles = scaled(10);
    let dir = tempfile::tempdir().unwrap();
    let disk = PowerLossDisk::create(dir.path());
    let broker = TestServer::broker("broker-a", &disk.mount.0.join("data"));
    let broker = broker.with_flags(&["--runtime=auto"]).started();
    let ring = broker.directory().join("shard-0000/staging.ring");
    let mut load = JournaledLoad::new(&broker, 4, false);
    for cycle in 0..cycles {
        let is_async = cycle % 4 >= 2;
        load.async_batches_in_three = if is_async { 3 } else { 0 };
        let producers = load.start(broker.address());
        if is_async {
            eventually("there is a staging ring", || ring.exists());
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
            std::fs::File::open(&ring).unwrap().sync_data().unwrap();
            load.wait_for_acks(cycle * 29 % 200);
        }
        disk.lose_power();
        broker.kill();
        producers.join();
        load.forget_acks_from_offsets(&ends);
        disk.unmount();
        disk.mount();
        broker.set_flag("--runtime", ["portable", "auto"][cycle as usize % 2]);
        broker.start();
        load.verify(broker.address());
    }
    load.verify_all(broker.address());
    ringmq_tests::print_uncaptured(format_args!(
        "power loss: {cycles} cycles, {} messages acknowledged, 0 lost",
        load.acknowledged()
    ));
    broker.stop();
    disk.unmount();
}
