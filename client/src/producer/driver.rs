//! The producer's task: it sends collected messages, opens connections, refreshes routes and
//! watches deadlines.
//!
//! It sleeps while none of this is needed. Messages that are sent one after the other do not wake
//! it each time: it stays awake until nothing was sent between two checks of the deadlines.

use super::engine::Engine;
use super::settle::LATE;
use super::state::{IoPoll, State};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::Result;
use crate::pacing::TIME_SLICE;
use crate::pool::Key;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How often deadlines are checked while messages wait.
const SWEEP: Duration = Duration::from_millis(25);

/// Slow work that a turn leaves to other tasks.
#[derive(Default)]
struct Errands {
    connect: Vec<(Key, usize)>,
    refresh: Vec<Arc<str>>,
    route: Vec<(Client, Arc<str>)>,
    await_io_poll: bool,
    /// When the next turn is due.
    next: Option<Instant>,
    done: bool,
}

impl Engine {
    /// Runs until the producer is closed and every message that it took has its result.
    pub(super) async fn drive(self: Arc<Self>) {
        let mut jobs = JoinSet::new();
        let mut sweep_at = Instant::now();
        loop {
            let errands = self.turn(&mut sweep_at);
            for (key, lane) in errands.connect {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    let connection = engine.pool.get(&key).await;
                    engine.connected(lane, connection);
                });
            }
            for topic in errands.refresh {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    if let Err(error) = engine.routes.refresh(&topic).await {
                        tracing::debug!(%error, "cannot refresh the route");
                    }
                });
            }
            for (client, topic) in errands.route {
                jobs.spawn(Arc::clone(&self).route(client, topic));
            }
            if errands.await_io_poll {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    tokio::task::yield_now().await;
                    engine.lock().io_poll = IoPoll::Done;
                });
            }
            if errands.done {
                break;
            }
            let next = errands.next.map(tokio::time::Instant::from_std);
            tokio::select! {
                // All tasks that are ready to send do so first, so that one frame takes all their
                // messages.
                () = self.work.notified() => others_first().await,
                () = sleep_until(next) => {}
                _ = jobs.join_next(), if !jobs.is_empty() => {}
            }
        }
        jobs.shutdown().await;
        self.driven.send_replace(true);
    }

    fn turn(self: &Arc<Self>, sweep_at: &mut Instant) -> Errands {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        state.rests = false;
        state.yield_at = now + TIME_SLICE;
        self.discount_stall(state, now);
        let mut corked = Vec::new();
        self.catch_up(state);
        let next = self.flush_gathered(state, now, &mut corked);
        let mut errands = Errands { next, ..Errands::default() };
        let mut is_busy = state.batches != state.batches_swept;
        if now >= *sweep_at {
            self.sweep(state, now);
            self.update_admission(state, SWEEP, now);
            *sweep_at = now + SWEEP;
            state.driver_due = *sweep_at;
            is_busy = std::mem::replace(&mut state.batches_swept, state.batches) != state.batches;
        }
        self.unblock(state, now, &mut corked, &mut errands);
        for connection in corked {
            connection.uncork();
        }
        errands.connect = std::mem::take(&mut state.to_connect);
        errands.refresh = std::mem::take(&mut state.to_refresh);
        errands.refresh.dedup();
        errands.route = std::mem::take(&mut state.to_route);
        if state.io_poll == IoPoll::Needed {
            state.io_poll = IoPoll::Awaited;
            errands.await_io_poll = true;
        }
        let drained = state.is_drained();
        if !drained || is_busy {
            errands.next = Some(errands.next.map_or(*sweep_at, |next| next.min(*sweep_at)));
        }
        errands.done = drained && state.closed.is_some();
        state.rests = errands.next.is_none();
        self.leave(guard);
        errands
    }

    /// Has the open batches sent without waiting for more messages.
    pub(super) fn end_linger(&self, state: &mut State) {
        if !self.settings.linger.is_zero() {
            state.linger_ended = Some(Instant::now());
            self.work.notify_one();
        }
    }

    /// Does the driver's sending in the calling task.
    pub(super) fn flush_from_caller(self: &Arc<Self>) {
        let mut state = self.lock();
        if state.to_flush.is_empty() {
            return;
        }
        let mut corked = Vec::new();
        if self.flush_gathered(&mut state, Instant::now(), &mut corked).is_some() {
            self.work.notify_one();
        }
        self.leave(state);
        for connection in corked {
            connection.uncork();
        }
    }

    /// Sends open batches that have lingered long enough. Returns when the next one has.
    fn flush_gathered(
        self: &Arc<Self>,
        state: &mut State,
        now: Instant,
        corked: &mut Vec<Arc<Connection>>,
    ) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        let listed = state.to_flush.len();
        for index in 0..listed {
            let lane = state.to_flush[index];
            state.lanes[lane].listed = false;
            let Some(since) = state.lanes[lane].gathers_since() else { continue };
            let due = since + self.settings.linger;
            if due > now && state.closed.is_none() && state.linger_ended < Some(since) {
                next = Some(next.map_or(due, |next| next.min(due)));
                state.list(lane);
                continue;
            }
            // Without room, the batch keeps collecting messages. The next answer lists the lane
            // again.
            if state.lanes[lane].has_room(now) {
                state.lanes[lane].seal();
                self.dispatch(state, lane, now, (listed > 1).then_some(&mut *corked));
            }
        }
        state.to_flush.drain(..listed);
        next
    }

    /// Sends the batches of lanes whose pause is over.
    fn unblock(
        self: &Arc<Self>,
        state: &mut State,
        now: Instant,
        corked: &mut Vec<Arc<Connection>>,
        errands: &mut Errands,
    ) {
        for at in 0..state.watched.len() {
            let lane = state.watched[at];
            let Some(until) = state.lanes[lane].blocked_until else { continue };
            if until > now {
                errands.next = Some(errands.next.map_or(until, |next| next.min(until)));
                continue;
            }
            state.lanes[lane].blocked_until = None;
            state.lanes[lane].seal();
            self.dispatch(state, lane, now, Some(corked));
        }
    }

    /// Handles a lane's new connection, or its failure.
    fn connected(self: &Arc<Self>, lane: usize, connection: Result<Arc<Connection>>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        self.discount_stall(state, now);
        let since = state.lanes[lane].connecting.take();
        let broker = Arc::clone(state.lanes[lane].queue.host());
        match connection {
            // The lane takes it from the pool, unless its queue has moved meanwhile.
            Ok(_) => {
                if since.is_some_and(|since| now - since >= LATE) {
                    state.faults.returned(&broker);
                }
                self.dispatch(state, lane, now, None);
            }
            Err(error) => {
                state.faults.failed(&broker, now);
                // In reverse order, because each batch goes to the front again.
                let mut waiting = std::mem::take(&mut state.lanes[lane].sealed);
                while let Some(batch) = waiting.pop_back() {
                    self.failed(state, lane, batch, error.clone(), now);
                }
                // The broker may have another address by now.
                let topic = Arc::clone(&state.lanes[lane].queue.topic);
                state.to_refresh.push(topic);
            }
        }
        self.work.notify_one();
        self.leave(guard);
    }
}

/// Lets all ready tasks run. Unlike [`tokio::task::yield_now`], it does not poll the sockets
/// before. That is a system call, and a single message would wait for it.
async fn others_first() {
    let mut is_last = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut is_last, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

async fn sleep_until(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
