//! The end of a master's log, which other replicas may have more of.
//!
//! A corrupt last write looks like a torn one, and a restored log like one that ends there. The slaves would cut
//! off what they have beyond it, although it may be acknowledged.

use crate::config::ShardConfig;
use crate::log::epochs::{Epoch, Epochs};
use crate::log::error::OpenError;
use crate::log::is_of;
use crate::log::recovery::Recovered;
use crate::position::LogPosition;
use crate::scrub::merge::merge;
use crate::scrub::repair::PART_BYTES;
use crate::scrub::scan::{Log, Look, look};
use crate::seam::{Awaited, BLOCK_BYTES, DiskError, Finding, LogFiles, OtherReplicas};
use ringmq_schema::record::UnitHeader;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Takes back the units of the last epoch that lie behind the recovered end. If it `waits`, offline slaves are
/// waited for until one has helped. Returns how many bytes were written.
pub(crate) fn repair_tail(
    config: &ShardConfig,
    (recovered, epochs): (&Recovered, &Epochs),
    waits: bool,
    files: &mut dyn LogFiles,
    others: &mut dyn OtherReplicas,
) -> Result<u64, DiskError> {
    // A replica may have any other epoch from another master.
    let Some(epoch) = last_epoch(recovered, epochs) else { return Ok(0) };
    let log = Log { id: config.log_id, shard: u32::from(config.shard) };
    loop {
        let mut tail = Tail { log, epoch, replicas: others.addresses(), helper: String::new() };
        let (from, mut end, mut bytes) = (recovered.end, recovered.end, 0);
        while let Some(segment) = recovered.segments.iter().find(|s| s.base <= end && end < s.end())
            && let Some((unit, is_last)) = tail.unit((end, segment.end()), files, others)
        {
            files.mend(end, &unit)?;
            bytes += unit.len() as u64;
            end = if is_last { segment.end() } else { end + unit.len() as u64 };
        }
        if bytes > 0 {
            others.report(Finding::Repaired {
                from,
                to: end,
                replica: tail.helper,
                was_replayed: false,
            });
        }
        if bytes > 0 || !waits || !others.wait(Awaited::LastWrite)? {
            return Ok(bytes);
        }
    }
}

/// Fails if an online replica continues this log, with units that [`repair_tail`] cannot take.
pub(crate) fn check_newest(
    config: &ShardConfig,
    (recovered, epochs): (&Recovered, &Epochs),
    others: &mut dyn OtherReplicas,
) -> Result<(), OpenError> {
    let (end, shard) = (recovered.end, u32::from(config.shard));
    let has_segment = recovered.segments.back().is_some_and(|last| end < last.end());
    let taken = last_epoch(recovered, epochs).filter(|_| has_segment && recovered.is_end_guessed);
    let begun = epochs.last().map_or(0, |last| last.number).max(recovered.epoch.saturating_sub(1));
    let is_newer = |header: &UnitHeader| {
        // The units of an older epoch were cut off here.
        is_of(header, config.log_id, shard, end)
            && header.epoch.get() >= begun
            && taken.is_none_or(|epoch| !is_in(header, epoch))
    };
    let replicas = others.addresses();
    // A controller compares the logs, and waits for this replica meanwhile.
    if others.has_controller() {
        return Ok(());
    }
    for replica in replicas {
        let block = others.read(&replica, end, BLOCK_BYTES as u32).unwrap_or_default();
        if UnitHeader::read(&block).is_some_and(is_newer) {
            return Err(OpenError::Behind { replica, end });
        }
    }
    Ok(())
}

fn last_epoch(recovered: &Recovered, epochs: &Epochs) -> Option<Epoch> {
    epochs.at(LogPosition::MAX).filter(|last| last.start.0 <= recovered.end)
}

fn is_in(header: &UnitHeader, epoch: Epoch) -> bool {
    (header.epoch.get(), header.epoch_id.get()) == (epoch.number, epoch.id)
}

/// One round of requests.
struct Tail {
    log: Log,
    epoch: Epoch,
    /// Those that are online, and whose logs have not ended.
    replicas: Vec<String>,
    /// The last one that had something.
    helper: String,
}

impl Tail {
    /// The whole unit at `position`, put together from all its copies, and whether it is the last of its
    /// segment. That ends at `end`.
    fn unit(
        &mut self,
        (position, end): (u64, u64),
        files: &mut dyn LogFiles,
        others: &mut dyn OtherReplicas,
    ) -> Option<(Vec<u8>, bool)> {
        let (log, epoch) = (self.log, self.epoch);
        let mut own = |bytes: u64| {
            let mut unit = vec![0; bytes as usize];
            if files.read(position, &mut unit).is_err() {
                unit.fill(0);
            }
            unit
        };
        let mut blocks = vec![own(BLOCK)];
        self.replicas.retain(|replica| {
            read(others, replica, position, BLOCK).map(|block| blocks.push(block)).is_some()
        });
        let headers = blocks.iter().filter_map(|block| UnitHeader::read(block));
        let mut headers =
            headers.filter(|it| is_of(it, log.id, log.shard, position) && is_in(it, epoch));
        let length = u64::from(headers.next()?.unit_bytes.get());
        if length == 0 || !length.is_multiple_of(BLOCK) || length > end - position {
            return None;
        }
        let whole = |unit: &[u8]| match look(log, position, end, epoch.number, unit) {
            Look::Unit(header, is_last) if is_in(&header, epoch) => Some(is_last),
            _ => None,
        };
        let mut unit = own(length);
        for replica in &self.replicas {
            if whole(&unit).is_some() {
                break;
            }
            let Some(copy) = read(others, replica, position, length) else { continue };
            self.helper.clone_from(replica);
            if whole(&copy).is_some() {
                unit = copy;
            } else {
                let before = (epoch.number, epoch.id);
                merge((log, position), before, (&mut unit, &copy), |header, _| {
                    is_in(header, epoch)
                });
            }
        }
        let is_last = whole(&unit)?;
        Some((unit, is_last))
    }
}

/// A range of a replica's log, in as many requests as it takes.
fn read(
    others: &mut dyn OtherReplicas,
    replica: &str,
    position: u64,
    bytes: u64,
) -> Option<Vec<u8>> {
    let mut range = Vec::new();
    for at in (0..bytes).step_by(PART_BYTES as usize) {
        range.extend(others.read(replica, position + at, PART_BYTES.min(bytes - at) as u32).ok()?);
    }
    Some(range)
}
