//! Reads a restore point: into a new data directory, or only to verify it.
//!
//! Invariant: the directory gets its `ringmq.toml` last, because a broker refuses one without it.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use indicatif::ProgressBar;
use ringmq_args::GlobalOptions;
use ringmq_args::values::format_utc;
use ringmq_broker::file_names::{IDENTITY, file_name, shard_name};
use ringmq_core::offline::{VerifyLevel, WalkEvent, handed_over_moves_in};
use ringmq_terminal::failure::CommandError;

use super::super::copy::{sync, write_error, write_file_durably};
use super::super::directory::{LogDirectory, OPTIONAL_FILES};
use super::super::scan::{self, ShardScan};
use super::super::shard_copy::{SparseFileWriter, zero_and_preallocate_tail};
use super::manifest::{
    BackupManifest, BackupReadError, RestorePointName, ShardManifest, download, object_round,
    unknown_format_error,
};
use super::store::BackupStore;

pub(super) fn restore_directory(
    store: &BackupStore,
    name: &RestorePointName,
    to: &Path,
    broker_id: Option<u32>,
    quiet: bool,
) -> Result<(), BackupReadError> {
    let (_, manifest) = name.read_with_manifest(store)?;
    let mut identity =
        manifest.files.get(IDENTITY).ok_or_else(|| unknown_format_error(store))?.clone();
    if let Some(id) = broker_id {
        let mut table: toml::Table = identity.parse().map_err(|_| unknown_format_error(store))?;
        table.insert("broker_id".to_owned(), toml::Value::Integer(id.into()));
        identity = table.to_string();
    }
    let bar = scan::progress_bar(manifest.bytes(), quiet);
    for (number, shard) in (0..=u16::MAX).zip(&manifest.shards) {
        write_shard(store, shard, &to.join(shard_name(number)), &bar)?;
    }
    for name in OPTIONAL_FILES {
        if let Some(text) = manifest.files.get(name) {
            write_file_durably(name, text.as_bytes(), to)?;
        }
    }
    Ok(write_file_durably(IDENTITY, identity.as_bytes(), to)?)
}

fn write_shard(
    store: &BackupStore,
    shard: &ShardManifest,
    to: &Path,
    bar: &ProgressBar,
) -> Result<(), BackupReadError> {
    let failed = |error: std::io::Error| write_error(to, &error);
    std::fs::create_dir(to).map_err(failed)?;
    for (&base, segment) in &shard.segments {
        let path = to.join(file_name(base));
        let mut file = SparseFileWriter::create(&path).map_err(failed)?;
        let chunks = shard.chunks.range(base..base + segment.bytes);
        let contents = download(store, chunks.clone().map(|(_, chunk)| &chunk.object));
        for ((&position, _), content) in chunks.zip(contents) {
            let mut content = content?;
            let bytes = content.len() as u64;
            let index = |at: u64| at.saturating_sub(position).min(bytes) as usize;
            for &(from, length) in &segment.holes {
                content[index(from)..index(from + length)].fill(0);
            }
            file.write(position - base, &content).map_err(failed)?;
            bar.inc(bytes);
        }
        file.finish(segment.bytes).map_err(failed)?;
        if (base..base + segment.bytes).contains(&shard.end_position()) {
            zero_and_preallocate_tail(&path, shard.end_position() - base, segment.bytes)
                .map_err(failed)?;
        }
    }
    Ok(sync(to).map_err(failed)?)
}

/// Verifies a restored directory, and warns which brokers must not be restored to an earlier time:
/// a target would open a moved queue without its messages.
pub(super) fn check_restored(
    restored: &LogDirectory,
    global: &GlobalOptions,
) -> Result<Vec<ShardScan>, CommandError> {
    let mut switches = BTreeMap::<String, BTreeMap<u64, i64>>::new();
    let shards =
        scan::scan_all_shards_with(restored, VerifyLevel::Everything, global, &mut |event| {
            let WalkEvent::Record { record, .. } = event else { return };
            for (id, target) in handed_over_moves_in(record) {
                switches
                    .entry(target)
                    .or_default()
                    .entry(id)
                    .or_insert(record.header.store_ms.get());
            }
        })?;
    for (target, times) in switches {
        let time = format_utc(times.into_values().max().unwrap_or_default());
        eprintln!(
            "warning: a queue moved to {target} at {time}, and loses messages if {target} is \
             restored from an earlier point; if it has no later one, restore this broker with an \
             earlier --at"
        );
    }
    Ok(shards)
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
