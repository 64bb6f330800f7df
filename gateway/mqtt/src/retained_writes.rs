//! Changes the retained messages: limits, the undoing of a rejected publish, and deleted users and topics.
//!
//! Invariant: a rejected publish is undone before its client gets the error (`corrections.rs`).

use super::MqttGateway;
use super::corrections::{CORRECTION_PROPERTY, RetainedCorrection, RetainedWriteHistory};
use super::messages::{self, RETAIN};
use super::packet::{MqttRejection, PublishPacket, ReasonCode};
use super::retained::{RetainedMessage, record_at};
use super::topic_mapping::MappedTopic;
use bytes::Bytes;
use futures_util::future::try_join_all;
use ringmq::{Admin, Message, Queue, Result};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::compacted::{
    CompactedTable, RecordPosition, TableRow, TableValue, WriteFuture,
};
use ringmq_gateway_base::table_locations;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::MQTT_RETAINED_TOPIC as TOPIC;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// Retained messages that a sweep checks and deletes together.
const SWEEP_BATCH_SIZE: usize = 128;
/// Shortest pause between sweeps, each of which checks all retained messages.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Backoff after a sweep that failed.
const SWEEP_BACKOFF: Duration = Duration::from_secs(5);
/// Longest interval between sweeps: a write that was in flight during a sweep can leave an orphan.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// Rejected publishes that are undone at a time. Each holds a retained message in memory.
const UNDOING_MAX: usize = 32;
/// Delay before a further correction, which the next publish to a busy MQTT topic makes needless.
const FOLLOW_UP_DELAY: Duration = Duration::from_millis(10);

/// The MQTT topics that this gateway is writing.
pub(crate) struct PendingRetainedWrites {
    histories: Mutex<HashMap<String, RetainedWriteHistory>>,
    undo_permits: Semaphore,
}

impl Default for PendingRetainedWrites {
    fn default() -> PendingRetainedWrites {
        PendingRetainedWrites {
            histories: Mutex::default(),
            undo_permits: Semaphore::new(UNDOING_MAX),
        }
    }
}

impl PendingRetainedWrites {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, RetainedWriteHistory>> {
        self.histories.lock().expect("nothing panics with it locked")
    }

    /// Adds a record of any gateway to the history of its MQTT topic, if that is being written
    /// here.
    pub(crate) fn add_to_write_history(
        &self,
        name: &str,
        old: Option<&RetainedMessage>,
        new: Option<&RetainedMessage>,
    ) {
        if let Some((history, new)) = self.lock().get_mut(name).zip(new) {
            history.apply_record(old.map(|old| &old.revision), &new.revision);
        }
    }
}

/// A change of one retained message, until it is final.
pub(crate) struct RetainedWrite {
    table: Arc<CompactedTable<RetainedMessage>>,
    admin: Admin,
    pending: Arc<PendingRetainedWrites>,
    mqtt_topic: String,
    history_start_count: usize,
}

impl Drop for RetainedWrite {
    fn drop(&mut self) {
        let mut all = self.pending.lock();
        if all
            .get_mut(&self.mqtt_topic)
            .is_some_and(|history| history.remove_writer(self.history_start_count))
        {
            all.remove(&self.mqtt_topic);
        }
    }
}

impl RetainedWrite {
    fn new(
        mqtt: &MqttGateway,
        table: Arc<CompactedTable<RetainedMessage>>,
        name: String,
    ) -> RetainedWrite {
        let pending = Arc::clone(&mqtt.retained.pending_writes);
        let joined = pending.lock().entry(name.clone()).or_default().add_writer();
        RetainedWrite {
            table,
            admin: mqtt.admin.clone(),
            pending,
            mqtt_topic: name,
            history_start_count: joined,
        }
    }

    /// Applies the limits to a message with the retain flag, and begins to write it. The order of these calls
    /// is that of the messages of an MQTT topic.
    pub(crate) async fn begin(
        mqtt: &MqttGateway,
        user: &str,
        client: &str,
        publish: PublishPacket,
    ) -> Result<(RetainedWrite, Result<WriteFuture>), MqttRejection> {
        let table = mqtt.retained.table(mqtt).await;
        let table = Arc::clone(
            table.map_err(|error| MqttRejection::from_error(ReasonCode::Unspecified, &error))?,
        );
        let name = publish.mqtt_topic.clone();
        let is_tombstone = publish.body.is_empty();
        let tag = mqtt.mappings.resolve(&name).map(|target| &**target.topic);
        let target = MappedTopic {
            mapping_index: 0,
            topic: &Arc::from(TOPIC),
            tag,
            needs_mqtt_topic_property: false,
        };
        let mut message = messages::to_message(publish, &target, client, now_ms())?;
        if !is_tombstone {
            let stored_bytes = check_limits(mqtt, &table, user, &name, message.body().len())?;
            let charged = mqtt.accounts.charge_message_to_user(user, stored_bytes, message).await;
            message = charged.map_err(MqttRejection::from)?;
        }
        let write = RetainedWrite::new(mqtt, table, name);
        let writing = write.table.begin_write(&write.mqtt_topic, message).await;
        Ok((write, writing))
    }

    /// Undoes the publish whose copy is at this position, because the broker of its topic has rejected it.
    pub(crate) async fn undo_rejected_publish(self, position: RecordPosition) {
        // The semaphore is never closed.
        let _permit = self.pending.undo_permits.acquire().await;
        let Some(correction) =
            self.plan_correction(|history| history.correction_for_rejected(position.offset))
        else {
            return;
        };
        if let Err(error) = self.write_corrections(&position.queue, correction).await {
            tracing::warn!(%error, topic = self.mqtt_topic, "a rejected MQTT message stays retained");
        }
    }

