//! Creates restore points.
//!
//! Invariants:
//! - a point is stored after its objects;
//! - after an error, the cached state of the store is read again;
//! - the data directory is only read. Its lock is not even probed, which could fail a broker's start.

use std::collections::HashMap;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use indicatif::ProgressBar;
use ringmq_broker::file_names::{IDENTITY, shard_name};
use ringmq_broker::read_caught_up_ms;
use tokio::runtime::Runtime;

use super::manifest::{
    BACKUP_FORMAT, BackupManifest, DATA_PREFIX, RestorePoint, RestorePointName,
    RestorePointSummary, none_if_missing_or_corrupt, object_round, sha256,
};
use super::metrics::BackupMetrics;
use super::mounts;
use super::prune::BackupPruner;
use super::retry::RetryLimits;
use super::shard;
use super::store::BackupStore;
use super::uploads::BackupRoundUploader;
use super::url::{StoreAccess, StoreUrl};
use crate::copy::check_not_inside_source;
use crate::directory::{self, DirectoryIdentity, OPTIONAL_FILES, ShardDirectory};
use crate::error::OfflineError;
use crate::report::{Reporter, epoch_ms};

/// The store is listed this many times within `retention`, to find objects that are old or lost.
const AUDITS_PER_RETENTION: u32 = 24;
const AUDIT_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Between audits, a longer corrupt range in the last segment is treated as the end of the log.
const LOOKAHEAD_BYTES: u64 = 2 << 20;
/// If reading all shards takes longer, it is repeated, so that they end at about the same time.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(2);
const SWEEPS_MAX: u32 = 3;
/// A time that is further in the future comes from a wrong clock.
pub(super) const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// How often a backup is made, and how long it is kept.
#[derive(Debug, Clone, Copy)]
pub struct BackupOptions {
    /// The interval of a continuous backup; `None`: there is one round.
    pub every: Option<Duration>,
    /// Older restore points are deleted; `None`: none is.
    pub keep: Option<Duration>,
    /// Continues a backup that was made on another host, or of another or a longer log.
    pub take_over: bool,
}

/// Backs up one data directory to one store.
pub struct BackupWriter<'a> {
    dir: &'a Path,
    store: Arc<BackupStore>,
    metrics: Arc<BackupMetrics>,
    pruner: BackupPruner,
    /// `--take-over`. Applies only to the first point, so that two writers cannot alternate.
    may_take_over_backup: bool,
    newest_point: Option<NewestRestorePoint>,
    _lock: UnixListener,
}

/// The newest restore point, on which the next round builds.
struct NewestRestorePoint {
    name: Option<RestorePointName>,
    /// The newest point's own object, or that of an earlier point if it is corrupt.
    newest_intact_point: Option<RestorePoint>,
    manifest: BackupManifest,
    /// The objects that exist, and that the next round may use.
    reusable_objects: Vec<String>,
    store_listed_at: Instant,
}

