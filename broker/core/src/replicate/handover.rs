//! One shard's part in a [handover](crate::election::Handover).
//!
//! Invariant: what the shard acknowledges lies before the end that its log had when the handover
//! began, or below the watermark. So an in-sync slave that has reached this end has all of it.

use super::MasterReplication;
use super::send::replicable_log_end;
use super::slave::SlaveSyncState;
use super::view::HandoverView;
use crate::context::ShardContext;
use crate::position::LogPosition;

/// A handover for which a shard rejects writes.
#[derive(Debug, Clone, Copy)]
pub(super) struct WritePause {
    number: u64,
    log_end: LogPosition,
}

impl MasterReplication {
    /// Begins the handover with this number, or resumes.
    pub(crate) fn set_handover(&mut self, cx: &mut ShardContext, number: Option<u64>) {
        if number != self.pause.map(|pause| pause.number) {
            let log_end = LogPosition(cx.log.appended());
            self.pause = number.map(|number| WritePause { number, log_end });
            cx.log.request_sync(log_end.0);
            self.views_version += 1;
        }
    }

    /// Where the log ended when the handover began, if there is one.
    #[inline]
    pub(crate) fn handover_end(&self) -> Option<LogPosition> {
        self.pause.map(|pause| pause.log_end)
    }

    pub(super) fn handover_view(&self, cx: &ShardContext) -> Option<HandoverView> {
        let WritePause { number, mut log_end } = self.pause?;
        if cx.log.failure().is_some() || cx.log.segment_failure().is_some() {
            // The rest was not acknowledged, and cannot be sent.
            log_end = log_end.min(replicable_log_end(cx));
        }
        let complete = self.slaves.iter().filter(|(_, slave)| {
            slave.sync_state == SlaveSyncState::InSync && slave.flushed >= log_end
        });
        let missing =
            self.slaves.iter().map(|(it, slave)| (*it, log_end.bytes_beyond(slave.flushed)));
        Some(HandoverView {
            number,
            missing_bytes: missing.collect(),
            in_sync: complete.map(|(replica, _)| *replica).collect(),
            is_replicated: self.watermark_limit(cx) >= log_end,
            has_had_slaves: self.was_ever_replicated(),
        })
    }
}
