//! What gateways need to give the clients of other systems the behaviour that they know.
//!
//! This is internal to RingMQ and may change in any release.

use crate::admin::ChangedUsers;
use crate::boxed::BoxFuture;
use crate::connection::{RequestHeader, TableBuilder};
use crate::fence::Fence;
use crate::transaction::{Transaction, TransactionLocation};
use crate::{
    Admin, Client, Message, MessageId, Producer, ProducerBuilder, Pulled, Queue, Received, Record,
    Result, SimpleConsumer, SimpleConsumerBuilder, StoredMessageId,
};
use futures_util::future::try_join_all;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::move_terms::BrokerStorageProfile;
use ringmq_schema::moves::QueryProfileAnswer;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::DUE_PROPERTY;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Producers try to compress a body of this length or more.
pub const COMPRESSED_BYTES_MIN: usize = crate::compression::COMPRESS_THRESHOLD_BYTES;

/// The property that keeps the id of a message as its sender wrote it.
pub const ID_PROPERTY: &str = crate::types::ID_PROPERTY;

/// Whether [`Message::id`] keeps the text of this id in [`ID_PROPERTY`].
pub fn needs_id_property(id: MessageId, text: &str) -> bool {
    !id.is_canonical_text(text)
}

/// Lets a message have as many keys and properties as RocketMQ's clients send.
pub fn lenient(message: Message) -> Message {
    Message { has_rocketmq_limits: true, ..message }
}

/// About the size of a message's record before compression.
pub fn estimated_bytes(message: &Message) -> usize {
    crate::producer::estimate_record_bytes(message)
}

/// Says whether the producer of a message would not learn of an error, so that no rate limit may reject it.
pub fn unattended(message: Message, unattended: bool) -> Message {
    Message { skips_rate_limit_rejection: unattended, ..message }
}

/// As [`Client::shutdown`], but neither waits for unacknowledged messages, nor reports them or failed
/// sends. A gateway has promised its clients nothing about either.
pub fn shutdown(client: &Client, timeout: std::time::Duration) -> BoxFuture<'_, Result<()>> {
    Box::pin(client.close(timeout, crate::closing::CloseMode::WithoutDrain))
}

/// As [`Admin::pull`] for a subscriber, to whom the topic's rate limit applies. Returns `None`
/// while the read is throttled.
pub fn pull_limited<'a>(
    admin: &'a Admin,
    queue: &'a Queue,
    offset: u64,
    max: usize,
) -> BoxFuture<'a, Result<Option<Pulled>>> {
    Box::pin(async move {
        // Brokers throttle only reads that wait.
        let pulled =
            admin.pull_with_long_poll(queue, offset, max, Duration::from_millis(1)).await?;
        if pulled.next_offset != offset {
            return Ok(Some(pulled));
        }
        // To such a read, a throttled queue looks as if it ended here.
        let next = admin.pull(queue, offset, 1).await?;
        Ok(next.records.is_empty().then_some(next))
    })
}

/// Lets a producer send any kind of message to a topic of any type, as RocketMQ's brokers do.
pub fn any_type(producer: ProducerBuilder, any_type: bool) -> ProducerBuilder {
    producer.skip_message_type_check(any_type)
}

/// The client does not log in as the user in `RINGMQ_USER`, whom it would lend to strangers.
pub fn without_env_user(mut client: crate::ClientBuilder) -> crate::ClientBuilder {
    client.ignores_env_user = true;
    client
}

/// For the messages of another protocol, whose rules decide their order: a failed send does not stop its
/// message group, a transaction may have a message group, and a rate limit does not extend the timeout.
pub fn relaying(producer: ProducerBuilder) -> ProducerBuilder {
    producer.relaying()
}

/// The topics that this producer creates are fixed, and have this many queues on one broker.
pub fn ordered_topics(producer: ProducerBuilder, queues: u32) -> ProducerBuilder {
    producer.auto_create_queues(crate::types::AutoCreateQueues::OnOneBroker(queues))
}

/// Chooses the queue of a message by this text instead of its message group, except in FIFO and
/// compacted topics.
pub fn placed_by(message: Message, text: impl Into<Arc<str>>) -> Message {
    Message { queue_selection_key: Some(text.into()), ..message }
}

/// Requests through this handle fail if the group does not exist, instead of creating it.
pub fn without_group_creation(mut access: crate::GroupAccess) -> crate::GroupAccess {
    access.creates_group = false;
    access
}

/// Messages with the same value of this property stay with the consumer that got the first of them.
pub fn binds_by(consumer: SimpleConsumerBuilder, property: &'static str) -> SimpleConsumerBuilder {
    consumer.sticky_by_property(property)
}

