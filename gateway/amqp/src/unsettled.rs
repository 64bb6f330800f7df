//! Delivered messages that are not settled yet. They stay invisible to other consumers for as long
//! as the client is connected, because JMS has no processing deadline.
//!
//! Invariant: a message's invisible time is not renewed once its client has settled it.

use super::AmqpState;
use super::expiry::{is_expired, record_expired_drops};
use super::outgoing::{GroupReceipt, Settlement, SettlementSender, SettlementWithReleaseGuard};
use ringmq::gateway::nack;
use ringmq::{GroupAccess, Queue, ReceiptHandle, Received, Record, Result};
use ringmq_gateway_base::invisible::renew_until_settled;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// Invisible time of a consumed message while its transaction commits. If the gateway crashes
/// meanwhile, another one has this long to finish.
const COMMIT_INVISIBLE_TIME: Duration = Duration::from_secs(60);
/// How long releases are collected. A client releases messages together, but each has its own task.
const RELEASE_LINGER: Duration = Duration::from_millis(2);
/// Backoff before redelivery, when a message comes back to a client that has declined it.
const DECLINED_BACKOFF: Duration = Duration::from_millis(200);
/// The last error that is recorded in a dead letter.
const DEAD_LETTER_REASON: &str = "a JMS client gave it up";

/// A message received from the cluster for a client.
pub(super) enum FetchedMessage {
    /// Popped for a consumer group.
    Popped(Box<Received>),
    /// Read without a group, with the number of earlier attempts by the same client.
    ReadWithAttempts(Record, u32),
}

impl FetchedMessage {
    pub(super) fn record(&self) -> &Record {
        match self {
            FetchedMessage::Popped(received) => received.record(),
            FetchedMessage::ReadWithAttempts(record, _) => record,
        }
    }

    /// How often it was delivered before.
    pub(super) fn previous_deliveries(&self) -> u32 {
        match self {
            FetchedMessage::Popped(received) => {
                received.record().delivery_attempt().saturating_sub(1)
            }
            FetchedMessage::ReadWithAttempts(_, attempts) => *attempts,
        }
    }
}

/// Where released messages go.
pub(super) enum ReleaseTarget {
    /// To a group that consumes this topic.
    Group { amqp: Arc<AmqpState>, group: GroupAccess, name: Arc<str>, topic: Arc<str> },
    /// To the same client, which reads without a group.
    SameClient(mpsc::UnboundedSender<(Record, u32)>),
}

/// Messages to release, by queue and offset, and whether they count as an attempt.
type PendingReleases = BTreeMap<MessageLocation, (ReceiptHandle, bool)>;
/// The broker, queue and offset of a message.
type MessageLocation = (Arc<str>, u32, u64);

fn location_of(handle: &ReceiptHandle) -> MessageLocation {
    let (queue, offset) = handle.place();
    (Arc::clone(handle.broker()), queue, offset)
}

/// Messages of one link that its client has not settled.
pub(super) struct UnsettledMessages {
    target: ReleaseTarget,
    max_count: u32,
    permits: Arc<Semaphore>,
    /// Notified when the client settles a message.
    settled: Notify,
    pending_releases: Mutex<PendingReleases>,
    /// Held while a message is released, so that releases stay in order.
    release_lock: tokio::sync::Mutex<()>,
    /// Has a receiver for each message that is being released.
    releases_in_flight: watch::Sender<()>,
    /// Messages that the client marked as undeliverable here.
    undeliverable_here: Mutex<BTreeSet<MessageLocation>>,
}

impl UnsettledMessages {
    pub(super) fn new(target: ReleaseTarget, max_count: usize) -> Arc<UnsettledMessages> {
        let max_count = max_count.clamp(1, u32::MAX as usize / 8);
        let (settled, pending_releases, release_lock, releases, declined) = Default::default();
        Arc::new(UnsettledMessages {
            target,
            max_count: max_count as u32,
            permits: Arc::new(Semaphore::new(max_count)),
            settled,
            pending_releases,
            release_lock,
            releases_in_flight: releases,
            undeliverable_here: declined,
        })
    }

    /// The number of attempts from which a message is a suspected poison message: half the group's
    /// maximum.
    pub(super) async fn poison_attempt_threshold(&self) -> u32 {
        let ReleaseTarget::Group { amqp, name, .. } = &self.target else { return u32::MAX };
        let group = amqp.admin.describe_group(name).await;
        group.map_or(1, |group| u32::from(group.settings.max_attempts / 2).max(1))
    }

