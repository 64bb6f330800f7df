//! Request and reply: inboxes in which replies wait for the requester.
//!
//! Nothing of this is in the log. A restart loses inboxes and the replies in them; requesters poll
//! their inboxes again at once, and consumers resend replies that were not accepted.
//!
//! Invariants:
//! - a reply stays until its requester confirms it, or until the inbox expires: a response that is
//!   lost with its connection is sent again;
//! - at most one request waits for an inbox, the latest;
//! - an inbox that no request polls is in `idle`.

mod inboxes;

use crate::context::ShardContext;
use crate::interface::{ConnectionId, Outbox};
use crate::peer::QueueId;
use crate::produce::check_payloads;
use crate::request::{
    ReplyTo, RequestError, RequestResult, parse_table, push_response, request_error,
};
use inboxes::InboxTable;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::{INBOX_NAME_BYTES_MAX, INBOXES_MAX, LONG_POLL_MS_MAX};
use ringmq_schema::record::RecordHeader;
use ringmq_schema::reply::{AwaitReplies, AwaitRepliesAnswer, AwaitRepliesAnswerArgs, Reply};
use ringmq_schema::zerocopy::FromBytes as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// After its start a shard knows no inboxes: for this long, one that it does not know may be about to come back.
const STARTUP_GRACE_US: u64 = 3_000_000;

/// A request that waits for replies.
#[derive(Debug)]
struct PendingReplyPoll {
    reply_to: ReplyTo,
    inboxes: Vec<Arc<str>>,
    max_bytes: usize,
    deadline_us: u64,
}

/// Routes replies to their requesters: the inboxes of a shard, and the long polls on them.
#[derive(Debug, Default)]
pub(crate) struct ReplyRouter {
    inboxes: InboxTable,
    /// Pending polls, by number.
    polls: BTreeMap<u64, PendingReplyPoll>,
    poll_deadlines: BTreeSet<(u64, u64)>,
    next_number: u64,
}

impl ReplyRouter {
    pub(crate) fn inbox_count(&self) -> usize {
        self.inboxes.len()
    }

    /// Number of replies that wait to be delivered or confirmed.
    pub(crate) fn pending_replies(&self) -> usize {
        self.inboxes.reply_count()
    }

