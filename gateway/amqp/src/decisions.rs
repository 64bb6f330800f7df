//! Commit decisions of transactions. A single record decides: once it is stored, all parts of the
//! transaction are committed, even if the gateway crashes first.
//!
//! Invariants:
//! - a decision is durable before any part of its transaction is committed;
//! - it is deleted only after all parts are committed. If that took long, a message that the
//!   transaction consumed may be in flight to another consumer: the decision stays for a while, and
//!   gateways skip that message;
//! - committing a part is idempotent, so several gateways may finish the same transaction.

use super::AmqpState;
use super::error::{AmqpCondition, AmqpError};
use super::outgoing::GroupReceipt;
use futures_util::StreamExt;
use futures_util::stream;
use ringmq::{ErrorKind, ReceiptHandle, Result, StoredMessageId, Transaction};
use ringmq_gateway_base::compacted::{CompactedTable, TableRow};
use ringmq_gateway_base::table_locations;
use ringmq_schema::names::AMQP_COMMIT_TOPIC as TOPIC;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The gateway that made a decision has this long to apply it. Then other gateways take over.
const TAKEOVER_DELAY: Duration = Duration::from_secs(15);
/// A decision that was applied late is kept for this long.
const LATE_DECISION_RETENTION: Duration = Duration::from_secs(600);
/// Maximum number of parts that are committed concurrently.
const COMMIT_CONCURRENCY: usize = 64;

/// The commit record of a transaction: the messages that it sent and consumed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CommitDecision {
    /// The id of the transaction.
    id: String,
    /// Stored ids of the half messages, in the order in which they were sent.
    pub(super) messages: Vec<String>,
    /// Groups, and the receipts of messages that they consumed.
    pub(super) receipts: Vec<(String, String)>,
    /// Handles of the half messages, if this gateway sent them. It commits them without querying a
    /// name server.
    #[serde(skip)]
    own: Vec<Transaction>,
}

impl CommitDecision {
    pub(super) fn new(
        id: String,
        sent: impl Iterator<Item = Transaction>,
        receipts: &[GroupReceipt],
    ) -> CommitDecision {
        let receipt =
            |consumed: &GroupReceipt| (consumed.group.to_string(), consumed.handle.to_string());
        let own: Vec<_> = sent.collect();
        CommitDecision {
            id,
            messages: own.iter().map(|one| one.id().to_string()).collect(),
            receipts: receipts.iter().map(receipt).collect(),
            own,
        }
    }

    fn part_count(&self) -> usize {
        self.messages.len() + self.receipts.len()
    }

    /// Stores the decision, then commits all parts of the transaction.
    pub(super) async fn store_and_apply(&self, amqp: &AmqpState) -> Result<(), AmqpError> {
        // A single part needs no decision: it is committed, or not.
        if self.part_count() <= 1 {
            return self.apply(amqp).await.map_err(in_doubt_error);
        }
        let body = serde_json::to_vec(self).map_err(|error| {
            AmqpError::new(
                AmqpCondition::Internal,
                format!("the decision cannot be written: {error}"),
            )
        })?;
        let started_at = Instant::now();
        let decisions = &amqp.commit_decisions;
        let id = &self.id;
        let table = decisions.open_table(amqp).await?;
        let free = decisions.reusable_keys().pop();
        let key = free.unwrap_or_else(|| id.clone());
        table.put(&key, body).await.map_err(in_doubt_error)?;
        if let Err(error) = self.apply(amqp).await {
            // The decision is durable, so some gateway will finish applying it.
            tracing::warn!(%error, transaction = id, "a committed transaction will be applied \
                later");
            return Ok(());
        }
        if started_at.elapsed() < TAKEOVER_DELAY {
            match table.delete(&key).await {
                Ok(_) => decisions.reusable_keys().push(key),
                Err(error) => {
                    tracing::debug!(%error, transaction = id, "a transaction is carried out once more")
                }
            }
        }
        Ok(())
    }

    /// Commits all parts.
    async fn apply(&self, amqp: &AmqpState) -> Result<()> {
        ringmq::gateway::commit_all(&amqp.admin, &self.own).await?;
        // A queue gets messages in commit order, and no queue spans shards, so order matters only
        // within a shard.
        let mut shards: BTreeMap<(Arc<str>, u16), Vec<StoredMessageId>> = BTreeMap::new();
        for id in &self.messages[self.own.len()..] {
            let id: StoredMessageId = id.parse()?;
            shards.entry((Arc::clone(&id.broker), id.shard)).or_default().push(id);
        }
        let messages = shards.into_values().map(|ids| commit_by_id(amqp, ids));
        let mut messages = stream::iter(messages).buffer_unordered(COMMIT_CONCURRENCY);
        while let Some(committed) = messages.next().await {
            committed?;
        }
        let receipts = self
            .receipts
            .clone()
            .into_iter()
            .map(|(group, handle)| acknowledge(amqp, group, handle));
        let mut receipts = stream::iter(receipts).buffer_unordered(COMMIT_CONCURRENCY);
        while let Some(acknowledged) = receipts.next().await {
            acknowledged?;
        }
        Ok(())
    }
}

/// Commits the messages of a decision that was read from the compacted topic.
async fn commit_by_id(amqp: &AmqpState, ids: Vec<StoredMessageId>) -> Result<()> {
    for id in ids {
        amqp.admin.commit_transaction(&id).await?;
    }
    Ok(())
}

/// All decisions, each with its key.
fn stored_decisions(
    table: &CompactedTable,
) -> impl Iterator<Item = (Arc<str>, CommitDecision)> + use<> {
    let (all, _) = table.page("", None, usize::MAX, |_| true);
    all.into_iter().filter_map(|TableRow { key, value, .. }| {
        let read = serde_json::from_slice(&value);
        let read =
            read.inspect_err(|error| tracing::error!(%error, %key, "a decision cannot be read"));
        Some((key, read.ok()?))
    })
}

