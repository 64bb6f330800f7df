//! Faults planted between the brokers of a set, on their disks, in their settings, and in what operators know. The
//! core itself is left as it is.

use super::World;
use super::clients::ADMIN;
use super::compare::unit_at;
use crate::disk::{Disk, Op};
use crate::random::Random;
use crate::talk::{Fetched, Intent, PoppedOne, Received, Wanted};
use ringmq_core::config::Replication;
use ringmq_core::replicate::page::{Page, Task};
use ringmq_core::seam::BLOCK_BYTES;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{self, Kind, RecordHeader, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::replicate::{
    ReplicateFetch, ReplicateFetchAnswer, ReplicateFetchAnswerArgs, ReplicateFetchArgs,
};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes as _};
use std::collections::BTreeMap;

/// A lease that is longer than others believe.
const LONG_LEASE_MS: u64 = 3_000;

/// What is wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// What was sent to a slave counts as acknowledged.
    SentIsAcknowledged,
    /// Slaves' writes are reported as durable when the device has taken them.
    TakenIsDurable,
    /// One copy is enough for a full acknowledgement.
    MinimumTooLow,
    /// A slave cuts off one unit too many.
    CutsTooMuch,
    /// A slave cuts off one unit too few.
    CutsTooLittle,
    /// The replica page is not durable when the log is cut, and the power fails meanwhile.
    CutIsForgotten,
    /// A segment that was cut off becomes a later one, with all it holds.
    CutIsReused,
    /// A former master keeps its staging ring, so units that it has cut off return.
    RingOutlivesCut,
    /// A slave cuts off what all replicas had.
    CutsBelowWatermark,
    /// The master no longer waits for a slave, and operators are not told.
    ShrinksUntold,
    /// A replica with an empty disk is promoted.
    EmptyIsPromoted,
    /// Consumers see everything that is durable at the master.
    SeenTooEarly,
    /// After a crash a slave believes what the units say of the master's disk.
    BelievesMaster,
    /// Epochs with the same number are taken for the same.
    EpochIdsIgnored,
    /// A hole is treated as damage.
    HoleIsDamage,
    /// A slave counts as member without the first unit of the epoch.
    JoinsTooEarly,
    /// A slave shows its readers everything that it has.
    SlaveShowsAll,
    /// A damaged range is repaired with units of another epoch.
    RepairsFromAnotherEpoch,
    /// A master starts without what is corrupt on its disk, although another replica has it.
    LeadsUnrepaired,
    /// Readers skip what is corrupt, although it is about to be repaired.
    SkipsRepairable,
    /// Readers skip what only an offline replica has.
    SkipsWhileOffline,
    /// A slave fires timers: it delivers messages by itself, which its master does not know.
    SlaveFiresTimers,
    /// A slave answers that an offset is out of range which only its master has so far.
    SlaveDeniesOffsets,
    /// Nonces of pops begin anew with each master.
    NoncesRepeat,
    /// Others learn of a topic as soon as the master has it. A set has one shard here, so clients stand
    /// for the other shards.
    TopicIsToldTooEarly,
    /// A change of settings stays with the broker that made it.
    SettingsStayLocal,
    /// A slave accepts bytes of an old epoch after its promise.
    PromiseIsIgnored,
    /// A promise is forgotten at a restart.
    PromiseIsForgotten,
    /// The lease is longer than the wait of the slave that is elected.
    LeaseTooLong,
    /// The lease is counted from the time when the acknowledgement arrived.
    LeaseFromArrival,
    /// The set grows at the controller first.
    GrowsAtController,
    /// The set shrinks before the controller agrees.
    ShrinksTooEarly,
    /// A replica with an empty disk is elected.
    EmptyIsElected,
    /// An old approval is taken for a new one.
    OldApprovalCounts,
    /// A replica that restarted is taken to have what it had before.
    RestartIsUnnoticed,
    /// A controller that has lost its disks takes the first master that it sees.
    RosterIsForgotten,
}

