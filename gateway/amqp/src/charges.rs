//! What users with a limit on stored bytes have sent to temporary destinations. Each run of a gateway has a
//! ledger for each user, and copies it to a table that all gateways read.
//!
//! Invariants:
//! - bytes count until retention or a purge has removed them from the topic, or their user is deleted;
//! - no message waits for a write to the table, so other gateways count it up to [`SHARE_INTERVAL`] later;
//! - a ledger has about [`PARTS`] entries, however many messages it sends.

use super::Amqp;
use super::refusal::{Condition, Refusal};
use super::temporary::TOPIC;
use futures_util::future::try_join_all;
use ringmq::{Message, Record};
use ringmq_gateway_base::compacted::{Found, Table, Value};
use ringmq_gateway_base::owners::{OverLimit, Owner};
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
const PARTS: u64 = 64;
/// A message is taken to be stored this long after it was charged or due.
const STORING_MS: u64 = 2_000;
/// Begins the keys of ledgers, which continue with `USER/GATEWAY`.
const PREFIX: &str = "temporary/";
/// How often changed ledgers are written.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the write of a ledger may take. The next round repeats one that failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often ledgers that count nothing are deleted.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Ledgers that are checked in one step of that.
const SWEEP_STEP: usize = 128;

/// Who pays for a message to a temporary destination.
pub(super) struct Charge {
    pub(super) user: Arc<str>,
    /// 0: the message is not delayed.
    pub(super) due_ms: u64,
}

/// Consecutive messages of a user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct LedgerEntry {
    bytes: u64,
    /// None of them was stored later.
    last_ms: u64,
}

/// What one user has sent through one gateway.
#[derive(Clone, PartialEq)]
struct Ledger {
    owner: Owner,
    entries: Vec<LedgerEntry>,
}

impl Ledger {
    /// The bytes that still count.
    fn bytes(&self, amqp: &Amqp) -> u64 {
        if amqp.accounts.has_ended(&self.owner) {
            return 0;
        }
        let oldest_ms = amqp.ledgers.oldest_ms.load(Relaxed);
        let stored = self.entries.iter().filter(|entry| entry.last_ms >= oldest_ms);
        stored.map(|entry| entry.bytes).fold(0, u64::saturating_add)
    }
}

/// A record of the table. `None`: it is no ledger.
#[derive(Clone)]
struct StoredLedger(Option<Arc<Ledger>>);

impl Value for StoredLedger {
    fn read(record: &Record) -> StoredLedger {
        StoredLedger(Owner::of(record).and_then(|owner| {
            Some(Arc::new(Ledger { owner, entries: serde_json::from_slice(record.body()).ok()? }))
        }))
    }
}

#[derive(Default)]
pub(super) struct Ledgers {
    /// Those of this gateway, by key.
    own: Mutex<HashMap<String, Ledger>>,
    /// Opened by the first message that counts.
    table: OnceCell<Arc<Table<StoredLedger>>>,
    /// Messages that were stored earlier are known to be gone.
    oldest_ms: AtomicU64,
}

impl Ledgers {
    fn own(&self) -> MutexGuard<'_, HashMap<String, Ledger>> {
        self.own.lock().expect("nothing panics with it locked")
    }
}

