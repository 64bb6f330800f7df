//! Bugs planted between the brokers of a replica set, on their disks, in their settings, and in
//! what operators know. The core itself is left as it is.

use super::ReplicaSimulation;
use super::clients::ADMIN;
use super::compare::unit_at;
use crate::disk::{DiskOp, SimDisk};
use crate::planted::DroppedMessage;
use crate::protocol::{FetchTarget, PoppedEntry, QueueFetchResult, ReceivedRecord, RequestIntent};
use crate::random::SeededRng;
use ringmq_core::config::ReplicationConfig;
use ringmq_core::interface::BLOCK_BYTES;
use ringmq_core::replicate::page::{PendingTruncation, ReplicaPage};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{self, RecordHeader, RecordKind, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::replicate::{
    ReplicateFetch, ReplicateFetchAnswer, ReplicateFetchAnswerArgs, ReplicateFetchArgs,
};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes as _};
use std::collections::BTreeMap;

/// A lease that is longer than others believe.
const LONG_LEASE_MS: u64 = 3_000;

/// A planted bug in replication or elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationBug {
    /// What was sent to a slave counts as acknowledged.
    SentIsAcknowledged,
    /// Slaves' writes are reported as durable when the device has only cached them.
    TakenIsDurable,
    /// One replica is enough for a full acknowledgement.
    MinimumTooLow,
    /// One acknowledged message is left out of every fetch response of the masters.
    OneMessageDropped,
    /// A slave truncates one unit too many.
    CutsTooMuch,
    /// A slave truncates one unit too few.
    CutsTooLittle,
    /// The replica page is not durable when the log is truncated, and the power fails meanwhile.
    CutIsForgotten,
    /// A segment removed by truncation is recycled with its old content.
    CutIsReused,
    /// A former master keeps its staging ring, so units that it has truncated return.
    RingOutlivesCut,
    /// A slave truncates what all replicas had.
    CutsBelowWatermark,
    /// The master no longer waits for a slave, and operators are not told.
    ShrinksUntold,
    /// A replica with an empty disk is promoted.
    EmptyIsPromoted,
    /// Consumers see everything that is durable at the master.
    SeenTooEarly,
    /// After a crash a slave trusts the flushed positions in its units, which describe the master's
    /// disk.
    BelievesMaster,
    /// Epochs with the same number are taken for the same.
    EpochIdsIgnored,
    /// A hole is treated as corruption.
    HoleIsDamage,
    /// A slave counts as in sync without the first unit of the epoch.
    JoinsTooEarly,
    /// A slave shows its readers everything that it has.
    SlaveShowsAll,
    /// A corrupt range is repaired with units of another epoch.
    RepairsFromAnotherEpoch,
    /// A master starts without what is corrupt on its disk, although another replica has it.
    LeadsUnrepaired,
    /// Readers skip what is corrupt, although it is about to be repaired.
    SkipsRepairable,
    /// Readers skip what only an offline replica has.
    SkipsWhileOffline,
    /// A slave fires timers: it delivers messages by itself, which its master does not know.
    SlaveFiresTimers,
    /// A slave responds that an offset is out of range which only its master has so far.
    SlaveDeniesOffsets,
    /// Nonces of pops begin anew with each master.
    NoncesRepeat,
    /// Others learn of a topic as soon as the master has it. A replica set has one shard here, so
    /// clients stand for the other shards.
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
    /// The in-sync set grows at the controller first.
    GrowsAtController,
    /// The in-sync set shrinks before the controller agrees.
    ShrinksTooEarly,
    /// A replica with an empty disk is elected.
    EmptyIsElected,
    /// An old approval is taken for a new one.
    OldApprovalCounts,
    /// A replica that restarted is taken to have what it had before.
    RestartIsUnnoticed,
    /// A controller that has lost its disks takes the first master that it sees.
    RosterIsForgotten,
    /// A master that is stopped waits for a slow slave only as long as its lease lasts.
    StopsWithoutHandover,
    /// A failover begins with the election, while the master still acknowledges.
    ElectsWithoutHandover,
    /// A master without its lease sends no heartbeats, so a slow slave replaces it.
    SilentWithoutLease,
    /// A master hands over to a slave that the controller is about to remove from the in-sync set.
    HandsOverToLeavingSlave,
}

