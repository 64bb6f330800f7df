//! Compares the logs of two replicas, unit by unit. Holes may differ, and the rest of a segment after its last
//! unit.

use super::ReplicaSimulation;
use super::oracle::ReplicationOracle;
use crate::disk::SimDisk;
use crate::{CheckResult, violation};
use ringmq_core::ShardReplica;
use ringmq_core::interface::BLOCK_BYTES;
use ringmq_core::replicate::page::{PendingTruncation, ReplicaPage};
use ringmq_schema::record::{
    self, RecordKind, RecordPrefix, RecordRef, UNIT_HEADER_BYTES, UnitHeader,
};
use ringmq_schema::zerocopy::FromBytes;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The intact unit at a position, if there is one.
pub(super) fn unit_at(disk: &SimDisk, position: u64) -> Option<&[u8]> {
    let header = UnitHeader::read(disk.bytes(position, BLOCK)?)?;
    let bytes = u64::from(header.unit_bytes.get());
    let block = disk.bytes(position, bytes).filter(|_| header.position.get() == position)?;
    let mut at = UNIT_HEADER_BYTES;
    while at < block.len() {
        let (next, found) = record::read_at(block, at).ok()?;
        let is_intact = |found: RecordRef<'_>| {
            let belongs = found.header.position.get() == position + at as u64;
            belongs && found.check_header().and(found.check_payload()).is_ok()
        };
        // Padding runs to the end of the unit.
        if !found.map_or(next == block.len(), is_intact) {
            return None;
        }
        at = next;
    }
    Some(block)
}

/// The length of a unit's content, and whether it seals its segment. Padding after its prefix is
/// undefined, and a torn write may leave other bytes there.
fn content_len_and_is_sealed(unit: &[u8]) -> (usize, bool) {
    let mut at = UNIT_HEADER_BYTES;
    while at < unit.len() {
        let Ok((next, found)) = record::read_at(unit, at) else { break };
        if found.is_none() {
            let prefix = RecordPrefix::read_from_prefix(&unit[at..]).ok();
            let is_seal = prefix.is_some_and(|(prefix, _)| prefix.kind == RecordKind::Seal as u8);
            return ((at + size_of::<RecordPrefix>()).min(unit.len()), is_seal);
        }
        at = next;
    }
    (unit.len(), false)
}

/// Where two logs first differ below `end`.
struct LogDivergence {
    position: u64,
    /// End of the last unit that both have.
    common_prefix_end: u64,
}

/// Returns the first divergence, or how far the first log reaches. A slave never gets what its
/// master has punched, even if a power loss undid that hole.
fn compare_logs(
    one: &SimDisk,
    other: &SimDisk,
    end: u64,
    oracle: &ReplicationOracle,
) -> Result<u64, LogDivergence> {
    let first = |disk: &SimDisk| disk.segments().first().map_or(u64::MAX, |segment| segment.base);
    let from = first(one).max(first(other));
    let mut reached = from;
    for segment in one.segments().into_iter().filter(|s| s.base >= from && s.base < end) {
        let mut at = segment.base;
        let mut is_after_hole = false;
        while at < (segment.base + segment.bytes).min(end) {
            let Some(unit) = unit_at(one, at) else {
                if oracle.is_hole_or_corrupt(at) {
                    (at, is_after_hole) = (at + BLOCK, true);
                    continue;
                }
                if is_after_hole {
                    // The last unit of this segment was punched.
                    break;
                }
                return Ok(reached);
            };
            is_after_hole = false;
            let (content, is_last) = content_len_and_is_sealed(unit);
            let mut is_compared = false;
            for block in (at..at + unit.len() as u64).step_by(BLOCK_BYTES) {
                let from = (block - at) as usize;
                let to = content.clamp(from, from + BLOCK_BYTES);
                let is_same =
                    other.bytes(block, BLOCK).is_some_and(|its| its.starts_with(&unit[from..to]));
                if oracle.is_hole_or_corrupt(block) {
                    continue;
                }
                if !is_same {
                    return Err(LogDivergence { position: at, common_prefix_end: reached });
                }
                is_compared = true;
            }
            at += unit.len() as u64;
            if is_compared {
                reached = at;
            }
            if is_last {
                break;
            }
        }
    }
    Ok(reached)
}

/// The position up to which a log is intact.
pub(super) fn intact_end(disk: &SimDisk, oracle: &ReplicationOracle) -> u64 {
    let mut end = 0;
    for segment in disk.segments() {
        let mut at = segment.base;
        let mut is_after_hole = false;
        end = segment.base + segment.bytes;
        while at < end {
            match unit_at(disk, at) {
                Some(unit) if content_len_and_is_sealed(unit).1 => break,
                Some(unit) => (at, is_after_hole) = (at + unit.len() as u64, false),
                None if oracle.is_hole_or_corrupt(at) => (at, is_after_hole) = (at + BLOCK, true),
                // The last unit of this segment was punched.
                None if is_after_hole => break,
                None => return at,
            }
        }
    }
    end
}

