//! The messages that wait for one client, and its subscriptions.
//!
//! Invariants:
//! - a client that reads slowly delays nobody else: what does not fit here is left in the log, whatever
//!   its QoS;
//! - a client gets each message of a queue once and in order. From the first one that was left in
//!   the log, it gets the queue's messages from there, until it has caught up with the shared
//!   reader;
//! - a persistent session owes its client each unacknowledged message, and everything from the
//!   first unsent one on, so another connection can resume it;
//! - a message that was sent with QoS 2 is owed even without a subscription. Until it is released, the client
//!   would take the next message with its packet id for a duplicate.

mod catch_up;

use super::messages::MqttDelivery;
use super::packet::{MqttRejection, MqttSubscription, ReasonCode};
use super::session_record::{self, QueueCursor, QueueCursors};
use super::shared::{self, AckHandle, SubscriptionFeederTask};
use super::subscriptions::SubscriptionSet;
use super::topic_names;
use ringmq::Queue;
use ringmq_gateway_base::time::now_ms;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::Notify;

/// A message that waits to be sent to a client, with the options of the matching subscriptions.
#[derive(Debug)]
pub(crate) struct QueuedDelivery {
    pub(crate) delivery: Arc<MqttDelivery>,
    pub(crate) qos: u8,
    /// Identifiers of the matching subscriptions.
    pub(crate) subscription_ids: Vec<u32>,
    /// The client gets it with the retain flag.
    pub(crate) retain: bool,
    /// The DUP flag: the client may have the message already.
    pub(crate) is_duplicate: bool,
    /// Confirmed when the client has the message.
    pub(crate) ack_handle: Option<AckHandle>,
}

impl QueuedDelivery {
    /// The fixed packet id of a QoS 2 message. For others, the connection chooses one.
    pub(crate) fn qos2_packet_id(&self) -> Option<u16> {
        (self.qos > 1).then(|| self.delivery.qos2_packet_id())
    }
}

/// A client's position in a queue, if it differs from that of the shared reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadPosition {
    /// The client reads the log from this offset.
    BehindSharedReader(u64),
    /// The client has everything before this offset.
    AheadOfSharedReader(u64),
}

/// The state of one queue in a resumed session.
#[derive(Debug, Clone, Copy)]
struct ResumedQueue {
    /// The client had everything before this offset, except unacknowledged messages.
    resume_offset: u64,
    /// The client was offline when the messages before this offset arrived, so it does not get
    /// those with QoS 0.
    offline_end_offset: u64,
    /// The client has caught up, and fallen behind again because it gets more than it reads.
    is_lagging: bool,
}

/// The result of offering a message to a mailbox.
#[derive(Debug, PartialEq, Eq)]
enum EnqueueOutcome {
    Queued,
    /// No subscription matches.
    NoMatch,
    Full,
    /// The message has QoS 0, and has waited too long for the client.
    StaleQos0,
}

#[derive(Debug, Default)]
struct MailboxState {
    subscriptions: SubscriptionSet,
    /// By filter, the subscriptions that the user's ACLs deny.
    suspended: BTreeMap<String, MqttSubscription>,
    /// When the client last fell behind the shared reader, in ms since 1970.
    lagging_since_ms: Option<u64>,
    send_queue: VecDeque<QueuedDelivery>,
    queued_bytes: usize,
    positions: BTreeMap<Queue, ReadPosition>,
    /// The last queue from which the log was read.
    last_read_queue: Option<Queue>,
    /// Brokers whose logs could not be read a moment ago.
    paused_brokers: HashSet<Arc<str>>,
    /// The session outlives the connection.
    is_persistent: bool,
    /// In a persistent session, the offset and QoS of each unacknowledged message.
    unacked: BTreeMap<Queue, BTreeMap<u64, u8>>,
    resumed: BTreeMap<Queue, ResumedQueue>,
    /// The topic id that the offsets of each queue refer to. Without an entry, it is that of the
    /// shared reader.
    topic_ids: BTreeMap<Queue, u32>,
    /// Topics that the session read on its earlier connection.
    resumed_topics: Vec<Arc<str>>,
    /// The previous gateway did not hand the session over, so it may have sent messages beyond the
    /// cursors.
    may_duplicate: bool,
    /// By filter, the tasks that supply shared or retained messages.
    feeders: HashMap<String, SubscriptionFeederTask>,
    /// The number of subscriptions whose retained messages are being sent.
    retained_replays: usize,
    /// MQTT topics for which a newer retained message arrived live during those replays.
    superseded_topics: HashSet<String>,
    /// A subscription has changed, and its client did not ask for that.
    needs_session_save: bool,
    disconnect_reason: Option<MqttRejection>,
}

