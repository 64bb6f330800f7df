//! Receipts, and messages that stay with push consumers until those acknowledge them.
//!
//! A push consumer does not say how long it needs. So the gateway keeps renewing the invisible time
//! of its messages, as long as the client lives and at most for `consume_timeout`. The receipt
//! stays valid, so the client can acknowledge at any gateway.
//!
//! A written response may still be lost. It has arrived when the client sends its next request for
//! the same queue over the same connection, with another attempt id.
//!
//! Invariants:
//! - an invisible time is not renewed once the acknowledgement is in flight;
//! - the messages of a response that may be lost are released when the client repeats its request,
//!   or when the connection closes;
//! - a suspect, whose last attempt follows one without a response, goes only to a client that works
//!   on nothing else. Otherwise it could wait in that client's cache until the client is killed.

use super::error::{GrpcError, combined_status, ok, status};
use super::message::{resource_name, to_duration};
use super::receive::AUTO_RENEW_INVISIBLE_TIME;
use super::service::GrpcCall;
use super::wire::{
    AckMessageRequest, AckMessageResponse, AckMessageResultEntry, ChangeInvisibleDurationRequest,
    ChangeInvisibleDurationResponse, Code, ForwardMessageToDeadLetterQueueRequest,
    ForwardMessageToDeadLetterQueueResponse,
};
use crate::RocketMqGateway;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use ringmq::gateway::{Foreign, Holder, retry_after, stored_topic};
use ringmq::{Error, ErrorKind, Queue, ReceiptHandle, Received};
use std::collections::HashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// How often leases are checked for renewal.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A client without a command stream here is gone after this time without a request. Behind a load
/// balancer, its stream may be at another gateway.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
/// If a client settles none of its messages for this long, they hold up no suspect any more.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of concurrent changes of invisible time.
const CONCURRENCY_MAX: usize = 64;
/// What the last error of a dead letter says.
const DEAD_LETTER_REASON: &str = "a RocketMQ client gave it up";

/// The newest receipt of a message; `None` once it is used up, or others have the message.
type CurrentReceipt = Arc<tokio::sync::Mutex<Option<ReceiptHandle>>>;

/// A push consumer. Clients choose their ids, so those of two users can be equal.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct LeaseOwner {
    client_id: String,
    user: String,
}

impl GrpcCall {
    pub(super) fn lease_owner(&self) -> Result<LeaseOwner, GrpcError> {
        Ok(LeaseOwner {
            client_id: self.client_id()?.to_owned(),
            user: self.sender.user_name().to_owned(),
        })
    }
}

struct LeasedMessage {
    client: LeaseOwner,
    group: String,
    /// Number of this delivery, from 1 on.
    attempt: u32,
    delivered_at: Instant,
    invisible_until: Instant,
    receipt: CurrentReceipt,
    /// Nothing will show whether the client has got it.
    may_be_lost: bool,
}

/// The requests of a push consumer for one queue, which follow each other.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct ReceiveLoop {
    pub(super) client: LeaseOwner,
    pub(super) group: String,
    /// The queue's topic, broker and id.
    pub(super) queue: (String, String, i32),
}

/// A response that its client may not have got.
struct UnconfirmedResponse {
    attempt_id: Option<String>,
    /// Lives as long as the connection.
    connection: Weak<AtomicUsize>,
    receipts: Vec<String>,
}

/// How a push consumer gets on with its messages.
struct ClientActivity {
    /// When it last got or settled a message.
    active_at: Instant,
    /// Messages that it got before this time are stuck.
    stuck_before: Option<Instant>,
    /// Held while a response is prepared, so that a suspect's wait holds up the other responses.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct LeaseTable {
    unconfirmed: HashMap<ReceiveLoop, UnconfirmedResponse>,
    activity: HashMap<LeaseOwner, ClientActivity>,
    /// Keyed by the receipt handles that clients have.
    leases_by_receipt: HashMap<String, LeasedMessage>,
    /// The time of each client's last request.
    last_seen: HashMap<LeaseOwner, Instant>,
    /// The limit of attempts that each connected push consumer was told.
    attempts_max: HashMap<LeaseOwner, u32>,
}

