//! The oracle of a replica set: what was acknowledged by whom, what consumers saw, and which disks
//! must have it.
//!
//! - What a consumer saw is durable on every in-sync replica, and never changes or disappears;
//! - what a master acknowledged with `SendOk` is in the log of every in-sync replica, unless it is an
//!   `async_master`. There are two, except with the default role before the first slave is in sync;
//! - everything below the watermark survives when an in-sync slave is promoted;
//! - a master's successor has all that it acknowledged, unless the master was lost after that:
//!   it died, its disk failed, or it was cut off. A master that is merely stopped is not lost;
//! - bit rot on one disk makes no consumer skip an offset;
//! - a master that restarts still has what it acknowledged. Only a power failure loses ASYNC
//!   messages.

use super::ReplicaSimulation;
use super::broker::SimReplica;
use super::delayed::DeliveryLocation;
use super::planted::ReplicationBug;
use crate::disk::SimDisk;
use crate::protocol::{FetchTarget, QueueFetchResult, QueueKey};
use crate::{CheckResult, violation};
use ringmq_core::ReplicationMode;
use ringmq_core::hole::PunchedSegmentHoles;
use ringmq_core::interface::BLOCK_BYTES;
use ringmq_schema::admin::QueryShardAnswer;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::produce::SendStatus;
use ringmq_schema::record::{self, RecordKind, UNIT_HEADER_BYTES, records};
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A message that a producer sent.
#[derive(Debug, Clone, Copy)]
struct ProducedMessage {
    checksum: u32,
    /// Length of its record.
    bytes: u64,
    is_sync: bool,
}

/// A message that was acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct AckedMessage {
    pub(super) number: u32,
    pub(super) queue: QueueKey,
    pub(super) offset: u64,
    /// The master's time. `None`: its status said that it may not be stored.
    pub(super) acked_ms: Option<i64>,
    /// All in-sync replicas had the message when it was acknowledged.
    is_on_all_in_sync: bool,
}

/// The journal against which replication and failover are checked.
#[derive(Debug, Default)]
pub(super) struct ReplicationOracle {
    sent: Vec<ProducedMessage>,
    /// Acknowledged messages by log position.
    pub(super) acked_by_position: BTreeMap<u64, AckedMessage>,
    /// Messages that were stored, but got another status than `SendOk`.
    failed_sends: BTreeSet<u32>,
    /// Number and position of each message that a consumer got.
    consumed_by_offset: BTreeMap<QueueKey, BTreeMap<u64, (u32, u64)>>,
    /// Everything below was on all in-sync replicas when the last master ended.
    pub(super) watermark: u64,
    /// The number of messages that were sent when the last master was lost; 0 if it was not.
    sent_before_master_loss: u64,
    /// Everything before this position may be deleted, and so may the `punched_blocks` blocks.
    retired_to: u64,
    punched_blocks: BTreeSet<u64>,
    /// Blocks that are corrupt on one disk and not yet repaired.
    corrupt_blocks: BTreeSet<u64>,
    /// Corrupt blocks that the other replicas have already deleted.
    unrepairable: BTreeSet<u64>,
    /// Topics that were announced outside the shard.
    pub(super) announced_topics: BTreeSet<String>,
}

impl ReplicationOracle {
    pub(super) fn sent_count(&self) -> u64 {
        self.sent.len() as u64
    }

    /// The id of the message at `index` in the next batch.
    pub(super) fn next_id(&self, index: u32) -> [u8; 16] {
        (self.sent.len() as u128 + u128::from(index) + 1).to_be_bytes()
    }

    /// Records a sent batch. Returns its first number, and how many messages it has.
    pub(super) fn record_batch(&mut self, run: &[u8], is_sync: bool) -> (u32, u32) {
        let first = self.sent.len();
        for record in records(run) {
            let record = record.expect("producers build whole records");
            let checksum = crc32fast::hash(record.payload);
            let bytes = u64::from(record.header.prefix.length.get());
            self.sent.push(ProducedMessage { checksum, bytes, is_sync });
        }
        (first as u32, (self.sent.len() - first) as u32)
    }

