//! The order of a connection's commits, and of the requests that rely on them.
//!
//! Requests run concurrently. But clients commit one-way, and then give a queue up: its next
//! consumer must find that commit.

use crate::codec::codes::request as code;
use std::mem;
use tokio::sync::watch;

/// Has a receiver for each change that is under way.
#[derive(Default)]
pub(super) struct Order(watch::Sender<()>);

/// The place of a request. Later ones wait until a change drops it.
#[derive(Default)]
pub(super) struct Turn {
    earlier: Option<watch::Sender<()>>,
    _under_way: Option<watch::Receiver<()>>,
}

impl Order {
    /// Returns the turn of the next request, which has this code.
    pub(super) fn next(&mut self, code: i32) -> Turn {
        let earlier = match code {
            code::UPDATE_CONSUMER_OFFSET => None,
            code::LOCK_BATCH_MQ
            | code::UNLOCK_BATCH_MQ
            | code::QUERY_CONSUMER_OFFSET
            | code::UNREGISTER_CLIENT => Some(mem::take(&mut self.0)),
            _ => return Turn::default(),
        };
        Turn { earlier, _under_way: Some(self.0.subscribe()) }
    }
}

impl Turn {
    /// Waits for the requests before it.
    pub(super) async fn wait(&self) {
        if let Some(earlier) = &self.earlier {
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
        let mut order = Order::default();
        let codes = [code::UPDATE_CONSUMER_OFFSET, code::UNLOCK_BATCH_MQ, code::UNLOCK_BATCH_MQ];
        let [commit, first, second] = codes.map(|code| order.next(code));
        let others =
            [code::PULL_MESSAGE, code::UPDATE_CONSUMER_OFFSET].map(|code| order.next(code));
        let is_due = |turn: &Turn| turn.wait().now_or_never().is_some();
        assert!(is_due(&commit) && others.iter().all(is_due) && !is_due(&first));
        drop(commit);
        assert!(is_due(&first) && !is_due(&second));
        drop(first);
        assert!(is_due(&second));
    }
}
