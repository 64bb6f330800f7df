//! Transactions of one connection: what a client sent and consumed in each, until it is committed or rolled back.
//!
//! Messages that a client sends are stored at once, and nobody sees them before the commit. Those that it
//! consumes stay hidden from others.
//!
//! Invariants:
//! - a commit is answered when the decision is durable, and never if a part of the transaction is missing;
//! - a transaction that is older than its limit is rolled back. Only then do brokers ask for it, so no other
//!   gateway decides before this one.

use super::Amqp;
use super::charges::Charge;
use super::decisions::Decision;
use super::outgoing::{Done, Ending, Receipt};
use super::refusal::{Condition, Refusal};
use bytes::Bytes;
use futures_util::future::join_all;
use ring::rand::{SecureRandom, SystemRandom};
use ringmq::gateway::{any_type, delayed_half, nack};
use ringmq::{Message, Producer, Record, Resolution, Transaction};
use ringmq_gateway_base::users::Agent;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Producers of transactions have this group.
const GROUP: &str = "AMQP";
/// Names the transaction of a message.
const ID: &str = "amqp.transaction";
/// Brokers ask for a transaction this long after it must have ended: clocks may differ.
const SLACK: Duration = Duration::from_secs(60);

/// The transactions of a connection, by id.
#[derive(Default)]
pub(super) struct Transactions(HashMap<Bytes, Work>);

/// What belongs to one transaction.
#[derive(Default)]
pub(super) struct Work {
    /// When the first message was sent in it.
    begun: Option<Instant>,
    /// Number of messages that were sent, and those that are stored.
    sent: u64,
    stored: BTreeMap<u64, Transaction>,
    /// Why a message is missing.
    failed: Option<Refusal>,
    consumed: Vec<(Ending, Option<Done>)>,
    /// The client waits for its end.
    ending: Option<oneshot::Sender<Work>>,
}

fn unknown() -> Refusal {
    Refusal::new(Condition::UnknownTransaction, "the connection has no such transaction")
}

impl Transactions {
    /// Begins a transaction. Returns its id.
    pub(super) fn declare(&mut self, most: usize) -> Result<Bytes, Refusal> {
        if self.0.len() >= most {
            let text = format!("a connection has at most {most} transactions");
            return Err(Refusal::new(Condition::ResourceLimit, text));
        }
        let mut id = [0; 16];
        let filled = SystemRandom::new().fill(&mut id);
        let no_random = |_| Refusal::new(Condition::Internal, "the host has no random numbers");
        filled.map_err(no_random)?;
        let id = Bytes::copy_from_slice(&id);
        self.0.insert(id.clone(), Work::default());
        Ok(id)
    }

    /// A message is about to be stored. Returns its number in the transaction.
    pub(super) fn begin(&mut self, id: &Bytes) -> Result<u64, Refusal> {
        let work = self.0.get_mut(id).ok_or_else(unknown)?;
        work.begun.get_or_insert_with(Instant::now);
        work.sent += 1;
        Ok(work.sent)
    }

    /// A message is stored, or could not be.
    pub(super) fn stored(
        &mut self,
        id: &Bytes,
        number: u64,
        stored: Result<Transaction, Refusal>,
    ) -> Result<(), Refusal> {
        let Some(work) = self.0.get_mut(id) else { return Err(unknown()) };
        let answer = stored.as_ref().map(drop).map_err(Clone::clone);
        match stored {
            Ok(transaction) => drop(work.stored.insert(number, transaction)),
            Err(refusal) => {
                work.sent -= 1;
                work.failed.get_or_insert(refusal);
            }
        }
        self.end_complete(id);
        answer
    }

    /// A message of a transaction is missing, so it cannot be committed.
    pub(super) fn spoil(&mut self, id: &Bytes, refusal: Refusal) {
        if let Some(work) = self.0.get_mut(id) {
            work.failed.get_or_insert(refusal);
        }
    }

    /// What a client says about a message counts with the transaction.
    pub(super) fn promise(&mut self, id: &Bytes, ending: Ending, done: Option<Done>) {
        // Without the transaction, others get the message.
        if let Some(work) = self.0.get_mut(id) {
            work.consumed.push((ending, done));
        }
    }

    /// Ends a transaction. It comes when all its messages are stored.
    pub(super) fn discharge(&mut self, id: &Bytes) -> Result<oneshot::Receiver<Work>, Refusal> {
        let work = self.0.get_mut(id).ok_or_else(unknown)?;
        let (ending, ended) = oneshot::channel();
        work.ending = Some(ending);
        self.end_complete(id);
        Ok(ended)
    }

    /// The connection has ended, and nobody can commit what it began.
    pub(super) async fn roll_back(self) {
        join_all(self.0.into_values().map(Work::roll_back)).await;
    }

    fn end_complete(&mut self, id: &Bytes) {
        let is_complete =
            |work: &Work| work.ending.is_some() && work.stored.len() as u64 == work.sent;
        if self.0.get(id).is_some_and(is_complete)
            && let Some(mut work) = self.0.remove(id)
            && let Some(ending) = work.ending.take()
        {
            // The connection waits for it, unless it ends itself.
            let _ = ending.send(work);
        }
    }
}

