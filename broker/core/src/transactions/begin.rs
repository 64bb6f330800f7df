//! Half messages come in, and are appended again when their segment goes.

use crate::context::Context;
use crate::format::Format;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::{Memory, Outbox};
use crate::state::transactions::Half;
use crate::timers::set::Delays;
use crate::transactions::Transacting;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::produce::{ProduceAnswer, ProduceAnswerArgs, SendStatus};
use ringmq_schema::record::{self, Kind, NO_OFFSET, RecordHeader};

impl Transacting {
    /// Appends a half message that was checked; returns its position and its end.
    pub(crate) fn begin<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        run: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Result<(u64, u64), Refuse> {
        check(cx, run)?;
        if let Some(due_ms) = due_ms(run) {
            let mut delays = Delays::default();
            delays.take(due_ms);
            delays.check(cx.config.delay_ms_max, cx.delays_go_by())?;
            // An older broker would deliver it at its commit.
            cx.check_format(Format::STAGING)?;
            cx.raise_format(Format::STAGING, out);
        }
        let now = cx.now;
        // After a restart the time of the last record is believed, and messages are deleted by it:
        // a wall clock that is days ahead must not get there.
        let begun_ms = cx.log.clock_ms(now);
        // So it is behind after downtime. The next start counts from it, and would check back too early.
        let behind_ms = u32::try_from(now.wall_ms.saturating_sub(begun_ms)).unwrap_or(u32::MAX);
        let (position, end) = cx.log.append(run, true, None, now, out, |header, _, _| {
            header.prefix.kind = Kind::Half as u8;
            header.offset = 0.into();
            if header.deliver_ms.get() > 0 {
                header.deliver_ms = header.deliver_ms.get().saturating_add(behind_ms.into()).into();
            }
            header.store_ms = begun_ms.into();
        });
        for found in record::records(run).flatten() {
            let first = position + found.at as u64;
            let mut half = Half { begun_ms, ..Half::read(&found, first) };
            let after_ms = match half.check_after_ms {
                0 => cx.config.transaction_check_ms,
                after_ms => {
                    half.check_after_ms = after_ms.saturating_add(behind_ms);
                    u64::from(after_ms)
                }
            };
            self.checks.expect(first, now.mono_us + after_ms * 1000);
            cx.state.transactions.begin(first, half);
            cx.figures.transactions_begun += 1;
        }
        Ok((position, end))
    }
}

impl<M: Memory> Context<M> {
    /// Tells a producer where its half message is, as soon as that is durable. No time limit ends
    /// this wait, as it does for other messages: after a crash, another transaction could have a
    /// number that was told too early.
    pub(crate) fn acknowledge_half(&mut self, asker: ReplyTo, position: u64, end: u64) {
        let store_ms = self.now.wall_ms;
        self.answer_at(end, true, asker, |fbb| {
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

/// The delivery time of a delayed half message. One that is no number is negative, and so is refused.
pub(crate) fn due_ms(half: &[u8]) -> Option<i64> {
    let found = record::read_one(half, 0).ok()?.1?;
    let read = || -> Option<i64> {
        let properties = found.message().ok()?.properties()?;
        properties.iter().find(|it| it.key() == record::DUE_PROPERTY)?.value().parse().ok()
    };
    (found.header.flags.get() & record::FLAG_DELAYED != 0).then(|| read().unwrap_or(-1))
}

fn check<M: Memory>(cx: &Context<M>, run: &[u8]) -> Handled {
    let most = cx.config.transactions;
    let (open, given_up) = (cx.state.transactions.open_len(), cx.state.transactions.given_up_len());
    let place = || format!("shard {} of broker {}", cx.config.shard, cx.config.broker);
    if given_up >= most {
        let text = format!(
            "{given_up} transactions on {} wait for an operator, the most allowed \
             (max_open_transactions): commit or roll them back with `ringmq tx`",
            place()
        );
        return Err(refuse(Status::Busy, text));
    }
    if open - given_up >= most {
        let text = format!(
            "{most} transactions are open on {}, the most allowed (max_open_transactions)",
            place()
        );
        return Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Busy, text) });
    }
    let Some(found) = record::records(run).flatten().next() else { return Ok(()) };
    let message = found.message().map_err(|error| refuse(Status::BadRecord, error.to_string()))?;
    let group = message.producer_group().unwrap_or_default();
    names::check_group(group).map_err(|error| {
        let text = format!("a half message must name a producer group for check-backs: {error}");
        refuse(Status::BadRecord, text)
    })
}

/// Appends a half message again, before its segment goes: the copy says where it was first.
pub(super) fn append_again<M: Memory>(
    cx: &mut Context<M>,
    first: u64,
    record: &[u8],
    out: &mut Outbox<M::Block>,
) {
    let Some(half) = cx.state.transactions.half(first) else { return };
    let base = cx.log.segment_of(half.position).map(|segment| segment.base);
    let patch = |header: &mut RecordHeader, _, _| header.offset = (first + 1).into();
    let (position, end) = cx.log.append(record, true, None, cx.now, out, patch);
    cx.state.transactions.move_to(first, position);
    if let Some(base) = base {
        cx.state.transactions.settle(base, end);
    }
}
