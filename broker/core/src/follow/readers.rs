//! What readers see at a slave: the tables of the log that it copies, served by the code of a master.
//!
//! The tables follow the log record by record, as replay builds them. They get a record only when it
//! is below the watermark, so nothing that a reader sees is taken back by a fail-over, and no answer
//! needs a check of its own. What only a master needs is not kept: pending timers, open transactions
//! and the numbers of producers. A promoted slave replays its log.
//!
//! The same tables give the rows for the indexes of full segments, which a slave writes in any case.
//! So they cost little while nobody reads. And they know the log, so damage is found and repaired from
//! here, as at a master.
//!
//! Invariants:
//! - the log gets no new record: requests that would write one are refused with `NotMaster`;
//! - nothing is served before the tables are whole, which takes a snapshot after a first copy. Tables
//!   that were made from a damaged log are made again after its repair, when the shard is opened again.
//!   The master has what is missing;
//! - what the slave does not have yet is waited for, and never reported as missing.

use crate::calls::runner::FunctionUsage;
use crate::config::{Figures, ShardConfig};
use crate::context::role::Role;
use crate::discard::Permit;
use crate::format::NEWER;
use crate::hole::Hole;
use crate::index::Entry;
use crate::log::epochs::Epoch;
use crate::log::error::OpenError;
use crate::log::recovery::{Replayed, replay_copy};
use crate::log::replica_page::{Page, PageFile};
use crate::log::{Resume, Segment};
use crate::peer::{Change, QueueId};
use crate::position::{LogPosition, QueueOffset};
use crate::reads::ReadId;
use crate::replicate::Replicas;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::{ConnectionId, DamagedRange, DiskError, LogFiles, Memory, Now, Outbox};
use crate::shard::Shard;
use crate::shard::open::Parts;
use crate::state::replay::Tables;
use crate::state::snapshot::{self, Item};
use crate::state::{Surroundings, records as state};
use crate::timers::Timers;
use crate::topics::changes::HomeState;
use ringmq_access::{Caller, User};
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record::{self, FLAG_DELAYED, Kind, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The newest units stay in memory for this long after the last fetch.
const KEEP_US: u64 = 60_000_000;
/// Pause before a request that came too early is sent again.
const RETRY_AFTER_MS: u32 = 200;

/// A shard that only serves reads, from the part of the log below the high watermark.
pub(crate) struct Readers<M: Memory> {
    shard: Shard<M>,
    /// Records of state count: the log is known from its beginning, or a snapshot has begun.
    has_state: bool,
    /// The tables have everything that the log says.
    is_whole: bool,
    /// Until the watermark is known to be here, readers might see what a fail-over takes back.
    serves_from: LogPosition,
    /// Queues had gaps when the log was opened. An index does not say whether they are holes, and the
    /// records that do may be yet to come.
    gaps: Gaps,
    /// Ranges without units that no known hole covers.
    fenced: Vec<DamagedRange>,
    regained: Regained,
    /// A record that cannot be.
    fault: Option<&'static str>,
    /// When a consumer last fetched, in `Now::mono_us`.
    fetched_us: Option<u64>,
}

/// What is known of gaps from before the last start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Gaps {
    Unexplained,
    /// The master punched them before its log ended here.
    ExplainedAt(LogPosition),
}

/// What a repair brought back that the tables were made without.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Regained {
    Nothing,
    /// The tables are to be made again as soon as nothing else is missing.
    Something,
    /// The shard is to be opened again.
    All,
}