impl ReplicationBug {
    /// Every planted bug.
    pub const ALL: &'static [ReplicationBug] = &[
        ReplicationBug::SentIsAcknowledged,
        ReplicationBug::TakenIsDurable,
        ReplicationBug::MinimumTooLow,
        ReplicationBug::OneMessageDropped,
        ReplicationBug::CutsTooMuch,
        ReplicationBug::CutsTooLittle,
        ReplicationBug::CutIsForgotten,
        ReplicationBug::CutIsReused,
        ReplicationBug::RingOutlivesCut,
        ReplicationBug::CutsBelowWatermark,
        ReplicationBug::ShrinksUntold,
        ReplicationBug::EmptyIsPromoted,
        ReplicationBug::SeenTooEarly,
        ReplicationBug::BelievesMaster,
        ReplicationBug::EpochIdsIgnored,
        ReplicationBug::HoleIsDamage,
        ReplicationBug::JoinsTooEarly,
        ReplicationBug::SlaveShowsAll,
        ReplicationBug::RepairsFromAnotherEpoch,
        ReplicationBug::LeadsUnrepaired,
        ReplicationBug::SkipsRepairable,
        ReplicationBug::SkipsWhileOffline,
        ReplicationBug::SlaveFiresTimers,
        ReplicationBug::SlaveDeniesOffsets,
        ReplicationBug::NoncesRepeat,
        ReplicationBug::TopicIsToldTooEarly,
        ReplicationBug::SettingsStayLocal,
        ReplicationBug::PromiseIsIgnored,
        ReplicationBug::PromiseIsForgotten,
        ReplicationBug::LeaseTooLong,
        ReplicationBug::LeaseFromArrival,
        ReplicationBug::GrowsAtController,
        ReplicationBug::ShrinksTooEarly,
        ReplicationBug::EmptyIsElected,
        ReplicationBug::OldApprovalCounts,
        ReplicationBug::RestartIsUnnoticed,
        ReplicationBug::RosterIsForgotten,
        ReplicationBug::StopsWithoutHandover,
        ReplicationBug::ElectsWithoutHandover,
        ReplicationBug::SilentWithoutLease,
        ReplicationBug::HandsOverToLeavingSlave,
    ];

    /// Whether the bug needs a replica set with a controller.
    pub(super) fn needs_controller(self) -> bool {
        self as u8 >= ReplicationBug::PromiseIsIgnored as u8
    }

    /// Whether the bug needs a run with bit rot.
    pub(super) fn needs_bit_rot(self) -> bool {
        matches!(
            self,
            ReplicationBug::RepairsFromAnotherEpoch
                | ReplicationBug::LeadsUnrepaired
                | ReplicationBug::SkipsRepairable
                | ReplicationBug::SkipsWhileOffline
        )
    }

    /// Whether the bug needs a run in which no master dies or is cut off.
    pub(super) fn needs_planned_changes(self) -> bool {
        matches!(
            self,
            ReplicationBug::StopsWithoutHandover
                | ReplicationBug::ElectsWithoutHandover
                | ReplicationBug::SilentWithoutLease
        )
    }

    /// Whether the bug needs a pop consumer, or continuous topic creation.
    pub(super) fn needs_mixed_workload(self) -> bool {
        matches!(self, ReplicationBug::NoncesRepeat | ReplicationBug::TopicIsToldTooEarly)
    }
}

/// Injects a run's planted bug, if it has one.
pub(super) struct ReplicationBugInjector {
    bug: Option<ReplicationBug>,
    random: SeededRng,
    frames: FrameBuilder,
    /// Each broker's replica page as it was before a truncation.
    pages_before_truncation: BTreeMap<usize, Vec<u8>>,
    /// The first pop nonce of each incarnation of a master.
    first_nonce_by_incarnation: BTreeMap<u64, u64>,
    dropped: DroppedMessage,
}

impl ReplicationBugInjector {
    pub(super) fn new(bug: Option<ReplicationBug>, random: SeededRng) -> ReplicationBugInjector {
        ReplicationBugInjector {
            bug,
            random,
            frames: FrameBuilder::new(),
            pages_before_truncation: BTreeMap::new(),
            first_nonce_by_incarnation: BTreeMap::new(),
            dropped: DroppedMessage::default(),
        }
    }

