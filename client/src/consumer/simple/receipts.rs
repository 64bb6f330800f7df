//! Sends acknowledgements and changes of invisible time. Acknowledgements for a shard that arrive
//! while a request is in flight are batched.

use super::received::bad_receipt;
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{ConnectionKey, ConnectionPool, ConnectionPurpose};
use crate::queues::QueueLocation;
use ringmq_schema::error::Status;
use ringmq_schema::limits::RECEIPTS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{
    Ack, AckAnswer, AckArgs, ChangeInvisible, ChangeInvisibleAnswer, ChangeInvisibleArgs, Changed,
    Receipt,
};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Backoff before an acknowledgement is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// Broker, shard and group id.
pub(crate) type AckTarget = (Arc<str>, u16, u32);
/// Statuses in the order of the receipts, and whether it is certain that no earlier attempt was
/// executed.
type AckStatusesAndCertainty = Result<(Vec<u16>, bool)>;

/// Receipts of one call, and the channel for their results.
struct PendingAcks {
    receipts: Vec<Receipt>,
    response: oneshot::Sender<AckStatusesAndCertainty>,
}

type AckQueue = Vec<PendingAcks>;

/// Sends acknowledgements, releases and changes of invisible time for popped messages.
#[derive(Clone)]
pub(crate) struct AckSender {
    pool: Arc<ConnectionPool>,
    timeout: Duration,
    /// Acknowledgements that wait. An entry exists while some of its acknowledgements are being sent.
    pending_by_target: Arc<Mutex<HashMap<AckTarget, AckQueue>>>,
}

/// What to do with a popped message: acknowledge it, release it, or change its invisible time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SettleAction {
    Ack,
    Release,
    /// Releases the message, and counts the attempt.
    Nack,
    /// Changes the invisible time. Has the operation's name for errors, and the time in ms.
    HideForMs(&'static str, u32),
    /// Sets the invisible time, in ms, and keeps the receipt valid.
    RenewForMs(u32),
    /// The call has failed, and the next attempt follows after this many ms.
    RetryAfterMs(u32),
    /// Like `RetryAfterMs`, but the broker puts the group's backoff in place of a time above 0.
    RetryAfterBackoff(u32),
}

impl AckSender {
    pub(crate) fn new(pool: Arc<ConnectionPool>, timeout: Duration) -> AckSender {
        AckSender { pool, timeout, pending_by_target: Arc::default() }
    }

    /// Acknowledges messages of one shard and group. Returns the results in their order.
    pub(crate) async fn ack(&self, target: AckTarget, receipts: Vec<Receipt>) -> Vec<Result<()>> {
        let count = receipts.len();
        let result = self.enqueue(target, receipts).await;
        match result.unwrap_or_else(|_| Err(Error::closed(ACKNOWLEDGE))) {
            Ok((statuses, is_certain)) => {
                let missing = Status::Internal.code();
                let status = |at: usize| statuses.get(at).copied().unwrap_or(missing);
                (0..count).map(|at| status_to_result(ACKNOWLEDGE, status(at), is_certain)).collect()
            }
            Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
        }
    }

    /// Acknowledges a message without waiting for the result.
    pub(super) fn ack_in_background(&self, target: AckTarget, receipt: Receipt) {
        drop(self.enqueue(target, vec![receipt]));
    }

    fn enqueue(
        &self,
        target: AckTarget,
        receipts: Vec<Receipt>,
    ) -> oneshot::Receiver<AckStatusesAndCertainty> {
        let (response, result) = oneshot::channel();
        let batch = PendingAcks { receipts, response };
        let mut targets = self.pending_by_target.lock().expect("nothing panics with it locked");
        if let Some(waiting) = targets.get_mut(&target) {
            waiting.push(batch);
            return result;
        }
        targets.insert(target.clone(), vec![batch]);
        let pool = Arc::clone(&self.pool);
        let timeout = self.timeout;
        let targets = Arc::clone(&self.pending_by_target);
        tokio::spawn(async move {
            // Lets other ready tasks add their acknowledgements to this batch.
            tokio::task::yield_now().await;
            while let Some(waiting) = take_pending_acks(&targets, &target) {
                flush_acks(&pool, timeout, &target, waiting).await;
            }
        });
        result
    }

