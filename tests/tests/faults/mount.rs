//! File systems that a test mounts.

use ringmq_test_kit::run_checked;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A mount point, which is unmounted on drop.
pub(crate) struct MountGuard(pub(crate) PathBuf);

impl MountGuard {
    /// Creates a directory, and runs `mount` on it with these arguments.
    pub(crate) fn new(mount_point: &Path, args: &[&str]) -> MountGuard {
        std::fs::create_dir(mount_point).unwrap();
        run_checked(Command::new("mount").args(args).arg(mount_point));
        MountGuard(mount_point.to_owned())
    }

    /// Mounts a new ext4 file system of `mib` MiB on a loop device. Its file is `image` in `dir`.
    pub(crate) fn ext4(dir: &Path, mib: u64) -> MountGuard {
        let image = dir.join("image");
        File::create(&image).unwrap().set_len(mib << 20).unwrap();
        run_checked(Command::new("mkfs.ext4").arg("-q").arg(&image));
        MountGuard::new(&dir.join("mount"), &["-o", "loop", image.to_str().unwrap()])
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}
