//! Messages on their way to a client, and what becomes of them.

use super::outcome::State;
use bytes::Bytes;
use ringmq::ReceiptHandle;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// What a client says about a message that it got.
#[derive(Debug)]
pub(crate) enum Ending {
    /// It is consumed.
    Accepted,
    /// Nobody looked at it: others get it, and this was no attempt.
    Released,
    /// It could not be processed, and is delivered again.
    Failed,
    /// This consumer does not want it again. Others may.
    Elsewhere,
    /// Nobody can process it.
    Buried,
    /// Its transaction was rolled back. Like `Failed`, and tells when others can have it.
    Undone(oneshot::Sender<()>),
    /// It is consumed if a transaction is committed, which from now on looks after the message.
    Promised(oneshot::Sender<Option<Receipt>>),
}

/// A message of a group, hidden from others until its transaction has ended.
#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) group: Arc<str>,
    pub(crate) handle: ReceiptHandle,
}

impl Ending {
    pub(super) fn of(state: &State) -> Ending {
        match state {
            State::Accepted => Ending::Accepted,
            State::Rejected(_) => Ending::Buried,
            // Qpid JMS says this when its redelivery policy gives a message up.
            State::Modified { failed: true, undeliverable: true } => Ending::Buried,
            State::Modified { undeliverable: true, .. } => Ending::Elsewhere,
            State::Modified { failed: true, .. } => Ending::Failed,
            _ => Ending::Released,
        }
    }
}

/// Tells the group what became of a message. If it is dropped, the message is released.
#[derive(Debug)]
pub(crate) struct Done {
    pub(super) ending: oneshot::Sender<Settled>,
    /// Has a receiver for each message of the link that is on its way back.
    pub(super) returns: watch::Sender<()>,
}

/// An ending, and for a message that goes back, what holds up the link's later ones until it is dropped.
pub(super) type Settled = (Ending, Option<watch::Receiver<()>>);

impl Done {
    /// Fails if nobody waits any more. A return is noted here, not in the task of its message: the
    /// client's next frame may ask for more before that task runs.
    pub(super) fn send(self, ending: Ending) -> Result<(), ()> {
        let goes_back = matches!(ending, Ending::Released | Ending::Failed | Ending::Undone(_));
        self.ending.send((ending, goes_back.then(|| self.returns.subscribe()))).map_err(drop)
    }
}

/// A message for a client.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) payload: Bytes,
    /// `None`: nobody waits for what becomes of it.
    pub(crate) done: Option<Done>,
}

impl Outgoing {
    pub(super) fn len(&self) -> usize {
        self.payload.len()
    }

    /// What stays when the client has the message.
    pub(super) fn without_payload(self) -> Outgoing {
        Outgoing { payload: Bytes::new(), ..self }
    }

    pub(super) fn end(self, ending: Ending) {
        // Whoever waits may have given up.
        let _ = self.done.map(|done| done.send(ending));
    }
}
