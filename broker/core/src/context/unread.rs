//! What consumer groups have not finished when retention reaches it.
//!
//! The groups of a topic are those that have a start in it, on any broker (`groups/start_times.rs`).
//! A retry topic also has the group that owns it. A dead letter is finished when it is handled.
//! An application's topic without groups waits for its first one, unless it has regular readers
//! without a group, such as MQTT clients or broadcasting consumers.
//! A declared group without a start may join any topic, so it holds them all, but only for a while.
//!
//! Invariants:
//! - promise: keeps-unread. Unless somebody has set a retention time, a message that is not
//!   finished expires by age only under pressure on the disk or on a quota;
//! - every unfinished message that expires is counted, unless its topic is compacted, or has a
//!   size limit and no group.

use crate::context::ShardContext;
use crate::queue::Queue;
use crate::settings::RETENTION_DEFAULT_MS;
use crate::state::tombstones::stamp_ms;
use ringmq_schema::names;
use std::collections::BTreeMap;

/// In place of a group's id: the operator, who handles a topic's dead letters, or the first group
/// that a topic waits for. No group has this id.
pub(crate) const NO_GROUP: u32 = 0;
/// How long the default retention waits for the first consumer of a declared group.
pub(crate) const DECLARED_HOLD_MS: u64 = 14 * 24 * 3600 * 1000;
/// How long a loss is reported after its last message has expired.
const LOSS_REPORTED_US: u64 = 24 * 3600 * 1_000_000;
/// The reads of a topic count once in this time.
const READ_INTERVAL_US: u64 = 3600 * 1_000_000;
/// From this count on, the readers of a topic are regular. People who only look at the messages
/// stay below it, and must not end their hold.
const REGULAR_READS_MIN: u32 = 24;

/// The reads of consumers that own no queue, by topic id. They are not in the log, so a restart
/// prolongs a hold, and never ends one.
pub(super) type UnownedReadsByTopic = BTreeMap<u32, UnownedReads>;

/// The reads of one topic, since the last pause of a whole retention time.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnownedReads {
    count: u32,
    /// When the last one counted, in `Now::mono_us`.
    last_us: u64,
}

impl UnownedReads {
    /// Whether the last read is later than every message that is due to expire.
    fn is_recent(self, now_us: u64) -> bool {
        now_us < self.last_us + RETENTION_DEFAULT_MS * 1000
    }
}

/// Unfinished messages that have expired, by the ids of group and topic. It is not in the log.
pub(super) type UnreadLosses = BTreeMap<(u32, u32), UnreadLoss>;

/// The unfinished messages that one group has lost in one topic.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnreadLoss {
    messages: u64,
    /// When the last one expired, in `Now::mono_us`.
    last_us: u64,
}

impl ShardContext {
    /// The unfinished messages that have expired lately, by the ids of group and topic. Forgets
    /// older losses, and old reads.
    pub(crate) fn recent_unread_losses(&mut self) -> impl Iterator<Item = ((u32, u32), u64)> {
        let now_us = self.now.mono_us;
        self.unread_losses.retain(|_, loss| now_us < loss.last_us + LOSS_REPORTED_US);
        self.unowned_reads.retain(|_, reads| reads.is_recent(now_us));
        self.unread_losses.iter().map(|(pair, loss)| (*pair, loss.messages))
    }

    /// Whether nobody has set this broker's retention time.
    pub(crate) fn has_default_retention(&self) -> bool {
        !self.config.is_retention_set && self.config.retention_ms == RETENTION_DEFAULT_MS
    }

    /// Whether a topic keeps unfinished messages beyond its retention time.
    pub(crate) fn keeps_unread(&self, topic: u32) -> bool {
        self.has_default_retention()
            && self.state.registry.topic(topic).is_some_and(|it| it.settings.retention_ms == 0)
    }

    /// Whether a topic must give up unfinished messages, so that sends do not fail.
    pub(crate) fn must_release_unread(&self, topic: u32) -> bool {
        self.is_any_replica_low_on_disk() || self.is_near_stored_limit(topic)
    }

