//! Transactions of one connection: what a client sent and consumed in each, until it is committed or rolled back.
//!
//! Messages that a client sends are stored at once, as half messages. Messages that it consumes
//! stay invisible to other consumers.
//!
//! Invariants:
//! - a commit is confirmed when the decision is durable, and never if a part of the transaction is
//!   missing;
//! - a transaction that is older than its timeout is rolled back. Only then do brokers check back,
//!   so no other gateway decides before this one.

use super::AmqpState;
use super::charges::StorageQuotaCharge;
use super::decisions::CommitDecision;
use super::error::{AmqpCondition, AmqpError};
use super::outgoing::{GroupReceipt, Settlement, SettlementSender};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq::gateway::{any_type, delayed_half, nack};
use ringmq::{Message, Producer, Record, Resolution, Transaction};
use ringmq_gateway_base::users::UserClient;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The producer group of all AMQP transactions.
const PRODUCER_GROUP: &str = "AMQP";
/// The property that holds a message's transaction id.
const ID_PROPERTY: &str = "amqp.transaction";
/// Brokers check back this long after the transaction's timeout, because clocks may differ.
const CHECK_BACK_MARGIN: Duration = Duration::from_secs(60);

/// The transactions of a connection, by id.
#[derive(Default)]
pub(super) struct AmqpTransactions(HashMap<Bytes, AmqpTransaction>);

/// The messages sent and consumed in one open transaction.
#[derive(Default)]
pub(super) struct AmqpTransaction {
    /// When the first message was sent in it.
    first_sent_at: Option<Instant>,
    /// The number of messages sent. `half_messages_by_sequence` has the stored ones, by sequence number.
    sent_count: u64,
    half_messages_by_sequence: BTreeMap<u64, Transaction>,
    /// Why a message is missing.
    send_error: Option<AmqpError>,
    deferred_settlements: Vec<(Settlement, Option<SettlementSender>)>,
    /// Set once the client has requested the commit or rollback.
    discharge: Option<oneshot::Sender<AmqpTransaction>>,
}

fn unknown_transaction() -> AmqpError {
    AmqpError::new(AmqpCondition::UnknownTransaction, "the connection has no such transaction")
}

impl AmqpTransactions {
    /// Begins a transaction. Returns its id.
    pub(super) fn declare(&mut self, max_open: usize) -> Result<Bytes, AmqpError> {
        if self.0.len() >= max_open {
            let text = format!("a connection has at most {max_open} transactions");
            return Err(AmqpError::new(AmqpCondition::ResourceLimit, text));
        }
        let mut id = [0; 16];
        let filled = SystemRandom::new().fill(&mut id);
        let no_random =
            |_| AmqpError::new(AmqpCondition::Internal, "the host has no random numbers");
        filled.map_err(no_random)?;
        let id = Bytes::copy_from_slice(&id);
        self.0.insert(id.clone(), AmqpTransaction::default());
        Ok(id)
    }

    /// Registers a message that is about to be stored. Returns its sequence number in the
    /// transaction.
    pub(super) fn begin_send(&mut self, id: &Bytes) -> Result<u64, AmqpError> {
        let txn = self.0.get_mut(id).ok_or_else(unknown_transaction)?;
        txn.first_sent_at.get_or_insert_with(Instant::now);
        txn.sent_count += 1;
        Ok(txn.sent_count)
    }

    /// Records the result of storing a half message.
    pub(super) fn complete_send(
        &mut self,
        id: &Bytes,
        sequence: u64,
        stored: Result<Transaction, AmqpError>,
    ) -> Result<(), AmqpError> {
        let Some(txn) = self.0.get_mut(id) else { return Err(unknown_transaction()) };
        let result = stored.as_ref().map(drop).map_err(Clone::clone);
        match stored {
            Ok(transaction) => drop(txn.half_messages_by_sequence.insert(sequence, transaction)),
            Err(error) => {
                txn.sent_count -= 1;
                txn.send_error.get_or_insert(error);
            }
        }
        self.discharge_if_complete(id);
        result
    }

