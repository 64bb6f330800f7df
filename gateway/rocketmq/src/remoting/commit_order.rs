//! The order of a connection's commits, and of the requests that rely on them.
//!
//! Requests run concurrently. But clients commit one-way, and then release a queue: its next
//! consumer must find that commit.

use crate::codec::codes::request as code;
use std::mem;
use tokio::sync::watch;

/// Orders a connection's requests after its commits. The channel has a receiver for each ordered
/// request in flight.
#[derive(Default)]
pub(super) struct OffsetCommitOrder(watch::Sender<()>);

/// A request's position in the commit order. Later requests that depend on it wait until it is
/// dropped.
#[derive(Default)]
pub(super) struct OffsetCommitOrderTicket {
    earlier_requests: Option<watch::Sender<()>>,
    _in_flight: Option<watch::Receiver<()>>,
}

impl OffsetCommitOrder {
    /// Returns the ticket of the next request, which has this code.
    pub(super) fn next_ticket(&mut self, code: i32) -> OffsetCommitOrderTicket {
        let earlier = match code {
            code::UPDATE_CONSUMER_OFFSET => None,
            code::LOCK_BATCH_MQ
            | code::UNLOCK_BATCH_MQ
            | code::QUERY_CONSUMER_OFFSET
            | code::UNREGISTER_CLIENT => Some(mem::take(&mut self.0)),
            _ => return OffsetCommitOrderTicket::default(),
        };
        OffsetCommitOrderTicket { earlier_requests: earlier, _in_flight: Some(self.0.subscribe()) }
    }
}

impl OffsetCommitOrderTicket {
    /// Waits for the requests before it.
    pub(super) async fn wait(&self) {
        if let Some(earlier) = &self.earlier_requests {
            earlier.closed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn unlocks_wait_for_the_commits_before_them() {
        let mut order = OffsetCommitOrder::default();
        let codes = [code::UPDATE_CONSUMER_OFFSET, code::UNLOCK_BATCH_MQ, code::UNLOCK_BATCH_MQ];
        let [commit, first, second] = codes.map(|code| order.next_ticket(code));
        let others =
            [code::PULL_MESSAGE, code::UPDATE_CONSUMER_OFFSET].map(|code| order.next_ticket(code));
        let is_due = |ticket: &OffsetCommitOrderTicket| ticket.wait().now_or_never().is_some();
        assert!(is_due(&commit) && others.iter().all(is_due) && !is_due(&first));
        drop(commit);
        assert!(is_due(&first) && !is_due(&second));
        drop(first);
        assert!(is_due(&second));
    }
}
