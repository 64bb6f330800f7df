//! Changes the retained messages: limits, the undoing of a rejected publish, and deleted topics.
//!
//! Invariants:
//! - when the last publish in flight for an MQTT topic is rejected, the last accepted value is restored.
//!   A gateway knows only its own: if two reject the same MQTT topic at once, a rejected value can stay;
//! - a value that a client retains during such a correction stays.

use super::Mqtt;
use super::messages;
use super::packet::{Publish, Reason, Refusal};
use super::retained::{Kept, record_at};
use super::rules::Place;
use bytes::Bytes;
use futures_util::future::try_join_all;
use ringmq::{Admin, Message, Result};
use ringmq_gateway_base::Config;
use ringmq_gateway_base::compacted::{Found, Position, Table, Writing};
use ringmq_gateway_base::homes;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::names::MQTT_RETAINED_TOPIC as TOPIC;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::broadcast::error::TryRecvError;

/// Retained messages of a deleted topic that are deleted together.
const SWEEP_STEP: usize = 128;
/// Pause after a failure to delete them.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);

/// By MQTT topic, the publishes of this gateway whose brokers have not decided yet.
#[derive(Default)]
pub(crate) struct PendingWrites(Mutex<HashMap<String, PendingTopic>>);

#[derive(Default)]
struct PendingTopic {
    writers: usize,
    /// The newest record that stands.
    accepted: Option<Position>,
    /// The offset of the newest one that does not, and whether it is a tombstone.
    rejected: Option<(u64, bool)>,
}

impl PendingWrites {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, PendingTopic>> {
        self.0.lock().expect("nothing panics with it locked")
    }
}

/// The retained copy of one publish.
pub(crate) struct RetainedWrite {
    table: Arc<Table<Kept>>,
    admin: Admin,
    pending: Arc<PendingWrites>,
    name: String,
    is_tombstone: bool,
    /// It is among the writers of its MQTT topic.
    is_counted: bool,
}

impl Drop for RetainedWrite {
    fn drop(&mut self) {
        let mut all = self.pending.lock();
        if let Some(topic) = all.get_mut(&self.name).filter(|_| self.is_counted) {
            topic.writers -= 1;
            if topic.writers == 0 {
                all.remove(&self.name);
            }
        }
    }
}

impl RetainedWrite {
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
        let pending = Arc::clone(&mqtt.retained.pending);
        let first = || {
            let current = table.find(&name).filter(|found| !found.value.is_orphan(mqtt));
            PendingTopic {
                accepted: current.map(|found| found.position),
                ..PendingTopic::default()
            }
        };
        pending.lock().entry(name.clone()).or_insert_with(first).writers += 1;
        let admin = mqtt.admin.clone();
        let write = RetainedWrite { table, admin, pending, name, is_tombstone, is_counted: true };
        let writing = write.table.begin_write(&write.name, message).await;
        Ok((write, writing))
    }

    /// Takes the decision of the topic's broker on the publish whose copy is at this position.
    pub(crate) async fn settle(mut self, position: Position, is_rejected: bool) {
        let Some((expected, source)) = self.decide(position, is_rejected) else { return };
        if let Err(error) =
            Box::pin(replace(&self.admin, &self.table, &self.name, expected, source)).await
        {
            tracing::warn!(%error, topic = self.name, "a rejected MQTT message stays retained");
        }
    }

    /// If a value has to be restored, returns the offset of the current one, and the position of that value.
    fn decide(
        &mut self,
        position: Position,
        is_rejected: bool,
    ) -> Option<(Option<u64>, Option<Position>)> {
        let mut all = self.pending.lock();
        let topic = all.get_mut(&self.name)?;
        if is_rejected {
            topic.rejected = topic.rejected.max(Some((position.offset, self.is_tombstone)));
        } else if topic.accepted.as_ref().is_none_or(|known| known.offset < position.offset) {
            topic.accepted = Some(position);
        }
        if topic.writers > 1 {
            // Under this lock, so that one of the writers is the last.
            topic.writers -= 1;
            self.is_counted = false;
            return None;
        }
        let (offset, is_tombstone) = topic.rejected?;
        let is_newest = topic.accepted.as_ref().is_none_or(|known| known.offset < offset);
        is_newest.then(|| ((!is_tombstone).then_some(offset), topic.accepted.clone()))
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

/// If the value of an MQTT topic is at the `expected` offset, replaces it by the one at `source`, or deletes it.
/// A log has no conditional write, so a value that arrives in between is written again.
async fn replace(
    admin: &Admin,
    table: &Arc<Table<Kept>>,
    name: &str,
    expected: Option<u64>,
    mut source: Option<Position>,
) -> Result<()> {
    let mut changes = table.changes();
    if table.find(name).map(|found| found.position.offset) != expected {
        return Ok(());
    }
    loop {
        let mut message = Message::new(TOPIC, Bytes::new());
        if let Some(position) = source.take()
            && let Some(record) = record_at(admin, &position).await?
        {
            let copy = Message::new(TOPIC, record.body().to_vec());
            let copy = record.tag().into_iter().fold(copy, |copy, tag| copy.tag(tag));
            message = record
                .properties()
                .into_iter()
                .fold(copy, |copy, (key, value)| copy.property(key, value));
        }
        let body = message.body().clone();
        let written = table.write(name, message).await?;
        loop {
            match changes.try_recv() {
                Ok(change) if *change.key != *name => {}
                Ok(change) if change.position.offset >= written.offset => break,
                // Other gateways may write the same tombstone, or restore the same value.
                Ok(change) if change.value.is_some() => source = Some(change.position),
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        let Some(hidden) = &source else { return Ok(()) };
        let is_same = record_at(admin, hidden).await?.is_none_or(|it| *it.body() == *body);
        if is_same || table.find(name).is_some_and(|found| found.position.offset > written.offset) {
            return Ok(());
        }
    }
}

/// Deletes the retained messages of deleted topics, for as long as the gateway runs.
pub(crate) async fn follow_deletions(mqtt: Arc<Mqtt>) {
    let mut endings = mqtt.accounts.endings();
    loop {
        let mapped = mqtt.rules.topics("#");
        if mapped.iter().any(|topic| mqtt.accounts.was_deleted(topic, UNIX_EPOCH))
            && let Err(error) = sweep(&mqtt).await
        {
            tracing::debug!(%error, "retained messages of a deleted topic are deleted later");
            tokio::time::sleep(SWEEP_PAUSE).await;
            continue;
        }
        // The gateway has the sender.
        let _ = endings.changed().await;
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
        let mut deletions = Vec::new();
        for Found { key, position, .. } in &page {
            deletions.push(replace(&mqtt.admin, table, key, Some(position.offset), None));
        }
        try_join_all(deletions).await?;
    }
    Ok(())
}
