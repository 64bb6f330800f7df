//! Compares the logs of two replicas, unit by unit. Holes may differ, and the rest of a segment after its last
//! unit.

use super::World;
use super::judge::Judge;
use crate::disk::Disk;
use crate::{Verdict, violation};
use ringmq_core::Replica;
use ringmq_core::replicate::page::{Page, Task};
use ringmq_core::seam::BLOCK_BYTES;
use ringmq_schema::record::{self, Kind, Prefix, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::FromBytes;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The whole unit at a position, if there is one.
pub(super) fn unit_at(disk: &Disk, position: u64) -> Option<&[u8]> {
    let header = UnitHeader::read(disk.bytes(position, BLOCK)?)?;
    let bytes = u64::from(header.unit_bytes.get());
    let block = disk.bytes(position, bytes).filter(|_| header.position.get() == position)?;
    let mut at = UNIT_HEADER_BYTES;
    while at < block.len() {
        let (next, found) = record::read_one(block, at).ok()?;
        let is_whole = |found: RecordRef<'_>| {
            let belongs = found.header.position.get() == position + at as u64;
            belongs && found.check_header().and(found.check_payload()).is_ok()
        };
        // Padding runs to the end of the unit.
        if !found.map_or(next == block.len(), is_whole) {
            return None;
        }
        at = next;
    }
    Some(block)
}

/// Up to where a unit has content, and whether it is the last of its segment. Padding says nothing after its
/// prefix, and a torn write may leave other bytes there.
fn content(unit: &[u8]) -> (usize, bool) {
    let mut at = UNIT_HEADER_BYTES;
    while at < unit.len() {
        let Ok((next, found)) = record::read_one(unit, at) else { break };
        if found.is_none() {
            let prefix = Prefix::read_from_prefix(&unit[at..]).ok();
            let is_seal = prefix.is_some_and(|(prefix, _)| prefix.kind == Kind::Seal as u8);
            return ((at + size_of::<Prefix>()).min(unit.len()), is_seal);
        }
        at = next;
    }
    (unit.len(), false)
}

/// Where two logs first differ below `end`.
struct Difference {
    at: u64,
    /// End of the last unit that both have.
    common: u64,
}

