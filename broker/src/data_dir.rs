//! The data directory: who it belongs to, and that only one broker uses it.
//!
//! ```text
//! DIR/ringmq.toml             format, identity, number of shards, identity of each log
//! DIR/config-set.toml         a copy of the settings that `config set` has changed; see `config/live.rs`
//! DIR/peers                   names of the other brokers; see `control/peer_store.rs`
//! DIR/lock                    held locked for the life of the process; its ID, and the file's birth time
//! DIR/complete                empty; every shard has had a log
//! DIR/restored                queues must jump; see `data_dir/restored.rs`
//! DIR/new-log                 empty; the logs began here, and may have replaced others of their name
//! DIR/caught-up               up to when each log is complete, for backups; see `caught_up.rs`
//! DIR/learner.toml            the directory is a learner's; `promoted.toml` after its promotion
//! DIR/probe                   4 KiB, so that each executor finds out what the device can do
//! DIR/shard-0000/<base>.log   segments: position of the first byte, 20 digits
//! DIR/shard-0001              may be a link to another disk; see `shard_dirs.rs`
//! ```
//!
//! Invariants:
//! - nothing is read or written before the lock is held;
//! - `ringmq.toml` appears whole and durable, or not at all; the directory's own name is durable
//!   before;
//! - only its format changes, upwards: when it is opened, and when an upgrade is finalized
//!   ([`DataFormat`]).

pub(crate) mod learner;
pub(crate) mod promotion_report;
pub(crate) mod restored;
pub(crate) mod salvage;

use crate::config::BrokerConfig;
use crate::directory::{create_private_dir, replace_file, sync_ancestors, sync_directory};
use crate::disk::file_check::{check_same_file, missing_file_error};
use crate::disk::free_space::FreeSpaceByDisk;
use crate::shard_dirs::{self, ShardPlacement};
use anyhow::{Context, bail};
use restored::RestoredShards;
use ringmq_core::{DataFormat, DiskError};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// File with the broker's identity and the format of its directory.
pub const IDENTITY: &str = "ringmq.toml";
/// File that is locked while a broker uses the directory.
pub const LOCK: &str = "lock";
/// Marker file: the logs began in this directory, and no name server has shown them to be the first
/// of their name.
pub(crate) const NEW_LOG: &str = "new-log";
/// File with the names of the other brokers.
pub const PEERS: &str = "peers";
/// File with the names of brokers that were retired or forgotten.
pub const REMOVED_PEERS: &str = "peers.removed";
/// Directory in which shards save the messages that they truncate.
pub const TRUNCATED: &str = "truncated";

/// The content of `ringmq.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DataDirIdentity {
    pub(crate) format: u32,
    /// The oldest release that reads this format, for the error message of older ones. Format 1 has
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) oldest_release: Option<String>,
    pub(crate) cluster: String,
    pub(crate) broker: String,
    pub(crate) broker_id: u32,
    pub(crate) shards: u16,
    /// Hexadecimal, one for each shard: TOML has no unsigned 64-bit numbers.
    pub(crate) log_ids: Vec<String>,
}

/// An opened and locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    identity: DataDirIdentity,
    /// The current format. The lock is held while it is raised.
    format: Mutex<DataFormat>,
    log_ids: Vec<u64>,
    pub(crate) restored: RestoredShards,
    lock: File,
    _shard_locks: Vec<File>,
}

/// The broker that the directory belongs to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DataDirOwner<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) broker: &'a str,
    pub(crate) broker_id: u32,
}

/// The logs with which a new data directory is created.
#[derive(Debug)]
pub(crate) struct InitialLogIds {
    /// The log ID of each shard.
    pub(crate) ids: Vec<u64>,
    /// Lower than the newest for the slave of a master whose upgrade can still be rolled back.
    pub(crate) format: DataFormat,
    /// They are not the logs of a master.
    pub(crate) are_new: bool,
}

impl DataDir {
    /// Opens the directory, or creates it with `shards` shards on one disk. `explicit_shards`, if
    /// set, must match the directory. An older format is raised to [`DataFormat::PREVIOUS`].
    pub(crate) fn open(
        path: &Path,
        owner: DataDirOwner<'_>,
        shards: u16,
        explicit_shards: Option<u16>,
    ) -> anyhow::Result<DataDir> {
        DataDir::open_with(path, &[], owner, random_log_ids(shards), explicit_shards)
    }