    pub(super) fn has_bug(&self) -> bool {
        self.bug.is_some()
    }

    pub(super) fn is(&self, bug: ReplicationBug) -> bool {
        self.bug == Some(bug)
    }

    /// May remove a message from what a master returns.
    pub(super) fn tamper_fetched(&mut self, fetched: &mut QueueFetchResult) {
        if self.is(ReplicationBug::OneMessageDropped) {
            fetched.records.retain(|record| !self.dropped.is(record.queue, record.offset));
        }
    }

    /// Applies the planted bug to a broker's settings before it starts.
    pub(super) fn tamper_settings(&self, replication: &mut ReplicationConfig) {
        if self.is(ReplicationBug::MinimumTooLow) {
            replication.min_in_sync = 1;
        }
        if self.is(ReplicationBug::LeaseTooLong) {
            replication.lease_ms = LONG_LEASE_MS;
        }
        replication.skips_unrepaired = self.is(ReplicationBug::SkipsWhileOffline);
        if self.is(ReplicationBug::SkipsRepairable) {
            (replication.repair_wait_ms, replication.skips_unrepaired) = (0, true);
        }
        if self.is(ReplicationBug::EpochIdsIgnored) {
            replication.epoch_id = 1;
        }
    }

    /// How often a master crashes at its start, in percent, and after how many actions at most. Two
    /// epochs have the same number only then.
    pub(super) fn start_crash_percent_and_actions(&self) -> (u64, u64) {
        if self.is(ReplicationBug::EpochIdsIgnored) { (70, 30) } else { (20, 30) }
    }

    /// Applies the planted bug to a slave's disk operation before it starts.
    pub(super) fn tamper_slave_op(&mut self, slave: usize, disk: &SimDisk, op: &mut DiskOp) {
        match op {
            DiskOp::Write { durable, .. } if self.is(ReplicationBug::TakenIsDurable) => {
                *durable = self.random.percent(50);
            }
            DiskOp::WriteReplicaPage { bytes, .. } => {
                let Some((mut page, counter)) = ReplicaPage::decode(bytes) else { return };
                if let PendingTruncation::Truncate(to) = page.truncation {
                    if self.is(ReplicationBug::CutIsForgotten) {
                        self.pages_before_truncation.insert(slave, disk.replica_page().to_vec());
                    }
                    page.truncation = PendingTruncation::Truncate(self.truncation_point(disk, to));
                } else if self.is(ReplicationBug::BelievesMaster) {
                    page.is_master = true;
                }
                if self.is(ReplicationBug::PromiseIsForgotten) {
                    page.promised_epoch = 0;
                }
                *bytes = page.encode(counter);
            }
            _ => {}
        }
    }

    /// Where a slave truncates its log when it should do so at `to`.
    fn truncation_point(&self, disk: &SimDisk, to: u64) -> u64 {
        let block = BLOCK_BYTES as u64;
        let before = |end: u64| {
            let mut starts = (0..end / block).rev().map(|at| at * block);
            starts.find(|at| unit_at(disk, *at).is_some()).unwrap_or(end)
        };
        match self.bug {
            Some(ReplicationBug::CutsTooMuch) => before(to),
            Some(ReplicationBug::CutsTooLittle) => {
                to + unit_at(disk, to).map_or(0, |unit| unit.len() as u64)
            }
            Some(ReplicationBug::CutsBelowWatermark) => (0..20).fold(to, |to, _| before(to)),
            _ => to,
        }
    }

    /// Rewrites a response to a slave so that its watermark is the log's end.
    fn inflate_watermark(
        &mut self,
        frame: &Frame<'_>,
        response: &ReplicateFetchAnswer<'_>,
    ) -> Vec<u8> {
        let opcode = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        let args = ReplicateFetchAnswerArgs {
            position: response.position(),
            segment: response.segment(),
            segment_bytes: response.segment_bytes(),
            gap_bytes: response.gap_bytes(),
            first: response.first(),
            end: response.end(),
            watermark: response.end(),
            sent_us: response.sent_us(),
            ..ReplicateFetchAnswerArgs::default()
        };
        let mut tampered = Vec::new();
        self.frames.response(&mut tampered, opcode, correlation, frame.records.len(), |fbb| {
            ReplicateFetchAnswer::create(fbb, &args)
        });
        tampered.extend_from_slice(frame.records);
        tampered
    }

