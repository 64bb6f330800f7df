//! Finds a broker's segments in a data directory or in one shard's directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ringmq_broker::file_names::{
    COMPLETE, IDENTITY, INCOMPLETE_RESTORE, LOCK, OVERRIDES_FILE, PEERS, REMOVED_PEERS, base_of,
    shard_name,
};
use ringmq_core::offline::LogIdentity;
use ringmq_core::{RecoveredRingUnits, SegmentFile};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::error::{OfflineError, OfflineErrorKind};
use crate::report::Reporter;
use crate::segment_reader::{read_staged_units, replayable_units};

/// The newest known format of a data directory.
const NEWEST_FORMAT: u32 = ringmq_core::DataFormat::NEWEST.0;
/// Small files that belong in a backup, if they exist.
pub(crate) const OPTIONAL_FILES: [&str; 3] = [OVERRIDES_FILE, PEERS, REMOVED_PEERS];
const ADVICE: &str =
    "name the data directory of a broker, which has a ringmq.toml, or one of its shard-NNNN";

/// The content of `ringmq.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DirectoryIdentity {
    /// The data format.
    pub format: u32,
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the broker, which its replicas share.
    pub broker: String,
    /// The number of this replica.
    pub broker_id: u32,
    /// The number of shards.
    pub shards: u16,
    pub(crate) log_ids: Vec<String>,
}

/// One shard's directory, with its list of segments.
#[derive(Debug, Clone)]
pub struct ShardDirectory {
    /// Where it is.
    pub path: PathBuf,
    /// The number of the shard.
    pub shard: u32,
    /// The log's identity; `None` without `ringmq.toml`.
    pub(crate) log_identity: Option<LogIdentity>,
    /// Segment files, sorted by base position.
    pub(crate) segments: Vec<(SegmentFile, PathBuf)>,
    /// The units in the staging ring before the segments were listed, if a broker would replay
    /// them.
    pub(crate) staging_ring_units: Arc<RecoveredRingUnits>,
    /// `ringmq.toml` lists this shard, but its directory does not exist, or has lost its log.
    pub missing: bool,
}

/// The data directory, or single shard directory, that the user has named.
#[derive(Debug)]
pub struct LogDirectory {
    /// `None` for a shard's directory outside of a data directory.
    pub identity: Option<DirectoryIdentity>,
    /// The shards, in the order of their numbers.
    pub shards: Vec<ShardDirectory>,
    /// Whether a broker uses it, so that its files change while they are read.
    pub is_open_by_broker: bool,
}

impl LogDirectory {
    /// Lists the segments of a data directory, or of one shard's directory.
    pub fn find(path: &Path, reporter: Reporter) -> Result<LogDirectory, OfflineError> {
        let is_dir = fs::metadata(path).map_err(|error| read_error(path, &error))?.is_dir();
        if !is_dir {
            return Err(OfflineError::usage(format!("{} is a file", path.display()), ADVICE));
        }
        // A shard on another disk belongs to the data directory that has the link.
        let is_linked_shard = path.is_symlink() && path.with_file_name(IDENTITY).exists();
        let found =
            if is_linked_shard { std::path::absolute(path) } else { fs::canonicalize(path) };
        let path = &found.map_err(|error| read_error(path, &error))?;
        if let Some(identity) = read_identity(path)? {
            let shards = (0..identity.shards)
                .map(|shard| {
                    let shard_dir = path.join(shard_name(shard));
                    ShardDirectory::open(&shard_dir, u32::from(shard), Some(&identity))
                })
                .collect::<Result<_, OfflineError>>()?;
            let in_use = is_in_use(path);
            return Ok(LogDirectory {
                identity: Some(identity),
                shards,
                is_open_by_broker: in_use,
            });
        }
        let shard = path.file_name().and_then(|name| name.to_str()).and_then(shard_number);
        let shard_dir = ShardDirectory::open(path, shard.unwrap_or(0), None)?;
        if shard.is_none() && shard_dir.segments.is_empty() {
            let message = format!("{} has neither {IDENTITY} nor segments", path.display());
            if path.join(INCOMPLETE_RESTORE).is_dir() {
                return Err(OfflineError::not_found(
                    message,
                    "repeat its restore, which continues",
                ));
            }
            if path.join("points").is_dir() {
                let advice = format!("name a backup by its URL: file://{}", path.display());
                return Err(OfflineError::not_found(message, advice));
            }
            return Err(OfflineError::not_found(message, ADVICE));
        }
        let Some(parent) = path.parent() else {
            return Ok(LogDirectory {
                identity: None,
                shards: vec![shard_dir],
                is_open_by_broker: false,
            });
        };
        let identity = read_identity(parent).unwrap_or_else(|failure| {
            reporter.warn(&format!("{failure}; the log's identity is taken from its first unit"));
            None
        });
        let in_use = is_in_use(parent) || is_locked(path);
        let log = identity.as_ref().and_then(|identity| identity.log_identity(shard_dir.shard));
        Ok(LogDirectory {
            identity,
            shards: vec![ShardDirectory { log_identity: log, ..shard_dir }],
            is_open_by_broker: in_use,
        })
    }

