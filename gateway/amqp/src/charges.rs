//! What users with a limit on stored bytes have sent to temporary destinations through this gateway, since
//! its start.
//!
//! Invariants:
//! - bytes count until retention or a purge has removed them from the topic, or their user is deleted;
//! - the ledger of a user has about [`PARTS`] entries, however many messages it sends.

use super::Amqp;
use super::refusal::{Condition, Refusal};
use super::temporary::TOPIC;
use ringmq::Message;
use ringmq_gateway_base::owners::{OverLimit, Owner};
use ringmq_gateway_base::time::{now_ms, unix_ms};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// A user's bytes are freed in this many parts of its limit.
const PARTS: u64 = 64;
/// A message is taken to be stored this long after it was charged or due.
const STORING_MS: u64 = 2_000;

/// Who pays for a message to a temporary destination.
pub(super) struct Charge {
    pub(super) user: Arc<str>,
    /// 0: the message is not delayed.
    pub(super) due_ms: u64,
}

/// Consecutive messages of a user.
struct LedgerEntry {
    bytes: u64,
    /// None of them was stored later.
    last_ms: u64,
}

type Ledger = Arc<tokio::sync::Mutex<Vec<LedgerEntry>>>;

/// By the name of the user.
#[derive(Default)]
pub(super) struct Ledgers(Mutex<HashMap<Arc<str>, (Owner, Ledger)>>);

impl Charge {
    /// Waits for the user's quota, and fails at its limit.
    pub(super) async fn apply(self, amqp: &Amqp, message: Message) -> Result<Message, Refusal> {
        let refused = |error: OverLimit| Refusal::new(Condition::ResourceLimit, error.to_string());
        let limit = amqp.accounts.user(&self.user).map_or(0, |user| user.limits.stored_bytes);
        let Some(owner) = amqp.accounts.owner(&self.user).filter(|_| limit > 0) else {
            return amqp.accounts.charge(&self.user, 0, message).await.map_err(refused);
        };
        let mut entries = ledger_of(amqp, owner).lock_owned().await;
        if total(&entries) >= limit {
            let oldest_ms = oldest_ms(amqp).await?;
            entries.retain(|entry| entry.last_ms >= oldest_ms);
        }
        let message =
            amqp.accounts.charge(&self.user, total(&entries), message).await.map_err(refused)?;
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

fn total(entries: &[LedgerEntry]) -> u64 {
    entries.iter().map(|entry| entry.bytes).sum()
}

fn ledger_of(amqp: &Amqp, owner: Owner) -> Ledger {
    let mut all = amqp.ledgers.0.lock().expect("nothing panics with it locked");
    if all.get(&owner.user).is_none_or(|(known, _)| amqp.accounts.has_ended(known)) {
        all.retain(|_, (known, _)| !amqp.accounts.has_ended(known));
    }
    Arc::clone(&all.entry(Arc::clone(&owner.user)).or_insert_with(|| (owner, Ledger::default())).1)
}

/// When the oldest message of the topic was stored; the present if it has none.
async fn oldest_ms(amqp: &Amqp) -> ringmq::Result<u64> {
    let mut oldest_ms = now_ms();
    for stats in amqp.admin.topic_stats(TOPIC).await? {
        for record in amqp.admin.pull(&stats.queue, stats.min_offset, 1).await?.records {
            oldest_ms = oldest_ms.min(u64::try_from(unix_ms(record.stored_at())).unwrap_or(0));
        }
    }
    Ok(oldest_ms)
}
