//! Storage quota accounting for messages sent to temporary destinations. Each gateway incarnation
//! keeps a ledger for each user with a limit on stored bytes, and publishes it to a compacted topic
//! that all gateways read.
//!
//! Invariants:
//! - bytes count until retention or a purge has removed them from the topic, or their user is deleted;
//! - no message waits for a write to the compacted topic, so other gateways count it up to
//!   [`PUBLISH_INTERVAL`] later;
//! - a ledger has about [`LEDGER_PARTS`] entries, however many messages it sends.

use super::AmqpState;
use super::error::{AmqpCondition, AmqpError};
use super::temporary::TEMPORARY_TOPIC;
use futures_util::future::try_join_all;
use ringmq::{Message, Record};
use ringmq_gateway_base::compacted::{CompactedTable, TableRow, TableValue};
use ringmq_gateway_base::owners::{StorageOwner, UserLimitError};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use ringmq_schema::names::GATEWAY_TOPIC;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::sleep;

/// A user's bytes are freed in this many parts of its limit.
const LEDGER_PARTS: u64 = 64;
/// A message is assumed to be stored this long after it was charged or due.
const STORE_LATENCY_MS: u64 = 2_000;
/// Prefix of ledger keys, which continue with `USER/GATEWAY`.
const KEY_PREFIX: &str = "temporary/";
/// How often changed ledgers are written.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the write of a ledger may take. The next round repeats one that failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often empty ledgers are deleted.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Ledgers that a sweep checks per page.
const SWEEP_PAGE_SIZE: usize = 128;

/// The user whose quota is charged for a message to a temporary destination.
pub(super) struct StorageQuotaCharge {
    pub(super) user: Arc<str>,
    /// Due time of the message; 0 if it is not delayed.
    pub(super) due_ms: u64,
}

/// The total size of consecutive messages of a user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct StoredBytesLedgerEntry {
    bytes: u64,
    /// Upper bound on the store time of these messages.
    last_ms: u64,
}

/// What one user has sent through one gateway.
#[derive(Clone, PartialEq)]
struct StorageQuotaLedger {
    owner: StorageOwner,
    entries: Vec<StoredBytesLedgerEntry>,
}

impl StorageQuotaLedger {
    /// The bytes that still count against the quota.
    fn stored_bytes(&self, amqp: &AmqpState) -> u64 {
        if amqp.accounts.is_owner_deleted(&self.owner) {
            return 0;
        }
        let oldest_ms = amqp.quota_ledgers.oldest_stored_message_ms.load(Relaxed);
        let stored = self.entries.iter().filter(|entry| entry.last_ms >= oldest_ms);
        stored.map(|entry| entry.bytes).fold(0, u64::saturating_add)
    }
}

/// A record of the compacted topic; `None` if it is not a ledger.
#[derive(Clone)]
struct StoredLedger(Option<Arc<StorageQuotaLedger>>);

impl TableValue for StoredLedger {
    fn from_record(record: &Record) -> StoredLedger {
        StoredLedger(StorageOwner::from_record(record).and_then(|owner| {
            Some(Arc::new(StorageQuotaLedger {
                owner,
                entries: serde_json::from_slice(record.body()).ok()?,
            }))
        }))
    }
}

#[derive(Default)]
pub(super) struct StorageQuotaLedgers {
    /// This gateway's ledgers, by key.
    local: Mutex<HashMap<String, StorageQuotaLedger>>,
    /// The ledgers of all gateways. Opened by the first message that counts against a limit.
    all_gateways_table: OnceCell<Arc<CompactedTable<StoredLedger>>>,
    /// Messages that were stored before this time are known to be gone.
    oldest_stored_message_ms: AtomicU64,
}

impl StorageQuotaLedgers {
    fn lock_local(&self) -> MutexGuard<'_, HashMap<String, StorageQuotaLedger>> {
        self.local.lock().expect("nothing panics with it locked")
    }
}