impl Bug {
    /// Every one.
    pub const ALL: &'static [Bug] = &[
        Bug::SentIsAcknowledged,
        Bug::TakenIsDurable,
        Bug::MinimumTooLow,
        Bug::CutsTooMuch,
        Bug::CutsTooLittle,
        Bug::CutIsForgotten,
        Bug::CutIsReused,
        Bug::RingOutlivesCut,
        Bug::CutsBelowWatermark,
        Bug::ShrinksUntold,
        Bug::EmptyIsPromoted,
        Bug::SeenTooEarly,
        Bug::BelievesMaster,
        Bug::EpochIdsIgnored,
        Bug::HoleIsDamage,
        Bug::JoinsTooEarly,
        Bug::SlaveShowsAll,
        Bug::RepairsFromAnotherEpoch,
        Bug::LeadsUnrepaired,
        Bug::SkipsRepairable,
        Bug::SkipsWhileOffline,
        Bug::SlaveFiresTimers,
        Bug::SlaveDeniesOffsets,
        Bug::NoncesRepeat,
        Bug::TopicIsToldTooEarly,
        Bug::SettingsStayLocal,
        Bug::PromiseIsIgnored,
        Bug::PromiseIsForgotten,
        Bug::LeaseTooLong,
        Bug::LeaseFromArrival,
        Bug::GrowsAtController,
        Bug::ShrinksTooEarly,
        Bug::EmptyIsElected,
        Bug::OldApprovalCounts,
        Bug::RestartIsUnnoticed,
        Bug::RosterIsForgotten,
    ];

    /// Whether it concerns sets with a controller.
    pub(super) fn is_of_elections(self) -> bool {
        self as u8 >= Bug::PromiseIsIgnored as u8
    }

    /// Whether it takes bit rot.
    pub(super) fn is_of_repairs(self) -> bool {
        matches!(
            self,
            Bug::RepairsFromAnotherEpoch
                | Bug::LeadsUnrepaired
                | Bug::SkipsRepairable
                | Bug::SkipsWhileOffline
        )
    }

    /// Whether it takes a consumer that pops, or topics that are made all the time.
    pub(super) fn is_of_varied_runs(self) -> bool {
        matches!(self, Bug::NoncesRepeat | Bug::TopicIsToldTooEarly)
    }
}

/// The bug of a run, if it has one.
pub(super) struct Planted {
    bug: Option<Bug>,
    random: Random,
    frames: FrameBuilder,
    /// Pages of brokers as they were before a cut.
    pages: BTreeMap<usize, Vec<u8>>,
    /// The first nonce that each life of a master gave.
    nonces: BTreeMap<u64, u64>,
}

impl Planted {
    pub(super) fn new(bug: Option<Bug>, random: Random) -> Planted {
        let (pages, nonces) = (BTreeMap::new(), BTreeMap::new());
        Planted { bug, random, frames: FrameBuilder::new(), pages, nonces }
    }