impl<M: Memory> Readers<M> {
    /// Replays a copied log up to `until`, the last known watermark.
    pub(crate) fn open(
        config: ShardConfig,
        memory: M,
        files: &mut dyn LogFiles,
        (page, until): (&Page, LogPosition),
        now: Now,
    ) -> Result<Readers<M>, OpenError> {
        let mut replay = |LogPosition(until)| {
            let mut tables = Tables::new(&config, false, now);
            let mut replayed = replay_copy(&config, files, page, until, &mut tables)?;
            let log = (&replayed.segments, &replayed.fenced[..]);
            if tables.remove_lacking_indexes(log, files)? {
                tables = Tables::new(&config, false, now);
                replayed = replay_copy(&config, files, page, until, &mut tables)?;
            }
            let is_whole = is_whole(&replayed, &tables);
            Result::<_, OpenError>::Ok((tables, replayed, is_whole))
        };
        let mut read = replay(until)?;
        if !read.2 {
            // The snapshot that tells the state before the last holes is named after them.
            read = replay(LogPosition::MAX)?;
        }
        let (mut tables, replayed, is_whole) = read;
        let Replayed { mut segments, end, content_end, epoch, records, mut fenced, .. } = replayed;
        fenced.retain(|range| !tables.state.holes.cover(range.from, range.to));
        if !is_whole {
            tables.state.forget_all_but_queues();
        }
        // No offset is given out here, so none is skipped because of damage.
        tables.finish(Vec::new(), &segments, 0);
        let Tables { mut state, rows, touched, indexes, last_ms, .. } = tables;
        state.pops.open(epoch, now);
        for (number, pages) in indexes {
            segments[number as usize].index = Some(pages);
        }
        state.queues.show_all();
        let has_gap = (0..state.queues.slots()).any(|slot| state.queues.at(slot).has_gap());
        let gaps = if has_gap { Gaps::Unexplained } else { Gaps::ExplainedAt(LogPosition::ZERO) };
        (state.marks, state.transactions, state.sequences) = Default::default();
        state.latest = Default::default();
        let resume = Resume { segments, end, rows, snapshot: 0, named: 0 };
        let epoch_of_copy = Epoch { number: epoch, id: 0, start: LogPosition(end) };
        let parts = Parts {
            state,
            timers: Timers::default(),
            touched,
            unsure: BTreeSet::new(),
            last_ms,
            snapshot: (0, 0),
            replicas: Replicas::new(PageFile::default(), epoch_of_copy),
            damage: Vec::new(),
            figures: Figures { replayed: records, ..Figures::default() },
        };
        let home = (config.shard == HOME_SHARD).then(|| HomeState::of_copy(config.shards));
        let mut shard = Shard::assemble(config, memory, (epoch, resume), parts, home, now);
        shard.cx.role = Role::Slave { is_partial: false, has_master: false };
        shard.cx.epoch_is_durable = true;
        shard.cx.repairs.has_replicas = true;
        // Only the master knows that no replica has a range, and readers go to it if they get nothing here.
        shard.cx.repairs.set_lacks_replica(true, now);
        let (serves_from, fault, fetched_us) = (LogPosition(content_end), None, None);
        shard.scrubber.look_at(&fenced);
        Ok(Readers {
            shard,
            has_state: is_whole,
            is_whole,
            serves_from,
            gaps,
            fenced,
            regained: Regained::Nothing,
            fault,
            fetched_us,
        })
    }

    /// Serves nothing before the tables have the record of a hole at this position. As a master, this
    /// broker may have punched it before its page had a watermark that covers the record.
    pub(crate) fn await_hole(&mut self, position: LogPosition) {
        if let Gaps::ExplainedAt(end) = &mut self.gaps {
            *end = position.max(*end);
        }
    }

    /// Serves nothing before it has caught up: the records of holes may be lost with the end of the log.
    pub(crate) fn await_master(&mut self) {
        self.gaps = Gaps::Unexplained;
    }

    /// The log of the master ends here.
    pub(crate) fn hear_end(&mut self, end: LogPosition) {
        if self.gaps == Gaps::Unexplained {
            self.gaps = Gaps::ExplainedAt(end);
        }
    }

    /// A block for units that come.
    pub(crate) fn allocate(&mut self, bytes: usize) -> M::Block {
        self.shard.cx.log.allocate(bytes)
    }

    /// End of the records that the tables have.
    pub(crate) fn end(&self) -> LogPosition {
        LogPosition(self.shard.cx.log.appended())
    }

