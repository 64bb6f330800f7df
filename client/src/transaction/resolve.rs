//! Commits and rolls back transactions.

use super::conflicting_outcome_error;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::rpc::BrokerRpc;
use crate::types::{MessageId, StoredMessageId};
use ringmq_schema::limits::FOLLOWING_COMMITS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::stored_id::StoredId;
use ringmq_schema::transaction::{
    EndTransaction, EndTransactionAnswer, EndTransactionArgs, Outcome, TransactionRef,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

const END: &str = "end a transaction";
/// Backoff before a commit or rollback is sent again when it is unknown whether it arrived.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Where the half message of a transaction is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransactionLocation {
    pub(crate) broker: Arc<str>,
    /// Number of shards of the broker.
    pub(crate) broker_shard_count: u16,
    pub(crate) half_message_id: StoredId,
    /// Distinguishes the transaction from a later one at the same log position, after the broker
    /// was restored.
    pub(crate) message_id: Option<MessageId>,
}

/// A broker's response to a commit or rollback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResolvedTransaction {
    pub(crate) topic: String,
    /// The broker in the queue's name, if the queue has moved.
    pub(crate) origin_broker_if_moved: Option<Arc<str>>,
    pub(crate) queue: u32,
    /// Offset of the delivered message.
    pub(crate) offset: u64,
    /// How many of the following transactions were committed with it.
    pub(crate) also_committed_count: usize,
}

impl TransactionLocation {
    pub(crate) fn from_number(broker: &Arc<str>, shards: u16, number: u64) -> TransactionLocation {
        TransactionLocation {
            broker: Arc::clone(broker),
            broker_shard_count: shards,
            half_message_id: StoredId::from_number(number, shards),
            message_id: None,
        }
    }

    pub(crate) fn packed_shard_and_position(&self) -> u64 {
        self.half_message_id.to_number(self.broker_shard_count)
    }

    pub(crate) fn id(&self) -> StoredMessageId {
        StoredMessageId::new(
            Arc::clone(&self.broker),
            self.half_message_id.shard,
            self.half_message_id.position,
        )
    }

    /// Commits or rolls back the transaction. Retries within the timeout even if the request may
    /// have arrived: the first one decides, and later ones get its outcome.
    pub(crate) async fn resolve(
        &self,
        rpc: &BrokerRpc,
        outcome: Outcome,
    ) -> Result<ResolvedTransaction> {
        self.resolve_with_following_commits(rpc, outcome, &[]).await
    }

    /// Commits transactions of one shard in this order, as many with each request as the broker takes.
    pub(crate) async fn commit_all(rpc: &BrokerRpc, mut all: &[TransactionLocation]) -> Result<()> {
        while let Some((first, rest)) = all.split_first() {
            let following = rest.iter().take(FOLLOWING_COMMITS_MAX).map(|it| {
                let id = it.message_id.map_or(0, |id| u128::from_be_bytes(id.0));
                TransactionRef::new(it.packed_shard_and_position(), (id >> 64) as u64, id as u64)
            });
            let following: Vec<_> = following.collect();
            let resolved =
                first.resolve_with_following_commits(rpc, Outcome::Committed, &following).await?;
            all = &rest[resolved.also_committed_count.min(following.len())..];
        }
        Ok(())
    }

    async fn resolve_with_following_commits(
        &self,
        rpc: &BrokerRpc,
        outcome: Outcome,
        following: &[TransactionRef],
    ) -> Result<ResolvedTransaction> {
        let deadline = Instant::now() + rpc.timeout;
        let mut maybe_resolved = false;
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let rpc = BrokerRpc { pool: Arc::clone(&rpc.pool), timeout };
            let request =
                RequestHeader::new(Opcode::EndTransaction, END).shard(self.half_message_id.shard);
            let call = rpc.call(&self.broker, request, |fbb| {
                let message_id = self.message_id.map(|id| fbb.create_vector(&id.0));
                let following = (!following.is_empty()).then(|| fbb.create_vector(following));
                let args = EndTransactionArgs {
                    transaction: self.packed_shard_and_position(),
                    outcome,
                    message_id,
                    following,
                };
                EndTransaction::create(fbb, &args)
            });
            let response = match call.await {
                Ok(response) => response,
                Err(error) if error.kind() == ErrorKind::Unknown && timeout > RETRY_BACKOFF => {
                    maybe_resolved = true;
                    tokio::time::sleep(RETRY_BACKOFF).await;
                    continue;
                }
                Err(error) => {
                    let error = error.on(self.id().to_string());
                    let is_unresponsive =
                        matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::Timeout);
                    if !maybe_resolved || !is_unresponsive {
                        return Err(error);
                    }
                    let text = format!("the broker may have done it, and then: {error}");
                    let unknown = Error::new(ErrorKind::Unknown, END, text);
                    return Err(unknown.on(self.id().to_string()).caused_by(error));
                }
            };
            let table = response.read::<EndTransactionAnswer<'_>>(END)?;
            if table.outcome() != outcome {
                return Err(conflicting_outcome_error(&self.id(), table.outcome()));
            }
            return Ok(ResolvedTransaction {
                topic: table.topic().unwrap_or_default().to_owned(),
                queue: table.queue(),
                origin_broker_if_moved: table.broker().map(Arc::from),
                offset: table.offset(),
                also_committed_count: table.following_offsets().map_or(0, |offsets| offsets.len()),
            });
        }
    }
}
