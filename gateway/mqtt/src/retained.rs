//! Messages that are kept for later subscribers: the newest of each name. All gateways share them in a table,
//! and each has an index in memory.
//!
//! Invariants:
//! - a message is kept before it is delivered, so a client that subscribes meanwhile gets it in one way or the
//!   other. It is acknowledged after both;
//! - a client that subscribes gets every message that was acknowledged before, at whichever gateway;
//! - it gets no kept message after a newer one of the same name.

use super::Mqtt;
use super::corrections::{CORRECTION, Revision};
use super::mailbox::Mailbox;
use super::messages::Delivery;
use super::names;
use super::packet::{Retained, Wanted};
use super::retaining::PendingWrites;
use super::shared::{self, Done, Feeder};
use ringmq::{Admin, Record, Result};
use ringmq_gateway_base::compacted::{Found, Position, Table, Value};
use ringmq_gateway_base::owners::Owner;
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_schema::names::MQTT_RETAINED_TOPIC as TOPIC;
use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::{Notify, OnceCell, oneshot};

/// Larger bodies are left in the log until a client wants them.
const BODY_BYTES: usize = 4 << 10;
/// Names that are compared with a filter before others may use the index.
const PAGE: usize = 1_024;
/// Messages that a client gets before it acknowledges the first.
const HELD_MAX: usize = 32;
/// How long a subscription waits for the table before it is acknowledged.
const PATIENCE: Duration = Duration::from_secs(2);
/// Pause before the table is tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// What the index has of a message.
#[derive(Debug, Clone)]
pub(crate) struct Kept {
    delivery: Arc<Delivery>,
    has_body: bool,
    pub(crate) revision: Revision,
    /// When it was first stored, by its broker's clock.
    pub(crate) stored_ms: u64,
    /// The topic that it was published to, which is its record's tag. Gateways of 0.3.0 write none.
    topic: Option<Box<str>>,
    owner: Option<Owner>,
}

impl Kept {
    /// Whether its user or topic has been deleted since it was retained. After a change of the mapping, neither
    /// the old topic nor the new one takes it along.
    pub(crate) fn is_orphan(&self, mqtt: &Mqtt) -> bool {
        let stored_at = UNIX_EPOCH + Duration::from_millis(self.stored_ms);
        let is_deleted = |topic: &str| {
            mqtt.accounts.was_deleted(topic, stored_at)
                && mqtt
                    .rules
                    .place(&self.delivery.name)
                    .is_some_and(|place| **place.topic == *topic)
        };
        self.owner.as_ref().is_some_and(|owner| mqtt.accounts.has_ended(owner))
            || self.topic.as_deref().is_some_and(is_deleted)
    }
}

impl Value for Kept {
    const KEEPS_TOMBSTONES: bool = true;