    /// Applies an action to one message. Returns the receipt that it has afterwards.
    pub(crate) async fn settle(
        &self,
        target: AckTarget,
        receipt: Receipt,
        action: SettleAction,
    ) -> Result<Receipt> {
        let mut done = match action {
            SettleAction::Ack => self.ack(target, vec![receipt]).await,
            SettleAction::Release => self.release(&target, &[receipt]).await,
            SettleAction::HideForMs(operation, ms) => {
                return self
                    .change_visibility(operation, &target, receipt, VisibilityChange::HideForMs(ms))
                    .await;
            }
            SettleAction::Nack => {
                return self
                    .change_visibility(RELEASE, &target, receipt, VisibilityChange::Nack)
                    .await;
            }
            SettleAction::RetryAfterMs(ms) | SettleAction::RetryAfterBackoff(ms) => {
                let uses_backoff = matches!(action, SettleAction::RetryAfterBackoff(_));
                let change = VisibilityChange::Failed { invisible_ms: ms, uses_backoff };
                return self.change_visibility("retry", &target, receipt, change).await;
            }
            SettleAction::RenewForMs(ms) => {
                return self
                    .change_visibility("hide", &target, receipt, VisibilityChange::RenewForMs(ms))
                    .await;
            }
        };
        done.pop().unwrap_or(Ok(())).map(|()| receipt)
    }

    /// Like `settle`, on the broker that now hosts the queue. The result has the topic and queue of
    /// `receipt`.
    pub(crate) async fn settle_at(
        &self,
        at: QueueLocation,
        group: u32,
        receipt: Receipt,
        action: SettleAction,
    ) -> Result<Receipt> {
        let (topic, queue) = at.topic_and_queue_id();
        let offset = receipt.offset();
        let relocated = Receipt::new(topic, queue, offset, receipt.nonce());
        let nonce =
            self.settle((at.place.broker, at.place.shard, group), relocated, action).await?.nonce();
        Ok(Receipt::new(receipt.topic(), receipt.queue(), offset, nonce))
    }

    async fn change_visibility(
        &self,
        operation: &'static str,
        target: &AckTarget,
        receipt: Receipt,
        change: VisibilityChange,
    ) -> Result<Receipt> {
        let (changed, is_certain) =
            self.change_visibility_batch(operation, target, &[receipt], change).await?;
        let Some(changed) = changed.first() else {
            return Err(Error::protocol(operation, "the response names no receipt"));
        };
        status_to_result(operation, changed.status(), is_certain)?;
        Ok(Receipt::new(receipt.topic(), receipt.queue(), receipt.offset(), changed.nonce()))
    }

    /// Releases messages of one shard and group, as if they had not been delivered. Returns the
    /// results in their order.
    pub(crate) async fn release(
        &self,
        target: &AckTarget,
        receipts: &[Receipt],
    ) -> Vec<Result<()>> {
        let mut results = Vec::with_capacity(receipts.len());
        for receipts in receipts.chunks(RECEIPTS_MAX) {
            match self
                .change_visibility_batch(RELEASE, target, receipts, VisibilityChange::Release)
                .await
            {
                Ok((changed, is_certain)) => {
                    let missing = Status::Internal.code();
                    let status = |at: usize| changed.get(at).map_or(missing, Changed::status);
                    let released = (0..receipts.len())
                        .map(|at| status_to_result(RELEASE, status(at), is_certain));
                    results.extend(released);
                }
                Err(error) => results.extend(receipts.iter().map(|_| Err(error.clone()))),
            }
        }
        results
    }

