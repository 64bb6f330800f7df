//! Appends new half messages, and re-appends them before their segment is deleted.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::request::{ReplyTo, RequestError, RequestResult, request_error};
use crate::state::transactions::HalfMessage;
use crate::timers::schedule::BatchDelaySummary;
use crate::transactions::TransactionCoordinator;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::produce::{ProduceAnswer, ProduceAnswerArgs, SendStatus};
use ringmq_schema::record::{self, NO_OFFSET, RecordHeader, RecordKind};

impl TransactionCoordinator {
    /// Validates and appends a half message; returns its position and its end.
    pub(crate) fn begin(
        &mut self,
        cx: &mut ShardContext,
        batch: &[u8],
        out: &mut Outbox,
    ) -> Result<(u64, u64), RequestError> {
        check_new_transaction(cx, batch)?;
        if let Some(due_ms) = half_delivery_time_ms(batch) {
            let mut delays = BatchDelaySummary::default();
            delays.count_record(due_ms);
            delays.validate_and_is_delayed(cx.config.delay_ms_max, cx.read_delay_clock())?;
        }
        let now = cx.now;
        // A restart trusts the time of the last record, and retention deletes by it, so a wall
        // clock that is days ahead must not be stored here.
        let begun_ms = cx.log.clock_ms(now);
        // The log's clock is therefore behind after downtime. The next start counts from it, and
        // would check back too early.
        let behind_ms = u32::try_from(now.wall_ms.saturating_sub(begun_ms)).unwrap_or(u32::MAX);
        let (position, end) = cx.log.append(batch, true, None, now, out, |header, _, _| {
            header.prefix.kind = RecordKind::Half as u8;
            header.offset = 0.into();
            if header.deliver_ms.get() > 0 {
                header.deliver_ms = header.deliver_ms.get().saturating_add(behind_ms.into()).into();
            }
            header.store_ms = begun_ms.into();
        });
        for found in record::records(batch).flatten() {
            let id = position + found.byte_offset as u64;
            let mut half = HalfMessage { begun_ms, ..HalfMessage::from_record(&found, id) };
            let after_ms = match half.check_after_ms {
                0 => cx.config.transaction_check_ms,
                after_ms => {
                    half.check_after_ms = after_ms.saturating_add(behind_ms);
                    u64::from(after_ms)
                }
            };
            self.check_backs.schedule(id, now.mono_us + after_ms * 1000);
            cx.state.transactions.begin(id, half);
            cx.metrics.transactions_begun += 1;
        }
        Ok((position, end))
    }
}

impl ShardContext {
    /// Responds with the position of a half message once it is durable. Unlike for other messages,
    /// this wait has no timeout: after a crash, another transaction could get an id that was
    /// reported too early.
    pub(crate) fn acknowledge_half(&mut self, reply_to: ReplyTo, position: u64, end: u64) {
        let store_ms = self.now.wall_ms;
        self.respond_at_log_position(end, true, reply_to, |fbb| {
            let args = ProduceAnswerArgs {
                base_offset: NO_OFFSET,
                records: 1,
                position,
                store_ms,
                status: SendStatus::SendOk,
            };
            ProduceAnswer::create(fbb, &args)
        });
    }
}

/// The delivery time of a delayed half message. An unparsable value yields -1, and so is rejected.
pub(crate) fn half_delivery_time_ms(half: &[u8]) -> Option<i64> {
    let found = record::read_at(half, 0).ok()?.1?;
    let read = || -> Option<i64> {
        let properties = found.message().ok()?.properties()?;
        properties.iter().find(|it| it.key() == record::DUE_PROPERTY)?.value().parse().ok()
    };
    (found.header.flags.get() & record::FLAG_DELAYED != 0).then(|| read().unwrap_or(-1))
}

fn check_new_transaction(cx: &ShardContext, batch: &[u8]) -> RequestResult {
    let max = cx.config.transactions;
    let open = cx.state.transactions.open_count();
    let given_up = cx.state.transactions.given_up_count();
    let location = || format!("shard {} of broker {}", cx.config.shard, cx.config.broker);
    if given_up >= max {
        let text = format!(
            "{given_up} transactions on {} wait for an operator, the most allowed \
             (max_open_transactions): commit or roll them back with `ringmq tx`",
            location()
        );
        return Err(request_error(Status::Busy, text));
    }
    if open - given_up >= max {
        let text = format!(
            "{max} transactions are open on {}, the most allowed (max_open_transactions)",
            location()
        );
        return Err(request_error(Status::Busy, text).with_retry_after_ms(1000));
    }
    let Some(found) = record::records(batch).flatten().next() else { return Ok(()) };
    let message =
        found.message().map_err(|error| request_error(Status::BadRecord, error.to_string()))?;
    let group = message.producer_group().unwrap_or_default();
    names::check_group(group).map_err(|error| {
        let text = format!("a half message must name a producer group for check-backs: {error}");
        request_error(Status::BadRecord, text)
    })
}

/// Re-appends a half message before its segment is deleted. The copy records the original position.
pub(super) fn relocate_half(cx: &mut ShardContext, id: u64, record: &[u8], out: &mut Outbox) {
    let Some(half) = cx.state.transactions.half_message(id) else { return };
    if !cx.log.has_space_for_copy(record.len()) {
        // Retention requests it again.
        return;
    }
    let base = cx.log.segment_of(half.position).map(|segment| segment.base);
    let patch = |header: &mut RecordHeader, _, _| header.offset = (id + 1).into();
    let (position, end) = cx.log.append(record, true, None, cx.now, out, patch);
    cx.state.transactions.relocate(id, position);
    if let Some(base) = base {
        cx.state.transactions.record_half_released(base, end);
    }
}
