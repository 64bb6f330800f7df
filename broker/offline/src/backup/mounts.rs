//! Tells a directory from a mount point that is not mounted, by the host's configuration. Nothing in
//! the directory does: both are empty before the first backup.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const FSTAB: &str = "/etc/fstab";
/// Names another file than [`FSTAB`], as for `mount`.
const FSTAB_VARIABLE: &str = "LIBMOUNT_FSTAB";
const SYSTEMD_UNITS: &str = "/etc/systemd/system";

/// A configured mount point, at or above the directory, on which nothing is mounted.
pub(super) fn unmounted_ancestor(directory: &Path) -> Option<PathBuf> {
    let directory = fs::canonicalize(directory).ok()?;
    let fstab = std::env::var_os(FSTAB_VARIABLE).unwrap_or(FSTAB.into());
    let mut configured = fstab_mount_points(&fs::read_to_string(fstab).unwrap_or_default());
    let units = fs::read_dir(SYSTEMD_UNITS).into_iter().flatten().flatten().map(|it| it.path());
    for unit in units.filter(|path| path.extension().is_some_and(|it| it == "mount")) {
        configured.extend(unit_mount_point(&fs::read_to_string(unit).unwrap_or_default()));
    }
    // Other mount points are not touched, because a network file system can hang.
    // The mount table would not do: systemd's `ReadWritePaths=` makes any directory a mount point.
    configured
        .into_iter()
        .filter(|point| directory.starts_with(point))
        .find(|point| point.parent().is_some_and(|parent| is_same_file_system(point, parent)))
}

pub(super) fn is_same_file_system(first: &Path, second: &Path) -> bool {
    let device = |path| fs::metadata(path).ok().map(|found| found.dev());
    device(first).is_some_and(|first| Some(first) == device(second))
}

/// A bind mount may be on the file system of its parent.
fn is_bind_mount(options: &str) -> bool {
    options.split(',').any(|option| ["bind", "rbind"].contains(&option.trim()))
}

fn fstab_mount_points(text: &str) -> Vec<PathBuf> {
    let mount_point = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [source, point, _, options @ ..] = fields.as_slice() else { return None };
        let is_bind = options.first().is_some_and(|options| is_bind_mount(options));
        (!source.starts_with('#') && !is_bind).then(|| point.replace("\\040", " ").into())
    };
    text.lines().filter_map(mount_point).collect()
}

fn unit_mount_point(text: &str) -> Option<PathBuf> {
    let value = |key| text.lines().find_map(|line| line.trim().strip_prefix(key));
    let is_bind = value("Options=").is_some_and(is_bind_mount);
    value("Where=").filter(|_| !is_bind).map(|point| point.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_come_from_fstab_and_units_without_comments_and_bind_mounts() {
        let fstab = "# nas:/old /old nfs\n\nnas:/b\t/mnt/my\\040backups nfs noauto 0 0\n\
                     /srv /bound none ro,bind\n/dev/sdb /data xfs\n";
        assert_eq!(fstab_mount_points(fstab), ["/mnt/my backups", "/data"].map(PathBuf::from));
        assert_eq!(unit_mount_point("[Mount]\nWhat=nas:/b\nWhere=/mnt/b\n"), Some("/mnt/b".into()));
        assert_eq!(unit_mount_point("Where=/bound\nOptions=bind\n"), None);
    }
}