    /// Whether [`ShardContext::must_release_unread`] holds, or is not far away.
    pub(crate) fn may_soon_release_unread(&self, topic: u32) -> bool {
        self.metrics.host.may_soon_be_low_on_disk()
            || self.is_any_replica_low_on_disk()
            || self.may_soon_be_near_stored_limit(topic)
    }

    /// The longest time for which a declared group has waited for its first topic, up to
    /// [`DECLARED_HOLD_MS`]. A group that has waited longer counts as abandoned.
    pub(crate) fn declared_group_wait_ms(&self, wall_ms: i64) -> u64 {
        let registry = &self.state.registry;
        let declared = registry.groups().filter(|it| it.origin.is_declared);
        let waits = declared.map(|it| (it.id, wall_ms - stamp_ms(it.origin.created_stamp)));
        let waits = waits.map(|(id, ms)| (id, ms.max(0) as u64));
        let mut waits: BTreeMap<u32, u64> = waits.filter(|it| it.1 < DECLARED_HOLD_MS).collect();
        if !waits.is_empty() {
            registry.group_starts().groups().for_each(|group| _ = waits.remove(&group));
        }
        waits.into_values().max().unwrap_or(0)
    }

    /// Whether a topic keeps messages for declared groups. They may never read it, so their hold
    /// ends before it can cost another group its messages.
    pub(crate) fn is_held_for_declared_groups(&self, topic: u32) -> bool {
        let found = self.state.registry.topic(topic);
        found.is_some_and(|it| !names::is_reserved(&it.settings.name))
            && !self.may_soon_release_unread(topic)
    }

    /// Notes that a consumer which owns no queue reads a topic.
    pub(crate) fn note_unowned_read(&mut self, topic: u32) {
        let now_us = self.now.mono_us;
        let first = UnownedReads { count: 1, last_us: now_us };
        let reads = self.unowned_reads.entry(topic).or_insert(first);
        if now_us >= reads.last_us + READ_INTERVAL_US {
            let before = if reads.is_recent(now_us) { reads.count } else { 0 };
            *reads = UnownedReads { count: before.saturating_add(1), last_us: now_us };
        }
    }

    /// Whether somebody has yet to finish a message of a topic, in this segment or an earlier one.
    pub(crate) fn has_unread_through(&self, topic: u32, segment: u32) -> bool {
        let queues = &self.state.queues;
        let readers = self.readers_of(topic);
        queues.slots_of(topic).iter().map(|slot| queues.at(*slot)).any(|queue| {
            let end = queue.end_through_segment(segment);
            readers.iter().any(|reader| self.unread_count(*reader, queue, end) > 0)
        })
    }

    /// Counts the unfinished messages that are about to expire: in each queue of a topic, those
    /// before an offset.
    pub(super) fn count_unread_expiry(&mut self, topic: u32, end_by_slot: &[(u32, u64)]) {
        let registry = &self.state.registry;
        let Some(settings) = registry.topic(topic).map(|it| &it.settings) else { return };
        // Without a group, a size limit is reached for ever, and nobody could end its alert.
        let has_size_limit = settings.retention_bytes > 0 || self.config.retention_bytes > 0;
        if settings.latest_per_key || has_size_limit && self.awaits_first_group(topic) {
            return;
        }
        let queues = end_by_slot.iter().map(|(slot, end)| (self.state.queues.at(*slot), *end));
        // The offsets of a closed queue are on another broker.
        let open = queues.filter(|(queue, _)| !registry.is_queue_closed_by_move(queue.id));
        let open: Vec<(&Queue, u64)> = open.collect();
        for reader in self.readers_of(topic) {
            let counts = open.iter().map(|(it, end)| self.unread_count(reader, it, *end));
            let messages: u64 = counts.sum();
            if messages > 0 {
                let loss = self.unread_losses.entry((reader, topic)).or_default();
                *loss =
                    UnreadLoss { messages: loss.messages + messages, last_us: self.now.mono_us };
                self.metrics.expired_unread += messages;
            }
        }
    }

