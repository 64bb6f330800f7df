//! Finds damage in the log before a consumer does, and repairs it from another replica.
//!
//! | part | what it does |
//! |---|---|
//! | `scan` | reads one segment, and finds the ranges without whole units |
//! | `damage` | the ranges that are damaged, until they are repaired |
//! | `repair` | takes the units of a range from another replica |
//! | `merge` | takes single records, where that replica has corruption too |
//! | `at_start` | does that before a master builds its tables |
//! | `tail` | takes back the end of the log that a master has lost |
//! | `regain` | tells the tables what is whole again |
//!
//! Sealed segments are read one after the other at a low speed, round and round. A segment in which
//! recovery or a consumer met damage is read at once. Masters and slaves do the same: a master asks its
//! slaves for what is damaged, and a slave its master, while it copies from it.
//!
//! A slave may not know all holes of its master's log yet. So it asks for a range without units, and what
//! the master does not have either is a hole.
//!
//! Invariants:
//! - a shard does one thing at a time: one read, one request to a replica, or one write;
//! - damage stays known until it is repaired, or its segment is deleted;
//! - nothing is written over that is whole.

pub(crate) mod at_start;
mod damage;
mod merge;
mod regain;
mod repair;
mod scan;
pub(crate) mod tail;
#[cfg(test)]
mod tests;

use crate::config::Figures;
use crate::context::Context;
use crate::log::Segment;
use crate::reads::{Owner, ReadId};
use crate::replicate::Replicas;
use crate::scrub::damage::Damages;
use crate::scrub::repair::{Next, Repair};
use crate::scrub::scan::{Log, Scan};
use crate::seam::{Action, Block as _, DamagedRange, DiskError, Finding, Memory, Outbox};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

/// A round takes at least this long, so that a short log is not read all the time.
const ROUND_US: u64 = 10_000_000;
/// Pause before a log without a full segment is looked at again.
const LOOK_US: u64 = 1_000_000;
/// A read waits this long while consumers read from the disk, and this often at most.
const BUSY_US: u64 = 20_000;
const BUSY_MAX: u32 = 50;
/// A segment in which consumers meet damage is read again after this time at the earliest.
const MET_US: u64 = 60_000_000;
/// The same in a replica set, where they wait for it.
const MET_IN_SET_US: u64 = 2_000_000;

/// What is done.
#[derive(Debug, Default)]
enum Step {
    #[default]
    Idle,
    /// A part of the segment is being read; `false`: not at present.
    Scan(Box<Scan>, bool),
    Repair(Box<Repair>),
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    step: Step,
    damages: Damages,
    /// Ranges that the master of this slave does not have either: begin and end.
    holes: BTreeMap<u64, u64>,
    /// Positions in segments that are to be read at once.
    urgent: BTreeSet<u64>,
    /// The last segment that was read at once because of a consumer, and when.
    met: Option<(u64, u64)>,
    /// Whether the segment that is read now is urgent.
    is_urgent: bool,
    /// The next segment of the round begins here or later.
    next: u64,
    round_us: u64,
    due_us: u64,
    waits: u32,
    read: u64,
    scrubbed_bytes: u64,
    repaired_bytes: u64,
}

impl Scrubber {
    /// For a log in which recovery found these ranges damaged.
    pub(crate) fn new(damaged: &[DamagedRange]) -> Scrubber {
        let mut scrubber = Scrubber::default();
        scrubber.damages.begin_with(damaged);
        scrubber.look_at(damaged);
        scrubber
    }

    /// Has the segments with these ranges read at once. They may be whole.
    pub(crate) fn look_at(&mut self, ranges: &[DamagedRange]) {
        self.urgent.extend(ranges.iter().map(|range| range.from));
    }

