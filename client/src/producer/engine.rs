//! Collects messages in batches, and sends the batches.
//!
//! A message is encoded once, into the buffer of its batch. If no other batch is in flight, the
//! sending task writes the batch to the socket at once. Otherwise the driver sends it, as soon as
//! all tasks that are ready to send have done so.
//!
//! A batch frees its bodies when they are encoded, so that the next batch reuses memory that is
//! still in the CPU caches.
//!
//! Invariants:
//! - every accepted message gets exactly one result, and then releases its window space;
//! - results are delivered with the state unlocked.

use super::admission::BACKLOG_BYTES_MIN;
use super::builder::ProducerSettings;
use super::lane::{LaneClass, OpenBatchKind, ProducerBatch};
use super::order::GroupedMessage;
use super::receipt::{BatchAck, Delivery};
use super::state::{InFlightBatch, ProducerState};
use super::window::{SendWindow, WindowPermit};
use crate::client::ClientInner;
use crate::connection::{Connection, RequestHeader, ResponseCallback};
use crate::error::{Error, ErrorKind, Result};
use crate::failures::{OneWayFailures, SendFailures};
use crate::message::Message;
use crate::pacing::TIME_SLICE;
use crate::pool::{ConnectionKey, ConnectionPool, ConnectionPurpose};
use crate::route::RouteCache;
use crate::telemetry::SendSpan;
use crate::trace::MessageTracer;
use crate::types::{Flush, MessageId, SendStatus, unix_ms};
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{self, Produce, ProduceArgs};
use ringmq_schema::{limits, record};
use std::slice;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Instant, SystemTime};
use tokio::sync::{Notify, watch};

/// One-way messages are dropped while this many bytes wait to be written: nothing else limits them.
const ONE_WAY_UNWRITTEN_MAX: usize = 16 << 20;
/// Estimated size of a record without body, properties, keys and tag.
const RECORD_OVERHEAD_BYTES: usize = record::HEADER_BYTES + 64;

/// How the application learns the result of a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SendMode {
    /// The call returns the result. An application that cancels the call knows that the result is
    /// unknown.
    Awaited,
    /// The `Delivery` returns the result, or else `close` reports a failure.
    Enqueued,
    /// No result is reported, except that `close` reports a message that it could not send.
    OneWay,
}

/// The result of offering a message to the engine.
pub(super) enum AcceptResult {
    Accepted(Delivery),
    /// The route of its topic must be queried first.
    NeedsRoute,
    /// The caller must yield first: earlier messages wait for tasks that have not run.
    NeedsYield,
}

/// How one attempt of a batch is sent.
#[derive(Clone, Copy)]
struct ProduceMode {
    one_way: bool,
    /// Its bytes wait until the connection is uncorked.
    is_corked: bool,
    /// No earlier batch of its lane will be sent again, so the broker can reject a late copy of one.
    ends_earlier: bool,
}

/// The core of a producer: it collects messages in batches, sends and retries them, and delivers
/// their results.
pub(crate) struct ProducerEngine {
    pub(super) pool: Arc<ConnectionPool>,
    pub(super) routes: Arc<RouteCache>,
    pub(super) settings: ProducerSettings,
    pub(super) window: SendWindow,
    /// Limits messages that can only go to an unresponsive broker to half of the window. Otherwise
    /// they would hold up all others.
    pub(super) unresponsive_broker_window: SendWindow,
    pub(super) wake_driver: Notify,
    /// The driver has ended: every accepted message has its result.
    pub(super) driver_done: watch::Sender<bool>,
    /// Wakes flushes when an entry of the ledger is settled.
    pub(super) ledger_entry_settled: Notify,
    /// Wakes the calls that wait for admission.
    pub(super) admitted: Notify,
    /// Held by the one awaited send that waits for `send_admitted`.
    pub(super) send_turn: tokio::sync::Mutex<()>,
    pub(super) send_admitted: Notify,
    /// The limit of admission, readable without the lock.
    pub(super) backlog_bytes_max: AtomicUsize,
    pub(super) failures: Arc<SendFailures>,
    one_way_failures: Mutex<OneWayFailures>,
    trace: Option<Arc<MessageTracer>>,
    state: Mutex<ProducerState>,
}

