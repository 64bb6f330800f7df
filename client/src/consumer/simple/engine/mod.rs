//! Sends the pop requests of a simple consumer. A *target* is one topic on one shard, or one queue
//! of a priority topic.
//!
//! A call of `receive` pops from the shards one after the other. If none has a message, a long poll
//! waits at each of them. Each request is its own task, and its messages are kept for the next
//! call, so a dropped `receive` loses nothing. A shard with a pending long poll has no messages and
//! is skipped. The exception is a shard whose last response was full: it has more, so every call
//! pops from it.
//!
//! Invariants:
//! - calls that follow each other get the messages of a shard in the order in which it hands them
//!   out (see [`InFlightPops`]);
//! - a poll that waits when a message arrives gets it in the same write that stores it;
//! - a message whose invisible time is half over is released instead of delivered;
//! - a message that never reached the application loses no attempt: it is released uncounted.

mod growth;
mod prefetch;
mod shutdown;
mod start;
mod suspects;

use super::SimpleConsumerSettings;
use super::receipts::{AckSender, SettleAction};
use super::received::{Received, release_all};
use super::requests::{InFlightPops, PopOutcome, PopRequestKind};
use super::targets::{PopTarget, PopTargetCache, PopTargetKey, order_by_priority};
use crate::client::Client;
use crate::connection::{Connection, RequestHeader, ResponseFrame};
use crate::consumer::group_start::GroupStartTracker;
use crate::consumer::growth_gate::GrowthGate;
use crate::consumer::{Missed, MissedCause};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::ConnectionPool;
use crate::race::HEAD_START;
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::route::{RouteCache, TopicRoute};
use crate::rpc::BrokerRpc;
use crate::trace::MessageTracer;
use crate::types::Queue;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs, PopQueue, Receipt};
use ringmq_schema::record;
use std::collections::{HashMap, HashSet, VecDeque};
use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;

/// How long a long poll waits at the broker.
const LONG_POLL_WAIT: Duration = Duration::from_secs(15);
/// Size limit of a pop response.
const RESPONSE_BYTES_MAX: u32 = 4 << 20;
/// A retry topic that was empty is asked again after this time, or by a long poll: it rarely has messages.
const RETRIES_RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff before retrying a shard that was not ready.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(20);
/// Backoff after a failed long poll, and while a topic has no queues.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// How long lower priorities wait for a target that does not respond, unless another one is already
/// overdue.
const PRIORITY_TIMEOUT: Duration = Duration::from_secs(2);

/// The core of a simple consumer: it pops from the shards, and buffers messages until the
/// application receives them.
pub(super) struct PopEngine {
    pub(super) settings: SimpleConsumerSettings,
    pub(super) routes: Arc<RouteCache>,
    pub(super) rpc: BrokerRpc,
    group_starts: GroupStartTracker,
    growth_gate: GrowthGate,
    pub(super) ack_sender: AckSender,
    targets: PopTargetCache,
    pub(super) trace: Option<Arc<MessageTracer>>,
    /// Has a receiver for each message that the application holds.
    pub(super) held_message_tracker: watch::Sender<()>,
    state: Mutex<PopEngineState>,
    /// Notified when messages arrived, a request ended, or the consumer was closed.
    changed: Notify,
    runtime: Handle,
}

/// An optional connection. Locked while it is being opened.
type PopConnectionSlot = Arc<tokio::sync::Mutex<Option<Arc<Connection>>>>;

/// The result of starting the consumer group at a pop target.
#[derive(Debug, Clone, Copy)]
struct GroupStartAtTarget {
    /// The group's id on the broker.
    group_id: u32,
    /// The broker incarnation to which this applies.
    broker_incarnation: u64,
}

