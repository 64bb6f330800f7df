//! The steps that concern messages and offsets. A message's ID holds its number.

use super::World;
use super::requests::{Fallible, check_status, fail};
use super::routes::{Route, RoutedQueue};
use crate::disk::Disk;
use ringmq_operators::{Batch, Broker, Group, MessageNumber, Topic};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_group;
use ringmq_schema::record::{RecordRef, records};
use ringmq_schema::transaction::{EndTransaction, EndTransactionArgs, Outcome};
use ringmq_schema::{admin, consume, pop, produce, retry};
use std::ops::Range;

const DAY_MS: i64 = 86_400_000;
/// The start of a pop where the group began.
const AT_BEGINNING: i64 = -3;
/// Brokers respond to commits and acknowledgements before they write them.
const WRITE_MS: u64 = 200;

pub(super) fn number_of(record: &RecordRef<'_>) -> MessageNumber {
    u128::from_be_bytes(record.header.message_id) as MessageNumber
}

impl World {
    pub(super) fn send(&mut self, batch: &Batch) -> Fallible {
        self.planted.sent_ms = self.clock.now().wall_ms;
        for number in batch.numbers.clone() {
            let mut queues = self.route(batch.topic)?.queues;
            queues.retain(|it| it.is_writable);
            queues.sort_by(|a, b| a.name.cmp(&b.name));
            if queues.is_empty() {
                return fail("no queue accepts messages");
            }
            let queue = &queues[(number % batch.keys) as usize % queues.len()];
            self.produce(batch, number, queue)?;
            if batch.topic == Topic::Transaction && !batch.pending {
                let open = self.open_transactions(queue.shard)?;
                let Some((_, id)) = open.into_iter().find(|it| it.0 == number) else {
                    return fail("the transaction is not open");
                };
                self.end_transaction(queue.shard, id, Outcome::Committed)?;
            }
            self.reported.push((number, Some(Broker(queue.shard.0 as u8))));
        }
        Ok(())
    }

    fn produce(&mut self, batch: &Batch, number: MessageNumber, to: &RoutedQueue) -> Fallible {
        let (now_ms, key) = (self.clock.now().wall_ms, (number % batch.keys).to_string());
        let delay_ms = if batch.pending { DAY_MS } else { 100 };
        let spec = MessageSpec {
            body: &vec![7; batch.body_bytes as usize],
            keys: &[&key],
            group: (batch.topic == Topic::Fifo).then_some(&key),
            born_ms: now_ms,
            deliver_ms: if batch.topic == Topic::Delay { now_ms + delay_ms } else { 0 },
            half_of: (batch.topic == Topic::Transaction).then_some("shop"),
            message_id: (1 << 64 | u128::from(number)).to_be_bytes(),
            ..MessageSpec::default()
        };
        let (mut run, mut request) = (Vec::new(), Vec::new());
        RecordBuilder::new().append(&mut run, to.topic, to.number, &spec).expect("it is small");
        let args = produce::ProduceArgs {
            topic: to.topic,
            queue: to.number,
            records: 1,
            flush: produce::Flush::Sync,
            ..Default::default()
        };
        FrameBuilder::new().request(&mut request, Opcode::Produce, to.shard.1, 1, &run, |fbb| {
            produce::Produce::create(fbb, &args)
        });
        self.call(to.shard, &request).map(drop)
    }

    /// Commits all open transactions, or rolls back every other one.
    pub(super) fn end_transactions(&mut self, commits: bool) -> Fallible<ringmq_operators::Status> {
        let (outcome, step) =
            if commits { (Outcome::Committed, 1) } else { (Outcome::RolledBack, 2) };
        let mut status = ringmq_operators::Status::Skipped;
        for shard in self.all_shards() {
            for (number, id) in self.open_transactions(shard)?.into_iter().step_by(step) {
                self.reported.push((number, None));
                self.end_transaction(shard, id, outcome)?;
                status = ringmq_operators::Status::Done;
            }
        }
        Ok(status)
    }

    fn end_transaction(
        &mut self,
        at: (usize, u16),
        transaction: u64,
        outcome: Outcome,
    ) -> Fallible {
        let args = EndTransactionArgs { transaction, outcome, message_id: None, following: None };
        self.ask(at, Opcode::EndTransaction, |fbb| EndTransaction::create(fbb, &args)).map(drop)
    }

    pub(super) fn bounds(&mut self, queue: &RoutedQueue) -> Fallible<Range<u64>> {
        let args = admin::QueryQueuesArgs { topic: queue.topic };
        let response = self
            .ask(queue.shard, Opcode::QueryQueues, |fbb| admin::QueryQueues::create(fbb, &args))?;
        let mut all =
            response.read::<admin::QueryQueuesAnswer<'_>>().queues().into_iter().flatten();
        let found = all.find(|it| it.queue() == queue.number);
        Ok(found.map_or(0..0, |it| it.min_offset()..it.max_offset()))
    }