    pub(super) fn record_retired(&mut self, disk: &SimDisk, base: u64) {
        let segment = disk.segments().into_iter().find(|segment| segment.base == base);
        let end = segment.map_or(0, |segment| segment.base + segment.bytes);
        self.retired_to = self.retired_to.max(end);
    }

    pub(super) fn record_punched(&mut self, range: Range<u64>) {
        self.punched_blocks.extend(range.step_by(BLOCK_BYTES));
    }

    /// Records the holes in a unit that a master writes. Their ranges are gone for slaves, even if
    /// the master crashes before it frees the space.
    pub(super) fn record_hole_records(&mut self, unit: &[u8]) {
        let mut at = UNIT_HEADER_BYTES;
        while let Ok((next, found)) = record::read_at(unit, at) {
            let hole = found.filter(|found| found.header.prefix.kind == RecordKind::Hole as u8);
            let hole = hole.and_then(|found| PunchedSegmentHoles::decode(found.payload));
            for (position, bytes) in hole.into_iter().flat_map(|hole| hole.freed_ranges) {
                self.record_punched(position..position + bytes);
            }
            at = next;
        }
    }

    /// Records that blocks are corrupt on one disk.
    pub(super) fn record_corruption(&mut self, range: Range<u64>) {
        self.corrupt_blocks.extend(range.step_by(BLOCK_BYTES));
    }

    /// Records that the corrupt blocks are intact on all replicas again.
    pub(super) fn mark_repaired(&mut self) {
        self.corrupt_blocks.clear();
    }

    /// Records that another replica has deleted the corrupt blocks, so they cannot be repaired.
    pub(super) fn mark_unrepairable(&mut self) {
        self.unrepairable.append(&mut self.corrupt_blocks);
    }

    /// Whether a block is in a hole of any broker, or corrupt on one.
    pub(super) fn is_hole_or_corrupt(&self, block: u64) -> bool {
        [&self.punched_blocks, &self.corrupt_blocks, &self.unrepairable]
            .iter()
            .any(|all| all.contains(&block))
    }

    /// Whether a position was deleted somewhere.
    pub(super) fn is_deleted(&self, position: u64) -> bool {
        let block = position - position % BLOCK_BYTES as u64;
        position < self.retired_to || self.punched_blocks.contains(&block)
    }

    fn may_be_missing(&self, position: u64) -> bool {
        position < self.retired_to
            || self.is_hole_or_corrupt(position - position % BLOCK_BYTES as u64)
    }

    /// Whether a producer sent the message with this number and checksum.
    pub(super) fn was_sent(&self, number: u32, checksum: u32) -> bool {
        self.sent.get(number as usize).is_some_and(|sent| sent.checksum == checksum)
    }

    /// Number and position of a message that a consumer got.
    pub(super) fn consumed_number_and_position(
        &self,
        queue: QueueKey,
        offset: u64,
    ) -> Option<(u32, u64)> {
        self.consumed_by_offset.get(&queue)?.get(&offset).copied()
    }

    /// The numbers of acknowledged and of consumed messages.
    pub(super) fn acked_and_consumed_counts(&self) -> (u64, u64) {
        (
            self.acked_by_position.len() as u64,
            self.consumed_by_offset.values().map(|queue| queue.len() as u64).sum(),
        )
    }
}

pub(super) fn message_id_of(number: u32) -> [u8; 16] {
    (u128::from(number) + 1).to_be_bytes()
}

impl ReplicaSimulation {
    /// Whether messages of a queue expire.
    pub(super) fn has_retention_limit(&self, queue: QueueKey) -> bool {
        self.plan.retention_ms > 0 && self.topics.get("t1") == Some(&queue.0)
    }

    /// Describes a message that was acknowledged, and that the consumer has not seen.
    pub(super) fn first_unconsumed(&self) -> Option<String> {
        let unseen = |(position, stored): &(&u64, &AckedMessage)| {
            !self.oracle.is_deleted(**position)
                && !self.has_retention_limit(stored.queue)
                && self.oracle.consumed_number_and_position(stored.queue, stored.offset).is_none()
        };
        let (position, stored) = self.oracle.acked_by_position.iter().find(unseen)?;
        Some(format!("{stored:?} at {position} is not seen"))
    }

