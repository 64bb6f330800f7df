//! Runs queue moves away from this broker, and its restores: gives the core's mover connections and a clock, and
//! schedules the moves.

use super::metadata_sync::ListedBroker;
use super::peer::ServerConnection;
use super::{ControlPlaneConfig, ControlPlaneState};
use anyhow::Context;
use ringmq_addresses::Backoff;
use ringmq_core::moves::{MoverTransport, QueueMove, QueueMover};
use ringmq_core::route::TopicChange;
use ringmq_schema::moves::Stage;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, timeout};

/// Backoff after a failed attempt. It doubles with each freeze of the queue.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const BACKOFF: Backoff = Backoff { first: INITIAL_BACKOFF, max: Duration::from_secs(64) };
/// Interval for checking whether queued moves can start.
const SCHEDULE_INTERVAL: Duration = Duration::from_millis(50);
/// A move that has waited this long for its next attempt counts as queued, not as failing.
const REQUEUE_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of connections to one shard of a broker.
const CONNECTIONS_MAX: usize = 8;
/// A connection that was idle for longer is not used: its broker may have closed it.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The tasks of this broker's mover, by topic.
type OutgoingMoves = BTreeMap<String, Vec<QueueMove>>;

struct QueueMoverConnections {
    config: ControlPlaneConfig,
    shared: Arc<ControlPlaneState>,
    peers: watch::Receiver<Option<Vec<ListedBroker>>>,
    /// Connection pools by broker address and shard.
    pools: RefCell<BTreeMap<(String, u16), Rc<ShardConnectionPool>>>,
    started: Instant,
}

struct ShardConnectionPool {
    idle: RefCell<Vec<(ServerConnection, Instant)>>,
    permits: Semaphore,
}

/// Updates a topic's outgoing moves from its changed settings.
pub(super) fn handle_topic_change(
    shared: &ControlPlaneState,
    TopicChange { settings, deleted, .. }: &TopicChange,
) {
    let moves: Vec<QueueMove> = settings.mover_tasks().filter(|_| !deleted).cloned().collect();
    shared.moves.send_if_modified(|all| {
        if moves.is_empty() {
            return all.remove(&settings.name).is_some();
        }
        all.insert(settings.name.clone(), moves);
        true
    });
}

/// Runs until the control plane stops. A slave moves nothing.
pub(super) async fn run(
    config: &ControlPlaneConfig,
    shared: &Arc<ControlPlaneState>,
    peers: watch::Receiver<Option<Vec<ListedBroker>>>,
) {
    let mut outgoing = shared.moves.subscribe();
    while config.local_address.is_some() && outgoing.wait_for(|all| !all.is_empty()).await.is_ok() {
        let brokers = QueueMoverConnections {
            config: config.clone(),
            shared: Arc::clone(shared),
            peers: peers.clone(),
            pools: RefCell::default(),
            started: Instant::now(),
        };
        let mover = Rc::new(QueueMover::new(&config.broker, brokers));
        LocalSet::new().run_until(run_outgoing_moves(mover, &outgoing)).await;
    }
}