    /// As [`DataDir::open`], but a new directory is created with these logs, which are spread over
    /// it and the extra ones.
    pub(crate) fn open_with(
        path: &Path,
        extra: &[PathBuf],
        owner: DataDirOwner<'_>,
        logs: InitialLogIds,
        explicit_shards: Option<u16>,
    ) -> anyhow::Result<DataDir> {
        create_private_dir(path)?;
        // Use an absolute path: glommio opens a relative one, but fails on a later one next to it.
        let path = &fs::canonicalize(path)
            .with_context(|| format!("cannot find the data directory {}", path.display()))?;
        let places = ShardPlacement::new(path, extra)?;
        let lock = lock(path)?;
        let file = path.join(IDENTITY);
        let identity = match fs::read_to_string(&file) {
            Ok(text) => parse_identity(&text, &file)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                places.check_no_leftover_shards()?;
                initialize(path, owner, &logs)?
            }
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        };
        check_identity(&identity, owner, explicit_shards, path)?;
        let log_ids = parse_log_ids(&identity, &file)?;
        let format = Mutex::new(DataFormat(identity.format));
        let _shard_locks = places.open(identity.shards)?;
        let data_dir = DataDir {
            path: path.to_owned(),
            restored: RestoredShards::read(path, identity.shards)?,
            identity,
            format,
            log_ids,
            lock,
            _shard_locks,
        };
        // The logs need no conversion, so a crash leaves a directory that is valid in either format.
        data_dir.raise_format(DataFormat::PREVIOUS)?;
        Ok(data_dir)
    }

    /// Whether `path` is an initialised data directory.
    pub(crate) fn exists(path: &Path) -> bool {
        path.join(IDENTITY).exists()
    }

    /// Returns the number of shards, fixed when the directory was made.
    pub(crate) fn shards(&self) -> u16 {
        self.identity.shards
    }

    /// Returns the format recorded in the directory.
    pub(crate) fn format(&self) -> DataFormat {
        *self.format.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records durably that the directory has at least this format.
    pub(crate) fn raise_format(&self, format: DataFormat) -> anyhow::Result<()> {
        let mut current = self.format.lock().unwrap_or_else(PoisonError::into_inner);
        if format > *current {
            let release = format.oldest_release();
            let oldest_release = Some(release.to_owned());
            let identity =
                DataDirIdentity { format: format.0, oldest_release, ..self.identity.clone() };
            // A broker must start on a full disk too.
            write_identity(&self.path, &identity)
                .or_else(|error| overwrite_format(&self.path, format).map_err(|_| error))?;
            *current = format;
            tracing::info!(format = format.0, "the data directory needs RingMQ {release} or later");
        }
        Ok(())
    }

    /// Returns the identity of a shard's log.
    pub(crate) fn log_id(&self, shard: u16) -> u64 {
        self.log_ids[usize::from(shard)]
    }

    /// Returns an error if a restart would not find the directory, or another broker could use it
    /// meanwhile.
    pub(crate) fn check_not_removed(&self) -> Result<(), DiskError> {
        check_same_file(&self.path.join(LOCK), &self.lock)?;
        let identity = self.path.join(IDENTITY);
        match fs::metadata(&identity) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(missing_file_error(&identity)),
            _ => Ok(()),
        }
    }

    /// Returns the directory of a shard's segments.
    pub(crate) fn shard_path(&self, shard: u16) -> PathBuf {
        self.path.join(shard_dirs::shard_dir_name(shard))
    }

    /// Records that every shard has a log. From now on, a shard without files prevents startup, and
    /// the others can be salvaged.
    pub(crate) fn mark_all_shard_logs_created(&self) -> anyhow::Result<()> {
        shard_dirs::mark_all_shard_logs_created(&self.path, self.shards())?;
        self.copy_identity_to_extra_disks()
    }

    /// Returns the device ID of each shard's disk.
    pub(crate) fn device_ids(&self) -> anyhow::Result<Vec<u64>> {
        let device_id = |path: PathBuf| {
            let found = fs::metadata(&path).map(|found| found.dev());
            found.with_context(|| format!("looking at {}", path.display()))
        };
        (0..self.shards()).map(|shard| device_id(self.shard_path(shard))).collect()
    }

    /// Returns the free space trackers of the shards' disks.
    pub(crate) fn disk_spaces(&self, config: &BrokerConfig) -> anyhow::Result<FreeSpaceByDisk> {
        let dirs = (0..self.shards()).map(|shard| self.shard_path(shard));
        Ok(FreeSpaceByDisk::new(config, dirs.zip(self.device_ids()?)))
    }

    /// Returns the directory for the messages that shards truncate.
    pub(crate) fn truncated_messages_dir(&self) -> PathBuf {
        self.path.join(TRUNCATED)
    }

    /// Returns the file with the names of the other brokers.
    pub(crate) fn peers_path(&self) -> PathBuf {
        self.path.join(PEERS)
    }

    /// Returns the path of the non-empty file with which executors probe the device.
    pub(crate) fn disk_probe_file(&self) -> PathBuf {
        self.path.join("probe")
    }
}

