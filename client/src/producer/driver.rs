//! The producer's task: it sends collected messages, opens connections, refreshes routes and
//! watches deadlines.
//!
//! It sleeps while none of this is needed. Messages that are sent one after the other do not wake
//! it each time: it stays awake until nothing was sent between two checks of the deadlines.

use super::completion::SLOW_THRESHOLD;
use super::engine::ProducerEngine;
use super::state::{ProducerState, SocketPollAfterStall};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::Result;
use crate::pacing::TIME_SLICE;
use crate::pool::ConnectionKey;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How often deadlines are checked while messages wait.
const SWEEP_INTERVAL: Duration = Duration::from_millis(25);

/// Slow work that one iteration of the driver leaves to other tasks, and when to run next.
#[derive(Default)]
struct DriverActions {
    lanes_to_connect: Vec<(ConnectionKey, usize)>,
    routes_to_refresh: Vec<Arc<str>>,
    topics_to_resolve: Vec<(Client, Arc<str>)>,
    await_io_poll: bool,
    /// When the next iteration is due.
    next_iteration_at: Option<Instant>,
    done: bool,
}

impl ProducerEngine {
    /// Runs until the producer is closed and every message that it accepted has its result.
    pub(super) async fn drive(self: Arc<Self>) {
        let mut jobs = JoinSet::new();
        let mut sweep_at = Instant::now();
        loop {
            let actions = self.run_iteration(&mut sweep_at);
            for (key, lane) in actions.lanes_to_connect {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    let connection = engine.pool.get(&key).await;
                    engine.handle_connect_result(lane, connection);
                });
            }
            for topic in actions.routes_to_refresh {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    if let Err(error) = engine.routes.refresh(&topic).await {
                        tracing::debug!(%error, "cannot refresh the route");
                    }
                });
            }
            for (client, topic) in actions.topics_to_resolve {
                jobs.spawn(Arc::clone(&self).resolve_unrouted(client, topic));
            }
            if actions.await_io_poll {
                let engine = Arc::clone(&self);
                jobs.spawn(async move {
                    tokio::task::yield_now().await;
                    engine.lock().io_poll = SocketPollAfterStall::Done;
                });
            }
            if actions.done {
                break;
            }
            let next = actions.next_iteration_at.map(tokio::time::Instant::from_std);
            tokio::select! {
                // All tasks that are ready to send do so first, so that one frame takes all their
                // messages.
                () = self.wake_driver.notified() => yield_to_ready_tasks().await,
                () = sleep_until(next) => {}
                _ = jobs.join_next(), if !jobs.is_empty() => {}
            }
        }
        jobs.shutdown().await;
        self.driver_done.send_replace(true);
    }

    fn run_iteration(self: &Arc<Self>, sweep_at: &mut Instant) -> DriverActions {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        state.driver_sleeps = false;
        state.yield_at = now + TIME_SLICE;
        self.extend_deadlines_by_stall(state, now);
        let mut corked = Vec::new();
        self.apply_route_changes(state);
        let next = self.flush_open_batches(state, now, &mut corked);
        let mut actions = DriverActions { next_iteration_at: next, ..DriverActions::default() };
        let mut is_busy = state.batches_sent != state.batches_sent_at_last_sweep;
        if now >= *sweep_at {
            self.sweep_deadlines(state, now);
            self.update_admission(state, SWEEP_INTERVAL, now);
            *sweep_at = now + SWEEP_INTERVAL;
            state.driver_due = *sweep_at;
            is_busy = std::mem::replace(&mut state.batches_sent_at_last_sweep, state.batches_sent)
                != state.batches_sent;
        }
        self.resume_after_backoff(state, now, &mut corked, &mut actions);
        for connection in corked {
            connection.uncork();
        }
        actions.lanes_to_connect = std::mem::take(&mut state.to_connect);
        actions.routes_to_refresh = std::mem::take(&mut state.to_refresh);
        actions.routes_to_refresh.dedup();
        actions.topics_to_resolve = std::mem::take(&mut state.topics_to_resolve);
        if state.io_poll == SocketPollAfterStall::Needed {
            state.io_poll = SocketPollAfterStall::WaitingForPoll;
            actions.await_io_poll = true;
        }
        let drained = state.is_drained();
        if !drained || is_busy {
            actions.next_iteration_at =
                Some(actions.next_iteration_at.map_or(*sweep_at, |next| next.min(*sweep_at)));
        }
        actions.done = drained && state.close_reason.is_some();
        state.driver_sleeps = actions.next_iteration_at.is_none();
        self.unlock_and_deliver(guard);
        actions
    }

    /// Has the open batches sent without waiting for more messages.
    pub(super) fn end_linger(&self, state: &mut ProducerState) {
        if !self.settings.linger.is_zero() {
            state.linger_ended = Some(Instant::now());
            self.wake_driver.notify_one();
        }
    }

    /// Does the driver's sending in the calling task.
    pub(super) fn flush_from_caller(self: &Arc<Self>) {
        let mut state = self.lock();
        if state.to_flush.is_empty() {
            return;
        }
        let mut corked = Vec::new();
        if self.flush_open_batches(&mut state, Instant::now(), &mut corked).is_some() {
            self.wake_driver.notify_one();
        }
        self.unlock_and_deliver(state);
        for connection in corked {
            connection.uncork();
        }
    }

    /// Sends open batches that have lingered long enough. Returns when the next one has.
    fn flush_open_batches(
        self: &Arc<Self>,
        state: &mut ProducerState,
        now: Instant,
        corked: &mut Vec<Arc<Connection>>,
    ) -> Option<Instant> {
        let mut next: Option<Instant> = None;
        let listed = state.to_flush.len();
        for index in 0..listed {
            let lane = state.to_flush[index];
            state.lanes[lane].flush_scheduled = false;
            let Some(since) = state.lanes[lane].open_since() else { continue };
            let due = since + self.settings.linger;
            if due > now && state.close_reason.is_none() && state.linger_ended < Some(since) {
                next = Some(next.map_or(due, |next| next.min(due)));
                state.schedule_flush(lane);
                continue;
            }
            // While the lane cannot send, the batch keeps collecting messages. The next response
            // schedules the lane again.
            if state.lanes[lane].can_send(now) {
                state.lanes[lane].seal();
                self.send_sealed_batches(state, lane, now, (listed > 1).then_some(&mut *corked));
            }
        }
        state.to_flush.drain(..listed);
        next
    }

    /// Sends the batches of lanes whose backoff is over.
    fn resume_after_backoff(
        self: &Arc<Self>,
        state: &mut ProducerState,
        now: Instant,
        corked: &mut Vec<Arc<Connection>>,
        actions: &mut DriverActions,
    ) {
        for at in 0..state.active_lanes.len() {
            let lane = state.active_lanes[at];
            let Some(until) = state.lanes[lane].backoff_until else { continue };
            if until > now {
                actions.next_iteration_at =
                    Some(actions.next_iteration_at.map_or(until, |next| next.min(until)));
                continue;
            }
            state.lanes[lane].backoff_until = None;
            state.lanes[lane].seal();
            self.send_sealed_batches(state, lane, now, Some(corked));
        }
    }

    /// Handles a lane's new connection, or its failure.
    fn handle_connect_result(self: &Arc<Self>, lane: usize, connection: Result<Arc<Connection>>) {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        self.extend_deadlines_by_stall(state, now);
        let since = state.lanes[lane].connecting_since.take();
        let broker = Arc::clone(state.lanes[lane].queue.host());
        match connection {
            // The lane takes the connection from the pool, unless its queue has moved meanwhile.
            Ok(_) => {
                if since.is_some_and(|since| now - since >= SLOW_THRESHOLD) {
                    state.faults.mark_recovered(&broker);
                }
                self.send_sealed_batches(state, lane, now, None);
            }
            Err(error) => {
                state.faults.mark_failed(&broker, now);
                // In reverse order, because each batch goes to the front again.
                let mut waiting = std::mem::take(&mut state.lanes[lane].sealed);
                while let Some(batch) = waiting.pop_back() {
                    self.handle_failure(state, lane, batch, error.clone(), now);
                }
                // The broker may have another address by now.
                let topic = Arc::clone(&state.lanes[lane].queue.topic);
                state.to_refresh.push(topic);
            }
        }
        self.wake_driver.notify_one();
        self.unlock_and_deliver(guard);
    }
}

/// Lets all ready tasks run. Unlike [`tokio::task::yield_now`], it does not poll the sockets
/// before. That is a system call, and a single message would wait for it.
async fn yield_to_ready_tasks() {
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