impl LeaseTable {
    fn activity_of(&mut self, client: &LeaseOwner) -> &mut ClientActivity {
        let new = || ClientActivity {
            active_at: Instant::now(),
            stuck_before: None,
            turn: Arc::default(),
        };
        self.activity.entry(client.clone()).or_insert_with(new)
    }
}

/// The unacknowledged messages of gRPC push consumers, whose invisible time the gateway renews.
#[derive(Default)]
pub(crate) struct PushConsumerLeases {
    table: Mutex<LeaseTable>,
}

impl PushConsumerLeases {
    fn lock(&self) -> MutexGuard<'_, LeaseTable> {
        self.table.lock().expect("nothing panics with it locked")
    }

    pub(super) fn is_full(&self, max: usize) -> bool {
        self.lock().leases_by_receipt.len() >= max
    }

    /// Postpones the time at which a client counts as gone.
    pub(super) fn touch(&self, client: &LeaseOwner) {
        if let Some(seen) = self.lock().last_seen.get_mut(client) {
            *seen = Instant::now();
        }
    }

    /// Takes a request as news of the response before it. Returns the receipts of that response if it was lost.
    pub(super) fn begin_request(
        &self,
        call: &GrpcCall,
        receive_loop: &ReceiveLoop,
        attempt_id: Option<&str>,
    ) -> Vec<String> {
        let unconfirmed = &mut self.lock().unconfirmed;
        let Some(last) = unconfirmed.get(receive_loop) else { return Vec::new() };
        let is_repeated = attempt_id.is_some() && last.attempt_id.as_deref() == attempt_id;
        if !is_repeated && !last.connection.ptr_eq(&Arc::downgrade(&call.unsent_bytes)) {
            return Vec::new();
        }
        let last = unconfirmed.remove(receive_loop).filter(|_| is_repeated);
        last.map(|last| last.receipts).unwrap_or_default()
    }

    /// Remembers a response until its client is known to have it.
    pub(super) fn end_request(
        &self,
        call: &GrpcCall,
        receive_loop: ReceiveLoop,
        attempt_id: Option<String>,
        receipts: Vec<String>,
    ) {
        let table = &mut *self.lock();
        table.activity_of(&receive_loop.client).active_at = Instant::now();
        // The response before it went over another connection, and is still in doubt.
        let earlier =
            table.unconfirmed.remove(&receive_loop).map(|it| it.receipts).unwrap_or_default();
        let is_unsettled = earlier.iter().all(|it| table.leases_by_receipt.contains_key(it));
        for receipt in earlier.into_iter().filter(|_| is_unsettled) {
            if let Some(message) = table.leases_by_receipt.get_mut(&receipt) {
                message.may_be_lost = true;
            }
        }
        let connection = Arc::downgrade(&call.unsent_bytes);
        table
            .unconfirmed
            .insert(receive_loop, UnconfirmedResponse { attempt_id, connection, receipts });
    }

    /// The lock that is held while a response for this client is prepared.
    pub(super) fn turn_of(&self, client: &LeaseOwner) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.lock().activity_of(client).turn)
    }

    /// Whether a client has no message, or only stuck ones.
    pub(super) fn is_idle(&self, client: &LeaseOwner) -> bool {
        let table = &mut *self.lock();
        let activity = table.activity_of(client);
        if activity.active_at.elapsed() >= STUCK_AFTER {
            activity.stuck_before = Some(Instant::now());
        }
        let stuck_before = activity.stuck_before;
        let mut held = table.leases_by_receipt.values().filter(|it| it.client == *client);
        held.all(|it| Some(it.delivered_at) < stuck_before)
    }

    pub(super) fn set_attempts_max(&self, client: &LeaseOwner, attempts: u32) {
        let mut table = self.lock();
        table.attempts_max.insert(client.clone(), attempts);
        table.last_seen.insert(client.clone(), Instant::now());
    }

    /// Whether a push consumer holds this receipt, and the message will not be delivered again.
    fn is_last_attempt(&self, receipt_text: &str) -> bool {
        let table = self.lock();
        table
            .leases_by_receipt
            .get(receipt_text)
            .is_some_and(|it| table.attempts_max.get(&it.client) == Some(&it.attempt))
    }

    /// Starts renewing the invisible time of a message that a client has received.
    pub(super) fn add(
        &self,
        client: &LeaseOwner,
        group: &str,
        handle: ReceiptHandle,
        received: &Received,
    ) {
        let receipt_text = handle.to_string();
        let message = LeasedMessage {
            client: client.clone(),
            group: group.to_owned(),
            attempt: received.record().delivery_attempt(),
            delivered_at: Instant::now(),
            invisible_until: Instant::now() + received.time_left(),
            receipt: Arc::new(tokio::sync::Mutex::new(Some(handle))),
            may_be_lost: false,
        };
        let mut table = self.lock();
        table.leases_by_receipt.insert(receipt_text, message);
        table.last_seen.insert(client.clone(), Instant::now());
    }

    /// Ends the renewal of a message, and returns its current receipt.
    async fn stop_renewal_take_receipt(
        &self,
        receipt_text: &str,
    ) -> Result<ReceiptInUse, GrpcError> {
        let message = self.lock().leases_by_receipt.remove(receipt_text);
        if let Some(message) = message {
            self.lock().activity_of(&message.client).active_at = Instant::now();
            let receipt = message.receipt.lock().await.take();
            if let Some(handle) = receipt {
                return Ok(ReceiptInUse { handle, lease_to_restore: Some(message) });
            }
        }
        let handle = receipt_text.parse();
        let invalid = |error: Error| GrpcError::new(Code::InvalidReceiptHandle, error.to_string());
        Ok(ReceiptInUse { handle: handle.map_err(invalid)?, lease_to_restore: None })
    }

    /// Resumes the renewal of a message whose receipt was not used up.
    async fn restore_lease(
        &self,
        receipt_text: &str,
        ReceiptInUse { handle, lease_to_restore: message }: ReceiptInUse,
    ) {
        if let Some(message) = message {
            *message.receipt.lock().await = Some(handle);
            self.lock().leases_by_receipt.insert(receipt_text.to_owned(), message);
        }
    }

    /// Releases all messages of a client that has left, for redelivery.
    pub(super) fn release_client(&self, rocketmq: &Arc<RocketMqGateway>, client: &LeaseOwner) {
        let is_of_client = |_: &String, message: &mut LeasedMessage| message.client == *client;
        let released: Vec<_> = self.lock().leases_by_receipt.extract_if(is_of_client).collect();
        let rocketmq = Arc::clone(rocketmq);
        tokio::spawn(async move {
            let hide = |(_, message): (String, LeasedMessage)| {
                set_invisible_time(&rocketmq, message.group, message.receipt, Duration::ZERO)
            };
            stream::iter(released).for_each_concurrent(CONCURRENCY_MAX, hide).await;
        });
    }

    /// Renews and releases messages until this future is dropped.
    pub(crate) async fn run_renewals(&self, rocketmq: &RocketMqGateway) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL.min(rocketmq.config.consume_timeout)).await;
            let hide = |(group, receipt, time)| set_invisible_time(rocketmq, group, receipt, time);
            stream::iter(self.due_invisible_time_changes(rocketmq))
                .for_each_concurrent(CONCURRENCY_MAX, hide)
                .await;
        }
    }

    /// The messages whose invisible time must change, each with the new time. Zero releases a
    /// message.
    fn due_invisible_time_changes(
        &self,
        rocketmq: &RocketMqGateway,
    ) -> Vec<(String, CurrentReceipt, Duration)> {
        let mut due = Vec::new();
        let config = &rocketmq.config;
        let LeaseTable {
            leases_by_receipt: messages,
            last_seen,
            attempts_max,
            unconfirmed,
            activity,
        } = &mut *self.lock();
        unconfirmed.retain(|_, response| {
            // A client that has settled a message of a response has got all of it.
            let is_unsettled = response.receipts.iter().all(|it| messages.contains_key(it));
            let is_closed = response.connection.strong_count() == 0;
            for receipt in response.receipts.iter().filter(|_| is_unsettled && is_closed) {
                messages.get_mut(receipt).into_iter().for_each(|it| it.may_be_lost = true);
            }
            is_unsettled && !is_closed
        });
        activity.retain(|client, it| {
            Arc::strong_count(&it.turn) > 1
                || last_seen.contains_key(client)
                || attempts_max.contains_key(client)
        });
        attempts_max.retain(|client, _| {
            last_seen.contains_key(client)
                || rocketmq.clients.is_connected(&client.client_id, &client.user)
        });
        last_seen.retain(|_, at| at.elapsed() < CLIENT_TIMEOUT.min(config.client_expiry));
        messages.retain(|receipt_text, message| {
            if message.receipt.try_lock().is_ok_and(|receipt| receipt.is_none()) {
                return false;
            }
            let client = &message.client;
            let is_timed_out = message.delivered_at.elapsed() >= config.consume_timeout;
            if is_timed_out {
                tracing::warn!(
                    text = receipt_text,
                    client = client.client_id.as_str(),
                    "a client loses a message after consume_timeout"
                );
            }
            let is_lost = is_timed_out
                || message.may_be_lost
                || !last_seen.contains_key(client)
                    && !rocketmq.clients.is_connected(&client.client_id, &client.user);
            let left = message.invisible_until.saturating_duration_since(Instant::now());
            if is_lost || left < AUTO_RENEW_INVISIBLE_TIME * 2 / 3 {
                let group = message.group.clone();
                let receipt = Arc::clone(&message.receipt);
                due.push((
                    group,
                    receipt,
                    if is_lost { Duration::ZERO } else { AUTO_RENEW_INVISIBLE_TIME },
                ));
                message.invisible_until = Instant::now() + AUTO_RENEW_INVISIBLE_TIME;
            }
            !is_lost
        });
        due
    }
}