    /// The log continues at `next`: it begins there, or has a hole before it.
    pub(crate) fn skip_to(&mut self, segment: Option<Segment>, next: LogPosition) {
        let log = &mut self.shard.cx.log;
        segment.into_iter().for_each(|segment| log.begin_copied(segment));
        let epoch = log.epoch();
        log.end_copied(next, epoch);
    }

    /// Notes that no unit lies in this range: a hole, as a later record says, or damage. Records of state
    /// may have lain there too. A later snapshot has what they said.
    pub(crate) fn lacks(&mut self, from: LogPosition, to: LogPosition) {
        let (from, to) = (from.0, to.0);
        (self.has_state, self.is_whole) = (false, false);
        let cx = &mut self.shard.cx;
        cx.indexes.gaps_until = to;
        cx.state.forget_all_but_queues();
        cx.state.pops.open(cx.log.epoch(), cx.now);
        match self.fenced.last_mut() {
            Some(last) if last.to == from => last.to = to,
            _ => self.fenced.push(DamagedRange { from, to, what: "no write unit begins here" }),
        }
    }

    /// What lies at this position may be damaged, and not a hole.
    pub(crate) fn suspect(&mut self, position: LogPosition) {
        self.shard.cx.reads.is_damaged(position.0);
    }

    /// A corrupt unit begins at this position. A promotion must read its segment, to find its intact records.
    pub(crate) fn note_corrupt(&mut self, segment: Segment, position: LogPosition) {
        self.shard.cx.log.begin_copied(segment);
        self.shard.cx.log.note_corrupt(position);
    }

    /// Keeps units that are about to be taken in memory, if anyone fetches.
    pub(crate) fn keep(&mut self, range: (LogPosition, LogPosition), block: Option<&Rc<M::Block>>) {
        let cx = &mut self.shard.cx;
        let is_read = self.fetched_us.is_some_and(|at_us| cx.now.mono_us < at_us + KEEP_US);
        match block.filter(|_| is_read) {
            Some(block) => cx.log.keep_copied(range, block),
            // The units in memory have no gaps between them.
            None if cx.log.tail.bytes() > 0 => cx.log.tail.clear(),
            None => {}
        }
    }

    /// Takes the records of a unit that was checked, is durable here and on all replicas. After it
    /// the log continues at `next`. Returns the holes that the master has punched.
    pub(crate) fn take(&mut self, segment: Segment, unit: &[u8], next: LogPosition) -> Vec<Hole> {
        let (mut at, mut holes) = (UNIT_HEADER_BYTES, Vec::new());
        let (position, epoch) = UnitHeader::read(unit)
            .map_or((u64::MAX, 0), |header| (header.position.get(), header.epoch.get()));
        if position == 0 {
            (self.has_state, self.is_whole) = (true, true);
        }
        self.shard.cx.log.begin_copied(segment);
        while at < unit.len()
            && let Ok((after, found)) = record::read_one(unit, at)
        {
            if let Some(found) = found {
                self.take_record(segment, &found, &mut holes);
            }
            at = after;
        }
        self.shard.cx.log.end_copied(next, epoch);
        holes
    }

    fn take_record(&mut self, segment: Segment, found: &RecordRef<'_>, holes: &mut Vec<Hole>) {
        let header = found.header;
        let kind = Kind::from_code(header.prefix.kind);
        if kind == Some(Kind::Message) {
            return self.take_message(segment, found);
        }
        let cx = &mut self.shard.cx;
        cx.log.note_copied(None, found);
        let Some(kind) = kind else {
            self.fault = Some(NEWER);
            return;
        };
        let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        match kind {
            Kind::Snapshot => self.take_slice(found.payload),
            Kind::Epoch | Kind::Half | Kind::TransactionEnd => {}
            _ if !self.has_state => {}
            Kind::Timer if header.offset.get() == 0 => {
                cx.state.delayed.set(queue, header.store_ms.get());
            }
            Kind::Timer => {}
            Kind::TimerEnd => {
                let ended = state::read_timer(found.payload);
                ended.into_iter().for_each(|(_, queue)| cx.state.delayed.end(queue));
            }
            kind => self.apply(kind, found, holes),
        }
    }