    fn plan_correction(
        &self,
        plan: impl FnOnce(&RetainedWriteHistory) -> Option<RetainedCorrection>,
    ) -> Option<RetainedCorrection> {
        self.pending.lock().get(&self.mqtt_topic).and_then(plan)
    }

    /// Writes a correction, and those that have to follow it.
    async fn write_corrections(
        &self,
        queue: &Queue,
        mut correction: RetainedCorrection,
    ) -> Result<()> {
        loop {
            let message = self.correction_message(queue, correction).await?;
            let written = self.table.write(&self.mqtt_topic, message).await?.offset;
            if self.plan_correction(|history| history.follow_up_correction(written)).is_none() {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_UP_DELAY).await;
            let Some(next) = self.plan_correction(|history| history.follow_up_correction(written))
            else {
                return Ok(());
            };
            correction = next;
        }
    }

    async fn correction_message(
        &self,
        queue: &Queue,
        mut correction: RetainedCorrection,
    ) -> Result<Message> {
        let mut message = Message::new(TOPIC, Bytes::new());
        let source =
            correction.source.map(|it| RecordPosition { queue: queue.clone(), offset: it.offset });
        if let Some(position) = source
            && let Some(record) = record_at(&self.admin, &position).await?
            && record.keys() == [self.mqtt_topic.as_str()]
        {
            correction.stored_ms = RetainedMessage::from_record(&record).stored_ms;
            message = Message::new(TOPIC, record.body().to_vec());
            message = record.tag().into_iter().fold(message, Message::tag);
            for (key, value) in record.properties() {
                // The correction takes the place of the flag, in case the message has the most properties.
                if key != RETAIN && key != CORRECTION_PROPERTY {
                    message = message.property(key, value);
                }
            }
        }
        // Numbers can always be serialized.
        Ok(message
            .property(CORRECTION_PROPERTY, serde_json::to_string(&correction).unwrap_or_default()))
    }
}

/// Checks the size, count and quota limits. Returns the bytes of the user's other retained
/// messages.
fn check_limits(
    mqtt: &MqttGateway,
    table: &CompactedTable<RetainedMessage>,
    user: &str,
    name: &str,
    bytes: usize,
) -> Result<u64, MqttRejection> {
    let Config { mqtt_retained_bytes_max: bytes_max, mqtt_retained_max: max, .. } = mqtt.config;
    if bytes > bytes_max {
        let text = format!(
            "the message has {bytes} bytes, and one with the retain flag may have {bytes_max}: see \
             mqtt_retained_bytes_max"
        );
        return Err(MqttRejection::permanent(ReasonCode::QuotaExceeded, text));
    }
    let check = || {
        let usage = table.usage(user);
        let replaced = table.charged_bytes(name, user);
        if replaced == 0 && usage.keys >= max {
            let text = format!("the user has {max} retained messages: see mqtt_retained_max");
            return Err(MqttRejection::new(ReasonCode::QuotaExceeded, text));
        }
        let others = usage.bytes.saturating_sub(replaced);
        mqtt.accounts.check_stored_bytes_limit(user, others, TOPIC)?;
        Ok(others)
    };
    check().or_else(|_| {
        mqtt.retained.evict_expired(table);
        check()
    })
}

/// Deletes the retained messages of deleted users and topics, for as long as the gateway runs.
pub(crate) async fn run_orphan_sweeper(mqtt: Arc<MqttGateway>) {
    let mut endings = mqtt.accounts.watch_deletions();
    let mut is_open = false;
    loop {
        let was_deleted = |topic: &Arc<str>| mqtt.accounts.was_topic_deleted(topic, UNIX_EPOCH);
        let has_deletions = mqtt.accounts.has_deleted_users()
            || mqtt.mappings.topics_for_filter("#").iter().any(was_deleted);
        if (is_open || has_deletions)
            && let Err(error) = sweep_orphans(&mqtt).await
        {
            tracing::debug!(%error, "orphaned retained messages are deleted later");
            tokio::time::sleep(SWEEP_BACKOFF).await;
            continue;
        }
        tokio::time::sleep(SWEEP_INTERVAL_MIN).await;
        tokio::select! {
            // The gateway has the sender.
            _ = endings.changed() => {}
            () = mqtt.retained.table_opened.notified() => is_open = true,
            () = tokio::time::sleep(SWEEP_INTERVAL) => {}
        }
    }
}

async fn sweep_orphans(mqtt: &MqttGateway) -> Result<()> {
    // Only clients create the compacted topic.
    if !table_locations::exists(&mqtt.admin, TOPIC).await? {
        return Ok(());
    }
    let table = mqtt.retained.table(mqtt).await?;
    table.refresh().await?;
    let mut pages = table.pages("", SWEEP_BATCH_SIZE);
    while let Some(mut page) = pages.next_page().await {
        page.retain(|found| found.value.is_user_or_topic_deleted(mqtt));
        let deletions: Vec<_> = page.into_iter().map(|found| delete(mqtt, table, found)).collect();
        try_join_all(deletions).await?;
    }
    Ok(())
}

async fn delete(
    mqtt: &MqttGateway,
    table: &Arc<CompactedTable<RetainedMessage>>,
    found: TableRow<RetainedMessage>,
) -> Result<()> {
    let write = RetainedWrite::new(mqtt, Arc::clone(table), found.key.to_string());
    write
        .write_corrections(&found.position.queue, found.value.revision.tombstone_correction())
        .await
}
