//! Bytes rot on the disk of one replica, and come back from another.
//!
//! A bit flips in a record of any kind, or a whole unit turns into garbage. If that is on a slave, an operator
//! mostly makes it the master next, before it can know. At times, other records of that unit rot on the other
//! replicas.

use super::World;
use super::compare::unit_at;
use super::events::Happens;
use super::planted::Bug;
use crate::Verdict;
use crate::disk::Disk;
use crate::memory::SimBlock;
use crate::random::Random;
use ringmq_core::replicate::page::Page;
use ringmq_core::seam::{Awaited, BLOCK_BYTES, DiskError, Finding, Input, OtherReplicas};
use ringmq_schema::record::{HEADER_BYTES, Kind, UNIT_HEADER_BYTES, UnitHeader, records};
use ringmq_schema::zerocopy::IntoBytes as _;
use std::collections::BTreeSet;
use std::ops::Range;

/// This many of the newest units are all looked at for something that can rot.
const UNITS_MAX: usize = 32;

/// See the module.
#[derive(Debug)]
pub(super) struct Rot {
    random: Random,
    /// Decides what rots on further replicas.
    spread: Random,
    is_on: bool,
    /// Position and length of the unit that rotted last, until all replicas have it again.
    unit: Option<(u64, u64)>,
    count: u64,
    pub(super) repaired_at_start: u64,
    /// The slave that is promoted when its master has stopped.
    pub(super) heir: Option<usize>,
}

impl Rot {
    /// With chances of its own, so that other seeds stay as they are.
    pub(super) fn new(is_on: bool, seed: u64) -> Rot {
        Rot {
            random: Random::new(seed),
            spread: Random::new(!seed),
            is_on,
            unit: None,
            count: 0,
            repaired_at_start: 0,
            heir: None,
        }
    }

    /// Units that rotted.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Whether bytes rot in this run.
    pub(super) fn is_on(&self) -> bool {
        self.is_on
    }
}

/// What a master that starts can ask: the disks of the other brokers, if they answer.
#[derive(Debug, Default)]
pub(super) struct Others {
    disks: Vec<Option<Disk>>,
    /// One of them is offline. The start ends here, and is repeated later.
    pub(super) is_waiting: bool,
    pub(super) repaired: u64,
}

impl OtherReplicas for Others {
    fn addresses(&mut self) -> Vec<String> {
        (0..self.disks.len()).map(|number| number.to_string()).collect()
    }

    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        let disk = address.parse().ok().and_then(|number: usize| self.disks[number].as_ref());
        let disk = disk.filter(|disk| disk.has(position, u64::from(bytes)));
        let mut range = vec![0; bytes as usize];
        disk.ok_or("it is offline, or does not have the range")?.read(position, &mut range);
        Ok(range)
    }

    fn wait(&mut self, _: Awaited) -> Result<bool, DiskError> {
        self.is_waiting = self.disks.iter().any(Option::is_none);
        let (operation, reason) = ("repair".to_owned(), "a replica is offline".to_owned());
        if self.is_waiting { Err(DiskError { operation, reason }) } else { Ok(false) }
    }

    fn report(&mut self, finding: Finding) {
        self.repaired += u64::from(matches!(finding, Finding::Repaired { .. }));
    }
}

/// A record, or the header of a unit: its kind, where it lies, and its unit.
type Target = (u8, Range<u64>, Range<u64>);

/// What a unit consists of.
fn targets(position: u64, unit: &[u8]) -> Vec<Target> {
    let whole = position..position + unit.len() as u64;
    let header = position..position + UNIT_HEADER_BYTES as u64;
    let mut found = vec![(Kind::Unit as u8, header, whole.clone())];
    for record in records(&unit[UNIT_HEADER_BYTES..]).flatten() {
        let from = record.header.position.get();
        let to = from + (HEADER_BYTES + record.payload.len()) as u64;
        found.push((record.header.prefix.kind, from..to, whole.clone()));
    }
    found
}

