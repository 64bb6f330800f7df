//! Messages that are with a client. They stay hidden from others for as long as it is connected, because JMS
//! knows no time in which a message must be processed.
//!
//! Invariant: a message is not hidden again once its client has said what became of it.

use super::Amqp;
use super::expiry::{count_expired, is_expired};
use super::outgoing::{Done, Ending, Receipt, Settled};
use ringmq::gateway::nack;
use ringmq::{GroupAccess, Queue, ReceiptHandle, Received, Record, Result};
use ringmq_gateway_base::invisible::until_settled;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// A message that belongs to a transaction stays hidden for this long while that is committed. If the gateway
/// dies meanwhile, another one has this time to finish.
const COMMITTING: Duration = Duration::from_secs(60);
/// A client gives messages back together, and each has a task of its own: all of them are there after this time.
const TOGETHER: Duration = Duration::from_millis(2);
/// Pause before a message is offered again that reached a client which has declined it.
const DECLINED: Duration = Duration::from_millis(200);
/// What the last error of a dead letter says.
const ERROR: &str = "a JMS client gave it up";

/// A message for a client.
pub(super) enum Taken {
    /// It belongs to a group.
    Popped(Box<Received>),
    /// It belongs to nobody. With earlier attempts of the same client.
    Read(Record, u32),
}

impl Taken {
    pub(super) fn record(&self) -> &Record {
        match self {
            Taken::Popped(received) => received.record(),
            Taken::Read(record, _) => record,
        }
    }

    /// How often it was delivered before.
    pub(super) fn attempts(&self) -> u32 {
        match self {
            Taken::Popped(received) => received.record().delivery_attempt().saturating_sub(1),
            Taken::Read(_, attempts) => *attempts,
        }
    }
}

/// To whom messages go back.
pub(super) enum Owner {
    /// To a group that consumes this topic.
    Group { amqp: Arc<Amqp>, group: GroupAccess, name: Arc<str>, topic: Arc<str> },
    /// To the same client, which reads without a group.
    Client(mpsc::UnboundedSender<(Record, u32)>),
}

/// Messages to give back, by queue and offset, and whether they count as an attempt.
type Unwanted = BTreeMap<Place, (ReceiptHandle, bool)>;
/// The broker, queue and offset of a message.
type Place = (Arc<str>, u32, u64);

fn place_of(handle: &ReceiptHandle) -> Place {
    let (queue, offset) = handle.place();
    (Arc::clone(handle.broker()), queue, offset)
}

/// Messages of one link that its client has not settled.
pub(super) struct Held {
    owner: Owner,
    most: u32,
    places: Arc<Semaphore>,
    /// The client has settled one.
    settled: Notify,
    /// Those to give back, by queue and offset.
    unwanted: Mutex<Unwanted>,
    /// Locked while one is given back.
    returning: tokio::sync::Mutex<()>,
    /// As in [`Done`].
    returns: watch::Sender<()>,
    /// Those that the client does not want again.
    declined: Mutex<BTreeSet<Place>>,
}

impl Held {
    pub(super) fn new(owner: Owner, most: usize) -> Arc<Held> {
        let most = most.clamp(1, u32::MAX as usize / 8);
        let places = Arc::new(Semaphore::new(most));
        let (settled, unwanted, returning, returns, declined) = Default::default();
        Arc::new(Held {
            owner,
            most: most as u32,
            places,
            settled,
            unwanted,
            returning,
            returns,
            declined,
        })
    }

    /// From how many earlier attempts on a message is near to becoming a dead letter.
    pub(super) async fn suspect_from(&self) -> u32 {
        let Owner::Group { amqp, name, .. } = &self.owner else { return u32::MAX };
        let group = amqp.admin.describe_group(name).await;
        group.map_or(1, |group| u32::from(group.settings.max_attempts / 2).max(1))
    }

    pub(super) fn count(&self) -> usize {
        self.most as usize - self.places.available_permits()
    }

    /// Messages that the client may still get. Waits for at least one.
    pub(super) async fn room(&self) -> usize {
        // The semaphore is never closed.
        drop(self.places.acquire().await);
        self.places.available_permits()
    }

    /// Whether the client may get no more.
    pub(super) fn is_full(&self) -> bool {
        self.places.available_permits() == 0
    }

    /// Takes out the messages that a committed transaction has consumed.
    pub(super) fn take_consumed(&self, messages: &mut Vec<Taken>) -> Vec<Taken> {
        let Owner::Group { amqp, name, .. } = &self.owner else { return Vec::new() };
        let handle = |message: &Taken| match message {
            Taken::Popped(received) if message.attempts() > 0 => Some(received.handle()),
            _ => None,
        };
        let again: Vec<_> = messages.iter().filter_map(handle).collect();
        let consumed = amqp.decisions.consumed(name, &again);
        let is_consumed = |one: &mut Taken| handle(one).is_some_and(|it| consumed.contains(&it));
        messages.extract_if(.., is_consumed).collect()
    }

    /// Notes that the client does not want a message again, unless it has declined too many.
    fn decline(&self, handle: &ReceiptHandle) -> bool {
        let mut declined = self.declined.lock().expect("nothing panics with it locked");
        declined.len() < self.most as usize && declined.insert(place_of(handle))
    }