impl Charge {
    /// Waits for the user's quota, and fails at its limit.
    pub(super) async fn apply(self, amqp: &Amqp, message: Message) -> Result<Message, Refusal> {
        let refused = |error: OverLimit| Refusal::new(Condition::ResourceLimit, error.to_string());
        let limit = amqp.accounts.user(&self.user).map_or(0, |user| user.limits.stored_bytes);
        let Some(owner) = amqp.accounts.owner(&self.user).filter(|_| limit > 0) else {
            return amqp.accounts.charge(&self.user, 0, message).await.map_err(refused);
        };
        let ledgers = &amqp.ledgers;
        let open = || Box::pin(Table::open(&amqp.client, GATEWAY_TOPIC, WRITE_TIMEOUT));
        let table = ledgers.table.get_or_try_init(open).await?;
        let prefix = format!("{PREFIX}{}/", self.user);
        let key = format!("{prefix}{}", amqp.client.id());
        let total = |own: Option<&Ledger>| {
            let (others, _) = table.page(&prefix, None, usize::MAX, |other| other != key);
            let all = others.iter().filter_map(|found| found.value.0.as_deref()).chain(own);
            all.map(|ledger| ledger.bytes(amqp)).fold(0, u64::saturating_add)
        };
        let mut stored_bytes = total(ledgers.own().get(&key));
        if stored_bytes >= limit {
            find_oldest(amqp).await?;
            stored_bytes = total(ledgers.own().get(&key));
        }
        let message =
            amqp.accounts.charge(&self.user, stored_bytes, message).await.map_err(refused)?;
        // Other messages may have been charged during the wait.
        let mut own = ledgers.own();
        amqp.accounts.check_stored(&self.user, total(own.get(&key)), TOPIC).map_err(refused)?;
        if own.get(&key).is_some_and(|ledger| amqp.accounts.has_ended(&ledger.owner)) {
            own.remove(&key);
        }
        let entries = &mut own.entry(key).or_insert(Ledger { owner, entries: Vec::new() }).entries;
        let oldest_ms = ledgers.oldest_ms.load(Relaxed);
        entries.retain(|entry| entry.last_ms >= oldest_ms);
        let bytes = ringmq::gateway::estimated_bytes(&message) as u64;
        let last_ms = self.due_ms.max(now_ms()).saturating_add(STORING_MS);
        match entries.last_mut().filter(|last| last.bytes < limit / PARTS) {
            Some(last) => {
                *last =
                    LedgerEntry { bytes: last.bytes + bytes, last_ms: last.last_ms.max(last_ms) }
            }
            None => entries.push(LedgerEntry { bytes, last_ms }),
        }
        Ok(message)
    }
}

/// Keeps the table current for as long as it is polled.
pub(super) async fn maintain(amqp: Arc<Amqp>) {
    let sharing = async {
        loop {
            sleep(SHARE_INTERVAL).await;
            share(&amqp).await;
        }
    };
    let sweeping = async {
        loop {
            sleep(SWEEP_INTERVAL).await;
            if let Err(error) = sweep(&amqp).await {
                tracing::debug!(%error, "old counts of temporary messages are deleted later");
            }
        }
    };
    tokio::join!(sharing, sweeping);
}

/// Writes this gateway's ledgers where the table differs, which also undoes a sweep that raced with a message.
pub(super) async fn share(amqp: &Amqp) {
    let Some(table) = amqp.ledgers.table.get() else { return };
    amqp.ledgers.own().retain(|_, ledger| ledger.bytes(amqp) > 0);
    let own = amqp.ledgers.own().clone();
    let mut writes = Vec::new();
    for (key, ledger) in &own {
        if table.get(key).and_then(|stored| stored.0).as_deref() != Some(ledger) {
            // Numbers can always be serialized.
            let body = serde_json::to_vec(&ledger.entries).unwrap_or_default();
            writes.push(table.write(key, ledger.owner.mark(Message::new(GATEWAY_TOPIC, body))));
        }
    }
    if let Err(error) = try_join_all(writes).await {
        tracing::debug!(%error, "other gateways count temporary messages later");
    }
}

/// Deletes the ledgers of all gateways that count nothing.
async fn sweep(amqp: &Amqp) -> ringmq::Result<()> {
    let Some(table) = amqp.ledgers.table.get() else { return Ok(()) };
    find_oldest(amqp).await?;
    let mut pages = table.pages(PREFIX, SWEEP_STEP);
    while let Some(page) = pages.next_page().await {
        for Found { key, value, .. } in page {
            if value.0.is_some_and(|ledger| ledger.bytes(amqp) == 0) {
                table.delete(&key).await?;
            }
        }
    }
    Ok(())
}

/// Notes when the oldest message of the topic was stored; the present if it has none.
async fn find_oldest(amqp: &Amqp) -> ringmq::Result<()> {
    let mut oldest_ms = now_ms();
    for stats in amqp.admin.topic_stats(TOPIC).await? {
        for record in amqp.admin.pull(&stats.queue, stats.min_offset, 1).await?.records {
            oldest_ms = oldest_ms.min(u64::try_from(unix_ms(record.stored_at())).unwrap_or(0));
        }
    }
    amqp.ledgers.oldest_ms.store(oldest_ms, Relaxed);
    Ok(())
}