/// Limits on a client's queued messages, queued bytes and subscriptions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MailboxLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    pub(crate) subscriptions: usize,
    /// Maximum number of unacknowledged messages in flight to the client.
    pub(crate) unacknowledged: usize,
    /// How long a QoS 0 message waits in the log for the client.
    pub(crate) qos0_lag_max_ms: u64,
}

/// One client's outgoing message queue, subscriptions and read positions.
#[derive(Debug)]
pub(crate) struct ClientMailbox {
    /// Unique among the mailboxes of this gateway.
    pub(crate) mailbox_id: u64,
    client_id: String,
    /// The client's IP address.
    pub(crate) address: IpAddr,
    pub(crate) limits: MailboxLimits,
    inner: Mutex<MailboxState>,
    /// Notified when there is something to send, or the connection has to end.
    pub(crate) wakeup: Notify,
}

impl ClientMailbox {
    pub(crate) fn new(
        number: u64,
        client: &str,
        address: IpAddr,
        limits: MailboxLimits,
    ) -> ClientMailbox {
        let (inner, wakeup) = Default::default();
        ClientMailbox {
            mailbox_id: number,
            client_id: client.to_owned(),
            address,
            limits,
            inner,
            wakeup,
        }
    }

    fn lock(&self) -> MutexGuard<'_, MailboxState> {
        self.inner.lock().expect("nothing panics with it locked")
    }

    pub(crate) fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Adds a subscription, or replaces the one with the same filter, whose start position stays.
    /// Returns the replaced one.
    pub(crate) fn subscribe(
        &self,
        subscription: MqttSubscription,
    ) -> Result<Option<MqttSubscription>, MqttRejection> {
        let mut inner = self.lock();
        inner.check_subscription_limit(&subscription.filter, self.limits)?;
        if let Some(same) = inner.subscriptions.find(&subscription.filter) {
            let subscription = MqttSubscription { start: same.start.clone(), ..subscription };
            return Ok(Some(std::mem::replace(same, subscription)));
        }
        inner.subscriptions.add(subscription);
        Ok(None)
    }

    /// Fails if a subscription with this filter would be one too many. Returns whether it is new.
    pub(crate) fn check_subscription_limit(&self, filter: &str) -> Result<bool, MqttRejection> {
        self.lock().check_subscription_limit(filter, self.limits)
    }

    /// Whether an active subscription has this filter.
    pub(crate) fn has_subscription(&self, filter: &str) -> bool {
        self.lock().subscriptions.find(filter).is_some()
    }

    /// Keeps a subscription in the session, without any messages for it.
    pub(crate) fn suspend(&self, subscription: MqttSubscription) {
        self.lock().suspended.insert(
            subscription.filter.clone(),
            MqttSubscription { is_suspended: true, ..subscription },
        );
    }

    pub(crate) fn suspended_subscriptions(&self) -> Vec<MqttSubscription> {
        self.lock().suspended.values().cloned().collect()
    }

    /// Returns whether a subscription with this filter was suspended.
    pub(crate) fn remove_suspended(&self, filter: &str) -> bool {
        self.lock().suspended.remove(filter).is_some()
    }

    /// Undoes [`ClientMailbox::subscribe`]. The subscription that it replaced goes on, unless it has ended meanwhile.
    pub(crate) fn undo_subscribe(&self, filter: &str, replaced: Option<MqttSubscription>) {
        let Some(replaced) = replaced else {
            self.unsubscribe(filter);
            return;
        };
        let mut inner = self.lock();
        if let Some(same) = inner.subscriptions.find(filter) {
            *same = replaced;
        }
    }

    /// Returns whether there was a subscription with this filter.
    pub(crate) fn unsubscribe(&self, filter: &str) -> bool {
        let mut inner = self.lock();
        let had = inner.subscriptions.remove(filter);
        inner.feeders.remove(filter);
        if inner.is_persistent {
            inner.drop_unsent_qos2(filter);
        }
        if inner.subscriptions.count() == 0 {
            let mut at = std::mem::take(&mut inner.positions);
            at.retain(|queue, _| inner.last_unacked_qos2(queue).is_some());
            inner.positions = at;
        }
        had
    }

    /// Attaches the task that supplies a subscription with messages, unless the subscription has
    /// ended meanwhile.
    pub(crate) fn attach_feeder(&self, filter: &str, feeder: SubscriptionFeederTask) {
        let mut inner = self.lock();
        if inner.subscriptions.find(filter).is_some() {
            inner.feeders.insert(filter.to_owned(), feeder);
        }
    }

    /// Queues a message of a shared subscription, which has its own limit.
    pub(crate) fn push_shared_delivery(&self, waiting: QueuedDelivery) {
        self.lock().push(waiting);
        self.wakeup.notify_one();
    }

    /// Called before the retained messages for a subscription are sent.
    pub(crate) fn begin_retained_replay(&self) {
        self.lock().retained_replays += 1;
    }

    /// Records whether a subscription has unacknowledged retained messages. `needs_save`: the
    /// session was saved since the subscription began.
    pub(crate) fn set_retained_pending(&self, filter: &str, is_pending: bool, needs_save: bool) {
        let mut inner = self.lock();
        inner.needs_session_save |= needs_save;
        if let Some(subscription) = inner.subscriptions.find(filter) {
            subscription.is_owed_kept = is_pending;
        }
        self.wakeup.notify_one();
    }

    /// Whether the session has to be saved.
    pub(crate) fn take_needs_session_save(&self) -> bool {
        std::mem::take(&mut self.lock().needs_session_save)
    }

    /// Called when no more retained messages follow for a subscription.
    pub(crate) fn end_retained_replay(&self) {
        let mut inner = self.lock();
        inner.retained_replays -= 1;
        if inner.retained_replays == 0 {
            inner.superseded_topics = HashSet::new();
        }
    }

    /// Queues a retained message, unless the client got a newer one. `done` is confirmed when the
    /// client has it.
    pub(crate) fn push_retained(
        &self,
        subscription: &MqttSubscription,
        delivery: Arc<MqttDelivery>,
        done: AckHandle,
    ) {
        let is_own = delivery.publisher_client_id.as_deref() == Some(&*self.client_id);
        let mut inner = self.lock();
        if is_own && subscription.no_local || inner.superseded_topics.contains(&delivery.mqtt_topic)
        {
            drop(inner);
            return shared::confirm_delivery(Some(done));
        }
        // A resumed session gets all retained messages again, unless it has acknowledged all.
        let qos = subscription.qos.min(delivery.qos).min(if inner.is_persistent { 1 } else { 2 });
        inner.push(QueuedDelivery {
            delivery,
            qos,
            subscription_ids: subscription.number.into_iter().collect(),
            retain: true,
            is_duplicate: false,
            ack_handle: Some(done),
        });
        self.wakeup.notify_one();
    }

    /// All subscriptions, also the suspended ones.
    pub(crate) fn subscriptions(&self) -> Vec<MqttSubscription> {
        let inner = self.lock();
        inner.subscriptions.iter().chain(inner.suspended.values()).cloned().collect()
    }

    /// The filters of all active subscriptions.
    pub(crate) fn filters(&self) -> Vec<String> {
        self.lock().subscriptions.iter().map(|known| known.filter.clone()).collect()
    }

    /// Takes a message from the shared reader.
    pub(crate) fn offer_live_message(&self, delivery: &Arc<MqttDelivery>) {
        let mut inner = self.lock();
        match inner.positions.get(&delivery.queue) {
            Some(ReadPosition::BehindSharedReader(_)) => return,
            Some(ReadPosition::AheadOfSharedReader(next)) if delivery.offset < *next => return,
            Some(ReadPosition::AheadOfSharedReader(_)) => {
                inner.positions.remove(&delivery.queue);
            }
            None => {}
        }
        match inner.enqueue(delivery, &self.client_id, self.limits, 0) {
            EnqueueOutcome::Queued => self.wakeup.notify_one(),
            EnqueueOutcome::NoMatch | EnqueueOutcome::StaleQos0 => {}
            EnqueueOutcome::Full => {
                if !inner
                    .positions
                    .values()
                    .any(|at| matches!(at, ReadPosition::BehindSharedReader(_)))
                {
                    inner.lagging_since_ms = None;
                }
                inner.lagging_since_ms.get_or_insert_with(now_ms);
                inner.positions.insert(
                    delivery.queue.clone(),
                    ReadPosition::BehindSharedReader(delivery.offset),
                );
                if let Some(resumed) = inner.resumed.get_mut(&delivery.queue) {
                    resumed.is_lagging = true;
                }
                self.wakeup.notify_one();
            }
        }
    }

    /// Makes the session persistent, and resumes it at these cursors. `may_duplicate`: later
    /// messages may have been sent, too.
    pub(crate) fn resume(&self, cursors: &QueueCursors, may_duplicate: bool) {
        let mut inner = self.lock();
        (inner.is_persistent, inner.may_duplicate) = (true, may_duplicate);
        for (name, cursor) in cursors {
            let Some(queue) = session_record::parse_queue(name) else { continue };
            inner.topic_ids.extend(cursor.topic_id.map(|id| (queue.clone(), id)));
            let next = cursor.next;
            let first = cursor.owed.first().map_or(next, |first| next.min(*first));
            inner.positions.insert(queue.clone(), ReadPosition::BehindSharedReader(first));
            let sent = |offset: &u64| (*offset, 1 + u8::from(cursor.qos_2.contains(offset)));
            inner.unacked.insert(queue.clone(), cursor.owed.iter().map(sent).collect());
            inner.resumed.insert(
                queue,
                ResumedQueue {
                    resume_offset: next,
                    offline_end_offset: u64::MAX,
                    is_lagging: false,
                },
            );
        }
    }

    /// Records that the resumed session subscribes to this topic. `reader_offsets`: the shared reader's
    /// offsets, locked by the caller.
    pub(crate) fn resume_topic(&self, topic: &Arc<str>, reader_offsets: &HashMap<Queue, u64>) {
        self.lock().resumed_topics.push(Arc::clone(topic));
        reader_offsets
            .iter()
            .for_each(|(queue, shared)| self.handle_reader_queue_added(queue, *shared));
    }

    /// Called when the shared reader starts a queue at this offset. A session without a cursor
    /// there may be older than the reader, and catches up from the start of its subscriptions.
    pub(crate) fn handle_reader_queue_added(&self, queue: &Queue, reader_offset: u64) {
        let mut inner = self.lock();
        if let Some(resumed) = inner.resumed.get_mut(queue) {
            resumed.offline_end_offset = resumed.offline_end_offset.min(reader_offset);
        } else if inner.resumed_topics.contains(&queue.topic) {
            let resumed = ResumedQueue {
                resume_offset: 0,
                offline_end_offset: reader_offset,
                is_lagging: false,
            };
            inner.resumed.insert(queue.clone(), resumed);
            inner.positions.insert(queue.clone(), ReadPosition::BehindSharedReader(0));
            self.wakeup.notify_one();
        }
    }

    /// Whether the session had received nothing from a queue when it was resumed.
    pub(crate) fn has_no_cursor(&self, queue: &Queue) -> bool {
        self.lock().resumed.get(queue).is_some_and(|resumed| resumed.resume_offset == 0)
    }

    /// The last message of a queue that was sent with QoS 2, and not acknowledged.
    pub(crate) fn last_unacked_qos2(&self, queue: &Queue) -> Option<u64> {
        self.lock().last_unacked_qos2(queue)
    }

    /// Cursors of the queues with unacknowledged QoS 2 messages. These are kept even in topics
    /// without a subscription.
    pub(crate) fn unacked_qos2_cursors(&self) -> QueueCursors {
        let inner = self.lock();
        let cursor = |queue: &Queue| {
            inner.last_unacked_qos2(queue)?;
            let (last, _) = inner.unacked.get(queue)?.last_key_value()?;
            Some((queue.to_string(), inner.cursor(queue, last + 1)))
        };
        inner.unacked.keys().filter_map(cursor).collect()
    }

    /// Attaches the client to the shared reader. `reader_offsets`: the reader's offsets, locked by the
    /// caller.
    pub(crate) fn join_shared_reader(&self, reader_offsets: &HashMap<Queue, u64>) {
        let mut inner = self.lock();
        let MailboxState { positions, unacked, resumed, .. } = &mut *inner;
        for (queue, shared) in reader_offsets {
            if let Some(resumed) = resumed.get_mut(queue) {
                resumed.offline_end_offset = resumed.offline_end_offset.min(*shared);
            }
            let has_unacked = unacked.get(queue).is_some_and(|unacked| !unacked.is_empty());
            match positions.get(queue) {
                Some(ReadPosition::BehindSharedReader(offset))
                    if offset == shared && !has_unacked =>
                {
                    positions.remove(queue);
                }
                Some(ReadPosition::BehindSharedReader(offset))
                    if offset > shared && !has_unacked =>
                {
                    let offset = *offset;
                    positions.insert(queue.clone(), ReadPosition::AheadOfSharedReader(offset));
                }
                _ => {}
            }
        }
    }

    /// Whether an earlier connection is known to have sent this message.
    pub(crate) fn was_sent_before_resume(&self, delivery: &MqttDelivery) -> bool {
        self.lock()
            .resumed
            .get(&delivery.queue)
            .is_some_and(|it| delivery.offset < it.resume_offset)
    }

    /// Records the client's acknowledgement of a message.
    pub(crate) fn mark_acked(&self, queue: &Queue, offset: u64) {
        if let Some(owed) = self.lock().unacked.get_mut(queue) {
            owed.remove(&offset);
        }
    }

    /// The client's cursors in the queues of a topic. `reader_offsets`: the shared reader's offsets, locked
    /// by the caller.
    pub(crate) fn cursors(
        &self,
        topic: &str,
        reader_offsets: &HashMap<Queue, u64>,
    ) -> QueueCursors {
        let inner = self.lock();
        let mut unsent: HashMap<&Queue, u64> = HashMap::new();
        for waiting in inner.send_queue.iter().filter(|waiting| waiting.ack_handle.is_none()) {
            let queue = &waiting.delivery.queue;
            let offset = waiting.delivery.offset;
            if !inner.is_unacked(queue, offset) {
                unsent.entry(queue).or_insert(offset);
            }
        }
        let known = reader_offsets
            .keys()
            .chain(inner.positions.keys())
            .filter(|queue| *queue.topic == *topic);
        let cursor = |queue: &Queue| {
            let read = match inner.positions.get(queue) {
                Some(
                    ReadPosition::BehindSharedReader(offset)
                    | ReadPosition::AheadOfSharedReader(offset),
                ) => *offset,
                None => reader_offsets.get(queue).copied().unwrap_or(0),
            };
            let resumed_at = inner.resumed.get(queue).map_or(0, |resumed| resumed.resume_offset);
            let next = unsent.get(queue).map_or(read, |first| read.min(*first)).max(resumed_at);
            inner.cursor(queue, next)
        };
        known.map(|queue| (queue.to_string(), cursor(queue))).collect()
    }

    /// The next message for the client, if it can be sent now.
    pub(crate) fn pop_next(
        self: &Arc<Self>,
        can_send: impl Fn(&QueuedDelivery) -> bool,
    ) -> Option<QueuedDelivery> {
        let mut inner = self.lock();
        if !inner.send_queue.front().is_some_and(can_send) {
            return None;
        }
        let mut next = inner.send_queue.pop_front()?;
        inner.queued_bytes -= next.delivery.memory_bytes();
        if inner.is_persistent && next.ack_handle.is_none() && next.qos > 0 {
            let MqttDelivery { queue, offset, .. } = &*next.delivery;
            inner.unacked.entry(queue.clone()).or_default().insert(*offset, next.qos);
            next.ack_handle =
                Some(AckHandle::Session(Arc::clone(self), Arc::clone(&next.delivery)));
        }
        Some(next)
    }

    /// Ends the client's connection.
    pub(crate) fn disconnect(&self, rejection: MqttRejection) {
        self.lock().disconnect_reason.get_or_insert(rejection);
        self.wakeup.notify_one();
    }

    /// Why the connection has to end.
    pub(crate) fn disconnect_reason(&self) -> Option<MqttRejection> {
        self.lock().disconnect_reason.clone()
    }
}

