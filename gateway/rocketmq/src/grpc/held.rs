//! Receipts, and messages that stay with push consumers until those acknowledge them.
//!
//! A push consumer does not say how long it needs. So the gateway hides its messages again and again,
//! as long as the client lives and at most for `consume_timeout`. The receipt stays valid, so the client
//! can acknowledge at any gateway. Only a broker of 0.2.0 gives a new one, which is then kept here.
//!
//! Invariant: a message is not hidden again once its acknowledgement is on the way.

use super::message::{duration, name};
use super::receive::HELD;
use super::refusal::{Refusal, of_all, ok, status};
use super::service::Call;
use super::wire::{
    AckMessageRequest, AckMessageResponse, AckMessageResultEntry, ChangeInvisibleDurationRequest,
    ChangeInvisibleDurationResponse, Code, ForwardMessageToDeadLetterQueueRequest,
    ForwardMessageToDeadLetterQueueResponse,
};
use crate::RocketMq;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use ringmq::gateway::{Foreign, Holder};
use ringmq::{Error, ErrorKind, Queue, ReceiptHandle, Received};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How often messages are looked at.
const LOOK: Duration = Duration::from_secs(5);
/// A client without a command stream here is gone after this time without a request. Behind a load
/// balancer, its stream may be at another gateway.
const GONE: Duration = Duration::from_secs(20);
/// Messages that are hidden again at the same time.
const AT_A_TIME: usize = 64;
/// What the last error of a dead letter says.
const ERROR: &str = "a RocketMQ client gave it up";

/// The newest receipt of a message; `None` once it is used up, or others have the message.
type Newest = Arc<tokio::sync::Mutex<Option<ReceiptHandle>>>;

struct Message {
    client: String,
    group: String,
    /// Number of this delivery, from 1 on.
    attempt: u32,
    since: Instant,
    /// Hidden from others until then.
    until: Instant,
    newest: Newest,
}

#[derive(Default)]
struct All {
    /// By the receipts that clients have.
    messages: HashMap<String, Message>,
    /// When clients with messages last asked for something.
    seen: HashMap<String, Instant>,
    /// The limit of attempts that each connected push consumer was told.
    attempts_max: HashMap<String, u32>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Held {
    all: Mutex<All>,
}

impl Held {
    fn lock(&self) -> MutexGuard<'_, All> {
        self.all.lock().expect("nothing panics with it locked")
    }

    pub(super) fn is_full(&self, max: usize) -> bool {
        self.lock().messages.len() >= max
    }

    /// A client is still there.
    pub(super) fn touch(&self, client: &str) {
        if let Some(seen) = self.lock().seen.get_mut(client) {
            *seen = Instant::now();
        }
    }

    pub(super) fn set_attempts_max(&self, client: &str, attempts: u32) {
        let mut all = self.lock();
        all.attempts_max.insert(client.to_owned(), attempts);
        all.seen.insert(client.to_owned(), Instant::now());
    }

    /// Whether a push consumer holds this receipt, and the message will not be delivered again.
    fn is_last_attempt(&self, text: &str) -> bool {
        let all = self.lock();
        all.messages
            .get(text)
            .is_some_and(|it| all.attempts_max.get(&it.client) == Some(&it.attempt))
    }

    /// A client got a message.
    pub(super) fn add(
        &self,
        client: &str,
        group: &str,
        handle: ReceiptHandle,
        received: &Received,
    ) {
        let text = handle.to_string();
        let message = Message {
            client: client.to_owned(),
            group: group.to_owned(),
            attempt: received.record().delivery_attempt(),
            since: Instant::now(),
            until: Instant::now() + received.time_left(),
            newest: Arc::new(tokio::sync::Mutex::new(Some(handle))),
        };
        let mut all = self.lock();
        all.messages.insert(text, message);
        all.seen.insert(client.to_owned(), Instant::now());
    }

