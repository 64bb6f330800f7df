//! Changes the retained messages: limits, the undoing of a rejected publish, and deleted users and topics.
//!
//! Invariant: a rejected publish is undone before its client gets the error (`corrections.rs`).

use super::Mqtt;
use super::corrections::{CORRECTION, Correction, WriteHistory};
use super::messages::{self, RETAIN};
use super::packet::{Publish, Reason, Refusal};
use super::retained::{Kept, record_at};
use super::rules::Place;
use bytes::Bytes;
use futures_util::future::try_join_all;
use ringmq::{Admin, Message, Queue, Result};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::compacted::{Found, Position, Table, Value, Writing};
use ringmq_gateway_base::homes;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::MQTT_RETAINED_TOPIC as TOPIC;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// Retained messages that a sweep checks and deletes together.
const SWEEP_STEP: usize = 128;
/// Shortest pause between sweeps, each of which checks all retained messages.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// Pause after a sweep that failed.
const SWEEP_BACKOFF: Duration = Duration::from_secs(5);
/// Longest pause: a write that was in flight during a sweep can leave an orphan.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// Rejected publishes that are undone at a time. Each holds a retained message in memory.
const UNDOING_MAX: usize = 32;
/// Pause before a further correction, which the next publish to a busy MQTT topic makes needless.
const FOLLOW_UP_PAUSE: Duration = Duration::from_millis(10);

/// The MQTT topics that this gateway is writing.
pub(crate) struct PendingWrites {
    histories: Mutex<HashMap<String, WriteHistory>>,
    undoing: Semaphore,
}

impl Default for PendingWrites {
    fn default() -> PendingWrites {
        PendingWrites { histories: Mutex::default(), undoing: Semaphore::new(UNDOING_MAX) }
    }
}

impl PendingWrites {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, WriteHistory>> {
        self.histories.lock().expect("nothing panics with it locked")
    }

    /// Takes a record of any gateway.
    pub(crate) fn observe(&self, name: &str, old: Option<&Kept>, new: Option<&Kept>) {
        if let Some((history, new)) = self.lock().get_mut(name).zip(new) {
            history.read(old.map(|old| &old.revision), &new.revision);
        }
    }
}

/// A change of one retained message, until it is final.
pub(crate) struct RetainedWrite {
    table: Arc<Table<Kept>>,
    admin: Admin,
    pending: Arc<PendingWrites>,
    name: String,
    joined: usize,
}

impl Drop for RetainedWrite {
    fn drop(&mut self) {
        let mut all = self.pending.lock();
        if all.get_mut(&self.name).is_some_and(|history| history.leave(self.joined)) {
            all.remove(&self.name);
        }
    }
}

impl RetainedWrite {
    fn new(mqtt: &Mqtt, table: Arc<Table<Kept>>, name: String) -> RetainedWrite {
        let pending = Arc::clone(&mqtt.retained.pending);
        let joined = pending.lock().entry(name.clone()).or_default().join();
        RetainedWrite { table, admin: mqtt.admin.clone(), pending, name, joined }
    }

    /// Applies the limits to a message with the retain flag, and begins to write it. The order of these calls
    /// is that of the messages of an MQTT topic.
    pub(crate) async fn begin(
        mqtt: &Mqtt,
        user: &str,
        client: &str,
        publish: Publish,
    ) -> Result<(RetainedWrite, Result<Writing>), Refusal> {
        let table = mqtt.retained.table(mqtt).await;
        let table = Arc::clone(table.map_err(|error| Refusal::of(Reason::Unspecified, &error))?);
        let name = publish.name.clone();
        let is_tombstone = publish.body.is_empty();
        let tag = mqtt.rules.place(&name).map(|place| &**place.topic);
        let place = Place { rule: 0, topic: &Arc::from(TOPIC), tag, is_ambiguous: false };
        let mut message = messages::stored(publish, &place, client, now_ms())?;
        if !is_tombstone {
            let stored_bytes = check_limits(mqtt, &table, user, &name, message.body().len())?;
            let charged = mqtt.accounts.charge(user, stored_bytes, message).await;
            message = charged.map_err(Refusal::from)?;
        }
        let write = RetainedWrite::new(mqtt, table, name);
        let writing = write.table.begin_write(&write.name, message).await;
        Ok((write, writing))
    }

    /// Undoes the publish whose copy is at this position, because the broker of its topic has rejected it.
    pub(crate) async fn undo(self, position: Position) {
        // The semaphore is never closed.
        let _permit = self.pending.undoing.acquire().await;
        let Some(correction) = self.plan(|history| history.reject(position.offset)) else { return };
        if let Err(error) = self.correct(&position.queue, correction).await {
            tracing::warn!(%error, topic = self.name, "a rejected MQTT message stays retained");
        }
    }

