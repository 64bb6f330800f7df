//! Repairs what recovery found corrupt, before a master builds its tables.
//!
//! The replicas that are queried need not follow this master yet, so their logs may have diverged
//! from it. The epochs on the replica page tell which units belong here.

use crate::config::ShardConfig;
use crate::hole::PunchedLogHoles;
use crate::interface::{
    CorruptRange, CorruptionEvent, DiskError, LogFiles, StartupRepairNeed, StartupRepairReplicas,
};
use crate::log::Segment;
use crate::log::epochs::EpochHistory;
use crate::log::recovery::RecoveredLog;
use crate::position::LogPosition;
use crate::scrub::corruption::TrackedCorruption;
use crate::scrub::repair::{CorruptRangeRepair, NOT_INTACT, RepairAction};
use crate::scrub::scan::{SegmentScrub, ShardLogId};

/// Repairs the corrupt ranges that any replica has intact. Returns how many bytes were written.
pub(crate) fn repair_log(
    config: &ShardConfig,
    recovered: &RecoveredLog,
    holes: &PunchedLogHoles,
    epochs: &EpochHistory,
    files: &mut dyn LogFiles,
    others: &mut dyn StartupRepairReplicas,
) -> Result<u64, DiskError> {
    let log = ShardLogId { id: config.log_id, shard: u32::from(config.shard) };
    let is_corrupt =
        |from, to| recovered.corrupt_ranges.iter().any(|range| range.from < to && from < range.to);
    let mut remaining = Vec::new();
    for segment in recovered.segments.iter().filter(|s| is_corrupt(s.base, s.end())) {
        remaining.extend(locate_corruption(log, *segment, recovered.end, holes, files));
    }
    // The scrubber handles the rest of these segments.
    remaining.retain(|corruption| is_corrupt(corruption.range.from, corruption.range.to));
    let mut bytes = 0;
    loop {
        let addresses = others.addresses();
        let mut failures = Vec::new();
        for corruption in std::mem::take(&mut remaining) {
            let mut repair = CorruptRangeRepair::new(
                log,
                waive_next_unit_check(corruption, epochs),
                addresses.clone(),
            );
            let result = match addresses.is_empty() {
                true => Err("no other replica is known".to_owned()),
                false => run_repair(&mut repair, epochs, files, others, &mut bytes)?,
            };
            let CorruptRange { from, to, .. } = repair.corruption.range;
            match result {
                Ok(()) => {
                    let from = repair.original_start;
                    let replica = repair.current_replica_address().to_owned();
                    others.report(CorruptionEvent::Repaired {
                        from,
                        to,
                        replica,
                        needs_replay: false,
                    });
                }
                Err(reason) => {
                    failures.push(CorruptionEvent::NotRepaired { from, to, reason });
                    remaining.push(repair.corruption);
                }
            }
        }
        if remaining.is_empty() || !others.wait_for_retry(StartupRepairNeed::CorruptRange)? {
            failures.into_iter().for_each(|finding| others.report(finding));
            return Ok(bytes);
        }
    }
}

/// The corrupt ranges of a segment, with the units around them. The log ends at `end`.
fn locate_corruption(
    log: ShardLogId,
    segment: Segment,
    end: u64,
    holes: &PunchedLogHoles,
    files: &mut dyn LogFiles,
) -> Vec<TrackedCorruption> {
    let hole_at = |position| {
        let (from, bytes) = holes.get(segment.base)?.range_at(position)?;
        Some(from + bytes)
    };
    let mut scan = SegmentScrub::new(log, segment, end);
    let mut block = Vec::new();
    while let Some((position, bytes)) = scan.next_read(&hole_at) {
        block.resize(bytes as usize, 0);
        match files.read(position, &mut block) {
            Ok(()) => scan.verify(&block, &hole_at),
            Err(_) => {
                if !scan.shorten_read() {
                    scan.skip_unreadable_block();
                }
            }
        }
    }
    // A master knows all holes.
    scan.found.iter_mut().for_each(|corruption| corruption.is_confirmed = true);
    scan.found
}

/// Where the epochs are known, a replica need not have the unit after the range: its log may end or
/// diverge there.
fn waive_next_unit_check(
    mut corruption: TrackedCorruption,
    epochs: &EpochHistory,
) -> TrackedCorruption {
    if epochs.at(LogPosition(corruption.range.from)).is_some() {
        corruption.next_intact_unit = None;
    }
    corruption
}

/// Runs a repair against one replica after the other. The inner error says why none could help.
fn run_repair(
    repair: &mut CorruptRangeRepair,
    epochs: &EpochHistory,
    files: &mut dyn LogFiles,
    others: &mut dyn StartupRepairReplicas,
    repaired_bytes: &mut u64,
) -> Result<Result<(), String>, DiskError> {
    let mut next = repair.begin();
    loop {
        let from = repair.corruption.range.from;
        next = match next {
            RepairAction::Fetch { position, bytes } => {
                let result = others.read(repair.current_replica_address(), position, bytes);
                repair.handle_response(result.as_deref().map_err(String::clone))
            }
            RepairAction::Write { bytes } => {
                let (units, to, epoch) = match repair.complete_write(Ok(())) {
                    Ok(taken) => taken,
                    Err(reason) => return Ok(Err(reason)),
                };
                // Logs that have the same epoch at a position are the same up to there.
                let own = epochs.at(LogPosition(from + bytes as u64 - 1));
                if own.is_some_and(|own| own.key() != epoch) {
                    repair.try_next_replica("has a different log there")
                } else {
                    files.write_repair(from, units)?;
                    *repaired_bytes += bytes as u64;
                    repair.advance(to, epoch)
                }
            }
            RepairAction::ReadLocal { position, bytes } => {
                let mut own = vec![0; bytes as usize];
                files.read(position, &mut own)?;
                repair.merge_local(Some(&own))
            }
            RepairAction::Hole { .. } => repair.try_next_replica(NOT_INTACT),
            RepairAction::Finished(result) => return Ok(result),
        };
    }
}