/// Receives without waiting for new messages. Unlike [`SimpleConsumer::receive`] it waits for slow
/// brokers, so an empty result means that none was stored.
pub async fn drain(consumer: &SimpleConsumer, max: usize) -> Result<Vec<Received>> {
    consumer.drain(max).await
}

/// Like [`SimpleConsumer::receive`], but a [suspect](is_suspect) is returned before its attempt has begun.
pub async fn receive_with_suspects(
    consumer: &SimpleConsumer,
    max: usize,
    wait: Duration,
) -> Result<Vec<Received>> {
    consumer.receive_with_suspects(max, wait).await
}

/// Whether a message must be processed alone, after [`begin_last_attempt`].
pub fn is_suspect(message: &Received) -> bool {
    message.is_suspect()
}

/// Makes the last attempt of a suspect count. `None`: another consumer has the message.
pub async fn begin_last_attempt(suspect: Received) -> Result<Option<Received>> {
    suspect.begin_last_attempt().await
}

/// Whether the last responses said that push or pull consumers own all queues.
pub fn is_owned_by_members(consumer: &SimpleConsumer) -> bool {
    consumer.is_owned_by_members()
}

/// After an empty [`drain`], the brokers that did not respond and may have messages, sorted.
pub fn silent_brokers(consumer: &SimpleConsumer) -> Vec<Arc<str>> {
    consumer.unresponsive_brokers()
}

/// The users that have changed on a broker after a version of its definitions, with their keys.
pub fn changed_users<'a>(
    admin: &'a Admin,
    broker: &'a str,
    after: u64,
) -> BoxFuture<'a, Result<ChangedUsers>> {
    Box::pin(admin.changed_users(broker, after))
}

/// The IDs of a broker's topics with this prefix, by name. Fails while the broker is offline.
pub fn topic_ids<'a>(
    admin: &'a Admin,
    broker: &'a str,
    prefix: &'a str,
) -> BoxFuture<'a, Result<HashMap<String, u32>>> {
    Box::pin(admin.topic_ids(broker, prefix))
}

/// The IDs of a broker's consumer groups with this prefix, by name.
pub fn group_ids<'a>(
    admin: &'a Admin,
    broker: &'a str,
    prefix: &'a str,
) -> BoxFuture<'a, Result<HashMap<String, u32>>> {
    Box::pin(admin.group_ids(broker, prefix))
}

/// Verifies a record that was read from a broker's file.
pub fn stored_record(queue: Queue, shard: u16, bytes: Vec<u8>) -> Result<Record, String> {
    Record::verify(&Arc::new(queue), shard, bytes.into())
}

/// The number of check-backs for this half message, up to 255.
pub fn checks(half: &Record) -> u8 {
    half.check_backs
}

/// An idempotent producer stores this message of a message group only while its fence holds. The message is
/// stored if its send succeeds and the fence is not revoked afterwards.
///
/// Revoked messages leave their batch, so the offsets in that producer's receipts cannot be trusted.
pub fn fenced(message: Message, fence: &Arc<Fence>) -> Message {
    Message { fence: Some(Arc::clone(fence)), ..message }
}

/// Makes the queue of this message reject lower epochs of the fence's sender. Unless the fence is
/// revoked afterwards, a look-up finds all that they have stored there.
pub fn raise<'a>(
    producer: &'a Producer,
    fence: &'a Arc<Fence>,
    message: &'a Message,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(producer.raise_fence(fence, message))
}

/// The readable queues of a topic in the cached route, also those of offline brokers.
pub fn known_queues(client: &Client, topic: &Arc<str>) -> BTreeSet<Queue> {
    let Some(route) = client.inner.routes().cached_or_empty(topic) else { return BTreeSet::new() };
    route.queues().into_iter().collect()
}

/// How many connections to one broker a simple consumer of this topic can need. 1 if the topic is
/// unknown.
pub fn most_shards_on_one_broker<'a>(client: &'a Client, topic: &'a str) -> BoxFuture<'a, usize> {
    Box::pin(async move {
        let Ok(route) = client.inner.routes().get(topic).await else { return 1 };
        let shards = route.brokers.iter().map(|on| u32::from(on.shards).min(on.read_queues));
        shards.max().unwrap_or(1).max(1) as usize
    })
}

/// As [`Admin::lag_within`], for one topic and the group's retry topic, also if the group has never
/// consumed the topic. Fails unless every queue of the topic is counted.
pub fn lag_in_topic<'a>(
    admin: &'a Admin,
    group: &'a str,
    topic: &'a str,
    bounds: crate::LagBounds,
) -> BoxFuture<'a, Result<Vec<crate::QueueLag>>> {
    Box::pin(admin.lag_in_topic(group, topic, bounds))
}