    /// Takes over where readers met damage.
    fn meet<M: Memory>(&mut self, cx: &mut Context<M>) {
        let now_us = cx.now.mono_us;
        let pause_us = if cx.repairs.has_replicas { MET_IN_SET_US } else { MET_US };
        for position in cx.reads.take_damaged() {
            let Some(Segment { base, .. }) = cx.log.segment_of(position) else { continue };
            let is_known = self.damages.has(position)
                || self.is_urgent
                    && matches!(&self.step, Step::Scan(scan, _) if scan.segment.base == base)
                || self.met.is_some_and(|(met, at_us)| met == base && now_us < at_us + pause_us);
            if !is_known {
                self.met = Some((base, now_us));
                self.urgent.insert(base);
                self.due_us = self.due_us.min(now_us);
            }
        }
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake<M: Memory>(&self, cx: &Context<M>) -> Option<u64> {
        if has_ended(cx) || cx.role.is_slave() && !cx.role.has_master() {
            return None;
        }
        if cx.reads.has_damaged() {
            return Some(0);
        }
        let repair = self.damages.next_due();
        match &self.step {
            Step::Scan(_, true) | Step::Repair(_) => None,
            Step::Scan(_, false) => Some(self.due_us),
            Step::Idle if !self.urgent.is_empty() => Some(self.due_us),
            Step::Idle if cx.config.scrub_rate == 0 => repair,
            Step::Idle => repair.into_iter().chain([self.due_us]).min(),
        }
    }

    /// Whether a segment is looked at, or is to be, in which damage was met or repaired.
    pub(crate) fn is_urgent(&self) -> bool {
        !self.urgent.is_empty() || self.is_urgent && matches!(self.step, Step::Scan(..))
    }

    /// Whether damage is known in a range.
    pub(crate) fn has_damage(&self, range: &DamagedRange) -> bool {
        self.damages.overlap(range)
    }

    /// Whether any damage is certain.
    pub(crate) fn knows_damage(&self) -> bool {
        self.damages.bytes() > 0
    }

    /// Adds what was found and repaired.
    pub(crate) fn add_to(&self, figures: &mut Figures) {
        figures.scrubbed_bytes = self.scrubbed_bytes;
        figures.repaired_bytes += self.repaired_bytes;
        figures.unrepaired_bytes = self.damages.bytes();
    }

    /// Does what is due.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        replicas: &Replicas,
        out: &mut Outbox<M::Block>,
    ) {
        self.meet(cx);
        let now = cx.now;
        if self.next_wake(cx).is_none_or(|due| due > now.mono_us) {
            return;
        }
        let first = cx.log.first();
        self.damages.forget_before(first);
        cx.repairs.forget(0..first);
        self.holes.retain(|_, end| *end > first);
        self.make_way(cx, replicas);
        if let Step::Idle = self.step
            && self.urgent.is_empty()
            && let Some(damage) = self.damages.due(now).cloned()
        {
            let others = others(cx, replicas);
            if others.is_empty() {
                self.damages.wait(now);
            } else {
                let mut repair = Repair::new(log_of(cx), damage, others);
                repair.may_have_holes = cx.role.is_slave();
                repair.epochs = (!cx.role.is_slave()).then(|| replicas.epochs().clone());
                let next = repair.begin();
                self.step = Step::Repair(Box::new(repair));
                return self.repair_on(next, cx, out);
            }
        }
        if let Step::Idle = self.step {
            self.choose(cx);
        }
        self.read_on(cx, out);
    }

    /// Gives up a slow look at a segment for something that is to be done at once. It begins anew.
    fn make_way<M: Memory>(&mut self, cx: &Context<M>, replicas: &Replicas) {
        let Step::Scan(scan, false) = &self.step else { return };
        let has_news = self.damages.has_news(cx.now) && !others(cx, replicas).is_empty();
        if !self.is_urgent && (has_news || !self.urgent.is_empty()) {
            self.next = scan.segment.base;
            self.step = Step::Idle;
        }
    }

    /// The pause before the next read followed from the rate before.
    pub(crate) fn rate_changed(&mut self, now_us: u64) {
        if matches!(self.step, Step::Scan(..)) {
            self.due_us = self.due_us.min(now_us);
        }
    }

    /// Begins with the next segment.
    fn choose<M: Memory>(&mut self, cx: &Context<M>) {
        let now_us = cx.now.mono_us;
        while let Some(position) = self.urgent.pop_first() {
            let Some(segment) = cx.log.segment_of(position) else { continue };
            self.urgent.retain(|other| *other >= segment.end());
            return self.begin(cx, segment, true);
        }
        if cx.config.scrub_rate == 0 || now_us < self.due_us {
            return;
        }
        let next = cx.log.segment_of(self.next.max(cx.log.first()));
        let Some(segment) = next.filter(|segment| is_sealed(cx, segment)) else {
            // The round is over.
            (self.next, self.due_us) = (0, (self.round_us + ROUND_US).max(now_us + LOOK_US));
            return;
        };
        if self.next == 0 {
            self.round_us = now_us;
        }
        self.next = segment.end();
        self.begin(cx, segment, false);
    }

