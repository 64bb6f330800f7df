//! Metrics and state that a shard reports about itself.

use crate::config::{HostStats, ShardMetrics};
use crate::context::checks::disk_full_reason;
use crate::groups::expiries::UnreadExpiry;
use crate::groups::lag::GroupLag;
use crate::interface::{Now, Outbox};
use crate::replicate::view::ShardReplicationView;
use crate::report::ShardStatusReport;
use crate::request::{ReplyTo, RequestResult};
use crate::shard::Shard;
use std::sync::Arc;

impl Shard {
    /// Sets the host metrics, which only the runtime knows.
    pub fn set_host_stats(&mut self, host: HostStats) {
        self.cx.metrics.host = host;
    }

    /// The wall-clock time in which the shard works at `now`, ms since epoch.
    pub fn wall_ms(&self, now: Now) -> i64 {
        self.replicas.read_clock(&self.cx.config, now).wall_ms
    }

    /// The replication state needed to report to the controller.
    pub fn replica_view(&self) -> ShardReplicationView {
        self.replicas.controller_view(&self.cx)
    }

    /// A value that changes whenever the controller must be notified at once.
    pub fn view_version(&self) -> u64 {
        self.replicas.view_version(&self.cx)
    }

    fn unconsumed_messages(&self) -> u64 {
        self.lags.left_to_consume(&self.cx) + self.cx.state.delayed.total()
    }

    /// Whether the shard is drained and has nothing left to consume.
    pub fn is_drain_complete(&self) -> bool {
        self.cx.state.registry.is_drained() && self.unconsumed_messages() == 0
    }

    /// Returns the shard's metrics since it was opened.
    pub fn metrics(&self) -> ShardMetrics {
        let log = self.cx.log.stats;
        let slaves = self.replicas.slave_states(&self.cx);
        let totals = self
            .changes
            .home
            .as_ref()
            .map(|_| self.move_reports.moves_failing_and_bytes_left(&self.cx.state.registry));
        let (moves, moves_failing, move_left_bytes) = totals.unwrap_or_default();
        let mut metrics = ShardMetrics {
            moves,
            moves_failing,
            trashed: self.cx.trash_counts(),
            move_left_bytes,
            is_replicated: self.replicas.was_ever_replicated(),
            watermark: self.cx.log.watermark(),
            slaves: slaves.len() as u32,
            learners: self.replicas.learner_states(&self.cx).len() as u32,
            in_sync: 1 + slaves.iter().filter(|slave| slave.is_in_sync).count() as u32,
            min_in_sync: self.replicas.min_in_sync(&self.cx.config.replication),
            replica_lag_bytes: slaves.iter().map(|slave| slave.behind_bytes).max().unwrap_or(0),
            replica_lag_ms: slaves.iter().map(|slave| slave.behind_ms).max().unwrap_or(0),
            clock_ahead_ms: self.cx.metrics.clock_ahead_ms
                + self.replicas.ignored_forward_jump_ms(),
            slow_replica: self.replicas.slow_replica(&self.cx),
            drained: self.cx.state.registry.is_drained(),
            backlog: self.unconsumed_messages(),
            dead_letters_unhandled: self.lags.unhandled_dead_letters(),
            epoch: self.cx.log.epoch(),
            appended: self.cx.log.appended(),
            written: self.cx.log.written(),
            flushed: self.cx.log.flushed(),
            units: log.units,
            unit_bytes: log.unit_bytes,
            padding_bytes: log.padding_bytes,
            log_bytes: self.cx.log.bytes().saturating_sub(self.cx.state.holes.freed_bytes()),
            syncs: log.syncs,
            staged_bytes: log.staged_bytes,
            queues: self.cx.state.queues.len() as u64,
            topics: self.cx.state.registry.topics().len() as u64,
            active_groups: self.groups.groups.values().filter(|g| !g.members.is_empty()).count()
                as u64,
            waiting_fetches: self.fetches.len() as u64,
            tail_bytes: self.cx.log.tail.bytes() as u64,
            transactions_open: self.cx.state.transactions.open_count() as u64,
            compacted_keys: self.cx.state.compacted.len() as u64,
            timers_pending: self.cx.state.delayed.total(),
            timers_stored: self.timers.stored_count(&self.cx),
            waiting_pops: self.pending_pops.len() as u64,
            popped_in_flight: (self.cx.state.pops.in_flight()
                - self.cx.state.pops.unclaimed_count()) as u64,
            degraded_acks: self.cx.deferred.degraded_acks(),
            clients: self.clients.len() as u64,
            inboxes: self.replies.inbox_count() as u64,
            waiting_replies: self.replies.pending_replies() as u64,
            failing_readers: self.cx.reads.failures.failing_readers(self.cx.now.mono_us),
            ..self.cx.metrics
        };
        self.scrubber.fill_metrics(&mut metrics);
        metrics
    }

    pub(super) fn query_shard(&mut self, reply_to: ReplyTo, out: &mut Outbox) -> RequestResult {
        let now = self.cx.now;
        let metrics = self.metrics();
        let report = ShardStatusReport {
            shard: self.cx.config.shard,
            metrics,
            uptime_ms: now.mono_us.saturating_sub(self.cx.opened_at.mono_us) / 1000,
            failure: self.cx.log.failure().map(str::to_owned),
            rejection_reason: self.send_rejection_reason(),
            slaves: self.replicas.slave_states(&self.cx),
            learners: self.replicas.learner_states(&self.cx),
        };
        self.cx.respond(reply_to, out, |fbb| report.build(fbb));
        Ok(())
    }

    /// The lag of consumer groups, from the last complete scan.
    pub fn group_lags(&self) -> Arc<[GroupLag]> {
        self.lags.latest()
    }

    /// The groups that lose unread messages to retention, from the last complete scan.
    pub fn unread_expiries(&self) -> Arc<[UnreadExpiry]> {
        self.lags.expiries()
    }

    /// Returns why the shard rejects all messages although it can write, or `None`.
    pub fn send_rejection_reason(&self) -> Option<String> {
        if self.cx.log.failure().is_some() {
            return None;
        }
        let obstacle = || self.replicas.write_obstacle(&self.cx).map(str::to_owned);
        let too_few = || Some(self.replicas.check_min_in_sync(&self.cx.config).err()?.message);
        disk_full_reason(&self.cx, 1)
            .or_else(obstacle)
            .or_else(too_few)
            .or_else(|| self.long_wait_after_loss())
    }
}
