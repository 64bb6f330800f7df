//! Truncates the log of a running slave.
//!
//! Invariant: this blocks the executor, as recovery does. So no wipe can outlive the shard, and hit
//! what the next role writes.

use super::executor::{Executor, ShardSlot};
use crate::disk::recovery::RecoveryFiles;
use crate::disk::truncated;
use ringmq_core::{DivergedTail, Outbox, ShardReplica};

impl Executor {
    /// Serves a shard's request to be reopened, without a restart if it only has to truncate a tail.
    /// The shard's next actions are left in `out`.
    pub(super) fn truncate_or_restart(&self, slot: &ShardSlot, reason: &str, out: &mut Outbox) {
        let shard = slot.number;
        match self.truncate_in_place(slot, out) {
            Ok(true) => {
                tracing::info!(shard, "truncated the shard: {reason}");
                return;
            }
            Ok(false) => {}
            // The next start repeats it, and fails if the error lasts.
            Err(error) => tracing::warn!(shard, "cannot truncate the log: {error:#}"),
        }
        self.request_restart(shard, reason);
    }

    fn truncate_in_place(&self, slot: &ShardSlot, out: &mut Outbox) -> anyhow::Result<bool> {
        let mut shard = slot.shard.borrow_mut();
        let ShardReplica::Slave(slave) = &mut *shard else { return Ok(false) };
        let Some(DivergedTail { page, segments, .. }) = slave.diverged_tail() else {
            return Ok(false);
        };
        let mut files = RecoveryFiles::of_segments(slot.disk.dir(), segments);
        let to = self.state.data_dir.truncated_messages_dir();
        let bytes_max = self.state.config.save_truncated_bytes.0;
        truncated::save_messages(&mut files, &page, slot.number, &to, bytes_max)?;
        Ok(slave.truncate_in_place(&mut files, self.state.now(), out)?)
    }
}
