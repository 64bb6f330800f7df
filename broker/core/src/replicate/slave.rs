//! What a master knows of one slave, and whether it waits for it.

use super::pace::WritePace;
use crate::config::ReplicationConfig;
use crate::format::DataFormat;
use crate::interface::{ConnectionId, Now};
use crate::position::LogPosition;
use crate::request::ReplyTo;
use crate::settings::RetentionLimits;
use std::collections::VecDeque;

/// Whether a master waits for a slave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlaveSyncState {
    /// The slave lags too much, is slow or has timed out, and the master does not wait for it.
    OutOfSync,
    /// The watermark waits until the slave has everything below it.
    Joining,
    /// The slave has everything below the watermark, and the master waits for it.
    InSync,
}

/// One connected slave: what it was sent, what it has durably, and when it last sent a request.
#[derive(Debug)]
pub(super) struct ConnectedSlave {
    pub(super) connection: ConnectionId,
    /// The slave's replica id.
    pub(super) replica_id: u64,
    pub(super) address: String,
    /// The newest format that the slave can read.
    pub(super) max_format: DataFormat,
    /// The slave's disk is nearly full.
    pub(super) is_low_on_disk: bool,
    /// The format that was last sent to the slave.
    pub(super) sent_format: Option<DataFormat>,
    /// The slave's own retention settings, and the checksum of its overrides.
    pub(super) settings: Option<(RetentionLimits, u32)>,
    /// Version of the settings that were last sent to the slave.
    pub(super) sent_settings_version: u64,
    /// The replicas of the set, if they have changed since the slave was told.
    pub(super) replicas_to_send: Option<Vec<u32>>,
    /// The slave was told that its master is stopping.
    pub(super) knows_of_resignation: bool,
    /// Its responses say up to when the log is complete: it is a learner, and no other broker can be
    /// the master now.
    pub(super) gets_complete_time: bool,
    pub(super) sync_state: SlaveSyncState,
    /// Its wall clock minus the master's monotonic clock, ms.
    pub(super) wall_offset_ms: Option<i64>,
    pub(super) pace: WritePace,
    /// Until this time it stays out of sync if it can be spared, because its first write was slow.
    /// `None`: no write has been timed yet.
    pub(super) joins_from_us: Option<u64>,
    /// Its disk is slow, and enough replicas are in sync without it.
    pub(super) is_left_out: bool,
    /// Fetch requests that wait for data; each allows one response.
    pub(super) credits: VecDeque<ReplyTo>,
    /// The next position to send.
    pub(super) send_position: LogPosition,
    /// `send_position` is the end of a unit that was sent. A log that was truncated may end within one.
    pub(super) is_after_unit: bool,
    /// The slave's log is durable up to here.
    pub(super) flushed: LogPosition,
    pub(super) last_contact_us: u64,
    /// Send time of the last response that the slave has acknowledged.
    pub(super) acknowledged_us: u64,
    /// When the last response was sent.
    pub(super) sent_us: u64,
    /// Send times of unacknowledged responses that reached the end of the log.
    caught_up_sends: VecDeque<u64>,
    /// The last time at which the slave was caught up.
    pub(super) caught_up_us: Option<u64>,
    /// Number of the disk read in flight for the slave.
    pub(super) pending_read_id: Option<u64>,
    pub(super) read_bytes: u64,
    /// When a failed read is retried.
    pub(super) read_retry_us: u64,
}

impl ConnectedSlave {
    /// A slave that replicates from `cursor` on.
    pub(super) fn new(cursor: LogPosition, now: Now) -> ConnectedSlave {
        ConnectedSlave {
            connection: ConnectionId::MAX,
            replica_id: 0,
            address: String::new(),
            max_format: DataFormat::PREVIOUS,
            is_low_on_disk: false,
            sent_format: None,
            settings: None,
            sent_settings_version: 0,
            replicas_to_send: None,
            knows_of_resignation: false,
            gets_complete_time: false,
            sync_state: SlaveSyncState::OutOfSync,
            wall_offset_ms: None,
            pace: WritePace::default(),
            joins_from_us: None,
            is_left_out: false,
            credits: VecDeque::new(),
            send_position: cursor,
            is_after_unit: false,
            // What the slave has may not be durable yet.
            flushed: LogPosition::ZERO,
            last_contact_us: now.mono_us,
            acknowledged_us: 0,
            sent_us: now.mono_us,
            caught_up_sends: VecDeque::new(),
            caught_up_us: None,
            pending_read_id: None,
            read_bytes: 0,
            read_retry_us: 0,
        }
    }

