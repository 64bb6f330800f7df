//! Transactions: messages that nobody sees before their producer commits them.

mod resolve;

pub(crate) use resolve::{ResolvedTransaction, TransactionLocation};

use crate::error::{Error, ErrorKind, Result};
use crate::rpc::BrokerRpc;
use crate::types::{MessageId, Queue, SendReceipt, SendStatus, StoredMessageId};
use ringmq_schema::transaction::Outcome;
use std::fmt;
use std::sync::Arc;

/// What a producer knows about a transaction that was neither committed nor rolled back; see
/// [`ProducerBuilder::transactional`](crate::ProducerBuilder::transactional).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// The local transaction succeeded: deliver the message.
    Commit,
    /// The local transaction failed: drop the message.
    Rollback,
    /// The local transaction is in progress, or this producer does not know it: check back later.
    Unknown,
}

/// An open transaction, whose half message is stored but not delivered.
/// [`Producer::begin`](crate::Producer::begin) returns it.
///
/// Dropping it neither commits nor rolls back: after a while the broker checks back with a producer
/// of the group.
#[must_use = "commit it or roll it back: until then the message is not delivered"]
pub struct Transaction {
    pub(crate) rpc: BrokerRpc,
    pub(crate) location: TransactionLocation,
    pub(crate) queue: Arc<Queue>,
    pub(crate) message_id: MessageId,
}

impl Transaction {
    /// The queue that gets the message.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Identifies the transaction. [`Admin::commit_transaction`](crate::Admin::commit_transaction)
    /// and `ringmq tx commit` take this id.
    pub fn id(&self) -> StoredMessageId {
        self.location.id()
    }

    /// Unique id of the message.
    pub fn message_id(&self) -> MessageId {
        self.message_id
    }

    /// Delivers the message. When this returns `Ok`, the message is as durable as one that was
    /// sent.
    ///
    /// The first commit or rollback of a transaction decides, so it is safe to call this again
    /// after an error. An error of kind [`ErrorKind::Exists`] means that the transaction was rolled
    /// back before.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the transaction may or may not be committed. Call this again: the
    /// message is stored in its queue only once. If the transaction stays open, the broker checks
    /// back.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use ringmq::Message;
    /// # async fn example(producer: ringmq::Producer) -> ringmq::Result<()> {
    /// let transaction = producer.begin(Message::new("payments", "order 42 is paid")).await?;
    /// // Commit the local transaction here.
    /// let receipt = transaction.commit().await?;
    /// println!("stored at offset {}", receipt.offset);
    /// # Ok(()) }
    /// ```
    pub async fn commit(&self) -> Result<SendReceipt> {
        let ended = self.location.resolve(&self.rpc, Outcome::Committed).await?;
        Ok(SendReceipt {
            message_id: self.message_id,
            queue: Arc::clone(&self.queue),
            offset: ended.offset,
            status: SendStatus::SendOk,
            due_ms_and_position: None,
            shard_and_position: None,
        })
    }

    /// Discards the message. It is never delivered.
    ///
    /// It is safe to call this again after an error. An error of kind [`ErrorKind::Exists`] means
    /// that the transaction was committed before.
    pub async fn rollback(&self) -> Result<()> {
        self.location.resolve(&self.rpc, Outcome::RolledBack).await.map(drop)
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("id", &self.id())
            .field("queue", &self.queue)
            .field("message_id", &self.message_id)
            .finish_non_exhaustive()
    }
}

/// The error for a transaction that was already resolved the other way.
fn conflicting_outcome_error(id: &StoredMessageId, decided: Outcome) -> Error {
    let text = match decided {
        Outcome::Committed => "the transaction was committed before",
        _ => "the transaction was rolled back before",
    };
    Error::new(ErrorKind::Exists, "end a transaction", text).on(id.to_string())
}
