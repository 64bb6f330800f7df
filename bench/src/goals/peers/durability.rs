//! Verifies the durability that is claimed for a broker, by counting the cache flushes that its
//! disk completes.
//!
//! Messages that are sent one after the other cannot share a flush, so a durable broker causes at
//! least one for each, whether by `fsync`, `msync` or `O_DSYNC`. The count includes other processes,
//! and does not show that a flush came before its acknowledgement.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

/// The index of "flush I/Os" in the kernel's `Documentation/block/stat.rst`.
const FLUSHES_FIELD: usize = 15;

/// The flush counter of a disk on which only flushes make writes durable.
#[derive(Debug)]
pub struct DiskFlushCounter(PathBuf);

impl DiskFlushCounter {
    /// The counter of the disk that holds a directory. The error says why there is none.
    pub fn for_directory(directory: &Path) -> anyhow::Result<DiskFlushCounter> {
        let device = fs::metadata(directory)?.dev();
        let device = format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device));
        DiskFlushCounter::for_device(Path::new(&device))
    }

    fn for_device(device: &Path) -> anyhow::Result<DiskFlushCounter> {
        // The kernel counts flushes only for whole disks with a request queue.
        let disk = device.join(if device.join("partition").exists() { ".." } else { "." });
        ensure!(disk.join("mq").exists(), "the file system is not directly on a disk");
        let setting = |name| fs::read_to_string(disk.join("queue").join(name));
        ensure!(setting("write_cache")?.trim() == "write back", "the disk has no volatile cache");
        ensure!(setting("fua")?.trim() == "0", "the disk has durable writes without a flush (FUA)");
        Ok(DiskFlushCounter(disk.join("stat")))
    }

    /// Flushes since boot.
    pub fn read(&self) -> anyhow::Result<u64> {
        let stat = fs::read_to_string(&self.0)?;
        let flushes = stat.split_whitespace().nth(FLUSHES_FIELD).and_then(|n| n.parse().ok());
        flushes.with_context(|| format!("{} has no count of flushes", self.0.display()))
    }
}

/// Names the file system of a directory, and says whether it has a journal. Without one, durable
/// writes to fresh blocks cost less than on the disks of users.
pub fn describe_file_system(directory: &Path) -> anyhow::Result<String> {
    let device = fs::metadata(directory)?.dev();
    let device = format!("{}:{}", libc::major(device), libc::minor(device));
    let mounts = fs::read_to_string("/proc/self/mountinfo").context("reading the mounts")?;
    // See proc_pid_mountinfo(5).
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&device));
    let kind = mount.and_then(|line| line.split(" - ").nth(1)?.split(' ').next());
    let journal = fs::read_link(format!("/sys/dev/block/{device}")).ok().and_then(|disk| {
        let settings = Path::new("/sys/fs/ext4").join(disk.file_name()?);
        fs::read_to_string(settings.join("journal_task")).ok()
    });
    Ok(name_file_system(kind, journal.as_deref()))
}

fn name_file_system(kind: Option<&str>, ext4_journal_task: Option<&str>) -> String {
    let kind = kind.unwrap_or("unknown");
    match ext4_journal_task.map(str::trim) {
        Some("<none>") => format!("{kind} WITHOUT A JOURNAL"),
        Some(_) => format!("{kind} with a journal"),
        None => kind.to_owned(),
    }
}

/// Fails if the flushes during a series of single messages contradict the durability that is
/// claimed.
pub fn check_flushes_match_durability(
    is_durable: bool,
    messages: u64,
    flushes: u64,
) -> anyhow::Result<()> {
    let seen = format!("{flushes} flushes for {messages} messages");
    if is_durable {
        ensure!(flushes >= messages, "{seen}: a durable broker needs one for each");
    } else {
        ensure!(
            2 * flushes < messages,
            "{seen}: the broker flushes although it need not, or another process uses the disk"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_is_named_with_its_journal() {
        assert_eq!(name_file_system(Some("ext4"), Some("<none>\n")), "ext4 WITHOUT A JOURNAL");
        assert_eq!(name_file_system(Some("ext4"), Some("412\n")), "ext4 with a journal");
        assert_eq!(describe_file_system(Path::new("/proc")).unwrap(), "proc");
    }

    #[test]
    fn no_count_passes_as_both_durable_and_not() {
        let passes = |flushes| {
            [true, false].map(|claim| check_flushes_match_durability(claim, 500, flushes).is_ok())
        };
        assert_eq!([500, 1000].map(passes), [[true, false]; 2]);
        assert_eq!([250, 499].map(passes), [[false, false]; 2]);
        assert_eq!([0, 249].map(passes), [[false, true]; 2]);
    }

    #[test]
    fn flushes_are_those_of_the_whole_disk_if_it_needs_them() {
        let disk = tempfile::tempdir().unwrap();
        let write = |name, text| fs::write(disk.path().join(name), text).unwrap();
        let read = || DiskFlushCounter::for_device(&disk.path().join("vda1"))?.read();
        let error = || read().unwrap_err().to_string();
        assert!(error().contains("not directly on a disk"));
        for folder in ["mq", "queue", "vda1"] {
            fs::create_dir(disk.path().join(folder)).unwrap();
        }
        write("vda1/partition", "1\n");
        write("queue/write_cache", "write through\n");
        assert!(error().contains("no volatile cache"));
        write("queue/write_cache", "write back\n");
        write("queue/fua", "1\n");
        assert!(error().contains("FUA"));
        write("queue/fua", "0\n");
        write("stat", "  1 2 3 4 5 6 7 8 9 10 11\n");
        assert!(error().contains("no count"));
        write("stat", "  1 2 3 4 5 6 7 8 9 10 11 12 13 14 15   16 17\n");
        assert_eq!(read().unwrap(), 16);
    }
}
