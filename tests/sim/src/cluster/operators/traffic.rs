//! The steps that concern messages and offsets. A message's ID holds its number.

use super::super::ShardAddress;
use super::OperatorSimulation;
use super::requests::{StepResult, check_status, fail};
use super::routes::{RoutedQueue, SimTopicRoute};
use crate::cluster::broker::encode_request;
use ringmq_operators::{
    HistoryBatch, HistoryBroker, HistoryGroup, HistoryTopic, MessageNumber, TrafficReceipt,
};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::limits::SINCE_FIRST_MESSAGE;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_group;
use ringmq_schema::record::{RecordRef, records};
use ringmq_schema::transaction::{EndTransaction, EndTransactionArgs, Outcome};
use ringmq_schema::{admin, consume, pop, produce, retry};
use std::ops::Range;

const DAY_MS: i64 = 86_400_000;
/// Makes a pop begin at the group's start offset.
const AT_GROUP_START: i64 = -3;
/// Brokers respond to commits and acknowledgements before they write them.
const COMMIT_WRITE_DELAY_MS: u64 = 200;

pub(super) fn message_number(record: &RecordRef<'_>) -> MessageNumber {
    u128::from_be_bytes(record.header.message_id) as MessageNumber
}

impl OperatorSimulation {
    pub(super) fn send(&mut self, batch: &HistoryBatch) -> StepResult {
        self.bug_injector.last_send_ms = self.clock.now().wall_ms;
        for number in batch.numbers.clone() {
            let mut queues = self.route(batch.topic)?.queues;
            queues.retain(|it| it.is_writable);
            queues.sort_by(|a, b| a.name.cmp(&b.name));
            if queues.is_empty() {
                return fail("no queue accepts messages");
            }
            let queue = &queues[(number % batch.keys) as usize % queues.len()];
            let offset = self.produce(batch, number, queue)?;
            let host = HistoryBroker(queue.shard.broker as u8);
            if let Some(named) = self.nodes.iter().position(|it| it.name == queue.name.0)
                && offset != u64::MAX
            {
                let queue = (HistoryBroker(named as u8), queue.name.1);
                self.current_step_receipts.push(TrafficReceipt { number, host, queue, offset });
            }
            if batch.topic == HistoryTopic::Transaction && !batch.pending {
                let open = self.open_transactions(queue.shard)?;
                let Some((_, id)) = open.into_iter().find(|it| it.0 == number) else {
                    return fail("the transaction is not open");
                };
                self.resolve_transaction(queue.shard, id, Outcome::Committed)?;
            }
            self.current_step_messages.push((number, Some(host)));
        }
        Ok(())
    }

