//! The requests that tests of several subjects send, and their responses.

use super::{TestResponse, TestShard, body_numbers, build_batch};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::{
    CreateGroup, CreateGroupArgs, CreateTopic, CreateTopicArgs, DeleteGroup, DeleteGroupArgs,
    DeleteTopic, DeleteTopicArgs, DescribeTopic, DescribeTopicArgs, GroupAnswer, GroupSettings,
    GroupSettingsArgs, Topic, TopicAnswer, TopicArgs,
};
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue,
    FetchedQueue, FilterKind, GroupHeartbeat, GroupHeartbeatArgs, MemberId, OwnedQueue,
    ResetOffsets, ResetOffsetsArgs, Subscription, SubscriptionArgs, TagFilter, TagFilterArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, Produce, ProduceArgs};

/// `named` of an alter that sets all fields of a topic, with the read queues as they are given.
const ALL_TOPIC_FIELDS: u16 = field_ids::topic::ALL.0 & !(1 << field_ids::topic::RESIZE);

impl TestResponse {
    #[track_caller]
    pub fn read<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> T::Inner {
        read_table::<T>(&self.table).unwrap()
    }

    /// Asserts that the request has succeeded, and reads the table.
    #[track_caller]
    pub fn read_ok<'a, T: Follow<'a> + Verifiable + 'a>(&'a self) -> T::Inner {
        self.assert_ok();
        self.read::<T>()
    }

    #[track_caller]
    pub fn assert_ok(&self) {
        assert_eq!(self.status, Status::Ok, "{:?}", String::from_utf8_lossy(&self.table));
    }

    pub fn error_message(&self) -> String {
        self.read::<Refusal>().message().unwrap().to_owned()
    }

    #[track_caller]
    pub fn topic(&self) -> Topic<'_> {
        self.read_ok::<TopicAnswer>().topic().unwrap()
    }

    #[track_caller]
    pub fn group_id(&self) -> u32 {
        self.read_ok::<GroupAnswer>().group().unwrap().id()
    }

    /// The first queue of a fetch. A response omits queues that have nothing new.
    pub fn first_queue(&self) -> Option<&FetchedQueue> {
        self.read::<FetchAnswer>().queues()?.iter().next()
    }
}

/// A queue in a fetch without a generation and without a filter.
pub fn fetch_from(topic: u32, queue: u32, offset: u64) -> FetchQueue {
    FetchQueue::new(topic, queue, offset, 0, 0, 0)
}

/// A topic with this many read and write queues.
pub fn topic_args(queues: u32) -> TopicArgs<'static> {
    TopicArgs { read_queues: queues, write_queues: queues, ..TopicArgs::default() }
}

/// A filter of a fetch.
#[derive(Clone, Copy)]
pub enum FilterSpec<'a> {
    TagHashes(&'a [u32]),
    Sql(&'a str),
}

impl FilterSpec<'_> {
    pub fn write(self, fbb: &mut FlatBufferBuilder<'static>) -> WIPOffset<TagFilter<'static>> {
        let (hashes, sql) = match self {
            FilterSpec::TagHashes(hashes) => (Some(fbb.create_vector(hashes)), None),
            FilterSpec::Sql(text) => (None, Some(fbb.create_string(text))),
        };
        TagFilter::create(fbb, &TagFilterArgs { hashes, sql })
    }
}

/// A heartbeat of a group's member.
#[derive(Clone, Copy)]
pub struct HeartbeatSpec<'a> {
    pub group: &'a str,
    pub member: MemberId,
    pub topics: &'a [&'a str],
    /// The filter of each topic.
    pub filter: Option<(FilterKind, &'a str)>,
    pub known_version: u64,
    pub held: Option<&'a [OwnedQueue]>,
    pub wait_ms: u32,
    pub session_timeout_ms: u32,
}

