//! Brings messages to one link, as many as its client wants.
//!
//! Invariants:
//! - a client that is slow to settle does not take a queue from the others: it gets a few messages at a time;
//! - a lost connection counts against all messages that it had, so those with many attempts are sent one
//!   at a time: one that kills its consumer before the next is sent becomes the only dead letter;
//! - a released message comes before those that the client asks for afterwards;
//! - when the link ends, nothing that was received for it stays hidden from others.

use super::Amqp;
use super::expiry::count_expired;
use super::link::LinkId;
use super::messages;
use super::outgoing::Outgoing;
use super::peer::Demand;
use super::sources::Tap;
use super::unsettled::{Held, Taken};
use ringmq_gateway_base::time::now_ms;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Most messages that are received at a time.
const BATCH: usize = 32;
/// Longest wait for messages.
const POLL: Duration = Duration::from_secs(30);
/// How long a message may be on its way from the broker to a subscriber without a group.
const ON_THE_WAY: Duration = Duration::from_millis(30);
/// A client that takes no message for this long is busy.
const BUSY: Duration = Duration::from_millis(100);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// With [`BATCH`] messages that it has not settled, a client gets further ones only after this time: others
/// may be quicker.
const HESITATION: Duration = Duration::from_millis(20);
/// Longest wait for released messages. Their broker may be offline, while others have messages.
const RETURNING: Duration = Duration::from_secs(5);
/// Longest time for which a message with many attempts is the last that was sent.
const ALONE: Duration = Duration::from_secs(1);

/// What comes for a link.
pub(super) enum Fed {
    Message(LinkId, Outgoing),
    /// There are no more messages, of those that the client allowed up to this number.
    Dry(LinkId, u64),
}

/// See the module.
pub(super) struct Feeder {
    pub(super) amqp: Arc<Amqp>,
    pub(super) id: LinkId,
    pub(super) tap: Tap,
    pub(super) held: Arc<Held>,
    pub(super) demand: watch::Receiver<Demand>,
    pub(super) out: mpsc::Sender<Fed>,
    /// It waited for messages before.
    pub(super) has_polled: bool,
    /// For this demand, there were no messages.
    pub(super) dry: Option<Demand>,
    /// Attempts from which a message is sent alone, once a message had any.
    pub(super) suspect_from: Option<u32>,
}

/// The link has ended.
struct Ended;

impl Feeder {
    /// Brings messages until the link ends. Then others can have what its client did not settle.
    pub(super) async fn run(mut self) {
        let mut given = 0;
        while let Ok(()) = self.turn(&mut given).await {}
        self.held.returned().await;
        self.tap.close().await;
    }

    /// Brings some messages. `given`: all so far.
    async fn turn(&mut self, given: &mut u64) -> std::result::Result<(), Ended> {
        let demand = *self.demand.borrow_and_update();
        let Demand { limit, drain, .. } = demand;
        if limit <= *given || self.dry == Some(demand) {
            let changed = resting(&self.tap, self.demand.changed()).await;
            return changed.map_err(|_| Ended);
        }
        if drain && self.held.is_full() {
            self.dry = Some(demand);
            return self.send(Fed::Dry(self.id, limit)).await;
        }
        if self.held.count() >= BATCH {
            let quicker = async { tokio::time::timeout(HESITATION, self.held.settled()).await };
            drop(quicker.await);
        }
        if self.demand.has_changed().map_err(|_| Ended)? {
            return Ok(());
        }
        let room = resting(&self.tap, self.held.room());
        let Some(room) = until_changed(&mut self.demand, room).await? else { return Ok(()) };
        let released = tokio::time::timeout(RETURNING, self.held.released());
        if until_changed(&mut self.demand, released).await?.is_none() {
            return Ok(());
        }
        let wanted = usize::try_from(limit - *given).unwrap_or(BATCH).min(BATCH).min(room);
        // An earlier poll may have got a message that is not here yet.
        let wait = match (drain, std::mem::replace(&mut self.has_polled, !drain)) {
            (false, _) => POLL,
            (true, true) => ON_THE_WAY,
            (true, false) => Duration::ZERO,
        };
        let receiving = self.tap.receive(wanted, wait, drain);
        let Some(received) = until_changed(&mut self.demand, receiving).await? else {
            return Ok(());
        };
        let mut received: Vec<Taken> = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "messages for a JMS client cannot be received");
                tokio::time::sleep(PAUSE).await;
                return Ok(());
            }
        };
        if received.is_empty() && drain {
            self.dry = Some(demand);
            return self.send(Fed::Dry(self.id, limit)).await;
        }
        for consumed in self.held.take_consumed(&mut received) {
            leave_out(consumed).await;
        }
        self.held.pass_on_declined(&mut received).await;
        // Before the first waits for the client: then nothing is lost when the link ends.
        let mut outgoing = Vec::with_capacity(received.len());
        for message in received {
            let Some(payload) = messages::delivered(message.record(), message.attempts(), now_ms())
            else {
                if !self.tap.is_browser() {
                    count_expired(&self.amqp, message.record().topic(), 1);
                }
                leave_out(message).await;
                continue;
            };
            let attempts = message.attempts();
            let (done, keeping) = self.held.keep(message).await;
            outgoing.push((Outgoing { payload, done: Some(done) }, attempts, keeping));
        }
        for (one, attempts, keeping) in outgoing {
            if attempts > 0 && self.suspect_from.is_none() {
                self.suspect_from = Some(self.held.suspect_from().await);
            }
            *given += 1;
            self.send(Fed::Message(self.id, one)).await?;
            if self.suspect_from.is_some_and(|from| attempts >= from) {
                until_changed(&mut self.demand, tokio::time::timeout(ALONE, keeping)).await?;
            }
        }
        Ok(())
    }

    /// Hands something to the connection, unless the link ends first.
    async fn send(&mut self, fed: Fed) -> std::result::Result<(), Ended> {
        let out = self.out.clone();
        let sending = out.send(fed);
        tokio::pin!(sending);
        loop {
            tokio::select! {
                sent = &mut sending => return sent.map_err(|_| Ended),
                changed = self.demand.changed() => changed.map_err(|_| Ended)?,
            }
        }
    }
}

/// Waits for the client. If that takes long, others get the messages that were received in advance.
fn resting<T, F: Future<Output = T>>(tap: &Tap, waiting: F) -> impl Future<Output = T> + use<T, F> {
    let consumer = tap.consumer();
    async move {
        tokio::pin!(waiting);
        if let Ok(done) = tokio::time::timeout(BUSY, &mut waiting).await {
            return done;
        }
        if let Some(consumer) = consumer {
            consumer.rest().await;
        }
        waiting.await
    }
}

/// Waits for something while the link exists. `None`: the client does not want to wait any longer.
async fn until_changed<T>(
    demand: &mut watch::Receiver<Demand>,
    waiting: impl Future<Output = T>,
) -> std::result::Result<Option<T>, Ended> {
    tokio::pin!(waiting);
    loop {
        tokio::select! {
            biased;
            done = &mut waiting => return Ok(Some(done)),
            changed = demand.changed() => {
                changed.map_err(|_| Ended)?;
                if demand.borrow().drain {
                    return Ok(None);
                }
            }
        }
    }
}

/// Nobody wants the message any more.
async fn leave_out(message: Taken) {
    if let Taken::Popped(received) = message
        && let Err(error) = received.ack().await
    {
        tracing::debug!(%error, "an expired or consumed message will be checked again");
    }
}