impl MailboxState {
    fn check_subscription_limit(
        &mut self,
        filter: &str,
        limits: MailboxLimits,
    ) -> Result<bool, MqttRejection> {
        let max = limits.subscriptions;
        let is_new =
            self.subscriptions.find(filter).is_none() && !self.suspended.contains_key(filter);
        if !is_new || self.subscriptions.count() + self.suspended.len() < max {
            return Ok(is_new);
        }
        let text = format!("the client has {max} subscriptions: see mqtt_subscriptions_max");
        Err(MqttRejection::new(ReasonCode::QuotaExceeded, text))
    }

    fn push(&mut self, waiting: QueuedDelivery) {
        self.queued_bytes += waiting.delivery.memory_bytes();
        self.send_queue.push_back(waiting);
    }

    /// Drops the QoS 2 messages that matched only a removed subscription. If this gateway sent them
    /// and died, the next one would not release their packet ids.
    fn drop_unsent_qos2(&mut self, filter: &str) {
        let MailboxState { send_queue: waiting, subscriptions, queued_bytes: bytes, .. } = self;
        waiting.retain(|QueuedDelivery { delivery, qos, is_duplicate, .. }| {
            let stays = *qos < 2
                || *is_duplicate
                || !topic_names::matches(filter, &delivery.mqtt_topic)
                || subscriptions.matching(&delivery.mqtt_topic).next().is_some();
            *bytes -= if stays { 0 } else { delivery.memory_bytes() };
            stays
        });
    }