impl BackupWriter<'_> {
    /// Opens the store for backups of `dir`. `uploaded_bytes` counts what the store acknowledges.
    pub fn open<'a>(
        dir: &'a Path,
        url: &StoreUrl,
        access: StoreAccess,
        options: BackupOptions,
        uploaded_bytes: ProgressBar,
        reporter: Reporter,
    ) -> Result<BackupWriter<'a>, OfflineError> {
        let limits = match options.every {
            Some(every) => RetryLimits::for_rounds(access.retry_for, every),
            None => RetryLimits::for_command(access.retry_for),
        };
        let store = Arc::new(BackupStore::open(url, access, limits, reporter)?);
        if let Some(directory) = &store.directory {
            check_not_inside_source(dir, directory)?;
        }
        let metrics =
            Arc::new(BackupMetrics::new(options.every.unwrap_or_default(), uploaded_bytes));
        Ok(BackupWriter {
            _lock: lock_against_second_writer(dir, &store)?,
            pruner: BackupPruner::new(&store, &metrics, options.keep, options.every.is_some()),
            dir,
            store,
            metrics,
            may_take_over_backup: options.take_over,
            newest_point: None,
        })
    }

    /// Its metrics.
    pub fn metrics(&self) -> Arc<BackupMetrics> {
        Arc::clone(&self.metrics)
    }

    /// The runtime of its requests, which also runs other tasks.
    pub fn runtime(&self) -> &Runtime {
        &self.store.runtime
    }

    /// Runs one backup round, which creates a restore point.
    pub fn run_round(&mut self) -> Result<RestorePointSummary, OfflineError> {
        let identity = self.read_identity()?;
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut point =
            RestorePoint { format: BACKUP_FORMAT, host, identity, begun_ms: 0, pages: vec![] };
        let interval = (self.pruner.retention / AUDITS_PER_RETENTION).min(AUDIT_INTERVAL_MAX);
        let cached = self.newest_point.take().filter(|it| it.store_listed_at.elapsed() < interval);
        let lookahead_bytes = if cached.is_some() { LOOKAHEAD_BYTES } else { u64::MAX };
        let NewestRestorePoint {
            name: last,
            newest_intact_point: head,
            mut manifest,
            reusable_objects: mut usable,
            store_listed_at: audited,
        } = cached.map_or_else(|| self.list_store_and_prune(&point), Ok)?;
        self.check_same_host_and_log(head.as_ref(), &point)?;

        let bad_objects = self.pruner.bad_objects();
        usable.retain(|name| !bad_objects.contains(name));

        let round = last.as_ref().map_or(0, |it| it.round) + 1;
        let mut uploads =
            BackupRoundUploader::new(&self.store, round, usable, &self.metrics.uploaded_bytes);
        let data_time_ms;
        (point.begun_ms, data_time_ms) =
            self.back_up_shards(&point.identity, &mut manifest, lookahead_bytes, &mut uploads)?;
        let time_ms = epoch_ms(SystemTime::now());
        for page in manifest.split_json_into_pages() {
            point.pages.push(uploads.start_upload_unless_stored(page)?);
        }
        uploads.finish()?;

        self.check_point_is_still_newest(last.as_ref())?;
        let content = serde_json::to_vec(&point).expect("it has no map");
        let name = RestorePointName::new(round, time_ms, data_time_ms, &content);
        let bytes = content.len() as u64;
        self.store.wait(self.store.put(&name.name, content)?)?;
        self.metrics.uploaded_bytes.inc(bytes);
        self.metrics.newest_restore_point_ms.store(point.begun_ms, Relaxed);
        self.metrics.data_time_ms.store(data_time_ms.unwrap_or(0), Relaxed);
        self.may_take_over_backup = false;
        let usable = manifest.objects_with_pages(&point);
        let newest = NewestRestorePoint {
            name: Some(name.clone()),
            newest_intact_point: Some(point),
            manifest,
            reusable_objects: usable,
            store_listed_at: audited,
        };
        Ok(self.newest_point.insert(newest).manifest.summary(name))
    }

    /// Checks that the point which this round builds on still exists, and is the newest.
    fn check_point_is_still_newest(
        &self,
        last: Option<&RestorePointName>,
    ) -> Result<(), OfflineError> {
        let just_before = last.and_then(|it| it.name.rsplit_once('-')).map(|(start, _)| start);
        let newest = RestorePointName::list(&self.store, just_before)?.pop();
        if newest.as_ref().map(|it| &it.name) == last.map(|it| &it.name) {
            return Ok(());
        }
        let message =
            format!("{} has lost its newest restore point, or got another", self.store.url);
        Err(OfflineError::new(message, "check that nothing else deletes or writes there"))
    }

    fn read_identity(&self) -> Result<DirectoryIdentity, OfflineError> {
        directory::read_identity(self.dir)?.ok_or_else(|| {
            let message = format!("{} has no {IDENTITY}", self.dir.display());
            OfflineError::not_found(message, "name the whole data directory of a broker")
        })
    }

    /// Uploads the changes of all shards and updates the manifest. Returns up to when it has all of
    /// the directory, and up to when all of the replica set.
    fn back_up_shards(
        &self,
        identity: &DirectoryIdentity,
        manifest: &mut BackupManifest,
        mut lookahead_bytes: u64,
        uploads: &mut BackupRoundUploader<'_>,
    ) -> Result<(u64, Option<u64>), OfflineError> {
        manifest.shards.resize_with(identity.shards.into(), Default::default);
        let mut started_at = SystemTime::now();
        let mut caught_up_ms = Vec::new();
        for _ in 0..SWEEPS_MAX {
            started_at = SystemTime::now();
            caught_up_ms = read_caught_up_ms(self.dir);
            // The home shard has the newest topics and groups, and comes last.
            for (number, shard) in (0..identity.shards).zip(&mut manifest.shards).rev() {
                let path = self.dir.join(shard_name(number));
                let open = || ShardDirectory::open(&path, number.into(), Some(identity));
                let before = shard.last_unit().map(|unit| (unit.epoch, unit.next));
                shard::update_shard_backup(shard, &open, lookahead_bytes, uploads)?;
                // After a failover or a power loss, the log continues in a later epoch.
                if shard.last_unit().map(|unit| (unit.epoch, unit.next)) < before
                    && !self.may_take_over_backup
                {
                    let message = format!("{} is behind its backup", path.display());
                    let advice = "wait until the replica has caught up; after a restore, choose another \
                                  prefix or add --take-over";
                    return Err(OfflineError::new(message, advice));
                }
            }
            lookahead_bytes = LOOKAHEAD_BYTES;
            if started_at.elapsed().is_ok_and(|time| time < SWEEP_TIME_MAX) {
                break;
            }
        }
        // After the logs, because the format rises before the first record that needs it.
        manifest.files.clear();
        for name in OPTIONAL_FILES.into_iter().chain([IDENTITY]) {
            let path = self.dir.join(name);
            match fs::read_to_string(&path) {
                Ok(text) => _ = manifest.files.insert(name.to_owned(), text),
                Err(error) if error.kind() == io::ErrorKind::NotFound && name != IDENTITY => {}
                Err(error) => return Err(directory::read_error(&path, &error)),
            }
        }
        if self.read_identity()?.log_ids != identity.log_ids {
            let message = format!("{} was replaced while it was read", self.dir.display());
            return Err(OfflineError::new(message, "repeat the command"));
        }
        let begun_ms = epoch_ms(started_at);
        Ok((begun_ms, data_time_ms(manifest, &caught_up_ms, begun_ms)))
    }

    fn check_same_host_and_log(
        &self,
        head: Option<&RestorePoint>,
        own: &RestorePoint,
    ) -> Result<(), OfflineError> {
        let Some(RestorePoint { host, identity, .. }) = head else { return Ok(()) };
        let is_own = *host == own.host
            && identity.broker_id == own.identity.broker_id
            && identity.log_ids == own.identity.log_ids;
        if is_own || self.may_take_over_backup {
            return Ok(());
        }
        let message = format!(
            "{} has the backup of another host or log: {} (id {}) on {host}",
            self.store.url, identity.broker, identity.broker_id
        );
        let advice = "choose another prefix, or add --take-over; its restore points then expire after --keep";
        Err(OfflineError::usage(message, advice))
    }

    /// Reads the state of the store, and starts to delete what has expired.
    fn list_store_and_prune(
        &mut self,
        own: &RestorePoint,
    ) -> Result<NewestRestorePoint, OfflineError> {
        let points = RestorePointName::list(&self.store, None)?;
        let had_point = self.metrics.newest_restore_point_ms.load(Relaxed) != 0;
        // A directory that is itself a mount point still exists while it is unmounted.
        if self.store.directory.is_some() && had_point && points.is_empty() {
            return Err(OfflineError::new(
                format!("{} has lost its restore points", self.store.url),
                "mount its file system, or restart the backup to upload everything again",
            ));
        }
        if let Some(directory) = &self.store.directory {
            self.check_mounted(directory, points.is_empty())?;
        }
        let mut heads =
            points.iter().rev().map(|name| none_if_missing_or_corrupt(name.read(&self.store)));
        let head = heads.find_map(Result::transpose).transpose()?;
        self.check_same_host_and_log(head.as_ref(), own)?;
        self.metrics
            .newest_restore_point_ms
            .store(head.as_ref().map_or(0, |it| it.begun_ms), Relaxed);
        let name = points.last().cloned();
        let data_time_ms = name.as_ref().and_then(|it| it.data_time_ms);
        self.metrics.data_time_ms.store(data_time_ms.unwrap_or(0), Relaxed);
        let newest = name
            .as_ref()
            .map(|name| none_if_missing_or_corrupt(name.read_with_manifest(&self.store)));
        let (mut usable, manifest) = match newest.transpose()?.flatten() {
            Some((point, manifest)) => (manifest.objects_with_pages(&point), manifest),
            None => Default::default(),
        };
        let stored = self.store.list_object_sizes(DATA_PREFIX, None)?;
        let sizes: HashMap<_, _> = manifest.chunks().map(|it| (&it.object, it.bytes)).collect();
        usable.retain(|name| {
            stored.get(name).is_some_and(|bytes| sizes.get(name).is_none_or(|size| size == bytes))
        });
        // An interrupted round continues with what it has uploaded.
        let round = name.as_ref().map_or(0, |it| it.round) + 1;
        usable.extend(stored.keys().filter(|name| object_round(name) == Some(round)).cloned());
        self.store.remove_partial_uploads(DATA_PREFIX, |name| object_round(name).is_some());
        self.pruner.start(points, stored.into_keys().collect());
        Ok(NewestRestorePoint {
            name,
            newest_intact_point: head,
            manifest,
            reusable_objects: usable,
            store_listed_at: Instant::now(),
        })
    }

    /// Refuses to begin a backup below a mount point that is not mounted, and warns of a directory
    /// that may be one.
    fn check_mounted(&self, directory: &Path, is_new: bool) -> Result<(), OfflineError> {
        if let Some(mount_point) = mounts::unmounted_ancestor(directory) {
            let message = format!(
                "{} is not mounted, so {} is on the disk below it",
                mount_point.display(),
                self.store.url
            );
            if is_new && !self.may_take_over_backup {
                let advice = "mount it, or add --take-over to back up to that disk";
                return Err(OfflineError::new(message, advice));
            }
            self.store.reporter.warn(&message);
        } else if is_new
            && let Some(local) = [self.dir, Path::new("/")]
                .into_iter()
                .find(|local| mounts::is_same_file_system(directory, local))
        {
            self.store.reporter.warn(&format!(
                "the new backup {} is on the file system of {}, and would be lost with \
                 it; is its own mounted?",
                self.store.url,
                local.display()
            ));
        }
        Ok(())
    }
}

