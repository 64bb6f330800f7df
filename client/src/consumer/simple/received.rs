//! Messages that a simple consumer received, with their receipts.

use super::check_invisible_time;
use super::engine::PopEngine;
use super::receipts::{AckSender, AckTarget, SettleAction};
use super::targets::PopTarget;
use crate::boxed::BoxFuture;
use crate::consumer::retry::{SendBackContent, SendBackRequest, send_back_to_broker};
use crate::error::{Error, ErrorKind, Result};
use crate::queues::may_be_moving;
use crate::record::Record;
use crate::trace::{self, DeliveryTrace, TraceResult};
use ringmq_schema::limits::RETRY_DELAYS_MS;
use ringmq_schema::pop::Receipt;
use ringmq_schema::retry::RetryLaterArgs;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A received message. It has all methods of a [`Record`]. Settle it with [`Received::ack`] or
/// [`Received::retry_after`]; if you only drop it, it is delivered again when its invisible time is
/// over.
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct Received {
    record: Record,
    pub(super) receipt: Receipt,
    pub(super) group_id: u32,
    pub(super) target: Arc<PopTarget>,
    /// About when another member may get the message.
    invisible_until: Instant,
    engine: Arc<PopEngine>,
    traced: Option<Box<DeliveryTrace>>,
    /// Makes a shutdown wait while the application has the message.
    _in_process: Option<watch::Receiver<()>>,
    /// Its last attempt is due, and does not count yet; see `engine::suspects`.
    pub(super) is_suspect: bool,
    /// While this lives, the consumer begins no other suspect's last attempt.
    pub(super) isolation: Option<Arc<()>>,
}

impl Received {
    pub(super) fn new(
        record: Record,
        receipt: Receipt,
        group_id: u32,
        target: Arc<PopTarget>,
        until: Instant,
        engine: Arc<PopEngine>,
    ) -> Received {
        Received {
            record,
            receipt,
            group_id,
            target,
            invisible_until: until,
            engine,
            traced: None,
            _in_process: None,
            is_suspect: false,
            isolation: None,
        }
    }