    /// Returns up to `max` messages from an offset on, and the offset after them.
    pub(super) fn read(
        &mut self,
        queue: &RoutedQueue,
        from: u64,
        max: u32,
    ) -> Fallible<(Vec<MessageNumber>, u64)> {
        let bounds = self.bounds(queue)?;
        let (mut numbers, mut offset) = (Vec::new(), from.max(bounds.start));
        while offset < bounds.end && numbers.len() < max as usize {
            let wanted = consume::FetchQueue::new(queue.topic, queue.number, offset, 0, 0, 0);
            let response = self.ask(queue.shard, Opcode::Fetch, |fbb| {
                let queues = Some(fbb.create_vector(&[wanted]));
                let max_records = (max - numbers.len() as u32).min(1024);
                consume::Fetch::create(
                    fbb,
                    &consume::FetchArgs { queues, max_records, ..Default::default() },
                )
            })?;
            numbers.extend(records(&response.run).flatten().map(|it| number_of(&it)));
            let fetched =
                response.read::<consume::FetchAnswer<'_>>().queues().into_iter().flatten();
            match fetched.map(|it| it.next_offset().max(it.min_offset())).max() {
                Some(next) if next > offset => offset = next,
                _ => return fail(format!("{:?} cannot be read at offset {offset}", queue.name)),
            }
        }
        Ok((numbers, offset))
    }

    pub(super) fn consume(&mut self, group: Group, topic: Topic, max: u32) -> Fallible {
        let route = self.route_to_queues(topic)?;
        if group != Group::Earliest {
            let since_ms = self.begin_group(group, topic, &route, None)?;
            self.begin_group(group, topic, &route, Some(since_ms))?;
        }
        for queue in &route.queues {
            let id = self.group_id(queue.shard.0, group)?;
            match group {
                Group::Pop => while self.pop(id, queue, max)? {},
                _ => self.pull(id, group, queue, max)?,
            }
        }
        // A power loss may take recent commits, which the oracle would report as repeated messages.
        self.wait(WRITE_MS);
        self.nodes.iter_mut().flat_map(|it| &mut it.directory.disks).for_each(Disk::sync_all);
        Ok(())
    }

    /// Returns how long ago the group began. Without `since_ms`, it only asks.
    fn begin_group(
        &mut self,
        group: Group,
        topic: Topic,
        route: &Route,
        since_ms: Option<u64>,
    ) -> Fallible<u64> {
        let (name, only_ask, mut oldest_ms) = (group.to_string(), since_ms.is_none(), 0);
        let begun_us = self.clock.mono_us();
        for at in &route.masters {
            let shard = shard_of_group(&name, self.nodes[*at].shard_count());
            if !only_ask {
                self.group_id(*at, group)?;
            }
            let passed_ms = (self.clock.mono_us() - begun_us) / 1000;
            let since_ms = since_ms.filter(|ms| *ms > 0).map_or(0, |ms| ms + passed_ms);
            let response = self.ask((*at, shard), Opcode::BeginGroup, |fbb| {
                let topic = Some(fbb.create_string(&topic.to_string()));
                let topic =
                    consume::BeginTopic::create(fbb, &consume::BeginTopicArgs { topic, since_ms });
                let (group, topics) =
                    (Some(fbb.create_string(&name)), Some(fbb.create_vector(&[topic])));
                consume::BeginGroup::create(
                    fbb,
                    &consume::BeginGroupArgs { group, topics, only_ask },
                )
            })?;
            let ages = response.read::<consume::BeginGroupAnswer<'_>>().since_ms();
            oldest_ms = ages.into_iter().flatten().fold(oldest_ms, i64::max);
        }
        Ok(oldest_ms as u64)
    }

