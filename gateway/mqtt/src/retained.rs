//! Retained messages: the newest of each MQTT topic. All gateways share them in a compacted topic,
//! and each has an index in memory.
//!
//! Invariants:
//! - a message is retained before it is delivered, so a client that subscribes meanwhile gets it in
//!   one way or the other. It is acknowledged after both;
//! - a client that subscribes gets every message that was acknowledged before, at whichever gateway;
//! - a client gets no retained message after a newer one of the same MQTT topic.

use super::MqttGateway;
use super::corrections::{CORRECTION_PROPERTY, RetainedRevision};
use super::mailbox::ClientMailbox;
use super::messages::MqttDelivery;
use super::packet::{MqttSubscription, RetainedReplayPolicy};
use super::retained_writes::PendingRetainedWrites;
use super::shared::{self, AckHandle, SubscriptionFeederTask};
use super::topic_names;
use ringmq::{Admin, Record, Result};
use ringmq_gateway_base::compacted::{CompactedTable, RecordPosition, TableRow, TableValue};
use ringmq_gateway_base::owners::StorageOwner;
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_schema::names::MQTT_RETAINED_TOPIC as TOPIC;
use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::{Notify, OnceCell, oneshot};

/// Larger bodies are left in the log until a client wants them.
const CACHED_BODY_BYTES_MAX: usize = 4 << 10;
/// MQTT topics that are compared with a filter before the index is unlocked.
const SEARCH_PAGE_SIZE: usize = 1_024;
/// Maximum number of unacknowledged retained messages for one subscription.
const IN_FLIGHT_MAX: usize = 32;
/// How long a subscription waits for the compacted topic before it is acknowledged.
const SUBACK_DELAY_MAX: Duration = Duration::from_secs(2);
/// Backoff after the compacted topic could not be read.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// A retained message in the in-memory index.
#[derive(Debug, Clone)]
pub(crate) struct RetainedMessage {
    delivery: Arc<MqttDelivery>,
    is_body_cached: bool,
    pub(crate) revision: RetainedRevision,
    /// When it was first stored, by its broker's clock.
    pub(crate) stored_ms: u64,
    /// The topic that it was published to, which is its record's tag. `None` if not recorded.
    topic: Option<Box<str>>,
    owner: Option<StorageOwner>,
}

impl RetainedMessage {
    /// Whether its user or topic has been deleted since it was retained. After a change of the
    /// mapping, deleting the old or the new topic does not affect it.
    pub(crate) fn is_user_or_topic_deleted(&self, mqtt: &MqttGateway) -> bool {
        let stored_at = UNIX_EPOCH + Duration::from_millis(self.stored_ms);
        let is_deleted = |topic: &str| {
            mqtt.accounts.was_topic_deleted(topic, stored_at)
                && mqtt
                    .mappings
                    .resolve(&self.delivery.mqtt_topic)
                    .is_some_and(|target| **target.topic == *topic)
        };
        self.owner.as_ref().is_some_and(|owner| mqtt.accounts.is_owner_deleted(owner))
            || self.topic.as_deref().is_some_and(is_deleted)
    }
}

impl TableValue for RetainedMessage {
    const KEEPS_TOMBSTONES: bool = true;

    fn from_record(record: &Record) -> RetainedMessage {
        let mut delivery = MqttDelivery::from_record(record, record.keys().concat());
        let has_body = delivery.body.len() <= CACHED_BODY_BYTES_MAX;
        if !has_body {
            delivery.body = Arc::default();
        }
        let topic = record.tag().map(Box::from);
        let correction =
            record.property(CORRECTION_PROPERTY).and_then(|json| serde_json::from_str(json).ok());
        let revision =
            RetainedRevision { offset: record.offset(), correction: correction.map(Arc::new) };
        let stored_ms = match &revision.correction {
            Some(correction) => correction.stored_ms,
            None => unix_ms(record.stored_at()).unsigned_abs(),
        };
        RetainedMessage {
            delivery: Arc::new(delivery),
            is_body_cached: has_body,
            revision,
            stored_ms,
            topic,
            owner: StorageOwner::from_record(record),
        }
    }
}

