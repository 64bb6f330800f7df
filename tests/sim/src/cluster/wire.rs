//! The network and the clock of movers and exchanges. The world decides what becomes of each request.

use ringmq_core::moves::Link;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

type Response = Result<Vec<u8>, String>;
pub(super) type ResponseSlot = Rc<Cell<Option<Response>>>;

/// A request on its way.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) to: String,
    pub(super) shard: u16,
    pub(super) frame: Vec<u8>,
    pub(super) response: ResponseSlot,
}

#[derive(Clone, Default)]
pub(super) struct Wire {
    pub(super) now_us: Rc<Cell<u64>>,
    pub(super) calls: Rc<RefCell<Vec<Call>>>,
}

impl Link for Wire {
    async fn call(&self, broker: &str, shard: u16, frame: &[u8], limit_ms: u64) -> Response {
        let call =
            Call { to: broker.to_owned(), shard, frame: frame.to_vec(), response: Rc::default() };
        let (response, until_us) = (Rc::clone(&call.response), self.now_us() + limit_ms * 1000);
        self.calls.borrow_mut().push(call);
        let late = || (self.now_us() >= until_us).then(|| Err("no response in time".to_owned()));
        poll_fn(|_| response.take().or_else(late).map_or(Poll::Pending, Poll::Ready)).await
    }

    async fn sleep(&self, ms: u64) {
        let until_us = self.now_us() + ms * 1000;
        poll_fn(|_| if self.now_us() >= until_us { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    fn now_us(&self) -> u64 {
        self.now_us.get()
    }
}
