//! What a learner does in addition to a slave: it knows up to when its log is complete.
//!
//! Each response of the master, also a heartbeat, pairs a time with the end of its log. Once the
//! learner has flushed that end, it has all that was acknowledged before that time. The time counts
//! when the high watermark has passed that end too, because no failover takes it back then.
//!
//! Invariants:
//! - the replica page never has a time whose part of the log is missing here;
//! - the log up to [`LearnerCheckpoint::complete_end`] can be opened alone: it has the record of each
//!   of its holes, and the snapshot that replaces its deleted segments. A promotion may truncate there;
//! - a learner never truncates below the high watermark. No controller tells it of an accepted loss.

use crate::follow::SlaveShard;
use crate::interface::Now;
use crate::log::epochs::EpochHistory;
use crate::log::replica_page::{LearnerCheckpoint, PendingTruncation};
use crate::position::LogPosition;
use crate::request::{RequestError, request_error};
use ringmq_schema::error::Status;
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::collections::VecDeque;

/// Maximum number of times that wait for their part of the log. Beyond it, every other one is dropped.
const PENDING_TIMES_MAX: usize = 1024;

/// Up to when a learner's log is complete, and the later times that it has yet to reach.
#[derive(Debug)]
pub(super) struct LearnerProgress {
    checkpoint: LearnerCheckpoint,
    /// Ends of the master's log, in rising order, each with the last time at which it ended there.
    pending: VecDeque<(LogPosition, i64)>,
    master_end: LogPosition,
    /// When the checkpoint last advanced, in `Now::mono_us`.
    advanced_us: u64,
}

impl LearnerProgress {
    pub(super) fn new(checkpoint: LearnerCheckpoint, now: Now) -> LearnerProgress {
        LearnerProgress {
            checkpoint,
            pending: VecDeque::new(),
            master_end: LogPosition::ZERO,
            advanced_us: now.mono_us,
        }
    }

    pub(super) fn record_response(&mut self, response: &ReplicateFetchAnswer<'_>, now: Now) {
        self.checkpoint.contact_ms = now.wall_ms;
        if response.gap_bytes() > 0 {
            // The record of this hole may lie after the ends that were sent before it was punched.
            self.forget_pending();
        }
        self.record_master_end(LogPosition(response.end()), response.complete_until_ms());
    }

    fn record_master_end(&mut self, end: LogPosition, time_ms: i64) {
        self.master_end = end;
        if time_ms <= 0 {
            return;
        }
        // The master's clock was set back, or a new master's is behind: it acknowledges messages
        // before the times that are known here.
        self.checkpoint.complete_until_ms = self.checkpoint.complete_until_ms.min(time_ms);
        while self.pending.pop_back_if(|last| last.0 >= end || last.1 > time_ms).is_some() {}
        if self.pending.len() >= PENDING_TIMES_MAX {
            self.pending = self.pending.iter().copied().step_by(2).collect();
        }
        self.pending.push_back((end, time_ms));
    }

    /// promise: learner-complete
    pub(super) fn record_flushed(
        &mut self,
        flushed: LogPosition,
        watermark: LogPosition,
        now: Now,
    ) {
        if self.master_end > LogPosition::ZERO {
            self.checkpoint.lag_bytes = self.master_end.bytes_beyond(flushed);
        }
        let reached = flushed.min(watermark);
        while let Some((end, time_ms)) = self.pending.pop_front_if(|(end, _)| *end <= reached) {
            self.checkpoint.complete_end = self.checkpoint.complete_end.max(end);
            self.checkpoint.complete_until_ms = time_ms;
            self.advanced_us = now.mono_us;
        }
    }

    /// Drops the times that were not reached. Another master may have other units before their ends.
    pub(super) fn forget_pending(&mut self) {
        self.pending.clear();
    }

    /// How much time a promotion would lose. The two sites' clocks tell that also after a restart,
    /// and the monotonic one also if this site's is behind.
    pub(super) fn lag_ms(&self, now: Now) -> u64 {
        let by_clocks = match self.checkpoint.complete_until_ms {
            0 => 0,
            until_ms => u64::try_from(now.wall_ms.saturating_sub(until_ms)).unwrap_or(0),
        };
        by_clocks.max(now.mono_us.saturating_sub(self.advanced_us) / 1000)
    }
}

impl SlaveShard {
    /// What the replica page is to say of this learner.
    pub(super) fn learner_checkpoint(&self) -> LearnerCheckpoint {
        self.learner.as_ref().map(|learner| learner.checkpoint).unwrap_or_default()
    }