/// The gateway's view of all retained messages.
#[derive(Default)]
pub(crate) struct RetainedStore {
    /// Opened when a client publishes a retained message, or may get one.
    table: OnceCell<Arc<CompactedTable<RetainedMessage>>>,
    /// Tells the sweep that the table is open.
    pub(crate) table_opened: Notify,
    pub(crate) pending_writes: Arc<PendingRetainedWrites>,
    /// When expired messages were last evicted, in seconds since 1970.
    last_eviction_secs: AtomicU64,
}

impl RetainedStore {
    pub(crate) async fn table(
        &self,
        mqtt: &MqttGateway,
    ) -> Result<&Arc<CompactedTable<RetainedMessage>>> {
        self.table.get_or_try_init(|| Box::pin(self.open(mqtt))).await
    }

    async fn open(&self, mqtt: &MqttGateway) -> Result<Arc<CompactedTable<RetainedMessage>>> {
        let replaces =
            |old: &RetainedMessage, new: &RetainedMessage| new.revision.replaces(&old.revision);
        let timeout = mqtt.config.mqtt_send_timeout;
        let table = CompactedTable::<RetainedMessage>::open_with_replacement_rule(
            &mqtt.client,
            TOPIC,
            timeout,
            replaces,
        )
        .await?;
        let pending = Arc::clone(&self.pending_writes);
        table.set_observer(move |name, _, old, new| pending.add_to_write_history(name, old, new));
        self.table_opened.notify_one();
        Ok(table)
    }

    /// Frees the space of expired messages. That reads all of them, so a user at its limit does not do it often.
    pub(crate) fn evict_expired(&self, table: &CompactedTable<RetainedMessage>) {
        let now_ms = now_ms();
        let second = now_ms / 1_000;
        if self.last_eviction_secs.swap(second, Relaxed) != second {
            table.evict_from_memory(|retained| retained.delivery.is_expired(now_ms));
        }
    }
}

/// Sends the retained messages to a new subscription. While it exists, the mailbox tracks live
/// messages that supersede them.
pub(crate) struct RetainedReplay {
    mailbox: Weak<ClientMailbox>,
}

impl Drop for RetainedReplay {
    fn drop(&mut self) {
        if let Some(mailbox) = self.mailbox.upgrade() {
            mailbox.end_retained_replay();
        }
    }
}

impl RetainedReplay {
    /// `None`: the client wants no retained messages.
    pub(crate) fn begin(
        mailbox: &Arc<ClientMailbox>,
        subscription: &MqttSubscription,
    ) -> Option<RetainedReplay> {
        let is_wanted = match subscription.retained {
            RetainedReplayPolicy::Always => true,
            RetainedReplayPolicy::IfNew => !mailbox.has_subscription(&subscription.filter),
            RetainedReplayPolicy::Never => false,
        };
        (is_wanted && shared::split_filter(&subscription.filter).is_none())
            .then(|| RetainedReplay::new(mailbox))
    }

    pub(crate) fn new(mailbox: &Arc<ClientMailbox>) -> RetainedReplay {
        mailbox.begin_retained_replay();
        RetainedReplay { mailbox: Arc::downgrade(mailbox) }
    }

