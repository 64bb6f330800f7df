//! Receives messages for one outgoing link, up to the client's link credit.
//!
//! Invariants:
//! - a client that is slow to settle does not take a queue from the others: it gets a few messages at a time;
//! - a lost connection counts against all messages that it had, so those with many attempts are sent one
//!   at a time: one that kills its consumer before the next is sent becomes the only dead letter;
//! - a released message comes before those that the client asks for afterwards;
//! - when the link ends, nothing that was received for it stays hidden from others.

use super::AmqpState;
use super::expiry::record_expired_drops;
use super::link::LinkId;
use super::messages;
use super::outgoing::OutgoingDelivery;
use super::peer::LinkDemand;
use super::sources::MessageSource;
use super::unsettled::{FetchedMessage, UnsettledMessages};
use ringmq_gateway_base::prefetch::wait_releasing_prefetch;
use ringmq_gateway_base::time::now_ms;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Maximum number of messages per receive call.
const RECEIVE_BATCH: usize = 32;
/// Longest wait for messages.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a message may be in flight from the broker to a subscriber without a group.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(30);
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// With [`RECEIVE_BATCH`] messages that it has not settled, a client gets further ones only after this time: others
/// may be quicker.
const SLOW_CONSUMER_DELAY: Duration = Duration::from_millis(20);
/// Longest wait for released messages. Their broker may be offline, while others have messages.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the client to settle a suspected poison message before the next one is sent.
const POISON_ISOLATION_TIMEOUT: Duration = Duration::from_secs(1);

/// What a feeder sends to its connection.
pub(super) enum FeederEvent {
    Message(LinkId, OutgoingDelivery),
    /// No more messages are available for the credit up to this limit.
    DrainedUpToLimit(LinkId, u64),
}

/// The task that receives messages for one outgoing link and passes them to the connection.
pub(super) struct LinkFeeder {
    pub(super) amqp: Arc<AmqpState>,
    pub(super) id: LinkId,
    pub(super) source: MessageSource,
    pub(super) unsettled: Arc<UnsettledMessages>,
    pub(super) demand: watch::Receiver<LinkDemand>,
    pub(super) out: mpsc::Sender<FeederEvent>,
    /// Whether the previous receive call was a long poll.
    pub(super) last_receive_was_long_poll: bool,
    /// The demand for which the link was last reported as drained.
    pub(super) last_drained_demand: Option<LinkDemand>,
    /// Number of attempts from which a message is sent in isolation. Looked up at the first
    /// redelivery.
    pub(super) isolate_from_attempt: Option<u32>,
}

struct LinkEnded;

impl LinkFeeder {
    /// Delivers messages until the link ends, then waits until its unsettled messages are released.
    pub(super) async fn run(mut self) {
        let mut delivered = 0;
        while let Ok(()) = self.deliver_batch(&mut delivered).await {}
        self.unsettled.wait_until_empty().await;
        self.source.close().await;
    }

