//! Ends transactions.

use super::decided_otherwise;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::rpc::Asker;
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
/// Pause before an end is sent again when it is unknown whether it arrived.
const PAUSE: Duration = Duration::from_millis(100);

/// Where a transaction is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransactionLocation {
    pub(crate) broker: Arc<str>,
    /// Number of shards of the broker.
    pub(crate) shards: u16,
    pub(crate) at: StoredId,
    /// Tells the transaction from a later one at the same place, after the broker was restored.
    pub(crate) message_id: Option<MessageId>,
}

/// How a transaction ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ended {
    pub(crate) topic: String,
    /// In the name of a queue that has moved.
    pub(crate) broker: Option<Arc<str>>,
    pub(crate) queue: u32,
    /// Offset of the delivered message.
    pub(crate) offset: u64,
    /// How many of the following transactions were committed with it.
    pub(crate) following: usize,
}

impl TransactionLocation {
    pub(crate) fn numbered(broker: &Arc<str>, shards: u16, number: u64) -> TransactionLocation {
        let at = StoredId::from_number(number, shards);
        TransactionLocation { broker: Arc::clone(broker), shards, at, message_id: None }
    }

    pub(crate) fn number(&self) -> u64 {
        self.at.number(self.shards)
    }

    pub(crate) fn id(&self) -> StoredMessageId {
        StoredMessageId::new(Arc::clone(&self.broker), self.at.shard, self.at.position)
    }

    /// Ends the transaction. Repeats the request within the limit even if it may have arrived: the
    /// first end decides, and later ones are told of it.
    pub(crate) async fn end(&self, asker: &Asker, outcome: Outcome) -> Result<Ended> {
        self.end_with(asker, outcome, &[]).await
    }

    /// Commits transactions of one shard in this order, as many with each request as the broker takes.
    pub(crate) async fn commit_all(asker: &Asker, mut all: &[TransactionLocation]) -> Result<()> {
        while let Some((first, rest)) = all.split_first() {
            let following = rest.iter().take(FOLLOWING_COMMITS_MAX).map(|it| {
                let id = it.message_id.map_or(0, |id| u128::from_be_bytes(id.0));
                TransactionRef::new(it.number(), (id >> 64) as u64, id as u64)
            });
            let following: Vec<_> = following.collect();
            let ended = first.end_with(asker, Outcome::Committed, &following).await?;
            all = &rest[ended.following.min(following.len())..];
        }
        Ok(())
    }

    async fn end_with(
        &self,
        asker: &Asker,
        outcome: Outcome,
        following: &[TransactionRef],
    ) -> Result<Ended> {
        let deadline = Instant::now() + asker.limit;
        let mut may_have_ended = false;
        loop {
            let limit = deadline.saturating_duration_since(Instant::now());
            let asker = Asker { pool: Arc::clone(&asker.pool), limit };
            let request = Request::new(Opcode::EndTransaction, END).shard(self.at.shard);
            let asked = asker.ask(&self.broker, request, |fbb| {
                let message_id = self.message_id.map(|id| fbb.create_vector(&id.0));
                let following = (!following.is_empty()).then(|| fbb.create_vector(following));
                let args = EndTransactionArgs {
                    transaction: self.number(),
                    outcome,
                    message_id,
                    following,
                };
                EndTransaction::create(fbb, &args)
            });
            let answer = match asked.await {
                Ok(answer) => answer,
                Err(error) if error.kind() == ErrorKind::Unknown && limit > PAUSE => {
                    may_have_ended = true;
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                Err(error) => {
                    let error = error.on(self.id().to_string());
                    let is_silence =
                        matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::Timeout);
                    if !may_have_ended || !is_silence {
                        return Err(error);
                    }
                    let text = format!("the broker may have done it, and then: {error}");
                    let unknown = Error::new(ErrorKind::Unknown, END, text);
                    return Err(unknown.on(self.id().to_string()).because(error));
                }
            };
            let table = answer.read::<EndTransactionAnswer<'_>>(END)?;
            if table.outcome() != outcome {
                return Err(decided_otherwise(&self.id(), table.outcome()));
            }
            return Ok(Ended {
                topic: table.topic().unwrap_or_default().to_owned(),
                queue: table.queue(),
                broker: table.broker().map(Arc::from),
                offset: table.offset(),
                following: table.following_offsets().map_or(0, |offsets| offsets.len()),
            });
        }
    }
}