    fn take_message(&mut self, segment: Segment, found: &RecordRef<'_>) {
        let (cx, header) = (&mut self.shard.cx, found.header);
        let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        let slot = match cx.state.queues.slot(id) {
            Some(slot) => slot,
            // It was appended before the deletion of its topic took effect.
            None if self.is_whole && cx.state.registry.is_deleted(id.topic) => {
                cx.log.note_copied(None, found);
                return;
            }
            None => cx.state.queues.slot_or_new(id),
        };
        let put = cx.log.note_copied(Some(slot), found);
        if header.flags.get() & (FLAG_DELAYED | record::FLAG_MOVED) == FLAG_DELAYED {
            cx.state.delayed.end(id);
        }
        let (queue, offset) = (cx.state.queues.at_mut(slot), QueueOffset(header.offset.get()));
        if queue.next == 0 && queue.chunks.is_empty() && queue.stretches.is_empty() {
            queue.begin_at(offset);
        }
        if offset < queue.next_offset() {
            self.fault = Some("its queue offset was given before");
            return;
        }
        // The messages between them lay in a hole.
        queue.skip_to(offset);
        let entry = Entry {
            place: put.place,
            row: put.row,
            bytes: header.prefix.length.get(),
            tag_hash: header.tag_hash.get(),
            latest_ms: header.store_ms.get(),
        };
        if queue.push(segment.number, entry) {
            cx.sealing.touch(segment.number, slot);
        }
        queue.visible = queue.next;
        cx.woken.append(&mut queue.waiting);
    }

    /// Takes a slice of a snapshot. The tables of a first copy begin with one. Later slices may bring
    /// topics and groups that this shard lacked at the master.
    fn take_slice(&mut self, payload: &[u8]) {
        let Readers { shard, has_state, is_whole, fault, .. } = self;
        let (state, was_whole) = (&mut shard.cx.state, *is_whole);
        let read = snapshot::read(payload, |item| {
            let is_needed = match &item {
                Item::Begin { .. } => {
                    *has_state = true;
                    return;
                }
                Item::End { .. } => {
                    *is_whole = *has_state;
                    return;
                }
                Item::Registry { .. } | Item::Change(_) | Item::Trashed(_) | Item::Freed(_) => true,
                Item::Recalled(_) | Item::Fired(_) | Item::Moved(..) | Item::Behind(..) => false,
                Item::Half(..) | Item::Ended(..) | Item::Sent(..) | Item::Latest(..) => false,
                _ => !was_whole,
            };
            if is_needed && *has_state {
                state.restore(item);
            }
        });
        if read.is_none() {
            *fault = Some(NEWER);
        }
        if *is_whole && !was_whole {
            let topics = state.queues.topics();
            let gone = topics.filter(|topic| state.registry.is_deleted(*topic));
            for topic in gone.collect::<BTreeSet<u32>>() {
                shard.cx.woken.extend(state.forget_topic(topic, &mut Permit::replay()));
            }
            let slots = 0..state.queues.slots();
            slots.for_each(|slot| state.queues.at_mut(slot).begin_at_first());
            let holes: Vec<Hole> = state.holes.iter().cloned().collect();
            holes.iter().for_each(|hole| self.expire(hole));
        }
    }

    fn apply(&mut self, kind: Kind, found: &RecordRef<'_>, holes: &mut Vec<Hole>) {
        let cx = &mut self.shard.cx;
        // Requests that wait there get what has changed.
        let changed: Vec<u32> = match kind {
            Kind::Owner => {
                let owner = state::read_owner(found.payload);
                owner.and_then(|owner| cx.state.queues.slot(owner.queue)).into_iter().collect()
            }
            Kind::Topic => match state::read_change(found.payload).map(|change| change.change) {
                Some(Change::Topic { id, .. } | Change::TopicDeleted { id }) => {
                    cx.state.queues.slots_of(id).to_vec()
                }
                _ => Vec::new(),
            },
            _ => Vec::new(),
        };
        for slot in changed {
            cx.woken.append(&mut cx.state.queues.at_mut(slot).waiting);
        }
        let (segments, is_damaged) = (&BTreeMap::new(), !self.fenced.is_empty());
        if let Err(fault) = cx.state.apply(kind, found, Surroundings { segments, is_damaged }) {
            self.fault = Some(fault);
        }
        if kind == Kind::Hole
            && let Some(hole) = Hole::read(found.payload)
        {
            self.expire(&hole);
            holes.push(hole);
        }
    }