    /// Leaves the messages to others that the client has declined. Each time counts as an attempt, so one
    /// that nobody takes becomes a dead letter.
    pub(super) async fn pass_on_declined(&self, messages: &mut Vec<Taken>) {
        let Owner::Group { group, .. } = &self.owner else { return };
        let passed: Vec<Taken> = {
            let declined = self.declined.lock().expect("nothing panics with it locked");
            let is_declined = |one: &mut Taken| matches!(one, Taken::Popped(it) if !declined.is_empty() && declined.contains(&place_of(&it.handle())));
            messages.extract_if(.., is_declined).collect()
        };
        for message in passed {
            if let Taken::Popped(received) = message
                && let Err(error) = group.hide(&received.handle(), DECLINED).await
            {
                tracing::debug!(%error, "a declined message is redelivered after its invisible time");
            }
        }
    }

    /// Waits until the client settles a message.
    pub(super) async fn settled(&self) {
        self.settled.notified().await;
    }

    /// Waits until the messages that the client has released can be received again.
    pub(super) async fn released(&self) {
        self.returns.closed().await;
    }

    /// Waits until others can have every message that the client has not settled.
    pub(super) async fn returned(&self) {
        drop(self.places.acquire_many(self.most).await);
    }

    /// Keeps a message for the client until it says what became of it.
    /// The second result ends when that is done.
    pub(super) async fn keep(self: &Arc<Held>, message: Taken) -> (Done, JoinHandle<()>) {
        let place = Arc::clone(&self.places).acquire_owned().await;
        let (done, ended) = oneshot::channel();
        let held = Arc::clone(self);
        let keeping = match message {
            Taken::Popped(received) => {
                // The message itself would keep many others in memory.
                let handle = received.handle();
                tokio::spawn(async move {
                    if let Err(error) = held.wait(handle, ended).await {
                        tracing::debug!(%error, "a message will be redelivered after its invisible \
                            time");
                    }
                    drop(place);
                })
            }
            Taken::Read(record, attempts) => tokio::spawn(async move {
                let (ending, _returning) = ended.await.unwrap_or((Ending::Released, None));
                held.settled.notify_one();
                held.give_back(record, attempts, ending);
                drop(place);
            }),
        };
        (Done { ending: done, returns: self.returns.clone() }, keeping)
    }

    /// Gives a message that belongs to nobody back to the client, if it wants that.
    fn give_back(&self, record: Record, attempts: u32, ending: Ending) {
        let attempts = match ending {
            Ending::Accepted | Ending::Buried | Ending::Elsewhere => return,
            // A gateway that dies takes the client with it, and all that only the client has.
            Ending::Promised(promise) => return drop(promise.send(None)),
            Ending::Released => attempts,
            Ending::Failed | Ending::Undone(_) => attempts + 1,
        };
        if let Owner::Client(client) = &self.owner {
            // The client may have left.
            let _ = client.send((record, attempts));
        }
    }

    /// Lets the group have a message again. A waiting consumer gets each at once, so they are given back in the
    /// order of their queue.
    async fn return_to(
        &self,
        group: &GroupAccess,
        handle: &ReceiptHandle,
        is_attempt: bool,
    ) -> Result<()> {
        let place = place_of(handle);
        self.unwanted().insert(place.clone(), (handle.clone(), is_attempt));
        tokio::time::sleep(TOGETHER).await;
        let _turn = self.returning.lock().await;
        while self.unwanted().contains_key(&place) {
            let first = self.unwanted().pop_first();
            match first {
                Some((_, (first, true))) => nack(group, &first).await?,
                Some((_, (first, false))) => group.give_back(&first).await?,
                None => break,
            }
        }
        Ok(())
    }

    fn unwanted(&self) -> MutexGuard<'_, Unwanted> {
        self.unwanted.lock().expect("nothing panics with it locked")
    }

    async fn wait(
        &self,
        mut handle: ReceiptHandle,
        ended: oneshot::Receiver<Settled>,
    ) -> Result<()> {
        let Owner::Group { amqp, group, name, topic } = &self.owner else { return Ok(()) };
        let ending = until_settled(&mut (group, &mut handle), ended).await;
        let (ending, _returning) = ending.unwrap_or((Ending::Released, None));
        self.settled.notify_one();
        match ending {
            Ending::Accepted => group.ack(&handle).await,
            Ending::Released => self.return_to(group, &handle, false).await,
            Ending::Failed => self.return_to(group, &handle, true).await,
            Ending::Undone(done) => {
                let returned = self.return_to(group, &handle, true).await;
                // The connection may have ended.
                let _ = done.send(());
                returned
            }
            Ending::Elsewhere if self.decline(&handle) => {
                self.return_to(group, &handle, true).await
            }
            Ending::Buried | Ending::Elsewhere => bury(amqp, group, topic, &handle).await,
            Ending::Promised(promise) => {
                let handle = group.hide(&handle, COMMITTING).await?;
                let receipt = Receipt { group: Arc::clone(name), handle };
                // Whoever commits waits for all of them.
                let _ = promise.send(Some(receipt));
                Ok(())
            }
        }
    }
}

/// Makes a dead letter of a message. A gateway that is killed in between leaves a copy with the group.
async fn bury(
    amqp: &Amqp,
    group: &GroupAccess,
    topic: &Arc<str>,
    handle: &ReceiptHandle,
) -> Result<()> {
    let (queue, offset) = handle.place();
    let queue = Queue::new(&**topic, Arc::clone(handle.broker()), queue);
    let found = amqp.admin.pull(&queue, offset, 1).await?;
    let record = found.records.first().filter(|record| record.offset() == offset);
    // What nobody wants any more is no dead letter.
    match record {
        Some(record) if is_expired(record) => count_expired(amqp, topic, 1),
        Some(record) => _ = group.return_message(record, None, true, ERROR).await?,
        None => {}
    }
    group.ack(handle).await
}
