//! Runs the moves away from this broker: gives the core's mover connections and a clock, and decides
//! which moves have their turn.

use super::exchange::Known;
use super::peer::Peer;
use super::{ControlConfig, Shared, until_stopped};
use anyhow::Context;
use ringmq_addresses::Backoff;
use ringmq_core::moves::{Link, Move, Mover};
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

/// Pause after a failed attempt. It doubles with each freeze of the queue.
const PAUSE: Duration = Duration::from_millis(250);
const BACKOFF: Backoff = Backoff { first: PAUSE, max: Duration::from_secs(64) };
/// How often moves that wait for their turn are looked at.
const TURN: Duration = Duration::from_millis(50);
/// A move that has waited this long for its next attempt counts as queued, not as failing.
const STALE: Duration = Duration::from_secs(2);
/// Most connections to one shard of a broker.
const CONNECTIONS_MAX: usize = 8;
/// A connection that was idle for longer is not used: its broker may have closed it.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The moves away from this broker, by topic.
type Outgoing = BTreeMap<String, Vec<Move>>;

struct Brokers {
    config: ControlConfig,
    peers: watch::Receiver<Option<Vec<Known>>>,
    /// By address and shard.
    pools: RefCell<BTreeMap<(String, u16), Rc<Pool>>>,
    begun: Instant,
}

struct Pool {
    idle: RefCell<Vec<(Peer, Instant)>>,
    turns: Semaphore,
}

/// Takes the moves from a change of their topic.
pub(super) fn note(shared: &Shared, TopicChange { settings, deleted, .. }: &TopicChange) {
    let moves: Vec<Move> =
        settings.moves().filter(|it| it.is_outgoing() && !deleted).cloned().collect();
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
    config: ControlConfig,
    shared: Arc<Shared>,
    peers: watch::Receiver<Option<Vec<Known>>>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut outgoing = shared.moves.subscribe();
    let work = async {
        while config.own.is_some() && outgoing.wait_for(|all| !all.is_empty()).await.is_ok() {
            let (pools, begun) = (RefCell::default(), Instant::now());
            let brokers = Brokers { config: config.clone(), peers: peers.clone(), pools, begun };
            let mover = Rc::new(Mover::new(&config.broker, brokers));
            LocalSet::new().run_until(finish_all(mover, &outgoing)).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = until_stopped(&mut stopped) => {}
    }
}

async fn finish_all(mover: Rc<Mover<Brokers>>, outgoing: &watch::Receiver<Outgoing>) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeSet::new());
    let mut failed: BTreeMap<u64, (Instant, String)> = BTreeMap::new();
    loop {
        for loss in mover.take_losses() {
            tracing::error!("{loss}; the move skips them (--accept-loss)");
        }
        let all = outgoing.borrow().clone();
        if all.is_empty() && tasks.is_empty() {
            return;
        }
        let mut all: Vec<_> =
            all.iter().flat_map(|(topic, of)| of.iter().map(move |it| (topic, it))).collect();
        // Moves that fail do not keep the others from their turn.
        all.sort_by_key(|(_, it)| failed.get(&it.id).map(|(at, _)| *at));
        let mut copying =
            all.iter().filter(|(_, it)| it.is_undecided() && running.contains(&it.id)).count();
        for (topic, entry) in all {
            let is_copying = entry.stage == Stage::Copying;
            let pause = if is_copying {
                BACKOFF.without_jitter(entry.round.saturating_add(1))
            } else {
                PAUSE
            };
            let rests = failed.get(&entry.id).is_some_and(|(at, _)| at.elapsed() < pause);
            if rests || running.contains(&entry.id) {
                continue;
            }
            if is_copying && copying >= mover.at_once() {
                if let Some((at, reason)) = failed.get_mut(&entry.id)
                    && !reason.is_empty()
                    && at.elapsed() > pause + STALE
                    && mover.requeue(entry.id).await.is_ok()
                {
                    reason.clear();
                }
                continue;
            }
            running.insert(entry.id);
            copying += usize::from(entry.is_undecided());
            let (mover, topic, entry) = (Rc::clone(&mover), topic.clone(), entry.clone());
            tasks.spawn_local(async move { (mover.advance(&topic, entry.id).await, topic, entry) });
        }
        tokio::select! {
            Some(Ok((result, topic, entry))) = tasks.join_next() => {
                running.remove(&entry.id);
                let Move { id, name: (broker, queue), peer, .. } = entry;
                let reason = result.err().map(|it| it.reason).unwrap_or_default();
                let before = failed.insert(id, (Instant::now(), reason.clone()));
                if reason.is_empty() {
                    tracing::info!("the move of queue {topic}/{broker}/{queue} to {peer} has ended");
                } else if before.is_none_or(|(_, before)| before != reason) {
                    tracing::warn!("the move of queue {topic}/{broker}/{queue} to {peer} will be retried: {reason}");
                }
            }
            () = sleep(TURN) => {}
        }
    }
}

impl Brokers {
    /// Where a master is, and the address by which others know it.
    fn address(&self, broker: &str) -> Option<(String, String)> {
        if broker == self.config.broker {
            return Some((self.config.own?.to_string(), self.config.advertise.clone()));
        }
        let peers = self.peers.borrow();
        let known = peers.as_ref()?.iter().find(|it| it.is_master && it.broker == broker)?;
        Some((known.address.clone(), known.address.clone()))
    }

    async fn exchange(&self, broker: &str, shard: u16, frame: &[u8]) -> anyhow::Result<Vec<u8>> {
        let (address, known_as) = self.address(broker).context("its master is offline")?;
        let new =
            || Rc::new(Pool { idle: RefCell::default(), turns: Semaphore::new(CONNECTIONS_MAX) });
        let pool =
            Rc::clone(self.pools.borrow_mut().entry((address.clone(), shard)).or_insert_with(new));
        let _turn = pool.turns.acquire().await?;
        pool.idle.borrow_mut().retain(|(_, since)| since.elapsed() < IDLE_MAX);
        let idle = pool.idle.borrow_mut().pop();
        let ControlConfig { dial, broker: own, cluster, .. } = &self.config;
        let mut peer = match idle {
            Some((peer, _)) => peer,
            None => Peer::connect_shard(dial, (&address, &known_as), own, shard).await?,
        };
        let server = peer.server();
        let is_it = server.broker == broker && server.cluster == *cluster && server.broker_id == 0;
        anyhow::ensure!(is_it, "another server responds at {address}");
        let response =
            peer.exchange(frame).await.inspect_err(|_| pool.idle.borrow_mut().clear())?;
        pool.idle.borrow_mut().push((peer, Instant::now()));
        Ok(response)
    }
}

impl Link for Brokers {
    async fn call(
        &self,
        broker: &str,
        shard: u16,
        frame: &[u8],
        limit_ms: u64,
    ) -> Result<Vec<u8>, String> {
        match timeout(Duration::from_millis(limit_ms), self.exchange(broker, shard, frame)).await {
            Ok(response) => response.map_err(|error| format!("{error:#}")),
            Err(_) => Err("no response in time".to_owned()),
        }
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn now_us(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }
}
