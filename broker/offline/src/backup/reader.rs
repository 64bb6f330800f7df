//! Chooses a restore point of a backup, and describes it.

use std::time::SystemTime;

use serde::Serialize;

use super::manifest::{RestorePointName, none_if_missing_or_corrupt};
use super::retry::RetryLimits;
use super::store::BackupStore;
use super::url::{StoreAccess, StoreUrl};
use crate::directory::DirectoryIdentity;
use crate::error::OfflineError;
use crate::report::{Reporter, epoch_ms, format_utc};

/// A backup, with one of its restore points.
pub struct BackupReader {
    pub(super) store: BackupStore,
    access: StoreAccess,
    at: Option<SystemTime>,
    /// The chosen point.
    pub point: RestorePointName,
    /// The points before it, oldest first.
    pub earlier: Vec<RestorePointName>,
}

/// Who wrote a restore point, and how far its logs go.
#[derive(Debug, Serialize)]
pub struct RestorePointOrigin {
    /// The broker's `ringmq.toml`.
    pub identity: DirectoryIdentity,
    /// The host that made the backup.
    pub host: String,
    /// The highest epoch of its logs. Epoch and position show which replica is ahead.
    pub epoch: u32,
    /// The sum of the ends of its logs.
    pub position: u64,
    /// Bytes of its logs.
    pub log_bytes: u64,
    /// See [`RestorePointName::data_time_ms`].
    pub data_time_ms: Option<u64>,
}

impl BackupReader {
    /// Chooses the newest point, to look at it.
    pub fn newest(
        url: &StoreUrl,
        access: StoreAccess,
        reporter: Reporter,
    ) -> Result<BackupReader, OfflineError> {
        let limits = RetryLimits::for_command(access.retry_for);
        BackupReader::choose(BackupStore::open(url, access, limits, reporter)?, access, None)
    }

    /// Chooses the newest point that is not after `at`, to restore it.
    pub fn for_restore(
        url: &StoreUrl,
        access: StoreAccess,
        at: Option<SystemTime>,
        reporter: Reporter,
    ) -> Result<BackupReader, OfflineError> {
        let limits = RetryLimits::for_restore(access.retry_for);
        BackupReader::choose(BackupStore::open(url, access, limits, reporter)?, access, at)
    }

    fn choose(
        store: BackupStore,
        access: StoreAccess,
        at: Option<SystemTime>,
    ) -> Result<BackupReader, OfflineError> {
        let mut points = RestorePointName::list(&store, None)?;
        let Some(oldest) = points.first().map(|it| format_utc(it.time_ms as i64)) else {
            let message = format!("{} has no restore point", store.url);
            return Err(OfflineError::not_found(message, "name the same URL as the backup did"));
        };
        if let Some(at_ms) = at.map(epoch_ms) {
            // After a wrong clock, the order of the times is not that of the rounds.
            let candidates = || points.iter().enumerate().filter(|(_, it)| it.time_ms <= at_ms);
            let (index, point) =
                candidates().max_by_key(|(_, it)| it.time_ms).ok_or_else(|| {
                    let message = format!("the oldest restore point of {} is {oldest}", store.url);
                    OfflineError::not_found(message, "choose a later time for --at")
                })?;
            if let Some((_, later)) = candidates().next_back().filter(|(later, _)| *later > index) {
                store.reporter.warn(&format!(
                    "a clock was wrong: the restore point {} was made after {}, which --at \
                 chooses",
                    format_utc(later.time_ms as i64),
                    format_utc(point.time_ms as i64)
                ));
            }
            points.truncate(index + 1);
        }
        let point = points.pop().expect("the chosen point is left");
        Ok(BackupReader { store, access, at, point, earlier: points })
    }

    /// The point that the same time chooses in another backup.
    pub(super) fn in_other_backup(&self, url: &StoreUrl) -> Result<BackupReader, OfflineError> {
        BackupReader::for_restore(url, self.access, self.at, self.store.reporter)
    }

    /// The backup's URL, for messages.
    pub fn url(&self) -> &str {
        &self.store.url
    }

    /// Describes the point. `None`: its manifest is missing or corrupt.
    pub fn origin(&self) -> Result<Option<RestorePointOrigin>, OfflineError> {
        let read = none_if_missing_or_corrupt(self.point.read_with_manifest(&self.store))?;
        let Some((head, manifest)) = read else { return Ok(None) };
        let units = || manifest.shards.iter().filter_map(|shard| shard.last_unit());
        Ok(Some(RestorePointOrigin {
            identity: head.identity,
            host: head.host,
            epoch: units().map(|unit| unit.epoch).max().unwrap_or(0),
            position: units().map(|unit| unit.next).fold(0, u64::saturating_add),
            log_bytes: manifest.bytes(),
            data_time_ms: self.point.data_time_ms,
        }))
    }
}