    /// Counts the acknowledged messages that no consumer has seen. Only expired ones may be left.
    pub(super) fn count_expired_unread(&mut self) {
        let oracle = &self.oracle;
        let unseen = oracle
            .acked_by_position
            .values()
            .filter(|it| oracle.consumed_number_and_position(it.queue, it.offset).is_none());
        self.summary.excused.add(SafetyException::Retention, unseen.count() as u64);
    }

    /// The in-sync slaves of a master, according to the controller or else to the master.
    pub(super) fn in_sync_slaves(&mut self, master: usize) -> Vec<usize> {
        if let Some(electable) = self.electable_replicas(master) {
            return electable;
        }
        let request = self.requests.query_shard(0);
        let Some(bytes) = self.brokers[master].probe(self.now_us, &request.bytes) else {
            return Vec::new();
        };
        let response = frame::parse(&bytes, u32::MAX).expect("an answer").expect("a whole one");
        let response =
            frame::read_table::<QueryShardAnswer<'_>>(response.table).expect("it verifies");
        let slaves = response.slaves().into_iter().flatten();
        let members =
            slaves.filter(|slave| slave.is_member()).map(|slave| slave.replica() as usize);
        // The master may not know yet that a disk was replaced. Operators do.
        let knows = !self.planted.is(ReplicationBug::EmptyIsPromoted);
        members
            .filter(|member| !(knows && self.brokers[*member].has_unreported_disk_loss))
            .collect()
    }

    /// Checks that a batch which a master acknowledges is on the required disks, and records it.
    pub(super) fn check_ack(
        &mut self,
        master: usize,
        queue: QueueKey,
        base: u64,
        sent: Range<u32>,
        position: u64,
        status: SendStatus,
    ) -> CheckResult {
        let is_deposed = self.check_master_epoch(master)?;
        let mode = self.plan.config.replication.mode;
        let is_everywhere = mode != ReplicationMode::Async && status == SendStatus::SendOk;
        let members = if is_everywhere { self.in_sync_slaves(master) } else { Vec::new() };
        self.has_had_in_sync_slave |= !members.is_empty();
        let needs_two = mode == ReplicationMode::Sync || self.has_had_in_sync_slave;
        let acked_ms = self.brokers[master].now(self.now_us).wall_ms;
        let acked_ms = (status != SendStatus::FlushDiskTimeout).then_some(acked_ms);
        let mut at = position;
        for (number, offset) in sent.zip(base..=u64::MAX) {
            let sent = self.oracle.sent[number as usize];
            if is_deposed {
                // The new master must have what the deposed one acknowledges.
                let leader = &self.brokers[self.master];
                let has_it = !leader.is_master()
                    || leader.host.disk.has_message(at, &message_id_of(number), false);
                if status == SendStatus::SendOk && !has_it {
                    return violation(format!(
                        "broker {master} acknowledges message {number} at {at}, and broker {} leads by now",
                        self.master
                    ));
                }
                at += sent.bytes;
                continue;
            }
            for member in &members {
                if !self.brokers[*member].host.disk.has_message(at, &message_id_of(number), true) {
                    return violation(format!(
                        "message {number} at {at} is acknowledged with SendOk, and member {member} lacks it"
                    ));
                }
            }
            // An ASYNC message may be in the cache of the master's disk only.
            let holds = |disk: &SimDisk| disk.has_message(at, &message_id_of(number), sent.is_sync);
            // A slave may lose its disk between its acknowledgement and the master's.
            let has_it =
                |b: &&SimReplica| holds(&b.host.disk) || b.removed_disk.as_ref().is_some_and(holds);
            let mut replicas = self.brokers.iter().filter(has_it);
            if is_everywhere && needs_two && replicas.nth(1).is_none() {
                return violation(format!("message {number} at {at} has one copy, and SendOk"));
            }
            let is_durable = sent.is_sync && status != SendStatus::FlushDiskTimeout;
            if !self.brokers[master].host.disk.has_message(at, &message_id_of(number), is_durable) {
                return violation(format!("message {number} at {at} is acknowledged too early"));
            }
            if let Some((seen, _)) = self
                .oracle
                .consumed_number_and_position(queue, offset)
                .filter(|(n, _)| *n != number)
            {
                return violation(format!(
                    "offset {offset} of {queue:?} is given to message {number}, and a consumer saw {seen} there"
                ));
            }
            self.oracle.failed_sends.extend((status != SendStatus::SendOk).then_some(number));
            if self.delayed.contains(number) {
                self.delayed.record_ack(number, at, is_everywhere);
            } else {
                self.oracle.acked_by_position.insert(
                    at,
                    AckedMessage {
                        number,
                        queue,
                        offset,
                        acked_ms,
                        is_on_all_in_sync: is_everywhere,
                    },
                );
            }
            at += sent.bytes;
        }
        Ok(())
    }