pub(crate) fn lock(path: &Path) -> anyhow::Result<File> {
    restored::mark_if_restored(path)?;
    let name = path.join(LOCK);
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(&name)
        .with_context(|| format!("cannot open {}", name.display()))?;
    let flag = rustix::fs::FlockOperation::NonBlockingLockExclusive;
    if let Err(error) = rustix::fs::flock(&file, flag) {
        if error == rustix::io::Errno::WOULDBLOCK {
            let holder = fs::read_to_string(&name).unwrap_or_default();
            bail!(
                "the data directory {} is in use by another broker (process {}): stop it, or choose \
                 another directory with --data-dir",
                path.display(),
                holder.split_whitespace().next().unwrap_or("unknown"),
            );
        }
        return Err(error).with_context(|| format!("cannot lock {}", name.display()));
    }
    // The process ID is only informational: `flock` is the lock.
    let born = file.metadata().ok().and_then(|it| restored::birth_time(&it));
    let text = format!("{}\n{}", std::process::id(), born.unwrap_or_default());
    file.set_len(0).and_then(|()| file.write_all(text.as_bytes())).ok();
    Ok(file)
}

pub(crate) fn parse_identity(text: &str, file: &Path) -> anyhow::Result<DataDirIdentity> {
    // The format is read first, because a newer file may look different altogether.
    let table: toml::Table =
        toml::from_str(text).with_context(|| format!("{} is corrupt", file.display()))?;
    let format = table.get("format").and_then(toml::Value::as_integer).unwrap_or_default();
    if format > i64::from(DataFormat::NEWEST.0) {
        let release = table.get("oldest_release").and_then(toml::Value::as_str);
        bail!(
            "{} was written by a newer version of RingMQ: it has format {format}, and this version \
             reads formats up to {}. Keep the data directory as it is, and start {}",
            file.display(),
            DataFormat::NEWEST.0,
            release.map_or("the newer version".to_owned(), |oldest| format!("{oldest} or later")),
        );
    }
    toml::from_str(text).with_context(|| format!("{} is corrupt", file.display()))
}

fn initialize(
    path: &Path,
    owner: DataDirOwner<'_>,
    logs: &InitialLogIds,
) -> anyhow::Result<DataDirIdentity> {
    if let Some(found) = first_shard_dir(path)? {
        bail!(
            "{} holds {found} but no {IDENTITY}: it belongs to a broker whose identity is lost. \
             Restore the file from a backup, or choose another --data-dir",
            path.display()
        );
    }
    // Otherwise a power loss could lose the directory's entry, and so the whole directory.
    sync_ancestors(path)?;
    if logs.are_new {
        // The identity makes its entry durable.
        File::create(path.join(NEW_LOG))
            .with_context(|| format!("cannot write to {}", path.display()))?;
    }
    let log_ids = logs.ids.iter().map(|id| format!("{id:016x}")).collect();
    let identity = DataDirIdentity {
        format: logs.format.0,
        oldest_release: Some(logs.format.oldest_release().to_owned()),
        cluster: owner.cluster.to_owned(),
        broker: owner.broker.to_owned(),
        broker_id: owner.broker_id,
        shards: logs.ids.len() as u16,
        log_ids,
    };
    write_identity(path, &identity)?;
    Ok(identity)
}

pub(crate) fn write_identity(path: &Path, identity: &DataDirIdentity) -> anyhow::Result<()> {
    let text = toml::to_string(identity).context("cannot write the broker's identity as TOML")?;
    replace_file(&path.join(IDENTITY), &text)
}

/// Changes the format in place, which needs no free space and cannot be torn. A second digit takes
/// the place of the space before it.
fn overwrite_format(path: &Path, format: DataFormat) -> anyhow::Result<()> {
    const KEY: &str = "format =";
    let file = path.join(IDENTITY);
    let text = fs::read_to_string(&file)?;
    let width = text.lines().next().and_then(|line| line.strip_prefix(KEY)).map_or(0, str::len);
    let value = format!("{:>width$}", format.0);
    anyhow::ensure!(value.len() == width, "it was edited");
    let out = OpenOptions::new().write(true).open(&file)?;
    out.write_all_at(value.as_bytes(), KEY.len() as u64)?;
    out.sync_all()?;
    sync_directory(path)
}