    /// The expired messages between a group's offset and the beginning of a queue. The log has both
    /// offsets, so this part of a loss is still known after a restart or a failover.
    pub(crate) fn expired_ahead_of_group(&self, group: u32, queue: &Queue) -> u64 {
        let Some(offset) = self.finished_before(group, queue).filter(|it| *it < queue.min_offset)
        else {
            return 0;
        };
        let registry = &self.state.registry;
        // A move does not say whether its source has purged the messages.
        let has_arrived =
            registry.moves(queue.id.topic).and_then(|it| it.arrival_of(queue.id.queue)).is_some();
        if has_arrived || registry.topic(queue.id.topic).is_none_or(|it| it.settings.latest_per_key)
        {
            return 0;
        }
        let from = offset.max(self.state.removals.purged_before(queue.id));
        queue.messages_between(from, queue.min_offset)
    }

    /// The ids of the groups that must finish a topic's messages, and [`NO_GROUP`].
    fn readers_of(&self, topic: u32) -> Vec<u32> {
        let registry = &self.state.registry;
        let Some(name) = registry.topic(topic).map(|it| it.settings.name.as_str()) else {
            return Vec::new();
        };
        let starts = registry.group_starts().iter_topic(name);
        let mut readers: Vec<u32> =
            starts.filter(|it| it.consume_from_ms.is_some()).map(|it| it.group).collect();
        let owner = match name.strip_prefix(names::RETRY_PREFIX) {
            Some(group) => registry.group_named(group).map(|group| group.id),
            None => self.is_held_for_no_group(topic).then_some(NO_GROUP),
        };
        readers.extend(owner.filter(|owner| !readers.contains(owner)));
        readers
    }

    /// Whether [`NO_GROUP`] must finish a topic's messages.
    pub(crate) fn is_held_for_no_group(&self, topic: u32) -> bool {
        let found = self.state.registry.topic(topic);
        found.is_some_and(|it| it.settings.name.starts_with(names::DEAD_LETTER_PREFIX))
            || self.awaits_first_group(topic)
    }

    /// Whether a topic keeps its messages for a group that has yet to come.
    fn awaits_first_group(&self, topic: u32) -> bool {
        let registry = &self.state.registry;
        let Some(name) = registry.topic(topic).map(|it| it.settings.name.as_str()) else {
            return false;
        };
        let is_regular =
            |it: &UnownedReads| it.count >= REGULAR_READS_MIN && it.is_recent(self.now.mono_us);
        self.keeps_unread(topic)
            && !names::is_reserved(name)
            && registry.group_starts().iter_topic(name).all(|it| it.consume_from_ms.is_none())
            && !self.unowned_reads.get(&topic).is_some_and(is_regular)
    }

    /// The offset before which a group needs no message of a queue; `None`: it has no offset there.
    fn finished_before(&self, group: u32, queue: &Queue) -> Option<u64> {
        let popped = self.state.pops.get(group, queue.id).map(|it| it.first_unacked_offset());
        let committed = self.state.offsets.get(group, queue.id).committed.max(popped);
        committed.or_else(|| self.state.start_offsets.start_offset(group, queue.id))
    }

    /// How many of a queue's messages before `end` a reader has not finished.
    fn unread_count(&self, reader: u32, queue: &Queue, end: u64) -> u64 {
        if reader == NO_GROUP {
            return self.state.removals.unhandled_dead_letter_count(queue, 0..end);
        }
        let from = self.finished_before(reader, queue).unwrap_or(0).max(queue.min_offset);
        match self.state.pops.get(reader, queue.id).filter(|_| from < end) {
            None => queue.messages_between(from, end),
            Some(pops) => {
                let unacked = pops.iter_after(from.checked_sub(1)).take_while(|it| it.0 < end);
                unacked.count() as u64 + queue.messages_between(pops.next_offset().max(from), end)
            }
        }
    }
}