impl World {
    /// Something rots on one disk, if all replicas have everything.
    pub(super) fn rots(&mut self) -> Verdict {
        if !self.rot.is_on || self.is_rotten() || !self.brokers[self.master].leads() {
            return Ok(());
        }
        let mut all = self.members(self.master);
        all.push(self.master);
        if all.len() < self.brokers.len() {
            return Ok(());
        }
        let broker = *self.rot.random.pick(&all);
        let targets = self.perishable(broker);
        // Each kind is as likely as any other, however rare its records are.
        let kinds: BTreeSet<u8> = targets.iter().map(|(kind, ..)| *kind).collect();
        if kinds.is_empty() {
            return Ok(());
        }
        let kind = *self.rot.random.pick(&Vec::from_iter(kinds));
        let perishable = targets;
        let mut targets: Vec<Target> = perishable.iter().filter(|t| t.0 == kind).cloned().collect();
        if self.rot.random.percent(50) {
            // The next start replays the newest ones.
            targets.drain(..targets.len().saturating_sub(3));
        }
        let (_, part, unit) = self.rot.random.pick(&targets).clone();
        let (disk, random) = (&mut self.brokers[broker].disk, &mut self.rot.random);
        if random.percent(75) {
            disk.rot(unit.clone(), random.between(part.start, part.end - 1), random.below(8));
            let rest = perishable.iter().filter(|target| target.2 == unit && target.1 != part);
            self.rots_elsewhere(broker, rest);
        } else {
            let mut garbage = vec![0; (unit.end - unit.start) as usize];
            random.fill(&mut garbage);
            disk.spoil(unit.clone(), &garbage);
        }
        self.trace(|| format!("{part:?} of kind {kind} in {unit:?} rots at broker {broker}"));
        self.rot.unit = Some((unit.start, unit.end - unit.start));
        self.rot.count += 1;
        self.judge.rots(unit);
        // By chance, only one seed in hundreds has the other replicas offline for as long as readers wait.
        if broker == self.master && self.planted.is(Bug::SkipsWhileOffline) {
            let until_us = self.now_us + 3000 * self.plan.config.replication.repair_wait_ms;
            for other in 0..self.brokers.len() {
                self.cuts.extend([((broker, other), until_us), ((other, broker), until_us)]);
            }
            self.reads_all_again();
        }
        if broker != self.master && self.rot.random.percent(70) && !self.fails_over_to(broker)? {
            self.rot.heir = Some(broker);
            self.later(self.master, 1, Happens::Stops);
        }
        Ok(())
    }

