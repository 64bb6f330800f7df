//! The data directory: who it belongs to, and that only one broker uses it.
//!
//! ```text
//! DIR/ringmq.toml             format, identity, number of shards, identity of each log
//! DIR/config-set.toml         settings that were changed while the broker ran; see `config/live.rs`
//! DIR/format-max              the newest format of the release that made the directory
//! DIR/peers                   names of the other brokers; see `control/roster.rs`
//! DIR/lock                    held locked for the life of the process
//! DIR/complete                empty; every shard has had a log
//! DIR/probe                   4 KiB, so that each executor finds out what the device can do
//! DIR/shard-0000/<base>.log   segments: position of the first byte, 20 digits
//! DIR/shard-0001              may be a link to another disk; see `shard_folders.rs`
//! ```
//!
//! Invariants:
//! - nothing is read or written before the lock is held;
//! - `ringmq.toml` appears whole and durable, or not at all; the directory's own name is durable
//!   before;
//! - only its format changes, upwards and when the log needs it ([`Format`]).

pub(crate) mod salvage;

use crate::config::BrokerConfig;
use crate::directory::{make_private, replace_file, sync_directory, sync_names_above};
use crate::disk::file_check::{is_gone, leads_to};
use crate::disk::room::Rooms;
use crate::shard_folders::{self, Places};
use anyhow::{Context, bail};
use ringmq_core::{DiskError, Format};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// The broker's identity, and the format of its directory.
pub const IDENTITY: &str = "ringmq.toml";
/// Locked while a broker uses the directory.
pub const LOCK: &str = "lock";
/// A file of its own, because earlier releases refuse unknown keys in [`IDENTITY`].
pub const FORMAT_MAX: &str = "format-max";
/// The names of the other brokers.
pub const PEERS: &str = "peers";
/// The brokers that were retired or forgotten.
pub const REMOVED_PEERS: &str = "peers.removed";
/// The folder for the messages that shards truncate.
pub const TRUNCATED: &str = "truncated";

/// The content of `ringmq.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    /// For the error of a release that does not know the format. Format 1 has none, because its
    /// releases refuse unknown keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    oldest_release: Option<String>,
    cluster: String,
    broker: String,
    broker_id: u32,
    shards: u16,
    /// Hexadecimal, one for each shard: TOML has no unsigned 64-bit numbers.
    log_ids: Vec<String>,
}

/// An opened and locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    identity: Identity,
    /// Locked while it is raised.
    format: Mutex<Format>,
    format_max: Format,
    log_ids: Vec<u64>,
    lock: File,
    _shard_locks: Vec<File>,
}

/// The broker that the directory belongs to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) broker: &'a str,
    pub(crate) broker_id: u32,
}

/// What a new directory is made for.
#[derive(Debug)]
pub(crate) struct NewLogs {
    /// One for each shard.
    pub(crate) ids: Vec<u64>,
    /// False for the slave of a master whose upgrade can still be rolled back.
    pub(crate) is_finalized: bool,
}

impl DataDir {
    /// Opens the directory, or makes it with `shards` shards on one disk. `wanted` is a number of
    /// shards that was set explicitly: it must match the directory.
    pub(crate) fn open(
        path: &Path,
        owner: Owner<'_>,
        shards: u16,
        wanted: Option<u16>,
    ) -> anyhow::Result<DataDir> {
        DataDir::open_with(path, &[], owner, new_logs(shards), wanted)
    }