/// Finds a difference, or how far the first log goes. A slave never gets what its master has
/// punched, even if that hole is gone with the power.
fn differ(one: &Disk, other: &Disk, end: u64, judge: &Judge) -> Result<u64, Difference> {
    let first = |disk: &Disk| disk.segments().first().map_or(u64::MAX, |segment| segment.base);
    let from = first(one).max(first(other));
    let mut reached = from;
    for segment in one.segments().into_iter().filter(|s| s.base >= from && s.base < end) {
        let (mut at, mut is_behind_hole) = (segment.base, false);
        while at < (segment.base + segment.bytes).min(end) {
            let Some(unit) = unit_at(one, at) else {
                if judge.is_punched(at) {
                    (at, is_behind_hole) = (at + BLOCK, true);
                    continue;
                }
                if is_behind_hole {
                    // The last unit of this segment was punched.
                    break;
                }
                return Ok(reached);
            };
            is_behind_hole = false;
            let (content, is_last) = content(unit);
            let mut is_compared = false;
            for block in (at..at + unit.len() as u64).step_by(BLOCK_BYTES) {
                let from = (block - at) as usize;
                let to = content.clamp(from, from + BLOCK_BYTES);
                let is_same =
                    other.bytes(block, BLOCK).is_some_and(|its| its.starts_with(&unit[from..to]));
                if judge.is_punched(block) {
                    continue;
                }
                if !is_same {
                    return Err(Difference { at, common: reached });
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

/// Up to where a log is whole.
pub(super) fn whole_to(disk: &Disk, judge: &Judge) -> u64 {
    let mut end = 0;
    for segment in disk.segments() {
        let (mut at, mut is_behind_hole) = (segment.base, false);
        end = segment.base + segment.bytes;
        while at < end {
            match unit_at(disk, at) {
                Some(unit) if content(unit).1 => break,
                Some(unit) => (at, is_behind_hole) = (at + unit.len() as u64, false),
                None if judge.is_punched(at) => (at, is_behind_hole) = (at + BLOCK, true),
                // The last unit of this segment was punched.
                None if is_behind_hole => break,
                None => return at,
            }
        }
    }
    end
}

/// Whether a new segment holds a unit that belongs where it is. A restart would take it for a part of the log.
pub(super) fn has_old_units(disk: &Disk, base: u64) -> bool {
    let segment = disk.segments().into_iter().find(|segment| segment.base == base);
    let end = segment.map_or(base, |segment| base + segment.bytes);
    (base..end).step_by(BLOCK_BYTES).any(|at| unit_at(disk, at).is_some())
}

impl World {
    /// Members have everything that consumers may see.
    pub(super) fn check_members(&mut self, master: usize) -> Verdict {
        let core = self.brokers[master].core.as_ref();
        let watermark = core.map_or(0, |core| core.figures().watermark);
        for member in self.members(master) {
            let whole = whole_to(&self.brokers[member].disk, &self.judge);
            if whole < watermark {
                return violation(format!(
                    "member {member} has its log up to {whole}, and the watermark of master {master} is {watermark}"
                ));
            }
        }
        Ok(())
    }

    /// Members have the log of their master, byte for byte.
    pub(super) fn check_logs(&mut self) -> Verdict {
        let master = self.master;
        // Before it serves, it may have more than the others.
        if !self.brokers[master].leads() || !self.brokers[master].served {
            return Ok(());
        }
        self.check_members(master)?;
        let members = self.members(master);
        self.once_members.extend(&members);
        for member in members {
            let (leads, follows) = (&self.brokers[master], &self.brokers[member]);
            let (Some(Replica::Leads(shard)), Some(Replica::Follows(copy))) =
                (&leads.core, &follows.core)
            else {
                continue;
            };
            let end = shard.figures().watermark.min(copy.figures().flushed);
            if let Err(Difference { at, .. }) = differ(&leads.disk, &follows.disk, end, &self.judge)
            {
                return violation(format!(
                    "the log of member {member} differs from its master's at {at}"
                ));
            }
        }
        Ok(())
    }

    /// A slave started: it has what it says. Of what it had, it still has what its master has too.
    pub(super) fn check_start(&mut self, slave: usize, before: &Disk) -> Verdict {
        let one = &self.brokers[slave];
        let flushed = one.core.as_ref().map_or(0, |core| core.figures().flushed);
        if one.disk.ring_file().is_some() {
            return violation(format!(
                "slave {slave} keeps a ring, whose units outlive a truncation"
            ));
        }
        let whole = whole_to(&one.disk, &self.judge);
        if flushed > whole && !one.disk.segments().is_empty() {
            return violation(format!("slave {slave} says that it has {flushed}, and has {whole}"));
        }
        let master = self.master;
        // Another master may have led when it began to cut.
        if !self.brokers[master].leads() || !self.follows_leader(slave) {
            return Ok(());
        }
        let (Ok(common) | Err(Difference { common, .. })) =
            differ(before, &self.brokers[master].disk, u64::MAX, &self.judge);
        // What the master has deleted cannot be compared.
        if self.brokers[master].disk.segments().first().is_some_and(|first| common <= first.base) {
            return Ok(());
        }
        let figures = self.brokers[slave].core.as_ref().map(|core| core.figures());
        // A torn tail is cut off once there is a master, with the whole units behind it.
        let figures = figures.filter(|figures| unit_at(before, figures.flushed).is_some());
        match figures.filter(|figures| figures.cut_bytes > 0 && figures.flushed < common) {
            None => Ok(()),
            Some(figures) => violation(format!(
                "slave {slave} cut its log to {}, and its master has the same up to {common}",
                figures.flushed
            )),
        }
    }

    /// A slave died while it started. If it has lost a part of its log, its page had said that it would cut it.
    pub(super) fn check_half_cut(&self, slave: usize, before: &Disk) -> Verdict {
        let disk = &self.brokers[slave].disk;
        let pages = before.page().chunks(BLOCK_BYTES).filter_map(Page::read);
        let newest = pages.max_by_key(|(_, counter)| *counter);
        if newest.as_ref().is_some_and(|(page, _)| page.task != Task::None) {
            return Ok(());
        }
        // Behind a hole that the page does not cover, units are a torn tail.
        let mut end = newest.map_or(0, |(page, _)| page.durable.0);
        while let Some(unit) = unit_at(before, end) {
            end += unit.len() as u64;
        }
        let end = if self.judge.is_punched(end) { end } else { u64::MAX };
        match differ(before, disk, end, &self.judge) {
            Ok(_) => Ok(()),
            Err(Difference { at, .. }) => violation(format!(
                "slave {slave} died while it cut its log, has lost what was at {at}, and its page did not say so"
            )),
        }
    }
}
