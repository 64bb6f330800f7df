//! Request and reply: inboxes in which replies wait for the requester.
//!
//! Nothing of this is in the log. A restart loses inboxes and the replies in them; requesters name their inboxes again at
//! once, and consumers repeat replies that were not taken.
//!
//! Invariants:
//! - a reply stays until its requester confirms it, or until the inbox expires: an answer that is lost with its connection
//!   is sent again;
//! - at most one request waits for an inbox, the latest;
//! - an inbox for which none waits has its place in `idle`.

mod inboxes;

use crate::context::Context;
use crate::peer::QueueId;
use crate::produce::check_payloads;
use crate::request::{Handled, Refuse, ReplyTo, push_answer, read, refuse};
use crate::seam::{ConnectionId, Memory, Outbox};
use inboxes::Inboxes;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::limits::{INBOX_NAME_BYTES_MAX, INBOXES_MAX, LONG_POLL_MS_MAX};
use ringmq_schema::record::RecordHeader;
use ringmq_schema::reply::{AwaitReplies, AwaitRepliesAnswer, AwaitRepliesAnswerArgs, Reply};
use ringmq_schema::zerocopy::FromBytes as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// After its start a shard knows no inboxes: for this long, one that it does not know may be about to come back.
const STARTING_US: u64 = 3_000_000;

/// A request that waits for replies.
#[derive(Debug)]
struct Await {
    asker: ReplyTo,
    inboxes: Vec<Arc<str>>,
    max_bytes: usize,
    due_us: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    inboxes: Inboxes,
    /// By number.
    awaits: BTreeMap<u64, Await>,
    due: BTreeSet<(u64, u64)>,
    next: u64,
}

impl Replies {
    /// Inboxes that exist.
    pub(crate) fn inboxes(&self) -> usize {
        self.inboxes.len()
    }

    /// Replies that wait to be taken or confirmed.
    pub(crate) fn waiting(&self) -> usize {
        self.inboxes.replies()
    }