    /// Returns the offset of the message, or `u64::MAX` if it has none yet.
    fn produce(
        &mut self,
        batch: &HistoryBatch,
        number: MessageNumber,
        to: &RoutedQueue,
    ) -> StepResult<u64> {
        let now_ms = self.clock.now().wall_ms;
        let key = (number % batch.keys).to_string();
        let delay_ms = if batch.pending { DAY_MS } else { 100 };
        let spec = MessageSpec {
            body: &vec![7; batch.body_bytes as usize],
            keys: &[&key],
            message_group: (batch.topic == HistoryTopic::Fifo).then_some(&key),
            born_ms: now_ms,
            deliver_ms: if batch.topic == HistoryTopic::Delay { now_ms + delay_ms } else { 0 },
            producer_group: (batch.topic == HistoryTopic::Transaction).then_some("shop"),
            message_id: (1 << 64 | u128::from(number)).to_be_bytes(),
            ..MessageSpec::default()
        };
        let mut run = Vec::new();
        let mut request = Vec::new();
        RecordBuilder::new()
            .append(&mut run, to.topic_id, to.number_on_host, &spec)
            .expect("it is small");
        let args = produce::ProduceArgs {
            topic: to.topic_id,
            queue: to.number_on_host,
            records: 1,
            flush: produce::Flush::Sync,
            ..Default::default()
        };
        FrameBuilder::new().request(
            &mut request,
            Opcode::Produce,
            to.shard.shard,
            1,
            &run,
            |fbb| produce::Produce::create(fbb, &args),
        );
        Ok(self.call(to.shard, &request)?.parse_table::<produce::ProduceAnswer<'_>>().base_offset())
    }

    /// Commits all open transactions, or rolls back every other one.
    pub(super) fn resolve_transactions(
        &mut self,
        commits: bool,
    ) -> StepResult<ringmq_operators::StepStatus> {
        let (outcome, step) =
            if commits { (Outcome::Committed, 1) } else { (Outcome::RolledBack, 2) };
        let mut status = ringmq_operators::StepStatus::Skipped;
        for shard in self.all_shards() {
            for (number, id) in self.open_transactions(shard)?.into_iter().step_by(step) {
                self.current_step_messages.push((number, None));
                self.resolve_transaction(shard, id, outcome)?;
                status = ringmq_operators::StepStatus::Done;
            }
        }
        Ok(status)
    }

    fn resolve_transaction(
        &mut self,
        at: ShardAddress,
        transaction: u64,
        outcome: Outcome,
    ) -> StepResult {
        let args = EndTransactionArgs { transaction, outcome, message_id: None, following: None };
        self.request(at, Opcode::EndTransaction, |fbb| EndTransaction::create(fbb, &args)).map(drop)
    }

    pub(super) fn offset_range(&mut self, queue: &RoutedQueue) -> StepResult<Range<u64>> {
        let args = admin::QueryQueuesArgs { topic: queue.topic_id };
        let response = self.request(queue.shard, Opcode::QueryQueues, |fbb| {
            admin::QueryQueues::create(fbb, &args)
        })?;
        let mut all =
            response.parse_table::<admin::QueryQueuesAnswer<'_>>().queues().into_iter().flatten();
        let found = all.find(|it| it.queue() == queue.number_on_host);
        Ok(found.map_or(0..0, |it| it.min_offset()..it.max_offset()))
    }

    /// Returns up to `max` messages from an offset on, and the offset after them.
    pub(super) fn read_queue(
        &mut self,
        queue: &RoutedQueue,
        from: u64,
        max: u32,
    ) -> StepResult<(Vec<MessageNumber>, u64)> {
        let bounds = self.offset_range(queue)?;
        let mut numbers = Vec::new();
        let mut offset = from.max(bounds.start);
        while offset < bounds.end && numbers.len() < max as usize {
            let target =
                consume::FetchQueue::new(queue.topic_id, queue.number_on_host, offset, 0, 0, 0);
            let response = self.request(queue.shard, Opcode::Fetch, |fbb| {
                let queues = Some(fbb.create_vector(&[target]));
                let max_records = (max - numbers.len() as u32).min(1024);
                consume::Fetch::create(
                    fbb,
                    &consume::FetchArgs { queues, max_records, ..Default::default() },
                )
            })?;
            numbers.extend(records(&response.records).flatten().map(|it| message_number(&it)));
            let fetched =
                response.parse_table::<consume::FetchAnswer<'_>>().queues().into_iter().flatten();
            match fetched.map(|it| it.next_offset().max(it.min_offset())).max() {
                Some(next) if next > offset => offset = next,
                _ => return fail(format!("{:?} cannot be read at offset {offset}", queue.name)),
            }
        }
        Ok((numbers, offset))
    }

    pub(super) fn consume(
        &mut self,
        group: HistoryGroup,
        topic: HistoryTopic,
        max: u32,
    ) -> StepResult {
        let route = self.route_with_queues(topic)?;
        if group != HistoryGroup::Earliest {
            let known_ms = self.set_or_query_group_start_age(group, topic, &route, None)?;
            let is_new = known_ms == 0 && group == HistoryGroup::Pop;
            let since_ms = if is_new { SINCE_FIRST_MESSAGE } else { known_ms };
            self.set_or_query_group_start_age(group, topic, &route, Some(since_ms))?;
        }
        for queue in &route.queues {
            let id = self.get_or_create_group_id(queue.shard.broker, group)?;
            match group {
                HistoryGroup::Pop => while self.pop_and_ack_batch(id, queue, max)? {},
                _ => self.pull(id, group, queue, max)?,
            }
        }
        // A power loss may lose recent commits, which the oracle would report as duplicate
        // messages.
        self.wait(COMMIT_WRITE_DELAY_MS);
        self.nodes.iter_mut().flat_map(|it| &mut it.shards).for_each(|it| it.disk.sync_all());
        Ok(())
    }

    /// Sets the group's start time for a topic, and returns its age in ms. Without `since_ms`, it
    /// only queries.
    fn set_or_query_group_start_age(
        &mut self,
        group: HistoryGroup,
        topic: HistoryTopic,
        route: &SimTopicRoute,
        since_ms: Option<u64>,
    ) -> StepResult<u64> {
        let name = group.to_string();
        let only_ask = since_ms.is_none();
        let mut oldest_ms = 0;
        let started_us = self.clock.mono_us();
        for at in &route.masters {
            let shard = shard_of_group(&name, self.nodes[*at].shard_count());
            if !only_ask {
                self.get_or_create_group_id(*at, group)?;
            }
            let elapsed_ms = (self.clock.mono_us() - started_us) / 1000;
            let since_ms =
                since_ms.filter(|ms| *ms > 0).map_or(0, |ms| ms.saturating_add(elapsed_ms));
            let response =
                self.request(ShardAddress { broker: *at, shard }, Opcode::BeginGroup, |fbb| {
                    let topic = Some(fbb.create_string(&topic.to_string()));
                    let topic = consume::BeginTopic::create(
                        fbb,
                        &consume::BeginTopicArgs { topic, since_ms },
                    );
                    let group = Some(fbb.create_string(&name));
                    let topics = Some(fbb.create_vector(&[topic]));
                    consume::BeginGroup::create(
                        fbb,
                        &consume::BeginGroupArgs { group, topics, only_ask },
                    )
                })?;
            let ages = response.parse_table::<consume::BeginGroupAnswer<'_>>().since_ms();
            oldest_ms = ages.into_iter().flatten().fold(oldest_ms, i64::max);
        }
        Ok(oldest_ms as u64)
    }

    fn get_or_create_group_id(&mut self, broker: usize, group: HistoryGroup) -> StepResult<u32> {
        let response = self.request(ShardAddress::home(broker), Opcode::CreateGroup, |fbb| {
            let name = Some(fbb.create_string(&group.to_string()));
            admin::CreateGroup::create(
                fbb,
                &admin::CreateGroupArgs { name, settings: None, declares: false },
            )
        })?;
        Ok(response.parse_table::<admin::GroupAnswer<'_>>().group().expect("it is created").id())
    }

    fn pull(
        &mut self,
        group: u32,
        kind: HistoryGroup,
        queue: &RoutedQueue,
        max: u32,
    ) -> StepResult {
        let response = self.request(queue.shard, Opcode::QueryOffsets, |fbb| {
            let queues = Some(
                fbb.create_vector(&[consume::QueueRef::new(queue.topic_id, queue.number_on_host)]),
            );
            consume::QueryOffsets::create(
                fbb,
                &consume::QueryOffsetsArgs { group, queues, read_to: None },
            )
        })?;
        let table = response.parse_table::<consume::QueryOffsetsAnswer<'_>>();
        let offsets = table.queues().expect("one was asked for").get(0);
        check_status(offsets.status())?;
        let start =
            table.starts().filter(|_| kind == HistoryGroup::Latest).map_or(0, |it| it.get(0));
        let from = u64::try_from(offsets.committed()).unwrap_or(start.max(0) as u64);
        let (numbers, next) =
            self.read_queue(queue, from, max - self.current_step_messages.len() as u32)?;
        self.current_step_messages.extend(numbers.into_iter().map(|number| (number, None)));
        let entry = consume::CommitEntry::new(queue.topic_id, queue.number_on_host, next, 0, 0, 0);
        let response = self.request(queue.shard, Opcode::CommitOffsets, |fbb| {
            let entries = Some(fbb.create_vector(&[entry]));
            consume::CommitOffsets::create(
                fbb,
                &consume::CommitOffsetsArgs { group, entries, ..Default::default() },
            )
        })?;
        let results = response.parse_table::<consume::CommitOffsetsAnswer<'_>>().entries();
        results.into_iter().flatten().try_for_each(|it| check_status(it.status()))
    }

    /// Pops and acknowledges one batch. Returns whether there may be more.
    fn pop_and_ack_batch(&mut self, group: u32, queue: &RoutedQueue, max: u32) -> StepResult<bool> {
        let topic = queue.topic_id;
        let max_records = (max - self.current_step_messages.len() as u32).min(32);
        if max_records == 0 {
            return Ok(false);
        }
        let response = self.request(queue.shard, Opcode::Pop, |fbb| {
            let queues = Some(fbb.create_vector(&[pop::PopQueue::new(
                queue.number_on_host,
                0,
                AT_GROUP_START,
            )]));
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
        self.current_step_messages
            .extend(records(&response.records).flatten().map(|it| (message_number(&it), None)));
        let popped = response.parse_table::<pop::PopAnswer<'_>>().records().into_iter().flatten();
        let receipts: Vec<_> = popped
            .map(|it| pop::Receipt::new(topic, it.queue(), it.offset(), it.nonce()))
            .collect();
        if receipts.is_empty() {
            return Ok(false);
        }
        let response = self.request(queue.shard, Opcode::Ack, |fbb| {
            let receipts = Some(fbb.create_vector(&receipts));
            pop::Ack::create(fbb, &pop::AckArgs { group, receipts })
        })?;
        let statuses = response.parse_table::<pop::AckAnswer<'_>>().statuses();
        statuses.into_iter().flatten().try_for_each(check_status).map(|()| true)
    }

    pub(super) fn reset_offsets(
        &mut self,
        group: HistoryGroup,
        topic: HistoryTopic,
        to_last: bool,
    ) -> StepResult {
        for queue in self.route_with_queues(topic)?.queues {
            let group = self.get_or_create_group_id(queue.shard.broker, group)?;
            let bounds = self.offset_range(&queue)?;
            let offset = if to_last { bounds.end } else { bounds.start };
            let entry =
                consume::CommitEntry::new(queue.topic_id, queue.number_on_host, offset, 0, 0, 0);
            let response = self.request(queue.shard, Opcode::ResetOffsets, |fbb| {
                let entries = Some(fbb.create_vector(&[entry]));
                consume::ResetOffsets::create(fbb, &consume::ResetOffsetsArgs { group, entries })
            })?;
            let results = response.parse_table::<consume::CommitOffsetsAnswer<'_>>().entries();
            results.into_iter().flatten().try_for_each(|it| check_status(it.status()))?;
        }
        Ok(())
    }

    pub(super) fn delete_offsets(
        &mut self,
        group: HistoryGroup,
        topic: HistoryTopic,
    ) -> StepResult {
        if self.route_with_queues(topic)?.has_offline_brokers {
            return fail("a broker of the topic is offline");
        }
        self.broadcast_change(
            &self.online_masters(),
            Opcode::DeleteOffsets,
            Status::UnknownGroup,
            |fbb| {
                let group = Some(fbb.create_string(&group.to_string()));
                let topic = Some(fbb.create_string(&topic.to_string()));
                admin::DeleteOffsets::create(fbb, &admin::DeleteOffsetsArgs { group, topic })
            },
        )
    }

    pub(super) fn purge(&mut self, topic: HistoryTopic) -> StepResult {
        for queue in self.route_with_queues(topic)?.queues {
            let before = self.offset_range(&queue)?.end;
            let args = retry::PurgeQueueArgs {
                topic: queue.topic_id,
                queue: queue.number_on_host,
                before,
            };
            self.request(queue.shard, Opcode::PurgeQueue, |fbb| {
                retry::PurgeQueue::create(fbb, &args)
            })?;
        }
        Ok(())
    }

    pub(super) fn empty_trash(&mut self, topic: HistoryTopic) -> StepResult {
        for shard in self.all_shards() {
            self.call(shard, &empty_trash_request(topic, shard.shard))?;
        }
        Ok(())
    }
}

pub(super) fn empty_trash_request(topic: HistoryTopic, shard: u16) -> Vec<u8> {
    encode_request(Opcode::EmptyTrash, shard, &[], |fbb| {
        let name = Some(fbb.create_string(&topic.to_string()));
        retry::EmptyTrash::create(fbb, &retry::EmptyTrashArgs { name, is_group: false })
    })
}