    /// As [`DataDir::open`], but a new directory is for these logs, which are spread over it and the
    /// extra ones.
    pub(crate) fn open_with(
        path: &Path,
        extra: &[PathBuf],
        owner: Owner<'_>,
        logs: NewLogs,
        wanted: Option<u16>,
    ) -> anyhow::Result<DataDir> {
        make_private(path)?;
        // glommio opens what a relative path names, but not what a later one beside it names.
        let path = &fs::canonicalize(path)
            .with_context(|| format!("cannot find the data directory {}", path.display()))?;
        let places = Places::new(path, extra)?;
        let lock = lock(path)?;
        let file = path.join(IDENTITY);
        let identity = match fs::read_to_string(&file) {
            Ok(text) => parse(&text, &file)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                places.check_unused()?;
                make(path, owner, &logs)?
            }
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        };
        check(&identity, owner, wanted, path)?;
        let log_ids = log_ids(&identity, &file)?;
        let format = Mutex::new(Format(identity.format).max(Format::FIRST));
        // Without a readable file the upgrade is to be finalized, which loses nothing.
        let text = fs::read_to_string(path.join(FORMAT_MAX)).unwrap_or_default();
        let format_max = text.trim().parse().map_or(Format::FIRST, Format);
        let _shard_locks = places.open(identity.shards)?;
        Ok(DataDir {
            path: path.to_owned(),
            identity,
            format,
            format_max,
            log_ids,
            lock,
            _shard_locks,
        })
    }

    /// Whether a broker has made its directory here.
    pub(crate) fn exists(path: &Path) -> bool {
        path.join(IDENTITY).exists()
    }

    /// Returns the number of shards, fixed when the directory was made.
    pub(crate) fn shards(&self) -> u16 {
        self.identity.shards
    }

    /// Returns the format that the directory names.
    pub(crate) fn format(&self) -> Format {
        *self.format.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the newest format that the directory may get before an operator finalizes an upgrade.
    pub(crate) fn format_max(&self) -> Format {
        self.format_max.max(self.format()).clamp(Format::UNFINALIZED_MAX, Format::NEWEST)
    }

    /// Records durably that the directory has at least this format.
    pub(crate) fn raise_format(&self, format: Format) -> anyhow::Result<()> {
        let mut present = self.format.lock().unwrap_or_else(PoisonError::into_inner);
        if format > *present {
            let release = format.oldest_release();
            let oldest_release = Some(release.to_owned());
            let identity = Identity { format: format.0, oldest_release, ..self.identity.clone() };
            // A shorter retention must be stored on a full disk too.
            store(&self.path, &identity)
                .or_else(|error| overwrite_format(&self.path, format).map_err(|_| error))?;
            *present = format;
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
    pub(crate) fn look(&self) -> Result<(), DiskError> {
        leads_to(&self.path.join(LOCK), &self.lock)?;
        let identity = self.path.join(IDENTITY);
        match fs::metadata(&identity) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(is_gone(&identity)),
            _ => Ok(()),
        }
    }

    /// Returns the folder of a shard's segments.
    pub(crate) fn shard_path(&self, shard: u16) -> PathBuf {
        self.path.join(shard_folders::name(shard))
    }

    /// From here on, a shard without files keeps the broker from starting, and the others can be salvaged.
    pub(crate) fn note_complete(&self) -> anyhow::Result<()> {
        shard_folders::note_complete(&self.path, self.shards())?;
        self.copy_identity()
    }

    /// Returns the system's number of each shard's disk.
    pub(crate) fn disks(&self) -> anyhow::Result<Vec<u64>> {
        let of = |path: PathBuf| {
            let found = fs::metadata(&path).map(|found| found.dev());
            found.with_context(|| format!("looking at {}", path.display()))
        };
        (0..self.shards()).map(|shard| of(self.shard_path(shard))).collect()
    }

    /// Returns the accounts of free space on these disks.
    pub(crate) fn rooms(&self, config: &BrokerConfig) -> anyhow::Result<Rooms> {
        let folders = (0..self.shards()).map(|shard| self.shard_path(shard));
        Ok(Rooms::new(config, folders.zip(self.disks()?)))
    }

    /// Returns the folder for the messages that shards truncate.
    pub(crate) fn truncated_path(&self) -> PathBuf {
        self.path.join(TRUNCATED)
    }

    /// Returns the file with the names of the other brokers.
    pub(crate) fn peers_path(&self) -> PathBuf {
        self.path.join(PEERS)
    }

    /// Returns a file that is never empty.
    pub(crate) fn probe_path(&self) -> PathBuf {
        self.path.join("probe")
    }
}

fn lock(path: &Path) -> anyhow::Result<File> {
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
                if holder.trim().is_empty() { "unknown" } else { holder.trim() },
            );
        }
        return Err(error).with_context(|| format!("cannot lock {}", name.display()));
    }
    // Only information for people: the lock itself is flock's.
    file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).ok();
    Ok(file)
}

fn parse(text: &str, file: &Path) -> anyhow::Result<Identity> {
    // The format is read first, because a newer file may look different altogether.
    let table: toml::Table =
        toml::from_str(text).with_context(|| format!("{} is corrupt", file.display()))?;
    let format = table.get("format").and_then(toml::Value::as_integer).unwrap_or_default();
    if format > i64::from(Format::NEWEST.0) {
        let release = table.get("oldest_release").and_then(toml::Value::as_str);
        bail!(
            "{} was written by a newer version of RingMQ: it has format {format}, and this version \
             reads formats up to {}. Keep the data directory as it is, and start {}",
            file.display(),
            Format::NEWEST.0,
            release.map_or("the newer version".to_owned(), |oldest| format!("{oldest} or later")),
        );
    }
    toml::from_str(text).with_context(|| format!("{} is corrupt", file.display()))
}

fn make(path: &Path, owner: Owner<'_>, logs: &NewLogs) -> anyhow::Result<Identity> {
    if let Some(found) = first_shard_folder(path)? {
        bail!(
            "{} holds {found} but no {IDENTITY}: it belongs to a broker whose identity is lost. \
             Restore the file from a backup, or choose another --data-dir",
            path.display()
        );
    }
    // Otherwise a power loss could take the whole directory with its name.
    sync_names_above(path)?;
    let format_max = if logs.is_finalized { Format::NEWEST } else { Format::UNFINALIZED_MAX };
    replace_file(&path.join(FORMAT_MAX), &format!("{}\n", format_max.0))?;
    let log_ids = logs.ids.iter().map(|id| format!("{id:016x}")).collect();
    let identity = Identity {
        format: Format::FIRST.0,
        oldest_release: None,
        cluster: owner.cluster.to_owned(),
        broker: owner.broker.to_owned(),
        broker_id: owner.broker_id,
        shards: logs.ids.len() as u16,
        log_ids,
    };
    store(path, &identity)?;
    Ok(identity)
}