impl StorageQuotaCharge {
    /// Waits for the user's quota, and fails at its limit.
    pub(super) async fn apply(
        self,
        amqp: &AmqpState,
        message: Message,
    ) -> Result<Message, AmqpError> {
        let to_error =
            |error: UserLimitError| AmqpError::new(AmqpCondition::ResourceLimit, error.to_string());
        let limit = amqp.accounts.user(&self.user).map_or(0, |user| user.limits.stored_bytes);
        let Some(owner) = amqp.accounts.storage_owner(&self.user).filter(|_| limit > 0) else {
            return amqp
                .accounts
                .charge_message_to_user(&self.user, 0, message)
                .await
                .map_err(to_error);
        };
        let ledgers = &amqp.quota_ledgers;
        let open = || Box::pin(CompactedTable::open(&amqp.client, GATEWAY_TOPIC, WRITE_TIMEOUT));
        let table = ledgers.all_gateways_table.get_or_try_init(open).await?;
        let prefix = format!("{KEY_PREFIX}{}/", self.user);
        let key = format!("{prefix}{}", amqp.client.id());
        let total = |own: Option<&StorageQuotaLedger>| {
            let (others, _) = table.page(&prefix, None, usize::MAX, |other| other != key);
            let all = others.iter().filter_map(|found| found.value.0.as_deref()).chain(own);
            all.map(|ledger| ledger.stored_bytes(amqp)).fold(0, u64::saturating_add)
        };
        let mut stored_bytes = total(ledgers.lock_local().get(&key));
        if stored_bytes >= limit {
            refresh_oldest_message_time(amqp).await?;
            stored_bytes = total(ledgers.lock_local().get(&key));
        }
        let message = amqp
            .accounts
            .charge_message_to_user(&self.user, stored_bytes, message)
            .await
            .map_err(to_error)?;
        // Other messages may have been charged during the wait.
        let mut own = ledgers.lock_local();
        amqp.accounts
            .check_stored_bytes_limit(&self.user, total(own.get(&key)), TEMPORARY_TOPIC)
            .map_err(to_error)?;
        if own.get(&key).is_some_and(|ledger| amqp.accounts.is_owner_deleted(&ledger.owner)) {
            own.remove(&key);
        }
        let entries = &mut own
            .entry(key)
            .or_insert(StorageQuotaLedger { owner, entries: Vec::new() })
            .entries;
        let oldest_ms = ledgers.oldest_stored_message_ms.load(Relaxed);
        entries.retain(|entry| entry.last_ms >= oldest_ms);
        let bytes = ringmq::gateway::estimated_bytes(&message) as u64;
        let last_ms = self.due_ms.max(now_ms()).saturating_add(STORE_LATENCY_MS);
        match entries.last_mut().filter(|last| last.bytes < limit / LEDGER_PARTS) {
            Some(last) => {
                *last = StoredBytesLedgerEntry {
                    bytes: last.bytes + bytes,
                    last_ms: last.last_ms.max(last_ms),
                }
            }
            None => entries.push(StoredBytesLedgerEntry { bytes, last_ms }),
        }
        Ok(message)
    }
}

/// Periodically publishes and sweeps ledgers, for as long as it is polled.
pub(super) async fn maintain_ledgers(amqp: Arc<AmqpState>) {
    let publishing = async {
        loop {
            sleep(PUBLISH_INTERVAL).await;
            publish_ledgers(&amqp).await;
        }
    };
    let sweeping = async {
        loop {
            sleep(SWEEP_INTERVAL).await;
            if let Err(error) = delete_empty_ledgers(&amqp).await {
                tracing::debug!(%error, "old counts of temporary messages are deleted later");
            }
        }
    };
    tokio::join!(publishing, sweeping);
}

/// Writes this gateway's ledgers where the compacted topic differs, which also undoes a sweep that
/// raced with a message.
pub(super) async fn publish_ledgers(amqp: &AmqpState) {
    let Some(table) = amqp.quota_ledgers.all_gateways_table.get() else { return };
    amqp.quota_ledgers.lock_local().retain(|_, ledger| ledger.stored_bytes(amqp) > 0);
    let own = amqp.quota_ledgers.lock_local().clone();
    let mut writes = Vec::new();
    for (key, ledger) in &own {
        if table.get(key).and_then(|stored| stored.0).as_deref() != Some(ledger) {
            // Numbers can always be serialized.
            let body = serde_json::to_vec(&ledger.entries).unwrap_or_default();
            writes.push(
                table
                    .write(key, ledger.owner.add_owner_property(Message::new(GATEWAY_TOPIC, body))),
            );
        }
    }
    if let Err(error) = try_join_all(writes).await {
        tracing::debug!(%error, "other gateways count temporary messages later");
    }
}

/// Deletes the empty ledgers of all gateways.
async fn delete_empty_ledgers(amqp: &AmqpState) -> ringmq::Result<()> {
    let Some(table) = amqp.quota_ledgers.all_gateways_table.get() else { return Ok(()) };
    refresh_oldest_message_time(amqp).await?;
    let mut pages = table.pages(KEY_PREFIX, SWEEP_PAGE_SIZE);
    while let Some(page) = pages.next_page().await {
        for TableRow { key, value, .. } in page {
            if value.0.is_some_and(|ledger| ledger.stored_bytes(amqp) == 0) {
                table.delete(&key).await?;
            }
        }
    }
    Ok(())
}

/// Records the store time of the topic's oldest message, or the current time if the topic is empty.
async fn refresh_oldest_message_time(amqp: &AmqpState) -> ringmq::Result<()> {
    let mut oldest_ms = now_ms();
    for stats in amqp.admin.topic_stats(TEMPORARY_TOPIC).await? {
        for record in amqp.admin.pull(&stats.queue, stats.min_offset, 1).await?.records {
            oldest_ms = oldest_ms.min(u64::try_from(unix_ms(record.stored_at())).unwrap_or(0));
        }
    }
    amqp.quota_ledgers.oldest_stored_message_ms.store(oldest_ms, Relaxed);
    Ok(())
}
