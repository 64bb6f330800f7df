//! Messages in flight to a client, and their settlement.

use super::outcome::DispositionState;
use bytes::Bytes;
use ringmq::ReceiptHandle;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// How a client settled a delivered message.
#[derive(Debug)]
pub(crate) enum Settlement {
    /// The message is consumed.
    Accepted,
    /// The message was not processed. It is redelivered without counting an attempt.
    Released,
    /// Processing failed, and the message is redelivered.
    Failed,
    /// The message must not be redelivered to this consumer, but may be to others.
    UndeliverableHere,
    /// No consumer can process the message.
    Rejected,
    /// The message's transaction was rolled back. Like `Failed`, and signals once the message is
    /// released.
    RolledBack(oneshot::Sender<()>),
    /// The message is consumed if a transaction commits. That transaction takes over its receipt.
    EnlistedInTransaction(oneshot::Sender<Option<GroupReceipt>>),
}

/// The receipt of a popped message, which stays invisible until its transaction is resolved.
#[derive(Debug)]
pub(crate) struct GroupReceipt {
    pub(crate) group: Arc<str>,
    pub(crate) handle: ReceiptHandle,
}

impl Settlement {
    pub(super) fn from_state(state: &DispositionState) -> Settlement {
        match state {
            DispositionState::Accepted => Settlement::Accepted,
            DispositionState::Rejected(_) => Settlement::Rejected,
            // Qpid JMS sends this when its redelivery policy gives up on a message.
            DispositionState::Modified { failed: true, undeliverable: true } => {
                Settlement::Rejected
            }
            DispositionState::Modified { undeliverable: true, .. } => Settlement::UndeliverableHere,
            DispositionState::Modified { failed: true, .. } => Settlement::Failed,
            _ => Settlement::Released,
        }
    }
}

/// Reports the settlement of a delivered message. Dropping it releases the message.
#[derive(Debug)]
pub(crate) struct SettlementSender {
    pub(super) settlement: oneshot::Sender<SettlementWithReleaseGuard>,
    /// Has a receiver for each message of the link that is being released.
    pub(super) releases_in_flight: watch::Sender<()>,
}

/// A settlement and, for a message being released, a guard that blocks the link's later messages
/// until it is dropped.
pub(super) type SettlementWithReleaseGuard = (Settlement, Option<watch::Receiver<()>>);

impl SettlementSender {
    /// Fails if the receiver is gone. A release is registered here, not in the message's task: the
    /// client's next frame may grant more credit before that task runs.
    pub(super) fn send(self, settlement: Settlement) -> Result<(), ()> {
        let is_released = matches!(
            settlement,
            Settlement::Released | Settlement::Failed | Settlement::RolledBack(_)
        );
        self.settlement
            .send((settlement, is_released.then(|| self.releases_in_flight.subscribe())))
            .map_err(drop)
    }
}

/// A message for a client.
#[derive(Debug)]
pub(crate) struct OutgoingDelivery {
    pub(crate) payload: Bytes,
    /// `None` if nothing waits for the settlement.
    pub(crate) settler: Option<SettlementSender>,
}

impl OutgoingDelivery {
    pub(super) fn len(&self) -> usize {
        self.payload.len()
    }

    /// Drops the payload, which is not needed once it is sent.
    pub(super) fn without_payload(self) -> OutgoingDelivery {
        OutgoingDelivery { payload: Bytes::new(), ..self }
    }

    pub(super) fn settle(self, settlement: Settlement) {
        // The receiver may be gone.
        let _ = self.settler.map(|done| done.send(settlement));
    }
}