    /// Other parts of a unit may rot too, each on another replica than `first`.
    fn rots_elsewhere<'a>(&mut self, first: usize, parts: impl Iterator<Item = &'a Target>) {
        if !self.rot.spread.percent(40) {
            return;
        }
        for (broker, target) in (0..self.brokers.len()).filter(|other| *other != first).zip(parts) {
            if self.perishable(broker).iter().any(|own| own.2.end > target.2.end) {
                let (random, (_, part, unit)) = (&mut self.rot.spread, target);
                let (at, bit) = (random.between(part.start, part.end - 1), random.below(8));
                self.brokers[broker].disk.rot(unit.clone(), at, bit);
                self.trace(|| format!("{part:?} in {unit:?} rots at broker {broker}"));
            }
        }
    }

    /// What may rot on a disk: all replicas have it, and no start takes its loss for a torn tail.
    fn perishable(&self, broker: usize) -> Vec<Target> {
        let core = self.brokers[self.master].core.as_ref();
        let watermark = core.map_or(0, |core| core.figures().watermark);
        let disk = &self.brokers[broker].disk;
        let pages = disk.page().chunks(BLOCK_BYTES).filter_map(Page::read);
        let Some((page, _)) = pages.max_by_key(|(_, counter)| *counter) else { return Vec::new() };
        let units = disk.segments().into_iter().flat_map(|segment| disk.units(segment.base));
        let units: Vec<_> = units.filter(|unit| unit.range.end <= watermark).collect();
        // The units of a slave describe the disk of its master.
        let marked = units.iter().filter(|_| page.leads).map(|unit| unit.flushed).max();
        let durable = page.durable.0.max(marked.unwrap_or(0));
        let is_everywhere = |at: u64| {
            !self.judge.is_gone_for_good(at)
                && self.brokers.iter().all(|broker| unit_at(&broker.disk, at).is_some())
        };
        let starts = units.iter().filter(|unit| unit.range.end <= durable).map(|u| u.range.start);
        let mut starts: Vec<u64> = starts.collect();
        // The newest ones, and some of the others.
        let old = starts.len().saturating_sub(UNITS_MAX);
        starts.retain({
            let mut number = 0;
            move |_| {
                number += 1;
                number > old || number <= 4 || number % 16 == 0
            }
        });
        let whole = starts.into_iter().filter(|at| is_everywhere(*at));
        whole.flat_map(|at| targets(at, unit_at(disk, at).expect("it is whole"))).collect()
    }

    /// The replicas that a broker can ask while it starts.
    pub(super) fn other_replicas(&mut self, broker: usize, follows: bool) -> Others {
        if follows || !self.rot.is_on || self.planted.is(Bug::LeadsUnrepaired) {
            return Others::default();
        }
        let disk = |other: usize| {
            let there = &self.brokers[other];
            (there.core.is_some() && !self.is_cut(broker, other)).then(|| there.disk.clone())
        };
        let disks = (0..self.brokers.len()).filter(|other| *other != broker).map(disk).collect();
        Others { disks, ..Others::default() }
    }

    /// Whether a replica lacks what rotted.
    pub(super) fn is_rotten(&mut self) -> bool {
        let Some((at, bytes)) = self.rot.unit else { return false };
        let has_it = |disk: &Disk| !disk.has(at, bytes) || unit_at(disk, at).is_some();
        let is_whole = self.brokers.iter().all(|broker| has_it(&broker.disk));
        if is_whole {
            self.rot.unit = None;
            self.judge.is_repaired();
        } else if self.judge.is_gone_for_good(at) {
            self.rot.unit = None;
            self.judge.is_beyond_repair();
        }
        self.rot.unit.is_some()
    }

    /// Whether the scrubber has yet to repair what rotted. It does not read the active segment, where
    /// only a reader or a start finds it.
    pub(super) fn awaits_scrubber(&mut self) -> bool {
        let Some((at, _)) = self.rot.unit.filter(|_| self.is_rotten()) else { return false };
        self.brokers.iter().all(|broker| {
            let segments = broker.disk.segments();
            let segment = segments.iter().rfind(|segment| segment.base <= at);
            segment.is_none_or(|segment| broker.disk.index(segment.base).is_some())
        })
    }

    /// A broker asks another for a range.
    pub(super) fn asks(&mut self, broker: usize, address: &str, position: u64, bytes: u32) {
        let of = address.parse().unwrap_or(self.master);
        let what = Happens::Answered { of, position, bytes };
        self.later(broker, 4 * self.plan.network_us, what);
    }

    /// The answer arrives, if there is one.
    pub(super) fn replica_answers(
        &mut self,
        broker: usize,
        (of, position, bytes): (usize, u64, u32),
    ) -> Verdict {
        let there = &self.brokers[of];
        let is_there = there.core.is_some() && there.disk.has(position, u64::from(bytes));
        // This bug makes damage of torn tails, and a repair would hide it.
        let is_away = self.is_cut(broker, of) || self.planted.is(Bug::BelievesMaster);
        if of == broker || !is_there || is_away {
            return self
                .feed(broker, Input::ReplicaAnswered { result: Err("it is away".to_owned()) });
        }
        let mut range = vec![0; bytes as usize];
        there.disk.read(position, &mut range);
        self.feed(broker, Input::ReplicaAnswered { result: Ok(&range) })
    }

    /// What a broker writes over damage.
    pub(super) fn mends(&self, block: std::rc::Rc<SimBlock>) -> std::rc::Rc<SimBlock> {
        use ringmq_core::seam::Block as _;
        if !self.planted.is(Bug::RepairsFromAnotherEpoch) {
            return block;
        }
        let mut bytes = block.bytes().to_vec();
        let mut at = 0;
        while let Some(header) = bytes.get(at..).and_then(UnitHeader::read).copied() {
            let (length, shard) = (header.unit_bytes.get(), header.shard.get() as u16);
            let other = UnitHeader::new(
                length,
                header.position.get(),
                header.epoch.get(),
                shard,
                header.flushed.get(),
                header.log_id.get(),
                header.snapshot.get(),
                header.epoch_id.get() ^ 1,
            );
            bytes[at..at + UNIT_HEADER_BYTES].copy_from_slice(other.as_bytes());
            at += length as usize;
        }
        std::rc::Rc::new(SimBlock::holding(bytes))
    }
}
