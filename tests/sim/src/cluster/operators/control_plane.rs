//! The control plane of a running broker: its metadata sync and its movers, scheduled as
//! `broker/src/control` does it.

use super::super::transport::{PendingPeerCall, SimTransport};
use super::node::TopicsByName;
use ringmq_core::metadata_sync::{
    MasterIncarnationByBroker, MetadataSync, MetadataSyncRuntime, PeerBrokers,
};
use ringmq_core::moves::{MoverTransport, QueueMover};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::DerefMut;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

/// Interval between heartbeats, metadata sync rounds, and attempts at a move.
const INTERVAL_MS: u64 = 1_000;

type ControlTask = Pin<Box<dyn Future<Output = ()>>>;

pub(super) struct SimControlPlane {
    link: MetadataSyncLink,
    metadata_sync: ControlTask,
    /// Running movers, by move id.
    movers: BTreeMap<u64, ControlTask>,
    /// Why the last attempt at a move failed.
    pub(super) move_failure: Rc<RefCell<String>>,
    /// The brokers that this broker has sent requests to.
    pub(super) contacted_brokers: BTreeSet<String>,
    pub(super) is_registered: bool,
    last_heartbeat_us: Option<u64>,
}

#[derive(Clone)]
struct MetadataSyncLink {
    transport: SimTransport,
    peers: Rc<RefCell<PeerBrokers>>,
    first_sync_done: Rc<Cell<bool>>,
    needs_resync: Rc<Cell<bool>>,
}

impl SimControlPlane {
    pub(super) fn new(name: &str, peers: &BTreeSet<String>, now_us: u64) -> SimControlPlane {
        let link = MetadataSyncLink {
            transport: SimTransport::default(),
            peers: Rc::new(RefCell::new(PeerBrokers::new(peers, true, now_us))),
            first_sync_done: Rc::default(),
            needs_resync: Rc::default(),
        };
        SimControlPlane {
            metadata_sync: Box::pin(run_metadata_sync(name.to_owned(), link.clone())),
            link,
            movers: BTreeMap::new(),
            move_failure: Rc::default(),
            contacted_brokers: BTreeSet::new(),
            is_registered: false,
            last_heartbeat_us: None,
        }
    }

    pub(super) fn peers(&self) -> RefMut<'_, PeerBrokers> {
        self.link.peers.borrow_mut()
    }

    pub(super) fn is_heartbeat_due(&self, now_us: u64) -> bool {
        !self.is_registered
            || self.last_heartbeat_us.is_none_or(|us| now_us >= us + INTERVAL_MS * 1000)
    }

    /// Handles a name server heartbeat. The broker registers once its first metadata sync has
    /// ended.
    pub(super) fn heartbeat(&mut self, listing: &MasterIncarnationByBroker, now_us: u64) {
        self.last_heartbeat_us = Some(now_us);
        self.peers().on_namesrv_response(now_us);
        self.peers().apply_listing(listing);
        if self.link.first_sync_done.get() && !std::mem::replace(&mut self.is_registered, true) {
            self.peers().on_registered(now_us);
            self.link.needs_resync.set(true);
        }
    }

    /// Polls the metadata sync and the movers, and returns the requests that they send.
    pub(super) fn poll_outgoing_calls(
        &mut self,
        name: &str,
        topics: &TopicsByName,
        now_us: u64,
    ) -> Vec<PendingPeerCall> {
        if self.last_heartbeat_us.is_none() {
            return Vec::new();
        }
        let transport = &self.link.transport;
        transport.now_us.set(now_us);
        for (topic, change) in topics {
            for task in change.settings.mover_tasks() {
                self.movers.entry(task.id).or_insert_with(|| {
                    let mover = QueueMover::new(name, transport.clone());
                    let (topic, task) = (topic.clone(), task.clone());
                    let transport = transport.clone();
                    let reason = Rc::clone(&self.move_failure);
                    Box::pin(async move {
                        if let Err(failure) = mover.run_task(&topic, &task).await {
                            let advice = failure.required_terms.map_or("", |_| ", or use --force");
                            reason.replace(failure.reason + advice);
                        }
                        transport.sleep(INTERVAL_MS).await;
                    })
                });
            }
        }
        let mut context = Context::from_waker(Waker::noop());
        assert!(self.metadata_sync.as_mut().poll(&mut context).is_pending());
        self.movers.retain(|_, task| task.as_mut().poll(&mut context).is_pending());
        self.contacted_brokers.extend(transport.calls.borrow().iter().map(|call| call.to.clone()));
        transport.calls.take()
    }
}

async fn run_metadata_sync(name: String, link: MetadataSyncLink) {
    let mut exchange = MetadataSync::new(&name, link.clone());
    exchange.sync_round(true).await;
    link.peers().finish_startup();
    link.first_sync_done.set(true);
    loop {
        let until_us = link.now_us() + INTERVAL_MS * 1000;
        while link.now_us() < until_us && !link.needs_resync.get() {
            link.sleep(1).await;
        }
        exchange.sync_round(link.needs_resync.take()).await;
    }
}

impl MoverTransport for MetadataSyncLink {
    async fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        timeout_ms: u64,
    ) -> Result<Vec<u8>, String> {
        self.transport.call(broker, shard, frame, timeout_ms).await
    }

    async fn sleep(&self, ms: u64) {
        self.transport.sleep(ms).await;
    }

    fn now_us(&self) -> u64 {
        self.transport.now_us()
    }
}

impl MetadataSyncRuntime for MetadataSyncLink {
    fn peers(&self) -> impl DerefMut<Target = PeerBrokers> {
        self.peers.borrow_mut()
    }
}
