//! The tables of a shard, as its log describes them.
//!
//! Invariants:
//! - a record changes the tables in one way only, by [`State::apply`] and the methods beside it:
//!   during replay as well as while the shard serves;
//! - replay from the beginning of a snapshot gives the same tables, whatever part of a change the
//!   snapshot already contains.

pub(crate) mod accounts;
pub(crate) mod beginnings;
pub(crate) mod contents;
pub(crate) mod delayed;
pub(crate) mod deleted;
mod departures;
pub(crate) mod flights;
pub(crate) mod functions;
pub(crate) mod holdings;
mod lacking;
pub(crate) mod latest;
mod offset_maps;
pub(crate) mod offsets;
pub(crate) mod ops;
mod passed;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod removals;
pub(crate) mod replay;
pub(crate) mod sealing;
pub(crate) mod sequences;
mod settings;
pub(crate) mod snapshot;
pub(crate) mod starts;
pub(crate) mod timer_key;
pub(crate) mod timer_marks;
pub(crate) mod transactions;
pub(crate) mod trash;

use crate::discard::Permit;
use crate::format::NEWER;
use crate::hole::{Hole, Holes};
use crate::leaps::{Leap, Leaps};
use crate::peer::{Change, GroupStart, QueueId, RegistryChange};
use crate::queue::{Queues, Waiter};
use crate::reader::Reader;
use crate::state::beginnings::Beginnings;
use crate::state::contents::SegmentTopics;
use crate::state::delayed::Delayed;
use crate::state::flights::Pops;
use crate::state::latest::{Latest, Newest, key_of};
use crate::state::offsets::Offsets;
use crate::state::records::{Began, Committed};
use crate::state::registry::{Registry, Topic};
use crate::state::removals::{Removal, Removals};
use crate::state::sequences::{Batch, Sequences};
use crate::state::snapshot::Item;
use crate::state::timer_key::Key;
use crate::state::timer_marks::Marks;
use crate::state::transactions::{End, Half, Outcome, Transactions};
use crate::state::trash::Trash;
use ringmq_schema::record::FLAG_MOVED;
use ringmq_schema::record::{FLAG_DELAYED, FLAG_KEPT, FLAG_TRANSACTION, NO_OFFSET};
use ringmq_schema::record::{Kind, RecordHeader, RecordRef};
use std::collections::{BTreeMap, BTreeSet};

/// See the module.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) queues: Queues,
    /// Topics and groups.
    pub(crate) registry: Registry,
    pub(crate) offsets: Offsets,
    /// Where groups began.
    pub(crate) beginnings: Beginnings,
    /// Messages that groups have popped.
    pub(crate) pops: Pops,
    /// Purged messages and handled dead letters.
    pub(crate) removals: Removals,
    /// Which delayed messages were delivered, recalled or copied to the end of the log.
    pub(crate) marks: Marks,
    /// Number of delayed messages that wait, by queue.
    pub(crate) delayed: Delayed,
    pub(crate) transactions: Transactions,
    pub(crate) sequences: Sequences,
    /// The newest message of each key, for topics that keep it.
    pub(crate) latest: Latest,
    /// Parts of segments whose space was given back.
    pub(crate) holes: Holes,
    pub(crate) leaps: Leaps,
    /// What sealed segments hold of each topic.
    pub(crate) contents: SegmentTopics,
    pub(crate) trash: Trash,
    /// Epoch of the last change of topics or groups.
    changed_in: u32,
    gone: Gone,
}

/// Topics and groups that were deleted after the beginning of the snapshot being replayed. Its
/// later slices may still contain them.
#[derive(Debug, Default)]
struct Gone {
    topics: BTreeSet<u32>,
    groups: BTreeSet<u32>,
}

/// What the effect of a record depends on besides the tables.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Surroundings<'a> {
    /// Bounds of the log's segments: base and end.
    pub(crate) segments: &'a BTreeMap<u64, u64>,
    /// The log has damage: earlier records may be missing.
    pub(crate) is_damaged: bool,
}

