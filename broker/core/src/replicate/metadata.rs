//! What a master and its slaves exchange besides the log: formats, settings and disk pressure.

use crate::context::ShardContext;
use crate::format::DataFormat;
use crate::replicate::MasterReplication;
use crate::replicate::slave::ConnectedSlave;
use crate::request::{RequestError, request_error};
use crate::settings::RetentionLimits;
use ringmq_schema::error::Status;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::replicate::ReplicateEpochs;

impl MasterReplication {
    /// The number of a connected slave that cannot read the newest format.
    pub(crate) fn slave_without_newest_format(&self) -> Option<u32> {
        let mut slaves = self.slaves.iter();
        slaves.find(|(_, slave)| slave.max_format < DataFormat::NEWEST).map(|(replica, _)| *replica)
    }

    pub(crate) fn has_slave_low_on_disk(&self) -> bool {
        self.slaves.values().any(|slave| slave.is_low_on_disk)
    }

    /// For each slave that reports its settings: its number, its own retention, and the checksum of
    /// its overrides.
    pub(crate) fn slaves_settings(&self) -> impl Iterator<Item = (u32, RetentionLimits, u32)> {
        self.slaves.iter().filter_map(|(replica, slave)| {
            slave.settings.map(|(retention, overrides)| (*replica, retention, overrides))
        })
    }
}

impl ConnectedSlave {
    /// The format of the log, in the first response and once after a change; otherwise 0.
    pub(super) fn take_format_update(&mut self, cx: &ShardContext) -> u32 {
        let format = cx.config.format;
        if self.sent_format.replace(format) == Some(format) { 0 } else { format.0 }
    }

    /// The settings of the replica set, once after each change. A slave that has only a part of the log
    /// must know them too, because an operator may promote it.
    pub(super) fn take_settings_update(&mut self, cx: &ShardContext) -> Option<Vec<u8>> {
        let settings = &cx.config.replication.replica_set_settings;
        let sent = std::mem::replace(&mut self.sent_settings_version, settings.version);
        (sent != settings.version && cx.config.shard == HOME_SHARD).then(|| settings.to_bytes())
    }
}

/// The retention and the checksum of the overrides in a slave's handshake.
pub(super) fn parse_slave_settings(
    request: &ReplicateEpochs<'_>,
) -> Option<(RetentionLimits, u32)> {
    let own = request.retention()?;
    Some((RetentionLimits([own.time_ms(), own.bytes(), own.tombstones_ms()]), request.overrides()))
}

/// The error for a slave that cannot read the log. That slave logs the text.
pub(super) fn slave_too_old_error(cx: &ShardContext) -> RequestError {
    let text = format!(
        "the log of {} was written by a newer version: upgrade this slave to RingMQ {} or later, \
         and keep its data directory",
        cx.config.broker,
        cx.config.format.oldest_release()
    );
    request_error(Status::VersionMismatch, text)
}