    /// Checks a master's fetch result for one queue.
    pub(super) fn check_fetched(
        &mut self,
        master: usize,
        target: &FetchTarget,
        fetched: &QueueFetchResult,
    ) -> CheckResult {
        let mut replicas = self.in_sync_slaves(master);
        replicas.push(master);
        self.check_records(&replicas, fetched)?;
        self.check_consumed_still_returned(master, target, fetched)
    }

    /// Checks that all `replicas` have the fetched records, and that no consumer got others at
    /// their offsets.
    pub(super) fn check_records(
        &mut self,
        replicas: &[usize],
        fetched: &QueueFetchResult,
    ) -> CheckResult {
        let queue = fetched.queue;
        for record in &fetched.records {
            let number = (u128::from_be_bytes(record.message_id) as u32).wrapping_sub(1);
            let offset = record.offset;
            let at = record.position;
            if !self.oracle.was_sent(number, record.payload_checksum) {
                return violation(format!("a consumer gets what nobody sent: {record:?}"));
            }
            match self.oracle.consumed_number_and_position(queue, offset) {
                Some(before) if before == (number, at) => continue,
                Some(before) => {
                    return violation(format!(
                        "a consumer gets message {number} of {at} at offset {offset} of {queue:?}, and got {before:?} before"
                    ));
                }
                None => {}
            }
            for broker in replicas {
                let disk = &self.brokers[*broker].host.disk;
                if !disk.has_message(at, &message_id_of(number), true)
                    && !self.oracle.may_be_missing(at)
                {
                    return violation(format!(
                        "a consumer gets message {number} of {at}, which broker {broker} does not have durably"
                    ));
                }
            }
            self.delayed
                .check_delivery(number, DeliveryLocation { queue, offset, position: at })?;
            self.oracle.consumed_by_offset.entry(queue).or_default().insert(offset, (number, at));
        }
        Ok(())
    }

    /// Checks that a fetch returns every message seen earlier in the offset range that it covers.
    pub(super) fn check_consumed_still_returned(
        &self,
        broker: usize,
        target: &FetchTarget,
        fetched: &QueueFetchResult,
    ) -> CheckResult {
        let queue = fetched.queue;
        // A slave may have a hole before its tables know of it, and nobody repairs what has expired.
        let may_fail = !self.brokers[broker].is_master() || self.bit_rot.corrupted_units() > 0;
        let first = self.oracle.consumed_number_and_position(queue, target.offset);
        let is_deleted =
            first.map_or(self.has_retention_limit(queue), |(_, at)| self.oracle.is_deleted(at));
        let end = match fetched.status {
            Status::Ok => fetched.next_offset,
            Status::ReadFailed | Status::Corrupt if may_fail && is_deleted => fetched.next_offset,
            // The consumer waits for a repair.
            Status::ReadFailed if self.bit_rot.corrupted_units() > 0 => target.offset,
            Status::ReadFailed if self.has_limping_disks() => target.offset,
            Status::Corrupt => {
                return violation(format!(
                    "broker {broker} makes a consumer skip what is not lost: {fetched:?}"
                ));
            }
            _ if target.offset < fetched.min_offset => fetched.min_offset,
            _ => u64::MAX,
        };
        let oracle = &self.oracle;
        let seen = oracle
            .consumed_by_offset
            .get(&queue)
            .into_iter()
            .flat_map(|seen| seen.range(target.offset..));
        for (offset, (number, at)) in seen.take_while(|(offset, _)| **offset < end) {
            let is_present = fetched.records.iter().any(|record| record.offset == *offset);
            let has_expired = *offset < fetched.min_offset && self.has_retention_limit(queue);
            if !is_present && !oracle.is_deleted(*at) && !has_expired {
                return violation(format!(
                    "a consumer saw message {number} at offset {offset} of {queue:?}, and it is gone: {fetched:?}"
                ));
            }
        }
        Ok(())
    }