#[derive(Default)]
struct PopEngineState {
    prefetched: VecDeque<Received>,
    /// Connections of this consumer only. Closing them ends the waiting long polls.
    connections: HashMap<(Arc<str>, u16), PopConnectionSlot>,
    /// Targets where the group has started.
    group_start_by_target: HashMap<PopTargetKey, GroupStartAtTarget>,
    requests: InFlightPops,
    /// Until when a rate limit holds back a priority topic on a broker. It is not popped meanwhile:
    /// a lower priority would get what the limit allows next.
    throttled_until_by_topic: HashMap<(Arc<str>, u32), Instant>,
    /// Targets whose last request got no response.
    unresponsive: HashSet<PopTargetKey>,
    /// Targets whose last response said that push or pull consumers own their queues.
    owned_by_members: HashSet<PopTargetKey>,
    /// When each target of the retry topic was last found empty.
    retries_drained_at: HashMap<PopTargetKey, Instant>,
    /// The suspect that the application has, and since when.
    isolated: Option<(Weak<()>, Instant)>,
    round_robin_counter: usize,
    tasks: JoinSet<()>,
    /// No `receive` has begun since the last `suspend`.
    is_suspended: bool,
    /// A task releases the messages that streams leave waiting.
    has_stale_release_task: bool,
    is_closed: bool,
    /// The result of closing in the first stage of a shutdown.
    close_result: Option<Result<()>>,
}

impl PopEngine {
    /// Keeps a counter of `receive` calls incremented until the result is dropped.
    fn count_call(&self, count: fn(&mut InFlightPops) -> &mut usize) -> impl Drop {
        *count(&mut self.lock().requests) += 1;
        DropGuard::new((), move |()| *count(&mut self.lock().requests) -= 1)
    }

    pub(super) fn new(client: &Client, settings: SimpleConsumerSettings) -> Arc<PopEngine> {
        let pool = client.inner.pool();
        let timeout = client.inner.request_timeout();
        let rpc = BrokerRpc { pool: Arc::clone(&pool), timeout };
        let engine = Arc::new(PopEngine {
            group_starts: GroupStartTracker::new(&settings.group, settings.from, rpc.clone()),
            growth_gate: GrowthGate::new(
                client.inner.routes(),
                rpc.clone(),
                &settings.group,
                settings.from,
            ),
            settings,
            routes: client.inner.routes(),
            rpc,
            ack_sender: AckSender::new(pool, timeout),
            targets: PopTargetCache::default(),
            trace: client.inner.trace().cloned(),
            held_message_tracker: watch::Sender::new(()),
            state: Mutex::default(),
            changed: Notify::new(),
            runtime: Handle::current(),
        });
        client.inner.close_on_shutdown(&engine);
        engine
    }