    /// For how long the slave has been behind.
    pub(super) fn behind_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.caught_up_us.unwrap_or(0))
    }

    pub(super) fn has_timed_out(&self, now: Now, settings: &ReplicationConfig) -> bool {
        now.mono_us > self.last_contact_us + settings.slave_silence_ms_max * 1000
    }

    /// Records that a response was sent. `reached_log_end`: it reached the end of the log.
    pub(super) fn record_response(&mut self, reached_log_end: bool, now: Now) {
        self.sent_us = now.mono_us;
        if reached_log_end && self.caught_up_sends.back() != Some(&now.mono_us) {
            self.caught_up_sends.push_back(now.mono_us);
        }
    }

    /// Records that the slave is durable up to `flushed`, and has the response sent at `sent_us`.
    pub(super) fn record_ack(&mut self, flushed: LogPosition, sent_us: u64, now: Now) {
        self.last_contact_us = now.mono_us;
        self.acknowledged_us = self.acknowledged_us.max(sent_us);
        self.flushed = self.flushed.max(flushed);
        while let Some(complete) =
            self.caught_up_sends.pop_front_if(|complete| *complete <= sent_us)
        {
            self.caught_up_us = Some(complete);
        }
    }

    /// When the next heartbeat or timeout is due, in `Now::mono_us`.
    pub(super) fn next_deadline(&self, settings: &ReplicationConfig) -> Option<u64> {
        let heartbeat =
            (!self.credits.is_empty()).then(|| self.sent_us + settings.heartbeat_ms * 1000);
        let timeout = (self.sync_state != SlaveSyncState::OutOfSync)
            .then(|| self.last_contact_us + settings.slave_silence_ms_max * 1000 + 1);
        heartbeat.into_iter().chain(timeout).min()
    }

    /// Decides whether the master waits for this slave. Returns whether it was in sync and has
    /// timed out.
    pub(super) fn update_sync_state(
        &mut self,
        watermark: LogPosition,
        epoch_end: LogPosition,
        now: Now,
        settings: &ReplicationConfig,
    ) -> bool {
        let lag_us = settings.slave_lag_ms_max * 1000;
        let keeps_up = self.caught_up_us.is_some() && self.behind_us(now.mono_us) <= lag_us;
        let timed_out = self.has_timed_out(now, settings);
        if timed_out || !keeps_up || self.is_left_out {
            let before = std::mem::replace(&mut self.sync_state, SlaveSyncState::OutOfSync);
            return timed_out && before == SlaveSyncState::InSync;
        }
        if self.sync_state == SlaveSyncState::OutOfSync && self.flushed >= epoch_end {
            self.sync_state = SlaveSyncState::Joining;
        }
        if self.sync_state == SlaveSyncState::Joining && self.flushed >= watermark {
            self.sync_state = SlaveSyncState::InSync;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Now {
        Now { mono_us: ms * 1000, wall_ms: 0 }
    }

    #[test]
    fn the_master_waits_for_a_caught_up_slave_until_it_times_out() {
        let settings = ReplicationConfig::default();
        let mut slave = ConnectedSlave::new(LogPosition::ZERO, at(0));
        let update = |slave: &mut ConnectedSlave, watermark, ms| {
            slave.update_sync_state(LogPosition(watermark), LogPosition(8192), at(ms), &settings);
            slave.sync_state
        };
        slave.record_response(false, at(1));
        slave.record_ack(LogPosition(4096), 1000, at(2));
        assert_eq!(update(&mut slave, 4096, 2), SlaveSyncState::OutOfSync, "it lacked something");
        slave.record_response(true, at(3));
        slave.record_ack(LogPosition(4096), 3000, at(4));
        assert_eq!(
            update(&mut slave, 4096, 4),
            SlaveSyncState::OutOfSync,
            "it lacks the epoch's first unit"
        );
        slave.record_ack(LogPosition(8192), 3000, at(4));
        assert_eq!(update(&mut slave, 12_288, 4), SlaveSyncState::Joining);
        slave.record_ack(LogPosition(12_288), 3000, at(5));
        assert_eq!(update(&mut slave, 12_288, 5), SlaveSyncState::InSync);
        assert_eq!(
            update(&mut slave, 12_288, 5 + settings.slave_silence_ms_max),
            SlaveSyncState::InSync
        );
        assert_eq!(
            update(&mut slave, 12_288, 6 + settings.slave_silence_ms_max),
            SlaveSyncState::OutOfSync
        );
    }

    #[test]
    fn a_lagging_slave_falls_out_of_sync() {
        let settings = ReplicationConfig::default();
        let mut slave = ConnectedSlave::new(LogPosition::ZERO, at(0));
        slave.record_response(true, at(1));
        slave.record_ack(LogPosition(4096), 1000, at(2));
        slave.update_sync_state(LogPosition(4096), LogPosition(4096), at(2), &settings);
        assert_eq!(slave.sync_state, SlaveSyncState::InSync);
        let late = 2 + settings.slave_lag_ms_max;
        slave.record_ack(LogPosition(8192), 1000, at(late));
        slave.update_sync_state(LogPosition(8192), LogPosition(4096), at(late), &settings);
        assert_eq!(slave.sync_state, SlaveSyncState::OutOfSync);
    }
}