    /// Records that a message of a transaction is missing, so that it cannot be committed.
    pub(super) fn mark_failed(&mut self, id: &Bytes, error: AmqpError) {
        if let Some(txn) = self.0.get_mut(id) {
            txn.send_error.get_or_insert(error);
        }
    }

    /// Defers a client's settlement until the transaction commits.
    pub(super) fn enlist_settlement(
        &mut self,
        id: &Bytes,
        settlement: Settlement,
        settler: Option<SettlementSender>,
    ) {
        // If the transaction is unknown, dropping the sender releases the message.
        if let Some(txn) = self.0.get_mut(id) {
            txn.deferred_settlements.push((settlement, settler));
        }
    }

    /// Starts a commit or rollback. The receiver yields the transaction once all its messages are
    /// stored.
    pub(super) fn discharge(
        &mut self,
        id: &Bytes,
    ) -> Result<oneshot::Receiver<AmqpTransaction>, AmqpError> {
        let txn = self.0.get_mut(id).ok_or_else(unknown_transaction)?;
        let (sender, receiver) = oneshot::channel();
        txn.discharge = Some(sender);
        self.discharge_if_complete(id);
        Ok(receiver)
    }

    /// Rolls back all open transactions, because their connection has ended.
    pub(super) async fn roll_back_all(self) {
        join_all(self.0.into_values().map(AmqpTransaction::roll_back)).await;
    }

    fn discharge_if_complete(&mut self, id: &Bytes) {
        let is_complete = |txn: &AmqpTransaction| {
            txn.discharge.is_some() && txn.half_messages_by_sequence.len() as u64 == txn.sent_count
        };
        if self.0.get(id).is_some_and(is_complete)
            && let Some(mut txn) = self.0.remove(id)
            && let Some(sender) = txn.discharge.take()
        {
            // The receiver is gone only if the connection has ended.
            let _ = sender.send(txn);
        }
    }
}

impl AmqpTransaction {
    /// Commits everything, or nothing.
    pub(super) async fn commit(mut self, amqp: &AmqpState, id: &Bytes) -> Result<(), AmqpError> {
        if let Some(error) = self.send_error.take() {
            self.roll_back().await;
            let text = format!("a message of the transaction is missing: {}", error.text);
            return Err(AmqpError::new(AmqpCondition::Rollback, text));
        }
        let consumed = std::mem::take(&mut self.deferred_settlements);
        let prepared = join_all(
            consumed
                .into_iter()
                .map(|(settlement, settler)| take_receipt_for_commit(settlement, settler)),
        );
        let prepared = prepared.await;
        let is_complete = prepared.iter().all(Result::is_ok);
        let receipts: Vec<GroupReceipt> = prepared.into_iter().flatten().flatten().collect();
        let timeout = amqp.config.amqp_transaction_timeout;
        if !is_complete || self.first_sent_at.is_some_and(|begun| begun.elapsed() > timeout) {
            release_consumed(amqp, receipts).await;
            self.roll_back().await;
            let text = match is_complete {
                true => format!("the transaction took longer than {timeout:?}"),
                false => "a message of the transaction cannot be consumed: its broker is not \
                          responding, or another consumer has it"
                    .to_owned(),
            };
            return Err(AmqpError::new(AmqpCondition::Rollback, text));
        }
        let id = HEXLOWER.encode(id);
        CommitDecision::new(id, self.half_messages_by_sequence.into_values(), &receipts)
            .store_and_apply(amqp)
            .await
    }