/// Releases messages that never reached their client. They lose no attempt.
pub(super) async fn release_undelivered(
    rocketmq: Arc<RocketMqGateway>,
    group: String,
    receipts: Vec<String>,
) {
    let leases = &rocketmq.leases;
    let group = &rocketmq.group_access(&rocketmq.own_client, &group);
    let hide = |receipt_text: String| async move {
        if let Ok(ReceiptInUse { handle, .. }) =
            leases.stop_renewal_take_receipt(&receipt_text).await
            && let Err(error) = group.give_back(&handle).await
        {
            tracing::debug!(%error, "a message will be redelivered after its invisible time");
        }
    };
    stream::iter(receipts).for_each_concurrent(CONCURRENCY_MAX, hide).await;
}

async fn set_invisible_time(
    rocketmq: &RocketMqGateway,
    group: String,
    receipt: CurrentReceipt,
    time: Duration,
) {
    let mut receipt = receipt.lock().await;
    let Some(handle) = receipt.as_ref() else { return };
    let group = rocketmq.group_access(&rocketmq.own_client, &group);
    let hidden = match time.is_zero() {
        true => group.hide(handle, time).await,
        false => Foreign::new(group, Holder::default()).renew(handle, time).await,
    };
    match hidden {
        Ok(handle) => *receipt = Some(handle),
        Err(error) if error.kind() == ErrorKind::BadReceipt => *receipt = None,
        // The renewal is retried before the time expires. While the broker is offline, nobody gets
        // the message.
        Err(error) => tracing::debug!(%error, "a message is not hidden any longer"),
    }
}