    fn lock(&self) -> MutexGuard<'_, PopEngineState> {
        self.state.lock().expect("nothing panics with it locked")
    }

    fn targets(&self) -> Arc<Vec<Arc<PopTarget>>> {
        self.targets.get(&self.settings, &self.routes)
    }

    /// Returns a connection of this consumer only.
    async fn connection(&self, target: &PopTarget) -> Result<Arc<Connection>> {
        let slot = {
            let mut state = self.lock();
            let key = (Arc::clone(&target.broker), target.connection_shard);
            Arc::clone(state.connections.entry(key).or_default())
        };
        let mut slot = slot.lock().await;
        let pool: &ConnectionPool = &self.rpc.pool;
        if let Some(connection) = slot.as_ref()
            && !connection.is_closed()
            && pool.is_at_current_address(&target.broker, connection)
        {
            return Ok(Arc::clone(connection));
        }
        let connection = pool.open_unpooled(&target.broker, target.connection_shard).await?;
        // Checked after opening: either `stop` sees the connection, or this sees that the consumer
        // is closed.
        if let Some(earlier) = slot.replace(Arc::clone(&connection)) {
            earlier.close(broker_moved_error());
        }
        if self.lock().is_closed {
            connection.close(Error::closed("receive"));
            return Err(Error::closed("receive"));
        }
        Ok(connection)
    }

    async fn send_pop(
        &self,
        target: &PopTarget,
        started: GroupStartAtTarget,
        queues: &[PopQueue],
        max_records: u32,
        wait: Duration,
    ) -> Result<ResponseFrame> {
        let connection = self.connection(target).await?;
        let address = connection.address();
        tokio::select! {
            biased;
            response = self.send_pop_on(&connection, target, started, queues, max_records, wait) => response,
            // A master that hangs would keep the request until it times out.
            () = self.rpc.pool.wait_address_change(&target.broker, 0, &address) => {
                connection.close(broker_moved_error());
                Err(broker_moved_error().on(target.name()))
            }
        }
    }

    /// Sends a pop on this connection. A pop for 0 messages ends the connection's long polls.
    async fn send_pop_on(
        &self,
        connection: &Connection,
        target: &PopTarget,
        started: GroupStartAtTarget,
        queues: &[PopQueue],
        max_records: u32,
        wait: Duration,
    ) -> Result<ResponseFrame> {
        let keep_unwanted =
            target.is_retries || self.settings.keep_unmatched && !target.filter.is_all();
        let request = RequestHeader::new(Opcode::Pop, "receive").shard(target.shard);
        let start = self.start_of(target);
        let own = target.priority.filter(|_| queues.is_empty()).map(|_| {
            target.queues.keys().map(|id| PopQueue::new(*id, 0, start)).collect::<Vec<_>>()
        });
        let queues = own.as_ref().map_or(queues, |own| own);
        let called = connection.call(request, wait + self.rpc.timeout, |fbb| {
            let tags = target.filter.tag_hashes().map(|hashes| fbb.create_vector(&hashes));
            let sql = target.filter.sql_text().map(|text| fbb.create_string(text));
            let binds_by = self.settings.sticky_property.map(|name| fbb.create_string(name));
            let args = PopArgs {
                group: started.group_id,
                topic: target.topic_id,
                queues: Some(fbb.create_vector(queues)),
                start,
                tags,
                sql,
                max_records,
                max_bytes: RESPONSE_BYTES_MAX,
                invisible_ms: self.settings.invisible_time.as_millis() as u32,
                wait_ms: wait.as_millis() as u32,
                keep_unwanted,
                end_waiting: max_records == 0,
                binds_by,
                isolates_suspects: true,
            };
            Pop::create(fbb, &args)
        });
        let response = called.await.map_err(|error| error.on(target.name()))?;
        let table = response.read::<PopAnswer<'_>>("receive")?;
        let missed = table.missed().into_iter().flatten().filter_map(|missed| {
            let queue = (**target.queues.get(&missed.queue())?).clone();
            let is_corrupt = missed.status() == Status::Corrupt.code();
            let cause = if is_corrupt { MissedCause::Damaged } else { MissedCause::Expired };
            Some(Missed { queue, offsets: missed.from()..missed.to(), cause })
        });
        self.settings.on_missed.notify(missed);
        Ok(response)
    }

    /// Pops from a shard in a separate task, which buffers the messages. The result is their
    /// number.
    fn spawn_pop(
        self: &Arc<Self>,
        target: &Arc<PopTarget>,
        max: usize,
        wait: Duration,
    ) -> oneshot::Receiver<Result<usize>> {
        let (done, receiver) = oneshot::channel();
        let engine = Arc::clone(self);
        let target = Arc::clone(target);
        let kind =
            if wait.is_zero() { PopRequestKind::Immediate } else { PopRequestKind::LongPoll };
        let mut state = self.lock();
        state.requests.begin(&target.key(), kind);
        while state.tasks.try_join_next().is_some() {}
        state.tasks.spawn(async move {
            let popped = match engine.pop_in_order(&target, max, wait).await {
                Ok((received, outcome)) => {
                    engine.buffer_messages(&target, kind, received, outcome).await
                }
                Err(error) => {
                    if error.status().is_none() {
                        engine.lock().unresponsive.insert(target.key());
                    }
                    engine.refresh_route(&target, &error).await;
                    if kind == PopRequestKind::LongPoll {
                        tracing::debug!(%error, "a long poll failed");
                        tokio::time::sleep(RETRY_BACKOFF).await;
                    }
                    engine.lock().requests.end(&target.key(), kind, PopOutcome::Failed);
                    Err(error)
                }
            };
            engine.release_if_suspended();
            engine.changed.notify_waiters();
            // The caller may have been dropped.
            let _ = done.send(popped);
        });
        receiver
    }

    /// Waits for the short poll of a call that was dropped, or for a release. Returns whether there
    /// was one.
    async fn await_short_poll(&self, target: &PopTargetKey) -> bool {
        if !self.lock().requests.must_await_immediate_request(target) {
            return false;
        }
        let ended = async {
            loop {
                let changed = self.changed.notified();
                if !self.lock().requests.must_await_immediate_request(target) {
                    return;
                }
                changed.await;
            }
        };
        if tokio::time::timeout(HEAD_START, ended).await.is_err() {
            self.lock().requests.mark_overdue(target);
        }
        true
    }

    /// Refreshes the route after a rejection that a newer route may solve.
    async fn refresh_route(&self, target: &PopTarget, error: &Error) {
        use Status as S;
        if let Some(S::UnknownTopic | S::UnknownQueue | S::UnknownGroup | S::NotMaster) =
            error.status()
        {
            self.lock().group_start_by_target.remove(&target.key());
            // The known route stays valid while no name server responds.
            let _ = self.routes.refresh(&target.topic).await;
            self.targets.invalidate();
        }
    }

    async fn pop(
        self: &Arc<Self>,
        target: &Arc<PopTarget>,
        started: GroupStartAtTarget,
        queues: &[PopQueue],
        max: usize,
        wait: Duration,
    ) -> Result<(Vec<Received>, PopOutcome)> {
        let group_id = started.group_id;
        let response = self.send_pop(target, started, queues, max as u32, wait).await?;
        // The invisible time began when the broker recorded it, just before it responded.
        let until = Instant::now() + self.settings.invisible_time;
        let table = response.read::<PopAnswer<'_>>("receive")?;
        if target.priority.is_some() && table.throttled_ms() > 0 {
            let resume = Instant::now() + Duration::from_millis(table.throttled_ms().into());
            self.lock()
                .throttled_until_by_topic
                .insert((Arc::clone(&target.broker), target.topic_id), resume);
        }
        self.record_ownership(target, table.is_owned());
        let record_bytes = response.records();
        let is_full = table.records().is_some_and(|records| records.len() >= max.max(1))
            || record_bytes.len() >= RESPONSE_BYTES_MAX as usize / 2;
        let mut at = 0;
        let mut received = Vec::new();
        for popped in table.records().into_iter().flatten() {
            let (end, _) = record::read_at(&record_bytes, at)
                .map_err(|error| Error::protocol("receive", error).on(target.name()))?;
            let bytes = record_bytes.slice(at..end);
            at = end;
            let receipt =
                Receipt::new(target.topic_id, popped.queue(), popped.offset(), popped.nonce());
            let arrived;
            let queue = match target.queues.get(&popped.queue()) {
                Some(queue) => queue,
                None => {
                    arrived = Box::pin(self.await_moved_queue(target, popped.queue())).await?;
                    &arrived
                }
            };
            match Record::verify(queue, target.shard, bytes) {
                Ok(record) if target.filter.matches(record.tag()) => {
                    let record = record.with_attempt(u32::from(popped.attempt()));
                    let record = record.with_reply_rpc(&self.rpc);
                    let target = Arc::clone(target);
                    let engine = Arc::clone(self);
                    let mut message =
                        Received::new(record, receipt, group_id, target, until, engine);
                    message.is_suspect = popped.is_suspect() != 0;
                    received.push(message);
                }
                // Another tag with the same hash: the group's filter does not select it.
                Ok(_) => self.ack_sender.ack_in_background(target.ack_target(group_id), receipt),
                // An unreadable message is redelivered until its attempts are used up.
                Err(error) => {
                    let offset = popped.offset();
                    tracing::error!(%queue, offset, %error, "a message cannot be read");
                    // Otherwise its last attempt would never count. If this fails, the next delivery repeats it.
                    if popped.is_suspect() != 0 {
                        let count = self.ack_sender.settle(
                            target.ack_target(group_id),
                            receipt,
                            SettleAction::Nack,
                        );
                        let _ = Box::pin(count).await;
                    }
                }
            }
        }
        Ok((received, if is_full { PopOutcome::Full } else { PopOutcome::Drained }))
    }

    fn record_ownership(&self, target: &PopTarget, is_owned: bool) {
        let owned = &mut self.lock().owned_by_members;
        if is_owned && !target.is_retries {
            if owned.insert(target.key()) && owned.len() == 1 {
                let (group, topic) = (&self.settings.group, &target.topic);
                tracing::warn!(group, %topic, "push or pull consumers of the group own these queues: waiting until they leave");
            }
        } else if !owned.is_empty() {
            owned.remove(&target.key());
        }
    }

    /// Whether the last responses said that push or pull consumers own all queues.
    pub(super) fn is_owned_by_members(&self) -> bool {
        let targets = self.targets();
        let owned = &self.lock().owned_by_members;
        !owned.is_empty() && targets.iter().all(|it| it.is_retries || owned.contains(&it.key()))
    }

    /// Waits for the route of a queue that has moved to the shard since the pop was sent.
    async fn await_moved_queue(&self, target: &PopTarget, number: u32) -> Result<Arc<Queue>> {
        let find = |route: &TopicRoute| route.queue_by_host_number(&target.broker, number);
        let deadline = Instant::now() + self.rpc.timeout;
        let route =
            self.routes.get_until(&target.topic, deadline, |route| find(route).is_some()).await?;
        find(&route).map(Arc::new).ok_or_else(|| route.all_offline_error())
    }

    /// Ends a request, and keeps its messages for the next call. Returns their number.
    async fn buffer_messages(
        &self,
        target: &PopTarget,
        kind: PopRequestKind,
        received: Vec<Received>,
        outcome: PopOutcome,
    ) -> Result<usize> {
        {
            // Under one lock: the call that takes the messages finds the target free.
            let mut state = self.lock();
            state.requests.end(&target.key(), kind, outcome);
            state.unresponsive.remove(&target.key());
            if target.is_retries && outcome == PopOutcome::Drained {
                state.retries_drained_at.insert(target.key(), Instant::now());
            }
            if !state.is_closed {
                let count = received.len();
                state.prefetched.extend(received);
                if target.priority.is_some() {
                    // Long polls may have brought messages of several priorities.
                    let ready = state.prefetched.make_contiguous();
                    ready.sort_by_key(|it| {
                        std::cmp::Reverse(it.target.priority.unwrap_or(u32::MAX))
                    });
                }
                return Ok(count);
            }
        }
        release_all(&self.ack_sender, received).await;
        Err(self.closed_error())
    }

    /// Takes the next messages. A suspect comes alone, and its delivery has not begun.
    fn take_prefetched(self: &Arc<Self>, max: usize) -> Vec<Received> {
        self.take_prefetched_if(max, true)
    }

    /// Takes the next message, unless it is a suspect.
    pub(super) fn take_prefetched_for_stream(self: &Arc<Self>) -> Option<Received> {
        self.take_prefetched_if(1, false).pop()
    }

    fn take_prefetched_if(self: &Arc<Self>, max: usize, takes_suspect: bool) -> Vec<Received> {
        let mut state = self.lock();
        let mut stale = Vec::new();
        let mut taken = Vec::with_capacity(max.min(state.prefetched.len()));
        let half_over = Instant::now() + self.settings.invisible_time / 2;
        while taken.len() < max
            && let Some(message) = state
                .prefetched
                .pop_front_if(|it| !it.is_suspect || takes_suspect && taken.is_empty())
        {
            if message.invisible_until() < half_over {
                stale.push(message);
            } else if message.is_suspect {
                taken.push(message);
                break;
            } else {
                taken.push(message.begin_delivery());
            }
        }
        self.spawn_release(&mut state, stale);
        taken
    }

    /// When the target may be popped again, if a rate limit holds it back. That time may have
    /// passed: only the next round, which begins with the highest priority, clears it.
    fn throttled_until(&self, target: &PopTarget) -> Option<Instant> {
        target.priority?;
        self.lock()
            .throttled_until_by_topic
            .get(&(Arc::clone(&target.broker), target.topic_id))
            .copied()
    }

    /// Advances the round-robin counter of targets.
    fn next_rotation(&self) -> usize {
        let mut state = self.lock();
        state.round_robin_counter = state.round_robin_counter.wrapping_add(1);
        state.round_robin_counter
    }

    /// Whether a call that may wait leaves this target to a long poll.
    fn was_just_drained(&self, target: &PopTarget) -> bool {
        let is_recent = |at: &Instant| at.elapsed() < RETRIES_RECHECK_INTERVAL;
        target.is_retries && {
            let state = self.lock();
            !state.requests.has_more(&target.key())
                && state.retries_drained_at.get(&target.key()).is_some_and(is_recent)
        }
    }

    /// Like `receive`, but a suspect is returned before its last attempt has begun.
    pub(super) async fn receive_with_suspects(
        self: &Arc<Self>,
        max: usize,
        max_per_pop: usize,
        wait: Duration,
    ) -> Result<Vec<Received>> {
        self.rpc.pool.check_open("receive")?;
        let wait = crate::deadline::capped(wait);
        let deadline = Instant::now() + wait;
        let mut retry = RetryDeadline::new(wait);
        let _call = self.count_call(|requests| &mut requests.receive_calls);
        self.lock().is_suspended = false;
        loop {
            let routes = self.routes.changes();
            let targets = self.targets();
            let mut failed = Vec::new();
            let mut popped = 0;
            let has_priorities = targets.iter().any(|target| target.priority.is_some());
            let ranked = if has_priorities {
                order_by_priority(&targets, self.next_rotation())
            } else {
                Vec::new()
            };
            self.lock().throttled_until_by_topic.retain(|_, resume| *resume > Instant::now());
            for at in 0..targets.len() {
                let taken = self.take_prefetched(max);
                if !taken.is_empty() {
                    return Ok(taken);
                }
                self.check_open()?;
                let target = ranked
                    .get(at)
                    .unwrap_or_else(|| &targets[self.next_rotation() % targets.len()]);
                let key = target.key();
                if self.await_short_poll(&key).await && !self.lock().prefetched.is_empty() {
                    popped += 1;
                    continue;
                }
                if self.throttled_until(target).is_some()
                    || !wait.is_zero() && self.was_just_drained(target)
                    || !self.lock().requests.may_short_poll(&key)
                {
                    continue;
                }
                let popping = self.spawn_pop(target, max_per_pop, Duration::ZERO);
                let is_ranked = target.priority.is_some() && !self.lock().requests.has_overdue();
                let timeout = if is_ranked { PRIORITY_TIMEOUT } else { HEAD_START };
                match tokio::time::timeout(timeout, popping).await {
                    Ok(Ok(Ok(count))) => popped += count,
                    // The subscribed topics decide whether the call fails.
                    Ok(Ok(Err(error))) if target.is_retries => {
                        tracing::debug!(%error, "cannot receive retries")
                    }
                    Ok(Ok(Err(error))) => failed.push(error),
                    Ok(Err(_)) => return Err(self.closed_error()),
                    // Pops from the other targets meanwhile.
                    Err(_) => self.lock().requests.mark_overdue(&key),
                }
            }
            let taken = self.take_prefetched(max);
            if !taken.is_empty() {
                return Ok(taken);
            }
            self.check_open()?;
            let left = deadline.saturating_duration_since(Instant::now());
            let subscribed = || targets.iter().filter(|target| !target.is_retries).count();
            match failed.pop() {
                Some(error) if failed.len() + 1 == subscribed() || !error.is_retryable() => {
                    retry.back_off(error).await?;
                    continue;
                }
                _ if left.is_zero() => return Ok(Vec::new()),
                // Another call took the messages. There may be more.
                _ if popped > 0 => continue,
                _ => {}
            }
            let until = targets
                .iter()
                .filter_map(|target| self.throttled_until(target))
                .fold(deadline, Instant::min);
            let open: Vec<_> = targets
                .iter()
                .filter(|target| self.throttled_until(target).is_none())
                .cloned()
                .collect();
            let taken = self.wait_for_messages(&open, max, max_per_pop, until, routes).await?;
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
    }

    /// Waits with long polls at all targets, until a message comes, the time is over, all requests
    /// have ended, or the `routes` from which the targets were taken change.
    async fn wait_for_messages(
        self: &Arc<Self>,
        targets: &[Arc<PopTarget>],
        max: usize,
        max_per_pop: usize,
        deadline: Instant,
        mut routes: watch::Receiver<u64>,
    ) -> Result<Vec<Received>> {
        let _waiting = self.count_call(|requests| &mut requests.long_polling_receive_calls);
        targets.iter().for_each(|target| self.lock().requests.clear_failure(&target.key()));
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            // Only after enabling the notification, or a request that ends meanwhile would leave
            // its target without a poll.
            self.start_long_polls(targets, max_per_pop, deadline);
            let taken = self.take_prefetched(max);
            let (has_requests, has_more) = {
                let state = self.lock();
                let keys = || targets.iter().map(|target| target.key());
                (
                    keys().any(|key| state.requests.has_requests(&key)),
                    keys().any(|key| state.requests.has_more(&key)),
                )
            };
            if !taken.is_empty() || has_more {
                return Ok(taken);
            }
            self.check_open()?;
            // Without a target, only a new route can bring messages.
            let until = if targets.is_empty() {
                deadline.min(Instant::now() + RETRY_BACKOFF)
            } else if has_requests {
                deadline
            } else {
                return Ok(Vec::new());
            };
            tokio::select! {
                () = changed => {}
                _ = routes.changed() => return Ok(self.take_prefetched(max)),
                () = tokio::time::sleep_until(until.into()) => return Ok(self.take_prefetched(max)),
            }
        }
    }

    /// Starts a long poll at each target that may have another.
    fn start_long_polls(
        self: &Arc<Self>,
        targets: &[Arc<PopTarget>],
        max: usize,
        deadline: Instant,
    ) {
        let left = deadline.saturating_duration_since(Instant::now());
        let wait = left.min(LONG_POLL_WAIT).max(Duration::from_millis(1));
        for target in targets {
            let may_poll = {
                let state = self.lock();
                !state.is_closed && state.requests.may_long_poll(&target.key())
            };
            if may_poll {
                drop(self.spawn_pop(target, max, wait));
            }
        }
    }

    fn closed_error(&self) -> Error {
        Error::new(ErrorKind::Closed, "receive", "it was closed").on(self.settings.group.as_str())
    }

    fn check_open(&self) -> Result<()> {
        if self.lock().is_closed { Err(self.closed_error()) } else { Ok(()) }
    }
}

fn broker_moved_error() -> Error {
    Error::new(ErrorKind::Unknown, "receive", "the broker has moved to another address")
}
