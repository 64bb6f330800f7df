//! The network and the clock of movers and metadata syncs. The simulation decides whether each
//! request is delivered.

use ringmq_core::moves::MoverTransport;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

type CallResult = Result<Vec<u8>, String>;
pub(super) type ResponseSlot = Rc<Cell<Option<CallResult>>>;

/// A request in flight from one broker to another.
#[derive(Clone)]
pub(super) struct PendingPeerCall {
    pub(super) to: String,
    pub(super) shard: u16,
    pub(super) frame: Vec<u8>,
    pub(super) response: ResponseSlot,
}

#[derive(Clone, Default)]
pub(super) struct SimTransport {
    pub(super) now_us: Rc<Cell<u64>>,
    pub(super) calls: Rc<RefCell<Vec<PendingPeerCall>>>,
    pub(super) forgotten_brokers: Rc<RefCell<Vec<String>>>,
}

impl MoverTransport for SimTransport {
    async fn call(&self, broker: &str, shard: u16, frame: &[u8], timeout_ms: u64) -> CallResult {
        let call = PendingPeerCall {
            to: broker.to_owned(),
            shard,
            frame: frame.to_vec(),
            response: Rc::default(),
        };
        let response = Rc::clone(&call.response);
        let until_us = self.now_us() + timeout_ms * 1000;
        self.calls.borrow_mut().push(call);
        let timed_out =
            || (self.now_us() >= until_us).then(|| Err("no response in time".to_owned()));
        poll_fn(|_| response.take().or_else(timed_out).map_or(Poll::Pending, Poll::Ready)).await
    }

    async fn sleep(&self, ms: u64) {
        let until_us = self.now_us() + ms * 1000;
        poll_fn(|_| if self.now_us() >= until_us { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    fn now_us(&self) -> u64 {
        self.now_us.get()
    }

    fn is_cluster_member(&self, broker: &str) -> bool {
        !self.forgotten_brokers.borrow().iter().any(|it| it == broker)
    }
}