    fn group_id(&mut self, at: usize, group: Group) -> Fallible<u32> {
        let response = self.ask((at, 0), Opcode::CreateGroup, |fbb| {
            let name = Some(fbb.create_string(&group.to_string()));
            admin::CreateGroup::create(fbb, &admin::CreateGroupArgs { name, settings: None })
        })?;
        Ok(response.read::<admin::GroupAnswer<'_>>().group().expect("it is created").id())
    }

    fn pull(&mut self, group: u32, kind: Group, queue: &RoutedQueue, max: u32) -> Fallible {
        let response = self.ask(queue.shard, Opcode::QueryOffsets, |fbb| {
            let queues =
                Some(fbb.create_vector(&[consume::QueueRef::new(queue.topic, queue.number)]));
            consume::QueryOffsets::create(
                fbb,
                &consume::QueryOffsetsArgs { group, queues, read_to: None },
            )
        })?;
        let table = response.read::<consume::QueryOffsetsAnswer<'_>>();
        let offsets = table.queues().expect("one was asked for").get(0);
        check_status(offsets.status())?;
        let start = table.starts().filter(|_| kind == Group::Latest).map_or(0, |it| it.get(0));
        let from = u64::try_from(offsets.committed()).unwrap_or(start.max(0) as u64);
        let (numbers, next) = self.read(queue, from, max - self.reported.len() as u32)?;
        self.reported.extend(numbers.into_iter().map(|number| (number, None)));
        let entry = consume::CommitEntry::new(queue.topic, queue.number, next, 0, 0, 0);
        let response = self.ask(queue.shard, Opcode::CommitOffsets, |fbb| {
            let entries = Some(fbb.create_vector(&[entry]));
            consume::CommitOffsets::create(
                fbb,
                &consume::CommitOffsetsArgs { group, entries, ..Default::default() },
            )
        })?;
        let results = response.read::<consume::CommitOffsetsAnswer<'_>>().entries();
        results.into_iter().flatten().try_for_each(|it| check_status(it.status()))
    }

    /// Returns whether there may be more.
    fn pop(&mut self, group: u32, queue: &RoutedQueue, max: u32) -> Fallible<bool> {
        let (topic, max_records) = (queue.topic, (max - self.reported.len() as u32).min(32));
        if max_records == 0 {
            return Ok(false);
        }
        let response = self.ask(queue.shard, Opcode::Pop, |fbb| {
            let queues =
                Some(fbb.create_vector(&[pop::PopQueue::new(queue.number, 0, AT_BEGINNING)]));
            let args = pop::PopArgs {
                group,
                topic,
                queues,
                max_records,
                invisible_ms: 10_000,
                ..Default::default()
            };
            pop::Pop::create(fbb, &args)
        })?;
        self.reported.extend(records(&response.run).flatten().map(|it| (number_of(&it), None)));
        let popped = response.read::<pop::PopAnswer<'_>>().records().into_iter().flatten();
        let receipts: Vec<_> = popped
            .map(|it| pop::Receipt::new(topic, it.queue(), it.offset(), it.nonce()))
            .collect();
        if receipts.is_empty() {
            return Ok(false);
        }
        let response = self.ask(queue.shard, Opcode::Ack, |fbb| {
            let receipts = Some(fbb.create_vector(&receipts));
            pop::Ack::create(fbb, &pop::AckArgs { group, receipts })
        })?;
        let statuses = response.read::<pop::AckAnswer<'_>>().statuses();
        statuses.into_iter().flatten().try_for_each(check_status).map(|()| true)
    }

    pub(super) fn reset(&mut self, group: Group, topic: Topic, to_last: bool) -> Fallible {
        for queue in self.route_to_queues(topic)?.queues {
            let (group, bounds) = (self.group_id(queue.shard.0, group)?, self.bounds(&queue)?);
            let offset = if to_last { bounds.end } else { bounds.start };
            let entry = consume::CommitEntry::new(queue.topic, queue.number, offset, 0, 0, 0);
            let response = self.ask(queue.shard, Opcode::ResetOffsets, |fbb| {
                let entries = Some(fbb.create_vector(&[entry]));
                consume::ResetOffsets::create(fbb, &consume::ResetOffsetsArgs { group, entries })
            })?;
            let results = response.read::<consume::CommitOffsetsAnswer<'_>>().entries();
            results.into_iter().flatten().try_for_each(|it| check_status(it.status()))?;
        }
        Ok(())
    }

    pub(super) fn delete_offsets(&mut self, group: Group, topic: Topic) -> Fallible {
        if self.route_to_queues(topic)?.has_offline {
            return fail("a broker of the topic is offline");
        }
        let deleted =
            self.ask_all(&self.masters(), Opcode::DeleteOffsets, Status::UnknownGroup, |fbb| {
                let group = Some(fbb.create_string(&group.to_string()));
                let topic = Some(fbb.create_string(&topic.to_string()));
                admin::DeleteOffsets::create(fbb, &admin::DeleteOffsetsArgs { group, topic })
            });
        deleted.map(drop)
    }

    pub(super) fn purge(&mut self, topic: Topic) -> Fallible {
        for queue in self.route_to_queues(topic)?.queues {
            let before = self.bounds(&queue)?.end;
            let args = retry::PurgeQueueArgs { topic: queue.topic, queue: queue.number, before };
            self.ask(queue.shard, Opcode::PurgeQueue, |fbb| retry::PurgeQueue::create(fbb, &args))?;
        }
        Ok(())
    }

    pub(super) fn empty_trash(&mut self, topic: Topic) -> Fallible {
        for shard in self.all_shards() {
            self.call(shard, &empty_trash_request(topic, shard.1))?;
        }
        Ok(())
    }
}

pub(super) fn empty_trash_request(topic: Topic, shard: u16) -> Vec<u8> {
    let mut request = Vec::new();
    FrameBuilder::new().request(&mut request, Opcode::EmptyTrash, shard, 1, &[], |fbb| {
        let name = Some(fbb.create_string(&topic.to_string()));
        retry::EmptyTrash::create(fbb, &retry::EmptyTrashArgs { name, is_group: false })
    });
    request
}
