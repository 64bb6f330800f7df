//! Bit rot on one replica's disk, and its repair from another replica.
//!
//! A bit flips in a record of any kind, or a whole unit turns into garbage. If that is on a slave, an operator
//! mostly makes it the master next, before it can know. At times, other records of that unit rot on the other
//! replicas.

use super::ReplicaSimulation;
use super::compare::unit_at;
use super::events::BrokerEvent;
use super::handover::HandoverCause;
use super::planted::ReplicationBug;
use crate::CheckResult;
use crate::disk::SimDisk;
use crate::random::SeededRng;
use ringmq_core::interface::{
    BLOCK_BYTES, CorruptionEvent, DiskError, Input, LogBlock, StartupRepairNeed,
    StartupRepairReplicas,
};
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_schema::record::{HEADER_BYTES, RecordKind, UNIT_HEADER_BYTES, UnitHeader, records};
use ringmq_schema::zerocopy::IntoBytes as _;
use std::collections::BTreeSet;
use std::ops::Range;

/// This many of the newest units are always candidates for corruption.
const NEWEST_CANDIDATE_UNITS: usize = 32;

/// The state of bit rot injection. At most one unit is corrupt at a time.
#[derive(Debug)]
pub(super) struct BitRotInjector {
    random: SeededRng,
    /// Decides what rots on further replicas.
    other_replicas_rng: SeededRng,
    is_enabled: bool,
    /// Position and length of the unit corrupted last, until all replicas have it again.
    corrupt_unit: Option<(u64, u64)>,
    corrupted_units: u64,
    pub(super) repaired_at_start: u64,
    /// The slave that is promoted when its master has stopped.
    pub(super) successor: Option<usize>,
}

impl BitRotInjector {
    /// Uses its own random generators, so that other seeds' runs stay unchanged.
    pub(super) fn new(is_enabled: bool, seed: u64) -> BitRotInjector {
        BitRotInjector {
            random: SeededRng::new(seed),
            other_replicas_rng: SeededRng::new(!seed),
            is_enabled,
            corrupt_unit: None,
            corrupted_units: 0,
            repaired_at_start: 0,
            successor: None,
        }
    }

    /// Number of units corrupted so far.
    pub(super) fn corrupted_units(&self) -> u64 {
        self.corrupted_units
    }

    /// Whether this run has bit rot.
    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled
    }
}

/// The disks of the other brokers, where reachable, from which a starting master can repair its
/// log.
#[derive(Debug, Default)]
pub(super) struct RepairSources {
    disks: Vec<Option<SimDisk>>,
    /// A replica is offline, so the start is aborted and repeated later.
    pub(super) awaits_offline_replica: bool,
    pub(super) repaired: u64,
}

impl StartupRepairReplicas for RepairSources {
    fn addresses(&mut self) -> Vec<String> {
        (0..self.disks.len()).map(|number| number.to_string()).collect()
    }

    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        let disk = address.parse().ok().and_then(|number: usize| self.disks[number].as_ref());
        let disk = disk.filter(|disk| disk.contains_range(position, u64::from(bytes)));
        let mut range = vec![0; bytes as usize];
        disk.ok_or("it is offline, or does not have the range")?.read(position, &mut range);
        Ok(range)
    }

    fn wait_for_retry(&mut self, _: StartupRepairNeed) -> Result<bool, DiskError> {
        self.awaits_offline_replica = self.disks.iter().any(Option::is_none);
        let operation = "repair".to_owned();
        let reason = "a replica is offline".to_owned();
        if self.awaits_offline_replica { Err(DiskError { operation, reason }) } else { Ok(false) }
    }

    fn report(&mut self, finding: CorruptionEvent) {
        self.repaired += u64::from(matches!(finding, CorruptionEvent::Repaired { .. }));
    }
}

/// A record, or the header of a unit: its kind, its range, and its unit's range.
type CorruptionTarget = (u8, Range<u64>, Range<u64>);

/// The header and the records of a unit.
fn corruption_targets(position: u64, unit: &[u8]) -> Vec<CorruptionTarget> {
    let unit_range = position..position + unit.len() as u64;
    let header = position..position + UNIT_HEADER_BYTES as u64;
    let mut found = vec![(RecordKind::Unit as u8, header, unit_range.clone())];
    for record in records(&unit[UNIT_HEADER_BYTES..]).flatten() {
        let from = record.header.position.get();
        let to = from + (HEADER_BYTES + record.payload.len()) as u64;
        found.push((record.header.prefix.kind, from..to, unit_range.clone()));
    }
    found
}