    /// A hole is about to be punched: what it had has expired.
    fn expire(&mut self, hole: &Hole) {
        let cx = &mut self.shard.cx;
        if let Some(segment) = cx.log.segment_of(hole.base) {
            hole.topics.iter().for_each(|topic| {
                cx.state.expire_through(*topic, segment.number, &mut Permit::replay());
            });
        }
        let holes = &cx.state.holes;
        self.fenced.retain(|range| !holes.cover(range.from, range.to));
    }

    /// Whether the tables have all of the first segment and its index, or do without: then it may be
    /// deleted.
    pub(crate) fn retire(&mut self, segment: &Segment) -> bool {
        let Shard { cx, upkeep, timers, .. } = &mut self.shard;
        segment.end() <= cx.log.appended() && upkeep.retire_copied(cx, timers, segment)
    }

    /// Whether the index of a segment is written.
    pub(crate) fn has_index(&self, base: u64) -> bool {
        self.shard.cx.log.segment_of(base).is_some_and(|segment| segment.index.is_some())
    }
}

/// Whether replay found all that the log says of topics, groups and offsets.
fn is_whole(replayed: &Replayed, tables: &Tables) -> bool {
    let from = match replayed.snapshot {
        Some(begin) if tables.has_snapshot => begin,
        None if replayed.segments.front().is_some_and(|first| first.base == 0) => 0,
        _ => return false,
    };
    replayed.fenced.iter().all(|range| range.to <= from)
}

/// Requests that write no record.
fn is_read(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Fetch
            | Opcode::QueryOffsets
            | Opcode::SearchOffsets
            | Opcode::GetMessage
            | Opcode::FindMessages
            | Opcode::QueryLag
            | Opcode::CountMessages
            | Opcode::DescribeTopic
            | Opcode::ListTopics
            | Opcode::QueryQueues
            | Opcode::ListGroups
            | Opcode::ListFunctions
    )
}

impl<M: Memory> Readers<M> {
    /// Serves a request. `watermark`: the last that was heard of.
    pub(crate) fn request(
        &mut self,
        connection: ConnectionId,
        frame: Frame<'_>,
        (watermark, now): (LogPosition, Now),
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let asker = ReplyTo::of(connection, &frame);
        let Some(opcode) = frame.header.opcode().filter(|opcode| is_read(*opcode)) else {
            let text = format!(
                "this broker is a read-only slave of replica set {}: ask the name server for its \
                 master",
                self.shard.cx.config.broker
            );
            return Err(refuse(Status::NotMaster, text));
        };
        self.check_serving(watermark)?;
        self.shard.cx.now = now;
        if opcode == Opcode::Fetch {
            self.fetched_us = Some(now.mono_us);
        }
        self.shard.dispatch(asker, frame, out).map_err(|refused| match refused.status {
            Status::UnknownTopic | Status::UnknownGroup => {
                let text = format!("{}; only the master knows whether it is new", refused.message);
                Refuse { retry_after_ms: RETRY_AFTER_MS, ..refuse(Status::NotReady, text) }
            }
            _ => refused,
        })
    }

    /// See [`Shard::user`].
    pub(crate) fn user(&self, name: &str) -> Result<Option<&User>, String> {
        if !self.is_whole {
            let why =
                "this slave is still catching up with its master, and does not know all users";
            return Err(why.to_owned());
        }
        Ok(self.shard.user(name))
    }

    /// Checks that the sender of a request may send it.
    pub(crate) fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Handled {
        if let Err(why) = self.user("")
            && !caller.is_server()
        {
            return Err(Refuse { retry_after_ms: RETRY_AFTER_MS, ..refuse(Status::NotReady, why) });
        }
        self.shard.cx.check_caller(caller, frame)
    }