    /// A promotion keeps the log at least up to here. Only what lies before may make a learner delete
    /// a segment or punch a hole.
    pub(super) fn end_kept_by_promotion(&self) -> LogPosition {
        match self.learner {
            None => LogPosition::MAX,
            Some(_) if self.page_in_flight => LogPosition::ZERO,
            Some(_) => self.page.page.learner.complete_end,
        }
    }

    /// Makes the page that records a truncation say what is left after it. If the complete part is
    /// replicated again, no time holds until then.
    pub(super) fn truncate_learner_checkpoint(&mut self, task: PendingTruncation) {
        let Some(learner) = &mut self.learner else { return };
        learner.forget_pending();
        let complete_end = learner.checkpoint.complete_end;
        if !matches!(task, PendingTruncation::Truncate(from) if from >= complete_end.0) {
            learner.checkpoint = LearnerCheckpoint::default();
            self.page.page.learner = learner.checkpoint;
        }
    }

    /// Rejects a master for which a learner would discard messages that only it may have.
    /// `loss_reason`: why a slave would too.
    pub(super) fn check_learner_may_truncate(
        &self,
        masters_epochs: &EpochHistory,
        loss_reason: Option<&String>,
    ) -> Result<(), String> {
        let own = &self.page.page.epochs;
        let shares_epoch =
            || masters_epochs.common_prefix_end(LogPosition::MAX, own, LogPosition::MAX).is_some();
        let is_promotable = self.learner_checkpoint().complete_until_ms > 0;
        let reason = match loss_reason {
            _ if self.learner.is_none() => return Ok(()),
            Some(reason) => reason,
            // Such a log may have grown longer than this one.
            None if is_promotable && !shares_epoch() => {
                "its log has no epoch in common with this one, as after a restore"
            }
            None => return Ok(()),
        };
        Err(format!(
            "{reason}. This learner may have the last copy of acknowledged messages, and keeps them. \
             To follow this master, stop the learner, move its data directory aside, and start it \
             with an empty one. `ringmq topic restore --append` recovers messages from the old one"
        ))
    }

    pub(super) fn learner_serves_no_client_error(&self) -> RequestError {
        let text = format!(
            "this broker is a learner of replica set {}, and serves no clients: ask the name server \
             for its master",
            self.config.broker
        );
        request_error(Status::NotMaster, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_ms: ms as i64 }
    }

    fn time_at(progress: &mut LearnerProgress, flushed: u64) -> i64 {
        progress.record_flushed(LogPosition(flushed), LogPosition::MAX, at(0));
        progress.checkpoint.complete_until_ms
    }

    #[test]
    fn a_time_holds_once_its_end_is_flushed_and_committed_and_follows_a_clock_that_is_set_back() {
        let mut progress = LearnerProgress::new(LearnerCheckpoint::default(), at(0));
        for (end, time_ms) in [(100, 10), (100, 20), (200, 30), (300, 0), (400, 50)] {
            progress.record_master_end(LogPosition(end), time_ms);
        }
        progress.record_flushed(LogPosition(400), LogPosition(99), at(0));
        assert_eq!([99, 100, 399].map(|end| time_at(&mut progress, end)), [0, 20, 30]);
        progress.record_master_end(LogPosition(500), 25);
        assert_eq!([400, 500].map(|end| time_at(&mut progress, end)), [25, 25]);
    }

    #[test]
    fn a_long_backlog_keeps_a_bounded_number_of_times_and_none_too_early() {
        let mut progress = LearnerProgress::new(LearnerCheckpoint::default(), at(0));
        let last = 10 * PENDING_TIMES_MAX as u64;
        (1..=last).for_each(|end| progress.record_master_end(LogPosition(end), end as i64));
        assert!(progress.pending.len() <= PENDING_TIMES_MAX);
        assert!((1..last).all(|end| (1..=end as i64).contains(&time_at(&mut progress, end))));
        assert_eq!(time_at(&mut progress, last), last as i64);
    }

    #[test]
    fn the_lag_grows_by_either_clock() {
        let checkpoint = LearnerCheckpoint { complete_until_ms: 5_000, ..Default::default() };
        let restarted = LearnerProgress::new(checkpoint, at(8_000));
        assert_eq!(restarted.lag_ms(at(9_000)), 4_000);
        assert_eq!(restarted.lag_ms(Now { wall_ms: 1, ..at(9_000) }), 1_000);
    }
}