fn store(path: &Path, identity: &Identity) -> anyhow::Result<()> {
    let text = toml::to_string(identity).context("cannot write the broker's identity as TOML")?;
    replace_file(&path.join(IDENTITY), &text)
}

/// Changes the one digit of the format in place, which needs no free space and cannot be torn.
fn overwrite_format(path: &Path, format: Format) -> anyhow::Result<()> {
    const KEY: &str = "format = ";
    const _: () = assert!(Format::NEWEST.0 <= 9);
    let file = path.join(IDENTITY);
    anyhow::ensure!(fs::read_to_string(&file)?.starts_with(KEY), "it was edited");
    let out = OpenOptions::new().write(true).open(&file)?;
    out.write_all_at(format.0.to_string().as_bytes(), KEY.len() as u64)?;
    out.sync_all()?;
    sync_directory(path)
}

fn first_shard_folder(path: &Path) -> anyhow::Result<Option<String>> {
    let entries = fs::read_dir(path).with_context(|| format!("cannot list {}", path.display()))?;
    for entry in entries {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with("shard-") {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn check(
    identity: &Identity,
    owner: Owner<'_>,
    wanted: Option<u16>,
    path: &Path,
) -> anyhow::Result<()> {
    let (is, asked) = (
        (identity.cluster.as_str(), identity.broker.as_str(), identity.broker_id),
        (owner.cluster, owner.broker, owner.broker_id),
    );
    if is != asked {
        bail!(
            "the data directory {} belongs to broker {:?} (id {}) of cluster {:?}, not to {:?} (id {}) \
             of {:?}: use those names, or choose another --data-dir",
            path.display(),
            is.1,
            is.2,
            is.0,
            asked.1,
            asked.2,
            asked.0,
        );
    }
    match wanted {
        Some(wanted) if wanted != identity.shards => bail!(
            "the data directory {} has {} shards, which cannot be changed, but {wanted} were \
             requested: leave `shards` unset (the number of cores may change at every start)",
            path.display(),
            identity.shards
        ),
        _ => Ok(()),
    }
}

fn log_ids(identity: &Identity, file: &Path) -> anyhow::Result<Vec<u64>> {
    let ids: Result<Vec<u64>, _> =
        identity.log_ids.iter().map(|id| u64::from_str_radix(id, 16)).collect();
    let ids = ids.with_context(|| format!("{}: a log id is not a number", file.display()))?;
    if ids.len() != usize::from(identity.shards) || identity.shards == 0 {
        bail!("{}: {} shards with {} log ids", file.display(), identity.shards, ids.len());
    }
    Ok(ids)
}

/// Identities for the logs of a new broker.
pub(crate) fn new_logs(shards: u16) -> NewLogs {
    NewLogs { ids: (0..shards).map(|_| random_id()).collect(), is_finalized: true }
}

/// 64 random bits.
pub(crate) fn random_id() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0.rotate_left(17) ^ uuid::Uuid::new_v4().as_u64_pair().1
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Owner<'static> = Owner { cluster: "c", broker: "b", broker_id: 0 };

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
    fn the_format_only_rises_also_if_no_new_file_can_be_made() {
        for is_full in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let first = DataDir::open(dir.path(), OWNER, 1, None).unwrap();
            if is_full {
                fs::create_dir(dir.path().join("ringmq.toml.new")).unwrap();
            }
            first.raise_format(Format::OF_0_3).unwrap();
            first.raise_format(Format::FIRST).unwrap();
            drop(first);
            assert_eq!(DataDir::open(dir.path(), OWNER, 1, None).unwrap().format(), Format::OF_0_3);
        }
    }

    #[test]
    fn a_second_broker_is_refused_while_the_first_lives() {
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
        let other = Owner { broker: "other", ..OWNER };
        let error = DataDir::open(dir.path(), other, 2, None).unwrap_err().to_string();
        assert!(error.contains("belongs to broker \"b\""), "{error}");
        let error = DataDir::open(dir.path(), OWNER, 2, Some(4)).unwrap_err().to_string();
        assert!(error.contains("has 2 shards"), "{error}");
        fs::write(dir.path().join(IDENTITY), "format = 10\nnew = 1\n").unwrap();
        let error = DataDir::open(dir.path(), OWNER, 2, None).unwrap_err().to_string();
        assert!(error.contains("format 10"), "{error}");
        fs::remove_file(dir.path().join(IDENTITY)).unwrap();
        let error = DataDir::open(dir.path(), OWNER, 2, None).unwrap_err().to_string();
        assert!(error.contains("identity is lost"), "{error}");
    }
}