    /// Marks the message as delivered to the application, and begins its trace.
    pub(super) fn begin_delivery(mut self) -> Received {
        let PopEngine { trace, settings, held_message_tracker: in_process, .. } = &*self.engine;
        self.traced =
            trace::begin_delivery(trace.as_ref(), &self.record, &settings.group).map(Box::new);
        self._in_process = Some(in_process.subscribe());
        self
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    /// Hides the message for the consumer's invisible time again. Its receipt stays valid.
    pub(super) async fn renew(&mut self) -> Result<()> {
        let time = self.engine.settings.invisible_time;
        let begun = Instant::now();
        self.receipt = self.settle(SettleAction::RenewForMs(time.as_millis() as u32)).await?;
        self.invisible_until = begun + time;
        Ok(())
    }

    /// Makes the last attempt of a suspect count. Returns `false` if another consumer has the message.
    pub(super) async fn count_last_attempt(&mut self) -> Result<bool> {
        match self.renew().await {
            Err(error) if error.kind() == ErrorKind::BadReceipt => Ok(false),
            renewed => renewed.map(|()| true),
        }
    }

    /// See [`crate::gateway::begin_last_attempt`].
    pub(crate) async fn begin_last_attempt(mut self) -> Result<Option<Received>> {
        Ok(self.count_last_attempt().await?.then(|| self.begin_delivery()))
    }

    /// Like [`Received::retry_after`], with the group's backoff.
    pub(super) async fn retry_after_backoff(self) -> Result<()> {
        let earlier = (self.record.delivery_attempt() as usize).clamp(1, RETRY_DELAYS_MS.len()) - 1;
        self.retry(SettleAction::RetryAfterBackoff(RETRY_DELAYS_MS[earlier] as u32)).await
    }

    async fn retry(self, action: SettleAction) -> Result<()> {
        let done = self.settle(action).await.map(drop);
        self.end_trace(&done, TraceResult::RetriedLater);
        done
    }

    /// Reports how its delivery ended, if it is traced.
    pub(super) fn end_trace(self, done: &Result<()>, result: TraceResult) {
        if let Some(traced) = self.traced {
            traced.end_after_settle(done, result);
        }
    }

    /// Acknowledges the message: the group does not get it again. An error of kind
    /// [`ErrorKind::BadReceipt`](crate::ErrorKind::BadReceipt) means that its invisible time was
    /// over, and the message was handed out again.
    ///
    /// # Cancel safety
    ///
    /// Once the future was polled, the acknowledgement is sent even if you drop the future, but a
    /// failure is not reported, and a shutdown does not wait for it. If it fails, or the future was
    /// never polled, the message is redelivered after its invisible time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(message: ringmq::Received) -> ringmq::Result<()> {
    /// match message.ack().await {
    ///     Err(error) if error.kind() == ringmq::ErrorKind::BadReceipt => println!("too late"),
    ///     result => result?,
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn ack(self) -> Result<()> {
        let done = self.settle(SettleAction::Ack).await.map(drop);
        self.end_trace(&done, TraceResult::Consumed);
        done
    }

    /// Hides the message from the other members for this long, from the time of the call: up to 12
    /// h.
    pub async fn extend(&mut self, time: Duration) -> Result<()> {
        let invisible_ms = check_invisible_time("extend", time, 0)?;
        let begun = Instant::now();
        self.receipt = self.settle(SettleAction::HideForMs("extend", invisible_ms)).await?;
        self.invisible_until = begun + time;
        Ok(())
    }

    /// Rejects (nacks) the message. The group gets it again after this time, as the next attempt:
    /// up to 12 h.
    pub async fn retry_after(self, time: Duration) -> Result<()> {
        self.retry(SettleAction::RetryAfterMs(check_invisible_time("retry", time, 0)?)).await
    }

    /// Makes the message a dead letter at once, which keeps the reason. If this fails, the message
    /// is delivered again after its invisible time, and may be a dead letter too.
    pub async fn dead_letter(self, reason: &str) -> Result<()> {
        let PopEngine { rpc, routes, settings, .. } = &*self.engine;
        let args = &RetryLaterArgs { dead_letter: true, ..RetryLaterArgs::default() };
        let content = SendBackContent::Record(&self.record);
        let request = SendBackRequest { content, delay: None, error: reason, args };
        let stored: BoxFuture<'_, Result<bool>> =
            Box::pin(rpc.call_following_moves(routes, self.record.queue(), move |at| async move {
                let group = rpc.get_or_create_group_id(&at.place.broker, &settings.group).await?;
                send_back_to_broker(rpc, at, group, request).await
            }));
        let done = match stored.await {
            Ok(_) => self.settle(SettleAction::Ack).await.map(drop),
            Err(error) => Err(error.on(self.name())),
        };
        self.end_trace(&done, TraceResult::DeadLetter);
        done
    }

    /// Releases the message as if you had never received it: the group gets it again at once, and
    /// this delivery does not count as an attempt. Use it for messages that you did not begin to
    /// process.
    pub async fn give_back(self) -> Result<()> {
        let done = self.settle(SettleAction::Release).await.map(drop);
        self.end_trace(&done, TraceResult::RetriedLater);
        done
    }

    /// The record, which you can clone to keep it. This does not acknowledge the message.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// About how much of the invisible time is left.
    pub fn time_left(&self) -> Duration {
        self.invisible_until.saturating_duration_since(Instant::now())
    }

    /// When the message is delivered again if it is not acknowledged.
    pub(super) fn invisible_until(&self) -> Instant {
        self.invisible_until
    }

    /// Where its acknowledgement goes.
    pub(super) fn ack_target(&self) -> AckTarget {
        self.target.ack_target(self.group_id)
    }

    async fn settle(&self, action: SettleAction) -> Result<Receipt> {
        // The queue's old broker may be gone.
        if self.engine.routes.moved_queue(self.record.queue()).is_some() {
            return self.settle_after_move(action).await.map_err(|error| error.on(self.name()));
        }
        let mut done = self.engine.ack_sender.settle(self.ack_target(), self.receipt, action).await;
        if self.failed_because_queue_moved(&done) {
            done = self.settle_after_move(action).await;
        }
        done.map_err(|error| error.on(self.name()))
    }

    /// Whether a request has failed because the queue moves, or is on another broker.
    fn failed_because_queue_moved<T>(&self, done: &Result<T>) -> bool {
        let routes = &self.engine.routes;
        let queue = self.record.queue();
        may_be_moving(done)
            && routes.cached_if_online(&queue.topic).is_some_and(|route| route.has_moves())
            || done.is_err() && routes.moved_queue(queue).is_some()
    }

    fn settle_after_move(&self, action: SettleAction) -> BoxFuture<'_, Result<Receipt>> {
        let PopEngine { rpc, routes, ack_sender: receipts, settings, .. } = &*self.engine;
        Box::pin(rpc.call_following_moves(routes, self.record.queue(), move |at| async move {
            let group = rpc.get_or_create_group_id(&at.place.broker, &settings.group).await?;
            receipts.settle_at(at, group, self.receipt, action).await
        }))
    }

