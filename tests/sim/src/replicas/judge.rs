//! The judge of a set: what was acknowledged by whom, what the consumer saw, and what must be where.
//!
//! - What a consumer saw is durable on every member, and never changes or goes;
//! - what a `sync_master` acknowledged with `SendOk` is in the log of every member;
//! - everything below the watermark survives when a member is promoted;
//! - bit rot on one disk makes no consumer skip an offset;
//! - a master that starts again still has what it acknowledged. Only a power failure takes ASYNC messages.

use super::World;
use super::broker::Broker;
use super::planted::Bug;
use crate::disk::Disk;
use crate::talk::{Fetched, QueueKey, Wanted};
use crate::{Verdict, violation};
use ringmq_core::Replica;
use ringmq_core::hole::Hole;
use ringmq_core::seam::{BLOCK_BYTES, Input, Outbox};
use ringmq_schema::admin::QueryShardAnswer;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::produce::SendStatus;
use ringmq_schema::record::{self, Kind, UNIT_HEADER_BYTES, records};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A message that a producer sent.
#[derive(Debug, Clone, Copy)]
struct Sent {
    checksum: u32,
    /// Length of its record.
    bytes: u64,
    is_sync: bool,
}

/// A message that was acknowledged.
#[derive(Debug, Clone, Copy)]
struct Stored {
    number: u32,
    queue: QueueKey,
    offset: u64,
    /// All members had it then.
    is_everywhere: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Judge {
    sent: Vec<Sent>,
    /// By position.
    stored: BTreeMap<u64, Stored>,
    /// Number and position of each message that a consumer got.
    seen: BTreeMap<QueueKey, BTreeMap<u64, (u32, u64)>>,
    /// Everything below was on all members when the last master ended.
    pub(super) watermark: u64,
    /// Everything before this position may be gone, and these blocks.
    retired_to: u64,
    punched: BTreeSet<u64>,
    /// Blocks that rotted on one disk and are not repaired.
    rotten: BTreeSet<u64>,
    /// The same where the other replicas have deleted them.
    abandoned: BTreeSet<u64>,
    /// Topics that others were told of.
    pub(super) announced: BTreeSet<String>,
}

impl Judge {
    /// Messages that were sent.
    pub(super) fn sent(&self) -> u64 {
        self.sent.len() as u64
    }

    /// Id of a message that is sent after this many others of its batch.
    pub(super) fn next_id(&self, others: u32) -> [u8; 16] {
        (self.sent.len() as u128 + u128::from(others) + 1).to_be_bytes()
    }

    /// A batch is sent. Returns its first number, and how many messages it has.
    pub(super) fn sends(&mut self, run: &[u8], is_sync: bool) -> (u32, u32) {
        let first = self.sent.len();
        for record in records(run) {
            let record = record.expect("producers build whole records");
            let checksum = crc32fast::hash(record.payload);
            let bytes = u64::from(record.header.prefix.length.get());
            self.sent.push(Sent { checksum, bytes, is_sync });
        }
        (first as u32, (self.sent.len() - first) as u32)
    }

    pub(super) fn retired(&mut self, disk: &Disk, base: u64) {
        let segment = disk.segments().into_iter().find(|segment| segment.base == base);
        let end = segment.map_or(0, |segment| segment.base + segment.bytes);
        self.retired_to = self.retired_to.max(end);
    }

    pub(super) fn punched(&mut self, range: Range<u64>) {
        self.punched.extend(range.step_by(BLOCK_BYTES));
    }

    /// A master writes this unit. What its holes name is gone for slaves, even if it dies before it
    /// gives back the space.
    pub(super) fn written(&mut self, unit: &[u8]) {
        let mut at = UNIT_HEADER_BYTES;
        while let Ok((next, found)) = record::read_one(unit, at) {
            let hole = found.filter(|found| found.header.prefix.kind == Kind::Hole as u8);
            let hole = hole.and_then(|found| Hole::read(found.payload));
            for (position, bytes) in hole.into_iter().flat_map(|hole| hole.ranges) {
                self.punched(position..position + bytes);
            }
            at = next;
        }
    }

    /// Blocks rot on one disk.
    pub(super) fn rots(&mut self, range: Range<u64>) {
        self.rotten.extend(range.step_by(BLOCK_BYTES));
    }

    /// What rotted is everywhere again.
    pub(super) fn is_repaired(&mut self) {
        self.rotten.clear();
    }

    /// What rotted was deleted on another disk first, so nobody repairs it.
    pub(super) fn is_beyond_repair(&mut self) {
        self.abandoned.append(&mut self.rotten);
    }

    /// Whether a block is in a hole of any broker, or its copy rotted.
    pub(super) fn is_punched(&self, block: u64) -> bool {
        [&self.punched, &self.rotten, &self.abandoned].iter().any(|all| all.contains(&block))
    }

    /// Whether a position was deleted somewhere.
    pub(super) fn is_gone_for_good(&self, position: u64) -> bool {
        let block = position - position % BLOCK_BYTES as u64;
        position < self.retired_to || self.punched.contains(&block)
    }