async fn run_outgoing_moves(
    mover: Rc<QueueMover<QueueMoverConnections>>,
    outgoing: &watch::Receiver<OutgoingMoves>,
) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeSet::new();
    let mut failed: BTreeMap<u64, (Instant, String)> = BTreeMap::new();
    loop {
        for loss in mover.take_loss_descriptions() {
            tracing::error!("{loss}; the move skips them (--accept-loss)");
        }
        let all = outgoing.borrow().clone();
        if all.is_empty() && tasks.is_empty() {
            return;
        }
        let mut all: Vec<_> =
            all.iter().flat_map(|(topic, moves)| moves.iter().map(move |it| (topic, it))).collect();
        // Failed moves go last, so that they do not starve the others.
        all.sort_by_key(|(_, it)| failed.get(&it.id).map(|(at, _)| *at));
        let mut copying =
            all.iter().filter(|(_, it)| is_limited(it) && running.contains(&it.id)).count();
        for (topic, entry) in all {
            let is_copying = entry.stage == Stage::Copying;
            let backoff = if is_copying {
                BACKOFF.without_jitter(entry.round.saturating_add(1))
            } else {
                INITIAL_BACKOFF
            };
            let is_backing_off =
                failed.get(&entry.id).is_some_and(|(at, _)| at.elapsed() < backoff);
            if is_backing_off || running.contains(&entry.id) {
                continue;
            }
            if (is_copying || entry.stage == Stage::Restoring) && copying >= mover.max_concurrent()
            {
                if let Some((at, reason)) = failed.get_mut(&entry.id)
                    && !reason.is_empty()
                    && at.elapsed() > backoff + REQUEUE_AFTER
                    && mover.clear_reported_failure(entry.id).await.is_ok()
                {
                    reason.clear();
                }
                continue;
            }
            running.insert(entry.id);
            copying += usize::from(is_limited(entry));
            let mover = Rc::clone(&mover);
            let topic = topic.clone();
            let entry = entry.clone();
            tasks.spawn_local(async move { (mover.run_task(&topic, &entry).await, topic, entry) });
        }
        tokio::select! {
            Some(Ok((result, topic, entry))) = tasks.join_next() => {
                running.remove(&entry.id);
                let QueueMove { id, name: (broker, queue), peer_broker: peer, stage, .. } = entry;
                let what = match stage {
                    Stage::Restoring => format!("restore of queue {topic}/{broker}/{queue} from the trash of {peer}"),
                    Stage::Incoming => format!("query of {peer} about the delayed messages of queue {topic}/{broker}/{queue}"),
                    _ => format!("move of queue {topic}/{broker}/{queue} to {peer}"),
                };
                let reason = result.err().map(|it| it.reason).unwrap_or_default();
                let before = failed.insert(id, (Instant::now(), reason.clone()));
                if reason.is_empty() && stage != Stage::Incoming {
                    tracing::info!("the {what} has ended");
                } else if !reason.is_empty() && before.is_none_or(|(_, before)| before != reason) {
                    tracing::warn!("the {what} will be retried: {reason}");
                }
            }
            () = sleep(SCHEDULE_INTERVAL) => {}
        }
    }
}

/// Whether a move counts towards `max_moves`.
fn is_limited(entry: &QueueMove) -> bool {
    entry.is_cancellable() || entry.stage == Stage::Restoring
}

impl QueueMoverConnections {
    /// Returns a master's address to connect to, and its advertised address.
    fn master_addresses(&self, broker: &str) -> Option<(String, String)> {
        if broker == self.config.broker {
            return Some((self.config.local_address?.to_string(), self.config.advertise.clone()));
        }
        let peers = self.peers.borrow();
        let known = peers.as_ref()?.iter().find(|it| it.is_master && it.broker == broker)?;
        Some((known.address.clone(), known.address.clone()))
    }

    async fn round_trip(&self, broker: &str, shard: u16, frame: &[u8]) -> anyhow::Result<Vec<u8>> {
        let (address, server_name) =
            self.master_addresses(broker).context("its master is offline")?;
        let new = || {
            Rc::new(ShardConnectionPool {
                idle: RefCell::default(),
                permits: Semaphore::new(CONNECTIONS_MAX),
            })
        };
        let pool =
            Rc::clone(self.pools.borrow_mut().entry((address.clone(), shard)).or_insert_with(new));
        let _permit = pool.permits.acquire().await?;
        pool.idle.borrow_mut().retain(|(_, since)| since.elapsed() < IDLE_MAX);
        let idle = pool.idle.borrow_mut().pop();
        let ControlPlaneConfig { dial, broker: own_name, cluster, .. } = &self.config;
        let mut peer = match idle {
            Some((peer, _)) => peer,
            None => {
                ServerConnection::connect_shard(dial, &address, &server_name, own_name, shard)
                    .await?
            }
        };
        let server = peer.server();
        let is_expected =
            server.broker == broker && server.cluster == *cluster && server.broker_id == 0;
        anyhow::ensure!(is_expected, "another server responds at {address}");
        let response =
            peer.round_trip(frame).await.inspect_err(|_| pool.idle.borrow_mut().clear())?;
        pool.idle.borrow_mut().push((peer, Instant::now()));
        Ok(response)
    }
}

impl MoverTransport for QueueMoverConnections {
    async fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        timeout_ms: u64,
    ) -> Result<Vec<u8>, String> {
        match timeout(Duration::from_millis(timeout_ms), self.round_trip(broker, shard, frame))
            .await
        {
            Ok(response) => response.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no response in time".to_owned()),
        }
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn is_cluster_member(&self, broker: &str) -> bool {
        self.shared.peer_store.peers().is_member(broker)
    }
}