    /// Takes a message from its client. Returns its newest receipt.
    async fn take(&self, text: &str) -> Result<Taken, Refusal> {
        let message = self.lock().messages.remove(text);
        if let Some(message) = message {
            let newest = message.newest.lock().await.take();
            if let Some(handle) = newest {
                return Ok(Taken { handle, message: Some(message) });
            }
        }
        let handle = text.parse();
        let invalid = |error: Error| Refusal::new(Code::InvalidReceiptHandle, error.to_string());
        Ok(Taken { handle: handle.map_err(invalid)?, message: None })
    }

    /// A client keeps a message whose receipt was not used up.
    async fn put_back(&self, text: &str, Taken { handle, message }: Taken) {
        if let Some(message) = message {
            *message.newest.lock().await = Some(handle);
            self.lock().messages.insert(text.to_owned(), message);
        }
    }

    /// Lets the groups of a client that left have its messages.
    pub(super) fn give_back(&self, rocketmq: &Arc<RocketMq>, client: &str) {
        let is_left = |_: &String, message: &mut Message| message.client == client;
        let left: Vec<_> = self.lock().messages.extract_if(is_left).collect();
        let rocketmq = Arc::clone(rocketmq);
        tokio::spawn(async move {
            let hide = |(_, message): (String, Message)| {
                hide_newest(&rocketmq, message.group, message.newest, Duration::ZERO)
            };
            stream::iter(left).for_each_concurrent(AT_A_TIME, hide).await;
        });
    }

    /// Looks after the messages until it is dropped.
    pub(crate) async fn look_after(&self, rocketmq: &RocketMq) {
        loop {
            tokio::time::sleep(LOOK.min(rocketmq.config.consume_timeout)).await;
            let hide = |(group, newest, time)| hide_newest(rocketmq, group, newest, time);
            stream::iter(self.look(rocketmq)).for_each_concurrent(AT_A_TIME, hide).await;
        }
    }

    /// Messages that have to be hidden again, and for how long: not at all if their clients lose
    /// them.
    fn look(&self, rocketmq: &RocketMq) -> Vec<(String, Newest, Duration)> {
        let (mut due, config) = (Vec::new(), &rocketmq.config);
        let All { messages, seen, attempts_max } = &mut *self.lock();
        attempts_max.retain(|client, _| seen.contains_key(client) || rocketmq.clients.has(client));
        seen.retain(|_, at| at.elapsed() < GONE.min(config.client_expiry));
        messages.retain(|text, message| {
            if message.newest.try_lock().is_ok_and(|newest| newest.is_none()) {
                return false;
            }
            let client = &message.client;
            let is_late = message.since.elapsed() >= config.consume_timeout;
            if is_late {
                tracing::warn!(text, client, "a client loses a message after consume_timeout");
            }
            let is_lost = is_late || !seen.contains_key(client) && !rocketmq.clients.has(client);
            let left = message.until.saturating_duration_since(Instant::now());
            if is_lost || left < HELD * 2 / 3 {
                let (group, newest) = (message.group.clone(), Arc::clone(&message.newest));
                due.push((group, newest, if is_lost { Duration::ZERO } else { HELD }));
                message.until = Instant::now() + HELD;
            }
            !is_lost
        });
        due
    }
}

/// Lets a group have messages that never reached their client.
pub(super) async fn give_back(rocketmq: Arc<RocketMq>, group: String, receipts: Vec<String>) {
    let (held, group) = (&rocketmq.held, &rocketmq.group(&rocketmq.own, &group));
    let hide = |text: String| async move {
        if let Ok(Taken { handle, .. }) = held.take(&text).await
            && let Err(error) = group.hide(&handle, Duration::ZERO).await
        {
            tracing::debug!(%error, "a message will be redelivered after its invisible time");
        }
    };
    stream::iter(receipts).for_each_concurrent(AT_A_TIME, hide).await;
}