    fn is_gone(&self, position: u64) -> bool {
        position < self.retired_to || self.is_punched(position - position % BLOCK_BYTES as u64)
    }

    /// Number and position of a message that a consumer got.
    pub(super) fn has_seen(&self, queue: QueueKey, offset: u64) -> Option<(u32, u64)> {
        self.seen.get(&queue)?.get(&offset).copied()
    }

    /// What a run did.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.stored.len() as u64, self.seen.values().map(|queue| queue.len() as u64).sum())
    }
}

pub(super) fn id_of(number: u32) -> [u8; 16] {
    (u128::from(number) + 1).to_be_bytes()
}

impl World {
    /// Whether messages of a queue expire.
    pub(super) fn expires(&self, queue: QueueKey) -> bool {
        self.plan.retention_ms > 0 && self.topics.get("t1") == Some(&queue.0)
    }

    /// A message that was acknowledged, and that the consumer has not seen.
    pub(super) fn left_to_see(&self) -> Option<String> {
        let unseen = |(position, stored): &(&u64, &Stored)| {
            !self.judge.is_gone_for_good(**position)
                && !self.expires(stored.queue)
                && self.judge.has_seen(stored.queue, stored.offset).is_none()
        };
        let (position, stored) = self.judge.stored.iter().find(unseen)?;
        Some(format!("{stored:?} at {position} is not seen"))
    }

    /// The slaves that a master waits for, and how many it has.
    pub(super) fn members(&mut self, master: usize) -> Vec<usize> {
        if let Some(counted) = self.counted(master) {
            return counted;
        }
        let request = self.words.figures(0);
        let frame = frame::parse(&request.bytes, u32::MAX).expect("a frame").expect("a whole one");
        let now_us = self.now_us;
        let one = &mut self.brokers[master];
        let now = one.now(now_us);
        let Some(Replica::Leads(shard)) = &mut one.core else { return Vec::new() };
        let mut out = Outbox::default();
        shard.handle(now, Input::Request { connection: u64::MAX, frame }, &mut out);
        let answer = frame::parse(&out.heads, u32::MAX).expect("an answer").expect("a whole one");
        let answer = frame::read_table::<QueryShardAnswer<'_>>(answer.table).expect("it verifies");
        let slaves = answer.slaves().into_iter().flatten();
        let members =
            slaves.filter(|slave| slave.is_member()).map(|slave| slave.replica() as usize);
        // The master may not know yet that a disk was replaced. Operators do.
        let knows = !self.planted.is(Bug::EmptyIsPromoted);
        members.filter(|member| !(knows && self.brokers[*member].is_replaced)).collect()
    }

    /// A master answers a producer.
    pub(super) fn acknowledged(
        &mut self,
        master: usize,
        (queue, base): (QueueKey, u64),
        (first, count): (u32, u32),
        position: u64,
        status: SendStatus,
    ) -> Verdict {
        let is_late = self.leads_late(master)?;
        let waits = self.plan.config.replication.waits;
        let is_everywhere = waits && status == SendStatus::SendOk;
        let members = if is_everywhere { self.members(master) } else { Vec::new() };
        let mut at = position;
        for (number, offset) in (first..first + count).zip(base..=u64::MAX) {
            let sent = self.judge.sent[number as usize];
            if is_late {
                // Another one leads by now. It must have what this one acknowledges.
                let leader = &self.brokers[self.master];
                let has_it = !leader.leads() || leader.disk.holds(at, &id_of(number), false);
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
                if !self.brokers[*member].disk.holds(at, &id_of(number), true) {
                    return violation(format!(
                        "message {number} at {at} is acknowledged with SendOk, and member {member} lacks it"
                    ));
                }
            }
            // An ASYNC message may be in the cache of the master's disk only.
            let holds = |disk: &Disk| disk.holds(at, &id_of(number), sent.is_sync);
            // A slave may lose its disk between its acknowledgement and the master's.
            let has_it = |b: &&Broker| holds(&b.disk) || b.taken.as_ref().is_some_and(holds);
            let mut copies = self.brokers.iter().filter(has_it);
            if is_everywhere && copies.nth(1).is_none() {
                return violation(format!("message {number} at {at} has one copy, and SendOk"));
            }
            let is_durable = sent.is_sync && status != SendStatus::FlushDiskTimeout;
            if !self.brokers[master].disk.holds(at, &id_of(number), is_durable) {
                return violation(format!("message {number} at {at} is acknowledged too early"));
            }
            if let Some((seen, _)) =
                self.judge.has_seen(queue, offset).filter(|(n, _)| *n != number)
            {
                return violation(format!(
                    "offset {offset} of {queue:?} is given to message {number}, and a consumer saw {seen} there"
                ));
            }
            if self.delayed.has(number) {
                self.delayed.acknowledged(number, at);
            } else {
                self.judge.stored.insert(at, Stored { number, queue, offset, is_everywhere });
            }
            at += sent.bytes;
        }
        Ok(())
    }

    /// A consumer gets an answer for one queue.
    pub(super) fn fetched(&mut self, master: usize, wanted: &Wanted, got: &Fetched) -> Verdict {
        let mut copies = self.members(master);
        copies.push(master);
        self.check_records(&copies, got)?;
        self.check_seen(master, wanted, got)
    }