impl ReplicaSimulation {
    /// Corrupts a unit on one disk, if all replicas are in sync and intact.
    pub(super) fn inject_bit_rot(&mut self) -> CheckResult {
        if !self.bit_rot.is_enabled
            || self.has_unrepaired_unit()
            || !self.brokers[self.master].is_master()
        {
            return Ok(());
        }
        let mut all = self.in_sync_slaves(self.master);
        all.push(self.master);
        if all.len() < self.brokers.len() {
            return Ok(());
        }
        let broker = *self.bit_rot.random.pick(&all);
        let targets = self.corruption_candidates(broker);
        // Each kind is as likely as any other, however rare its records are.
        let kinds: BTreeSet<u8> = targets.iter().map(|(kind, ..)| *kind).collect();
        if kinds.is_empty() {
            return Ok(());
        }
        let kind = *self.bit_rot.random.pick(&Vec::from_iter(kinds));
        let candidates = targets;
        let mut targets: Vec<CorruptionTarget> =
            candidates.iter().filter(|t| t.0 == kind).cloned().collect();
        if self.bit_rot.random.percent(50) {
            // Prefer the newest records, which the next start replays.
            targets.drain(..targets.len().saturating_sub(3));
        }
        let (_, part, unit) = self.bit_rot.random.pick(&targets).clone();
        let disk = &mut self.brokers[broker].host.disk;
        let random = &mut self.bit_rot.random;
        if random.percent(75) {
            disk.flip_bit(unit.clone(), random.between(part.start, part.end - 1), random.below(8));
            let rest = candidates.iter().filter(|target| target.2 == unit && target.1 != part);
            self.corrupt_other_replicas(broker, rest);
        } else {
            let mut garbage = vec![0; (unit.end - unit.start) as usize];
            random.fill(&mut garbage);
            disk.corrupt_unit(unit.clone(), &garbage);
        }
        self.trace(|| format!("{part:?} of kind {kind} in {unit:?} rots at broker {broker}"));
        self.bit_rot.corrupt_unit = Some((unit.start, unit.end - unit.start));
        self.bit_rot.corrupted_units += 1;
        self.oracle.record_corruption(unit);
        // By chance, only one seed in hundreds has the other replicas offline for as long as readers wait.
        if broker == self.master && self.planted.is(ReplicationBug::SkipsWhileOffline) {
            let until_us = self.now_us + 3000 * self.plan.config.replication.repair_wait_ms;
            for other in 0..self.brokers.len() {
                self.partitioned_until_us
                    .extend([((broker, other), until_us), ((other, broker), until_us)]);
            }
            self.rewind_consumer();
        }
        if broker != self.master
            && self.bit_rot.random.percent(70)
            && !self.request_failover(broker)?
        {
            self.bit_rot.successor = Some(broker);
            self.schedule_within(self.master, 1, BrokerEvent::HandOver(HandoverCause::Signal));
        }
        Ok(())
    }