    /// May make pop nonces restart from zero in each incarnation of a master.
    pub(super) fn tamper_nonces(
        &mut self,
        incarnation: u64,
        mut popped: Vec<(PoppedEntry, ReceivedRecord)>,
    ) -> Vec<(PoppedEntry, ReceivedRecord)> {
        if self.is(ReplicationBug::NoncesRepeat) {
            for (one, _) in &mut popped {
                one.nonce -=
                    *self.first_nonce_by_incarnation.entry(incarnation).or_insert(one.nonce);
            }
        }
        popped
    }

    /// May append a unit of the slave's own that repeats the last message it wrote.
    pub(super) fn maybe_append_slave_own_unit(
        &mut self,
        disk: &mut SimDisk,
        position: u64,
        units: &[u8],
    ) {
        if !self.is(ReplicationBug::SlaveFiresTimers) {
            return;
        }
        let end = position + units.len() as u64;
        let starts = (position..end).step_by(BLOCK_BYTES);
        let messages = starts
            .filter_map(|at| unit_at(disk, at))
            .filter_map(|unit| duplicate_last_message(unit, end));
        if let Some(unit) = messages.last()
            && disk.contains_range(end, unit.len() as u64)
            && unit_at(disk, end).is_none()
        {
            disk.corrupt_unit(end..end + unit.len() as u64, &unit);
        }
    }

    /// Restores the replica page from before the truncation, after a crash during startup.
    pub(super) fn revert_page(&mut self, broker: usize, disks: [&mut SimDisk; 2]) {
        let Some(page) = self.pages_before_truncation.remove(&broker) else { return };
        for disk in disks {
            for (block, bytes) in (0..).zip(page.chunks(BLOCK_BYTES)) {
                disk.write_page(block, bytes);
            }
        }
    }

    /// Drops the saved page after a successful start.
    pub(super) fn drop_saved_page(&mut self, broker: usize) {
        self.pages_before_truncation.remove(&broker);
    }

    /// Whether a crash during this broker's start would revert its replica page.
    pub(super) fn may_revert_page(&self, broker: usize) -> bool {
        self.pages_before_truncation.contains_key(&broker)
    }
}

/// Builds a unit at `position` that has the last message of another one, under the next offset of
/// its queue.
fn duplicate_last_message(unit: &[u8], position: u64) -> Option<Vec<u8>> {
    let header = UnitHeader::read(unit)?;
    let mut at = UNIT_HEADER_BYTES;
    let mut last = None;
    while let Ok((next, found)) = record::read_at(unit, at) {
        if found.is_some_and(|found| found.header.prefix.kind == RecordKind::Message as u8) {
            last = Some(at..next);
        }
        at = next;
    }
    let mut message = unit[last?].to_vec();
    let (record_header, _) = RecordHeader::mut_from_prefix(&mut message).ok()?;
    record_header.position = (position + UNIT_HEADER_BYTES as u64).into();
    record_header.offset = (record_header.offset.get() + 1).into();
    record_header.update_checksum();
    let bytes = (UNIT_HEADER_BYTES + message.len()).next_multiple_of(BLOCK_BYTES);
    let header = UnitHeader::new(
        bytes as u32,
        position,
        header.epoch.get(),
        header.shard.get() as u16,
        header.flushed_position.get(),
        header.log_id.get(),
        header.snapshot_position.get(),
        header.epoch_id.get(),
    );
    let mut unit = [header.as_bytes(), &message].concat();
    let end = unit.len();
    unit.resize(bytes, 0);
    record::write_padding(&mut unit[end..], false);
    Some(unit)
}