    fn is_unacked(&self, queue: &Queue, offset: u64) -> bool {
        self.unacked.get(queue).is_some_and(|owed| owed.contains_key(&offset))
    }

    fn last_unacked_qos2(&self, queue: &Queue) -> Option<u64> {
        self.unacked.get(queue)?.iter().rfind(|(_, qos)| **qos > 1).map(|(offset, _)| *offset)
    }

    fn cursor(&self, queue: &Queue, next: u64) -> QueueCursor {
        let owed = self.unacked.get(queue).into_iter().flatten();
        let sent = |min_qos| owed.clone().filter(|it| *it.1 >= min_qos).map(|it| *it.0).collect();
        QueueCursor {
            next,
            owed: sent(1),
            qos_2: sent(2),
            topic_id: self.topic_ids.get(queue).copied(),
        }
    }

    /// The first offset at or after `next` that a resumed session may need.
    fn next_needed_offset(&self, queue: &Queue, next: u64) -> u64 {
        let Some(resumed) = self.resumed.get(queue).filter(|resumed| next < resumed.resume_offset)
        else {
            return next;
        };
        let owed =
            self.unacked.get(queue).and_then(|owed| owed.range(next..resumed.resume_offset).next());
        owed.map_or(resumed.resume_offset, |(offset, _)| *offset)
    }