/// A receipt that a request is using, with the lease to restore if that fails.
struct ReceiptInUse {
    handle: ReceiptHandle,
    lease_to_restore: Option<LeasedMessage>,
}

/// Runs an operation that uses up a receipt. If it fails and the receipt is still valid, the lease
/// is restored.
async fn with_receipt<T>(
    call: &GrpcCall,
    receipt_text: &str,
    operation: impl AsyncFnOnce(&ReceiptHandle) -> Result<T, Error>,
) -> Result<T, GrpcError> {
    let leases = &call.rocketmq.leases;
    let claimed = leases.stop_renewal_take_receipt(receipt_text).await?;
    let result = operation(&claimed.handle).await;
    if result.as_ref().is_err_and(|error| error.kind() != ErrorKind::BadReceipt) {
        leases.restore_lease(receipt_text, claimed).await;
    }
    Ok(result?)
}

pub(super) async fn acknowledge(
    call: &GrpcCall,
    request: AckMessageRequest,
) -> Result<AckMessageResponse, GrpcError> {
    let group = resource_name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let group = call.group_access(&group);
    let acked = request.entries.into_iter().map(|entry| async {
        let done =
            with_receipt(call, &entry.receipt_handle, async |handle| group.ack(handle).await);
        AckMessageResultEntry {
            status: status(done.await),
            message_id: entry.message_id,
            receipt_handle: entry.receipt_handle,
        }
    });
    let entries = join_all(acked).await;
    let status = combined_status(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(AckMessageResponse { status: Some(status), entries })
}

/// Delays the redelivery of a message, or extends the time for processing it.
pub(super) async fn change_invisible_duration(
    call: &GrpcCall,
    request: ChangeInvisibleDurationRequest,
) -> Result<ChangeInvisibleDurationResponse, GrpcError> {
    let group = resource_name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let group = call.group_access(&group);
    let time = request.invisible_duration.map(|time| to_duration(&time)).unwrap_or_default();
    // A backoff before the dead letter would only hold up the messages behind it.
    let is_last = call.rocketmq.leases.is_last_attempt(&request.receipt_handle);
    let time = if is_last { Duration::ZERO } else { time };
    // A push consumer reports a failure this way. A simple consumer may also be extending the time.
    let has_failed =
        call.rocketmq.leases.lock().leases_by_receipt.contains_key(&request.receipt_handle);
    let hidden = async |handle: &ReceiptHandle| match has_failed {
        true => retry_after(&group, handle, time).await,
        false => group.hide(handle, time).await,
    };
    let handle = with_receipt(call, &request.receipt_handle, hidden).await?;
    Ok(ChangeInvisibleDurationResponse { status: Some(ok()), receipt_handle: handle.to_string() })
}

/// Moves a message to the dead-letter queue, then acknowledges it. A gateway that is killed in
/// between leaves a copy with the group.
pub(super) async fn forward_to_dead_letters(
    call: &GrpcCall,
    request: ForwardMessageToDeadLetterQueueRequest,
) -> Result<ForwardMessageToDeadLetterQueueResponse, GrpcError> {
    let group = resource_name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let topic = resource_name(request.topic.as_ref(), Code::IllegalTopic)?;
    let group = call.group_access(&group);
    let forward = async |handle: &ReceiptHandle| {
        let (queue, offset) = handle.place();
        let topic = stored_topic(handle).cloned().unwrap_or(topic.into());
        let queue = Queue::new(topic, Arc::clone(handle.broker()), queue);
        let found = call.user_client().admin.pull(&queue, offset, 1).await?;
        if let Some(record) = found.records.first().filter(|record| record.offset() == offset) {
            group.return_message(record, None, true, DEAD_LETTER_REASON).await?;
        }
        group.ack(handle).await
    };
    with_receipt(call, &request.receipt_handle, forward).await?;
    Ok(ForwardMessageToDeadLetterQueueResponse { status: Some(ok()) })
}