impl ReplicaSimulation {
    /// May add `OffsetOutOfRange` to a slave's response, for offsets that its log does not reach
    /// yet.
    pub(super) fn tamper_slave_fetch(
        &self,
        slave: usize,
        targets: &[FetchTarget],
        fetched: &mut Vec<QueueFetchResult>,
    ) {
        if !self.planted.is(ReplicationBug::SlaveDeniesOffsets) {
            return;
        }
        let core = self.brokers[slave].host.core.as_ref();
        let end = core.map_or(0, |core| core.metrics().flushed);
        for &FetchTarget { queue, offset, .. } in targets {
            let before = offset
                .checked_sub(1)
                .and_then(|last| self.oracle.consumed_number_and_position(queue, last));
            let has_result = fetched.iter().any(|got| got.queue == queue);
            if !has_result && before.is_some_and(|(_, position)| position >= end) {
                fetched.push(QueueFetchResult {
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

    /// May announce topics as soon as the master has written their records.
    pub(super) fn announce_topics_early(&mut self, unit: &[u8]) {
        let mut at = UNIT_HEADER_BYTES;
        while self.planted.is(ReplicationBug::TopicIsToldTooEarly)
            && let Ok((next, found)) = record::read_at(unit, at)
        {
            if found.is_some_and(|found| found.header.prefix.kind == RecordKind::Topic as u8) {
                let created =
                    self.clients[ADMIN].awaiting_response.values().filter_map(
                        |intent| match intent {
                            RequestIntent::CreateTopic { topic } => Some(format!("t{topic}")),
                            _ => None,
                        },
                    );
                self.oracle.announced_topics.extend(created);
            }
            at = next;
        }
    }

    /// Applies the planted bug to a replication frame. Returns whether the connection breaks
    /// instead.
    pub(super) fn tamper_frame_breaks_link(
        &mut self,
        link: u64,
        to_master: bool,
        bytes: &mut Vec<u8>,
    ) -> bool {
        if self.planted.bug.is_none() {
            return false;
        }
        let parsed = frame::parse(bytes, u32::MAX);
        let frame = parsed.expect("brokers send frames").expect("brokers send whole frames");
        if frame.header.opcode() != Some(Opcode::ReplicateFetch) {
            return false;
        }
        if !to_master {
            let response = frame::read_table::<ReplicateFetchAnswer<'_>>(frame.table);
            if let Ok(response) = &response
                && self.planted.is(ReplicationBug::SlaveShowsAll)
            {
                let tampered = self.planted.inflate_watermark(&frame, response);
                *bytes = tampered;
                return false;
            }
            return response.is_ok_and(|a| a.gap_bytes() > 0)
                && self.planted.is(ReplicationBug::HoleIsDamage);
        }
        let Ok(request) = frame::read_table::<ReplicateFetch<'_>>(frame.table) else {
            return false;
        };
        let Some((master, sent)) =
            self.links.get(&link).map(|link| (link.master, link.last_sent_end_and_us))
        else {
            return false;
        };
        let now_us = self.now_us;
        let arrived_us = self.brokers[master].now(now_us).mono_us;
        let Some(core) =
            self.brokers[master].host.core.as_ref().filter(|_| self.brokers[master].is_master())
        else {
            return false;
        };
        let mut flushed = request.flushed();
        let mut sent_us = request.sent_us();
        match self.planted.bug {
            Some(ReplicationBug::SentIsAcknowledged) => {
                (flushed, sent_us) = (flushed.max(sent.0), sent_us.max(sent.1));
            }
            Some(ReplicationBug::LeaseFromArrival) => sent_us = sent_us.max(arrived_us),
            Some(ReplicationBug::SeenTooEarly) => flushed = flushed.max(core.metrics().flushed),
            Some(ReplicationBug::JoinsTooEarly) => {
                let began = self.brokers[master].log_end_at_start;
                let first = unit_at(&self.brokers[master].host.disk, began);
                let end = began + first.map_or(0, |unit| unit.len() as u64);
                (flushed, sent_us) = (flushed.max(end), sent_us.max(sent.1));
            }
            _ => return false,
        }
        let correlation = frame.header.correlation.get();
        let mut tampered = Vec::new();
        let frames = &mut self.planted.frames;
        frames.request(&mut tampered, Opcode::ReplicateFetch, 0, correlation, &[], |fbb| {
            ReplicateFetch::create(
                fbb,
                &ReplicateFetchArgs { flushed, sent_us, ..Default::default() },
            )
        });
        *bytes = tampered;
        false
    }
}