    pub(super) fn is(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Before a broker starts.
    pub(super) fn sets(&self, replication: &mut Replication) {
        if self.is(Bug::MinimumTooLow) {
            replication.min_in_sync = 1;
        }
        if self.is(Bug::LeaseTooLong) {
            replication.lease_ms = LONG_LEASE_MS;
        }
        replication.skips_unrepaired = self.is(Bug::SkipsWhileOffline);
        if self.is(Bug::SkipsRepairable) {
            (replication.repair_wait_ms, replication.skips_unrepaired) = (0, true);
        }
        if self.is(Bug::EpochIdsIgnored) {
            replication.epoch_id = 1;
        }
    }

    /// How often a master dies at its start, in percent, and after how many actions at most. Two epochs
    /// have the same number only then.
    pub(super) fn dies_again(&self) -> (u64, u64) {
        if self.is(Bug::EpochIdsIgnored) { (70, 30) } else { (20, 30) }
    }

    /// Before a slave's disk begins an operation.
    pub(super) fn starts(&mut self, slave: usize, disk: &Disk, op: &mut Op) {
        match op {
            Op::Write { durable, .. } if self.is(Bug::TakenIsDurable) => {
                *durable = self.random.percent(50);
            }
            Op::WritePage { bytes, .. } => {
                let Some((mut page, counter)) = Page::read(bytes) else { return };
                if let Task::Cut(to) = page.task {
                    if self.is(Bug::CutIsForgotten) {
                        self.pages.insert(slave, disk.page().to_vec());
                    }
                    page.task = Task::Cut(self.cuts(disk, to));
                } else if self.is(Bug::BelievesMaster) {
                    page.leads = true;
                }
                if self.is(Bug::PromiseIsForgotten) {
                    page.promised = 0;
                }
                *bytes = page.write(counter);
            }
            _ => {}
        }
    }

    /// Where a slave cuts its log that should do so at `to`.
    fn cuts(&self, disk: &Disk, to: u64) -> u64 {
        let block = BLOCK_BYTES as u64;
        let before = |end: u64| {
            let mut starts = (0..end / block).rev().map(|at| at * block);
            starts.find(|at| unit_at(disk, *at).is_some()).unwrap_or(end)
        };
        match self.bug {
            Some(Bug::CutsTooMuch) => before(to),
            Some(Bug::CutsTooLittle) => to + unit_at(disk, to).map_or(0, |unit| unit.len() as u64),
            Some(Bug::CutsBelowWatermark) => (0..20).fold(to, |to, _| before(to)),
            _ => to,
        }
    }

    /// An answer to a slave says that all replicas have everything.
    fn shows_all(&mut self, frame: &Frame<'_>, answer: &ReplicateFetchAnswer<'_>) -> Vec<u8> {
        let (opcode, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        let args = ReplicateFetchAnswerArgs {
            position: answer.position(),
            segment: answer.segment(),
            segment_bytes: answer.segment_bytes(),
            gap_bytes: answer.gap_bytes(),
            first: answer.first(),
            end: answer.end(),
            watermark: answer.end(),
            sent_us: answer.sent_us(),
            ..ReplicateFetchAnswerArgs::default()
        };
        let mut spoilt = Vec::new();
        self.frames.answer(&mut spoilt, opcode, correlation, frame.run.len(), |fbb| {
            ReplicateFetchAnswer::create(fbb, &args)
        });
        spoilt.extend_from_slice(frame.run);
        spoilt
    }

    /// What a master hands out in this life.
    pub(super) fn hands_out(
        &mut self,
        life: u64,
        mut popped: Vec<(PoppedOne, Received)>,
    ) -> Vec<(PoppedOne, Received)> {
        if self.is(Bug::NoncesRepeat) {
            for (one, _) in &mut popped {
                one.nonce -= *self.nonces.entry(life).or_insert(one.nonce);
            }
        }
        popped
    }

    /// A slave has written units. It may append one of its own, with the last message again.
    pub(super) fn has_written(&mut self, disk: &mut Disk, position: u64, units: &[u8]) {
        if !self.is(Bug::SlaveFiresTimers) {
            return;
        }
        let end = position + units.len() as u64;
        let starts = (position..end).step_by(BLOCK_BYTES);
        let messages =
            starts.filter_map(|at| unit_at(disk, at)).filter_map(|unit| again(unit, end));
        if let Some(unit) = messages.last()
            && disk.has(end, unit.len() as u64)
            && unit_at(disk, end).is_none()
        {
            disk.spoil(end..end + unit.len() as u64, &unit);
        }
    }

    /// The power fails while a broker starts.
    pub(super) fn forgets(&mut self, broker: usize, disks: [&mut Disk; 2]) {
        let Some(page) = self.pages.remove(&broker) else { return };
        for disk in disks {
            for (block, bytes) in (0..).zip(page.chunks(BLOCK_BYTES)) {
                disk.write_page(block, bytes);
            }
        }
    }

    /// It started well.
    pub(super) fn remembers(&mut self, broker: usize) {
        self.pages.remove(&broker);
    }

    /// Whether a broker that starts has a page that it will forget.
    pub(super) fn may_forget(&self, broker: usize) -> bool {
        self.pages.contains_key(&broker)
    }
}

/// A unit at `position` that has the last message of another one, under the next offset of its queue.
fn again(unit: &[u8], position: u64) -> Option<Vec<u8>> {
    let (header, mut at, mut last) = (UnitHeader::read(unit)?, UNIT_HEADER_BYTES, None);
    while let Ok((next, found)) = record::read_one(unit, at) {
        if found.is_some_and(|found| found.header.prefix.kind == Kind::Message as u8) {
            last = Some(at..next);
        }
        at = next;
    }
    let mut message = unit[last?].to_vec();
    let (of_message, _) = RecordHeader::mut_from_prefix(&mut message).ok()?;
    of_message.position = (position + UNIT_HEADER_BYTES as u64).into();
    of_message.offset = (of_message.offset.get() + 1).into();
    of_message.seal();
    let bytes = (UNIT_HEADER_BYTES + message.len()).next_multiple_of(BLOCK_BYTES);
    let header = UnitHeader::new(
        bytes as u32,
        position,
        header.epoch.get(),
        header.shard.get() as u16,
        header.flushed.get(),
        header.log_id.get(),
        header.snapshot.get(),
        header.epoch_id.get(),
    );
    let mut unit = [header.as_bytes(), &message].concat();
    let end = unit.len();
    unit.resize(bytes, 0);
    record::write_padding(&mut unit[end..], false);
    Some(unit)
}

impl World {
    /// A slave answers a reader. It may deny offsets that its log does not reach yet.
    pub(super) fn denies(&self, slave: usize, wanted: &[Wanted], fetched: &mut Vec<Fetched>) {
        if !self.planted.is(Bug::SlaveDeniesOffsets) {
            return;
        }
        let core = self.brokers[slave].core.as_ref();
        let end = core.map_or(0, |core| core.figures().flushed);
        for &Wanted { queue, offset, .. } in wanted {
            let before = offset.checked_sub(1).and_then(|last| self.judge.has_seen(queue, last));
            let is_answered = fetched.iter().any(|got| got.queue == queue);
            if !is_answered && before.is_some_and(|(_, position)| position >= end) {
                fetched.push(Fetched {
                    queue,
                    next_offset: offset,
                    high_watermark: 0,
                    min_offset: 0,
                    status: Status::OffsetOutOfRange,
                    records: Vec::new(),
                });
            }
        }
    }

    /// A master has written a unit. Others may learn of its topics.
    pub(super) fn tells_topics(&mut self, unit: &[u8]) {
        let mut at = UNIT_HEADER_BYTES;
        while self.planted.is(Bug::TopicIsToldTooEarly)
            && let Ok((next, found)) = record::read_one(unit, at)
        {
            if found.is_some_and(|found| found.header.prefix.kind == Kind::Topic as u8) {
                let made = self.clients[ADMIN].waiting.values().filter_map(|intent| match intent {
                    Intent::Create { topic } => Some(format!("t{topic}")),
                    _ => None,
                });
                self.judge.announced.extend(made);
            }
            at = next;
        }
    }

    /// Before a frame arrives. Returns whether the connection breaks instead.
    pub(super) fn spoil(&mut self, link: u64, to_master: bool, bytes: &mut Vec<u8>) -> bool {
        if self.planted.bug.is_none() {
            return false;
        }
        let parsed = frame::parse(bytes, u32::MAX);
        let frame = parsed.expect("brokers send frames").expect("brokers send whole frames");
        if frame.header.opcode() != Some(Opcode::ReplicateFetch) {
            return false;
        }
        if !to_master {
            let answer = frame::read_table::<ReplicateFetchAnswer<'_>>(frame.table);
            if let Ok(answer) = &answer
                && self.planted.is(Bug::SlaveShowsAll)
            {
                let spoilt = self.planted.shows_all(&frame, answer);
                *bytes = spoilt;
                return false;
            }
            return answer.is_ok_and(|a| a.gap_bytes() > 0) && self.planted.is(Bug::HoleIsDamage);
        }
        let Ok(request) = frame::read_table::<ReplicateFetch<'_>>(frame.table) else {
            return false;
        };
        let Some((master, sent)) = self.links.get(&link).map(|link| (link.master, link.sent))
        else {
            return false;
        };
        let now_us = self.now_us;
        let arrived_us = self.brokers[master].now(now_us).mono_us;
        let Some(core) =
            self.brokers[master].core.as_ref().filter(|_| self.brokers[master].leads())
        else {
            return false;
        };
        let (mut flushed, mut sent_us) = (request.flushed(), request.sent_us());
        match self.planted.bug {
            Some(Bug::SentIsAcknowledged) => {
                (flushed, sent_us) = (flushed.max(sent.0), sent_us.max(sent.1));
            }
            Some(Bug::LeaseFromArrival) => sent_us = sent_us.max(arrived_us),
            Some(Bug::SeenTooEarly) => flushed = flushed.max(core.figures().flushed),
            Some(Bug::JoinsTooEarly) => {
                let began = self.brokers[master].began;
                let first = unit_at(&self.brokers[master].disk, began);
                let end = began + first.map_or(0, |unit| unit.len() as u64);
                (flushed, sent_us) = (flushed.max(end), sent_us.max(sent.1));
            }
            _ => return false,
        }
        let (correlation, mut spoilt) = (frame.header.correlation.get(), Vec::new());
        let frames = &mut self.planted.frames;
        frames.request(&mut spoilt, Opcode::ReplicateFetch, 0, correlation, &[], |fbb| {
            ReplicateFetch::create(
                fbb,
                &ReplicateFetchArgs { flushed, sent_us, under_pressure: false },
            )
        });
        *bytes = spoilt;
        false
    }
}