    /// The client has subscribed: sends it the retained messages for as long as it has the
    /// subscription. Returns when the first ones are chosen, so that a message which is published
    /// afterwards comes only once.
    pub(crate) async fn run(self, mqtt: &Arc<MqttGateway>, subscription: MqttSubscription) {
        let Some(mailbox) = self.mailbox.upgrade() else { return };
        let mqtt = Arc::clone(mqtt);
        let filter = subscription.filter.clone();
        mailbox.set_retained_pending(&filter, true, false);
        let (choosing, chosen) = oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            let mut choosing = Some(choosing);
            while let Err(error) = self.send_retained(&mqtt, &subscription, &mut choosing).await {
                if choosing.take().is_some() {
                    tracing::warn!(%error, "retained messages will be sent to a client later");
                }
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        });
        mailbox.attach_feeder(&filter, SubscriptionFeederTask::new(task.abort_handle()));
        let _ = tokio::time::timeout(SUBACK_DELAY_MAX, chosen).await;
    }

    /// `choosing` is dropped when the first messages are chosen.
    async fn send_retained(
        &self,
        mqtt: &MqttGateway,
        subscription: &MqttSubscription,
        choosing: &mut Option<oneshot::Sender<()>>,
    ) -> Result<()> {
        let table = mqtt.retained.table(mqtt).await?;
        table.refresh().await?;
        let filter = &*subscription.filter;
        let bytes_max = mqtt.config.mqtt_waiting_bytes_max;
        let mut in_flight = VecDeque::new();
        let mut in_flight_bytes = 0;
        let mut after = None;
        loop {
            let (page, last) = if topic_names::is_exact(filter) {
                (table.find(filter).into_iter().collect(), None)
            } else {
                let prefix = topic_names::literal_prefix(filter);
                table.search(prefix, after.as_deref(), SEARCH_PAGE_SIZE, |name| {
                    topic_names::match_or_skip_in_sorted_names(filter, name)
                })
            };
            if !page.is_empty() || last.is_some() {
                *choosing = None;
            }
            for found in page {
                let Some(delivery) = load_with_body(mqtt, table, found).await? else { continue };
                while in_flight.len() >= IN_FLIGHT_MAX || in_flight_bytes > bytes_max {
                    let Some((bytes, ack)) = in_flight.pop_front() else { break };
                    if !wait_for_ack(ack).await {
                        return Ok(());
                    }
                    in_flight_bytes -= bytes;
                }
                let (done, ack) = oneshot::channel();
                in_flight_bytes += delivery.memory_bytes();
                in_flight.push_back((delivery.memory_bytes(), ack));
                let Some(mailbox) = self.mailbox.upgrade() else { return Ok(()) };
                mailbox.push_retained(subscription, delivery, AckHandle::Feeder(done));
            }
            after = last;
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
        for (_, ack) in in_flight {
            if !wait_for_ack(ack).await {
                return Ok(());
            }
        }
        if let Some(mailbox) = self.mailbox.upgrade() {
            mailbox.set_retained_pending(filter, false, choosing.is_none());
        }
        Ok(())
    }
}

/// Waits until the client has a message. `false`: it has left.
async fn wait_for_ack(ack: oneshot::Receiver<()>) -> bool {
    ack.await.is_ok()
}

/// The message with its body. `None`: it was deleted meanwhile.
async fn load_with_body(
    mqtt: &MqttGateway,
    table: &CompactedTable<RetainedMessage>,
    found: TableRow<RetainedMessage>,
) -> Result<Option<Arc<MqttDelivery>>> {
    let mut found = Some(found);
    while let Some(TableRow { key, position, value }) =
        found.filter(|it| !it.value.is_user_or_topic_deleted(mqtt))
    {
        if value.is_body_cached {
            return Ok(Some(value.delivery));
        }
        if let Some(record) = record_at(&mqtt.admin, &position).await? {
            return Ok(Some(Arc::new(MqttDelivery::from_record(&record, (*key).to_owned()))));
        }
        // The retained message may be at another position now.
        found = table.find(&key).filter(|found| found.position != position);
    }
    Ok(None)
}

/// The record at a position, unless compaction has removed it.
pub(crate) async fn record_at(admin: &Admin, position: &RecordPosition) -> Result<Option<Record>> {
    let pulled = admin.pull(&position.queue, position.offset, 1).await?;
    Ok(pulled.records.into_iter().find(|record| record.offset() == position.offset))
}