impl State {
    /// The tables of an empty log.
    pub(crate) fn new(registry: Registry) -> State {
        State {
            queues: Queues::default(),
            registry,
            offsets: Offsets::default(),
            beginnings: Beginnings::default(),
            pops: Pops::default(),
            removals: Removals::default(),
            marks: Marks::default(),
            delayed: Delayed::default(),
            transactions: Transactions::default(),
            sequences: Sequences::default(),
            latest: Latest::default(),
            holes: Holes::default(),
            leaps: Leaps::default(),
            contents: SegmentTopics::default(),
            trash: Trash::default(),
            changed_in: 0,
            gone: Gone::default(),
        }
    }

    /// Forgets everything but where the messages lie: a snapshot follows that has the rest.
    pub(crate) fn forget_all_but_queues(&mut self) {
        let known = std::mem::replace(self, State::new(Registry::default()));
        (self.queues, self.contents) = (known.queues, known.contents);
    }

    /// Ends replay: no more slices of a snapshot follow.
    pub(crate) fn begin_serving(&mut self) {
        self.gone = Gone::default();
    }

    /// Applies a record of the shard's own state.
    pub(crate) fn apply(
        &mut self,
        kind: Kind,
        record: &RecordRef<'_>,
        log: Surroundings<'_>,
    ) -> Result<(), &'static str> {
        let (header, payload) = (record.header, record.payload);
        match kind {
            Kind::Epoch => {}
            Kind::Topic | Kind::Group => {
                let change = records::read_change(payload).ok_or(NEWER)?;
                return self.apply_change(&change, header.epoch.get(), log.is_damaged);
            }
            Kind::Offsets => {
                let at_ms = header.store_ms.get();
                records::read_offsets(payload, |entry| {
                    if !self.gone.topics.contains(&entry.queue.topic) {
                        self.set_committed(entry, at_ms);
                    }
                })
                .ok_or(NEWER)?;
            }
            Kind::Owner => {
                let owner = records::read_owner(payload).ok_or(NEWER)?;
                // Take an owner of an unknown topic too: the ownership may arrive before the topic
                // does.
                if !self.gone.topics.contains(&owner.queue.topic) {
                    self.offsets.own(&owner);
                }
            }
            Kind::Begin => {
                records::read_all_began(payload, |began| self.begin(began)).ok_or(NEWER)?;
            }
            Kind::Pop => {
                let State { pops, gone, .. } = self;
                let at_ms = ops::read(payload, |group, queue, op| {
                    if !gone.has(group, queue) {
                        pops.apply(group, queue, op);
                    }
                })
                .ok_or(NEWER)?;
                pops.note_time(at_ms);
            }
            Kind::Removal => {
                let all = Removal::read_all(payload).ok_or(NEWER)?;
                all.into_iter().for_each(|removal| self.remove(removal, &mut Permit::replay()));
            }
            Kind::Timer => self.apply_timer(header, log),
            Kind::TimerEnd => {
                let (key, queue) = records::read_timer(payload).ok_or(NEWER)?;
                self.recall(key, queue);
            }
            Kind::Half => {
                let position = header.position.get();
                match header.offset.get().checked_sub(1) {
                    Some(first) => self.transactions.move_to(first, position),
                    None if self.is_gone(header.topic.get()) => {}
                    None => self.transactions.begin(position, Half::read(record, position)),
                }
            }
            Kind::TransactionEnd => {
                let (first, is_given_up) = records::read_transaction_end(payload).ok_or(NEWER)?;
                match is_given_up {
                    true => self.transactions.give_up(first),
                    false => self.roll_back(first, header.store_ms.get()),
                }
            }
            Kind::Hole => {
                let hole = Hole::read(payload).ok_or(NEWER)?;
                self.holes.insert(hole);
            }
            Kind::Leap => {
                let found = Leap::read_all(&mut Reader(payload)).ok_or(NEWER)?;
                found.into_iter().for_each(|leap| self.leaps.add(leap));
            }
            _ => return Err(NEWER),
        }
        Ok(())
    }

    fn apply_change(
        &mut self,
        change: &RegistryChange,
        epoch: u32,
        is_damaged: bool,
    ) -> Result<(), &'static str> {
        let begins = epoch > std::mem::replace(&mut self.changed_in, epoch);
        if !is_damaged && begins {
            // The master that began this epoch may have lost changes to damage which this log has.
            self.registry.count_from(change.version);
        } else if !is_damaged && change.version != self.registry.version() + 1 {
            return Err("topic and group records are out of order");
        }
        if change.version <= self.registry.version() {
            return Ok(());
        }
        self.registry.skip_to(change.version - 1);
        self.change_registry(change, &mut Permit::replay());
        match change.change {
            Change::TopicDeleted { id } => {
                self.gone.topics.insert(id);
            }
            Change::GroupDeleted { id } => {
                self.gone.groups.insert(id);
            }
            Change::GroupStart(ref start) => self.clear_offsets(start, &mut Permit::replay()),
            Change::Topic { .. }
            | Change::Group { .. }
            | Change::DeletedElsewhere { .. }
            | Change::Drained(_)
            | Change::Settings(_)
            | Change::Function { .. }
            | Change::User { .. } => {}
        }
        Ok(())
    }

    /// A delayed message was stored, or copied to the end of the log.
    fn apply_timer(&mut self, header: &RecordHeader, log: Surroundings<'_>) {
        let due_ms = header.deliver_ms.get();
        if let Some(position) = header.offset.get().checked_sub(1) {
            let within = log.segments.range(..=position).next_back();
            let base = within.filter(|(_, end)| position < **end).map(|(base, _)| *base);
            self.marks.append_again(base, Key { due_ms, position });
        } else {
            let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
            self.delayed.set(queue, header.store_ms.get());
            if header.flags.get() & FLAG_TRANSACTION != 0 {
                self.commit(header.producer_id.get(), queue, NO_OFFSET, header.store_ms.get());
            }
        }
        let key = Key { due_ms, position: header.position.get() };
        self.marks.set(key, header.prefix.length.get());
    }

    /// Takes over an item of a snapshot, unless its topic or group was deleted since.
    pub(crate) fn restore(&mut self, item: Item) {
        let gone = &self.gone;
        match item {
            Item::Begin { .. } | Item::End { .. } => {}
            Item::Hole(hole) => self.holes.insert(hole),
            Item::Leaps(all) => self.leaps.restore(all),
            Item::Recalled(key) => self.marks.recall(key),
            Item::Fired(key) => self.marks.restore_fired(key),
            Item::Moved(base, key) => self.marks.append_again(Some(base), key),
            Item::Behind(key, bytes) => self.marks.restore_behind(key, bytes),
            Item::DelayedOf(first, last) => self.delayed.clear(first, last),
            Item::Delayed(queue, count) => self.delayed.restore(queue, count),
            Item::Registry { version, last_topic, last_group } => {
                self.registry.restore_head(version, last_topic, last_group);
            }
            Item::Change(change) => {
                let is_gone = match change.change {
                    Change::Topic { id, .. } => gone.topics.contains(&id),
                    Change::Group { id, .. } => gone.groups.contains(&id),
                    Change::GroupStart(ref start) => gone.groups.contains(&start.group),
                    _ => false,
                };
                if !is_gone {
                    self.registry.restore(&change);
                }
            }
            Item::Offset { group, queue, progress } => {
                if !gone.has(group, queue) {
                    self.offsets.restore(group, queue, progress);
                }
            }
            Item::Began(began) => self.begin(began),
            Item::Pop(group, queue, op) => {
                if !gone.has(group, queue) {
                    self.pops.apply(group, queue, op);
                }
            }
            Item::Removal(removal) => self.remove(removal, &mut Permit::replay()),
            Item::Trashed(entry) => self.trash.insert(entry),
            Item::Freed(key) => _ = self.trash.remove(key),
            Item::PopTime(at_ms) => self.pops.note_time(at_ms),
            Item::Half(first, half) => {
                if !gone.topics.contains(&half.queue.topic) {
                    self.transactions.begin(first, half);
                }
            }
            Item::Ended(first, end) => self.transactions.end(first, end),
            Item::Sent(queue, producer, sent) => {
                if !gone.topics.contains(&queue.topic) {
                    self.sequences.restore(queue, producer, sent);
                }
            }
            Item::Latest(topic, position, newest) => {
                let is_plain =
                    self.registry.topic(topic).is_some_and(|it| !it.settings.latest_per_key);
                if !gone.topics.contains(&topic) && !is_plain {
                    self.latest.put(topic, position, newest);
                }
            }
            Item::Queue(queue) => {
                if !gone.topics.contains(&queue.id.topic) {
                    let slot = self.queues.slot_or_new(queue.id);
                    self.queues.at_mut(slot).restore(&queue);
                }
            }
        }
    }

    /// Whether a topic was deleted after the beginning of the snapshot being replayed.
    fn is_gone(&self, topic: u32) -> bool {
        self.gone.topics.contains(&topic)
    }

    /// Notes that a group began, unless the group or the topic was deleted.
    fn begin(&mut self, began: Began) {
        let is_gone = match began {
            Began::Queue { group, queue, .. } => self.gone.has(group, queue),
            Began::Topic { group, at_ms, .. } => {
                self.pops.note_time(at_ms);
                self.gone.groups.contains(&group)
            }
        };
        if !is_gone {
            self.beginnings.apply(&began);
        }
    }

    /// Takes over a purge or handled letters, unless the topic was deleted.
    pub(crate) fn remove(&mut self, removal: Removal, permit: &mut Permit<'_>) {
        if self.is_gone(removal.queue().topic) {
            return;
        }
        self.removals.apply(removal);
        let Some(slot) = self.queues.slot(removal.queue()) else { return };
        let queue = self.queues.at_mut(slot);
        if let Removal::Purged { before, .. } = removal {
            queue.drop_before(before, permit);
        }
        self.removals.forget_expired(queue);
    }

    /// Sets the committed offset of a group in a queue, forwards or backwards.
    pub(crate) fn set_committed(&mut self, to: Committed, at_ms: i64) {
        self.offsets.reset(to, at_ms);
        self.beginnings.committed(to.group, to.queue);
    }

    /// Notes the batch of a record, if its producer is idempotent.
    pub(crate) fn note_sequence(&mut self, kind: Kind, header: &RecordHeader) {
        let producer = header.producer_id.get();
        // In a message that was held back or appended again, this field has another meaning.
        let is_delivered =
            header.flags.get() & (FLAG_DELAYED | FLAG_TRANSACTION | FLAG_KEPT | FLAG_MOVED) != 0;
        let offset = match kind {
            Kind::Message if !is_delivered => header.offset.get(),
            Kind::Timer if is_delivered => return,
            // A copy has the position of the first one here.
            Kind::Timer | Kind::Half if header.offset.get() == 0 => NO_OFFSET,
            _ => return,
        };
        let queue = QueueId { topic: header.topic.get(), queue: header.queue.get() };
        if producer == 0 || self.is_gone(queue.topic) {
            return;
        }
        let (number, position) = (header.producer_sequence.get(), header.position.get());
        let batch = Batch { number, offset, position };
        self.sequences.add(queue, producer, batch, header.store_ms.get());
    }

    /// A message was appended to its queue, at this position: in some topics it is the newest of its
    /// key.
    pub(crate) fn note_latest(&mut self, position: u64, record: &RecordRef<'_>) {
        let (topic, queue) = (record.header.topic.get(), record.header.queue.get());
        let keeps_latest = |topic: &Topic| topic.settings.latest_per_key;
        if self.registry.topic(topic).is_some_and(keeps_latest)
            && let Some(key) = key_of(queue, record)
        {
            let bytes = record.header.prefix.length.get();
            self.latest.put(topic, position, Newest { key, bytes });
        }
    }

    /// A half message was delivered: its transaction is committed.
    pub(crate) fn commit(&mut self, first: u64, queue: QueueId, offset: u64, at_ms: i64) {
        let end = End { outcome: Outcome::Committed, queue, offset, at_ms };
        self.transactions.end(first, end);
    }

    /// A transaction was rolled back.
    pub(crate) fn roll_back(&mut self, first: u64, at_ms: i64) {
        let Some(queue) = self.transactions.half(first).map(|half| half.queue) else { return };
        let end = End { outcome: Outcome::RolledBack, queue, offset: NO_OFFSET, at_ms };
        self.transactions.end(first, end);
    }

    /// A delayed message was delivered.
    pub(crate) fn fire(&mut self, key: Key, queue: QueueId) {
        self.marks.fire(key);
        self.delayed.end(queue);
    }

    /// A delayed message was recalled.
    pub(crate) fn recall(&mut self, key: Key, queue: QueueId) {
        self.marks.recall(key);
        self.delayed.end(queue);
    }

    /// Numbers of the delayed and half messages of a topic. A queue may come more than once.
    pub(crate) fn pending_of(&self, topic: u32) -> impl Iterator<Item = (QueueId, u64)> {
        let is_of_topic = move |(id, _): &(QueueId, u64)| id.topic == topic;
        let delayed = self.delayed.from(QueueId { topic, queue: 0 }).take_while(is_of_topic);
        let halves = self.transactions.open_after(None).map(|(_, half)| (half.queue, 1));
        delayed.chain(halves.filter(is_of_topic))
    }

    /// Forgets the messages of a topic that lie in this segment or before it.
    pub(crate) fn expire_through(&mut self, topic: u32, segment: u32, permit: &mut Permit<'_>) {
        self.contents.expire_through(topic, segment);
        for slot in self.queues.slots_of(topic).to_vec() {
            let queue = self.queues.at_mut(slot);
            let min = queue.min;
            queue.expire(segment + 1, permit);
            assert!(queue.min >= min, "the first offset never moves back");
            assert!(queue.min <= queue.visible.max(min), "only visible messages expire");
        }
    }

    /// Forgets a deleted topic in all tables. Returns the fetches and pops that wait for its
    /// messages.
    pub(crate) fn forget_topic(&mut self, topic: u32, permit: &mut Permit<'_>) -> Vec<Waiter> {
        permit.count(self.pending_of(topic).map(|(_, count)| count).sum());
        self.offsets.forget_topic(topic);
        self.beginnings.forget_topic(topic);
        self.pops.forget_topic(topic);
        self.removals.forget_topic(topic);
        self.delayed.forget_topic(topic);
        self.contents.forget(topic);
        self.transactions.forget_topic(topic);
        self.sequences.forget_topic(topic);
        self.latest.forget_topic(topic);
        self.queues.forget_topic(topic, permit)
    }

    /// Forgets where a group is in a topic, if this change deletes its offsets.
    pub(crate) fn clear_offsets(&mut self, start: &GroupStart, _: &mut Permit<'_>) {
        if start.cleared_topic != 0 {
            let is_cleared =
                |group, queue: QueueId| group == start.group && queue.topic == start.cleared_topic;
            self.offsets.forget_unowned(is_cleared);
            self.pops.forget(is_cleared);
            self.beginnings.forget_start(start);
        }
    }

    /// Forgets a deleted group in all tables.
    fn forget_group(&mut self, group: u32, _: &mut Permit<'_>) {
        self.offsets.forget_group(group);
        self.beginnings.forget_group(group);
        self.pops.forget_group(group);
    }
}

impl Gone {
    fn has(&self, group: u32, queue: QueueId) -> bool {
        self.groups.contains(&group) || self.topics.contains(&queue.topic)
    }
}
