//! Handles requests on a slave: reads are served, and everything else is for the master.

use crate::calls::runner::FilterFunctionStats;
use crate::config::ShardMetrics;
use crate::follow::{MasterLinkState, SlaveShard};
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::position::LogPosition;
use crate::reads::{DiskReadOwner, ReadId};
use crate::report::ShardStatusReport;
use crate::request::{ReplyTo, RequestError, push_response};
use ringmq_access::{Caller, User};
use ringmq_schema::connection::RefusalArgs;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::opcode::Opcode;
use std::rc::Rc;

impl SlaveShard {
    /// Serves a request, or lets it wait for data that is not replicated yet.
    pub(super) fn serve(&mut self, reply_to: ReplyTo, frame: Frame<'_>, out: &mut Outbox) {
        if reply_to.one_way {
            return;
        }
        let handled = match frame.header.opcode() {
            Some(Opcode::QueryShard) => return self.respond_with_metrics(reply_to, out),
            Some(Opcode::ReplicateRead) => {
                return self.serve_repair_read(reply_to, frame.table, out);
            }
            _ if self.learner.is_some() => Err(self.learner_serves_no_client_error()),
            _ => {
                let watermark = self.known_watermark();
                self.readers.handle_request(reply_to.connection, frame, watermark, self.now, out)
            }
        };
        if let Err(error) = handled {
            self.reject(reply_to, error, out);
        }
    }

    /// Serves a request if its sender may send it.
    pub(super) fn authorize_and_serve(
        &mut self,
        reply_to: ReplyTo,
        frame: Frame<'_>,
        caller: &Caller,
        out: &mut Outbox,
    ) {
        if let Err(error) = self.readers.check_caller(caller, &frame) {
            if !reply_to.one_way {
                self.reject(reply_to, error, out);
            }
            return;
        }
        self.readers.set_caller(Some(caller));
        self.serve(reply_to, frame, out);
        self.readers.set_caller(None);
    }

    /// Looks up a user. Fails while the tables are incomplete.
    pub fn user(&self, name: &str) -> Result<Option<&User>, String> {
        self.readers.user(name)
    }

    /// Checks that the caller is authorized to send this request.
    pub fn check_caller(&self, caller: &Caller, frame: &Frame<'_>) -> Result<(), (Status, String)> {
        let checked = self.readers.check_caller(caller, frame);
        checked.map_err(|error| (error.status, error.message))
    }

    /// Serves `ReplicateRead`, with which another replica repairs its log.
    fn serve_repair_read(&mut self, reply_to: ReplyTo, table: &[u8], out: &mut Outbox) {
        self.next_read += 1;
        let segments = &self.segments;
        let segment_at = |position: LogPosition| {
            segments.iter().find(|s| s.is_created && s.range().contains(&position)).copied()
        };
        let end = if self.has_torn_tail { LogPosition::MAX } else { self.writes.flushed() };
        if let Err(error) =
            self.repair_reads.start_read(self.next_read, reply_to, table, segment_at, end, out)
        {
            self.reject(reply_to, error, out);
        }
    }

    /// Dispatches a completed read to its owner.
    pub(super) fn on_read_complete(
        &mut self,
        code: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Some(read) = ReadId::decode(code) else { return };
        if read.owner != DiskReadOwner::Replication {
            return self.readers.on_read_complete(read, result, out);
        }
        if self.on_apply_read(read.number, &result, out) {
            return;
        }
        let ended = self.repair_reads.complete_read(read.number, &result, &mut self.frames, out);
        if let Some(Err((reply_to, error))) = ended {
            self.reject(reply_to, error, out);
        }
    }

    fn reject(&mut self, reply_to: ReplyTo, error: RequestError, out: &mut Outbox) {
        let RequestError { status, message, retry_after_ms, shard, .. } = error;
        self.metrics.rejected += 1;
        let start = out.response_heads.len();
        let ReplyTo { opcode, correlation, connection, .. } = reply_to;
        let details = RefusalArgs { retry_after_ms, shard, ..RefusalArgs::default() };
        self.frames.error_response_with(
            &mut out.response_heads,
            opcode,
            correlation,
            status,
            &message,
            &details,
        );
        push_response(connection, start, out);
    }

    fn respond_with_metrics(&mut self, reply_to: ReplyTo, out: &mut Outbox) {
        let report = ShardStatusReport {
            shard: self.config.shard,
            metrics: self.metrics(),
            failure: self.failed.clone(),
            rejection_reason: self.segment_failure.clone(),
            uptime_ms: self.now.mono_us.saturating_sub(self.opened_us) / 1000,
            ..ShardStatusReport::default()
        };
        let start = out.response_heads.len();
        let ReplyTo { opcode, correlation, connection, .. } = reply_to;
        self.frames
            .response(&mut out.response_heads, opcode, correlation, 0, |fbb| report.build(fbb));
        push_response(connection, start, out);
    }

    /// Describes each reader that waits although nothing will wake it; see
    /// [`Shard::describe_lost_wake_ups`].
    ///
    /// [`Shard::describe_lost_wake_ups`]: crate::Shard::describe_lost_wake_ups
    pub fn stalled_requests(&self) -> Vec<String> {
        self.readers.stalled_requests()
    }

    /// The counters of each function.
    pub fn function_usage(&self) -> Vec<FilterFunctionStats> {
        self.readers.function_usage()
    }

    /// Returns the shard's metrics since it was opened.
    pub fn metrics(&self) -> ShardMetrics {
        let flushed = self.writes.flushed();
        let lag_us = self.now.mono_us.saturating_sub(self.caught_up_us);
        let is_late = self.transit.delay_us() > self.config.replication.slave_silence_ms_max * 1000;
        let own = &self.metrics;
        let read = self.readers.metrics();
        ShardMetrics {
            is_slave: true,
            is_learner: self.learner.is_some(),
            epoch: self.epoch,
            appended: self.received_end.0,
            written: flushed.0,
            flushed: flushed.0,
            watermark: self.master.watermark.min(flushed).0,
            log_bytes: self.segments.iter().map(|segment| segment.bytes).sum(),
            is_in_doubt: self.is_in_doubt || is_late || self.link == MasterLinkState::Truncating,
            is_replicated: true,
            seen_elsewhere_bytes: self.master.watermark.bytes_beyond(flushed),
            replica_lag_bytes: self.master.end.bytes_beyond(flushed),
            replica_lag_ms: self.learner.as_ref().map_or(lag_us / 1000, |it| it.lag_ms(self.now)),
            rejected: own.rejected + read.rejected,
            unit_bytes: own.unit_bytes,
            replicated_bytes: own.replicated_bytes,
            segments_retired: own.segments_retired,
            torn_bytes: own.torn_bytes,
            unreplayed_bytes: own.unreplayed_bytes,
            truncated_bytes: own.truncated_bytes,
            host: own.host,
            ..read
        }
    }
}
