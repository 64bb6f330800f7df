//! `log repair`: takes what is damaged in a log from another broker of the set.
//!
//! Invariants:
//! - a range is written only if the other broker has it whole, and if the block after it is the same
//!   on both sides: then both logs are the same around it;
//! - nothing but damaged ranges is written, and no broker may use the directory meanwhile.

use std::fs::OpenOptions;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use ringmq::Admin;
use ringmq_args::Global;
use ringmq_commands::admin;
use ringmq_core::offline::{Check, Event, Log, Verdict, Walk};
use ringmq_core::{BLOCK_BYTES, SegmentFile};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output;

use super::directory::{Directory, ShardFolder, failure};
use super::scan;

/// Longest range in one request.
const PART_BYTES: u64 = 4 << 20;

pub(super) async fn run(path: &Path, from: &str, global: &Global) -> Result<(), Failure> {
    let directory = Directory::open(path, global)?;
    if directory.in_use {
        let message = format!("a broker has {} open", path.display());
        return Err(Failure::new(message, "stop it, repair its log, and start it again"));
    }
    let admin = admin(global).await?;
    let all = scan::directory(&directory, Check::Everything, global)?;
    let (mut repaired, mut left) = (0, Vec::new());
    for (folder, scanned) in directory.shards.iter().zip(&all) {
        let losses = scanned.report.losses.iter();
        let inside = losses.filter(|loss| loss.verdict == Verdict::Interior);
        let ranges = inside.map(|loss| (loss.damage.from, loss.damage.to));
        for (begin, end) in joined(folder, ranges) {
            match range(&admin, from, folder, (begin, end)).await {
                Ok(()) => repaired += end - begin,
                Err(why) => {
                    left.push(format!("shard {}, {begin} to {end}: {}", folder.shard, why.message))
                }
            }
        }
    }
    if !global.quiet {
        eprintln!("repaired {}", output::bytes(repaired));
    }
    if left.is_empty() {
        return Ok(());
    }
    let message = format!("not repaired: {}", left.join("; "));
    Err(Failure::new(message, "name another broker of the replica set, or keep the log as it is"))
}

/// Joins ranges that adjoin in one file: what follows a range must be whole on both sides.
fn joined(folder: &ShardFolder, ranges: impl Iterator<Item = (u64, u64)>) -> Vec<(u64, u64)> {
    let mut joined: Vec<(u64, u64)> = Vec::new();
    for (begin, end) in ranges {
        let begins_file = folder.segments.iter().any(|(file, _)| file.base == begin);
        match joined.last_mut() {
            Some(last) if last.1 == begin && !begins_file => last.1 = end,
            _ => joined.push((begin, end)),
        }
    }
    joined
}

async fn range(
    admin: &Admin,
    from: &str,
    folder: &ShardFolder,
    (begin, end): (u64, u64),
) -> Result<(), Failure> {
    let mine = |&&(file, _): &&(SegmentFile, PathBuf)| {
        file.base <= begin && begin < file.base + file.bytes
    };
    let Some((file, path)) = folder.segments.iter().find(mine) else {
        return Err(Failure::new("no segment contains it", ""));
    };
    let block = BLOCK_BYTES as u64;
    // One block more shows that both logs are the same there.
    let limit = (end + block).min(file.base + file.bytes);
    let (mut bytes, mut at) = (Vec::new(), begin);
    while at < limit {
        let part = PART_BYTES.min(limit - at) as u32;
        bytes.extend(admin.read_log(from, folder.shard as u16, at, part).await?);
        at += u64::from(part);
    }
    let open = OpenOptions::new().read(true).write(true).open(path);
    let open = open.map_err(|error| failure(path, &error))?;
    let length = (end - begin) as usize;
    let mut next = vec![0; bytes.len() - length];
    open.read_exact_at(&mut next, end - file.base).map_err(|error| failure(path, &error))?;
    if next != bytes[length..] {
        return Err(Failure::new(format!("{from} has a different log after it"), ""));
    }
    if !is_whole(folder.log, begin, &bytes[..length]) {
        return Err(Failure::new(format!("{from} has no intact copy either"), ""));
    }
    let written = open.write_all_at(&bytes[..length], begin - file.base);
    written.and_then(|()| open.sync_data()).map_err(|error| failure(path, &error))?;
    // The next start makes the index again.
    let index = path.with_extension("index");
    match std::fs::remove_file(&index) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failure(&index, &error)),
        _ => Ok(()),
    }
}

/// Whether the bytes are units from end to end.
fn is_whole(log: Option<Log>, position: u64, bytes: &[u8]) -> bool {
    let segment = SegmentFile { base: position, bytes: bytes.len() as u64 };
    let mut read = |at: u64, out: &mut [u8]| {
        let at = (at - position) as usize;
        bytes.get(at..at + out.len()).map(|found| out.copy_from_slice(found)).is_some()
    };
    let mut is_whole = true;
    let _ = Walk::new(log, Check::Everything).segment(segment, &mut read, &mut |event| {
        is_whole &= !matches!(event, Event::Damage(_) | Event::Free { .. });
        ControlFlow::Continue(())
    });
    is_whole
}
