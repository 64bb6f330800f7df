//! Fencing tokens for gateway connections whose clients resend messages on their next connection.
//!
//! Invariant: no message is sent once its fence is revoked, so none overtakes an earlier one that failed.

use crate::error::{Error, ErrorKind};
use ringmq_schema::error::Status;
use ringmq_schema::produce as wire;
use std::sync::atomic::{AtomicBool, Ordering};

/// Lets a later connection of a sender stop the messages that an earlier one has in flight.
#[derive(Debug)]
pub struct Fence {
    pub(crate) wire: wire::Fence,
    is_revoked: AtomicBool,
}

impl Fence {
    /// `epoch` rises with each connection of the sender.
    pub fn new(sender: u64, epoch: u32) -> Fence {
        // The ids of producers are odd.
        Fence { wire: wire::Fence::new(sender & !1, epoch), is_revoked: AtomicBool::new(false) }
    }

    /// Whether the outcome of its messages is unknown, whatever their receipts say.
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::SeqCst)
    }

    /// Sends no more of its messages.
    pub fn revoke(&self) {
        self.is_revoked.store(true, Ordering::SeqCst);
    }

    /// Handles the failure of one of the fence's messages. Revokes the fence if the cause is an
    /// outage, and not a broker's decision.
    pub fn fail(&self, error: &Error) {
        let is_outage = match error.status() {
            Some(status) => {
                matches!(status, Status::NotReady | Status::NotMaster | Status::ShardFailed)
            }
            None => error.is_retryable() && error.kind() != ErrorKind::Busy,
        };
        if is_outage {
            self.revoke();
        }
    }
}
