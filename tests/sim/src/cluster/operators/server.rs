//! The control plane of a running broker: its exchange and its movers, scheduled as `broker/src/control`
//! does it.

use super::super::wire::{Call, Wire};
use super::node::Topics;
use ringmq_core::exchange::{BrokerListing, Exchange, PeerLink, Peers};
use ringmq_core::moves::{Link, Mover};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

/// Between heartbeats, rounds of the exchange, and attempts at a move.
const PAUSE_MS: u64 = 1_000;

type Task = Pin<Box<dyn Future<Output = ()>>>;

pub(super) struct Server {
    link: ExchangeLink,
    exchange: Task,
    /// By the id of the move.
    movers: BTreeMap<u64, Task>,
    /// Why the last attempt at a move failed.
    pub(super) move_failure: Rc<RefCell<String>>,
    /// The brokers that it has sent requests to.
    pub(super) called: BTreeSet<String>,
    pub(super) is_registered: bool,
    heartbeat_us: Option<u64>,
}

#[derive(Clone)]
struct ExchangeLink {
    wire: Wire,
    peers: Rc<RefCell<Peers>>,
    is_settled: Rc<Cell<bool>>,
    is_doubted: Rc<Cell<bool>>,
}

impl Server {
    pub(super) fn new(name: &str, peers: &BTreeSet<String>, now_us: u64) -> Server {
        let link = ExchangeLink {
            wire: Wire::default(),
            peers: Rc::new(RefCell::new(Peers::new(peers, true, now_us))),
            is_settled: Rc::default(),
            is_doubted: Rc::default(),
        };
        Server {
            exchange: Box::pin(exchange(name.to_owned(), link.clone())),
            link,
            movers: BTreeMap::new(),
            move_failure: Rc::default(),
            called: BTreeSet::new(),
            is_registered: false,
            heartbeat_us: None,
        }
    }

    pub(super) fn peers(&self) -> RefMut<'_, Peers> {
        self.link.peers.borrow_mut()
    }

    pub(super) fn is_heartbeat_due(&self, now_us: u64) -> bool {
        !self.is_registered || self.heartbeat_us.is_none_or(|us| now_us >= us + PAUSE_MS * 1000)
    }

    /// Registers once the first exchange has ended.
    pub(super) fn heartbeat(&mut self, listing: &BrokerListing, now_us: u64) {
        self.heartbeat_us = Some(now_us);
        self.peers().hear(now_us);
        self.peers().list(listing, now_us);
        if self.link.is_settled.get() && !std::mem::replace(&mut self.is_registered, true) {
            self.peers().registered(now_us);
            self.link.is_doubted.set(true);
        }
    }

    /// Returns the requests that its tasks send.
    pub(super) fn poll(&mut self, name: &str, topics: &Topics, now_us: u64) -> Vec<Call> {
        if self.heartbeat_us.is_none() {
            return Vec::new();
        }
        let wire = &self.link.wire;
        wire.now_us.set(now_us);
        for (topic, change) in topics {
            for id in change.settings.moves().filter(|it| it.is_outgoing()).map(|it| it.id) {
                self.movers.entry(id).or_insert_with(|| {
                    let mover = Mover::new(name, wire.clone());
                    let (topic, wire) = (topic.clone(), wire.clone());
                    let reason = Rc::clone(&self.move_failure);
                    Box::pin(async move {
                        if let Err(failure) = mover.advance(&topic, id).await {
                            let advice = failure.needs.map_or("", |_| ", or use --force");
                            reason.replace(failure.reason + advice);
                        }
                        wire.sleep(PAUSE_MS).await;
                    })
                });
            }
        }
        let mut context = Context::from_waker(Waker::noop());
        assert!(self.exchange.as_mut().poll(&mut context).is_pending());
        self.movers.retain(|_, task| task.as_mut().poll(&mut context).is_pending());
        self.called.extend(wire.calls.borrow().iter().map(|call| call.to.clone()));
        wire.calls.take()
    }
}

async fn exchange(name: String, link: ExchangeLink) {
    let mut exchange = Exchange::new(&name, link.clone());
    exchange.round(true).await;
    link.peers().end_start();
    link.is_settled.set(true);
    loop {
        let until_us = link.now_us() + PAUSE_MS * 1000;
        while link.now_us() < until_us && !link.is_doubted.get() {
            link.sleep(1).await;
        }
        exchange.round(link.is_doubted.take()).await;
    }
}

impl Link for ExchangeLink {
    async fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        limit_ms: u64,
    ) -> Result<Vec<u8>, String> {
        self.wire.call(broker, shard, frame, limit_ms).await
    }

    async fn sleep(&self, ms: u64) {
        self.wire.sleep(ms).await;
    }

    fn now_us(&self) -> u64 {
        self.wire.now_us()
    }
}

impl PeerLink for ExchangeLink {
    fn peers(&self) -> impl DerefMut<Target = Peers> {
        self.peers.borrow_mut()
    }
}