async fn hide_newest(rocketmq: &RocketMq, group: String, newest: Newest, time: Duration) {
    let mut newest = newest.lock().await;
    let Some(handle) = newest.as_ref() else { return };
    let group = rocketmq.group(&rocketmq.own, &group);
    let hidden = match time.is_zero() {
        true => group.hide(handle, time).await,
        false => Foreign::new(group, Holder::default()).renew(handle, time).await,
    };
    match hidden {
        Ok(handle) => *newest = Some(handle),
        Err(error) if error.kind() == ErrorKind::BadReceipt => *newest = None,
        // It is tried once more in time. While the broker is away, nobody gets the message.
        Err(error) => tracing::debug!(%error, "a message is not hidden any longer"),
    }
}

/// A message that its client gives up, or tries to.
struct Taken {
    handle: ReceiptHandle,
    message: Option<Message>,
}

/// Uses up the receipt that a client has.
async fn use_up<T>(
    call: &Call,
    text: &str,
    end: impl AsyncFnOnce(&ReceiptHandle) -> Result<T, Error>,
) -> Result<T, Refusal> {
    let held = &call.rocketmq.held;
    let taken = held.take(text).await?;
    let ended = end(&taken.handle).await;
    if ended.as_ref().is_err_and(|error| error.kind() != ErrorKind::BadReceipt) {
        held.put_back(text, taken).await;
    }
    Ok(ended?)
}

pub(super) async fn acknowledge(
    call: &Call,
    request: AckMessageRequest,
) -> Result<AckMessageResponse, Refusal> {
    let group = name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let group = call.group(&group);
    let acked = request.entries.into_iter().map(|entry| async {
        let done = use_up(call, &entry.receipt_handle, async |handle| group.ack(handle).await);
        AckMessageResultEntry {
            status: status(done.await),
            message_id: entry.message_id,
            receipt_handle: entry.receipt_handle,
        }
    });
    let entries = join_all(acked).await;
    let status = of_all(entries.iter().filter_map(|entry| entry.status.as_ref()));
    Ok(AckMessageResponse { status: Some(status), entries })
}

/// A client wants to have a message later, or for longer.
pub(super) async fn hide(
    call: &Call,
    request: ChangeInvisibleDurationRequest,
) -> Result<ChangeInvisibleDurationResponse, Refusal> {
    let group = name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let group = call.group(&group);
    let time = request.invisible_duration.map(|time| duration(&time)).unwrap_or_default();
    // A backoff before the dead letter would only hold up the messages behind it.
    let is_last = call.rocketmq.held.is_last_attempt(&request.receipt_handle);
    let time = if is_last { Duration::ZERO } else { time };
    let hidden = async |handle: &ReceiptHandle| group.hide(handle, time).await;
    let handle = use_up(call, &request.receipt_handle, hidden).await?;
    Ok(ChangeInvisibleDurationResponse { status: Some(ok()), receipt_handle: handle.to_string() })
}

/// A client gives a message up. A gateway that is killed in between leaves a copy with the group.
pub(super) async fn bury(
    call: &Call,
    request: ForwardMessageToDeadLetterQueueRequest,
) -> Result<ForwardMessageToDeadLetterQueueResponse, Refusal> {
    let group = name(request.group.as_ref(), Code::IllegalConsumerGroup)?;
    let topic = name(request.topic.as_ref(), Code::IllegalTopic)?;
    let group = call.group(&group);
    let buried = async |handle: &ReceiptHandle| {
        let (queue, offset) = handle.place();
        let queue = Queue::new(topic, Arc::clone(handle.broker()), queue);
        let found = call.agent().admin.pull(&queue, offset, 1).await?;
        if let Some(record) = found.records.first().filter(|record| record.offset() == offset) {
            group.return_message(record, None, true, ERROR).await?;
        }
        group.ack(handle).await
    };
    use_up(call, &request.receipt_handle, buried).await?;
    Ok(ForwardMessageToDeadLetterQueueResponse { status: Some(ok()) })
}