    pub(super) fn count(&self) -> usize {
        self.max_count as usize - self.permits.available_permits()
    }

    /// Waits until the client may get a message. Returns how many it may get.
    pub(super) async fn wait_for_capacity(&self) -> usize {
        // The semaphore is never closed.
        drop(self.permits.acquire().await);
        self.permits.available_permits()
    }

    /// Whether the client may get no more.
    pub(super) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Takes out the messages that a committed transaction has consumed.
    pub(super) fn take_consumed_by_committed_txns(
        &self,
        messages: &mut Vec<FetchedMessage>,
    ) -> Vec<FetchedMessage> {
        let ReleaseTarget::Group { amqp, name, .. } = &self.target else { return Vec::new() };
        let handle = |message: &FetchedMessage| match message {
            FetchedMessage::Popped(received) if message.previous_deliveries() > 0 => {
                Some(received.handle())
            }
            _ => None,
        };
        let redelivered: Vec<_> = messages.iter().filter_map(handle).collect();
        let consumed = amqp.commit_decisions.consumed_by_committed_txns(name, &redelivered);
        let is_consumed =
            |one: &mut FetchedMessage| handle(one).is_some_and(|it| consumed.contains(&it));
        messages.extract_if(.., is_consumed).collect()
    }

    /// Records that the client does not want a message again, unless it has declined too many.
    fn try_mark_undeliverable_here(&self, handle: &ReceiptHandle) -> bool {
        let mut declined = self.undeliverable_here.lock().expect("nothing panics with it locked");
        declined.len() < self.max_count as usize && declined.insert(location_of(handle))
    }

    /// Removes the messages that the client has declined, and leaves them to other consumers. Each
    /// time counts as an attempt, so one that nobody takes becomes a dead letter.
    pub(super) async fn skip_undeliverable_here(&self, messages: &mut Vec<FetchedMessage>) {
        let ReleaseTarget::Group { group, .. } = &self.target else { return };
        let skipped: Vec<FetchedMessage> = {
            let declined = self.undeliverable_here.lock().expect("nothing panics with it locked");
            let is_declined = |one: &mut FetchedMessage| matches!(one, FetchedMessage::Popped(it) if !declined.is_empty() && declined.contains(&location_of(&it.handle())));
            messages.extract_if(.., is_declined).collect()
        };
        for message in skipped {
            if let FetchedMessage::Popped(received) = message
                && let Err(error) = group.hide(&received.handle(), DECLINED_BACKOFF).await
            {
                tracing::debug!(%error, "a declined message is redelivered after its invisible time");
            }
        }
    }

    /// Waits until the client settles a message.
    pub(super) async fn wait_for_settlement(&self) {
        self.settled.notified().await;
    }

    /// Waits until the messages that the client has released can be received again.
    pub(super) async fn wait_for_releases(&self) {
        self.releases_in_flight.closed().await;
    }

    /// Waits until every tracked message is settled or released.
    pub(super) async fn wait_until_empty(&self) {
        drop(self.permits.acquire_many(self.max_count).await);
    }

    /// Tracks a message until the client settles it. The returned task ends once the settlement is
    /// applied.
    pub(super) async fn track(
        self: &Arc<UnsettledMessages>,
        message: FetchedMessage,
    ) -> (SettlementSender, JoinHandle<()>) {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let (settlement_tx, settlement_rx) = oneshot::channel();
        let unsettled = Arc::clone(self);
        let task = match message {
            FetchedMessage::Popped(received) => {
                // Keep only the handle: the message itself would keep many others in memory.
                let handle = received.handle();
                tokio::spawn(async move {
                    if let Err(error) = unsettled.hold_until_settled(handle, settlement_rx).await {
                        tracing::debug!(%error, "a message will be redelivered after its invisible \
                            time");
                    }
                    drop(permit);
                })
            }
            FetchedMessage::ReadWithAttempts(record, attempts) => tokio::spawn(async move {
                let (settlement, _release_guard) =
                    settlement_rx.await.unwrap_or((Settlement::Released, None));
                unsettled.settled.notify_one();
                unsettled.settle_without_group(record, attempts, settlement);
                drop(permit);
            }),
        };
        (
            SettlementSender {
                settlement: settlement_tx,
                releases_in_flight: self.releases_in_flight.clone(),
            },
            task,
        )
    }