    fn read(record: &Record) -> Kept {
        let mut delivery = Delivery::read(record, record.keys().concat());
        let has_body = delivery.body.len() <= BODY_BYTES;
        if !has_body {
            delivery.body = Arc::default();
        }
        let topic = record.tag().map(Box::from);
        let correction =
            record.property(CORRECTION).and_then(|json| serde_json::from_str(json).ok());
        let revision = Revision { offset: record.offset(), correction: correction.map(Arc::new) };
        let stored_ms = match &revision.correction {
            Some(correction) => correction.stored_ms,
            None => unix_ms(record.stored_at()).unsigned_abs(),
        };
        Kept {
            delivery: Arc::new(delivery),
            has_body,
            revision,
            stored_ms,
            topic,
            owner: Owner::of(record),
        }
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Store {
    /// Opened when a client publishes a message to keep, or may get one.
    table: OnceCell<Arc<Table<Kept>>>,
    /// Tells the sweep that the table is open.
    pub(crate) opened: Notify,
    pub(crate) pending: Arc<PendingWrites>,
    /// When expired messages were last forgotten, in seconds since 1970.
    expired_second: AtomicU64,
}

impl Store {
    pub(crate) async fn table(&self, mqtt: &Mqtt) -> Result<&Arc<Table<Kept>>> {
        self.table.get_or_try_init(|| Box::pin(self.open(mqtt))).await
    }

    async fn open(&self, mqtt: &Mqtt) -> Result<Arc<Table<Kept>>> {
        let replaces = |old: &Kept, new: &Kept| new.revision.replaces(&old.revision);
        let limit = mqtt.config.mqtt_send_timeout;
        let table = Table::<Kept>::open_fenced(&mqtt.client, TOPIC, limit, replaces).await?;
        let pending = Arc::clone(&self.pending);
        table.observe(move |name, _, old, new| pending.observe(name, old, new));
        self.opened.notify_one();
        Ok(table)
    }

    /// Frees the space of expired messages. That reads all of them, so a user at its limit does not do it often.
    pub(crate) fn forget_expired(&self, table: &Table<Kept>) {
        let now_ms = now_ms();
        let second = now_ms / 1_000;
        if self.expired_second.swap(second, Relaxed) != second {
            table.forget(|kept| kept.delivery.is_expired(now_ms));
        }
    }
}

/// A client is about to subscribe. From now on, it is noted which messages it gets that are newer than the kept
/// ones.
pub(crate) struct Subscribing {
    mailbox: Weak<Mailbox>,
}

impl Drop for Subscribing {
    fn drop(&mut self) {
        if let Some(mailbox) = self.mailbox.upgrade() {
            mailbox.end_kept();
        }
    }
}

impl Subscribing {
    /// `None`: the client wants no kept messages.
    pub(crate) fn begin(mailbox: &Arc<Mailbox>, wanted: &Wanted) -> Option<Subscribing> {
        let is_wanted = match wanted.retained {
            Retained::Always => true,
            Retained::IfNew => !mailbox.has(&wanted.filter),
            Retained::Never => false,
        };
        (is_wanted && shared::parts(&wanted.filter).is_none()).then(|| Subscribing::new(mailbox))
    }

    pub(crate) fn new(mailbox: &Arc<Mailbox>) -> Subscribing {
        mailbox.begin_kept();
        Subscribing { mailbox: Arc::downgrade(mailbox) }
    }

    /// The client has subscribed: sends it the kept messages for as long as it has the subscription. Returns
    /// when the first ones are chosen, so that a message which is published afterwards comes only once.
    pub(crate) async fn finish(self, mqtt: &Arc<Mqtt>, wanted: Wanted) {
        let Some(mailbox) = self.mailbox.upgrade() else { return };
        let (mqtt, filter) = (Arc::clone(mqtt), wanted.filter.clone());
        mailbox.owe_kept(&filter, true, false);
        let (choosing, chosen) = oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            let mut choosing = Some(choosing);
            while let Err(error) = self.send(&mqtt, &wanted, &mut choosing).await {
                if choosing.take().is_some() {
                    tracing::warn!(%error, "retained messages will be sent to a client later");
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        mailbox.feed(&filter, Feeder::new(task.abort_handle()));
        let _ = tokio::time::timeout(PATIENCE, chosen).await;
    }

    /// `choosing` is dropped when the first messages are chosen.
    async fn send(
        &self,
        mqtt: &Mqtt,
        wanted: &Wanted,
        choosing: &mut Option<oneshot::Sender<()>>,
    ) -> Result<()> {
        let table = mqtt.retained.table(mqtt).await?;
        table.refresh().await?;
        let (filter, room) = (&*wanted.filter, mqtt.config.mqtt_waiting_bytes_max);
        let (mut held, mut held_bytes) = (VecDeque::new(), 0);
        let mut after = None;
        loop {
            let (page, last) = if names::is_exact(filter) {
                (table.find(filter).into_iter().collect(), None)
            } else {
                let begin = (names::literal(filter), after.as_deref());
                table.search(begin, PAGE, |name| names::seek(filter, name))
            };
            if !page.is_empty() || last.is_some() {
                *choosing = None;
            }
            for found in page {
                let Some(delivery) = whole(mqtt, table, found).await? else { continue };
                while held.len() >= HELD_MAX || held_bytes > room {
                    let Some((bytes, taken)) = held.pop_front() else { break };
                    if !is_taken(taken).await {
                        return Ok(());
                    }
                    held_bytes -= bytes;
                }
                let (done, taken) = oneshot::channel();
                held_bytes += delivery.bytes();
                held.push_back((delivery.bytes(), taken));
                let Some(mailbox) = self.mailbox.upgrade() else { return Ok(()) };
                mailbox.push_kept(wanted, delivery, Done::Shared(done));
            }
            after = last;
            if after.is_none() {
                break;
            }
            tokio::task::yield_now().await;
        }
        for (_, taken) in held {
            if !is_taken(taken).await {
                return Ok(());
            }
        }
        if let Some(mailbox) = self.mailbox.upgrade() {
            mailbox.owe_kept(filter, false, choosing.is_none());
        }
        Ok(())
    }
}

/// Waits until the client has a message. `false`: it has left.
async fn is_taken(taken: oneshot::Receiver<()>) -> bool {
    taken.await.is_ok()
}

/// The message with its body. `None`: it was deleted meanwhile.
async fn whole(
    mqtt: &Mqtt,
    table: &Table<Kept>,
    found: Found<Kept>,
) -> Result<Option<Arc<Delivery>>> {
    let mut found = Some(found);
    while let Some(Found { key, position, value }) = found.filter(|it| !it.value.is_orphan(mqtt)) {
        if value.has_body {
            return Ok(Some(value.delivery));
        }
        if let Some(record) = record_at(&mqtt.admin, &position).await? {
            return Ok(Some(Arc::new(Delivery::read(&record, (*key).to_owned()))));
        }
        // It lies elsewhere now.
        found = table.find(&key).filter(|found| found.position != position);
    }
    Ok(None)
}

/// The record at a position, unless compaction has removed it.
pub(crate) async fn record_at(admin: &Admin, position: &Position) -> Result<Option<Record>> {
    let pulled = admin.pull(&position.queue, position.offset, 1).await?;
    Ok(pulled.records.into_iter().find(|record| record.offset() == position.offset))
}