    pub(super) fn name(&self) -> String {
        format!("{} offset {}", self.record.queue(), self.record.offset())
    }
}

impl Deref for Received {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received")
            .field("record", &self.record)
            .field("time_left", &self.time_left())
            .finish_non_exhaustive()
    }
}

/// Acknowledges messages. Returns a result for each.
pub(super) async fn ack_all(receipts: &AckSender, messages: Vec<Received>) -> Vec<Result<()>> {
    settle_all(receipts, messages, TraceResult::Consumed).await
}

/// Releases messages as if they had not been received. Returns a result for each.
pub(super) async fn release_all(receipts: &AckSender, messages: Vec<Received>) -> Vec<Result<()>> {
    settle_all(receipts, messages, TraceResult::RetriedLater).await
}

/// Acknowledges or releases messages. Consecutive ones from the same pop target, as in a response,
/// share one request.
async fn settle_all(
    receipts: &AckSender,
    messages: Vec<Received>,
    result: TraceResult,
) -> Vec<Result<()>> {
    let chunks = messages.chunk_by(|a, b| Arc::ptr_eq(&a.target, &b.target));
    let ending: Vec<_> = chunks.map(|chunk| settle_chunk(receipts, chunk, result)).collect();
    let done: Vec<Result<()>> =
        futures_util::future::join_all(ending).await.into_iter().flatten().collect();
    messages.into_iter().zip(&done).for_each(|(message, done)| message.end_trace(done, result));
    done
}

async fn settle_chunk(
    receipts: &AckSender,
    chunk: &[Received],
    result: TraceResult,
) -> Vec<Result<()>> {
    let Some(first) = chunk.first() else { return Vec::new() };
    let handles: Vec<Receipt> = chunk.iter().map(|message| message.receipt).collect();
    let action =
        if result == TraceResult::Consumed { SettleAction::Ack } else { SettleAction::Release };
    if first.engine.routes.moved_queue(first.record.queue()).is_some() {
        let each: Vec<_> = chunk.iter().map(|message| message.settle(action)).collect();
        let done = futures_util::future::join_all(each).await;
        return done.into_iter().map(|it| it.map(drop)).collect();
    }
    let mut done = match action {
        SettleAction::Ack => receipts.ack(first.ack_target(), handles).await,
        _ => receipts.release(&first.ack_target(), &handles).await,
    };
    let moved: Vec<usize> =
        (0..done.len()).filter(|at| chunk[*at].failed_because_queue_moved(&done[*at])).collect();
    let following: Vec<_> = moved.iter().map(|at| chunk[*at].settle_after_move(action)).collect();
    for (at, result) in moved.into_iter().zip(futures_util::future::join_all(following).await) {
        done[at] = result.map(drop);
    }
    let named = done.into_iter().zip(chunk);
    named.map(|(done, message)| done.map_err(|error| error.on(message.name()))).collect()
}

/// The error for a rejected receipt.
pub(super) fn bad_receipt(operation: &'static str) -> Error {
    let mut error = Error::from_status(operation, ringmq_schema::error::Status::BadReceipt);
    error.set_message(
        "the receipt is outdated: the message was handed out again after its invisible time, or the group was reset",
    );
    error
}
