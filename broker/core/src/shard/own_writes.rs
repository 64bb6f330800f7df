//! Lets a client read its own writes. An ASYNC message is acknowledged before it is visible, and so is
//! any message of an `async_master` before its slaves have it.
//!
//! Invariants:
//! - a request that asks for the end of a queue, or searches it, sees what was acknowledged before it;
//! - promise: live. A disk or slave that hangs holds up requests once, for [`HOLD_US_MAX`].

use crate::interface::{ConnectionId, Outbox};
use crate::peer::QueueId;
use crate::request::parse_table;
use crate::shard::Shard;
use ringmq_access::Caller;
use ringmq_schema::consume::{Fetch, FetchQueue};
use ringmq_schema::frame::{Frame, FrameHeader};
use ringmq_schema::opcode::Opcode;
use std::collections::VecDeque;

/// After this time a request is served with what is visible. It is less than clients wait by default.
const HOLD_US_MAX: u64 = 2_000_000;
/// Requests beyond this much memory are served at once.
const HELD_BYTES_MAX: usize = 4 << 20;

struct HeldRead {
    /// The watermark that it waits for.
    end: u64,
    until_us: u64,
    connection: ConnectionId,
    caller: Option<Caller>,
    header: FrameHeader,
    table: Vec<u8>,
}

/// The requests that wait until acknowledged messages are visible, oldest first.
#[derive(Default)]
pub(super) struct HeldReads {
    reads: VecDeque<HeldRead>,
    bytes: usize,
    /// A request has waited for this watermark in vain.
    overdue_end: u64,
}

impl HeldRead {
    fn bytes(&self) -> usize {
        size_of::<HeldRead>() + self.table.len()
    }
}

impl HeldReads {
    pub(super) fn next_wake(&self) -> Option<u64> {
        self.reads.front().map(|read| read.until_us)
    }

    pub(super) fn close_connection(&mut self, connection: ConnectionId) {
        self.reads.retain(|read| read.connection != connection);
        self.bytes = self.reads.iter().map(HeldRead::bytes).sum();
    }
}

impl Shard {
    /// Keeps a request for later if it could miss an acknowledged message. Returns whether it did.
    #[inline]
    pub(super) fn hold_read(&mut self, connection: ConnectionId, frame: &Frame<'_>) -> bool {
        frame.header.opcode() != Some(Opcode::Produce)
            && self.cx.log.watermark() < self.cx.deferred.acknowledged_end()
            && self.hold_read_behind_acks(connection, frame)
    }

    #[inline(never)]
    fn hold_read_behind_acks(&mut self, connection: ConnectionId, frame: &Frame<'_>) -> bool {
        if !self.can_advance_watermark()
            || self.cx.log.watermark() < self.held_reads.overdue_end
            || self.held_reads.bytes + frame.table.len() > HELD_BYTES_MAX
            || !self.reads_queue_end(frame)
        {
            return false;
        }
        let read = HeldRead {
            end: self.cx.deferred.acknowledged_end(),
            until_us: self.cx.now.mono_us + HOLD_US_MAX,
            connection,
            caller: self.cx.caller.clone(),
            header: *frame.header,
            table: frame.table.to_vec(),
        };
        self.cx.log.request_sync(read.end);
        self.held_reads.bytes += read.bytes();
        self.held_reads.reads.push_back(read);
        true
    }

    fn can_advance_watermark(&self) -> bool {
        !self.cx.stopping && self.cx.log.failure().is_none()
    }

    fn reads_queue_end(&self, frame: &Frame<'_>) -> bool {
        match frame.header.opcode() {
            Some(
                Opcode::QueryQueues
                | Opcode::QueryOffsets
                | Opcode::SearchOffsets
                | Opcode::GetMessage
                | Opcode::FindMessages
                | Opcode::CountMessages
                | Opcode::QueryLag,
            ) => true,
            // A long poll waits by itself, and a fetch that finds messages is followed by another.
            Some(Opcode::Fetch) => parse_table::<Fetch<'_>>(frame.table).is_ok_and(|fetch| {
                let is_at_end = |it: &FetchQueue| {
                    let id = QueueId { topic: it.topic(), queue: it.queue() };
                    let queue = self.cx.state.queues.get(id);
                    queue
                        .is_some_and(|queue| (queue.visible_end..queue.next).contains(&it.offset()))
                };
                fetch.wait_ms() == 0 && fetch.queues().into_iter().flatten().any(is_at_end)
            }),
            _ => false,
        }
    }

    /// Serves the requests whose wait is over.
    pub(super) fn release_held_reads(&mut self, out: &mut Outbox) {
        while let Some(read) = self.held_reads.reads.front() {
            if self.cx.log.watermark() < read.end && self.can_advance_watermark() {
                if self.cx.now.mono_us < read.until_us {
                    return;
                }
                self.held_reads.overdue_end = read.end;
            }
            let Some(read) = self.held_reads.reads.pop_front() else { return };
            self.held_reads.bytes -= read.bytes();
            self.cx.caller = read.caller;
            let frame = Frame { header: &read.header, table: &read.table, records: &[] };
            self.serve_request(read.connection, frame, out);
            self.cx.caller = None;
        }
    }
}