    /// Lists show what this reader may see.
    pub(crate) fn read_for(&mut self, caller: Option<&Caller>) {
        self.shard.cx.reader = caller.filter(|caller| !caller.is_server()).cloned();
    }

    fn knows_gaps(&self) -> bool {
        matches!(self.gaps, Gaps::ExplainedAt(end) if end <= self.end())
    }

    fn check_serving(&self, watermark: LogPosition) -> Handled {
        let why = match (self.fault, self.fenced.first()) {
            (Some(NEWER), _) => format!("it cannot read a record of its log: {NEWER}"),
            (Some(fault), _) => format!("its log has an invalid record: {fault}"),
            (None, Some(DamagedRange { from, to, .. })) => {
                format!("its log is corrupt from {from} to {to}")
            }
            (None, None) if !self.is_whole => "it is still catching up with its master".to_owned(),
            (None, None) if watermark < self.serves_from => {
                "it has not heard from its master since it started".to_owned()
            }
            (None, None) if !self.knows_gaps() => {
                "it has started and does not know yet which messages have expired".to_owned()
            }
            (None, None) => return Ok(()),
        };
        let broker = &self.shard.cx.config.broker;
        let text = format!("this slave of replica set {broker} cannot serve reads: {why}");
        Err(Refuse { retry_after_ms: RETRY_AFTER_MS, ..refuse(Status::NotReady, text) })
    }

    /// A read for a reader, or for an index, has ended.
    pub(crate) fn read_ended(
        &mut self,
        read: ReadId,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        self.shard.read_ended(read, result, out);
    }

    /// The index of a segment was written, or could not be.
    pub(crate) fn index_written(
        &mut self,
        base: u64,
        result: Result<crate::index::Indexed, DiskError>,
    ) {
        let Shard { cx, upkeep, .. } = &mut self.shard;
        upkeep.index_ended(cx, base, result);
    }

    /// The master sent a range of its log, or could not.
    pub(crate) fn replica_answered(
        &mut self,
        result: Result<&[u8], String>,
        out: &mut Outbox<M::Block>,
    ) {
        let Shard { cx, scrubber, .. } = &mut self.shard;
        scrubber.answered(cx, result, out);
    }

    /// A damaged range was written over, or could not be.
    pub(crate) fn mended(&mut self, result: Result<(), DiskError>, out: &mut Outbox<M::Block>) {
        let Shard { cx, scrubber, .. } = &mut self.shard;
        let Some(whole) = scrubber.mended(cx, result, out) else { return };
        let is_in = |range: &DamagedRange| range.from < whole.end && whole.start < range.to;
        if self.fenced.iter().any(is_in) {
            self.regained = Regained::Something;
            cx.log.segment_of(whole.start).into_iter().for_each(|s| cx.indexes.note_lack(s.base));
        }
    }

    /// Whether a repair brought back what the tables lack, so that the shard must be opened again. True
    /// at most once.
    pub(crate) fn is_outdated(&mut self) -> bool {
        let Shard { cx, scrubber, .. } = &self.shard;
        let is_whole = |range: &DamagedRange| {
            // The index of a full segment must have everything, because a new start goes by it.
            let segment = cx.log.segment_of(range.from);
            !scrubber.has_damage(range) && segment.is_none_or(|segment| cx.has_all_rows(&segment))
        };
        let can_open = cx.role.has_master() && !cx.stopping && cx.log.failed().is_none();
        let is_outdated = self.regained == Regained::Something
            && can_open
            && !scrubber.is_urgent()
            && self.fenced.iter().all(is_whole);
        if is_outdated {
            self.regained = Regained::All;
        }
        is_outdated
    }

    /// Whether the log is known to be corrupt, or has ranges without units that no hole explains.
    pub(crate) fn is_damaged(&self) -> bool {
        !self.fenced.is_empty() || self.shard.scrubber.knows_damage()
    }

    /// The disk failed: nothing more is written.
    pub(crate) fn fail(&mut self, why: &str) {
        self.shard.cx.log.fail(why.to_owned());
    }