    fn begin<M: Memory>(&mut self, cx: &Context<M>, segment: Segment, is_urgent: bool) {
        self.is_urgent = is_urgent;
        let scan = Scan::new(log_of(cx), segment, cx.log.flushed());
        self.step = Step::Scan(Box::new(scan), false);
    }

    /// Reads the next part of the segment.
    fn read_on<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let now_us = cx.now.mono_us;
        let Step::Scan(scan, is_read) = &mut self.step else { return };
        if !self.is_urgent && cx.config.scrub_rate == 0 {
            // It was switched off meanwhile, and begins with this segment when it is on again.
            (self.next, self.step) = (scan.segment.base, Step::Idle);
            return;
        }
        let is_busy = cx.reads.waiters().next().is_some();
        if !self.is_urgent && self.waits < BUSY_MAX && is_busy {
            (self.waits, self.due_us) = (self.waits + 1, now_us + BUSY_US);
            return;
        }
        self.waits = 0;
        let Some((position, bytes)) = scan.next(&|position| hole_at(cx, &self.holes, position))
        else {
            return self.end_scan(cx, out);
        };
        *is_read = true;
        self.read += 1;
        let read = ReadId { owner: Owner::Scrubbing, number: self.read }.code();
        out.actions.push(Action::Read { read, position, bytes });
        let settings = &cx.config;
        let pause_us = match self.is_urgent {
            true => 0,
            false => {
                u64::from(bytes) * 1_000_000 * u64::from(settings.shards) / settings.scrub_rate
            }
        };
        self.due_us = now_us + pause_us;
    }

    fn end_scan<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let Step::Scan(mut scan, _) = std::mem::take(&mut self.step) else { return };
        let (segment, end) = (scan.segment, scan.end);
        // A master knows all holes.
        scan.found.iter_mut().for_each(|damage| damage.is_certain |= !cx.role.is_slave());
        cx.fill_up_index(segment.base);
        scan.found.iter().for_each(|damage| cx.repairs.found(&damage.range, cx.now));
        if self.is_urgent && cx.repairs.has_replicas {
            // Readers may have met bytes that were read before a repair, or were read wrongly once.
            cx.reads.windows.forget(segment.base, end);
        }
        let news = self.damages.replace(segment.base, end, scan.found);
        out.actions.extend(news.into_iter().map(Action::Report));
    }

    /// A part of the segment was read, or could not be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        replicas: &Replicas,
        (read, result): (u64, Result<Rc<M::Block>, DiskError>),
        out: &mut Outbox<M::Block>,
    ) {
        if read != self.read {
            return;
        }
        if let Step::Repair(repair) = &mut self.step
            && !has_ended(cx)
        {
            let is_kept = cx.log.segment_of(repair.damage.range.from).is_some();
            let own = result.ok().filter(|_| is_kept);
            let next = repair.own_read(own.as_ref().map(|block| block.bytes()));
            return self.repair_on(next, cx, out);
        }
        let Step::Scan(scan, is_read @ true) = &mut self.step else { return };
        *is_read = false;
        if cx.log.segment_of(scan.segment.base).is_none() {
            // It was deleted meanwhile.
            self.step = Step::Idle;
            return;
        }
        match result {
            Ok(block) => {
                self.scrubbed_bytes += block.bytes().len() as u64;
                scan.take(block.bytes(), &|position| hole_at(cx, &self.holes, position));
            }
            Err(_) => scan.failed(),
        }
        self.step(cx, replicas, out);
    }

    /// Another replica sent what it was asked for, or did not.
    pub(crate) fn answered<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        result: Result<&[u8], String>,
        out: &mut Outbox<M::Block>,
    ) {
        if let Step::Repair(repair) = &mut self.step
            && !has_ended(cx)
        {
            let next = repair.answered(result);
            self.repair_on(next, cx, out);
        }
    }

    /// Units were written over a damaged range, or could not be. Returns what was written over.
    pub(crate) fn mended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        result: Result<(), DiskError>,
        out: &mut Outbox<M::Block>,
    ) -> Option<Range<u64>> {
        let Step::Repair(repair) = &mut self.step else { return None };
        if has_ended(cx) {
            return None;
        }
        let (next, whole) = match repair.mended(result) {
            Err(why) => (Next::End(Err(why)), None),
            Ok((units, to, epoch)) => {
                let from = repair.damage.range.from;
                cx.repairs.forget(from..to);
                regain::regain(cx, from, units);
                let end = to.max(from + units.len() as u64);
                if to > from {
                    self.repaired_bytes += units.len() as u64;
                    self.damages.shorten(from, to, epoch);
                }
                repair.has_written = true;
                (repair.pass(to, epoch), Some(from..end))
            }
        };
        self.repair_on(next, cx, out);
        whole
    }

    fn repair_on<M: Memory>(
        &mut self,
        mut next: Next,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let Step::Repair(repair) = &mut self.step else { return };
        loop {
            let from = repair.damage.range.from;
            match next {
                Next::Ask { position, bytes } => {
                    let address = repair.replica().to_owned();
                    out.actions.push(Action::AskReplica { address, position, bytes });
                    return;
                }
                Next::ReadOwn { .. } if cx.log.segment_of(from).is_none() => {
                    next = repair.own_read(None);
                }
                Next::ReadOwn { position, bytes } => {
                    self.read += 1;
                    let read = ReadId { owner: Owner::Scrubbing, number: self.read }.code();
                    out.actions.push(Action::Read { read, position, bytes });
                    return;
                }
                Next::Mend { bytes } => {
                    repair.damage.is_certain = true;
                    self.damages.is_no_hole(from);
                    let block = cx.log.block_of(&repair.held[..bytes]);
                    out.actions.push(Action::Mend { position: from, block });
                    return;
                }
                Next::Hole { to } => {
                    self.holes.insert(from, to);
                    let epoch = repair.damage.epoch;
                    self.damages.shorten(from, to, epoch);
                    next = repair.pass(to, epoch);
                }
                Next::End(result) => return self.end_repair(result, cx, out),
            }
        }
    }

    fn end_repair<M: Memory>(
        &mut self,
        result: Result<(), String>,
        cx: &Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let Step::Repair(repair) = std::mem::take(&mut self.step) else { return };
        let (from, left, now) = (repair.from, repair.damage.range.from, cx.now);
        let finding = match result {
            Err(why) => self.damages.put_off(left, why, now, cx.repairs.is_awaited(left, now)),
            // What was a hole is no news.
            Ok(()) if !repair.damage.is_certain => None,
            Ok(()) => {
                let (to, was_replayed) = (repair.damage.range.to, repair.damage.was_replayed);
                let replica = repair.replica().to_owned();
                Some(Finding::Repaired { from, to, replica, was_replayed })
            }
        };
        let has_gained = left > from || repair.has_written;
        if repair.damage.is_certain && has_gained {
            // It is read once more, so that its index has everything.
            self.urgent.insert(from);
        }
        out.actions.extend(finding.map(Action::Report));
        // A slave knows by itself when its tables are outdated.
        if repair.damage.was_replayed && has_gained && !cx.role.is_slave() {
            let why = "a corrupt range was repaired and must be replayed".to_owned();
            out.actions.push(Action::Reopen { why });
        }
        self.due_us = self.due_us.min(now.mono_us);
    }
}

