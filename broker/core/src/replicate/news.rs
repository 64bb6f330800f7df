//! What a master and its slaves tell each other besides the log.

use crate::context::Context;
use crate::format::Format;
use crate::replicate::Replicas;
use crate::replicate::slave::Slave;
use crate::request::{Refuse, refuse};
use crate::seam::Memory;
use ringmq_schema::error::Status;

impl Replicas {
    /// See [`Context::oldest_slave`].
    pub(crate) fn oldest_slave(&self) -> Option<(Format, u32)> {
        self.slaves.iter().map(|(replica, slave)| (slave.reads, *replica)).min()
    }
}

impl Slave {
    /// The format of the log, once after each change; otherwise 0.
    pub(super) fn format_to_tell<M: Memory>(&mut self, cx: &Context<M>) -> u32 {
        let told = std::mem::replace(&mut self.told_format, cx.format);
        if told == cx.format { 0 } else { cx.format.0 }
    }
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