    /// Records the watermark and the in-sync slaves of a master that ends. Only these may succeed
    /// it.
    pub(super) fn record_master_end(&mut self, master: usize) -> CheckResult {
        let one = &self.brokers[master];
        let watermark = one.host.core.as_ref().map_or(0, |core| core.metrics().watermark);
        if one.has_served_as_master {
            self.promotable = match self.planted.is(ReplicationBug::ShrinksUntold) {
                true => self.ever_in_sync.iter().copied().collect(),
                false => self.in_sync_slaves(master),
            };
            self.oracle.watermark = self.oracle.watermark.max(watermark);
        }
        let promotable = self.promotable.clone();
        self.trace(|| {
            format!("master {master} ends, {promotable:?} may lead, watermark {watermark}")
        });
        Ok(())
    }

    /// Records that a broker has died or is cut off, if it was the last to serve as master.
    pub(super) fn record_master_loss(&mut self, broker: usize) {
        if broker == self.last_master {
            self.oracle.sent_before_master_loss = self.oracle.sent_count();
        }
    }

    /// Checks that a new master's log has every message that must survive, and forgets those
    /// legitimately lost.
    pub(super) fn check_new_master_log(&mut self, master: usize) -> CheckResult {
        let is_another = master != self.last_master;
        // Without faults no master dies or is cut off, and with them one may still hand over.
        let has_handed_over =
            self.brokers.get(self.last_master).is_some_and(|it| it.has_handed_over);
        let was_planned = has_handed_over || self.plan.has_only_planned_changes;
        self.last_master = master;
        self.ever_in_sync.clear();
        let lost_power = std::mem::take(&mut self.brokers[master].lost_power);
        let SimReplica { host, log_end_at_start, .. } = &self.brokers[master];
        // A sector of a torn write may lie beyond the end of the log.
        let has_message = |at: u64, number: u32| {
            at < *log_end_at_start && host.disk.has_message(at, &message_id_of(number), true)
        };
        let oracle = &self.oracle;
        let is_seen =
            |it: &AckedMessage| oracle.consumed_number_and_position(it.queue, it.offset).is_some();
        let plain = oracle.acked_by_position.iter();
        let plain = plain.map(|(at, it)| (it.number, *at, it.is_on_all_in_sync, is_seen(it)));
        let mut lost = Vec::new();
        for (number, at, is_everywhere, is_seen) in plain.chain(self.delayed.acknowledged()) {
            if oracle.may_be_missing(at) || has_message(at, number) {
                continue;
            }
            let is_sent_ok = !oracle.failed_sends.contains(&number);
            let is_failover = is_another && !was_planned;
            let exception = match self.plan.config.replication.mode {
                _ if !is_another => {
                    let is_async = !oracle.sent[number as usize].is_sync;
                    (lost_power && is_async).then_some(SafetyException::PowerLoss)
                }
                _ if self.plan.has_default_settings || !is_failover => None,
                ReplicationMode::Async => (u64::from(number) < oracle.sent_before_master_loss)
                    .then_some(SafetyException::AsyncFailover),
                _ => (!is_everywhere).then_some(SafetyException::UnderReplicated),
            };
            // A producer with the default settings takes every status but `SendOk` for an error.
            let has_failed = self.plan.has_default_settings && is_failover && !is_sent_ok;
            let is_below = at < oracle.watermark;
            if exception.is_none() && !has_failed || is_below || is_seen {
                return violation(format!(
                    "master {master} lacks message {number} at {at}, which was acknowledged (on all in \
                     sync: {is_everywhere}, below the watermark: {is_below}, seen: {is_seen})"
                ));
            }
            exception.into_iter().for_each(|exception| self.summary.excused.add(exception, 1));
            lost.push((number, at));
        }
        for (number, at) in lost {
            self.oracle.acked_by_position.remove(&at);
            self.delayed.forget(number);
        }
        if is_another {
            self.oracle.sent_before_master_loss = 0;
        }
        Ok(())
    }
}