    fn plan(&self, plan: impl FnOnce(&WriteHistory) -> Option<Correction>) -> Option<Correction> {
        self.pending.lock().get(&self.name).and_then(plan)
    }

    /// Writes a correction, and those that have to follow it.
    async fn correct(&self, queue: &Queue, mut correction: Correction) -> Result<()> {
        loop {
            let message = self.message(queue, correction).await?;
            let written = self.table.write(&self.name, message).await?.offset;
            if self.plan(|history| history.follow_up(written)).is_none() {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_UP_PAUSE).await;
            let Some(next) = self.plan(|history| history.follow_up(written)) else {
                return Ok(());
            };
            correction = next;
        }
    }

    async fn message(&self, queue: &Queue, mut correction: Correction) -> Result<Message> {
        let mut message = Message::new(TOPIC, Bytes::new());
        let source =
            correction.source.map(|it| Position { queue: queue.clone(), offset: it.offset });
        if let Some(position) = source
            && let Some(record) = record_at(&self.admin, &position).await?
            && record.keys() == [self.name.as_str()]
        {
            correction.stored_ms = Kept::read(&record).stored_ms;
            message = Message::new(TOPIC, record.body().to_vec());
            message = record.tag().into_iter().fold(message, Message::tag);
            for (key, value) in record.properties() {
                // The correction takes the place of the flag, in case the message has the most properties.
                if key != RETAIN && key != CORRECTION {
                    message = message.property(key, value);
                }
            }
        }
        // Numbers can always be serialized.
        Ok(message.property(CORRECTION, serde_json::to_string(&correction).unwrap_or_default()))
    }
}

/// Returns the bytes that the user has in its other retained messages.
fn check_limits(
    mqtt: &Mqtt,
    table: &Table<Kept>,
    user: &str,
    name: &str,
    bytes: usize,
) -> Result<u64, Refusal> {
    let Config { mqtt_retained_bytes_max: bytes_max, mqtt_retained_max: most, .. } = mqtt.config;
    if bytes > bytes_max {
        let text = format!(
            "the message has {bytes} bytes, and one with the retain flag may have {bytes_max}: see \
             mqtt_retained_bytes_max"
        );
        return Err(Refusal::permanent(Reason::QuotaExceeded, text));
    }
    let check = || {
        let usage = table.usage(user);
        let replaced = table.charged(name, user);
        if replaced == 0 && usage.keys >= most {
            let text = format!("the user has {most} retained messages: see mqtt_retained_max");
            return Err(Refusal::new(Reason::QuotaExceeded, text));
        }
        let others = usage.bytes.saturating_sub(replaced);
        mqtt.accounts.check_stored(user, others, TOPIC)?;
        Ok(others)
    };
    check().or_else(|_| {
        mqtt.retained.forget_expired(table);
        check()
    })
}

/// Deletes the retained messages of deleted users and topics, for as long as the gateway runs.
pub(crate) async fn follow_deletions(mqtt: Arc<Mqtt>) {
    let mut endings = mqtt.accounts.endings();
    let mut is_open = false;
    loop {
        let was_deleted = |topic: &Arc<str>| mqtt.accounts.was_deleted(topic, UNIX_EPOCH);
        let has_deletions =
            mqtt.accounts.has_deleted_users() || mqtt.rules.topics("#").iter().any(was_deleted);
        if (is_open || has_deletions)
            && let Err(error) = sweep(&mqtt).await
        {
            tracing::debug!(%error, "orphaned retained messages are deleted later");
            tokio::time::sleep(SWEEP_BACKOFF).await;
            continue;
        }
        tokio::time::sleep(SWEEP_PAUSE).await;
        tokio::select! {
            // The gateway has the sender.
            _ = endings.changed() => {}
            () = mqtt.retained.opened.notified() => is_open = true,
            () = tokio::time::sleep(SWEEP_INTERVAL) => {}
        }
    }
}

async fn sweep(mqtt: &Mqtt) -> Result<()> {
    // Only clients create the compacted topic.
    if !homes::exists(&mqtt.admin, TOPIC).await? {
        return Ok(());
    }
    let table = mqtt.retained.table(mqtt).await?;
    table.refresh().await?;
    let mut pages = table.pages("", SWEEP_STEP);
    while let Some(mut page) = pages.next_page().await {
        page.retain(|found| found.value.is_orphan(mqtt));
        let deletions: Vec<_> = page.into_iter().map(|found| delete(mqtt, table, found)).collect();
        try_join_all(deletions).await?;
    }
    Ok(())
}

async fn delete(mqtt: &Mqtt, table: &Arc<Table<Kept>>, found: Found<Kept>) -> Result<()> {
    let write = RetainedWrite::new(mqtt, Arc::clone(table), found.key.to_string());
    write.correct(&found.position.queue, found.value.revision.deletion()).await
}