/// The error for an unknown outcome: a broker did not respond, but may have executed the request.
fn in_doubt_error(error: ringmq::Error) -> AmqpError {
    let text = format!("it is not known whether the transaction is committed: {error}");
    AmqpError { text, ..error.into() }
}

/// The part of a receipt handle that is the same for every delivery of a message.
fn receipt_without_nonce(handle: &str) -> &str {
    handle.rsplit_once('/').map_or(handle, |(place, _)| place)
}

async fn acknowledge(amqp: &AmqpState, group: String, handle: String) -> Result<()> {
    let handle: ReceiptHandle = handle.parse()?;
    match amqp.group_access(&amqp.own_client, &group).ack(&handle).await {
        // The message was already acknowledged.
        Err(error) if error.kind() == ErrorKind::BadReceipt => Ok(()),
        acknowledged => acknowledged,
    }
}

/// The compacted topic of commit decisions, and this gateway's progress in applying those that
/// remain in it.
#[derive(Default)]
pub(crate) struct CommitDecisionStore {
    table: OnceCell<Arc<CompactedTable>>,
    /// Keys of decisions that this gateway has deleted. It uses them again, because brokers remember each key
    /// for a day.
    reusable_keys: Mutex<Vec<String>>,
    /// Progress by transaction id. `None` until the decisions from before this gateway's start have
    /// been processed.
    progress: tokio::sync::Mutex<Option<HashMap<String, CommitDecisionProgress>>>,
}

/// Since when a commit decision has been pending, or applied.
#[derive(Clone, Copy)]
enum CommitDecisionProgress {
    PendingSince(Instant),
    AppliedAt(Instant),
}

impl CommitDecisionStore {
    fn reusable_keys(&self) -> MutexGuard<'_, Vec<String>> {
        self.reusable_keys.lock().expect("nothing panics with it locked")
    }

    /// Opens the compacted topic. Creates it if nobody has committed anything yet.
    async fn open_table(&self, amqp: &AmqpState) -> Result<&Arc<CompactedTable>> {
        let timeout = amqp.config.mqtt_send_timeout;
        self.table.get_or_try_init(|| CompactedTable::open(&amqp.client, TOPIC, timeout)).await
    }

    /// Opens the compacted topic if it exists.
    async fn existing_table(&self, amqp: &AmqpState) -> Result<Option<&Arc<CompactedTable>>> {
        if !self.table.initialized() && !table_locations::exists(&amqp.admin, TOPIC).await? {
            return Ok(None);
        }
        self.open_table(amqp).await.map(Some)
    }

    /// Applies the decisions that dead gateways left behind.
    pub(crate) async fn apply_dead_gateway_decisions(&self, amqp: &AmqpState) -> Result<()> {
        let mut known = self.progress.lock().await;
        let Some(table) = self.existing_table(amqp).await? else {
            known.get_or_insert_default();
            return Ok(());
        };
        let mut since = HashMap::new();
        for (key, decision) in stored_decisions(table) {
            let id = decision.id.clone();
            let before = known.as_ref().map(|known| {
                known
                    .get(&id)
                    .copied()
                    .unwrap_or_else(|| CommitDecisionProgress::PendingSince(Instant::now()))
            });
            match before {
                Some(CommitDecisionProgress::AppliedAt(at))
                    if at.elapsed() >= LATE_DECISION_RETENTION =>
                {
                    table.delete(&key).await?;
                    continue;
                }
                Some(CommitDecisionProgress::PendingSince(at))
                    if at.elapsed() >= TAKEOVER_DELAY => {}
                Some(before) => {
                    since.insert(id, before);
                    continue;
                }
                None => {}
            }
            tracing::info!(transaction = id, "finishing a transaction of another gateway");
            let state = match decision.apply(amqp).await {
                Ok(()) => CommitDecisionProgress::AppliedAt,
                Err(error) => {
                    // Without the decision, the parts that are left would be rolled back.
                    tracing::warn!(%error, transaction = id, "a part is not committed yet");
                    CommitDecisionProgress::PendingSince
                }
            };
            since.insert(id, state(Instant::now()));
        }
        *known = Some(since);
        Ok(())
    }

    /// Returns which of these messages of a group a committed transaction has consumed. They were
    /// redelivered, because the transaction was not applied in time.
    pub(super) fn consumed_by_committed_txns(
        &self,
        group: &str,
        handles: &[ReceiptHandle],
    ) -> Vec<ReceiptHandle> {
        let Some(table) = self.table.get().filter(|_| !handles.is_empty()) else {
            return Vec::new();
        };
        let receipts: Vec<_> =
            stored_decisions(table).flat_map(|(_, decision)| decision.receipts).collect();
        let own = receipts.iter().filter(|(receipt_group, _)| receipt_group == group);
        let locations: HashSet<&str> =
            own.map(|(_, handle)| receipt_without_nonce(handle)).collect();
        let is_consumed = |handle: &&ReceiptHandle| {
            locations.contains(receipt_without_nonce(&handle.to_string()))
        };
        handles.iter().filter(is_consumed).cloned().collect()
    }

    /// Whether a transaction was committed.
    pub(super) async fn is_committed(&self, amqp: &AmqpState, id: &str) -> Result<bool> {
        let Some(table) = self.existing_table(amqp).await? else { return Ok(false) };
        table.refresh().await?;
        Ok(stored_decisions(table).any(|(_, decision)| decision.id == id))
    }
}