    /// Bytes of all segments.
    pub fn bytes(&self) -> u64 {
        self.shards.iter().flat_map(|shard| &shard.segments).map(|(file, _)| file.bytes).sum()
    }
}

impl DirectoryIdentity {
    fn log_identity(&self, shard: u32) -> Option<LogIdentity> {
        let id = u64::from_str_radix(self.log_ids.get(shard as usize)?, 16).ok()?;
        Some(LogIdentity { id, shard })
    }
}

impl ShardDirectory {
    /// Reads the list of segments again.
    pub(crate) fn reload(&self) -> Result<ShardDirectory, OfflineError> {
        let ShardDirectory { path, shard, log_identity: log, .. } = self;
        Ok(ShardDirectory { log_identity: *log, ..ShardDirectory::open(path, *shard, None)? })
    }

    pub(crate) fn open(
        path: &Path,
        shard: u32,
        identity: Option<&DirectoryIdentity>,
    ) -> Result<ShardDirectory, OfflineError> {
        let log = identity.and_then(|identity| identity.log_identity(shard));
        let staged = read_staged_units(path, log.map(|log| log.id))?;
        let mut segments = Vec::new();
        let path = path.to_owned();
        let entries = match fs::read_dir(&path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(ShardDirectory {
                    path,
                    shard,
                    log_identity: log,
                    segments,
                    staging_ring_units: Arc::default(),
                    missing: true,
                });
            }
            Err(error) => return Err(read_error(&path, &error)),
        };
        for entry in entries {
            let file = entry?.path();
            if let Some(base) = segment_base(&file) {
                let bytes = match fs::metadata(&file) {
                    Ok(metadata) => metadata.len(),
                    // A running broker has deleted it since.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(read_error(&file, &error)),
                };
                segments.push((SegmentFile { base, bytes }, file));
            }
        }
        segments.sort_by_key(|(file, _)| file.base);
        let staged = replayable_units(staged, &segments);
        let missing = segments.is_empty() && path.with_file_name(COMPLETE).exists();
        Ok(ShardDirectory {
            path,
            shard,
            log_identity: log,
            segments,
            staging_ring_units: staged,
            missing,
        })
    }
}

/// Position of a segment's first byte, from the name of its file.
pub(crate) fn segment_base(file: &Path) -> Option<u64> {
    base_of(file.file_name()?.to_str()?)
}

/// The 3 of `shard-0003`.
pub(crate) fn shard_number(name: &str) -> Option<u32> {
    name.strip_prefix("shard-")?.parse().ok()
}

/// The failure to read a file or directory.
pub(crate) fn read_error(path: &Path, error: &io::Error) -> OfflineError {
    let message = format!("cannot read {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::NotFound => OfflineError::not_found(message, ADVICE),
        io::ErrorKind::PermissionDenied => OfflineError {
            kind: OfflineErrorKind::Denied,
            message,
            advice: "repeat the command as the user of the broker".to_owned(),
        },
        _ => OfflineError::new(message, "check the disk; the kernel's log may say more"),
    }
}

/// Reads `ringmq.toml`; `None`: the directory has none.
pub(crate) fn read_identity(path: &Path) -> Result<Option<DirectoryIdentity>, OfflineError> {
    let file = path.join(IDENTITY);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(read_error(&file, &error)),
    };
    parse_identity(&text, &file).map(Some)
}

/// Parses the text of `file`, which is a `ringmq.toml`.
pub(crate) fn parse_identity(text: &str, file: &Path) -> Result<DirectoryIdentity, OfflineError> {
    let advice = "restore it from a backup; the folder of a single shard can be read without it";
    let corrupt = |reason: String| {
        OfflineError::new(format!("{} is corrupt: {reason}", file.display()), advice)
    };
    // The format is read first, because all else may differ in a newer one.
    let table: toml::Table = toml::from_str(text).map_err(|e| corrupt(e.message().to_owned()))?;
    let format = table.get("format").and_then(toml::Value::as_integer).unwrap_or_default();
    if format > i64::from(NEWEST_FORMAT) {
        let message = format!(
            "{} was written by a newer version: it has format {format}, and this version of ringmq \
             supports formats up to {NEWEST_FORMAT}",
            file.display()
        );
        return Err(OfflineError::new(message, "use the ringmq of the same version as the broker"));
    }
    let identity: DirectoryIdentity =
        toml::from_str(text).map_err(|error| corrupt(error.message().to_owned()))?;
    if (0..identity.shards).any(|shard| identity.log_identity(u32::from(shard)).is_none()) {
        return Err(corrupt(format!("{} shards need a log id each", identity.shards)));
    }
    Ok(identity)
}

/// Whether a broker uses the directory.
fn is_in_use(path: &Path) -> bool {
    is_locked(&path.join(LOCK))
}

/// Whether a broker holds the lock of a file, or of a shard's directory on another disk. Releases
/// the shared lock at once.
pub(crate) fn is_locked(path: &Path) -> bool {
    let Ok(lock) = File::open(path) else { return false };
    let result = flock(&lock, FlockOperation::NonBlockingLockShared);
    result == Err(rustix::io::Errno::WOULDBLOCK)
}