impl ProducerEngine {
    pub(super) fn new(client: &ClientInner, settings: ProducerSettings) -> ProducerEngine {
        let window = SendWindow::new(settings.max_in_flight, settings.max_in_flight_bytes);
        let stalled = SendWindow::new(settings.max_in_flight / 2, settings.max_in_flight_bytes / 2);
        let state = Mutex::new(ProducerState::new(settings.avoid_slow_brokers));
        ProducerEngine {
            pool: client.pool(),
            routes: client.routes(),
            settings,
            window,
            unresponsive_broker_window: stalled,
            wake_driver: Notify::new(),
            driver_done: watch::Sender::new(false),
            ledger_entry_settled: Notify::new(),
            admitted: Notify::new(),
            send_turn: tokio::sync::Mutex::new(()),
            send_admitted: Notify::new(),
            backlog_bytes_max: AtomicUsize::new(BACKLOG_BYTES_MIN),
            failures: client.send_failures.child(),
            one_way_failures: Mutex::default(),
            trace: client.trace().cloned(),
            state,
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ProducerState> {
        self.state.lock().expect("no panic happens with the state locked")
    }

    /// Unlocks the state, and delivers the results of batches that completed meanwhile.
    #[inline]
    pub(super) fn unlock_and_deliver(&self, state: MutexGuard<'_, ProducerState>) {
        if !state.completed.is_empty() {
            self.deliver_results(state);
        }
    }

    #[inline(never)]
    fn deliver_results(&self, mut state: MutexGuard<'_, ProducerState>) {
        let mut completed = std::mem::take(&mut state.completed);
        let is_closing = state.close_reason.is_some();
        drop(state);
        for (batch, result) in &completed {
            self.window.release(batch.space);
            self.unresponsive_broker_window.release(batch.unresponsive_window_space);
            if let Some(trace) = &self.trace {
                self.trace_batch(trace, batch, result);
            }
            self.count_failures_for_close(batch, result, is_closing);
            batch.outcome.resolve(result.clone());
        }
        let mut state = self.lock();
        for (batch, _) in completed.drain(..) {
            self.settle_entry(&mut state.ledger, batch.ledger_sequence);
            state.recycle_buffer(batch.sealed_records, self.settings.batch_bytes);
        }
        if state.completed.is_empty() {
            // The next result then allocates nothing.
            state.completed = completed;
        }
        self.publish_limit_and_wake(&mut state);
        if state.close_reason.is_some() {
            self.wake_driver.notify_one();
        }
    }

    /// Counts the failed messages that `close` must report. See [`SendMode`].
    fn count_failures_for_close(
        &self,
        batch: &ProducerBatch,
        result: &Result<BatchAck>,
        is_closing: bool,
    ) {
        let (messages, error) = match result {
            Ok(stored) if stored.status == SendStatus::SendOk || self.settings.accept_weaker => {
                return;
            }
            Ok(stored) => (batch.enqueued_count, &stored.durability_error()),
            Err(error) if is_closing => (batch.enqueued_count + batch.one_way_count, error),
            Err(error) => {
                self.warn_of_one_way_failures(batch.one_way_count.into(), error);
                (batch.enqueued_count, error)
            }
        };
        if messages > 0 {
            self.failures.add(messages.into(), error);
        }
    }

    /// Logs failed one-way messages, which have no result that could report them.
    #[cold]
    pub(super) fn warn_of_one_way_failures(&self, messages: u64, error: &Error) {
        let mut failures = self.one_way_failures.lock().expect("nothing panics with it locked");
        let Some(total) = failures.add_and_total_if_warning_due(messages, Instant::now()) else {
            return;
        };
        drop(failures);
        tracing::warn!(%error, total, "one-way messages failed");
    }

    /// Reserves space for messages that can only go to a broker that does not respond. Without
    /// enough, the error is of kind `WindowFull`.
    #[inline]
    fn reserve_if_broker_unresponsive(
        &self,
        state: &ProducerState,
        lane: usize,
        messages: &[Message],
        now: Instant,
    ) -> Result<Option<WindowPermit<'_>>> {
        if !state.is_pinned_to_failing_broker(lane, now) {
            return Ok(None);
        }
        let bytes = messages.iter().map(estimate_record_bytes).sum();
        self.unresponsive_broker_window.try_acquire(messages.len(), bytes).map(Some).map_err(
            |mut full| {
                let queue = &state.lanes[lane].queue;
                full.set_message(format!("half of the window waits for broker {}", queue.host()));
                full.on(queue.to_string())
            },
        )
    }

    /// Accepts a message. Without a deadline, it gets the full send timeout.
    pub(super) fn accept(
        self: &Arc<Self>,
        message: &Message,
        permit: &mut Option<WindowPermit<'_>>,
        mode: SendMode,
        deadline: Option<Instant>,
        may_yield: bool,
    ) -> Result<AcceptResult> {
        let now = Instant::now();
        let mut state = self.lock();
        state.check_open(message.topic())?;
        if may_yield && now >= state.yield_at {
            state.yield_at = now + TIME_SLICE;
            if !state.ledger.is_empty() {
                return Ok(AcceptResult::NeedsYield);
            }
        }
        let delivery =
            self.append_to_open_batch(&mut state, message, permit, mode, deadline, now)?;
        self.unlock_and_deliver(state);
        Ok(delivery.map_or(AcceptResult::NeedsRoute, AcceptResult::Accepted))
    }

    /// Adds a message to a batch. Returns `None`, and does nothing, if its route is not known.
    #[inline(always)] // Its other caller is cold.
    pub(super) fn append_to_open_batch(
        self: &Arc<Self>,
        state: &mut ProducerState,
        message: &Message,
        permit: &mut Option<WindowPermit<'_>>,
        mode: SendMode,
        deadline: Option<Instant>,
        now: Instant,
    ) -> Result<Option<Delivery>> {
        let one_way = mode == SendMode::OneWay;
        // Decided once: the message may become due between two readings of the clock.
        let slot = open_batch_kind_of(message);
        let Some(lane) = self.lane_with_space(state, message, slot, one_way, now)? else {
            return Ok(None);
        };
        let group_hash = self.check_message_group(state, lane, slot, message)?;
        let stalled =
            self.reserve_if_broker_unresponsive(state, lane, slice::from_ref(message), now)?;
        let flush = self.flush_mode_of(message);
        let (message_id, born_ms) = state.id_and_born_ms(message, unix_ms(SystemTime::now()));
        let target =
            state.lanes[lane].target.as_ref().expect("the route has lanes that are chosen");
        let topic_id = target.topic_id;
        let queue_number = target.queue.number_on_host();
        let spare = &mut state.spare_buffers;
        let open = state.lanes[lane].open_batch(slot).get_or_insert_with(|| {
            let deadline = now + self.settings.timeout;
            ProducerBatch::new(
                spare.pop().unwrap_or_default(),
                flush,
                topic_id,
                queue_number,
                now,
                deadline,
            )
        });
        let (topic_id, queue) = open.topic_and_queue_id;
        (open.delayed, open.has_relative_delays) =
            (message.deliver_ms != 0, message.is_relative_delay);
        open.has_rocketmq_limits |= message.has_rocketmq_limits;
        open.skips_rate_limit_rejection |= message.skips_rate_limit_rejection;
        let at = open.open_records.len() as u64;
        let builder = &mut state.builder;
        let building = &mut open.open_records;
        let built = message.with_spec(message_id, born_ms, flush, |spec| {
            builder.append(building, topic_id, queue, spec)
        });
        if let Err(error) = built {
            if open.record_count == 0 {
                *state.lanes[lane].open_batch(slot) = None;
            }
            return Err(Error::invalid("send", error).on(message.topic()));
        }
        let delivery = Delivery {
            message_id: MessageId(message_id),
            outcome: Arc::clone(&open.outcome),
            index: open.record_count,
            byte_offset: at,
            due_ms: message.deliver_ms,
            accept_weaker: self.settings.accept_weaker,
            error_count_at_enqueue: (mode == SendMode::Enqueued)
                .then(|| self.failures.delivery_error_count()),
            is_grouped: group_hash.is_some(),
            telemetry_span: SendSpan::default(),
        };
        if let Some(group_hash) = group_hash {
            let enqueued_index = (mode == SendMode::Enqueued).then_some(open.record_count);
            open.grouped.push(GroupedMessage { group_hash, enqueued_index });
        }
        if open.record_count == 0 {
            open.ledger_sequence = state.ledger.add();
        }
        if mode == SendMode::Enqueued && open.enqueued_count == 0 {
            open.outcome.failures.get_or_init(|| Arc::clone(&self.failures));
        }
        open.record_count += 1;
        open.enqueued_count += u32::from(mode == SendMode::Enqueued);
        open.one_way_count += u32::from(one_way);
        if let Some(fence) = &message.fence {
            open.fences.push((Arc::clone(fence), at as usize..open.open_records.len()));
        }
        if let Some(deadline) = deadline {
            open.deadline = open.deadline.min(deadline);
        }
        open.space.add(permit.take().expect("room is taken before a message is").detach());
        open.unresponsive_window_space.add(stalled.map(WindowPermit::detach).unwrap_or_default());
        let full = open.is_full(self.settings.batch_bytes);
        // While other messages wait for a connection, new ones collect after them.
        let idle = self.settings.linger.is_zero()
            && state.in_flight.is_empty()
            && state.lanes[lane].sealed.is_empty()
            && !one_way;
        if full || (idle && state.lanes[lane].can_send(now)) {
            state.lanes[lane].seal();
            self.send_sealed_batches(state, lane, now, None);
        } else if !state.lanes[lane].flush_scheduled {
            state.schedule_flush(lane);
            self.wake_driver.notify_one();
        }
        Ok(Some(delivery))
    }

    /// Accepts messages as a batch of their own. They were already checked to fit together.
    pub(super) fn accept_batch(
        self: &Arc<Self>,
        messages: &[Message],
        permit: &mut Option<WindowPermit<'_>>,
        deadline: Instant,
    ) -> Result<Option<Vec<Delivery>>> {
        let now = Instant::now();
        let mut guard = self.lock();
        let first = messages.first().expect("checked not to be empty");
        guard.check_open(first.topic())?;
        let slot = open_batch_kind_of(first);
        let Some(lane) = self.lane_with_space(&mut guard, first, slot, false, now)? else {
            return Ok(None);
        };
        let state = &mut *guard;
        state.check_priorities(messages)?;
        let stalled = self.reserve_if_broker_unresponsive(state, lane, messages, now)?;
        let target =
            state.lanes[lane].target.as_ref().expect("the route has lanes that are chosen");
        let topic_id = target.topic_id;
        let queue_number = target.queue.number_on_host();
        let flush = self.flush_mode_of(first);
        let mut buffer = state.spare_buffers.pop().unwrap_or_default();
        // Growing would copy the records that are already in it.
        buffer.reserve(messages.iter().map(estimate_record_bytes).sum());
        let mut batch = ProducerBatch::new(buffer, flush, topic_id, queue_number, now, deadline);
        batch.delayed = first.deliver_ms != 0;
        batch.has_relative_delays = messages.iter().all(|message| message.is_relative_delay);
        batch.skips_rate_limit_rejection =
            messages.iter().any(|message| message.skips_rate_limit_rejection);
        batch.has_rocketmq_limits = messages.iter().any(|message| message.has_rocketmq_limits);
        let now_ms = unix_ms(SystemTime::now());
        let mut deliveries = Vec::with_capacity(messages.len());
        for message in messages {
            let group_hash = self.check_message_group(state, lane, slot, message)?;
            if let Some(group_hash) = group_hash {
                batch.grouped.push(GroupedMessage { group_hash, enqueued_index: None });
            }
            let (message_id, born_ms) = state.id_and_born_ms(message, now_ms);
            let at = batch.open_records.len() as u64;
            let builder = &mut state.builder;
            let building = &mut batch.open_records;
            let built = message.with_spec(message_id, born_ms, flush, |spec| {
                builder.append(building, topic_id, queue_number, spec)
            });
            built.map_err(|error| Error::invalid("send", error).on(message.topic()))?;
            deliveries.push(Delivery {
                message_id: MessageId(message_id),
                outcome: Arc::clone(&batch.outcome),
                index: batch.record_count,
                byte_offset: at,
                due_ms: message.deliver_ms,
                accept_weaker: self.settings.accept_weaker,
                error_count_at_enqueue: None,
                is_grouped: group_hash.is_some(),
                telemetry_span: SendSpan::default(),
            });
            batch.record_count += 1;
        }
        if batch.open_records.len() > limits::BATCH_BYTES_MAX {
            let bytes = batch.open_records.len();
            let max = limits::BATCH_BYTES_MAX;
            let text = format!("the batch has {bytes} bytes; at most {max} are allowed");
            return Err(Error::invalid("send", text).on(first.topic()));
        }
        batch.ledger_sequence = state.ledger.add();
        batch.space = permit.take().expect("room is taken before a message is").detach();
        batch.unresponsive_window_space = stalled.map(WindowPermit::detach).unwrap_or_default();
        let lane_state = &mut state.lanes[lane];
        // Messages that were accepted earlier are sent earlier.
        lane_state.seal();
        lane_state.sealed.push_back(batch.seal());
        self.send_sealed_batches(state, lane, now, None);
        self.unlock_and_deliver(guard);
        Ok(Some(deliveries))
    }

    /// Chooses the lane for a message. Its open batch, if there is one, has space for the message.
    pub(super) fn lane_with_space(
        self: &Arc<Self>,
        state: &mut ProducerState,
        message: &Message,
        slot: OpenBatchKind,
        one_way: bool,
        now: Instant,
    ) -> Result<Option<usize>> {
        if !state.unrouted.is_empty() && !self.batch_unrouted(state, message.topic()) {
            return Ok(None);
        }
        self.apply_route_changes(state);
        let mut lane = state.lane_for(message, one_way, now)?;
        if lane.is_none() {
            let route = self.routes.cached_or_empty(&message.topic);
            let Some(route) = route.filter(|route| !route.is_unknown()) else { return Ok(None) };
            state.apply_route(&message.topic, route);
            lane = state.lane_for(message, one_way, now)?;
        }
        let Some(lane) = lane else {
            let text =
                "no queue accepts messages: the topic is read-only, or its brokers are drained";
            return Err(Error::new(ErrorKind::Busy, "send", text).on(message.topic()));
        };
        let is_delayed = message.deliver_ms != 0;
        // A message that is due must not overtake others that became due in their batch.
        let overtakes = is_delayed
            && slot == OpenBatchKind::Immediate
            && state.lanes[lane].open_batch(OpenBatchKind::Delayed).is_some();
        let fits = state.lanes[lane].open_batch(slot).as_ref().is_none_or(|open| {
            open.open_records.len() + estimate_record_bytes(message) <= self.settings.batch_bytes
                && open.flush == self.flush_mode_of(message)
                && (open.delayed, open.has_relative_delays)
                    == (is_delayed, message.is_relative_delay)
        });
        if fits && !overtakes {
            return Ok(Some(lane));
        }
        state.lanes[lane].seal();
        self.send_sealed_batches(state, lane, now, None);
        // A plain message then starts a batch for the next queue.
        state.lane_for(message, one_way, now)
    }

    /// Returns the hash of the message group in which a message keeps its order, or fails if that
    /// message group is stopped. Delayed messages are ordered by their times.
    #[inline]
    fn check_message_group(
        &self,
        state: &mut ProducerState,
        lane: usize,
        slot: OpenBatchKind,
        message: &Message,
    ) -> Result<Option<u64>> {
        if self.settings.is_relaying || slot == OpenBatchKind::Delayed {
            return Ok(None);
        }
        let Some(hash) = state.group_hash_of(lane, message) else { return Ok(None) };
        state.stopped_groups.check(lane, hash).map(|()| Some(hash))
    }

    fn flush_mode_of(&self, message: &Message) -> Flush {
        match message.flush {
            Flush::Default => self.settings.flush,
            flush => flush,
        }
    }

    /// Applies routes that changed.
    pub(super) fn apply_route_changes(&self, state: &mut ProducerState) {
        let epoch = self.routes.epoch();
        if state.route_epoch == epoch {
            return;
        }
        let before = std::mem::replace(&mut state.route_epoch, epoch);
        if state.topics.is_empty() {
            return;
        }
        for route in self.routes.changed_since(before) {
            if state.topics.contains_key(&route.topic) {
                state.apply_route(&Arc::clone(&route.topic), route);
            }
        }
    }

    /// Sends the batches that may leave the lane. With `corked`, their bytes wait, and the
    /// connection is added to that list.
    pub(super) fn send_sealed_batches(
        self: &Arc<Self>,
        state: &mut ProducerState,
        lane: usize,
        now: Instant,
        mut corked: Option<&mut Vec<Arc<Connection>>>,
    ) {
        state.mark_lane_active(lane);
        while state.lanes[lane].can_send(now) && !state.lanes[lane].sealed.is_empty() {
            // Without a target, the driver moves the lane's batches. The topic may have been deleted
            // while a connection was opened.
            let Some(target) = state.lanes[lane].target.clone() else { return };
            let Some(connection) = self.connection_of(state, lane, now) else { return };
            let at = &mut state.lanes[lane];
            let Some(mut batch) = at.sealed.pop_front() else { return };
            if !batch.fences.is_empty() && !batch.drop_revoked_fence_records() {
                let text = "an earlier message has failed, or another connection has taken over";
                state.completed.push((batch, Err(Error::new(ErrorKind::Unknown, "send", text))));
                continue;
            }
            let one_way = at.class == LaneClass::OneWay;
            if one_way && connection.unwritten_bytes() > ONE_WAY_UNWRITTEN_MAX {
                let error = Error::new(ErrorKind::Busy, "send", "the connection is congested");
                state.completed.push((batch, Err(error)));
                continue;
            }
            batch.set_destination(target.topic_id, target.queue.number_on_host());
            // The recall handle must have the delivery time of the copy that may be stored.
            if batch.has_relative_delays && !batch.may_be_in_its_queue() {
                batch.set_clock_offset(connection.clock().ahead_ms());
            }
            if !one_way && batch.idempotence_lane != Some(lane) {
                let (producer, number) = at.next_producer_id_and_sequence();
                batch.set_idempotence_sequence(lane, producer, number);
            }
            let mode = ProduceMode {
                one_way,
                is_corked: corked.is_some(),
                ends_earlier: !one_way && !at.has_unfinished_sequence(),
            };
            let to = (Arc::clone(&target.queue), target.shard);
            state.batches_sent += 1;
            let id = state.batches_sent;
            let started = self.send_produce(&connection, &batch, target.shard, id, mode);
            let correlation = match started {
                Ok(correlation) => correlation,
                Err(_closed) => {
                    // Nothing was sent: the batch goes to a new connection.
                    at.connection = None;
                    at.sealed.push_front(batch);
                    continue;
                }
            };
            if let Some(corked) = corked.as_deref_mut()
                && !corked.iter().any(|other| Arc::ptr_eq(other, &connection))
            {
                corked.push(Arc::clone(&connection));
            }
            if one_way {
                let stored = BatchAck {
                    queue: Arc::clone(&target.queue),
                    base_offset: 0,
                    position: 0,
                    shard: None,
                    broker_clock_ahead_ms: 0,
                    status: SendStatus::SendOk,
                };
                state.completed.push((batch, Ok(stored)));
                continue;
            }
            at.in_flight += 1;
            if std::mem::take(&mut state.driver_sleeps) {
                self.wake_driver.notify_one();
            }
            let request = InFlightBatch {
                queue_and_shard: to,
                batch,
                lane,
                connection,
                correlation,
                sent_at: now,
                waiting_since: now,
                unwritten_stream_range: None,
            };
            state.in_flight.insert(id, request);
        }
    }

    /// Returns the lane's connection if it is open. Otherwise the driver opens it.
    fn connection_of(
        &self,
        state: &mut ProducerState,
        lane: usize,
        now: Instant,
    ) -> Option<Arc<Connection>> {
        let at = &mut state.lanes[lane];
        if let Some(connection) = at.connection.as_ref().filter(|c| !c.is_closed()) {
            return Some(Arc::clone(connection));
        }
        let target = at.target.as_ref()?;
        let key =
            ConnectionKey::broker(target.queue.host(), target.shard, ConnectionPurpose::Produce);
        at.connection = self.pool.connected(&key);
        if at.connection.is_none() && at.connecting_since.is_none() {
            at.connecting_since = Some(now);
            state.to_connect.push((key, lane));
            self.wake_driver.notify_one();
        }
        state.lanes[lane].connection.clone()
    }

    fn send_produce(
        self: &Arc<Self>,
        connection: &Connection,
        batch: &ProducerBatch,
        shard: u16,
        id: u64,
        ProduceMode { one_way, is_corked, ends_earlier }: ProduceMode,
    ) -> Result<u64> {
        let (topic, queue) = batch.topic_and_queue_id;
        let timeout = batch.deadline.saturating_duration_since(Instant::now());
        let table = ProduceArgs {
            topic,
            queue,
            records: batch.record_count,
            flush: produce::Flush(batch.flush.code()),
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            lenient: batch.has_rocketmq_limits,
            any_type: self.settings.skips_message_type_check,
            fences: None,
            unattended: batch.skips_rate_limit_rejection,
            ends_earlier,
        };
        let build = |fbb: &mut FlatBufferBuilder<'static>| {
            let fences = batch.fences.iter().map(|(fence, _)| fence.wire);
            let fences = (fences.len() > 0).then(|| fbb.create_vector_from_iter(fences));
            Produce::create(fbb, &ProduceArgs { fences, ..table })
        };
        let mut request = RequestHeader::new(Opcode::Produce, "send").shard(shard);
        request.one_way = one_way;
        let callback = (!one_way).then(|| {
            let engine = Arc::clone(self);
            let callback: ResponseCallback =
                Box::new(move |response| engine.handle_response(id, response));
            callback
        });
        connection.send_request(request, build, &batch.sealed_records, callback, is_corked)
    }
}

/// Chooses the open batch that a message joins.
fn open_batch_kind_of(message: &Message) -> OpenBatchKind {
    let is_later = message.deliver_ms != 0 && message.deliver_ms > unix_ms(SystemTime::now());
    if is_later { OpenBatchKind::Delayed } else { OpenBatchKind::Immediate }
}

/// Estimates the size of a message's record.
pub(crate) fn estimate_record_bytes(message: &Message) -> usize {
    let properties: usize = message.properties.iter().map(|(k, v)| k.len() + v.len() + 32).sum();
    let keys: usize = message.keys.iter().map(|key| key.len() + 12).sum();
    let texts =
        [&message.tag, &message.group].into_iter().flatten().map(String::len).sum::<usize>();
    RECORD_OVERHEAD_BYTES + message.body.len() + properties + keys + texts
}