fn first_shard_dir(path: &Path) -> anyhow::Result<Option<String>> {
    let entries = fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))?;
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("shard-") {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn check_identity(
    identity: &DataDirIdentity,
    owner: DataDirOwner<'_>,
    explicit_shards: Option<u16>,
    path: &Path,
) -> anyhow::Result<()> {
    let stored = (identity.cluster.as_str(), identity.broker.as_str(), identity.broker_id);
    let configured = (owner.cluster, owner.broker, owner.broker_id);
    if stored != configured {
        bail!(
            "the data directory {} belongs to broker {:?} (id {}) of cluster {:?}, not to {:?} (id {}) \
             of {:?}: use those names, or choose another --data-dir",
            path.display(),
            stored.1,
            stored.2,
            stored.0,
            configured.1,
            configured.2,
            configured.0,
        );
    }
    match explicit_shards {
        Some(explicit_shards) if explicit_shards != identity.shards => bail!(
            "the data directory {} has {} shards, which cannot be changed, but {explicit_shards} were \
             requested: leave `shards` unset (the number of cores may change at every start)",
            path.display(),
            identity.shards
        ),
        _ => Ok(()),
    }
}

pub(crate) fn parse_log_ids(identity: &DataDirIdentity, file: &Path) -> anyhow::Result<Vec<u64>> {
    let ids: Result<Vec<u64>, _> =
        identity.log_ids.iter().map(|id| u64::from_str_radix(id, 16)).collect();
    let ids = ids.with_context(|| format!("{}: a log id is not a number", file.display()))?;
    if ids.len() != usize::from(identity.shards) || identity.shards == 0 {
        bail!("{}: {} shards with {} log ids", file.display(), identity.shards, ids.len());
    }
    Ok(ids)
}

/// Generates random log IDs for a new broker.
pub(crate) fn random_log_ids(shards: u16) -> InitialLogIds {
    InitialLogIds {
        ids: (0..shards).map(|_| random_id()).collect(),
        format: DataFormat::NEWEST,
        are_new: true,
    }
}

/// 64 random bits.
pub(crate) fn random_id() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0.rotate_left(17) ^ uuid::Uuid::new_v4().as_u64_pair().1
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: DataDirOwner<'static> = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };

    #[test]
    fn identity_is_made_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), OWNER, 3, None).unwrap();
        let ids: Vec<u64> = (0..3).map(|shard| first.log_id(shard)).collect();
        assert!(ids[0] != ids[1] && ids[1] != ids[2]);
        assert!(first.shard_path(2).is_dir());
        drop(first);
        let again = DataDir::open(dir.path(), OWNER, 8, None).unwrap();
        assert_eq!(again.shards(), 3);
        assert_eq!((0..3).map(|shard| again.log_id(shard)).collect::<Vec<_>>(), ids);
    }

    #[test]
    fn an_older_format_is_raised_at_the_start_also_if_no_new_file_can_be_made() {
        for (format, is_full) in (1..=10).flat_map(|format| [(format, false), (format, true)]) {
            let dir = tempfile::tempdir().unwrap();
            let created = DataDir::open(dir.path(), OWNER, 1, None).unwrap().identity;
            assert_eq!(created.format, DataFormat::NEWEST.0);
            write_identity(dir.path(), &DataDirIdentity { format, ..created }).unwrap();
            if is_full {
                fs::create_dir(dir.path().join("ringmq.toml.new")).unwrap();
            }
            let file = dir.path().join(IDENTITY);
            let stored = || parse_identity(&fs::read_to_string(&file).unwrap(), &file).unwrap();
            assert!(DataDir::open(dir.path(), OWNER, 1, Some(2)).is_err());
            assert_eq!(stored().format, format, "a start that is refused changes nothing");

            let opened = DataDir::open(dir.path(), OWNER, 1, None).unwrap();
            assert_eq!((opened.format(), stored().format), (DataFormat::PREVIOUS, 10));
            opened.raise_format(DataFormat::NEWEST).unwrap();
            drop(opened);
            let again = DataDir::open(dir.path(), OWNER, 1, None).unwrap();
            assert_eq!(again.format(), DataFormat::NEWEST);
        }
    }

    #[test]
    fn a_second_broker_is_rejected_while_the_first_holds_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), OWNER, 1, None).unwrap();
        let error = DataDir::open(dir.path(), OWNER, 1, None).unwrap_err().to_string();
        assert!(error.contains("in use by another broker"), "{error}");
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        drop(first);
        DataDir::open(dir.path(), OWNER, 1, None).unwrap();
    }

    #[test]
    fn foreign_newer_and_differing_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), OWNER, 2, None).unwrap());
        let other = DataDirOwner { broker: "other", ..OWNER };
        let error = DataDir::open(dir.path(), other, 2, None).unwrap_err().to_string();
        assert!(error.contains("belongs to broker \"b\""), "{error}");
        let error = DataDir::open(dir.path(), OWNER, 2, Some(4)).unwrap_err().to_string();
        assert!(error.contains("has 2 shards"), "{error}");
        fs::write(dir.path().join(IDENTITY), "format = 99\nnew = 1\n").unwrap();
        let error = DataDir::open(dir.path(), OWNER, 2, None).unwrap_err().to_string();
        assert!(error.contains("format 99"), "{error}");
        fs::remove_file(dir.path().join(IDENTITY)).unwrap();
        let error = DataDir::open(dir.path(), OWNER, 2, None).unwrap_err().to_string();
        assert!(error.contains("identity is lost"), "{error}");
    }
}
