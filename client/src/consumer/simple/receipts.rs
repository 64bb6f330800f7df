//! Sending acknowledgements. Those for a shard that come while another request is on its way are
//! sent together.

use super::received::bad_receipt;
use crate::connection::{Answer, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{Key, Pool, Purpose};
use crate::queues::Located;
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

/// Pause before an acknowledgement is repeated.
const PAUSE: Duration = Duration::from_millis(50);

/// Broker, shard and group id.
pub(crate) type AckTarget = (Arc<str>, u16, u32);
/// Statuses in the order of the receipts, and whether it is certain that no earlier attempt was
/// executed.
type Answered = Result<(Vec<u16>, bool)>;

/// Receipts of one call, and the channel for their results.
struct Batch {
    receipts: Vec<Receipt>,
    answer: oneshot::Sender<Answered>,
}

type Waiting = Vec<Batch>;

/// See the module.
#[derive(Clone)]
pub(crate) struct Receipts {
    pool: Arc<Pool>,
    limit: Duration,
    /// Acknowledgements that wait. An entry exists while some of its acknowledgements are being sent.
    targets: Arc<Mutex<HashMap<AckTarget, Waiting>>>,
}

/// What is done with one receipt.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Settle {
    Ack,
    GiveBack,
    /// The same, but the attempt counts.
    Nack,
    /// The name of the operation, and the invisible time in ms.
    Hide(&'static str, u32),
    /// The receipt stays valid.
    Renew(u32),
}

impl Receipts {
    pub(crate) fn new(pool: Arc<Pool>, limit: Duration) -> Receipts {
        Receipts { pool, limit, targets: Arc::default() }
    }

    /// Acknowledges messages of one place and group. Returns the results in their order.
    pub(crate) async fn ack(&self, target: AckTarget, receipts: Vec<Receipt>) -> Vec<Result<()>> {
        let count = receipts.len();
        let answered = self.enqueue(target, receipts).await;
        match answered.unwrap_or_else(|_| Err(Error::closed(ACKNOWLEDGE))) {
            Ok((statuses, is_certain)) => {
                let missing = Status::Internal.code();
                let status = |at: usize| statuses.get(at).copied().unwrap_or(missing);
                (0..count).map(|at| outcome(ACKNOWLEDGE, status(at), is_certain)).collect()
            }
            Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
        }
    }

    /// Acknowledges a message without waiting for the result.
    pub(super) fn ack_unseen(&self, target: AckTarget, receipt: Receipt) {
        drop(self.enqueue(target, vec![receipt]));
    }

    fn enqueue(&self, target: AckTarget, receipts: Vec<Receipt>) -> oneshot::Receiver<Answered> {
        let (answer, answered) = oneshot::channel();
        let batch = Batch { receipts, answer };
        let mut targets = self.targets.lock().expect("nothing panics with it locked");
        if let Some(waiting) = targets.get_mut(&target) {
            waiting.push(batch);
            return answered;
        }
        targets.insert(target.clone(), vec![batch]);
        let (pool, limit, targets) =
            (Arc::clone(&self.pool), self.limit, Arc::clone(&self.targets));
        tokio::spawn(async move {
            // Acknowledgements of the same turn are sent together.
            tokio::task::yield_now().await;
            while let Some(waiting) = take(&targets, &target) {
                send(&pool, limit, &target, waiting).await;
            }
        });
        answered
    }

    /// Returns the receipt that the message has afterwards.
    pub(crate) async fn settle(
        &self,
        target: AckTarget,
        receipt: Receipt,
        how: Settle,
    ) -> Result<Receipt> {
        let mut done = match how {
            Settle::Ack => self.ack(target, vec![receipt]).await,
            Settle::GiveBack => self.give_back(&target, &[receipt]).await,
            Settle::Hide(operation, ms) => {
                return self.change_one(operation, &target, receipt, Change::Hide(ms)).await;
            }
            Settle::Nack => {
                return self.change_one(GIVE_BACK, &target, receipt, Change::Nack).await;
            }
            Settle::Renew(ms) => {
                return self.change_one("hide", &target, receipt, Change::Renew(ms)).await;
            }
        };
        done.pop().unwrap_or(Ok(())).map(|()| receipt)
    }

    /// The same at the present place of its queue. The result has the topic and queue of `receipt`.
    pub(crate) async fn settle_at(
        &self,
        at: Located,
        group: u32,
        receipt: Receipt,
        how: Settle,
    ) -> Result<Receipt> {
        let ((topic, queue), offset) = (at.ids(), receipt.offset());
        let there = Receipt::new(topic, queue, offset, receipt.nonce());
        let nonce =
            self.settle((at.place.broker, at.place.shard, group), there, how).await?.nonce();
        Ok(Receipt::new(receipt.topic(), receipt.queue(), offset, nonce))
    }

    async fn change_one(
        &self,
        operation: &'static str,
        target: &AckTarget,
        receipt: Receipt,
        change: Change,
    ) -> Result<Receipt> {
        let (changed, is_certain) = self.change_all(operation, target, &[receipt], change).await?;
        let Some(changed) = changed.first() else {
            return Err(Error::protocol(operation, "the response names no receipt"));
        };
        outcome(operation, changed.status(), is_certain)?;
        Ok(Receipt::new(receipt.topic(), receipt.queue(), receipt.offset(), changed.nonce()))
    }

    /// Gives messages of one place and group back, as if they had not been handed out. Returns the
    /// results in their order.
    pub(crate) async fn give_back(
        &self,
        target: &AckTarget,
        receipts: &[Receipt],
    ) -> Vec<Result<()>> {
        let mut results = Vec::with_capacity(receipts.len());
        for receipts in receipts.chunks(RECEIPTS_MAX) {
            match self.change_all(GIVE_BACK, target, receipts, Change::GiveBack).await {
                Ok((changed, is_certain)) => {
                    let missing = Status::Internal.code();
                    let status = |at: usize| changed.get(at).map_or(missing, Changed::status);
                    let given =
                        (0..receipts.len()).map(|at| outcome(GIVE_BACK, status(at), is_certain));
                    results.extend(given);
                }
                Err(error) => results.extend(receipts.iter().map(|_| Err(error.clone()))),
            }
        }
        results
    }

    /// Returns an entry for each receipt, and whether it is certain that no earlier attempt was
    /// executed.
    async fn change_all(
        &self,
        operation: &'static str,
        target: &AckTarget,
        receipts: &[Receipt],
        change: Change,
    ) -> Result<(Vec<Changed>, bool)> {
        let mut tries = Tries::new(operation, self.limit);
        let answer = loop {
            match tries.within(self.ask_change(operation, target, receipts, change)).await {
                Ok(answer) => break answer,
                Err(error) => tries.after(error).await?,
            }
        };
        let table = answer.read::<ChangeInvisibleAnswer<'_>>(operation)?;
        let changed = table.receipts().into_iter().flatten().copied().collect();
        Ok((changed, tries.is_certain))
    }

    async fn ask_change(
        &self,
        operation: &'static str,
        (broker, shard, group): &AckTarget,
        receipts: &[Receipt],
        change: Change,
    ) -> Result<Answer> {
        let request = Request::new(Opcode::ChangeInvisible, operation).shard(*shard);
        let connection = self.pool.get(&Key::broker(broker, *shard, Purpose::Control)).await?;
        let (invisible_ms, uncounted) = match change {
            Change::Hide(invisible_ms) | Change::Renew(invisible_ms) => (invisible_ms, false),
            Change::GiveBack => (0, true),
            Change::Nack => (0, false),
        };
        connection
            .call(request, self.limit, |fbb| {
                let receipts = Some(fbb.create_vector(receipts));
                let args = ChangeInvisibleArgs {
                    group: *group,
                    receipts,
                    invisible_ms,
                    uncounted,
                    keeps_receipt: matches!(change, Change::Renew(_)),
                    in_order: matches!(change, Change::Nack),
                };
                ChangeInvisible::create(fbb, &args)
            })
            .await
    }
}

/// What becomes of messages that somebody has.
#[derive(Debug, Clone, Copy)]
enum Change {
    /// They are hidden for this many milliseconds from now on.
    Hide(u32),
    /// The same, and their receipts stay valid.
    Renew(u32),
    /// They are available at once, and their hand-out does not count as an attempt.
    GiveBack,
    /// The same, but it counts.
    Nack,
}

/// Takes acknowledgements that wait for a target. Removes the target if there are none.
fn take(targets: &Mutex<HashMap<AckTarget, Waiting>>, target: &AckTarget) -> Option<Waiting> {
    let mut targets = targets.lock().expect("nothing panics with it locked");
    let waiting = targets.get_mut(target)?;
    let mut count = 0;
    let mut fits = |batch: &&Batch| {
        count += batch.receipts.len();
        count <= RECEIPTS_MAX
    };
    // The broker refuses a call with too many receipts, and says why.
    let together = waiting.iter().take_while(|batch| fits(batch)).count().max(1).min(waiting.len());
    let rest = waiting.split_off(together);
    let first = std::mem::replace(waiting, rest);
    if first.is_empty() {
        targets.remove(target);
        return None;
    }
    Some(first)
}

/// For errors of messages that are given back.
const GIVE_BACK: &str = "give back";

/// For errors of acknowledgements.
const ACKNOWLEDGE: &str = "acknowledge";

async fn send(pool: &Pool, limit: Duration, target: &AckTarget, waiting: Waiting) {
    let all = waiting.iter().flat_map(|batch| &batch.receipts);
    let receipts: Vec<Receipt> = all.copied().collect();
    let answered = ask_ack(pool, limit, target, &receipts).await;
    let mut at = 0;
    for Batch { receipts, answer } in waiting {
        let of = at..at + receipts.len();
        at = of.end;
        let part = answered.as_ref().map(|(statuses, is_certain)| {
            (statuses.get(of).unwrap_or_default().to_vec(), *is_certain)
        });
        // The caller may have been dropped.
        let _ = answer.send(part.map_err(Error::clone));
    }
}

/// Returns the statuses, and whether it is certain that no earlier attempt was executed.
async fn ask_ack(
    pool: &Pool,
    limit: Duration,
    target: &AckTarget,
    receipts: &[Receipt],
) -> Answered {
    let mut tries = Tries::new(ACKNOWLEDGE, limit);
    loop {
        match tries.within(ask_ack_once(pool, limit, target, receipts)).await {
            Ok(answer) => {
                let table = answer.read::<AckAnswer<'_>>(ACKNOWLEDGE)?;
                return Ok((table.statuses().into_iter().flatten().collect(), tries.is_certain));
            }
            Err(error) => tries.after(error).await?,
        }
    }
}

async fn ask_ack_once(
    pool: &Pool,
    limit: Duration,
    (broker, shard, group): &AckTarget,
    receipts: &[Receipt],
) -> Result<Answer> {
    let request = Request::new(Opcode::Ack, ACKNOWLEDGE).shard(*shard);
    let connection = pool.get(&Key::broker(broker, *shard, Purpose::Control)).await?;
    connection
        .call(request, limit, |fbb| {
            let receipts = Some(fbb.create_vector(receipts));
            Ack::create(fbb, &AckArgs { group: *group, receipts })
        })
        .await
}

/// Repeats a request while that can help.
struct Tries {
    operation: &'static str,
    deadline: Instant,
    /// It is certain that no failed attempt was executed.
    is_certain: bool,
}

impl Tries {
    fn new(operation: &'static str, limit: Duration) -> Tries {
        Tries { operation, deadline: Instant::now() + limit, is_certain: true }
    }

    /// Runs one attempt, which ends at the deadline.
    async fn within<T>(&self, asked: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::time::timeout_at(self.deadline, asked).await.unwrap_or_else(|cause| {
            let text = "the broker did not respond in time; the request may have been executed";
            Err(Error::new(ErrorKind::Unknown, self.operation, text).because(cause))
        })
    }

    /// Waits before the next attempt. Returns the error if there is none.
    async fn after(&mut self, error: Error) -> Result<()> {
        let again = matches!(
            error.kind(),
            ErrorKind::Unknown | ErrorKind::Unreachable | ErrorKind::Busy | ErrorKind::Timeout
        );
        if !again || Instant::now() >= self.deadline {
            return Err(error.during(self.operation));
        }
        self.is_certain &= error.kind() != ErrorKind::Unknown;
        tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)).await;
        Ok(())
    }
}

fn outcome(operation: &'static str, status: u16, is_certain: bool) -> Result<()> {
    match Status::from_code(status) {
        Status::Ok => Ok(()),
        Status::BadReceipt if is_certain => Err(bad_receipt(operation)),
        Status::BadReceipt => {
            let text = "the connection broke during the first attempt, and the receipt is outdated now: \
                        either that attempt was executed, or another member has the message";
            Err(Error::new(ErrorKind::Unknown, operation, text))
        }
        status => Err(Error::of_status(operation, status)),
    }
}