/// Whether a new segment holds a unit that is valid at its position. A restart would take it for a
/// part of the log.
pub(super) fn has_stale_valid_units(disk: &SimDisk, base: u64) -> bool {
    let segment = disk.segments().into_iter().find(|segment| segment.base == base);
    let end = segment.map_or(base, |segment| base + segment.bytes);
    (base..end).step_by(BLOCK_BYTES).any(|at| unit_at(disk, at).is_some())
}

impl ReplicaSimulation {
    /// Checks that all in-sync slaves have the log up to the watermark.
    pub(super) fn check_in_sync_slaves(&mut self, master: usize) -> CheckResult {
        let core = self.brokers[master].host.core.as_ref();
        let watermark = core.map_or(0, |core| core.metrics().watermark);
        for member in self.in_sync_slaves(master) {
            let intact_to = intact_end(&self.brokers[member].host.disk, &self.oracle);
            if intact_to < watermark {
                return violation(format!(
                    "member {member} has its log up to {intact_to}, and the watermark of master {master} is {watermark}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that in-sync slaves have the log of their master, byte for byte.
    pub(super) fn check_logs(&mut self) -> CheckResult {
        let master = self.master;
        // Before it serves, the master may have more than the others.
        if !self.brokers[master].is_master() || !self.brokers[master].has_served_as_master {
            return Ok(());
        }
        self.check_in_sync_slaves(master)?;
        let members = self.in_sync_slaves(master);
        self.ever_in_sync.extend(&members);
        for member in members {
            let leader = &self.brokers[master];
            let follower = &self.brokers[member];
            let (Some(ShardReplica::Master(shard)), Some(ShardReplica::Slave(replica))) =
                (&leader.host.core, &follower.host.core)
            else {
                continue;
            };
            let end = shard.metrics().watermark.min(replica.metrics().flushed);
            if let Err(LogDivergence { position: at, .. }) =
                compare_logs(&leader.host.disk, &follower.host.disk, end, &self.oracle)
            {
                return violation(format!(
                    "the log of member {member} differs from its master's at {at}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a slave after its start: it has the log that it reports, and has truncated nothing
    /// that its master also has.
    pub(super) fn check_slave_start(&mut self, slave: usize, before: &SimDisk) -> CheckResult {
        let one = &self.brokers[slave];
        let flushed = one.host.core.as_ref().map_or(0, |core| core.metrics().flushed);
        if one.host.disk.ring_file().is_some() {
            return violation(format!(
                "slave {slave} keeps a ring, whose units outlive a truncation"
            ));
        }
        let intact_to = intact_end(&one.host.disk, &self.oracle);
        if flushed > intact_to && !one.host.disk.segments().is_empty() {
            return violation(format!(
                "slave {slave} says that it has {flushed}, and has {intact_to}"
            ));
        }
        let master = self.master;
        // The slave may have begun to truncate under another master.
        if !self.brokers[master].is_master() || !self.follows_current_master(slave) {
            return Ok(());
        }
        let (Ok(common) | Err(LogDivergence { common_prefix_end: common, .. })) =
            compare_logs(before, &self.brokers[master].host.disk, u64::MAX, &self.oracle);
        // What the master has deleted cannot be compared.
        let segments = self.brokers[master].host.disk.segments();
        if segments.first().is_some_and(|first| common <= first.base) {
            return Ok(());
        }
        let stats = self.brokers[slave].host.core.as_ref().map(|core| core.metrics());
        // A torn tail is truncated once there is a master, along with intact units after it.
        let stats = stats.filter(|stats| unit_at(before, stats.flushed).is_some());
        match stats.filter(|stats| stats.truncated_bytes > 0 && stats.flushed < common) {
            None => Ok(()),
            Some(stats) => violation(format!(
                "slave {slave} cut its log to {}, and its master has the same up to {common}",
                stats.flushed
            )),
        }
    }

    /// Checks a slave that crashed during its start: it may have lost log only if its replica page
    /// had recorded a truncation.
    pub(super) fn check_interrupted_truncation(
        &self,
        slave: usize,
        before: &SimDisk,
    ) -> CheckResult {
        let disk = &self.brokers[slave].host.disk;
        let pages = before.replica_page().chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode);
        let newest = pages.max_by_key(|(_, counter)| *counter);
        if newest.as_ref().is_some_and(|(page, _)| page.truncation != PendingTruncation::None) {
            return Ok(());
        }
        // After a hole that the page does not cover, units are a torn tail.
        let mut end = newest.map_or(0, |(page, _)| page.durable.0);
        while let Some(unit) = unit_at(before, end) {
            end += unit.len() as u64;
        }
        let end = if self.oracle.is_hole_or_corrupt(end) { end } else { u64::MAX };
        match compare_logs(before, disk, end, &self.oracle) {
            Ok(_) => Ok(()),
            Err(LogDivergence { position: at, .. }) => violation(format!(
                "slave {slave} died while it cut its log, has lost what was at {at}, and its page did not say so"
            )),
        }
    }
}
