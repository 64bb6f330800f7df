//! Sends the lines of a batch.
//!
//! Invariants:
//! - nothing is sent unless all lines can be read, and fit the limits and the topic's type;
//! - a line is stored only with or after the earlier ones of its message group, so a retry of the
//!   failed lines keeps their order (promise: fifo);
//! - once a line may be stored, the response has no status that clients repeat;
//! - only the lines of one round are parsed at a time, so a batch needs little more than its size.

use crate::headers::HeaderProperties;
use crate::problem::{HttpProblem, Result};
use crate::send::{SendOptions, SendReceiptJson, durable_receipt};
use crate::{strip_byte_order_mark, to_json};
use hyper::StatusCode;
use ringmq::gateway::{check_limits, check_send, has_message_group, may_share_batch};
use ringmq::{ErrorKind, Message, Producer};
use ringmq_gateway_base::GatewayBase;
use ringmq_inspect::message_json::ParsedMessageLine;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

const MESSAGES_MAX: usize = 10_000;
/// A round has at most this many lines and bytes, or one longer line.
const ROUND_MESSAGES_MAX: usize = 1_000;
const ROUND_BYTES_MAX: usize = 1 << 20;
/// Lines of one message group are stored atomically up to this size, which any segment holds.
const ATOMIC_BYTES_MAX: usize = 256 << 10;
/// And up to this many: a rate limit admits an atomic round whole, and then makes other producers wait.
const ATOMIC_MESSAGES_MAX: usize = 16;
/// A gateway that stops continues a batch for this long, and still has time to respond.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(1);
/// Backoff before lines are sent again. The producer has already waited for `send_timeout`.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A batch whose lines are all valid messages.
pub(crate) struct CheckedBatch<'a> {
    options: &'a SendOptions,
    headers: &'a HeaderProperties,
    lines: Vec<&'a [u8]>,
    /// The first line without a message group, and its number in the body.
    first_without_group: Option<(usize, Message)>,
}

/// Lines that are in flight together.
struct Round {
    messages: Vec<Message>,
    /// They have one message group or key, so the broker must store all or none. Otherwise no two
    /// have the same.
    is_atomic: bool,
}

impl<'a> CheckedBatch<'a> {
    /// Reads JSON Lines.
    pub(crate) fn check(
        options: &'a SendOptions,
        headers: &'a HeaderProperties,
        body: &'a [u8],
    ) -> Result<CheckedBatch<'a>> {
        let mut batch =
            CheckedBatch { options, headers, lines: Vec::new(), first_without_group: None };
        let lines = (1..).zip(strip_byte_order_mark(body)?.split(|byte| *byte == b'\n'));
        for (number, line) in lines.filter(|(_, line)| !line.trim_ascii().is_empty()) {
            if batch.lines.len() == MESSAGES_MAX {
                let detail = format!("the batch has more than {MESSAGES_MAX} messages: split it");
                return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            let ParsedMessageLine { message, .. } =
                options.parse_line(line, headers).map_err(|error| {
                    let is_joined =
                        line.len() == body.len() && line.windows(2).any(|it| it == b"}{");
                    let advice = if is_joined {
                        "; curl keeps line breaks only with --data-binary"
                    } else {
                        ""
                    };
                    HttpProblem::bad_request(format!("line {number}: {error}{advice}"))
                })?;
            if message.body().len() > Message::BODY_BYTES_MAX {
                let max = Message::BODY_BYTES_MAX;
                let detail = format!("line {number}: the body has more than {max} bytes");
                return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            check_limits(&message).map_err(|error| invalid_line(number, &error))?;
            if batch.first_without_group.is_none() && !has_message_group(&message) {
                batch.first_without_group = Some((number, message));
            }
            batch.lines.push(line);
        }
        Ok(batch)
    }

    /// Sends each message to its own queue: an export has many message groups, keys and priorities.
    pub(crate) async fn send(mut self, base: &GatewayBase, producer: &Producer) -> Result<String> {
        let deadline = BatchDeadline::new(base);
        if let Some((number, message)) = self.first_without_group.take() {
            check_send(producer, &message).await.map_err(|error| match error.kind() {
                ErrorKind::Invalid => invalid_line(number, &error),
                _ => error.into(),
            })?;
        }
        let mut results = Vec::with_capacity(self.lines.len());
        let mut unsent_reason = "an earlier message failed";
        while results.len() < self.lines.len() {
            if let Some(reason) = deadline.expiry_reason().filter(|_| !results.is_empty()) {
                unsent_reason = reason;
                break;
            }
            let round = self.round_from(results.len())?;
            let sent = round.send_until_done(producer, &deadline, !results.is_empty()).await;
            let has_failed = sent.iter().any(Result::is_err);
            results.extend(sent);
            if has_failed {
                break;
            }
        }
        results.resize_with(self.lines.len(), || Err(not_sent(unsent_reason)));
        let receipts = HttpProblem::collect_batch(results)?;
        Ok(to_json(&BTreeMap::from([("receipts", receipts)])))
    }

    fn round_from(&self, first: usize) -> Result<Round> {
        let mut round = Round { messages: Vec::new(), is_atomic: false };
        let mut ordering_keys = HashSet::new();
        let mut bytes = 0;
        for line in self.lines[first..].iter().take(ROUND_MESSAGES_MAX) {
            bytes += line.len();
            if bytes > ROUND_BYTES_MAX && !round.messages.is_empty() {
                break;
            }
            let parsed = self.options.parse_line(line, self.headers);
            let ParsedMessageLine { message, ordering_key } =
                parsed.map_err(HttpProblem::bad_request)?;
            let has_space = bytes <= ATOMIC_BYTES_MAX && round.messages.len() < ATOMIC_MESSAGES_MAX;
            let joins = |first| has_space && may_share_batch(first, &message);
            match &round.messages[..] {
                [only] if joins(only) => round.is_atomic = true,
                [first, ..] if round.is_atomic && joins(first) => {}
                _ if !round.is_atomic && ordering_key.is_none_or(|it| ordering_keys.insert(it)) => {
                }
                _ => break,
            }
            round.messages.push(message);
        }
        Ok(round)
    }
}

fn invalid_line(number: usize, error: &ringmq::Error) -> HttpProblem {
    HttpProblem::bad_request(format!("line {number}: {error}"))
}

fn not_sent(reason: &str) -> HttpProblem {
    HttpProblem::new(StatusCode::FAILED_DEPENDENCY, format!("not sent, because {reason}"))
}

/// When a batch must get its response. Without one, its client would send all lines again.
struct BatchDeadline<'a> {
    base: &'a GatewayBase,
    started_at: Instant,
}

