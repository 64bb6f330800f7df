//! What the connections of MQTT clients share: who is connected, who subscribes to what, and the readers.

use super::client_ids::ClientIdRegistry;
use super::index::{PULL_MAX, PullRange};
use super::mailbox::{ClientMailbox, MailboxLimits};
use super::messages::MqttDelivery;
use super::packet::{MqttRejection, MqttSubscription, ReasonCode};
use super::readers::{CLOCK_SKEW, SharedTopicReader};
use super::retained::{RetainedReplay, RetainedStore};
use super::session_record::{self, QueueCursors};
use super::session_store::{SessionStore, random_id};
use super::shared;
use super::start::{CLOCK_MARGIN, QueueStart, SubscriptionStart};
use super::topic_mapping::{TOPIC_PROPERTY, TopicMappings};
use super::topic_names::FilterTrie;
use futures_util::future::try_join_all;
use ringmq::{ClientInfo, ErrorKind, Filter, Queue, Record, SeekTo};
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::owners::StorageOwner;
use ringmq_gateway_base::time::unix_ms;
use ringmq_gateway_base::users::AuthenticatedClient;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// Pause of a client that catches up, while the rate limit of a topic holds its messages back.
const THROTTLED_PAUSE: Duration = Duration::from_millis(200);

/// How often a shutdown checks whether all clients have left.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A gateway that stops ends connections in steps of this length, and of at least this many clients.
const DRAIN_STEP: (Duration, usize) = (Duration::from_millis(100), 100);

/// A user and the id of its client: users cannot end each other's connections.
type MqttClientKey = (Arc<str>, String);
/// The shared readers by RingMQ topic, with the number of subscriptions that need each.
type ReadersByTopic = HashMap<Arc<str>, (Arc<SharedTopicReader>, usize)>;

/// The state that all MQTT connections of a gateway share.
pub struct MqttGateway {
    base: Arc<GatewayBase>,
    pub(crate) mappings: TopicMappings,
    pub(crate) retained: RetainedStore,
    pub(crate) sessions: SessionStore,
    pub(crate) client_ids: ClientIdRegistry,
    pub(crate) shared_group_members: shared::GroupsWithLocalMembers,
    /// Limits how many clients catch up at a time.
    pub(crate) catch_up_permits: Semaphore,
    /// Memory of the readers' indexes.
    pub(crate) index_bytes: Arc<AtomicUsize>,
    mailbox_limits: MailboxLimits,
    next_mailbox: AtomicU64,
    clients: Mutex<HashMap<MqttClientKey, Arc<ClientMailbox>>>,
    filters: RwLock<FilterTrie<Arc<ClientMailbox>>>,
    readers: Mutex<ReadersByTopic>,
}

/// Keeps readers running while subscriptions are added, which may be cancelled at any point.
pub(crate) struct SharedReaderRefGuard<'a> {
    mqtt: &'a MqttGateway,
    readers: Vec<(Arc<str>, Arc<SharedTopicReader>)>,
}

impl Drop for SharedReaderRefGuard<'_> {
    fn drop(&mut self) {
        for (topic, _) in &self.readers {
            self.mqtt.release_readers(std::slice::from_ref(topic));
        }
    }
}

impl Deref for MqttGateway {
    type Target = GatewayBase;

    fn deref(&self) -> &GatewayBase {
        &self.base
    }
}

impl MqttGateway {
    /// The state of a gateway without connections.
    pub fn new(base: Arc<GatewayBase>) -> anyhow::Result<MqttGateway> {
        let config = &base.config;
        let mappings = TopicMappings::parse(&config.mqtt_topics);
        let id = random_id().map_err(|rejection| anyhow::anyhow!("{rejection}"))?;
        Ok(MqttGateway {
            mappings: mappings.map_err(|error| anyhow::anyhow!("mqtt_topics: {error}"))?,
            retained: RetainedStore::default(),
            sessions: SessionStore::new(id.clone()),
            client_ids: ClientIdRegistry::new(id),
            shared_group_members: shared::GroupsWithLocalMembers::default(),
            catch_up_permits: Semaphore::new(config.mqtt_catching_up_max),
            index_bytes: Arc::default(),
            mailbox_limits: MailboxLimits {
                messages: config.mqtt_waiting_max,
                bytes: config.mqtt_waiting_bytes_max,
                subscriptions: config.mqtt_subscriptions_max,
                unacknowledged: config.mqtt_unacknowledged_max,
                qos0_lag_max_ms: config.mqtt_lag_max.as_millis() as u64,
            },
            next_mailbox: AtomicU64::new(0),
            clients: Mutex::default(),
            filters: RwLock::default(),
            readers: Mutex::default(),
            base,
        })
    }

