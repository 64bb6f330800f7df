//! Lists and shows open transactions, and commits or rolls them back manually.

use super::Admin;
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::record::Record;
use crate::transaction::{ResolvedTransaction, TransactionLocation};
use crate::types::{MessageId, Queue, StoredMessageId, from_unix_ms};
use bytes::Bytes;
use ringmq_schema::limits::LIST_TRANSACTIONS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction as wire;
use std::sync::Arc;
use std::time::SystemTime;

const LIST: &str = "list transactions";
const SHOW: &str = "show a transaction";

/// A transaction that is neither committed nor rolled back.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenTransaction {
    /// Id of the transaction.
    pub id: StoredMessageId,
    /// The queue that gets the message after a commit.
    pub queue: Queue,
    /// Unique id of the message.
    pub message_id: MessageId,
    /// The producer group that the broker sends check-backs to.
    pub producer_group: String,
    /// When the message was stored.
    pub begun_at: SystemTime,
    /// Number of check-backs since the broker started.
    pub checks: u32,
    /// The broker no longer checks back. An operator must commit the transaction or roll it back.
    pub is_given_up: bool,
    /// Length of the message in the log.
    pub stored_bytes: usize,
}

impl Admin {
    /// The open transactions, at most this many, the oldest first.
    pub async fn open_transactions(&self, limit: usize) -> Result<Vec<OpenTransaction>> {
        let mut found = Vec::new();
        for broker in self.masters(LIST).await? {
            let name: Arc<str> = broker.broker.as_str().into();
            for shard in 0..broker.shards {
                let before = found.len();
                let mut after = 0;
                loop {
                    let remaining = limit.saturating_sub(found.len() - before);
                    let max = remaining.clamp(1, LIST_TRANSACTIONS_MAX) as u32;
                    let args = wire::ListTransactionsArgs { after, max, only: 0 };
                    let response = self.list_transactions(&name, shard, args, LIST).await?;
                    let table = response.read::<wire::ListTransactionsAnswer<'_>>(LIST)?;
                    for transaction in table.transactions().into_iter().flatten() {
                        after = after.max(transaction.transaction());
                        found.push(read_transaction(&name, broker.shards, &transaction));
                    }
                    if !table.more() || remaining <= max as usize {
                        break;
                    }
                }
            }
        }
        found.sort_by_key(|transaction| (transaction.begun_at, transaction.id.clone()));
        found.truncate(limit);
        Ok(found)
    }

    /// An open transaction and its message.
    pub async fn open_transaction(
        &self,
        id: &StoredMessageId,
    ) -> Result<(OpenTransaction, Record)> {
        let location = self.locate_transaction(id).await?;
        let args = wire::ListTransactionsArgs {
            only: location.packed_shard_and_position(),
            ..Default::default()
        };
        let result = self
            .list_transactions(&location.broker, location.half_message_id.shard, args, SHOW)
            .await;
        let response = result.map_err(|error| error.on(id.to_string()))?;
        let table = response.read::<wire::ListTransactionsAnswer<'_>>(SHOW)?;
        let run = response.records();
        let half = record::records(&run).next();
        let (Some(transaction), Some(half)) =
            (table.transactions().into_iter().flatten().next(), half)
        else {
            return Err(Error::protocol(SHOW, "the response has no transaction"));
        };
        let half = half.map_err(|error| Error::protocol(SHOW, error))?;
        let transaction =
            read_transaction(&location.broker, location.broker_shard_count, &transaction);
        let queue = Arc::new(transaction.queue.clone());
        let record = Record::verify(&queue, id.shard, Bytes::copy_from_slice(half.bytes));
        let record = record.map_err(|error| Error::new(ErrorKind::Corrupt, SHOW, error))?;
        Ok((transaction, record))
    }

    /// Commits a transaction in place of its producer. Returns the queue and the offset at which
    /// the message was delivered. An error of kind [`ErrorKind::Exists`] means that the transaction
    /// was rolled back before.
    pub async fn commit_transaction(&self, id: &StoredMessageId) -> Result<(Queue, u64)> {
        let location = self.locate_transaction(id).await?;
        let ended = location.resolve(&self.rpc(), wire::Outcome::Committed).await?;
        let ResolvedTransaction { topic, origin_broker_if_moved: broker, queue, offset, .. } =
            ended;
        Ok((Queue::new(topic, broker.unwrap_or(location.broker), queue), offset))
    }

    /// Rolls a transaction back in place of its producer. An error of kind [`ErrorKind::Exists`]
    /// means that the transaction was committed before.
    pub async fn rollback_transaction(&self, id: &StoredMessageId) -> Result<()> {
        let location = self.locate_transaction(id).await?;
        location.resolve(&self.rpc(), wire::Outcome::RolledBack).await.map(drop)
    }

    /// See [`crate::gateway::end_transaction`].
    pub(crate) async fn resolve_transaction(
        &self,
        id: &StoredMessageId,
        message_id: Option<MessageId>,
        commits: bool,
    ) -> Result<()> {
        let location = TransactionLocation { message_id, ..self.locate_transaction(id).await? };
        let outcome = if commits { wire::Outcome::Committed } else { wire::Outcome::RolledBack };
        location.resolve(&self.rpc(), outcome).await.map(drop)
    }

    async fn locate_transaction(&self, id: &StoredMessageId) -> Result<TransactionLocation> {
        let operation = "find a transaction";
        let brokers = self.masters(operation).await?;
        let Some(broker) = brokers.iter().find(|broker| *broker.broker == *id.broker) else {
            let text = format!("the name servers know no broker {}", id.broker);
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(id.to_string()));
        };
        let at = StoredId { shard: id.shard, position: id.position };
        if id.position == 0 || id.shard >= broker.shards {
            let text = "no transaction can have this id";
            return Err(Error::new(ErrorKind::NotFound, operation, text).on(id.to_string()));
        }
        Ok(TransactionLocation {
            broker: Arc::clone(&id.broker),
            broker_shard_count: broker.shards,
            half_message_id: at,
            message_id: None,
        })
    }

    async fn list_transactions(
        &self,
        broker: &str,
        shard: u16,
        args: wire::ListTransactionsArgs,
        operation: &'static str,
    ) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::ListTransactions, operation).shard(shard);
        self.call_broker(broker, request, |fbb| wire::ListTransactions::create(fbb, &args)).await
    }
}

fn read_transaction(
    broker: &Arc<str>,
    shards: u16,
    transaction: &wire::OpenTransaction<'_>,
) -> OpenTransaction {
    let id = u128::from(transaction.id_high()) << 64 | u128::from(transaction.id_low());
    OpenTransaction {
        id: TransactionLocation::from_number(broker, shards, transaction.transaction()).id(),
        queue: Queue::new(
            transaction.topic().unwrap_or_default(),
            transaction.broker().unwrap_or(broker),
            transaction.queue(),
        ),
        message_id: MessageId(id.to_be_bytes()),
        producer_group: transaction.group().unwrap_or_default().to_owned(),
        begun_at: from_unix_ms(transaction.begun_ms()),
        checks: transaction.checks(),
        is_given_up: transaction.is_given_up(),
        stored_bytes: transaction.bytes() as usize,
    }
}