    /// Receives and delivers one batch. `delivered` is the running total.
    async fn deliver_batch(&mut self, delivered: &mut u64) -> std::result::Result<(), LinkEnded> {
        let demand = *self.demand.borrow_and_update();
        let LinkDemand { total_delivery_limit: limit, drain, .. } = demand;
        if limit <= *delivered || self.last_drained_demand == Some(demand) {
            let changed =
                wait_releasing_prefetch(self.source.consumer(), self.demand.changed()).await;
            return changed.map_err(|_| LinkEnded);
        }
        if drain && self.unsettled.is_full() {
            self.last_drained_demand = Some(demand);
            return self.send(FeederEvent::DrainedUpToLimit(self.id, limit)).await;
        }
        if self.unsettled.count() >= RECEIVE_BATCH {
            let delay = async {
                tokio::time::timeout(SLOW_CONSUMER_DELAY, self.unsettled.wait_for_settlement())
                    .await
            };
            drop(delay.await);
        }
        if self.demand.has_changed().map_err(|_| LinkEnded)? {
            return Ok(());
        }
        let capacity =
            wait_releasing_prefetch(self.source.consumer(), self.unsettled.wait_for_capacity());
        let Some(capacity) = await_unless_drain_requested(&mut self.demand, capacity).await? else {
            return Ok(());
        };
        let released = tokio::time::timeout(RELEASE_TIMEOUT, self.unsettled.wait_for_releases());
        if await_unless_drain_requested(&mut self.demand, released).await?.is_none() {
            return Ok(());
        }
        let batch_size = usize::try_from(limit - *delivered)
            .unwrap_or(RECEIVE_BATCH)
            .min(RECEIVE_BATCH)
            .min(capacity);
        // An earlier poll may have got a message that is not here yet.
        let wait = match (drain, std::mem::replace(&mut self.last_receive_was_long_poll, !drain)) {
            (false, _) => POLL_TIMEOUT,
            (true, true) => IN_FLIGHT_GRACE,
            (true, false) => Duration::ZERO,
        };
        let receiving = self.source.receive(batch_size, wait, drain);
        let Some(received) = await_unless_drain_requested(&mut self.demand, receiving).await?
        else {
            return Ok(());
        };
        let mut received: Vec<FetchedMessage> = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "messages for a JMS client cannot be received");
                tokio::time::sleep(RETRY_BACKOFF).await;
                return Ok(());
            }
        };
        if received.is_empty() && drain {
            self.last_drained_demand = Some(demand);
            return self.send(FeederEvent::DrainedUpToLimit(self.id, limit)).await;
        }
        for consumed in self.unsettled.take_consumed_by_committed_txns(&mut received) {
            ack_without_delivery(consumed).await;
        }
        self.unsettled.skip_undeliverable_here(&mut received).await;
        // All messages are tracked before the first waits for the client, so none is lost if the
        // link ends.
        let mut outgoing = Vec::with_capacity(received.len());
        for message in received {
            let Some(payload) =
                messages::to_amqp(message.record(), message.previous_deliveries(), now_ms())
            else {
                if !self.source.is_browser() {
                    record_expired_drops(&self.amqp, message.record().topic(), 1);
                }
                ack_without_delivery(message).await;
                continue;
            };
            let attempts = message.previous_deliveries();
            let (done, tracking) = self.unsettled.track(message).await;
            outgoing.push((OutgoingDelivery { payload, settler: Some(done) }, attempts, tracking));
        }
        for (one, attempts, tracking) in outgoing {
            if attempts > 0 && self.isolate_from_attempt.is_none() {
                self.isolate_from_attempt = Some(self.unsettled.poison_attempt_threshold().await);
            }
            *delivered += 1;
            self.send(FeederEvent::Message(self.id, one)).await?;
            if self.isolate_from_attempt.is_some_and(|from| attempts >= from) {
                await_unless_drain_requested(
                    &mut self.demand,
                    tokio::time::timeout(POISON_ISOLATION_TIMEOUT, tracking),
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Hands an event to the connection, unless the link ends first.
    async fn send(&mut self, event: FeederEvent) -> std::result::Result<(), LinkEnded> {
        let out = self.out.clone();
        let sending = out.send(event);
        tokio::pin!(sending);
        loop {
            tokio::select! {
                sent = &mut sending => return sent.map_err(|_| LinkEnded),
                changed = self.demand.changed() => changed.map_err(|_| LinkEnded)?,
            }
        }
    }
}

/// Awaits `waiting` while the link exists. Returns `None` if the client requests a drain first.
async fn await_unless_drain_requested<T>(
    demand: &mut watch::Receiver<LinkDemand>,
    waiting: impl Future<Output = T>,
) -> std::result::Result<Option<T>, LinkEnded> {
    tokio::pin!(waiting);
    loop {
        tokio::select! {
            biased;
            done = &mut waiting => return Ok(Some(done)),
            changed = demand.changed() => {
                changed.map_err(|_| LinkEnded)?;
                if demand.borrow().drain {
                    return Ok(None);
                }
            }
        }
    }
}

/// Acknowledges an expired or already consumed message without delivering it.
async fn ack_without_delivery(message: FetchedMessage) {
    if let FetchedMessage::Popped(received) = message
        && let Err(error) = received.ack().await
    {
        tracing::debug!(%error, "an expired or consumed message will be checked again");
    }
}
