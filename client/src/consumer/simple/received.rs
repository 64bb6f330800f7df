//! Messages that a simple consumer received, with their receipts.

use super::check_time;
use super::engine::Engine;
use super::places::TopicShard;
use super::receipts::{AckTarget, Receipts, Settle};
use crate::boxed::BoxFuture;
use crate::error::{Error, Result};
use crate::queues::is_closed;
use crate::record::Record;
use crate::trace::{self, Delivering, TraceResult};
use ringmq_schema::pop::Receipt;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A received message. It has all methods of a [`Record`]. End it with [`Received::ack`] or
/// [`Received::retry_after`]; if you only drop it, it is delivered again when its invisible time is
/// over.
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct Received {
    record: Record,
    pub(super) receipt: Receipt,
    pub(super) group_id: u32,
    pub(super) place: Arc<TopicShard>,
    /// About when another member may get the message.
    until: Instant,
    engine: Arc<Engine>,
    traced: Option<Box<Delivering>>,
    /// Makes a shutdown wait while the application has the message.
    _in_process: Option<watch::Receiver<()>>,
}

impl Received {
    pub(super) fn new(
        record: Record,
        receipt: Receipt,
        group_id: u32,
        place: Arc<TopicShard>,
        until: Instant,
        engine: Arc<Engine>,
    ) -> Received {
        Received {
            record,
            receipt,
            group_id,
            place,
            until,
            engine,
            traced: None,
            _in_process: None,
        }
    }

    /// Begins its delivery to the program.
    pub(super) fn handed_out(mut self) -> Received {
        let Engine { trace, settings, in_process, .. } = &*self.engine;
        self.traced = trace::begin(trace.as_ref(), &self.record, &settings.group).map(Box::new);
        self._in_process = Some(in_process.subscribe());
        self
    }

    /// Reports how its delivery ended, if it is traced.
    pub(super) fn ended(self, done: &Result<()>, result: TraceResult) {
        if let Some(traced) = self.traced {
            traced.answered(done, result);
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
        let done = self.settle(Settle::Ack).await.map(drop);
        self.ended(&done, TraceResult::Consumed);
        done
    }

    /// Hides the message from the other members for this long, from the time of the call: up to 12
    /// h.
    pub async fn extend(&mut self, time: Duration) -> Result<()> {
        let invisible_ms = check_time("extend", time, 0)?;
        let begun = Instant::now();
        self.receipt = self.settle(Settle::Hide("extend", invisible_ms)).await?;
        self.until = begun + time;
        Ok(())
    }

    /// Rejects (nacks) the message. The group gets it again after this time, as the next attempt:
    /// up to 12 h.
    pub async fn retry_after(self, time: Duration) -> Result<()> {
        let invisible_ms = check_time("retry", time, 0)?;
        let done = self.settle(Settle::Hide("retry", invisible_ms)).await.map(drop);
        self.ended(&done, TraceResult::RetriedLater);
        done
    }

    /// Releases the message as if you had never received it: the group gets it again at once, and
    /// this delivery does not count as an attempt. Use it for messages that you did not begin to
    /// process. Brokers of 0.1.0 count the attempt.
    pub async fn give_back(self) -> Result<()> {
        let done = self.settle(Settle::GiveBack).await.map(drop);
        self.ended(&done, TraceResult::RetriedLater);
        done
    }

    /// The record, which you can clone to keep it. This does not acknowledge the message.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// About how much of the invisible time is left.
    pub fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// When the message is delivered again if it is not acknowledged.
    pub(super) fn until(&self) -> Instant {
        self.until
    }

    /// Where its acknowledgement goes.
    pub(super) fn ack_target(&self) -> AckTarget {
        self.place.ack_target(self.group_id)
    }

    async fn settle(&self, how: Settle) -> Result<Receipt> {
        // Its old broker may be gone.
        if self.engine.routes.moved_on(self.record.queue()).is_some() {
            return self.follow(how).await.map_err(|error| error.on(self.name()));
        }
        let mut done = self.engine.receipts.settle(self.ack_target(), self.receipt, how).await;
        if self.has_moved(&done) {
            done = self.follow(how).await;
        }
        done.map_err(|error| error.on(self.name()))
    }

    /// Whether a request has failed because the queue moves, or is on another broker.
    fn has_moved<T>(&self, done: &Result<T>) -> bool {
        let (routes, queue) = (&self.engine.routes, self.record.queue());
        is_closed(done) && routes.known(&queue.topic).is_some_and(|route| route.has_moves())
            || done.is_err() && routes.moved_on(queue).is_some()
    }

    fn follow(&self, how: Settle) -> BoxFuture<'_, Result<Receipt>> {
        let Engine { asker, routes, receipts, settings, .. } = &*self.engine;
        Box::pin(asker.following(routes, self.record.queue(), move |at| async move {
            let group = asker.group_id(&at.place.broker, &settings.group).await?;
            receipts.settle_at(at, group, self.receipt, how).await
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
pub(super) async fn ack_all(receipts: &Receipts, messages: Vec<Received>) -> Vec<Result<()>> {
    settle(receipts, messages, TraceResult::Consumed).await
}

/// Gives messages back as if they had not been received. Returns a result for each.
pub(super) async fn give_back_all(receipts: &Receipts, messages: Vec<Received>) -> Vec<Result<()>> {
    settle(receipts, messages, TraceResult::RetriedLater).await
}

/// Ends messages with one request for those of a place that follow each other, as the messages of an
/// answer do.
async fn settle(
    receipts: &Receipts,
    messages: Vec<Received>,
    result: TraceResult,
) -> Vec<Result<()>> {
    let runs = messages.chunk_by(|a, b| Arc::ptr_eq(&a.place, &b.place));
    let ending: Vec<_> = runs.map(|run| settle_run(receipts, run, result)).collect();
    let done: Vec<Result<()>> =
        futures_util::future::join_all(ending).await.into_iter().flatten().collect();
    messages.into_iter().zip(&done).for_each(|(message, done)| message.ended(done, result));
    done
}

async fn settle_run(receipts: &Receipts, run: &[Received], result: TraceResult) -> Vec<Result<()>> {
    let Some(first) = run.first() else { return Vec::new() };
    let of: Vec<Receipt> = run.iter().map(|message| message.receipt).collect();
    let how = if result == TraceResult::Consumed { Settle::Ack } else { Settle::GiveBack };
    if first.engine.routes.moved_on(first.record.queue()).is_some() {
        let each: Vec<_> = run.iter().map(|message| message.settle(how)).collect();
        let done = futures_util::future::join_all(each).await;
        return done.into_iter().map(|it| it.map(drop)).collect();
    }
    let mut done = match how {
        Settle::Ack => receipts.ack(first.ack_target(), of).await,
        _ => receipts.give_back(&first.ack_target(), &of).await,
    };
    let moved: Vec<usize> = (0..done.len()).filter(|at| run[*at].has_moved(&done[*at])).collect();
    let following: Vec<_> = moved.iter().map(|at| run[*at].follow(how)).collect();
    for (at, result) in moved.into_iter().zip(futures_util::future::join_all(following).await) {
        done[at] = result.map(drop);
    }
    let named = done.into_iter().zip(run);
    named.map(|(done, message)| done.map_err(|error| error.on(message.name()))).collect()
}

/// The error for a refused receipt.
pub(super) fn bad_receipt(operation: &'static str) -> Error {
    let mut error = Error::of_status(operation, ringmq_schema::error::Status::BadReceipt);
    error.say(
        "the receipt is outdated: the message was handed out again after its invisible time, or the group was reset",
    );
    error
}