    fn clients(&self) -> MutexGuard<'_, HashMap<MqttClientKey, Arc<ClientMailbox>>> {
        self.clients.lock().expect("nothing panics with it locked")
    }

    fn readers(&self) -> MutexGuard<'_, ReadersByTopic> {
        self.readers.lock().expect("nothing panics with it locked")
    }

    /// Whether the user with this stamp was deleted.
    pub(crate) fn is_user_deleted(&self, user: &str, stamp: Option<u64>) -> bool {
        stamp.is_some_and(|stamp| {
            self.accounts
                .is_owner_deleted(&StorageOwner { user: user.into(), user_change_stamp: stamp })
        })
    }

    /// Creates the mailbox of a new connection, and ends an earlier connection with the same client
    /// id.
    pub(crate) fn register_client(
        &self,
        user: &Arc<str>,
        client: &str,
        address: IpAddr,
        receive_max: Option<u16>,
    ) -> Arc<ClientMailbox> {
        let number = self.next_mailbox.fetch_add(1, Relaxed);
        let unacknowledged =
            self.mailbox_limits.unacknowledged.min(receive_max.unwrap_or(u16::MAX).into());
        let limits = MailboxLimits { unacknowledged, ..self.mailbox_limits };
        let mailbox = Arc::new(ClientMailbox::new(number, client, address, limits));
        let key = (Arc::clone(user), client.to_owned());
        if let Some(earlier) = self.clients().insert(key, Arc::clone(&mailbox)) {
            let text = "another connection has the same client id";
            earlier.disconnect(MqttRejection::new(ReasonCode::TakenOver, text));
        }
        mailbox
    }

    /// Removes the mailbox and subscriptions of a connection that has ended.
    pub(crate) fn unregister_client(&self, user: &Arc<str>, mailbox: &ClientMailbox) {
        self.unsubscribe(mailbox, &mailbox.filters());
        let key = (Arc::clone(user), mailbox.client_id().to_owned());
        let mut clients = self.clients();
        if clients.get(&key).is_some_and(|current| current.mailbox_id == mailbox.mailbox_id) {
            clients.remove(&key);
        }
    }

    /// Ends all connections within `drain_time`, so that their clients do not all connect elsewhere at
    /// once. Then waits until they have left and their sessions are handed over.
    pub(crate) async fn close(&self, drain_time: Duration, timeout: Duration) {
        let rejection =
            MqttRejection::new(ReasonCode::ShuttingDown, "the gateway is shutting down");
        let all: Vec<_> = self.clients().values().cloned().collect();
        let (pause, min_batch) = DRAIN_STEP;
        let steps = (drain_time.div_duration_f64(pause) as usize).max(1);
        for (number, step) in all.chunks(all.len().div_ceil(steps).max(min_batch)).enumerate() {
            if number > 0 {
                tokio::time::sleep(pause).await;
            }
            step.iter().for_each(|mailbox| mailbox.disconnect(rejection.clone()));
        }
        self.clients().values().for_each(|mailbox| mailbox.disconnect(rejection.clone()));
        let started = Instant::now();
        let is_done = || {
            let has_left = self.clients().is_empty();
            has_left
                && self.sessions.are_handed_over()
                && self.client_ids.are_all_wills_handed_over()
        };
        while !is_done() && started.elapsed() < timeout {
            tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Finds the start of a subscription that was requested at `requested_at`. Its readers must run
    /// until it is added.
    pub(crate) async fn subscription_start<'a>(
        mqtt: &'a Arc<MqttGateway>,
        mailbox: &ClientMailbox,
        filter: &str,
        requested_at: Instant,
    ) -> Result<(SubscriptionStart, SharedReaderRefGuard<'a>), MqttRejection> {
        let lease = MqttGateway::start_readers(mqtt, &[filter.to_owned()]).await;
        let lease = lease
            .map_err(|error| MqttRejection::new(ReasonCode::Unspecified, error.to_string()))?;
        let mut start = SubscriptionStart::default();
        for (topic, reader) in &lease.readers {
            let ends = reader.end_offsets(mqtt, topic, requested_at).await;
            if !ends.unresponsive_brokers.is_empty() {
                tokio::time::sleep_until((requested_at + CLOCK_MARGIN).into()).await;
            }
            let cursors = mailbox.cursors(topic, &reader.next_offsets());
            for (queue, end) in ends.offsets {
                if !ends.unresponsive_brokers.contains(&queue.broker) {
                    start.mark_broker_offsets_known(&queue);
                }
                let queue = queue.to_string();
                if cursors.get(&queue).is_none_or(|at| at.next < end) {
                    start.since.insert(queue, end);
                }
            }
        }
        start.since_ms = unix_ms(SystemTime::now() - requested_at.elapsed().max(CLOCK_MARGIN))
            .unsigned_abs()
            + 1;
        Ok((start, lease))
    }

    /// Starts the readers that these filters need.
    async fn start_readers<'a>(
        mqtt: &'a Arc<MqttGateway>,
        filters: &[String],
    ) -> ringmq::Result<SharedReaderRefGuard<'a>> {
        let lease = SharedReaderRefGuard {
            mqtt,
            readers: mqtt.acquire_readers(mqtt.topics_of_unshared_filters(filters)),
        };
        let starting = lease.readers.iter().map(|(topic, reader)| reader.start(mqtt, topic));
        try_join_all(starting.collect::<Vec<_>>()).await?;
        Ok(lease)
    }

    /// Adds a subscription whose readers run.
    pub(crate) async fn subscribe(
        mqtt: &Arc<MqttGateway>,
        identity: &AuthenticatedClient,
        mailbox: &Arc<ClientMailbox>,
        subscription: MqttSubscription,
    ) -> Result<u8, MqttRejection> {
        let filter = subscription.filter.clone();
        // Another client may get a shared message, and would not know the packet id.
        let qos = subscription.qos.min(if shared::split_filter(&filter).is_some() { 1 } else { 2 });
        let topics = mqtt.mappings.topics_for_filter(shared::plain_filter(&filter));
        if topics.is_empty() {
            let text =
                format!("no mapping from MQTT topic filter {filter} to a topic: see mqtt_topics");
            return Err(MqttRejection::new(ReasonCode::NotAuthorized, text));
        }
        let subscription = MqttSubscription { qos, ..subscription };
        let replaced = mailbox.subscribe(subscription.clone())?;
        if shared::split_filter(&filter).is_some() {
            let feeder = shared::subscribe(mqtt, identity, mailbox, &subscription).await;
            if feeder.is_err() {
                mailbox.undo_subscribe(&filter, replaced);
            }
            mailbox.attach_feeder(&filter, feeder?);
            return Ok(qos);
        }
        if replaced.is_some() {
            return Ok(qos);
        }
        mqtt.acquire_readers(topics);
        mqtt.filters_mut(|filters| {
            filters.insert(&filter, mailbox.mailbox_id, Arc::clone(mailbox))
        });
        Ok(qos)
    }

    /// Increments the reference counts of these topics' readers.
    fn acquire_readers(&self, topics: Vec<Arc<str>>) -> Vec<(Arc<str>, Arc<SharedTopicReader>)> {
        let mut readers = self.readers();
        let mut used = |topic: Arc<str>| {
            let (reader, users) = readers.entry(Arc::clone(&topic)).or_default();
            *users += 1;
            (topic, Arc::clone(reader))
        };
        topics.into_iter().map(&mut used).collect()
    }

    /// Decrements the reference counts of these topics' readers, and stops unused ones.
    fn release_readers(&self, topics: &[Arc<str>]) {
        let mut readers = self.readers();
        for topic in topics {
            let Some((_, users)) = readers.get_mut(topic) else { continue };
            *users -= 1;
            if *users == 0 {
                readers.remove(topic);
            }
        }
    }

    /// The topics that a client reads, except for shared subscriptions.
    fn topics_of_unshared_filters(&self, filters: &[String]) -> Vec<Arc<str>> {
        let own = filters.iter().filter(|filter| shared::split_filter(filter).is_none());
        let mut topics: Vec<_> =
            own.flat_map(|filter| self.mappings.topics_for_filter(filter)).collect();
        topics.sort();
        topics.dedup();
        topics
    }

    /// Adds the subscriptions of a client to what operators see of it.
    pub(crate) fn add_subscriptions_to_info(
        &self,
        mailbox: &ClientMailbox,
        mut info: ClientInfo,
    ) -> ClientInfo {
        for filter in mailbox.filters() {
            let (group, shown) = match shared::split_filter(&filter) {
                Some((name, plain)) => {
                    (shared::group_name(name, plain), shared::broker_filter(&self.mappings, plain))
                }
                None => (String::new(), Filter::tag(&filter)),
            };
            for topic in self.mappings.topics_for_filter(shared::plain_filter(&filter)) {
                info = info.subscribe(&group, &*topic, &shown);
            }
        }
        info
    }

    /// A client's cursors in all queues that it reads.
    pub(crate) fn cursors(&self, mailbox: &ClientMailbox) -> QueueCursors {
        let mut cursors = mailbox.unacked_qos2_cursors();
        for topic in self.topics_of_unshared_filters(&mailbox.filters()) {
            if let Some(reader) = self.reader(&topic) {
                let next = reader.next_offsets();
                cursors.extend(mailbox.cursors(&topic, &next));
                for (queue, id) in &*reader.topic_ids() {
                    if let Some(cursor) = cursors.get_mut(&queue.to_string()) {
                        cursor.topic_id.get_or_insert(*id);
                    }
                }
            }
        }
        cursors
    }

    /// The next offsets of all shared readers, by queue name.
    pub(crate) fn reader_offsets(&self) -> BTreeMap<String, u64> {
        let readers: Vec<_> =
            self.readers().values().map(|(reader, _)| Arc::clone(reader)).collect();
        let mut read = BTreeMap::new();
        for reader in readers {
            read.extend(
                reader.next_offsets().iter().map(|(queue, next)| (queue.to_string(), *next)),
            );
        }
        read
    }

    /// Resumes the subscriptions of an earlier connection at these cursors. `may_duplicate`: later
    /// messages may have been sent, too. `saved_at_ms`: when the cursors were saved.
    pub(crate) async fn resume_subscriptions(
        mqtt: &Arc<MqttGateway>,
        identity: &AuthenticatedClient,
        mailbox: &Arc<ClientMailbox>,
        subscriptions: Vec<MqttSubscription>,
        cursors: QueueCursors,
        may_duplicate: bool,
        saved_at_ms: u64,
    ) -> Result<(), MqttRejection> {
        let filters: Vec<_> =
            subscriptions.iter().map(|subscription| subscription.filter.clone()).collect();
        let lease = MqttGateway::start_readers(mqtt, &filters).await;
        let lease = lease
            .map_err(|error| MqttRejection::new(ReasonCode::Unavailable, error.to_string()))?;
        mailbox.resume(&cursors, may_duplicate);
        for (topic, reader) in &lease.readers {
            mailbox.resume_topic(topic, &reader.next_offsets());
        }
        for mut subscription in subscriptions {
            if shared::split_filter(&subscription.filter).is_some() {
                mailbox.subscribe(subscription.clone())?;
                let feeder =
                    shared::resume(mqtt, identity.clone(), mailbox, subscription.clone()).await;
                mailbox.attach_feeder(&subscription.filter, feeder);
                continue;
            }
            let start = &mut subscription.start;
            start.since.retain(|queue, since| cursors.get(queue).is_none_or(|at| at.next < *since));
            if start.since_ms == 0 {
                start.since_ms = saved_at_ms;
                cursors
                    .keys()
                    .filter_map(|name| session_record::parse_queue(name))
                    .for_each(|it| start.mark_broker_offsets_known(&it));
            }
            let replay = subscription.is_owed_kept.then(|| RetainedReplay::new(mailbox));
            MqttGateway::subscribe(mqtt, identity, mailbox, subscription.clone()).await?;
            if let Some(replay) = replay {
                replay.run(mqtt, subscription).await;
            }
        }
        for queue in cursors.keys().filter_map(|name| session_record::parse_queue(name)) {
            mqtt.reset_if_recreated(mailbox, &queue);
        }
        lease
            .readers
            .iter()
            .for_each(|(_, reader)| mailbox.join_shared_reader(&reader.next_offsets()));
        Ok(())
    }

    /// Lets a session begin anew in a queue whose topic was created again while the session was offline.
    fn reset_if_recreated(&self, mailbox: &ClientMailbox, queue: &Queue) {
        let Some(known) = mailbox.topic_id(queue) else { return };
        let routed = ringmq::gateway::routed_topic_id(&self.client, queue);
        let Some(routed) = routed.filter(|routed| *routed != known) else { return };
        let Some(reader) = self.reader(&queue.topic) else {
            return mailbox.restart_recreated_queue(queue, routed, u64::MAX);
        };
        let next = reader.next_offsets();
        // A reader that is still in the old topic tells all clients with the first new message.
        let read = reader.topic_ids().get(queue).copied();
        mailbox.restart_recreated_queue(
            queue,
            read.unwrap_or(routed),
            next.get(queue).copied().unwrap_or(u64::MAX),
        );
    }

    fn filters_mut(&self, change: impl FnOnce(&mut FilterTrie<Arc<ClientMailbox>>)) {
        change(&mut self.filters.write().expect("nothing panics with it locked"));
    }

    /// Ends subscriptions. Returns for each filter whether there was one.
    pub(crate) fn unsubscribe(&self, mailbox: &ClientMailbox, filters: &[String]) -> Vec<bool> {
        let end = |filter: &String| {
            let had = mailbox.unsubscribe(filter);
            if had && shared::split_filter(filter).is_none() {
                self.filters_mut(|filters| filters.remove(filter, mailbox.mailbox_id));
                self.release_readers(&self.mappings.topics_for_filter(filter));
            }
            mailbox.remove_suspended(filter) || had
        };
        filters.iter().map(end).collect()
    }

    /// The MQTT topic of a record.
    pub(crate) fn mqtt_topic(&self, record: &Record) -> Option<String> {
        self.mappings.mqtt_topic(record.topic(), record.tag(), record.property(TOPIC_PROPERTY))
    }

    /// Returns a function that converts a record and its MQTT topic to a delivery, correcting for
    /// the broker's clock.
    fn delivery_converter(&self) -> impl FnMut(&Record, String) -> Arc<MqttDelivery> {
        let mut clocks: BTreeMap<Arc<str>, i64> = BTreeMap::new();
        move |record, name| {
            let ahead_ms = clocks
                .entry(Arc::clone(record.queue().host()))
                .or_insert_with_key(|broker| ringmq::gateway::clock_ahead_ms(&self.client, broker));
            let mut delivery = MqttDelivery::from_record(record, name);
            delivery.stored_ms =
                unix_ms(record.stored_at()).unsigned_abs().saturating_sub_signed(*ahead_ms);
            Arc::new(delivery)
        }
    }

    /// Adds the queues that are new to a reader, each with the offset at which it begins.
    pub(crate) fn add_new_reader_queues(
        &self,
        reader_offsets: &mut HashMap<Queue, u64>,
        queues: Vec<(Queue, u64)>,
    ) {
        for (queue, offset) in queues {
            if let Entry::Vacant(new) = reader_offsets.entry(queue) {
                self.clients()
                    .values()
                    .for_each(|mailbox| mailbox.handle_reader_queue_added(new.key(), offset));
                new.insert(offset);
            }
        }
    }

    /// Tells all clients if a record is the first of a topic that was created again.
    fn detect_recreated_topic(&self, reader: &SharedTopicReader, record: &Record) {
        let queue = record.queue();
        let id = ringmq::gateway::topic_id(record);
        let mut ids = reader.topic_ids();
        if ids.get(queue) != Some(&id) && ids.insert(queue.clone(), id).is_some() {
            reader.indexes.invalidate(queue);
            self.clients()
                .values()
                .for_each(|mailbox| mailbox.restart_recreated_queue(queue, id, record.offset()));
        }
    }

    /// Hands messages to the clients that subscribe to them.
    pub(crate) fn deliver(&self, reader: &SharedTopicReader, records: &[Record]) {
        let mut next = reader.next_offsets();
        let mut delivery = self.delivery_converter();
        for record in records {
            self.detect_recreated_topic(reader, record);
            match next.get_mut(record.queue()) {
                Some(next) => {
                    if record.offset() < *next {
                        reader.indexes.invalidate(record.queue());
                    }
                    *next = record.offset() + 1;
                }
                None => {
                    self.add_new_reader_queues(
                        &mut next,
                        vec![(record.queue().clone(), record.offset())],
                    );
                    next.insert(record.queue().clone(), record.offset() + 1);
                }
            }
            let Some(name) = self.mqtt_topic(record) else {
                self.metrics.messages_without_mqtt_topic.fetch_add(1, Relaxed);
                continue;
            };
            let mut found = BTreeMap::new();
            let filters = self.filters.read().expect("nothing panics with it locked");
            filters.for_each_match(&name, &mut |number, mailbox| {
                found.insert(number, mailbox);
            });
            if found.is_empty() {
                continue;
            }
            let delivery = delivery(record, name);
            found.values().for_each(|mailbox| mailbox.offer_live_message(&delivery));
        }
    }

    fn reader(&self, topic: &str) -> Option<Arc<SharedTopicReader>> {
        self.readers().get(topic).map(|(reader, _)| Arc::clone(reader))
    }

    /// Uses the index to skip backlog that matches no subscription. Returns the range to pull next.
    async fn next_catch_up_range(
        &self,
        mailbox: &ClientMailbox,
        queue: &Queue,
        offset: u64,
    ) -> Option<PullRange> {
        if let Some(last) = mailbox.last_unacked_qos2(queue).filter(|last| offset <= *last) {
            // Unacknowledged QoS 2 messages are needed even if no filter matches them any more.
            return Some(PullRange { offset, count: PULL_MAX.min((last - offset + 1) as usize) });
        }
        let reader = self.reader(&queue.topic)?;
        // A subscription that is added meanwhile begins here at the earliest.
        let shared = reader.next_offsets().get(queue).copied().filter(|shared| offset < *shared)?;
        let filters = mailbox.filters_if_resuming(queue)?;
        let pull =
            reader.indexes.next_matching_range(self, queue, offset..shared, &filters).await?;
        mailbox.forget_unacked_offsets(queue, offset..pull.offset);
        Some(pull)
    }

    /// The first offset that a session may need in a queue from which it has received nothing.
    async fn first_needed_offset(&self, mailbox: &ClientMailbox, queue: &Queue) -> Option<u64> {
        let mut offsets = Vec::new();
        let mut times = Vec::new();
        for subscription in mailbox.subscriptions().into_iter().filter(|it| !it.is_suspended) {
            match subscription.start.in_queue(queue) {
                _ if !self
                    .topics_of_unshared_filters(&[subscription.filter])
                    .contains(&queue.topic) => {}
                QueueStart::Offset(offset) => offsets.push(offset),
                QueueStart::TimeMs(ms) => {
                    times.push(Duration::from_millis(ms).saturating_sub(CLOCK_SKEW))
                }
            }
        }
        if let Some(first) = times.into_iter().min() {
            let time = SeekTo::Time(UNIX_EPOCH.checked_add(first)?);
            offsets.push(self.admin.find_offset(queue, time).await.ok()?);
        }
        offsets.into_iter().min()
    }

    /// Reads the log for a client that was offline, or too slow for the shared reader.
    pub(crate) async fn catch_up(
        mqtt: &MqttGateway,
        mailbox: &Arc<ClientMailbox>,
        queue: &Queue,
        mut offset: u64,
    ) -> ringmq::Result<()> {
        let topic_id = mailbox.topic_id(queue);
        // If the topic was recreated, `offset` refers to the old one.
        let is_recreated = || {
            mqtt.reset_if_recreated(mailbox, queue);
            mailbox.topic_id(queue) != topic_id
        };
        if offset == 0 && mailbox.has_no_cursor(queue) {
            offset = mqtt.first_needed_offset(mailbox, queue).await.unwrap_or(0);
        }
        let pull = mqtt.next_catch_up_range(mailbox, queue, offset).await;
        let PullRange { offset, count } = pull.unwrap_or(PullRange { offset, count: PULL_MAX });
        if is_recreated() {
            return Ok(());
        }
        if count == 0 {
            mqtt.deliver_backlog(mailbox, queue, Vec::new(), offset, u64::MAX);
            return Ok(());
        }
        // The semaphore is never closed.
        let _permit = mqtt.catch_up_permits.acquire().await;
        let drops = &mqtt.metrics.drops;
        let (records, (next_offset, end), dropped) =
            match ringmq::gateway::pull_limited(&mqtt.admin, queue, offset, count).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    let Ok(Some(gone)) = mqtt.admin.gone(queue).await else { return Err(error) };
                    mailbox.remove_queue(gone.queue());
                    return Ok(());
                }
                Err(error) => {
                    let next = drops.skip_corrupt(Protocol::Mqtt, queue, error)?;
                    (Vec::new(), (next, u64::MAX), next - offset)
                }
                Ok(None) => {
                    mailbox.pause_catch_up_from_broker(&queue.broker, THROTTLED_PAUSE);
                    return Ok(());
                }
                Ok(Some(pulled)) => {
                    let offsets = (pulled.next_offset, pulled.max_offset);
                    let gone = offset..pulled.min_offset;
                    if !gone.is_empty() {
                        let jumps = mqtt.admin.offset_jumps(queue, gone.end).await?;
                        drops.record(Protocol::Mqtt, DropReason::Deleted, jumps.count(gone), queue);
                    }
                    (pulled.records, offsets, pulled.min_offset.saturating_sub(offset))
                }
            };
        if is_recreated() {
            return Ok(());
        }
        mailbox.forget_unacked_offsets(queue, offset..offset + dropped);
        mqtt.metrics.mqtt_reread_from_log.fetch_add(records.len() as u64, Relaxed);
        let mut delivery = mqtt.delivery_converter();
        let named = |record: &Record| Some(delivery(record, mqtt.mqtt_topic(record)?));
        let read = records.iter().filter_map(named).collect();
        mqtt.deliver_backlog(mailbox, queue, read, next_offset, end);
        Ok(())
    }

    /// Gives a client what was read for it up to `next_offset`, in a queue that ends at `end`.
    fn deliver_backlog(
        &self,
        mailbox: &ClientMailbox,
        queue: &Queue,
        read: Vec<Arc<MqttDelivery>>,
        next_offset: u64,
        end: u64,
    ) {
        let Some(reader) = self.reader(&queue.topic) else {
            // The client has no subscription to the topic any more.
            return match mailbox.last_unacked_qos2(queue) {
                Some(last) => {
                    _ = mailbox.enqueue_backlog(queue, read, next_offset, end.min(last + 1))
                }
                None => mailbox.remove_queue(queue),
            };
        };
        let next = reader.next_offsets();
        // A reader that began while the queue's broker was offline does not know the queue. It will
        // not deliver what is there already.
        let unknown = if next_offset < end { end } else { 0 };
        let shared = next.get(queue).copied().unwrap_or(unknown);
        let dropped = mailbox.enqueue_backlog(queue, read, next_offset, shared);
        self.metrics.drops.record(
            Protocol::Mqtt,
            DropReason::SlowClient,
            dropped,
            &mailbox.client_id(),
        );
    }
}