    /// All of these brokers have what a consumer gets, and nobody got anything else there.
    pub(super) fn check_records(&mut self, copies: &[usize], got: &Fetched) -> Verdict {
        let queue = got.queue;
        for record in &got.records {
            let number = (u128::from_be_bytes(record.message_id) as u32).wrapping_sub(1);
            let (offset, at) = (record.offset, record.position);
            let sent = self.judge.sent.get(number as usize);
            if sent.is_none_or(|sent| sent.checksum != record.payload_checksum) {
                return violation(format!("a consumer gets what nobody sent: {record:?}"));
            }
            match self.judge.has_seen(queue, offset) {
                Some(before) if before == (number, at) => continue,
                Some(before) => {
                    return violation(format!(
                        "a consumer gets message {number} of {at} at offset {offset} of {queue:?}, and got {before:?} before"
                    ));
                }
                None => {}
            }
            for broker in copies {
                let disk = &self.brokers[*broker].disk;
                if !disk.holds(at, &id_of(number), true) && !self.judge.is_gone(at) {
                    return violation(format!(
                        "a consumer gets message {number} of {at}, which broker {broker} does not have durably"
                    ));
                }
            }
            self.delayed.sees(number, (queue, offset, at))?;
            self.judge.seen.entry(queue).or_default().insert(offset, (number, at));
        }
        Ok(())
    }

    /// Whatever was seen between where it began and where it continues must be there again.
    pub(super) fn check_seen(&self, broker: usize, wanted: &Wanted, got: &Fetched) -> Verdict {
        let queue = got.queue;
        // A slave may have a hole before its tables know of it, and nobody repairs what has expired.
        let may_fail = !self.brokers[broker].leads() || self.rot.count() > 0;
        let first = self.judge.has_seen(queue, wanted.offset);
        let is_deleted =
            first.map_or(self.expires(queue), |(_, at)| self.judge.is_gone_for_good(at));
        let end = match got.status {
            Status::Ok => got.next_offset,
            Status::ReadFailed | Status::Corrupt if may_fail && is_deleted => got.next_offset,
            // The consumer waits for a repair.
            Status::ReadFailed if self.rot.count() > 0 => wanted.offset,
            Status::Corrupt => {
                return violation(format!(
                    "broker {broker} makes a consumer skip what is not lost: {got:?}"
                ));
            }
            _ if wanted.offset < got.min_offset => got.min_offset,
            _ => u64::MAX,
        };
        let judge = &self.judge;
        let seen = judge.seen.get(&queue).into_iter().flat_map(|seen| seen.range(wanted.offset..));
        for (offset, (number, at)) in seen.take_while(|(offset, _)| **offset < end) {
            let is_there = got.records.iter().any(|record| record.offset == *offset);
            let has_expired = *offset < got.min_offset && self.expires(queue);
            if !is_there && !judge.is_gone_for_good(*at) && !has_expired {
                return violation(format!(
                    "a consumer saw message {number} at offset {offset} of {queue:?}, and it is gone: {got:?}"
                ));
            }
        }
        Ok(())
    }

    /// A master ends: only members may lead after it.
    pub(super) fn master_ended(&mut self, master: usize) -> Verdict {
        let one = &self.brokers[master];
        let watermark = one.core.as_ref().map_or(0, |core| core.figures().watermark);
        if one.served {
            self.fit = match self.planted.is(Bug::ShrinksUntold) {
                true => self.once_members.iter().copied().collect(),
                false => self.members(master),
            };
            self.judge.watermark = self.judge.watermark.max(watermark);
        }
        let fit = self.fit.clone();
        self.trace(|| format!("master {master} ends, {fit:?} may lead, watermark {watermark}"));
        Ok(())
    }

    /// A broker was opened as master: its log has what it must have, and what it lacks is forgotten.
    pub(super) fn leads_now(&mut self, master: usize) -> Verdict {
        let is_another = master != self.served_by;
        self.served_by = master;
        self.once_members.clear();
        self.forgets_delayed(master);
        let (disk, lost_power) = (&self.brokers[master].disk, self.brokers[master].lost_power);
        let mut lost = Vec::new();
        for (at, stored) in &self.judge.stored {
            let Stored { number, queue, offset, is_everywhere } = *stored;
            if self.judge.is_gone(*at) || disk.holds(*at, &id_of(number), true) {
                continue;
            }
            let is_below = *at < self.judge.watermark;
            let is_seen = self.judge.has_seen(queue, offset).is_some();
            let must_be_there = match is_another {
                true => is_everywhere,
                false => !lost_power || self.judge.sent[number as usize].is_sync,
            };
            if must_be_there || is_below || is_seen {
                return violation(format!(
                    "master {master} lacks message {number} at {at}, which was acknowledged ({stored:?}, below the \
                     watermark: {is_below}, seen: {is_seen})"
                ));
            }
            lost.push(*at);
        }
        self.lost += lost.len() as u64;
        lost.iter().for_each(|at| _ = self.judge.stored.remove(at));
        self.brokers[master].lost_power = false;
        Ok(())
    }
}
