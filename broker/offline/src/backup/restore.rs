//! Reads a restore point: into a new data directory, or only to verify it.

use std::collections::HashSet;
use std::path::Path;

use ringmq_args::values::format_utc;
use ringmq_args::{GlobalOptions, LogBackupRestoreArgs};
use ringmq_broker::file_names::IDENTITY;
use ringmq_core::offline::VerifyLevel;
use ringmq_terminal::failure::CommandError;

use super::super::directory::{LogDirectory, parse_identity};
use super::super::scan::{self, ShardScan};
use super::incomplete::IncompleteRestore;
use super::manifest::{
    BackupManifest, BackupReadError, RestorePointName, download, object_round, unknown_format_error,
};
use super::moves::RestoredMoves;
use super::store::BackupStore;

/// Restores a point to `args.to`. Returns the directory, and what its verification has found.
pub(super) fn restore_directory(
    store: &BackupStore,
    name: &RestorePointName,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<(LogDirectory, Vec<ShardScan>), BackupReadError> {
    let (_, mut manifest) = name.read_with_manifest(store)?;
    let mut text = manifest.files.remove(IDENTITY).ok_or_else(|| unknown_format_error(store))?;
    if let Some(id) = args.broker_id {
        let mut table: toml::Table = text.parse().map_err(|_| unknown_format_error(store))?;
        table.insert("broker_id".to_owned(), toml::Value::Integer(id.into()));
        text = table.to_string();
    }
    let identity = parse_identity(&text, &Path::new(&store.url).join(IDENTITY))?;
    if usize::from(identity.shards) != manifest.shards.len() {
        return Err(unknown_format_error(store).into());
    }
    let mut moves = RestoredMoves::new(args)?;
    let restore = IncompleteRestore::open(&args.to, &manifest)?;
    let downloaded = restore.download(store, identity, global.quiet)?;
    let shards =
        scan::scan_all_shards_with(&downloaded, VerifyLevel::Everything, global, &mut |event| {
            moves.add_from(event);
        })?;
    moves.check_targets()?;
    restore.complete(&text)?;
    Ok((LogDirectory::find(&args.to)?, shards))
}

/// Downloads the objects of a point, except those that are known to be `intact`.
pub(super) fn verify(
    store: &BackupStore,
    name: &RestorePointName,
    intact: &mut HashSet<String>,
    quiet: bool,
) -> Result<BackupManifest, BackupReadError> {
    let (_, manifest) = name.read_with_manifest(store)?;
    let unread: Vec<_> = manifest.chunks().filter(|it| !intact.contains(&it.object)).collect();
    let bar = scan::progress_bar(unread.iter().map(|chunk| chunk.bytes).sum(), quiet);
    for (chunk, content) in unread.iter().zip(download(store, unread.iter().map(|it| &it.object))) {
        bar.inc(content?.len() as u64);
        intact.insert(chunk.object.clone());
    }
    Ok(manifest)
}

/// Builds a failure that names the bad object and the newest intact one of the `earlier` points.
pub(super) fn explain_read_error(
    store: &BackupStore,
    error: BackupReadError,
    earlier: &[RestorePointName],
    quiet: bool,
) -> CommandError {
    let (mut bad, state) = match error {
        BackupReadError::MissingOrCorruptObject { name, state } => (name, state),
        BackupReadError::Other(failure) => return failure,
    };
    let message = format!("{}/{bad} is {state}", store.url);
    // The search can be long, and `--quiet` would not show its result.
    if quiet {
        return CommandError::new(message, "");
    }
    eprintln!("an object is {state}; verifying earlier restore points");
    let mut intact = HashSet::new();
    for point in earlier.iter().rev() {
        // Every point since an object's round uses it.
        if object_round(&bad).is_some_and(|round| point.round >= round) {
            continue;
        }
        match verify(store, point, &mut intact, quiet) {
            Ok(_) => {
                let time = format_utc(point.time_ms as i64);
                let advice = format!("restore the newest earlier point that is whole: --at {time}");
                return CommandError::new(message, advice);
            }
            Err(BackupReadError::MissingOrCorruptObject { name, .. }) => bad = name,
            Err(BackupReadError::Other(failure)) => {
                return CommandError::new(
                    format!("{message}; then {}", failure.message),
                    failure.advice,
                );
            }
        }
    }
    CommandError::new(
        message,
        "no earlier point is whole: use a later one, or another replica's backup",
    )
}