impl Work {
    /// Commits everything, or nothing.
    pub(super) async fn commit(mut self, amqp: &Amqp, id: &Bytes) -> Result<(), Refusal> {
        if let Some(refusal) = self.failed.take() {
            self.roll_back().await;
            let text = format!("a message of the transaction is missing: {}", refusal.text);
            return Err(Refusal::new(Condition::Rollback, text));
        }
        let consumed = std::mem::take(&mut self.consumed);
        let promised = join_all(consumed.into_iter().map(|(ending, done)| promised(ending, done)));
        let promised = promised.await;
        let is_whole = promised.iter().all(Result::is_ok);
        let receipts: Vec<Receipt> = promised.into_iter().flatten().flatten().collect();
        let limit = amqp.config.amqp_transaction_timeout;
        if !is_whole || self.begun.is_some_and(|begun| begun.elapsed() > limit) {
            release(amqp, receipts).await;
            self.roll_back().await;
            let text = match is_whole {
                true => format!("the transaction took longer than {limit:?}"),
                false => "a message of the transaction cannot be consumed: its broker is not \
                          responding, or another consumer has it"
                    .to_owned(),
            };
            return Err(Refusal::new(Condition::Rollback, text));
        }
        Decision::new(name(id), self.stored.into_values(), &receipts).carry_out(amqp).await
    }

    /// Nobody gets the messages that were sent, and others get those that were consumed.
    pub(super) async fn roll_back(self) {
        // In order, and before the client hears that it can have them again.
        for done in self.consumed.into_iter().filter_map(|(_, done)| done) {
            let (tell, undone) = oneshot::channel();
            if done.send(Ending::Undone(tell)).is_ok() {
                let _ = undone.await;
            }
        }
        for ended in join_all(self.stored.values().map(Transaction::rollback)).await {
            if let Err(error) = ended {
                tracing::debug!(%error, "a transaction is rolled back later");
            }
        }
    }
}

/// Hands a consumed message to the transaction. `None`: it needs no acknowledgement.
async fn promised(ending: Ending, done: Option<Done>) -> Result<Option<Receipt>, ()> {
    let Some(done) = done else { return Ok(None) };
    if !matches!(ending, Ending::Accepted) {
        // The client gives it up, or back: with or without the rest.
        return done.send(ending).map(|()| None);
    }
    let (promise, kept) = oneshot::channel();
    done.send(Ending::Promised(promise))?;
    kept.await.map_err(drop)
}

/// Lets groups have messages of a transaction that is not committed.
async fn release(amqp: &Amqp, receipts: Vec<Receipt>) {
    let released = receipts.iter().map(|Receipt { group, handle }| async {
        nack(&amqp.group(&amqp.own, group), handle).await
    });
    for error in join_all(released).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%error, "a message will be redelivered after its invisible time");
    }
}

/// The id as text.
fn name(id: &Bytes) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Stores a message that nobody sees before its transaction is committed.
pub(super) async fn store(
    amqp: Arc<Amqp>,
    agent: Arc<Agent>,
    id: Bytes,
    mut message: Message,
    charge: Option<Charge>,
) -> Result<Transaction, Refusal> {
    if let Some(charge) = charge {
        message = Box::pin(charge.apply(&amqp, message)).await?;
    }
    let after = amqp.config.amqp_transaction_timeout + SLACK;
    let message = delayed_half(message).property(ID, name(&id)).check_after(after);
    Ok(producer(&amqp, &agent).await?.begin(message).await?)
}

/// The producer that begins transactions with the rights of a user.
async fn producer<'a>(amqp: &Arc<Amqp>, agent: &'a Agent) -> ringmq::Result<&'a Producer> {
    let weak = Arc::downgrade(amqp);
    let check = move |record: Record| {
        let amqp = weak.upgrade();
        async move {
            let (Some(amqp), Some(id)) = (amqp, record.property(ID)) else {
                return Resolution::Unknown;
            };
            match amqp.decisions.has(&amqp, id).await {
                Ok(true) => Resolution::Commit,
                // Whoever began it cannot commit it any more.
                Ok(false) => Resolution::Rollback,
                Err(_) => Resolution::Unknown,
            }
        }
    };
    let limit = amqp.config.mqtt_send_timeout;
    // JMS has transactions on every destination.
    let build = || {
        any_type(agent.ordered(GROUP, &amqp.config), true)
            .timeout(limit)
            .transactional(check)
            .build()
    };
    agent.transactional.get_or_try_init(build).await
}

/// Finishes transactions of gateways that died: those that are decided at once, and the others when brokers
/// ask for them.
pub(crate) async fn take_over(amqp: &Arc<Amqp>) -> ringmq::Result<()> {
    amqp.decisions.look(amqp).await?;
    let open = amqp.admin.open_transactions(100).await?;
    if open.iter().any(|open| open.producer_group == GROUP) {
        producer(amqp, &amqp.own).await?;
    }
    Ok(())
}