    /// When something is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        let due = self.poll_deadlines.first().map(|(due, _)| *due);
        due.into_iter().chain(self.inboxes.next_expiry()).min()
    }

    /// Serves `AwaitReplies`.
    pub(crate) fn await_replies(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<AwaitReplies<'_>>(table)?;
        let names: BTreeSet<&str> = request.inboxes().into_iter().flatten().collect();
        check_inbox_names(&names)?;
        let new = names.iter().filter(|name| !self.inboxes.contains(name)).count();
        if self.inboxes.len() + new > cx.config.inboxes {
            let text = format!(
                "shard {} has {} inboxes for replies; the limit is {} (max_inboxes)",
                cx.config.shard,
                self.inboxes.len(),
                cx.config.inboxes
            );
            return Err(request_error(Status::TooMany, text));
        }
        cx.metrics.replies_dropped += u64::from(request.unwanted());
        self.next_number += 1;
        let number = self.next_number;
        let mut inboxes = Vec::with_capacity(names.len());
        for name in names {
            let (name, earlier) = self.inboxes.attach_poll(name, number, request.received());
            inboxes.push(name);
            if let Some(earlier) = earlier {
                self.complete_poll(cx, earlier, out);
            }
        }
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let due_us = cx.now.mono_us + wait_us;
        let max_bytes = (request.max_bytes() as usize).min(cx.config.fetch_bytes);
        let is_ready = wait_us == 0 || self.inboxes.have_replies(&inboxes);
        self.polls
            .insert(number, PendingReplyPoll { reply_to, inboxes, max_bytes, deadline_us: due_us });
        self.poll_deadlines.insert((due_us, number));
        if is_ready {
            self.complete_poll(cx, number, out);
        }
        Ok(())
    }

    /// Serves `Reply`.
    pub(crate) fn handle_reply(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        frame: Frame<'_>,
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<Reply<'_>>(frame.table)?;
        let name = request.inbox().unwrap_or_default();
        cx.validate_batch(QueueId { topic: 0, queue: 0 }, frame.records, 1, false, || false)?;
        check_payloads(frame.records)?;
        if !self.inboxes.contains(name) {
            return Err(self.unknown_inbox_error(cx, name));
        }
        let replies = self.inboxes.reply_count();
        let bytes = self.inboxes.bytes();
        if replies >= cx.config.waiting_replies
            || bytes + frame.records.len() > cx.config.reply_bytes
        {
            let text = format!(
                "{replies} replies with {bytes} bytes wait for their requesters; the limits are {} \
                 (max_waiting_replies) and {} bytes (max_reply_bytes)",
                cx.config.waiting_replies, cx.config.reply_bytes
            );
            return Err(request_error(Status::Busy, text).with_retry_after_ms(100));
        }
        self.next_number += 1;
        // Reply numbers also grow across restarts: a requester confirms by number.
        let number =
            crate::id_base::first_receipt_and_version(cx.log.epoch(), cx.opened_at.wall_ms)
                + self.next_number;
        let awaited = self.inboxes.push_reply(
            name,
            number,
            with_store_time_and_checksum(frame.records, cx.now.wall_ms),
        );
        cx.metrics.replies += 1;
        cx.respond_ok(reply_to, out);
        if let Some(awaited) = awaited {
            self.complete_poll(cx, awaited, out);
        }
        Ok(())
    }

    /// The error for an unknown inbox. It is retryable shortly after the start.
    fn unknown_inbox_error(&self, cx: &mut ShardContext, name: &str) -> RequestError {
        if cx.now.mono_us < cx.opened_at.mono_us + STARTUP_GRACE_US {
            let text = "the broker started a moment ago: the requester may not be back yet";
            return request_error(Status::NotReady, text).with_retry_after_ms(100);
        }
        cx.metrics.replies_dropped += 1;
        let text =
            format!("no requester is waiting for replies at inbox {name:?}: it has disconnected");
        request_error(Status::NotFound, text)
    }

    /// Responds to a poll with the available replies.
    fn complete_poll(&mut self, cx: &mut ShardContext, number: u64, out: &mut Outbox) {
        let Some(poll) = self.remove_poll(cx, number) else { return };
        let start = out.response_heads.len();
        let replies = self.inboxes.next_batch(&poll.inboxes, poll.max_bytes);
        let last = replies.last().map_or(0, |reply| reply.0);
        let bytes = replies.iter();
        let run_bytes = bytes.map(|(_, record)| record.len()).sum();
        let ReplyTo { opcode, correlation, connection, .. } = poll.reply_to;
        cx.frames.response(&mut out.response_heads, opcode, correlation, run_bytes, |fbb| {
            AwaitRepliesAnswer::create(fbb, &AwaitRepliesAnswerArgs { last })
        });
        for (_, record) in replies {
            out.response_heads.extend_from_slice(record);
        }
        push_response(connection, start, out);
    }

    /// Removes a poll. Its inboxes begin to expire, unless another poll has taken them over.
    fn remove_poll(&mut self, cx: &ShardContext, number: u64) -> Option<PendingReplyPoll> {
        let poll = self.polls.remove(&number)?;
        self.poll_deadlines.remove(&(poll.deadline_us, number));
        let expires_us = cx.now.mono_us + cx.config.inbox_expiry_ms * 1000;
        self.inboxes.mark_idle(&poll.inboxes, number, expires_us);
        Some(poll)
    }

    /// Responds to polls that have timed out, and removes expired inboxes.
    pub(crate) fn tick(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        while let Some(&(due, number)) = self.poll_deadlines.first()
            && due <= cx.now.mono_us
        {
            self.complete_poll(cx, number, out);
        }
        cx.metrics.replies_dropped += self.inboxes.expire_and_count_unsent(cx.now.mono_us);
    }

    /// Responds to all polls, because the shard stops.
    pub(crate) fn complete_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        while let Some(&(_, number)) = self.poll_deadlines.first() {
            self.complete_poll(cx, number, out);
        }
    }

    pub(crate) fn close_connection(&mut self, cx: &ShardContext, connection: ConnectionId) {
        let on_connection = |(number, poll): (&u64, &PendingReplyPoll)| {
            (poll.reply_to.connection == connection).then_some(*number)
        };
        let gone: Vec<u64> = self.polls.iter().filter_map(on_connection).collect();
        for number in gone {
            self.remove_poll(cx, number);
        }
    }
}

fn check_inbox_names(names: &BTreeSet<&str>) -> RequestResult {
    if names.is_empty() || names.len() > INBOXES_MAX {
        let text =
            format!("the request names {} inboxes; 1 to {INBOXES_MAX} are allowed", names.len());
        return Err(request_error(Status::BadRequest, text));
    }
    match names.iter().find(|name| name.is_empty() || name.len() > INBOX_NAME_BYTES_MAX) {
        Some(name) => {
            let text = format!(
                "the name of an inbox has {} bytes; 1 to {INBOX_NAME_BYTES_MAX} are allowed",
                name.len()
            );
            Err(request_error(Status::BadRequest, text))
        }
        None => Ok(()),
    }
}

/// The record as a requester gets it: with its arrival time, and the checksum of its header.
fn with_store_time_and_checksum(run: &[u8], store_ms: i64) -> Box<[u8]> {
    let mut record: Box<[u8]> = run.into();
    if let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut record) {
        header.store_ms = store_ms.into();
        header.update_checksum();
    }
    record
}