    /// Returns an entry for each receipt, and whether it is certain that no earlier attempt was
    /// executed.
    async fn change_visibility_batch(
        &self,
        operation: &'static str,
        target: &AckTarget,
        receipts: &[Receipt],
        change: VisibilityChange,
    ) -> Result<(Vec<Changed>, bool)> {
        let mut retry = AckRetry::new(operation, self.timeout);
        let response = loop {
            match retry
                .run_attempt(self.send_change_invisible(operation, target, receipts, change))
                .await
            {
                Ok(response) => break response,
                Err(error) => retry.back_off(error).await?,
            }
        };
        let table = response.read::<ChangeInvisibleAnswer<'_>>(operation)?;
        let changed = table.receipts().into_iter().flatten().copied().collect();
        Ok((changed, retry.no_attempt_executed))
    }

    async fn send_change_invisible(
        &self,
        operation: &'static str,
        (broker, shard, group): &AckTarget,
        receipts: &[Receipt],
        change: VisibilityChange,
    ) -> Result<ResponseFrame> {
        let request = RequestHeader::new(Opcode::ChangeInvisible, operation).shard(*shard);
        let connection = self
            .pool
            .get(&ConnectionKey::broker(broker, *shard, ConnectionPurpose::Control))
            .await?;
        let (invisible_ms, uncounted) = match change {
            VisibilityChange::HideForMs(invisible_ms)
            | VisibilityChange::Failed { invisible_ms, .. }
            | VisibilityChange::RenewForMs(invisible_ms) => (invisible_ms, false),
            VisibilityChange::Release => (0, true),
            VisibilityChange::Nack => (0, false),
        };
        connection
            .call(request, self.timeout, |fbb| {
                let receipts = Some(fbb.create_vector(receipts));
                let args = ChangeInvisibleArgs {
                    group: *group,
                    receipts,
                    invisible_ms,
                    uncounted,
                    keeps_receipt: matches!(change, VisibilityChange::RenewForMs(_)),
                    in_order: matches!(change, VisibilityChange::Nack),
                    failed: matches!(change, VisibilityChange::Failed { .. }),
                    uses_backoff: matches!(
                        change,
                        VisibilityChange::Failed { uses_backoff: true, .. }
                    ),
                };
                ChangeInvisible::create(fbb, &args)
            })
            .await
    }
}

/// How a `ChangeInvisible` request changes the visibility of popped messages.
#[derive(Debug, Clone, Copy)]
enum VisibilityChange {
    /// Hides the messages for this many milliseconds from now on.
    HideForMs(u32),
    /// Like `HideForMs`, but the receipts stay valid.
    RenewForMs(u32),
    /// Like `HideForMs`, after the application has failed to process the messages.
    Failed { invisible_ms: u32, uses_backoff: bool },
    /// Makes the messages available at once. The delivery does not count as an attempt.
    Release,
    /// Makes the messages available at once. The delivery counts as an attempt.
    Nack,
}

/// Takes acknowledgements that wait for a target. Removes the target if there are none.
fn take_pending_acks(
    targets: &Mutex<HashMap<AckTarget, AckQueue>>,
    target: &AckTarget,
) -> Option<AckQueue> {
    let mut targets = targets.lock().expect("nothing panics with it locked");
    let waiting = targets.get_mut(target)?;
    let mut count = 0;
    let mut fits = |batch: &&PendingAcks| {
        count += batch.receipts.len();
        count <= RECEIPTS_MAX
    };
    // An oversized call is sent alone: the broker rejects it with the reason.
    let together = waiting.iter().take_while(|batch| fits(batch)).count().max(1).min(waiting.len());
    let rest = waiting.split_off(together);
    let first = std::mem::replace(waiting, rest);
    if first.is_empty() {
        targets.remove(target);
        return None;
    }
    Some(first)
}

/// Operation name in the errors of releases.
const RELEASE: &str = "give back";

/// Operation name in the errors of acknowledgements.
const ACKNOWLEDGE: &str = "acknowledge";