    /// Settles a message that was read without a group. A released or failed one goes to the same
    /// client again.
    fn settle_without_group(&self, record: Record, attempts: u32, settlement: Settlement) {
        let attempts = match settlement {
            Settlement::Accepted | Settlement::Rejected | Settlement::UndeliverableHere => return,
            // No receipt is needed: if the gateway crashes, the client's connection and this
            // subscription end with it.
            Settlement::EnlistedInTransaction(receipt_tx) => return drop(receipt_tx.send(None)),
            Settlement::Released => attempts,
            Settlement::Failed | Settlement::RolledBack(_) => attempts + 1,
        };
        if let ReleaseTarget::SameClient(client) = &self.target {
            // The client may have left.
            let _ = client.send((record, attempts));
        }
    }

    /// Releases a message to its group. A waiting consumer gets each at once, so they are released
    /// in the order of their queue.
    async fn release_to_group(
        &self,
        group: &GroupAccess,
        handle: &ReceiptHandle,
        is_attempt: bool,
    ) -> Result<()> {
        let location = location_of(handle);
        self.lock_releases().insert(location.clone(), (handle.clone(), is_attempt));
        tokio::time::sleep(RELEASE_LINGER).await;
        let _guard = self.release_lock.lock().await;
        while self.lock_releases().contains_key(&location) {
            let first = self.lock_releases().pop_first();
            match first {
                Some((_, (first, true))) => nack(group, &first).await?,
                Some((_, (first, false))) => group.give_back(&first).await?,
                None => break,
            }
        }
        Ok(())
    }

    fn lock_releases(&self) -> MutexGuard<'_, PendingReleases> {
        self.pending_releases.lock().expect("nothing panics with it locked")
    }

    async fn hold_until_settled(
        &self,
        mut handle: ReceiptHandle,
        settlement_rx: oneshot::Receiver<SettlementWithReleaseGuard>,
    ) -> Result<()> {
        let ReleaseTarget::Group { amqp, group, name, topic } = &self.target else { return Ok(()) };
        let settlement = renew_until_settled(&mut (group, &mut handle), settlement_rx).await;
        let (settlement, _release_guard) = settlement.unwrap_or((Settlement::Released, None));
        self.settled.notify_one();
        match settlement {
            Settlement::Accepted => group.ack(&handle).await,
            Settlement::Released => self.release_to_group(group, &handle, false).await,
            Settlement::Failed => self.release_to_group(group, &handle, true).await,
            Settlement::RolledBack(done) => {
                let returned = self.release_to_group(group, &handle, true).await;
                // The connection may have ended.
                let _ = done.send(());
                returned
            }
            Settlement::UndeliverableHere if self.try_mark_undeliverable_here(&handle) => {
                self.release_to_group(group, &handle, true).await
            }
            Settlement::Rejected | Settlement::UndeliverableHere => {
                dead_letter(amqp, group, topic, &handle).await
            }
            Settlement::EnlistedInTransaction(receipt_tx) => {
                let handle = group.hide(&handle, COMMIT_INVISIBLE_TIME).await?;
                let receipt = GroupReceipt { group: Arc::clone(name), handle };
                // The commit waits for the receipts of all its messages.
                let _ = receipt_tx.send(Some(receipt));
                Ok(())
            }
        }
    }
}

/// Dead-letters a message, then acknowledges it. A gateway that is killed in between leaves a copy
/// with the group.
async fn dead_letter(
    amqp: &AmqpState,
    group: &GroupAccess,
    topic: &Arc<str>,
    handle: &ReceiptHandle,
) -> Result<()> {
    let (queue, offset) = handle.place();
    let queue = Queue::new(&**topic, Arc::clone(handle.broker()), queue);
    let found = amqp.admin.pull(&queue, offset, 1).await?;
    let record = found.records.first().filter(|record| record.offset() == offset);
    // Expired messages are not dead-lettered.
    match record {
        Some(record) if is_expired(record) => record_expired_drops(amqp, topic, 1),
        Some(record) => _ = group.return_message(record, None, true, DEAD_LETTER_REASON).await?,
        None => {}
    }
    group.ack(handle).await
}