    /// May corrupt other parts of the same unit, each on a different replica than `first`.
    fn corrupt_other_replicas<'a>(
        &mut self,
        first: usize,
        parts: impl Iterator<Item = &'a CorruptionTarget>,
    ) {
        if !self.bit_rot.other_replicas_rng.percent(40) {
            return;
        }
        for (broker, target) in (0..self.brokers.len()).filter(|other| *other != first).zip(parts) {
            if self.corruption_candidates(broker).iter().any(|own| own.2.end > target.2.end) {
                let random = &mut self.bit_rot.other_replicas_rng;
                let (_, part, unit) = target;
                let at = random.between(part.start, part.end - 1);
                let bit = random.below(8);
                self.brokers[broker].host.disk.flip_bit(unit.clone(), at, bit);
                self.trace(|| format!("{part:?} in {unit:?} rots at broker {broker}"));
            }
        }
    }

    /// The parts of a disk that may be corrupted: all replicas have them, and recovery cannot
    /// mistake their loss for a torn tail.
    fn corruption_candidates(&self, broker: usize) -> Vec<CorruptionTarget> {
        let core = self.brokers[self.master].host.core.as_ref();
        let watermark = core.map_or(0, |core| core.metrics().watermark);
        let disk = &self.brokers[broker].host.disk;
        let pages = disk.replica_page().chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode);
        let Some((page, _)) = pages.max_by_key(|(_, counter)| *counter) else { return Vec::new() };
        let units = disk.segments().into_iter().flat_map(|segment| disk.units(segment.base));
        let units: Vec<_> = units.filter(|unit| unit.range.end <= watermark).collect();
        // The units of a slave describe the disk of its master.
        let marked =
            units.iter().filter(|_| page.is_master).map(|unit| unit.flushed_position).max();
        let durable = page.durable.0.max(marked.unwrap_or(0));
        let is_everywhere = |at: u64| {
            !self.oracle.is_deleted(at)
                && self.brokers.iter().all(|broker| unit_at(&broker.host.disk, at).is_some())
        };
        let starts = units.iter().filter(|unit| unit.range.end <= durable).map(|u| u.range.start);
        let mut starts: Vec<u64> = starts.collect();
        // The newest units, and some of the others.
        let old = starts.len().saturating_sub(NEWEST_CANDIDATE_UNITS);
        starts.retain({
            let mut number = 0;
            move |_| {
                number += 1;
                number > old || number <= 4 || number % 16 == 0
            }
        });
        let intact = starts.into_iter().filter(|at| is_everywhere(*at));
        intact
            .flat_map(|at| corruption_targets(at, unit_at(disk, at).expect("it is whole")))
            .collect()
    }

    /// The replicas that a broker can repair from while it starts.
    pub(super) fn repair_sources(&mut self, broker: usize, is_slave: bool) -> RepairSources {
        if is_slave || !self.bit_rot.is_enabled || self.planted.is(ReplicationBug::LeadsUnrepaired)
        {
            return RepairSources::default();
        }
        let disk = |other: usize| {
            let peer = &self.brokers[other];
            (peer.host.core.is_some() && !self.is_partitioned(broker, other))
                .then(|| peer.host.disk.clone())
        };
        let disks = (0..self.brokers.len()).filter(|other| *other != broker).map(disk).collect();
        RepairSources { disks, ..RepairSources::default() }
    }

    /// Whether the last corrupted unit still needs repair. Updates the oracle if not.
    pub(super) fn has_unrepaired_unit(&mut self) -> bool {
        let Some((at, bytes)) = self.bit_rot.corrupt_unit else { return false };
        let has_it =
            |disk: &SimDisk| !disk.contains_range(at, bytes) || unit_at(disk, at).is_some();
        let is_intact = self.brokers.iter().all(|broker| has_it(&broker.host.disk));
        if is_intact {
            self.bit_rot.corrupt_unit = None;
            self.oracle.mark_repaired();
        } else if self.oracle.is_deleted(at) {
            self.bit_rot.corrupt_unit = None;
            self.oracle.mark_unrepairable();
        }
        self.bit_rot.corrupt_unit.is_some()
    }

    /// Whether the scrubber has yet to repair the corrupt unit. It does not read the active
    /// segment, where only a reader or a start finds it.
    pub(super) fn awaits_scrubber(&mut self) -> bool {
        let Some((at, _)) = self.bit_rot.corrupt_unit.filter(|_| self.has_unrepaired_unit()) else {
            return false;
        };
        self.brokers.iter().all(|broker| {
            let segments = broker.host.disk.segments();
            let segment = segments.iter().rfind(|segment| segment.base <= at);
            segment.is_none_or(|segment| broker.host.disk.index(segment.base).is_some())
        })
    }

    /// Schedules the response to a broker's request for a range of another replica's log.
    pub(super) fn request_repair_range(
        &mut self,
        broker: usize,
        address: &str,
        position: u64,
        bytes: u32,
    ) {
        let source = address.parse().unwrap_or(self.master);
        let event = BrokerEvent::RepairRangeResponse { source, position, bytes };
        self.schedule_within(broker, 4 * self.plan.network_us, event);
    }

    /// Delivers the requested range, or an error if the replica cannot supply it.
    pub(super) fn deliver_repair_range(
        &mut self,
        broker: usize,
        source: usize,
        position: u64,
        bytes: u32,
    ) -> CheckResult {
        let peer = &self.brokers[source];
        let has_range =
            peer.host.core.is_some() && peer.host.disk.contains_range(position, u64::from(bytes));
        // This bug turns torn tails into corruption, and a repair would hide it.
        let is_unreachable =
            self.is_partitioned(broker, source) || self.planted.is(ReplicationBug::BelievesMaster);
        if source == broker || !has_range || is_unreachable {
            return self.process_input(
                broker,
                Input::ReplicaResponse { result: Err("it is offline".to_owned()) },
            );
        }
        let mut range = vec![0; bytes as usize];
        peer.host.disk.read(position, &mut range);
        self.process_input(broker, Input::ReplicaResponse { result: Ok(&range) })
    }

    /// The block that a repair writes, after the planted bug is applied.
    pub(super) fn tamper_repair(&self, block: std::rc::Rc<LogBlock>) -> std::rc::Rc<LogBlock> {
        if !self.planted.is(ReplicationBug::RepairsFromAnotherEpoch) {
            return block;
        }
        let mut bytes = block.bytes().to_vec();
        let mut at = 0;
        while let Some(header) = bytes.get(at..).and_then(UnitHeader::read).copied() {
            let length = header.unit_bytes.get();
            let shard = header.shard.get() as u16;
            let other = UnitHeader::new(
                length,
                header.position.get(),
                header.epoch.get(),
                shard,
                header.flushed_position.get(),
                header.log_id.get(),
                header.snapshot_position.get(),
                header.epoch_id.get() ^ 1,
            );
            bytes[at..at + UNIT_HEADER_BYTES].copy_from_slice(other.as_bytes());
            at += length as usize;
        }
        std::rc::Rc::new(LogBlock::from(bytes))
    }
}