    /// A connection was closed.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        let Shard { cx, fetches, lookups, .. } = &mut self.shard;
        fetches.close(cx, connection);
        lookups.close(connection);
    }

    /// Whether records may be sent from file to socket.
    pub(crate) fn can_transfer(&mut self, can: bool) {
        self.shard.cx.can_transfer = can;
    }

    /// See [`ShardConfig::take_over`].
    pub(crate) fn take_over(&mut self, new: &ShardConfig) {
        self.shard.cx.config.take_over(new);
        self.shard.scrubber.rate_changed(self.shard.cx.now.mono_us);
    }

    /// Answers requests whose messages have come, writes indexes, and looks for damage. `has_master`: the
    /// slave copies at present.
    pub(crate) fn step(&mut self, now: Now, has_master: bool, out: &mut Outbox<M::Block>) {
        let shard = &mut self.shard;
        shard.cx.now = now;
        shard.cx.role = Role::Slave { is_partial: shard.cx.role.is_partial(), has_master };
        // What waits since before a hole is not judged by a part of the tables. A snapshot may come before
        // the record that says what expired with the hole.
        let is_partial = !self.is_whole || !self.fenced.is_empty();
        shard.cx.role = Role::Slave { is_partial, has_master };
        if shard.fetches.next_due().is_some_and(|due| due <= now.mono_us) {
            shard.fetches.expire(&mut shard.cx, out);
        }
        let woken = shard.cx.take_woken();
        if !woken.is_empty() {
            shard.serve_woken(woken, out);
        }
        let Shard { cx, lookups, upkeep, timers, scrubber, replicas, .. } = shard;
        lookups.step(cx, out);
        // Rows that lack something make no index any more.
        if self.regained != Regained::All {
            upkeep.step_copied(cx, timers, out);
            scrubber.step(cx, replicas, out);
        }
        shard.end_held_reads(out);
    }

    /// The master's log lacks no deploy from here on.
    pub(crate) fn call_functions_from(&mut self, position: LogPosition) {
        self.shard.cx.functions_from = position;
    }

    /// Lets readers call functions. Only in a tick, so that the master's acknowledgements do not wait.
    pub(crate) fn step_calls(&mut self, out: &mut Outbox<M::Block>) {
        self.shard.end_revoked_polls(out);
        self.shard.step_calls(out);
    }

    /// See [`Shard::function_usage`].
    pub(crate) fn function_usage(&self) -> Vec<FunctionUsage> {
        self.shard.function_usage()
    }

    /// Answers everything that waits, because the shard stops.
    pub(crate) fn stop(&mut self, out: &mut Outbox<M::Block>) {
        let Shard { cx, fetches, lookups, .. } = &mut self.shard;
        cx.stopping = true;
        fetches.end_all(cx, out);
        lookups.end_all(cx, out);
        self.shard.end_calls(out);
    }

    /// Whether no index is being written.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.shard.cx.sealing.is_writing() && !self.shard.upkeep.is_writing()
    }

    /// When the next step is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        let Shard { cx, fetches, lookups, upkeep, scrubber, .. } = &self.shard;
        let readers = fetches
            .next_due()
            .into_iter()
            .chain(lookups.next_wake())
            .chain(self.shard.calls_wake());
        if self.regained == Regained::All {
            return readers.min();
        }
        let upkeep = upkeep.next_wake(cx).into_iter().chain(cx.sealing.next_wake());
        readers.chain(upkeep).chain(scrubber.next_wake(cx)).min()
    }

    /// What was read here.
    pub(crate) fn figures(&self) -> Figures {
        let Shard { cx, fetches, scrubber, .. } = &self.shard;
        let mut figures = Figures {
            queues: cx.state.queues.len() as u64,
            topics: cx.state.registry.topics().len() as u64,
            waiting_fetches: fetches.len() as u64,
            tail_bytes: cx.log.tail.bytes() as u64,
            ..cx.figures
        };
        scrubber.add_to(&mut figures);
        figures
    }

    /// See [`Shard::stalled`].
    pub(crate) fn stalled(&self) -> Vec<String> {
        self.shard.stalled()
    }
}
