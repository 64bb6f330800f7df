//! Repairs what recovery found corrupt, before a master builds its tables.
//!
//! The replicas that are asked need not follow this master yet, so their logs may have diverged from
//! it. The epochs on the replica page tell which units belong here.

use crate::config::ShardConfig;
use crate::hole::Holes;
use crate::log::Segment;
use crate::log::epochs::Epochs;
use crate::log::recovery::Recovered;
use crate::position::LogPosition;
use crate::scrub::damage::Damage;
use crate::scrub::repair::{NOT_INTACT, Next, Repair};
use crate::scrub::scan::{Log, Scan};
use crate::seam::{Awaited, DamagedRange, DiskError, Finding, LogFiles, OtherReplicas};

/// Repairs the corrupt ranges that any replica has intact. Returns how many bytes were written.
pub(crate) fn repair_log(
    config: &ShardConfig,
    (recovered, holes, epochs): (&Recovered, &Holes, &Epochs),
    files: &mut dyn LogFiles,
    others: &mut dyn OtherReplicas,
) -> Result<u64, DiskError> {
    let log = Log { id: config.log_id, shard: u32::from(config.shard) };
    let is_fenced =
        |from, to| recovered.fenced.iter().any(|range| range.from < to && from < range.to);
    let mut left = Vec::new();
    for segment in recovered.segments.iter().filter(|s| is_fenced(s.base, s.end())) {
        left.extend(locate(log, (*segment, recovered.end), holes, files));
    }
    // The scrubber sees to the rest of these segments.
    left.retain(|damage| is_fenced(damage.range.from, damage.range.to));
    let mut bytes = 0;
    loop {
        let addresses = others.addresses();
        let mut failures = Vec::new();
        for damage in std::mem::take(&mut left) {
            let mut repair = Repair::new(log, trusting(damage, epochs), addresses.clone());
            let result = match addresses.is_empty() {
                true => Err("no other replica is known".to_owned()),
                false => run(&mut repair, epochs, (files, others), &mut bytes)?,
            };
            let DamagedRange { from, to, .. } = repair.damage.range;
            match result {
                Ok(()) => {
                    let (from, replica) = (repair.from, repair.replica().to_owned());
                    others.report(Finding::Repaired { from, to, replica, was_replayed: false });
                }
                Err(why) => {
                    failures.push(Finding::NotRepaired { from, to, why });
                    left.push(repair.damage);
                }
            }
        }
        if left.is_empty() || !others.wait(Awaited::Range)? {
            failures.into_iter().for_each(|finding| others.report(finding));
            return Ok(bytes);
        }
    }
}

/// The corrupt ranges of a segment, with the units around them. The log ends at `end`.
fn locate(
    log: Log,
    (segment, end): (Segment, u64),
    holes: &Holes,
    files: &mut dyn LogFiles,
) -> Vec<Damage> {
    let hole_at = |position| {
        let (from, bytes) = holes.get(segment.base)?.range_at(position)?;
        Some(from + bytes)
    };
    let (mut scan, mut block) = (Scan::new(log, segment, end), Vec::new());
    while let Some((position, bytes)) = scan.next(&hole_at) {
        block.resize(bytes as usize, 0);
        match files.read(position, &mut block) {
            Ok(()) => scan.take(&block, &hole_at),
            Err(_) => scan.failed(),
        }
    }
    // A master knows all holes.
    scan.found.iter_mut().for_each(|damage| damage.is_certain = true);
    scan.found
}

/// Where the epochs are known, a replica need not have the unit after the range: its log may end or
/// diverge there.
fn trusting(mut damage: Damage, epochs: &Epochs) -> Damage {
    if epochs.at(LogPosition(damage.range.from)).is_some() {
        damage.after = None;
    }
    damage
}

/// Asks one replica after the other. The inner error says why none could help.
fn run(
    repair: &mut Repair,
    epochs: &Epochs,
    (files, others): (&mut dyn LogFiles, &mut dyn OtherReplicas),
    repaired_bytes: &mut u64,
) -> Result<Result<(), String>, DiskError> {
    let mut next = repair.begin();
    loop {
        let from = repair.damage.range.from;
        next = match next {
            Next::Ask { position, bytes } => {
                let result = others.read(repair.replica(), position, bytes);
                repair.answered(result.as_deref().map_err(String::clone))
            }
            Next::Mend { bytes } => {
                let (units, to, epoch) = match repair.mended(Ok(())) {
                    Ok(taken) => taken,
                    Err(why) => return Ok(Err(why)),
                };
                // Logs that have the same epoch at a position are the same up to there.
                let own = epochs.at(LogPosition(from + bytes as u64 - 1));
                if own.is_some_and(|own| (own.number, own.id) != epoch) {
                    repair.give_up("has a different log there")
                } else {
                    files.mend(from, units)?;
                    *repaired_bytes += bytes as u64;
                    repair.pass(to, epoch)
                }
            }
            Next::ReadOwn { position, bytes } => {
                let mut own = vec![0; bytes as usize];
                let read = files.read(position, &mut own);
                repair.own_read(read.is_ok().then_some(&own))
            }
            Next::Hole { .. } => repair.give_up(NOT_INTACT),
            Next::End(result) => return Ok(result),
        };
    }
}
