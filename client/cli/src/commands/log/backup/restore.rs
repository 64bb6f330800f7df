//! Reads a restore point: into a new data directory, or only to verify it.
//!
//! Invariant: the directory gets its `ringmq.toml` last, because a broker refuses one without it.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use indicatif::ProgressBar;
use ringmq_args::Global;
use ringmq_args::values::utc;
use ringmq_broker::file_names::{IDENTITY, file_name, shard_name};
use ringmq_core::offline::{Check, Event, switched_moves_in};
use ringmq_terminal::failure::Failure;

use super::super::copy::{cannot_write, sync, write_file};
use super::super::directory::{Directory, OPTIONAL_FILES};
use super::super::scan::{self, Scanned};
use super::super::shard_copy::{Target, cut};
use super::manifest::{
    Manifest, PointName, ReadError, ShardManifest, download, round_of, unknown_format,
};
use super::store::Store;

pub(super) fn write(
    store: &Store,
    name: &PointName,
    to: &Path,
    broker_id: Option<u32>,
    quiet: bool,
) -> Result<(), ReadError> {
    let (_, manifest) = name.read_with_manifest(store)?;
    let mut identity = manifest.files.get(IDENTITY).ok_or_else(|| unknown_format(store))?.clone();
    if let Some(id) = broker_id {
        let mut table: toml::Table = identity.parse().map_err(|_| unknown_format(store))?;
        table.insert("broker_id".to_owned(), toml::Value::Integer(id.into()));
        identity = table.to_string();
    }
    let bar = scan::bar(manifest.bytes(), quiet);
    for (number, shard) in (0..=u16::MAX).zip(&manifest.shards) {
        write_shard(store, shard, &to.join(shard_name(number)), &bar)?;
    }
    for name in OPTIONAL_FILES {
        if let Some(text) = manifest.files.get(name) {
            write_file(name, text.as_bytes(), to)?;
        }
    }
    Ok(write_file(IDENTITY, identity.as_bytes(), to)?)
}

fn write_shard(
    store: &Store,
    shard: &ShardManifest,
    to: &Path,
    bar: &ProgressBar,
) -> Result<(), ReadError> {
    let failed = |error: std::io::Error| cannot_write(to, &error);
    std::fs::create_dir(to).map_err(failed)?;
    for (&base, segment) in &shard.segments {
        let path = to.join(file_name(base));
        let mut file = Target::create(&path).map_err(failed)?;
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
        if (base..base + segment.bytes).contains(&shard.end()) {
            cut(&path, shard.end() - base, segment.bytes).map_err(failed)?;
        }
    }
    Ok(sync(to).map_err(failed)?)
}

/// Reads a restored directory, and says which brokers must not be restored to an earlier time: a
/// target would open a moved queue without its messages.
pub(super) fn check(restored: &Directory, global: &Global) -> Result<Vec<Scanned>, Failure> {
    let mut switches = BTreeMap::<String, BTreeMap<u64, i64>>::new();
    let shards = scan::directory_with(restored, Check::Everything, global, &mut |event| {
        let Event::Record { record, .. } = event else { return };
        for (id, target) in switched_moves_in(record) {
            switches.entry(target).or_default().entry(id).or_insert(record.header.store_ms.get());
        }
    })?;
    for (target, times) in switches {
        let time = utc(times.into_values().max().unwrap_or_default());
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
    store: &Store,
    name: &PointName,
    intact: &mut HashSet<String>,
    quiet: bool,
) -> Result<Manifest, ReadError> {
    let (_, manifest) = name.read_with_manifest(store)?;
    let unread: Vec<_> = manifest.chunks().filter(|it| !intact.contains(&it.object)).collect();
    let bar = scan::bar(unread.iter().map(|chunk| chunk.bytes).sum(), quiet);
    for (chunk, content) in unread.iter().zip(download(store, unread.iter().map(|it| &it.object))) {
        bar.inc(content?.len() as u64);
        intact.insert(chunk.object.clone());
    }
    Ok(manifest)
}

/// Names a bad object, and the newest of the `earlier` points that is whole.
pub(super) fn explain(
    store: &Store,
    error: ReadError,
    earlier: &[PointName],
    quiet: bool,
) -> Failure {
    let (mut bad, state) = match error {
        ReadError::BadObject { name, state } => (name, state),
        ReadError::Other(failure) => return failure,
    };
    let message = format!("{}/{bad} is {state}", store.url);
    // The search can be long, and `--quiet` would not show its result.
    if quiet {
        return Failure::new(message, "");
    }
    eprintln!("an object is {state}; verifying earlier restore points");
    let mut intact = HashSet::new();
    for point in earlier.iter().rev() {
        // Every point since an object's round uses it.
        if round_of(&bad).is_some_and(|round| point.round >= round) {
            continue;
        }
        match verify(store, point, &mut intact, quiet) {
            Ok(_) => {
                let time = utc(point.time_ms as i64);
                let advice = format!("restore the newest earlier point that is whole: --at {time}");
                return Failure::new(message, advice);
            }
            Err(ReadError::BadObject { name, .. }) => bad = name,
            Err(ReadError::Other(failure)) => {
                return Failure::new(
                    format!("{message}; then {}", failure.message),
                    failure.advice,
                );
            }
        }
    }
    Failure::new(message, "no earlier point is whole: use a later one, or another replica's backup")
}