    /// Whether the client may have had a message with this QoS on an earlier connection. `None`:
    /// the message is not sent.
    fn dup_flag_if_deliverable(&self, delivery: &MqttDelivery, qos: u8) -> Option<bool> {
        let Some(resumed) = self.resumed.get(&delivery.queue) else { return Some(false) };
        let is_unacked = self.is_unacked(&delivery.queue, delivery.offset);
        if delivery.offset < resumed.resume_offset {
            return is_unacked.then_some(true);
        }
        let was_offline = delivery.offset < resumed.offline_end_offset;
        (qos > 0 || !was_offline).then_some(was_offline && self.may_duplicate)
    }

    /// Puts a message into the queue if a subscription matches. With QoS 0, it must not be older
    /// than `stale_ms`.
    fn enqueue(
        &mut self,
        delivery: &Arc<MqttDelivery>,
        client: &str,
        limits: MailboxLimits,
        stale_ms: u64,
    ) -> EnqueueOutcome {
        let is_own = delivery.publisher_client_id.as_deref() == Some(client);
        let wants = |subscription: &&MqttSubscription| {
            let is_older = subscription.start.starts_after_message(
                &delivery.queue,
                delivery.offset,
                delivery.stored_ms,
            );
            !(is_older || is_own && subscription.no_local)
        };
        let subscription = self.subscriptions.matching(&delivery.mqtt_topic).filter(wants);
        let sent =
            self.unacked.get(&delivery.queue).and_then(|it| it.get(&delivery.offset).copied());
        let unfinished = sent.filter(|qos| *qos > 1);
        let Some(qos) =
            subscription.clone().map(|subscription| subscription.qos).max().or(unfinished)
        else {
            // The subscription may have ended while the message was in flight.
            self.unacked.get_mut(&delivery.queue).map(|owed| owed.remove(&delivery.offset));
            return EnqueueOutcome::NoMatch;
        };
        // A message that was in flight needs its acknowledgement, whatever the subscription says by
        // now.
        let qos = qos.min(delivery.qos).max(sent.unwrap_or(0));
        let Some(is_duplicate) = self.dup_flag_if_deliverable(delivery, qos) else {
            return EnqueueOutcome::NoMatch;
        };
        if qos == 0 && delivery.stored_ms < stale_ms {
            return EnqueueOutcome::StaleQos0;
        }
        let bytes = self.queued_bytes + delivery.memory_bytes();
        // A message that is larger than the whole mailbox waits alone.
        if !self.send_queue.is_empty()
            && (self.send_queue.len() >= limits.messages || bytes > limits.bytes)
        {
            return EnqueueOutcome::Full;
        }
        let retain =
            delivery.retain && subscription.clone().any(|subscription| subscription.as_published);
        let subscription_ids =
            subscription.filter_map(|subscription| subscription.number).collect();
        if self.retained_replays > 0 && delivery.retain {
            self.superseded_topics.insert(delivery.mqtt_topic.clone());
        }
        self.send_queue.push_back(QueuedDelivery {
            delivery: Arc::clone(delivery),
            qos,
            subscription_ids,
            retain,
            is_duplicate,
            ack_handle: None,
        });
        self.queued_bytes = bytes;
        EnqueueOutcome::Queued
    }
}