/// A route as if no queue had moved, for clients that expect a queue on the broker in its name.
pub fn by_name(route: &crate::TopicRoute) -> crate::TopicRoute {
    route.without_moves()
}

/// The id of a queue's topic at its broker, by the cached route. A topic that is created again has
/// another.
pub fn routed_topic_id(client: &Client, queue: &Queue) -> Option<u32> {
    let route = client.inner.routes().cached_or_empty(&queue.topic)?;
    route.topic_incarnation_of(queue)
}

/// The id of the topic from which a record was read, comparable with [`routed_topic_id`].
pub fn topic_id(record: &Record) -> u32 {
    record.queue().topic_incarnation(record.topic_id())
}

/// Commits a transaction or rolls it back, unless its message has another id than this one.
pub fn end_transaction<'a>(
    admin: &'a Admin,
    id: &'a StoredMessageId,
    message_id: Option<MessageId>,
    commits: bool,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(admin.resolve_transaction(id, message_id, commits))
}

/// Lets [`Producer::begin`] take a message with a delivery time.
pub fn delayed_half(message: Message) -> Message {
    match message.deliver_ms {
        0 => message,
        due_ms => Message { deliver_ms: 0, is_relative_delay: false, ..message }
            .property(DUE_PROPERTY, due_ms.to_string()),
    }
}

/// Commits transactions in batches. Each queue gets its messages in this order.
pub fn commit_all<'a>(admin: &'a Admin, all: &'a [Transaction]) -> BoxFuture<'a, Result<()>> {
    let mut shards: HashMap<_, Vec<TransactionLocation>> = HashMap::new();
    for Transaction { location: place, .. } in all {
        shards
            .entry((Arc::clone(&place.broker), place.half_message_id.shard))
            .or_default()
            .push(place.clone());
    }
    let commit = |of_shard: Vec<TransactionLocation>| async move {
        TransactionLocation::commit_all(&admin.rpc(), &of_shard).await
    };
    let committing = try_join_all(shards.into_values().map(commit));
    Box::pin(async move { committing.await.map(drop) })
}

/// Whether a master's default retention spares unread messages.
pub fn keeps_unread<'a>(admin: &'a Admin, broker: &'a str) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let operation = "query retention";
        let request = RequestHeader::new(Opcode::QueryProfile, operation);
        let build = |fbb: &mut TableBuilder| BrokerStorageProfile::build_query(fbb, &[]);
        let response = admin.rpc().call(&broker.into(), request, build).await?;
        Ok(response.read::<QueryProfileAnswer<'_>>(operation)?.keeps_unread())
    })
}

/// How far the clock of a broker is ahead of this host's, within 250 ms. 0 without a connection.
pub fn clock_ahead_ms(client: &Client, broker: &str) -> i64 {
    client.inner.pool().any_connected(broker).map_or(0, |connection| connection.clock().ahead_ms())
}

/// [`Admin::brokers`] and [`Admin::brokers_away`] from one query.
pub fn online_and_offline_brokers(
    admin: &Admin,
) -> BoxFuture<'_, Result<(Vec<crate::BrokerStatus>, Vec<crate::BrokerStatus>)>> {
    admin.online_and_offline_brokers()
}

/// Returns when a master has responded. Needs no name server if the client knows its address.
pub fn ping<'a>(admin: &'a Admin, broker: &'a str, timeout: Duration) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let connection = admin.rpc().control_connection(&broker.into()).await?;
        let build = |fbb: &mut TableBuilder| Ping::create(fbb, &PingArgs { sent_ms: 0 });
        connection.call(RequestHeader::new(Opcode::Ping, "ping"), timeout, build).await.map(drop)
    })
}

/// As [`Client::acting_for`](crate::Client::acting_for), for an MQTT client. Brokers store its
/// messages if any ACL rule lets the user publish to an MQTT topic, so the caller must authorize
/// each one.
pub fn acting_for_mqtt(
    client: &crate::Client,
    user: &str,
    address: std::net::IpAddr,
) -> crate::Client {
    client.with_impersonated_user(crate::connection::ImpersonatedUser {
        user: user.into(),
        address: address.to_canonical(),
        is_mqtt: true,
    })
}

/// Creates the group of a subscription. Unlike a declared group, it gets no message from before its
/// first consumer.
pub async fn create_subscription_group(admin: &Admin, group: crate::GroupSpec) -> Result<()> {
    admin.create_group_on_all(group, false).await
}