    /// Discards the sent messages, and releases the consumed ones.
    pub(super) async fn roll_back(self) {
        // Released in order, and before the rollback is confirmed to the client.
        for settler in self.deferred_settlements.into_iter().filter_map(|(_, settler)| settler) {
            let (released_tx, released_rx) = oneshot::channel();
            if settler.send(Settlement::RolledBack(released_tx)).is_ok() {
                let _ = released_rx.await;
            }
        }
        for ended in
            join_all(self.half_messages_by_sequence.values().map(Transaction::rollback)).await
        {
            if let Err(error) = ended {
                tracing::debug!(%error, "a transaction is rolled back later");
            }
        }
    }
}

/// Hands a consumed message to the transaction. `None`: it needs no acknowledgement.
async fn take_receipt_for_commit(
    settlement: Settlement,
    settler: Option<SettlementSender>,
) -> Result<Option<GroupReceipt>, ()> {
    let Some(settler) = settler else { return Ok(None) };
    if !matches!(settlement, Settlement::Accepted) {
        // A rejection or release takes effect whether or not the transaction commits.
        return settler.send(settlement).map(|()| None);
    }
    let (receipt_tx, receipt_rx) = oneshot::channel();
    settler.send(Settlement::EnlistedInTransaction(receipt_tx))?;
    receipt_rx.await.map_err(drop)
}

/// Releases the consumed messages of a transaction that does not commit.
async fn release_consumed(amqp: &AmqpState, receipts: Vec<GroupReceipt>) {
    let released = receipts.iter().map(|GroupReceipt { group, handle }| async {
        nack(&amqp.group_access(&amqp.own_client, group), handle).await
    });
    for error in join_all(released).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "a message will be redelivered after its invisible time");
    }
}

/// Stores a half message, which consumers do not see before its transaction commits.
pub(super) async fn store_half_message(
    amqp: Arc<AmqpState>,
    user_client: Arc<UserClient>,
    id: Bytes,
    mut message: Message,
    charge: Option<StorageQuotaCharge>,
) -> Result<Transaction, AmqpError> {
    if let Some(charge) = charge {
        message = Box::pin(charge.apply(&amqp, message)).await?;
    }
    let after = amqp.config.amqp_transaction_timeout + CHECK_BACK_MARGIN;
    let message =
        delayed_half(message).property(ID_PROPERTY, HEXLOWER.encode(&id)).check_after(after);
    Ok(transactional_producer(&amqp, &user_client).await?.begin(message).await?)
}

/// The producer that begins transactions with the permissions of a user.
async fn transactional_producer<'a>(
    amqp: &Arc<AmqpState>,
    user_client: &'a UserClient,
) -> ringmq::Result<&'a Producer> {
    let weak = Arc::downgrade(amqp);
    let check_back = move |record: Record| {
        let amqp = weak.upgrade();
        async move {
            let (Some(amqp), Some(id)) = (amqp, record.property(ID_PROPERTY)) else {
                return Resolution::Unknown;
            };
            match amqp.commit_decisions.is_committed(&amqp, id).await {
                Ok(true) => Resolution::Commit,
                // The gateway that began the transaction can no longer commit it.
                Ok(false) => Resolution::Rollback,
                Err(_) => Resolution::Unknown,
            }
        }
    };
    let timeout = amqp.config.mqtt_send_timeout;
    // JMS has transactions on every destination.
    let build = || {
        any_type(user_client.ordered_producer(PRODUCER_GROUP, &amqp.config), true)
            .timeout(timeout)
            .transactional(check_back)
            .build()
    };
    user_client.transactional_producer.get_or_try_init(build).await
}

/// Resolves the transactions of dead gateways: decided ones at once, and the others when brokers
/// check back.
pub(crate) async fn resolve_orphaned_transactions(amqp: &Arc<AmqpState>) -> ringmq::Result<()> {
    amqp.commit_decisions.apply_dead_gateway_decisions(amqp).await?;
    let open = amqp.admin.open_transactions(100).await?;
    if open.iter().any(|open| open.producer_group == PRODUCER_GROUP) {
        transactional_producer(amqp, &amqp.own_client).await?;
    }
    Ok(())
}