async fn flush_acks(
    pool: &ConnectionPool,
    timeout: Duration,
    target: &AckTarget,
    waiting: AckQueue,
) {
    let all = waiting.iter().flat_map(|batch| &batch.receipts);
    let receipts: Vec<Receipt> = all.copied().collect();
    let result = send_ack_with_retry(pool, timeout, target, &receipts).await;
    let mut at = 0;
    for PendingAcks { receipts, response } in waiting {
        let range = at..at + receipts.len();
        at = range.end;
        let part = result.as_ref().map(|(statuses, is_certain)| {
            (statuses.get(range).unwrap_or_default().to_vec(), *is_certain)
        });
        // The caller may have been dropped.
        let _ = response.send(part.map_err(Error::clone));
    }
}

/// Returns the statuses, and whether it is certain that no earlier attempt was executed.
async fn send_ack_with_retry(
    pool: &ConnectionPool,
    timeout: Duration,
    target: &AckTarget,
    receipts: &[Receipt],
) -> AckStatusesAndCertainty {
    let mut retry = AckRetry::new(ACKNOWLEDGE, timeout);
    loop {
        match retry.run_attempt(send_ack(pool, timeout, target, receipts)).await {
            Ok(response) => {
                let table = response.read::<AckAnswer<'_>>(ACKNOWLEDGE)?;
                return Ok((
                    table.statuses().into_iter().flatten().collect(),
                    retry.no_attempt_executed,
                ));
            }
            Err(error) => retry.back_off(error).await?,
        }
    }
}

async fn send_ack(
    pool: &ConnectionPool,
    timeout: Duration,
    (broker, shard, group): &AckTarget,
    receipts: &[Receipt],
) -> Result<ResponseFrame> {
    let request = RequestHeader::new(Opcode::Ack, ACKNOWLEDGE).shard(*shard);
    let connection =
        pool.get(&ConnectionKey::broker(broker, *shard, ConnectionPurpose::Control)).await?;
    connection
        .call(request, timeout, |fbb| {
            let receipts = Some(fbb.create_vector(receipts));
            Ack::create(fbb, &AckArgs { group: *group, receipts })
        })
        .await
}

/// Retries a request about receipts until a deadline, and tracks whether a failed attempt may have
/// been executed.
struct AckRetry {
    operation: &'static str,
    deadline: Instant,
    /// It is certain that no failed attempt was executed.
    no_attempt_executed: bool,
}

impl AckRetry {
    fn new(operation: &'static str, timeout: Duration) -> AckRetry {
        AckRetry { operation, deadline: Instant::now() + timeout, no_attempt_executed: true }
    }

    /// Runs one attempt, which ends at the deadline.
    async fn run_attempt<T>(&self, attempt: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::time::timeout_at(self.deadline, attempt).await.unwrap_or_else(|cause| {
            let text = "the broker did not respond in time; the request may have been executed";
            Err(Error::new(ErrorKind::Unknown, self.operation, text).caused_by(cause))
        })
    }

    /// Waits before the next attempt. Returns the error if no attempt follows.
    async fn back_off(&mut self, error: Error) -> Result<()> {
        let is_retryable = matches!(
            error.kind(),
            ErrorKind::Unknown | ErrorKind::Unreachable | ErrorKind::Busy | ErrorKind::Timeout
        );
        if !is_retryable || Instant::now() >= self.deadline {
            return Err(error.during(self.operation));
        }
        self.no_attempt_executed &= error.kind() != ErrorKind::Unknown;
        tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
        Ok(())
    }
}

fn status_to_result(
    operation: &'static str,
    status: u16,
    no_earlier_attempt_executed: bool,
) -> Result<()> {
    match Status::from_code(status) {
        Status::Ok => Ok(()),
        Status::BadReceipt if no_earlier_attempt_executed => Err(bad_receipt(operation)),
        Status::BadReceipt => {
            let text = "the connection broke during the first attempt, and the receipt is outdated now: \
                        either that attempt was executed, or another member has the message";
            Err(Error::new(ErrorKind::Unknown, operation, text))
        }
        status => Err(Error::from_status(operation, status)),
    }
}
