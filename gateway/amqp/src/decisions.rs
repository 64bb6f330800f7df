//! How transactions ended. One record decides: with it, all parts of a transaction are committed, also if the
//! gateway dies before it has done so.
//!
//! Invariants:
//! - a decision is durable before any part of its transaction is committed;
//! - it is deleted only after all parts are committed. If that took long, a message that the transaction consumed
//!   may be on its way to another consumer: the decision stays for a while, and gateways leave that message out;
//! - committing a part again does no harm, so several gateways may finish the same transaction.

use super::Amqp;
use super::outgoing::Receipt;
use super::refusal::{Condition, Refusal};
use futures_util::StreamExt;
use futures_util::stream;
use ringmq::{ErrorKind, ReceiptHandle, Result, StoredMessageId, Transaction};
use ringmq_gateway_base::compacted::{Found, Table};
use ringmq_gateway_base::homes;
use ringmq_schema::names::AMQP_COMMIT_TOPIC as TOPIC;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The gateway that made a decision has this long to carry it out. Then others do.
const TAKE_OVER: Duration = Duration::from_secs(15);
/// A decision that was carried out late is kept for this long.
const KEEP: Duration = Duration::from_secs(600);
/// Parts that are committed at the same time.
const AT_A_TIME: usize = 64;

/// What belongs to a transaction that was committed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Decision {
    /// The id of the transaction.
    id: String,
    /// Stored ids of messages that nobody sees yet, in the order in which they were sent.
    pub(super) messages: Vec<String>,
    /// Groups, and the receipts of messages that they consumed.
    pub(super) receipts: Vec<(String, String)>,
    /// The same messages, if this gateway sent them. It commits them without asking a name server.
    #[serde(skip)]
    own: Vec<Transaction>,
}

impl Decision {
    pub(super) fn new(
        id: String,
        sent: impl Iterator<Item = Transaction>,
        receipts: &[Receipt],
    ) -> Decision {
        let receipt = |of: &Receipt| (of.group.to_string(), of.handle.to_string());
        let own: Vec<_> = sent.collect();
        Decision {
            id,
            messages: own.iter().map(|one| one.id().to_string()).collect(),
            receipts: receipts.iter().map(receipt).collect(),
            own,
        }
    }

    fn parts(&self) -> usize {
        self.messages.len() + self.receipts.len()
    }

    /// Decides that a transaction is committed, and commits all of it.
    pub(super) async fn carry_out(&self, amqp: &Amqp) -> Result<(), Refusal> {
        // A single part needs no decision: it is committed, or not.
        if self.parts() <= 1 {
            return self.apply(amqp).await.map_err(in_doubt);
        }
        let body = serde_json::to_vec(self).map_err(|error| {
            Refusal::new(Condition::Internal, format!("the decision cannot be written: {error}"))
        })?;
        let begun = Instant::now();
        let (decisions, id) = (&amqp.decisions, &self.id);
        let table = decisions.table(amqp).await?;
        let free = decisions.free_keys().pop();
        let key = free.unwrap_or_else(|| id.clone());
        table.put(&key, body).await.map_err(in_doubt)?;
        if let Err(error) = self.apply(amqp).await {
            // It is decided, and somebody finishes it.
            tracing::warn!(%error, transaction = id, "a committed transaction will be applied \
                later");
            return Ok(());
        }
        if begun.elapsed() < TAKE_OVER {
            match table.delete(&key).await {
                Ok(_) => decisions.free_keys().push(key),
                Err(error) => {
                    tracing::debug!(%error, transaction = id, "a transaction is carried out once more")
                }
            }
        }
        Ok(())
    }

    /// Commits all parts.
    async fn apply(&self, amqp: &Amqp) -> Result<()> {
        ringmq::gateway::commit_all(&amqp.admin, &self.own).await?;
        // A queue gets them in the order in which they are committed, and a shard has whole queues.
        let mut shards: BTreeMap<(Arc<str>, u16), Vec<StoredMessageId>> = BTreeMap::new();
        for id in &self.messages[self.own.len()..] {
            let id: StoredMessageId = id.parse()?;
            shards.entry((Arc::clone(&id.broker), id.shard)).or_default().push(id);
        }
        let messages = shards.into_values().map(|ids| commit_by_id(amqp, ids));
        let mut messages = stream::iter(messages).buffer_unordered(AT_A_TIME);
        while let Some(committed) = messages.next().await {
            committed?;
        }
        let receipts = self.receipts.clone().into_iter().map(|it| acknowledge(amqp, it));
        let mut receipts = stream::iter(receipts).buffer_unordered(AT_A_TIME);
        while let Some(acknowledged) = receipts.next().await {
            acknowledged?;
        }
        Ok(())
    }
}

/// Commits the messages of a decision that was read from the table.
async fn commit_by_id(amqp: &Amqp, ids: Vec<StoredMessageId>) -> Result<()> {
    for id in ids {
        amqp.admin.commit_transaction(&id).await?;
    }
    Ok(())
}

