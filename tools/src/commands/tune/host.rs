//! Reads a host's settings from /proc and /sys, under any root directory.

use std::fs;
use std::path::{Path, PathBuf};

/// Access to /proc and /sys under a root directory, which tests replace.
#[derive(Debug, Clone)]
pub(super) struct HostFiles {
    root: PathBuf,
}

/// The mount that holds a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountEntry {
    /// The device number, as `major:minor`.
    pub(super) device: String,
    pub(super) mount_point: String,
    pub(super) fs_type: String,
    pub(super) source: String,
    /// Options of the mount and of the file system, each once.
    pub(super) options: Vec<String>,
}

/// A block device with a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BlockDevice {
    pub(super) name: String,
    /// `sys/block/NAME`, below the root.
    pub(super) path: String,
}

impl HostFiles {
    pub(super) fn with_root(root: &Path) -> HostFiles {
        HostFiles { root: root.to_owned() }
    }

    /// A file's trimmed text; `None` if it cannot be read.
    pub(super) fn read_text(&self, path: &str) -> Option<String> {
        let text = fs::read_to_string(self.root.join(path)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Reads a file that holds one number.
    pub(super) fn read_number(&self, path: &str) -> Option<u64> {
        self.read_text(path)?.parse().ok()
    }

    /// Sorted names in a directory; none if it cannot be read.
    pub(super) fn list_directory(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.root.join(path)).into_iter().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.sort();
        names
    }

    /// The unresolved target of a symbolic link.
    pub(super) fn read_link(&self, path: &str) -> Option<String> {
        Some(fs::read_link(self.root.join(path)).ok()?.display().to_string())
    }

    /// The selected option of a sysfs file, which is in brackets: `none [mq-deadline] kyber`.
    pub(super) fn read_bracketed_choice(&self, path: &str) -> Option<String> {
        let text = self.read_text(path)?;
        let chosen = text.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
        Some(chosen.map_or(text.clone(), |(chosen, _)| chosen.to_owned()))
    }

    /// The innermost mount of an absolute path.
    pub(super) fn mount_of(&self, directory: &Path) -> Option<MountEntry> {
        let mounts = self.read_text("proc/self/mountinfo")?;
        let candidates = mounts
            .lines()
            .filter_map(parse_mount)
            .filter(|m| directory.starts_with(&m.mount_point));
        // Among mounts at the same point, the last one hides the others.
        candidates.max_by_key(|mount| mount.mount_point.len())
    }

    /// The disks below a mount: the disk of a partition, or all disks of a mapped device or an
    /// array.
    pub(super) fn disks(&self, mount: &MountEntry) -> Vec<BlockDevice> {
        let by_source = mount.source.strip_prefix("/dev/").map(str::to_owned);
        for block in self.list_directory("sys/block") {
            let path = format!("sys/block/{block}");
            let is_mounted_device =
                |path: &str| self.read_text(&format!("{path}/dev")).as_ref() == Some(&mount.device);
            let mut partitions =
                self.list_directory(&path).into_iter().filter(|name| name.starts_with(&block));
            let matches_source = by_source.as_deref() == Some(block.as_str());
            if matches_source
                || is_mounted_device(&path)
                || partitions.any(|part| is_mounted_device(&format!("{path}/{part}")))
            {
                return self.underlying_disks(block);
            }
        }
        Vec::new()
    }

    fn underlying_disks(&self, name: String) -> Vec<BlockDevice> {
        let path = format!("sys/block/{name}");
        let mut slaves = self.list_directory(&format!("{path}/slaves"));
        // An entry of `slaves` may be a partition. Its name begins with the name of its disk.
        let blocks = self.list_directory("sys/block");
        for slave in &mut slaves {
            let parents = blocks.iter().filter(|block| slave.starts_with(block.as_str()));
            if let Some(block) = parents.max_by_key(|block| block.len()) {
                *slave = block.clone();
            }
        }
        slaves.dedup();
        if slaves.is_empty() {
            vec![BlockDevice { name, path }]
        } else {
            slaves.into_iter().flat_map(|slave| self.underlying_disks(slave)).collect()
        }
    }
}

/// Parses one line of mountinfo, as in `36 35 98:0 /sub /point rw,noatime shared:1 - ext4 /dev/root
/// rw,discard`.
fn parse_mount(line: &str) -> Option<MountEntry> {
    let (left, right) = line.split_once(" - ")?;
    let mut left = left.split(' ');
    let device = left.nth(2)?.to_owned();
    let point = left.nth(1)?.replace("\\040", " ");
    let mount_options = left.next()?;
    let mut right = right.split(' ');
    let fs_type = right.next()?.to_owned();
    let source = right.next()?.to_owned();
    let mut options: Vec<String> = mount_options.split(',').map(str::to_owned).collect();
    for option in right.next().unwrap_or_default().split(',').filter(|option| !option.is_empty()) {
        if !options.iter().any(|known| known == option) {
            options.push(option.to_owned());
        }
    }
    Some(MountEntry { device, mount_point: point, fs_type, source, options })
}