impl<'a> HeartbeatSpec<'a> {
    pub fn new(group: &'a str, member: MemberId, topics: &'a [&'a str]) -> HeartbeatSpec<'a> {
        let GroupHeartbeatArgs { known_version, wait_ms, session_timeout_ms, .. } =
            GroupHeartbeatArgs::default();
        let (filter, held) = (None, None);
        HeartbeatSpec {
            group,
            member,
            topics,
            filter,
            known_version,
            held,
            wait_ms,
            session_timeout_ms,
        }
    }

    /// Sends the heartbeat, but does not end the turn.
    pub fn send(self, shard: &mut TestShard) -> u64 {
        shard.send(Opcode::GroupHeartbeat, &[], |fbb| {
            let subscriptions = Vec::from_iter(self.topics.iter().map(|topic| {
                let mut args = SubscriptionArgs {
                    topic: Some(fbb.create_string(topic)),
                    ..Default::default()
                };
                if let Some((kind, expression)) = self.filter {
                    (args.kind, args.expression) = (kind, Some(fbb.create_string(expression)));
                }
                Subscription::create(fbb, &args)
            }));
            let args = GroupHeartbeatArgs {
                group: Some(fbb.create_string(self.group)),
                member: Some(&self.member),
                subscriptions: Some(fbb.create_vector(&subscriptions)),
                known_version: self.known_version,
                held: self.held.map(|held| fbb.create_vector(held)),
                wait_ms: self.wait_ms,
                session_timeout_ms: self.session_timeout_ms,
                ..Default::default()
            };
            GroupHeartbeat::create(fbb, &args)
        })
    }

    pub fn call(self, shard: &mut TestShard) -> TestResponse {
        let sent = self.send(shard);
        shard.finish_call(sent)
    }

    /// Like [`HeartbeatSpec::call`], but lets time pass until the response comes.
    pub fn call_and_wait(self, shard: &mut TestShard) -> TestResponse {
        let sent = self.send(shard);
        shard.handle(Input::TurnEnd);
        loop {
            match shard.take_response(sent) {
                Some(response) => return response,
                None => shard.advance(100),
            }
        }
    }
}

impl TestShard {
    /// A shard on an empty disk, and the id of its topic.
    pub fn with_topic(config: ShardConfig, name: &str, queues: u32) -> (TestShard, u32) {
        let mut shard = TestShard::empty(config);
        let topic = shard.create_topic(name, queues);
        (shard, topic)
    }

    /// A shard with the topic `orders` of one queue and the group `billing`, and their ids.
    pub fn with_topic_and_group(config: ShardConfig) -> (TestShard, u32, u32) {
        let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
        let group = shard.create_group("billing");
        (shard, topic, group)
    }

    pub fn create_topic(&mut self, name: &str, queues: u32) -> u32 {
        self.create_expiring_topic(name, queues, 0)
    }

    pub fn create_expiring_topic(&mut self, name: &str, queues: u32, retention_ms: u64) -> u32 {
        self.try_create_expiring_topic(name, queues, retention_ms).expect("answered")
    }

    pub fn try_create_expiring_topic(
        &mut self,
        name: &str,
        queues: u32,
        retention_ms: u64,
    ) -> Option<u32> {
        let sent = self.send(Opcode::CreateTopic, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            let args = TopicArgs { name, permission: 6, retention_ms, ..topic_args(queues) };
            let topic = Some(Topic::create(fbb, &args));
            CreateTopic::create(fbb, &CreateTopicArgs { topic })
        });
        self.handle(Input::TurnEnd);
        Some(self.take_response(sent)?.topic().id())
    }

    pub fn delete_topic(&mut self, name: &str) {
        self.call_ok(Opcode::DeleteTopic, |fbb| {
            let name = Some(fbb.create_string(name));
            DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change: 0 })
        });
    }

    /// Creates or alters a topic. Both requests consist of the topic alone.
    pub fn upsert_topic(
        &mut self,
        opcode: Opcode,
        name: &str,
        args: &TopicArgs<'_>,
    ) -> TestResponse {
        self.call(opcode, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            let named = args.named.or((opcode == Opcode::AlterTopic).then_some(ALL_TOPIC_FIELDS));
            let topic = Some(Topic::create(fbb, &TopicArgs { name, named, ..*args }));
            CreateTopic::create(fbb, &CreateTopicArgs { topic })
        })
    }

    pub fn describe_topic(&mut self, name: &str) -> TestResponse {
        self.call(Opcode::DescribeTopic, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            DescribeTopic::create(fbb, &DescribeTopicArgs { name })
        })
    }

    /// Creates or alters a group. Both requests have the same fields.
    pub fn upsert_group(
        &mut self,
        opcode: Opcode,
        name: &str,
        settings: Option<&GroupSettingsArgs<'_>>,
    ) -> TestResponse {
        self.call(opcode, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            let settings = settings.map(|args| {
                let named = args.named.or(Some(field_ids::group::ALL.0));
                GroupSettings::create(fbb, &GroupSettingsArgs { named, ..*args })
            });
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings, declares: false })
        })
    }

    pub fn create_group(&mut self, name: &str) -> u32 {
        self.upsert_group(Opcode::CreateGroup, name, None).group_id()
    }

    pub fn delete_group(&mut self, name: &str) {
        self.try_delete_group(name).assert_ok();
    }

    pub fn try_delete_group(&mut self, name: &str) -> TestResponse {
        self.call(Opcode::DeleteGroup, &[], |fbb| {
            let name = Some(fbb.create_string(name));
            DeleteGroup::create(fbb, &DeleteGroupArgs { name, change: 0 })
        })
    }

    pub fn commit(
        &mut self,
        group: u32,
        member: Option<&MemberId>,
        entries: &[CommitEntry],
    ) -> TestResponse {
        self.call(Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(entries));
            let args = CommitOffsetsArgs { group, member, entries, ..Default::default() };
            CommitOffsets::create(fbb, &args)
        })
    }

    /// Resets a group's offset in the first queue of a topic.
    pub fn reset_offset(&mut self, group: u32, topic: u32, offset: u64) {
        self.call_ok(Opcode::ResetOffsets, |fbb| {
            let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, offset, 0, 0, 0)]));
            ResetOffsets::create(fbb, &ResetOffsetsArgs { group, entries })
        });
    }

    pub fn produce(
        &mut self,
        topic: u32,
        queue: u32,
        run: &[u8],
        records: u32,
        flush: Flush,
    ) -> u64 {
        self.send(Opcode::Produce, run, |fbb| {
            let args = ProduceArgs {
                topic,
                queue,
                records,
                flush,
                timeout_ms: 3000,
                ..Default::default()
            };
            Produce::create(fbb, &args)
        })
    }

    /// Sends the messages of [`build_batch`], but does not end the turn.
    pub fn produce_numbered(
        &mut self,
        topic: u32,
        queue: u32,
        first: u64,
        count: u64,
        bytes: usize,
        flush: Flush,
    ) -> u64 {
        let run = build_batch(topic, queue, first, count, bytes);
        self.produce(topic, queue, &run, count as u32, flush)
    }

    /// Like [`TestShard::produce_numbered`], and ends the turn.
    pub fn produce_in_turn(
        &mut self,
        topic: u32,
        queue: u32,
        first: u64,
        count: u64,
        bytes: usize,
        flush: Flush,
    ) -> u64 {
        let sent = self.produce_numbered(topic, queue, first, count, bytes, flush);
        self.handle(Input::TurnEnd);
        sent
    }

    /// Sends a SYNC batch, whose response must come when the turn ends.
    #[track_caller]
    pub fn try_store(&mut self, topic: u32, queue: u32, run: &[u8], records: u32) -> TestResponse {
        let sent = self.produce(topic, queue, run, records, Flush::Sync);
        self.response_after_turn(sent)
    }

    /// Like [`TestShard::try_store`], and asserts that the batch is acknowledged.
    #[track_caller]
    pub fn store(&mut self, topic: u32, queue: u32, run: &[u8], records: u32) {
        assert_eq!(self.try_store(topic, queue, run, records).status, Status::Ok);
    }

    /// Stores the messages of [`build_batch`].
    #[track_caller]
    pub fn store_numbered(&mut self, topic: u32, queue: u32, first: u64, count: u64, bytes: usize) {
        self.store(topic, queue, &build_batch(topic, queue, first, count, bytes), count as u32);
    }

    pub fn fetch(&mut self, queues: &[FetchQueue], wait_ms: u32) -> u64 {
        self.fetch_with(queues, wait_ms, false)
    }

    pub fn fetch_with(&mut self, queues: &[FetchQueue], wait_ms: u32, checked: bool) -> u64 {
        self.send_fetch(queues, &[], FetchArgs { wait_ms, checked, ..FetchArgs::default() })
    }

    /// Sends a fetch with the other fields of `args`, but does not end the turn.
    pub fn send_fetch(
        &mut self,
        queues: &[FetchQueue],
        filters: &[FilterSpec<'_>],
        args: FetchArgs<'_>,
    ) -> u64 {
        self.send(Opcode::Fetch, &[], |fbb| {
            let filters = Vec::from_iter(filters.iter().map(|filter| filter.write(fbb)));
            let filters = (!filters.is_empty()).then(|| fbb.create_vector(&filters));
            let queues = Some(fbb.create_vector(queues));
            Fetch::create(fbb, &FetchArgs { queues, filters, ..args })
        })
    }

    pub fn call_fetch(
        &mut self,
        queues: &[FetchQueue],
        filters: &[FilterSpec<'_>],
        args: FetchArgs<'_>,
    ) -> TestResponse {
        let sent = self.send_fetch(queues, filters, args);
        self.finish_call(sent)
    }

    /// Fetches from one queue. The response must come before the turn ends.
    #[track_caller]
    pub fn fetch_at_once(&mut self, topic: u32, queue: u32, offset: u64) -> TestResponse {
        let sent = self.fetch(&[fetch_from(topic, queue, offset)], 0);
        self.take_response(sent).expect("answered at once")
    }

    /// Fetches from one queue. The response must come when the turn ends.
    #[track_caller]
    pub fn fetch_in_turn(&mut self, topic: u32, queue: u32, offset: u64) -> TestResponse {
        let sent = self.fetch(&[fetch_from(topic, queue, offset)], 0);
        self.response_after_turn(sent)
    }

    /// The numbers of a queue's messages from an offset on, without those that have expired.
    pub fn read_queue(&mut self, topic: u32, queue: u32, from: u64) -> Vec<u64> {
        let mut next = from;
        let mut all = Vec::new();
        loop {
            let response = self.fetch_in_turn(topic, queue, next);
            if let Some(range) = response.first_queue()
                && Status::from_code(range.status()) == Status::OffsetOutOfRange
            {
                next = range.min_offset();
                continue;
            }
            let found = body_numbers(&response.records);
            if found.is_empty() {
                return all;
            }
            next = response.first_queue().expect("it has records").next_offset();
            all.extend(found);
        }
    }
}