/// All decisions, each with its key.
fn open(table: &Table) -> impl Iterator<Item = (Arc<str>, Decision)> + use<> {
    let (all, _) = table.page("", None, usize::MAX, |_| true);
    all.into_iter().filter_map(|Found { key, value, .. }| {
        let read = serde_json::from_slice(&value);
        let read =
            read.inspect_err(|error| tracing::error!(%error, %key, "a decision cannot be read"));
        Some((key, read.ok()?))
    })
}

/// A broker did not answer, and may have done what it was asked.
fn in_doubt(error: ringmq::Error) -> Refusal {
    let text = format!("it is not known whether the transaction is committed: {error}");
    Refusal { text, ..error.into() }
}

/// What stays the same in all handles of a message.
fn without_nonce(handle: &str) -> &str {
    handle.rsplit_once('/').map_or(handle, |(place, _)| place)
}

async fn acknowledge(amqp: &Amqp, (group, handle): (String, String)) -> Result<()> {
    let handle: ReceiptHandle = handle.parse()?;
    match amqp.group(&amqp.own, &group).ack(&handle).await {
        // It was acknowledged before.
        Err(error) if error.kind() == ErrorKind::BadReceipt => Ok(()),
        acknowledged => acknowledged,
    }
}

/// The table of decisions, and since when this gateway knows those that are not carried out.
#[derive(Default)]
pub(crate) struct Decisions {
    table: OnceCell<Arc<Table>>,
    /// Keys of decisions that this gateway has deleted. It uses them again, because brokers remember each key
    /// for a day.
    free_keys: Mutex<Vec<String>>,
    /// `None` until those were finished that were decided before this gateway started.
    known: tokio::sync::Mutex<Option<HashMap<String, Known>>>,
}

/// Since when a decision waits to be carried out, or is carried out.
#[derive(Clone, Copy)]
enum Known {
    Open(Instant),
    Done(Instant),
}

impl Decisions {
    fn free_keys(&self) -> MutexGuard<'_, Vec<String>> {
        self.free_keys.lock().expect("nothing panics with it locked")
    }

    /// Opens the table. Creates it if nobody has committed anything yet.
    async fn table(&self, amqp: &Amqp) -> Result<&Arc<Table>> {
        let limit = amqp.config.mqtt_send_timeout;
        self.table.get_or_try_init(|| Table::open(&amqp.client, TOPIC, limit)).await
    }

    /// The table, if there is one.
    async fn existing(&self, amqp: &Amqp) -> Result<Option<&Arc<Table>>> {
        if !self.table.initialized() && !homes::exists(&amqp.admin, TOPIC).await? {
            return Ok(None);
        }
        self.table(amqp).await.map(Some)
    }

    /// Finishes what gateways that died have decided.
    pub(crate) async fn look(&self, amqp: &Amqp) -> Result<()> {
        let mut known = self.known.lock().await;
        let Some(table) = self.existing(amqp).await? else {
            known.get_or_insert_default();
            return Ok(());
        };
        let mut since = HashMap::new();
        for (key, decision) in open(table) {
            let id = decision.id.clone();
            let before = known.as_ref().map(|known| {
                known.get(&id).copied().unwrap_or_else(|| Known::Open(Instant::now()))
            });
            match before {
                Some(Known::Done(at)) if at.elapsed() >= KEEP => {
                    table.delete(&key).await?;
                    continue;
                }
                Some(Known::Open(at)) if at.elapsed() >= TAKE_OVER => {}
                Some(before) => {
                    since.insert(id, before);
                    continue;
                }
                None => {}
            }
            tracing::info!(transaction = id, "finishing a transaction of another gateway");
            let state = match decision.apply(amqp).await {
                Ok(()) => Known::Done,
                Err(error) => {
                    // Without the decision, the parts that are left would be rolled back.
                    tracing::warn!(%error, transaction = id, "a part is not committed yet");
                    Known::Open
                }
            };
            since.insert(id, state(Instant::now()));
        }
        *known = Some(since);
        Ok(())
    }

    /// Returns which of these messages of a group a committed transaction has consumed. They were delivered
    /// again, because the transaction was not carried out in time.
    pub(super) fn consumed(&self, group: &str, handles: &[ReceiptHandle]) -> Vec<ReceiptHandle> {
        let Some(table) = self.table.get().filter(|_| !handles.is_empty()) else {
            return Vec::new();
        };
        let receipts: Vec<_> = open(table).flat_map(|(_, decision)| decision.receipts).collect();
        let own = receipts.iter().filter(|(of, _)| of == group);
        let places: HashSet<&str> = own.map(|(_, handle)| without_nonce(handle)).collect();
        let is_consumed =
            |handle: &&ReceiptHandle| places.contains(without_nonce(&handle.to_string()));
        handles.iter().filter(is_consumed).cloned().collect()
    }

    /// Whether a transaction was committed.
    pub(super) async fn has(&self, amqp: &Amqp, id: &str) -> Result<bool> {
        let Some(table) = self.existing(amqp).await? else { return Ok(false) };
        table.refresh().await?;
        Ok(open(table).any(|(_, decision)| decision.id == id))
    }
}
