//! Reads a restore point: into a new data directory, or only to verify it.

use std::collections::HashSet;
use std::path::Path;

use ringmq_broker::file_names::IDENTITY;
use ringmq_core::offline::VerifyLevel;

use super::incomplete::IncompleteRestore;
use super::manifest::{
    BackupManifest, BackupReadError, RestorePointName, RestorePointSummary, download, object_round,
    unknown_format_error,
};
use super::moves::RestoredMoves;
use super::reader::BackupReader;
use super::store::BackupStore;
use super::url::StoreUrl;
use crate::directory::{LogDirectory, parse_identity};
use crate::error::OfflineError;
use crate::report::format_utc;
use crate::scan::{self, ShardScan};

/// What a restore changes and checks.
#[derive(Debug, Default)]
pub struct RestoreOptions {
    /// The restored directory is for this replica, instead of the one that was backed up.
    pub broker_id: Option<u32>,
    /// The backups of other brokers that are restored to the same time. Their points must fit this
    /// one. `None`: no broker will run on the directory, so its moves are not checked.
    pub other_backups: Option<Vec<StoreUrl>>,
}

impl BackupReader {
    /// Restores the point to a directory. Returns it, and what its verification has found.
    pub fn restore(
        &self,
        to: &Path,
        options: &RestoreOptions,
    ) -> Result<(LogDirectory, Vec<ShardScan>), BackupReadError> {
        let BackupReader { store, point: name, .. } = self;
        let (_, mut manifest) = name.read_with_manifest(store)?;
        let mut text =
            manifest.files.remove(IDENTITY).ok_or_else(|| unknown_format_error(store))?;
        if let Some(id) = options.broker_id {
            let mut table: toml::Table = text.parse().map_err(|_| unknown_format_error(store))?;
            table.insert("broker_id".to_owned(), toml::Value::Integer(id.into()));
            text = table.to_string();
        }
        let identity = parse_identity(&text, &Path::new(&store.url).join(IDENTITY))?;
        if usize::from(identity.shards) != manifest.shards.len() {
            return Err(unknown_format_error(store).into());
        }
        let other_backups = options.other_backups.as_deref();
        let mut moves = RestoredMoves::new(self, other_backups.unwrap_or_default())?;
        let restore = IncompleteRestore::open(to, &manifest)?;
        let downloaded = restore.download(store, identity)?;
        let level = VerifyLevel::Everything;
        let shards =
            scan::scan_all_shards_with(&downloaded, level, store.reporter, &mut |event| {
                moves.add_from(event);
            })?;
        if other_backups.is_some() {
            moves.check_targets(store.reporter)?;
        }
        restore.complete(&text)?;
        Ok((LogDirectory::find(to, store.reporter)?, shards))
    }

    /// Downloads and verifies all objects of the point.
    pub fn verify(&self) -> Result<RestorePointSummary, OfflineError> {
        let manifest = verify_point(&self.store, &self.point, &mut HashSet::new());
        Ok(manifest.map_err(|error| self.explain(error))?.summary(self.point.clone()))
    }

    /// Builds a failure that names the bad object, and the newest earlier point that is intact.
    pub fn explain(&self, error: BackupReadError) -> OfflineError {
        let BackupReader { store, earlier, .. } = self;
        let (mut bad, state) = match error {
            // The search can be long, and `--quiet` would not show its result.
            BackupReadError::MissingOrCorruptObject { name, state } if !store.reporter.is_quiet => {
                (name, state)
            }
            error => return error.into_failure(store),
        };
        let message = format!("{}/{bad} is {state}", store.url);
        store.reporter.inform(&format!("an object is {state}; verifying earlier restore points"));
        let mut intact = HashSet::new();
        for point in earlier.iter().rev() {
            // Every point since an object's round uses it.
            if object_round(&bad).is_some_and(|round| point.round >= round) {
                continue;
            }
            match verify_point(store, point, &mut intact) {
                Ok(_) => {
                    let time = format_utc(point.time_ms as i64);
                    let advice =
                        format!("restore the newest earlier point that is whole: --at {time}");
                    return OfflineError::new(message, advice);
                }
                Err(BackupReadError::MissingOrCorruptObject { name, .. }) => bad = name,
                Err(BackupReadError::Other(failure)) => {
                    return OfflineError::new(
                        format!("{message}; then {}", failure.message),
                        failure.advice,
                    );
                }
            }
        }
        OfflineError::new(
            message,
            "no earlier point is whole: use a later one, or another replica's backup",
        )
    }
}

/// Downloads the objects of a point, except those that are known to be `intact`.
fn verify_point(
    store: &BackupStore,
    name: &RestorePointName,
    intact: &mut HashSet<String>,
) -> Result<BackupManifest, BackupReadError> {
    let (_, manifest) = name.read_with_manifest(store)?;
    let unread: Vec<_> = manifest.chunks().filter(|it| !intact.contains(&it.object)).collect();
    let bar = store.reporter.progress(unread.iter().map(|chunk| chunk.bytes).sum());
    for (chunk, content) in unread.iter().zip(download(store, unread.iter().map(|it| &it.object))) {
        bar.inc(content?.len() as u64);
        intact.insert(chunk.object.clone());
    }
    Ok(manifest)
}
