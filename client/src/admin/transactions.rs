//! Open transactions: listed, shown, and ended by hand.

use super::Admin;
use crate::connection::{Answer, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::record::Record;
use crate::transaction::{Ended, TransactionLocation};
use crate::types::{MessageId, Queue, StoredMessageId, time_of};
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
    /// Names the transaction.
    pub id: StoredMessageId,
    /// The queue that gets the message after a commit.
    pub queue: Queue,
    /// Unique id of the message.
    pub message_id: MessageId,
    /// Group of its producers: the broker asks them how the transaction ends.
    pub producer_group: String,
    /// When the message was stored.
    pub begun_at: SystemTime,
    /// How often the broker asked producers, since it was started.
    pub checks: u32,
    /// The broker no longer checks back. An operator must commit the transaction or roll it back.
    pub is_given_up: bool,
    /// Length of the message in the log.
    pub stored_bytes: usize,
}

impl Admin {
    /// The open transactions, at most this many, the oldest first.
    pub async fn open_transactions(&self, most: usize) -> Result<Vec<OpenTransaction>> {
        let mut found = Vec::new();
        for broker in self.masters(LIST).await? {
            let name: Arc<str> = broker.broker.as_str().into();
            for shard in 0..broker.shards {
                let (before, mut after) = (found.len(), 0);
                loop {
                    let left = most.saturating_sub(found.len() - before);
                    let max = left.clamp(1, LIST_TRANSACTIONS_MAX) as u32;
                    let args = wire::ListTransactionsArgs { after, max, only: 0 };
                    let answer = self.list_transactions(&name, shard, args, LIST).await?;
                    let table = answer.read::<wire::ListTransactionsAnswer<'_>>(LIST)?;
                    for one in table.transactions().into_iter().flatten() {
                        after = after.max(one.transaction());
                        found.push(read(&name, broker.shards, &one));
                    }
                    if !table.more() || left <= max as usize {
                        break;
                    }
                }
            }
        }
        found.sort_by_key(|one| (one.begun_at, one.id.clone()));
        found.truncate(most);
        Ok(found)
    }

    /// An open transaction and its message.
    pub async fn open_transaction(
        &self,
        id: &StoredMessageId,
    ) -> Result<(OpenTransaction, Record)> {
        let place = self.place_of(id).await?;
        let args = wire::ListTransactionsArgs { only: place.number(), ..Default::default() };
        let asked = self.list_transactions(&place.broker, place.at.shard, args, SHOW).await;
        let answer = asked.map_err(|error| error.on(id.to_string()))?;
        let table = answer.read::<wire::ListTransactionsAnswer<'_>>(SHOW)?;
        let run = answer.run();
        let half = record::records(&run).next();
        let (Some(one), Some(half)) = (table.transactions().into_iter().flatten().next(), half)
        else {
            return Err(Error::protocol(SHOW, "the response has no transaction"));
        };
        let half = half.map_err(|error| Error::protocol(SHOW, error))?;
        let one = read(&place.broker, place.shards, &one);
        let queue = Arc::new(one.queue.clone());
        let record = Record::verify(&queue, id.shard, Bytes::copy_from_slice(half.bytes));
        let record = record.map_err(|error| Error::new(ErrorKind::Corrupt, SHOW, error))?;
        Ok((one, record))
    }

    /// Commits a transaction in place of its producer. Returns the queue and the offset at which
    /// the message was delivered. An error of kind [`ErrorKind::Exists`] means that the transaction
    /// was rolled back before.
    pub async fn commit_transaction(&self, id: &StoredMessageId) -> Result<(Queue, u64)> {
        let place = self.place_of(id).await?;
        let ended = place.end(&self.asker(), wire::Outcome::Committed).await?;
        let Ended { topic, broker, queue, offset, .. } = ended;
        Ok((Queue::new(topic, broker.unwrap_or(place.broker), queue), offset))
    }

    /// Rolls a transaction back in place of its producer. An error of kind [`ErrorKind::Exists`]
    /// means that the transaction was committed before.
    pub async fn rollback_transaction(&self, id: &StoredMessageId) -> Result<()> {
        let place = self.place_of(id).await?;
        place.end(&self.asker(), wire::Outcome::RolledBack).await.map(drop)
    }

    /// See [`crate::gateway::end_transaction`].
    pub(crate) async fn end_transaction(
        &self,
        id: &StoredMessageId,
        message_id: Option<MessageId>,
        commits: bool,
    ) -> Result<()> {
        let place = TransactionLocation { message_id, ..self.place_of(id).await? };
        let outcome = if commits { wire::Outcome::Committed } else { wire::Outcome::RolledBack };
        place.end(&self.asker(), outcome).await.map(drop)
    }

    async fn place_of(&self, id: &StoredMessageId) -> Result<TransactionLocation> {
        let brokers = self.masters("find a transaction").await?;
        let Some(broker) = brokers.iter().find(|broker| *broker.broker == *id.broker) else {
            let text = format!("the name servers know no broker {}", id.broker);
            return Err(
                Error::new(ErrorKind::NotFound, "find a transaction", text).on(id.to_string())
            );
        };
        let at = StoredId { shard: id.shard, position: id.position };
        if id.position == 0 || id.shard >= broker.shards {
            let text = "no transaction can have this id";
            return Err(
                Error::new(ErrorKind::NotFound, "find a transaction", text).on(id.to_string())
            );
        }
        Ok(TransactionLocation {
            broker: Arc::clone(&id.broker),
            shards: broker.shards,
            at,
            message_id: None,
        })
    }

    async fn list_transactions(
        &self,
        broker: &str,
        shard: u16,
        args: wire::ListTransactionsArgs,
        operation: &'static str,
    ) -> Result<Answer> {
        let request = Request::new(Opcode::ListTransactions, operation).shard(shard);
        self.ask(broker, request, |fbb| wire::ListTransactions::create(fbb, &args)).await
    }
}

fn read(broker: &Arc<str>, shards: u16, one: &wire::OpenTransaction<'_>) -> OpenTransaction {
    let id = u128::from(one.id_high()) << 64 | u128::from(one.id_low());
    OpenTransaction {
        id: TransactionLocation::numbered(broker, shards, one.transaction()).id(),
        queue: Queue::new(
            one.topic().unwrap_or_default(),
            one.broker().unwrap_or(broker),
            one.queue(),
        ),
        message_id: MessageId(id.to_be_bytes()),
        producer_group: one.group().unwrap_or_default().to_owned(),
        begun_at: time_of(one.begun_ms()),
        checks: one.checks(),
        is_given_up: one.is_given_up(),
        stored_bytes: one.bytes() as usize,
    }
}