/// The shard writes nothing any more.
fn has_ended<M: Memory>(cx: &Context<M>) -> bool {
    cx.stopping || cx.log.failed().is_some()
}

fn log_of<M: Memory>(cx: &Context<M>) -> Log {
    Log { id: cx.config.log_id, shard: u32::from(cx.config.shard) }
}

fn is_sealed<M: Memory>(cx: &Context<M>, segment: &Segment) -> bool {
    cx.log.sealed_segments().any(|sealed| sealed.base == segment.base)
}

/// Addresses of the replicas that can be asked, the best one last. An empty one is the master's.
fn others<M: Memory>(cx: &Context<M>, replicas: &Replicas) -> Vec<String> {
    if cx.role.is_slave() {
        return vec![String::new()];
    }
    let mut slaves = replicas.states(cx);
    slaves.sort_by_key(|slave| std::cmp::Reverse(slave.behind_bytes));
    slaves.into_iter().map(|slave| slave.address).filter(|it| !it.is_empty()).collect()
}

/// End of the hole that has a position. `found`: those that the tables may not have yet.
fn hole_at<M: Memory>(cx: &Context<M>, found: &BTreeMap<u64, u64>, position: u64) -> Option<u64> {
    let found = found.range(..=position).next_back().map(|(_, end)| *end);
    found.filter(|end| position < *end).or_else(|| {
        let segment = cx.log.segment_of(position)?;
        let (from, bytes) = cx.state.holes.get(segment.base)?.range_at(position)?;
        Some(from + bytes)
    })
}
