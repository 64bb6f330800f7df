//! Answers requests: readers are served, and everything else is for the master.

use crate::calls::runner::FunctionUsage;
use crate::config::Figures;
use crate::follow::{Follower, Link};
use crate::position::LogPosition;
use crate::reads::{Owner, ReadId};
use crate::report::Report;
use crate::request::{Refuse, ReplyTo, push_answer};
use crate::seam::{DiskError, Memory, Outbox};
use ringmq_access::{Caller, User};
use ringmq_schema::connection::RefusalArgs;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use std::rc::Rc;

impl<M: Memory> Follower<M> {
    /// Answers a request, or lets it wait for what is not here yet.
    pub(super) fn serve(&mut self, asker: ReplyTo, frame: Frame<'_>, out: &mut Outbox<M::Block>) {
        if asker.one_way {
            return;
        }
        let handled = match frame.header.opcode() {
            Some(Opcode::QueryShard) => return self.answer_figures(asker, out),
            Some(Opcode::ReplicateRead) => return self.read_range(asker, frame.table, out),
            _ => {
                let heard = (self.passed(), self.now);
                self.readers.request(asker.connection, frame, heard, out)
            }
        };
        if let Err(refused) = handled {
            self.refuse_with(asker, refused, out);
        }
    }

    /// Serves a request if its sender may send it.
    pub(super) fn guarded_request(
        &mut self,
        asker: ReplyTo,
        frame: Frame<'_>,
        caller: &Caller,
        out: &mut Outbox<M::Block>,
    ) {
        if let Err(refused) = self.readers.check_caller(caller, &frame) {
            if !asker.one_way {
                self.refuse_with(asker, refused, out);
            }
            return;
        }
        self.readers.read_for(Some(caller));
        self.serve(asker, frame, out);
        self.readers.read_for(None);
    }

    /// See [`Shard::user`](crate::Shard::user). An error: the tables are not whole yet.
    pub fn user(&self, name: &str) -> Result<Option<&User>, String> {
        self.readers.user(name)
    }

    /// See [`Shard::check_caller`](crate::Shard::check_caller).
    pub fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        let checked = self.readers.check_caller(caller, frame);
        checked.map_err(|refused| (refused.status, refused.message))
    }

    /// Another replica repairs its log.
    fn read_range(&mut self, asker: ReplyTo, table: &[u8], out: &mut Outbox<M::Block>) {
        self.next_read += 1;
        let segments = &self.segments;
        let segment_at = |position: LogPosition| {
            segments.iter().find(|s| s.ready && s.range().contains(&position)).copied()
        };
        let end = if self.has_torn_tail { LogPosition::MAX } else { self.writes.flushed() };
        let read = (self.next_read, asker);
        if let Err(refused) = self.ranges.ask(read, table, segment_at, end, out) {
            self.refuse_with(asker, refused, out);
        }
    }

    /// Hands a read that has ended to the part that began it.
    pub(super) fn read_ended(
        &mut self,
        code: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(read) = ReadId::from_code(code) else { return };
        if read.owner != Owner::Replication {
            return self.readers.read_ended(read, result, out);
        }
        if self.read_for_readers(read.number, &result, out) {
            return;
        }
        let ended = self.ranges.read_ended(read.number, &result, &mut self.frames, out);
        if let Some(Err((asker, refused))) = ended {
            self.refuse_with(asker, refused, out);
        }
    }

    fn refuse_with(&mut self, asker: ReplyTo, refused: Refuse, out: &mut Outbox<M::Block>) {
        let Refuse { status, message, retry_after_ms, shard, .. } = refused;
        self.figures.refused += 1;
        let start = out.heads.len();
        let ReplyTo { opcode, correlation, connection, .. } = asker;
        let more = RefusalArgs { retry_after_ms, shard, ..RefusalArgs::default() };
        self.frames.refuse_with(&mut out.heads, opcode, correlation, status, &message, &more);
        push_answer(connection, start, out);
    }

    fn answer_figures(&mut self, asker: ReplyTo, out: &mut Outbox<M::Block>) {
        let report = Report {
            shard: self.config.shard,
            figures: self.figures(),
            failed: self.failed.clone(),
            refuses: self.segment_failure.clone(),
            uptime_ms: self.now.mono_us.saturating_sub(self.opened_us) / 1000,
            ..Report::default()
        };
        let start = out.heads.len();
        let ReplyTo { opcode, correlation, connection, .. } = asker;
        self.frames.answer(&mut out.heads, opcode, correlation, 0, |fbb| report.build(fbb));
        push_answer(connection, start, out);
    }

    /// Describes each reader that waits although nothing will wake it; see [`Shard::stalled`].
    ///
    /// [`Shard::stalled`]: crate::Shard::stalled
    pub fn stalled(&self) -> Vec<String> {
        self.readers.stalled()
    }

    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FunctionUsage> {
        self.readers.function_usage()
    }

    /// Returns the shard's figures since it was opened.
    pub fn figures(&self) -> Figures {
        let flushed = self.writes.flushed();
        let lag_us = self.now.mono_us.saturating_sub(self.whole_us);
        let (own, read) = (&self.figures, self.readers.figures());
        Figures {
            follows: true,
            epoch: self.epoch,
            appended: self.next.0,
            written: flushed.0,
            flushed: flushed.0,
            watermark: self.heard.watermark.min(flushed).0,
            log_bytes: self.segments.iter().map(|segment| segment.bytes).sum(),
            is_in_doubt: self.is_in_doubt || self.link == Link::Cuts,
            is_in_set: true,
            seen_elsewhere_bytes: self.heard.watermark.bytes_beyond(flushed),
            replica_lag_bytes: self.heard.end.bytes_beyond(flushed),
            replica_lag_ms: lag_us / 1000,
            refused: own.refused + read.refused,
            unit_bytes: own.unit_bytes,
            replicated_bytes: own.replicated_bytes,
            segments_retired: own.segments_retired,
            torn_bytes: own.torn_bytes,
            cut_bytes: own.cut_bytes,
            host: own.host,
            ..read
        }
    }
}
