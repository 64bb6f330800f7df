//! What a master and its slaves tell each other besides the log.

use crate::context::Context;
use crate::format::Format;
use crate::replicate::Replicas;
use crate::replicate::slave::Slave;
use crate::request::{Refuse, refuse};
use crate::seam::Memory;
use crate::settings::Retention;
use ringmq_schema::error::Status;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::replicate::ReplicateEpochs;

impl Replicas {
    /// See [`Context::oldest_slave`].
    pub(crate) fn oldest_slave(&self) -> Option<(Format, u32)> {
        self.slaves.iter().map(|(replica, slave)| (slave.reads, *replica)).min()
    }

    pub(crate) fn has_slave_under_pressure(&self) -> bool {
        self.slaves.values().any(|slave| slave.is_under_pressure)
    }

    /// Of each slave that tells them: its number, its own retention, and the checksum of its overrides.
    pub(crate) fn slaves_settings(&self) -> impl Iterator<Item = (u32, Retention, u32)> {
        self.slaves.iter().filter_map(|(replica, slave)| {
            slave.settings.map(|(retention, overrides)| (*replica, retention, overrides))
        })
    }
}

impl Slave {
    /// The format of the log, once after each change; otherwise 0.
    pub(super) fn format_to_tell<M: Memory>(&mut self, cx: &Context<M>) -> u32 {
        let told = std::mem::replace(&mut self.told_format, cx.format);
        if told == cx.format { 0 } else { cx.format.0 }
    }

    /// The settings of the replica set, once after each change. A slave that has only a part of the log
    /// must know them too, because an operator may promote it.
    pub(super) fn settings_to_tell<M: Memory>(&mut self, cx: &Context<M>) -> Option<Vec<u8>> {
        let settings = &cx.config.replication.settings;
        let told = std::mem::replace(&mut self.told_settings, settings.number);
        (told != settings.number && cx.config.shard == HOME_SHARD).then(|| settings.to_bytes())
    }
}

/// See [`Slave::settings`].
pub(super) fn settings_of(request: &ReplicateEpochs<'_>) -> Option<(Retention, u32)> {
    let own = request.retention()?;
    Some((Retention([own.time_ms(), own.bytes(), own.tombstones_ms()]), request.overrides()))
}

/// Refuses a slave that cannot read the log. That slave logs the text.
pub(super) fn too_old<M: Memory>(cx: &Context<M>) -> Refuse {
    let text = format!(
        "the log of {} was written by a newer version: upgrade this slave to RingMQ {} or later, \
         and keep its data directory",
        cx.config.broker,
        cx.format.oldest_release()
    );
    refuse(Status::VersionMismatch, text)
}
