//! Builds requests from the schema alone, as a client in any language would.

use super::{
    FetchTarget, OffsetCommit, PopParams, QueueKey, RecallTarget, RequestIntent, SimFilter,
    SimReceipt, SimRequest,
};
use ringmq_schema::admin::{self, GroupSettingsArgs, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::consume::{self, MemberId};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::FLAG_ONE_WAY;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop as wire_pop;
use ringmq_schema::produce::{self, Flush};
use ringmq_schema::retry::{RetryLater, RetryLaterArgs};
use ringmq_schema::timer::{Recall, RecallArgs};

/// Builds requests; correlation ids are unique in a run.
#[derive(Default)]
pub struct RequestBuilder {
    frames: FrameBuilder,
    correlation: u64,
    /// Of three fetches, this many accept messages that are not durable.
    unflushed_in_three: u64,
}

impl RequestBuilder {
    /// Depending on the seed, all fetches, a third or none accept messages that are not durable.
    pub fn with_unflushed_reads(seed: u64) -> RequestBuilder {
        let unflushed_in_three = [3, 1, 0][(seed % 3) as usize];
        RequestBuilder { unflushed_in_three, ..RequestBuilder::default() }
    }

    /// A request with the table that `build` makes and a copy of `run`.
    pub fn request<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        one_way: bool,
        run: &[u8],
        intent: RequestIntent,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> SimRequest {
        self.correlation += 1;
        let correlation = self.correlation;
        let flags = if one_way { FLAG_ONE_WAY } else { 0 };
        let mut bytes = Vec::new();
        let frames = &mut self.frames;
        frames.request_without_records(
            &mut bytes,
            opcode,
            flags,
            shard,
            correlation,
            run.len(),
            build,
        );
        bytes.extend_from_slice(run);
        SimRequest { shard, correlation, one_way, bytes, wait_ms: 0, intent }
    }

    /// A request without records, which gets a response.
    pub fn table_request<T>(
        &mut self,
        opcode: Opcode,
        shard: u16,
        intent: RequestIntent,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> SimRequest {
        self.request(opcode, shard, false, &[], intent, build)
    }

    /// Builds a `Produce` request for the records in `run`.
    #[allow(clippy::too_many_arguments)]
    pub fn produce(
        &mut self,
        shard: u16,
        one_way: bool,
        queue: QueueKey,
        records: u32,
        flush: u8,
        run: &[u8],
        intent: RequestIntent,
    ) -> SimRequest {
        self.request(Opcode::Produce, shard, one_way, run, intent, |fbb| {
            let (topic, queue) = queue;
            let flush = Flush(flush);
            let args = produce::ProduceArgs {
                topic,
                queue,
                records,
                flush,
                timeout_ms: 3000,
                ..Default::default()
            };
            produce::Produce::create(fbb, &args)
        })
    }

    /// Builds a request that recalls a delayed message.
    pub fn recall(&mut self, timer: &RecallTarget) -> SimRequest {
        let intent = RequestIntent::Recall { index: timer.index };
        let id = u128::from_be_bytes(timer.message_id);
        let args = RecallArgs {
            moved: false,
            topic: timer.queue.0,
            queue: timer.queue.1,
            position: timer.position,
            due_ms: timer.due_ms,
            id_high: (id >> 64) as u64,
            id_low: id as u64,
        };
        self.table_request(Opcode::Recall, timer.shard, intent, |fbb| Recall::create(fbb, &args))
    }

    /// Builds a long-polling `Fetch` request.
    #[allow(clippy::too_many_arguments)]
    pub fn fetch(
        &mut self,
        shard: u16,
        group: u32,
        member: u128,
        wait_ms: u32,
        max_bytes: u32,
        max_records: u32,
        targets: Vec<FetchTarget>,
    ) -> SimRequest {
        // Every fourth fetch is `checked`, so an unreadable batch is eventually fetched again with
        // the broker's verification.
        let correlation = self.correlation + 1;
        let reads_unflushed = correlation % 3 < self.unflushed_in_three;
        let intent = RequestIntent::Fetch {
            group,
            targets: targets.clone(),
            max_bytes,
            max_records,
            reads_unflushed,
        };
        let mut request = self.table_request(Opcode::Fetch, shard, intent, |fbb| {
            let mut selectors = Vec::new();
            let mut queues = Vec::new();
            for one in &targets {
                let filter = one.filter.map_or(0, |selector| {
                    selectors.push(selector);
                    selectors.len() as u16
                });
                let (topic, queue) = one.queue;
                let offset = one.offset;
                queues.push(consume::FetchQueue::new(
                    topic,
                    queue,
                    offset,
                    one.generation,
                    filter,
                    0,
                ));
            }
            let filters: Vec<_> =
                selectors.iter().map(|selector| encode_filter(fbb, selector)).collect();
            let filters = Some(fbb.create_vector(&filters));
            let queues = Some(fbb.create_vector(&queues));
            let id = member_id(member);
            let args = consume::FetchArgs {
                group,
                member: (member != 0).then_some(&id),
                wait_ms,
                min_bytes: 1,
                max_bytes,
                max_records,
                queues,
                filters,
                checked: correlation.is_multiple_of(4),
                unflushed: reads_unflushed,
                ..Default::default()
            };
            consume::Fetch::create(fbb, &args)
        });
        request.wait_ms = wait_ms;
        request
    }

    /// Builds a request that commits a member's offsets.
    pub fn commit(
        &mut self,
        shard: u16,
        group: u32,
        member: u128,
        entries: Vec<OffsetCommit>,
    ) -> SimRequest {
        let intent = RequestIntent::Commit { group, member, entries: entries.clone() };
        self.table_request(Opcode::CommitOffsets, shard, intent, |fbb| {
            let entries: Vec<_> = entries.iter().map(commit_entry).collect();
            let entries = Some(fbb.create_vector(&entries));
            let member = member_id(member);
            let args = consume::CommitOffsetsArgs {
                group,
                member: Some(&member),
                entries,
                ..Default::default()
            };
            consume::CommitOffsets::create(fbb, &args)
        })
    }

    /// Builds a request that resets a group's offset, the only way to lower it.
    pub fn reset_offset(&mut self, shard: u16, group: u32, entry: OffsetCommit) -> SimRequest {
        let intent = RequestIntent::ResetOffset { group, entry };
        self.table_request(Opcode::ResetOffsets, shard, intent, |fbb| {
            let entries = Some(fbb.create_vector(&[commit_entry(&entry)]));
            consume::ResetOffsets::create(fbb, &consume::ResetOffsetsArgs { group, entries })
        })
    }

    /// Builds a query for committed and available offsets.
    pub fn query_offsets(&mut self, shard: u16, group: u32, queues: Vec<QueueKey>) -> SimRequest {
        let intent = RequestIntent::QueryOffsets { group, queues: queues.clone() };
        self.table_request(Opcode::QueryOffsets, shard, intent, |fbb| {
            let queues: Vec<_> =
                queues.iter().map(|(t, q)| consume::QueueRef::new(*t, *q)).collect();
            let queues = Some(fbb.create_vector(&queues));
            consume::QueryOffsets::create(
                fbb,
                &consume::QueryOffsetsArgs { group, queues, read_to: None },
            )
        })
    }

    /// Builds a query for offsets by time.
    pub fn search_offsets(&mut self, shard: u16, at_ms: i64, queues: Vec<QueueKey>) -> SimRequest {
        let intent = RequestIntent::SearchOffsets { at_ms, queues: queues.clone() };
        self.table_request(Opcode::SearchOffsets, shard, intent, |fbb| {
            let queues: Vec<_> =
                queues.iter().map(|(t, q)| consume::OffsetAt::new(*t, *q, at_ms)).collect();
            let queues = Some(fbb.create_vector(&queues));
            consume::SearchOffsets::create(fbb, &consume::SearchOffsetsArgs { queues })
        })
    }

    /// Builds a group heartbeat, which long-polls for a new assignment.
    pub fn heartbeat(&mut self, shard: u16, heartbeat: &HeartbeatParams<'_>) -> SimRequest {
        let intent = RequestIntent::Heartbeat {
            group: heartbeat.group.to_owned(),
            member: heartbeat.member,
        };
        let mut request = self.table_request(Opcode::GroupHeartbeat, shard, intent, |fbb| {
            let group = Some(fbb.create_string(heartbeat.group));
            let client = Some(fbb.create_string("simulated"));
            let subscriptions: Vec<_> = heartbeat
                .topics
                .iter()
                .map(|topic| {
                    let topic = Some(fbb.create_string(topic));
                    let expression = Some(fbb.create_string("*"));
                    let kind = consume::FilterKind::Tags;
                    let args = consume::SubscriptionArgs { topic, kind, expression };
                    consume::Subscription::create(fbb, &args)
                })
                .collect();
            let subscriptions = Some(fbb.create_vector(&subscriptions));
            let held: Vec<_> = heartbeat
                .owned_queues
                .iter()
                .map(|((t, q), generation)| consume::OwnedQueue::new(*t, *q, *generation, 0))
                .collect();
            let held = Some(fbb.create_vector(&held));
            let member = member_id(heartbeat.member);
            let args = consume::GroupHeartbeatArgs {
                group,
                member: Some(&member),
                client,
                model: consume::Model::Clustering,
                subscriptions,
                session_timeout_ms: heartbeat.session_ms,
                known_version: heartbeat.assignment_version,
                wait_ms: heartbeat.wait_ms,
                held,
                longest: None,
                blocked_bytes: 0,
                requires_same_subscriptions: false,
            };
            consume::GroupHeartbeat::create(fbb, &args)
        });
        request.wait_ms = heartbeat.wait_ms;
        request
    }

    /// Builds a request with which a member leaves its group.
    pub fn leave_group(&mut self, shard: u16, group: &str, member: u128) -> SimRequest {
        self.table_request(Opcode::GroupLeave, shard, RequestIntent::Leave { member }, |fbb| {
            let group = Some(fbb.create_string(group));
            let member = member_id(member);
            let args =
                consume::GroupLeaveArgs { group, member: Some(&member), ..Default::default() };
            consume::GroupLeave::create(fbb, &args)
        })
    }

    /// Builds a request that sends a message back for retry.
    pub fn send_back(
        &mut self,
        shard: u16,
        intent: RequestIntent,
        params: &SendBackParams,
    ) -> SimRequest {
        let RequestIntent::SendBack { group, queue, generation, offset, message_id } = intent
        else {
            unreachable!("only what is sent back is sent so")
        };
        let mut run = Vec::new();
        let spec = MessageSpec { body: b"back", message_id, ..MessageSpec::default() };
        let built = RecordBuilder::new().append(&mut run, queue.0, queue.1, &spec);
        built.expect("within the limits");
        let args = RetryLaterArgs {
            group,
            member_high: (params.member >> 64) as u64,
            member_low: params.member as u64,
            generation,
            topic: queue.0,
            queue: queue.1,
            offset,
            attempts: params.attempts,
            delay_ms: params.delay_ms,
            dead_letter: params.dead_letter,
            ..Default::default()
        };
        self.request(Opcode::RetryLater, shard, false, &run, intent, |fbb| {
            RetryLater::create(fbb, &args)
        })
    }

    /// Builds a request that creates a topic. `topic` is its index in the oracle.
    pub fn create_topic(
        &mut self,
        topic: usize,
        name: &str,
        queues: u32,
        flush: u8,
        retention: RetentionLimits,
        is_fifo: bool,
    ) -> SimRequest {
        self.table_request(Opcode::CreateTopic, 0, RequestIntent::CreateTopic { topic }, |fbb| {
            let name = Some(fbb.create_string(name));
            let fifo = admin::MessageType::Fifo;
            let args = TopicArgs {
                name,
                read_queues: queues,
                write_queues: queues,
                permission: 6,
                message_type: if is_fifo { fifo } else { admin::MessageType::Unspecified },
                flush,
                retention_bytes: retention.bytes,
                retention_ms: retention.ms,
                ..TopicArgs::default()
            };
            let topic = Some(admin::Topic::create(fbb, &args));
            admin::CreateTopic::create(fbb, &admin::CreateTopicArgs { topic })
        })
    }

    /// Builds a request that creates a compacted topic.
    pub fn create_compacted_topic(
        &mut self,
        name: &str,
        queues: u32,
        retention: RetentionLimits,
    ) -> SimRequest {
        self.table_request(Opcode::CreateTopic, 0, RequestIntent::CreateCompactedTopic, |fbb| {
            let name = Some(fbb.create_string(name));
            let args = TopicArgs {
                name,
                read_queues: queues,
                write_queues: queues,
                retention_bytes: retention.bytes,
                retention_ms: retention.ms,
                latest_per_key: true,
                ..TopicArgs::default()
            };
            let topic = Some(admin::Topic::create(fbb, &args));
            admin::CreateTopic::create(fbb, &admin::CreateTopicArgs { topic })
        })
    }

    /// Builds a request that deletes a topic.
    pub fn delete_topic(&mut self, topic: usize, name: &str) -> SimRequest {
        self.table_request(Opcode::DeleteTopic, 0, RequestIntent::DeleteTopic { topic }, |fbb| {
            let name = Some(fbb.create_string(name));
            admin::DeleteTopic::create(
                fbb,
                &admin::DeleteTopicArgs { name, no_trash: false, change: 0 },
            )
        })
    }

    /// Builds a request that lists all topics.
    pub fn list_topics(&mut self) -> SimRequest {
        self.table_request(Opcode::ListTopics, 0, RequestIntent::ListTopics, |fbb| {
            admin::ListTopics::create(fbb, &admin::ListTopicsArgs { prefix: None })
        })
    }

    /// Builds a request that creates a group unless it exists, with `max_attempts` deliveries per
    /// message.
    pub fn create_group(&mut self, name: &str, max_attempts: u16) -> SimRequest {
        self.table_request(Opcode::CreateGroup, 0, RequestIntent::CreateGroup, |fbb| {
            let name = Some(fbb.create_string(name));
            let settings = GroupSettingsArgs { max_attempts, ..GroupSettingsArgs::default() };
            let settings = Some(admin::GroupSettings::create(fbb, &settings));
            let args = admin::CreateGroupArgs { name, settings, declares: false };
            admin::CreateGroup::create(fbb, &args)
        })
    }

    /// Builds a `Pop` request. A new group starts at the first message.
    pub fn pop(&mut self, shard: u16, pop: PopParams) -> SimRequest {
        self.pop_with_sql(shard, pop, pop.filter.and_then(|filter| filter.sql()).as_deref())
    }

    /// Like [`RequestBuilder::pop`], with an expression that no [`SimFilter`] describes.
    pub fn pop_with_sql(&mut self, shard: u16, pop: PopParams, sql: Option<&str>) -> SimRequest {
        let mut request = self.table_request(Opcode::Pop, shard, RequestIntent::Pop(pop), |fbb| {
            let PopParams { group, topic, max_records, max_bytes, invisible_ms, wait_ms, .. } = pop;
            let tags = match pop.filter {
                Some(SimFilter::Tag(tag)) => Some(fbb.create_vector(&[tag])),
                _ => None,
            };
            let sql = sql.map(|text| fbb.create_string(text));
            let args = wire_pop::PopArgs {
                group,
                topic,
                start: -1,
                max_records,
                max_bytes,
                invisible_ms,
                wait_ms,
                tags,
                sql,
                keep_unwanted: pop.keeps_unmatched,
                ..wire_pop::PopArgs::default()
            };
            wire_pop::Pop::create(fbb, &args)
        });
        request.wait_ms = pop.wait_ms;
        request
    }

    /// Builds a request that acknowledges popped messages.
    pub fn ack(&mut self, shard: u16, group: u32, receipts: Vec<SimReceipt>) -> SimRequest {
        let wire: Vec<wire_pop::Receipt> = receipts.iter().map(wire_receipt).collect();
        self.table_request(Opcode::Ack, shard, RequestIntent::Ack { group, receipts }, |fbb| {
            let receipts = Some(fbb.create_vector(&wire));
            wire_pop::Ack::create(fbb, &wire_pop::AckArgs { group, receipts })
        })
    }

    /// Builds a request that changes the invisible time. With `uncounted`, the delivery does not
    /// count as an attempt.
    pub fn change_invisible(
        &mut self,
        shard: u16,
        group: u32,
        receipts: Vec<SimReceipt>,
        ms: u32,
        uncounted: bool,
    ) -> SimRequest {
        let wire: Vec<wire_pop::Receipt> = receipts.iter().map(wire_receipt).collect();
        let intent = RequestIntent::ChangeInvisible { group, receipts, ms, uncounted };
        self.table_request(Opcode::ChangeInvisible, shard, intent, |fbb| {
            let receipts = Some(fbb.create_vector(&wire));
            let args = wire_pop::ChangeInvisibleArgs {
                group,
                receipts,
                invisible_ms: ms,
                uncounted,
                in_order: ms == 0 && wire.len() % 4 == 2,
                ..Default::default()
            };
            wire_pop::ChangeInvisible::create(fbb, &args)
        })
    }

    /// Builds a query for the offsets up to which a pop group is done.
    pub fn query_pop_progress(
        &mut self,
        shard: u16,
        group: u32,
        filter: Option<SimFilter>,
        queues: Vec<QueueKey>,
    ) -> SimRequest {
        let mut request = self.query_offsets(shard, group, queues.clone());
        request.intent = RequestIntent::QueryPopProgress { group, filter, queues };
        request
    }

    /// Builds a query for a shard's statistics.
    pub fn query_shard(&mut self, shard: u16) -> SimRequest {
        self.table_request(Opcode::QueryShard, shard, RequestIntent::Unchecked, |fbb| {
            admin::QueryShard::create(fbb, &admin::QueryShardArgs {})
        })
    }
}

/// A topic's retention by time and size; 0: the broker's default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionLimits {
    pub ms: u64,
    pub bytes: u64,
}

/// The parameters of a request that sends a message back for retry.
#[derive(Debug)]
pub struct SendBackParams {
    pub member: u128,
    pub attempts: u16,
    pub delay_ms: u64,
    pub dead_letter: bool,
}

/// The parameters of a group heartbeat.
#[derive(Debug)]
pub struct HeartbeatParams<'a> {
    pub group: &'a str,
    pub member: u128,
    pub topics: &'a [String],
    pub session_ms: u32,
    pub wait_ms: u32,
    pub assignment_version: u64,
    pub owned_queues: &'a [(QueueKey, u32)],
}

fn encode_filter(
    fbb: &mut FlatBufferBuilder<'static>,
    filter: &SimFilter,
) -> WIPOffset<consume::TagFilter<'static>> {
    let mut hashes = None;
    let mut sql = None;
    match filter {
        SimFilter::Tag(tag) => hashes = Some(fbb.create_vector(&[*tag])),
        filter => sql = filter.sql().map(|text| fbb.create_string(&text)),
    }
    consume::TagFilter::create(fbb, &consume::TagFilterArgs { hashes, sql })
}

fn member_id(member: u128) -> MemberId {
    MemberId::new((member >> 64) as u64, member as u64)
}

fn wire_receipt(receipt: &SimReceipt) -> wire_pop::Receipt {
    let (topic, queue) = receipt.queue;
    wire_pop::Receipt::new(topic, queue, receipt.offset, receipt.nonce)
}

fn commit_entry(entry: &OffsetCommit) -> consume::CommitEntry {
    let (topic, queue) = entry.queue;
    consume::CommitEntry::new(topic, queue, entry.offset, entry.generation, 0, 0)
}
