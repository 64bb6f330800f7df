//! Restores the end of a master's log from replicas that have more of it.
//!
//! A corrupt last write looks like a torn one, and a restored log like one that ends there. The
//! slaves would truncate what they have beyond it, although it may be acknowledged.

use crate::config::ShardConfig;
use crate::interface::{
    BLOCK_BYTES, CorruptionEvent, DiskError, LogFiles, StartupRepairNeed, StartupRepairReplicas,
};
use crate::log::epochs::{Epoch, EpochHistory};
use crate::log::error::OpenError;
use crate::log::header_matches;
use crate::log::recovery::RecoveredLog;
use crate::position::LogPosition;
use crate::scrub::merge::merge_copies;
use crate::scrub::repair::REQUEST_BYTES_MAX;
use crate::scrub::scan::{ShardLogId, UnitInspection, inspect_unit};
use ringmq_schema::record::UnitHeader;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Fetches the units of the last epoch that lie after the recovered end. If it `waits_for_offline_slaves`, it
/// waits for all of them: the one that has helped may have been behind. Returns how many bytes were written.
pub(crate) fn repair_tail(
    config: &ShardConfig,
    recovered: &RecoveredLog,
    epochs: &EpochHistory,
    waits_for_offline_slaves: bool,
    files: &mut dyn LogFiles,
    others: &mut dyn StartupRepairReplicas,
) -> Result<u64, DiskError> {
    // A replica may have any other epoch from another master.
    let Some(epoch) = last_epoch(recovered, epochs) else { return Ok(0) };
    let log = ShardLogId { id: config.log_id, shard: u32::from(config.shard) };
    let mut end = recovered.end;
    let mut bytes = 0;
    loop {
        let mut tail = TailRepair {
            log,
            epoch,
            online_replicas: others.addresses(),
            last_source_replica: String::new(),
        };
        let from = end;
        if waits_for_offline_slaves {
            // This finds an offline slave also if the next segment is lost.
            tail.online_replicas.retain(|it| read_from_replica(others, it, from, BLOCK).is_some());
        }
        while let Some(segment) = recovered.segments.iter().find(|s| s.base <= end && end < s.end())
            && let Some((unit, is_last)) = tail.assemble_unit(end, segment.end(), files, others)
        {
            files.write_repair(end, &unit)?;
            bytes += unit.len() as u64;
            end = if is_last { segment.end() } else { end + unit.len() as u64 };
        }
        if end > from {
            others.report(CorruptionEvent::Repaired {
                from,
                to: end,
                replica: tail.last_source_replica,
                needs_replay: false,
            });
        }
        if !waits_for_offline_slaves || !others.wait_for_retry(StartupRepairNeed::TornLastWrite)? {
            return Ok(bytes);
        }
    }
}

/// Fails if an online replica continues this log, with units that [`repair_tail`] cannot restore.
pub(crate) fn check_not_behind_replicas(
    config: &ShardConfig,
    recovered: &RecoveredLog,
    epochs: &EpochHistory,
    others: &mut dyn StartupRepairReplicas,
) -> Result<(), OpenError> {
    let end = recovered.end;
    let shard = u32::from(config.shard);
    let has_segment = recovered.segments.back().is_some_and(|last| end < last.end());
    let taken = last_epoch(recovered, epochs).filter(|_| has_segment && recovered.is_end_guessed);
    let begun = epochs.last().map_or(0, |last| last.number).max(recovered.epoch.saturating_sub(1));
    let is_newer = |header: &UnitHeader| {
        // The units of an older epoch were truncated here.
        header_matches(header, config.log_id, shard, end)
            && header.epoch.get() >= begun
            && taken.is_none_or(|epoch| !is_in_epoch(header, epoch))
    };
    let replicas = others.addresses();
    // A controller compares the logs, and waits for this replica meanwhile.
    if others.has_controller() {
        return Ok(());
    }
    for replica in replicas {
        let block = others.read(&replica, end, BLOCK_BYTES as u32).unwrap_or_default();
        if UnitHeader::read(&block).is_some_and(is_newer) {
            return Err(OpenError::BehindReplica { replica, end });
        }
    }
    Ok(())
}

fn last_epoch(recovered: &RecoveredLog, epochs: &EpochHistory) -> Option<Epoch> {
    epochs.at(LogPosition::MAX).filter(|last| last.start.0 <= recovered.end)
}

fn is_in_epoch(header: &UnitHeader, epoch: Epoch) -> bool {
    (header.epoch.get(), header.epoch_id.get()) == (epoch.number, epoch.id)
}

/// One round of requests to restore the end of the log.
struct TailRepair {
    log: ShardLogId,
    epoch: Epoch,
    /// Replicas that are online, and whose logs have not ended.
    online_replicas: Vec<String>,
    /// The last replica that supplied data.
    last_source_replica: String,
}

impl TailRepair {
    /// The intact unit at `position`, put together from all its copies, and whether it is the last
    /// of its segment, which ends at `end`.
    fn assemble_unit(
        &mut self,
        position: u64,
        end: u64,
        files: &mut dyn LogFiles,
        others: &mut dyn StartupRepairReplicas,
    ) -> Option<(Vec<u8>, bool)> {
        let log = self.log;
        let epoch = self.epoch;
        let mut own = |bytes: u64| {
            let mut unit = vec![0; bytes as usize];
            if files.read(position, &mut unit).is_err() {
                unit.fill(0);
            }
            unit
        };
        let mut blocks = vec![own(BLOCK)];
        self.online_replicas.retain(|replica| {
            read_from_replica(others, replica, position, BLOCK)
                .map(|block| blocks.push(block))
                .is_some()
        });
        let headers = blocks.iter().filter_map(|block| UnitHeader::read(block));
        let mut headers = headers
            .filter(|it| header_matches(it, log.id, log.shard, position) && is_in_epoch(it, epoch));
        let length = u64::from(headers.next()?.unit_bytes.get());
        if length == 0 || !length.is_multiple_of(BLOCK) || length > end - position {
            return None;
        }
        let check_intact = |unit: &[u8]| match inspect_unit(log, position, end, epoch.number, unit)
        {
            UnitInspection::Intact(header, is_last) if is_in_epoch(&header, epoch) => Some(is_last),
            _ => None,
        };
        let mut unit = own(length);
        for replica in &self.online_replicas {
            if check_intact(&unit).is_some() {
                break;
            }
            let Some(copy) = read_from_replica(others, replica, position, length) else { continue };
            self.last_source_replica.clone_from(replica);
            if check_intact(&copy).is_some() {
                unit = copy;
            } else {
                let before = epoch.key();
                merge_copies(log, position, before, &mut unit, &copy, |header, _| {
                    is_in_epoch(header, epoch)
                });
            }
        }
        let is_last = check_intact(&unit)?;
        Some((unit, is_last))
    }
}

/// A range of a replica's log, in as many requests as it takes.
fn read_from_replica(
    others: &mut dyn StartupRepairReplicas,
    replica: &str,
    position: u64,
    bytes: u64,
) -> Option<Vec<u8>> {
    let mut range = Vec::new();
    for at in (0..bytes).step_by(REQUEST_BYTES_MAX as usize) {
        range.extend(
            others.read(replica, position + at, REQUEST_BYTES_MAX.min(bytes - at) as u32).ok()?,
        );
    }
    Some(range)
}