    /// When something is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self) -> Option<u64> {
        let due = self.due.first().map(|(due, _)| *due);
        due.into_iter().chain(self.inboxes.next_expiry()).min()
    }

    /// Serves `AwaitReplies`.
    pub(crate) fn await_replies<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<AwaitReplies<'_>>(table)?;
        let names: BTreeSet<&str> = request.inboxes().into_iter().flatten().collect();
        check_names(&names)?;
        let new = names.iter().filter(|name| !self.inboxes.contains(name)).count();
        if self.inboxes.len() + new > cx.config.inboxes {
            let text = format!(
                "shard {} has {} inboxes for replies; the limit is {} (max_inboxes)",
                cx.config.shard,
                self.inboxes.len(),
                cx.config.inboxes
            );
            return Err(refuse(Status::TooMany, text));
        }
        cx.figures.replies_dropped += u64::from(request.unwanted());
        self.next += 1;
        let number = self.next;
        let mut inboxes = Vec::with_capacity(names.len());
        for name in names {
            let (name, earlier) = self.inboxes.await_by(name, number, request.received());
            inboxes.push(name);
            if let Some(earlier) = earlier {
                self.end(cx, earlier, out);
            }
        }
        let wait_us = u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000;
        let due_us = cx.now.mono_us + wait_us;
        let max_bytes = (request.max_bytes() as usize).min(cx.config.fetch_bytes);
        let is_over = wait_us == 0 || self.inboxes.have_replies(&inboxes);
        self.awaits.insert(number, Await { asker, inboxes, max_bytes, due_us });
        self.due.insert((due_us, number));
        if is_over {
            self.end(cx, number, out);
        }
        Ok(())
    }

    /// Serves `Reply`.
    pub(crate) fn reply<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        frame: Frame<'_>,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<Reply<'_>>(frame.table)?;
        let name = request.inbox().unwrap_or_default();
        cx.check_run(QueueId { topic: 0, queue: 0 }, frame.run, 1, false, || false)?;
        check_payloads(frame.run)?;
        if !self.inboxes.contains(name) {
            return Err(self.nobody(cx, name));
        }
        let (replies, bytes) = (self.inboxes.replies(), self.inboxes.bytes());
        if replies >= cx.config.waiting_replies || bytes + frame.run.len() > cx.config.reply_bytes {
            let text = format!(
                "{replies} replies with {bytes} bytes wait for their requesters; the limits are {} \
                 (max_waiting_replies) and {} bytes (max_reply_bytes)",
                cx.config.waiting_replies, cx.config.reply_bytes
            );
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::Busy, text) });
        }
        self.next += 1;
        // Across restarts they grow, too: a requester confirms by number.
        let number = crate::run::numbers_from(cx.log.epoch(), cx.opened.wall_ms) + self.next;
        let awaited = self.inboxes.put(name, number, sealed(frame.run, cx.now.wall_ms));
        cx.figures.replies += 1;
        cx.done(asker, out);
        if let Some(awaited) = awaited {
            self.end(cx, awaited, out);
        }
        Ok(())
    }

    /// Nobody has the inbox, or it is too early to say so.
    fn nobody<M: Memory>(&self, cx: &mut Context<M>, name: &str) -> Refuse {
        if cx.now.mono_us < cx.opened.mono_us + STARTING_US {
            let text = "the broker started a moment ago: the requester may not be back yet";
            return Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) };
        }
        cx.figures.replies_dropped += 1;
        let text =
            format!("no requester is waiting for replies at inbox {name:?}: it has disconnected");
        refuse(Status::NotFound, text)
    }

    /// Answers a request with the replies that there are.
    fn end<M: Memory>(&mut self, cx: &mut Context<M>, number: u64, out: &mut Outbox<M::Block>) {
        let Some(ended) = self.forget(cx, number) else { return };
        let start = out.heads.len();
        let replies = self.inboxes.take(&ended.inboxes, ended.max_bytes);
        let (last, bytes) = (replies.last().map_or(0, |reply| reply.0), replies.iter());
        let run_bytes = bytes.map(|(_, record)| record.len()).sum();
        let ReplyTo { opcode, correlation, connection, .. } = ended.asker;
        cx.frames.answer(&mut out.heads, opcode, correlation, run_bytes, |fbb| {
            AwaitRepliesAnswer::create(fbb, &AwaitRepliesAnswerArgs { last })
        });
        for (_, record) in replies {
            out.heads.extend_from_slice(record);
        }
        push_answer(connection, start, out);
    }

    /// A request waits no longer. Inboxes that no other one has taken over begin to expire.
    fn forget<M: Memory>(&mut self, cx: &Context<M>, number: u64) -> Option<Await> {
        let ended = self.awaits.remove(&number)?;
        self.due.remove(&(ended.due_us, number));
        let expires_us = cx.now.mono_us + cx.config.inbox_expiry_ms * 1000;
        self.inboxes.leave(&ended.inboxes, number, expires_us);
        Some(ended)
    }

    /// Answers requests whose time is over, and removes inboxes that none has named for long.
    pub(crate) fn tick<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        while let Some(&(due, number)) = self.due.first()
            && due <= cx.now.mono_us
        {
            self.end(cx, number, out);
        }
        cx.figures.replies_dropped += self.inboxes.expire(cx.now.mono_us);
    }

    /// The shard stops: every request is answered.
    pub(crate) fn end_all<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        while let Some(&(_, number)) = self.due.first() {
            self.end(cx, number, out);
        }
    }

    pub(crate) fn close<M: Memory>(&mut self, cx: &Context<M>, connection: ConnectionId) {
        let of =
            |(number, one): (&u64, &Await)| (one.asker.connection == connection).then_some(*number);
        let gone: Vec<u64> = self.awaits.iter().filter_map(of).collect();
        for number in gone {
            self.forget(cx, number);
        }
    }
}

fn check_names(names: &BTreeSet<&str>) -> Handled {
    if names.is_empty() || names.len() > INBOXES_MAX {
        let text =
            format!("the request names {} inboxes; 1 to {INBOXES_MAX} are allowed", names.len());
        return Err(refuse(Status::BadRequest, text));
    }
    match names.iter().find(|name| name.is_empty() || name.len() > INBOX_NAME_BYTES_MAX) {
        Some(name) => {
            let text = format!(
                "the name of an inbox has {} bytes; 1 to {INBOX_NAME_BYTES_MAX} are allowed",
                name.len()
            );
            Err(refuse(Status::BadRequest, text))
        }
        None => Ok(()),
    }
}

/// The record as a requester gets it: with the time at which it came, and the checksum of its header.
fn sealed(run: &[u8], store_ms: i64) -> Box<[u8]> {
    let mut record: Box<[u8]> = run.into();
    if let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut record) {
        header.store_ms = store_ms.into();
        header.seal();
    }
    record
}