impl BatchDeadline<'_> {
    fn new(base: &GatewayBase) -> BatchDeadline<'_> {
        BatchDeadline { base, started_at: Instant::now() }
    }

    fn expiry_reason(&self) -> Option<&'static str> {
        let elapsed = self.started_at.elapsed();
        if elapsed > self.base.config.http_api_batch_timeout {
            return Some("the batch has exceeded http_api_batch_timeout");
        }
        (self.base.is_stopping() && elapsed > STOPPING_TIME_MAX).then_some("the gateway stops")
    }
}

impl Round {
    /// Returns a result for each message. Once the batch has stored a line, its client cannot simply
    /// repeat it, so this waits out rate limits and outages.
    async fn send_until_done(
        self,
        producer: &Producer,
        deadline: &BatchDeadline<'_>,
        has_stored: bool,
    ) -> Vec<Result<SendReceiptJson>> {
        let mut results = Vec::from_iter(self.messages.iter().map(|_| None));
        loop {
            let open: Vec<usize> =
                (0..results.len()).filter(|at| !matches!(results[*at], Some(Ok(_)))).collect();
            let messages = open.iter().map(|at| self.messages[*at].clone()).collect();
            let sent = match self.is_atomic {
                true => send_atomically(producer, messages).await,
                false => {
                    send_pipelined(producer, messages, deadline.base.config.send_timeout).await
                }
            };
            let may_succeed = sent.iter().any(Result::is_err)
                && sent.iter().all(|it| it.as_ref().err().is_none_or(HttpProblem::is_temporary));
            open.into_iter().zip(sent).for_each(|(at, result)| results[at] = Some(result));
            let has_stored = has_stored || results.iter().flatten().any(Result::is_ok);
            if !may_succeed || !has_stored || deadline.expiry_reason().is_some() {
                let unsent = || Err(not_sent("an earlier message failed"));
                return results.into_iter().map(|it| it.unwrap_or_else(unsent)).collect();
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }
}

async fn send_atomically(
    producer: &Producer,
    messages: Vec<Message>,
) -> Vec<Result<SendReceiptJson>> {
    let count = messages.len();
    match producer.send_batch(messages).await {
        Ok(receipts) => receipts.into_iter().map(|receipt| durable_receipt(Ok(receipt))).collect(),
        Err(error) => (0..count).map(|_| durable_receipt(Err(error.clone()))).collect(),
    }
}

/// Returns a result for each message, up to the first that the producer does not accept.
async fn send_pipelined(
    producer: &Producer,
    messages: Vec<Message>,
    send_timeout: Duration,
) -> Vec<Result<SendReceiptJson>> {
    let mut deliveries = Vec::new();
    let mut rejection = None;
    for message in messages {
        // `enqueue` waits for buffer space without a timeout. Its other waits time out earlier,
        // with a better error.
        match tokio::time::timeout(2 * send_timeout, producer.enqueue(message)).await {
            Ok(Ok(delivery)) => deliveries.push(delivery),
            Ok(Err(error)) => rejection = Some(HttpProblem::from(error)),
            Err(_) => {
                rejection = Some(HttpProblem::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the gateway's send buffer is full",
                ))
            }
        }
        if rejection.is_some() {
            break;
        }
    }
    let mut results = Vec::new();
    for delivery in deliveries {
        results.push(durable_receipt(delivery.await));
    }
    results.extend(rejection.map(Err));
    results
}