/// Excludes a second writer on this host. The lock is an abstract socket, which needs no writable
/// directory.
fn lock_against_second_writer(
    dir: &Path,
    store: &BackupStore,
) -> Result<UnixListener, OfflineError> {
    let dir: std::path::PathBuf = std::path::absolute(dir)?.components().collect();
    let job = format!("{} to {}", dir.display(), store.url);
    let name = SocketAddr::from_abstract_name(format!("ringmq-{}", sha256(job.as_bytes())))?;
    UnixListener::bind_addr(&name).map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            OfflineError::new(format!("another process backs up {job}"), "stop it first")
        }
        _ => error.into(),
    })
}

/// Up to when a manifest has all that the replica set had acknowledged. `caught_up_ms` and
/// `begun_ms` are from before its logs were read.
fn data_time_ms(manifest: &BackupManifest, caught_up_ms: &[u64], begun_ms: u64) -> Option<u64> {
    let plausible_ms = 1..=epoch_ms(SystemTime::now()) + CLOCK_SKEW_MS_MAX;
    manifest.shards.iter().enumerate().try_fold(begun_ms, |earliest_ms, (number, shard)| {
        // A log is complete up to its last record, which is all that a lagging slave knows.
        let times = caught_up_ms.get(number).copied().into_iter().chain(shard.last_store_ms());
        Some(times.filter(|ms| plausible_ms.contains(ms)).max()?.min(earliest_ms))
    })
}
