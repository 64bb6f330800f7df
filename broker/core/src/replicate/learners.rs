//! A master's learners: brokers at a second site that replicate its log.
//!
//! They are kept apart from the slaves, so that no rule for slaves sees them: they hold back neither the
//! watermark nor a handover, grant no lease, limit no format, and are not in any view for the controller.
//!
//! Invariant: a response tells a learner the time only if no other broker can have acknowledged
//! anything before it, as far as a lease can tell.

use super::MasterReplication;
use super::slave::ConnectedSlave;
use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::position::LogPosition;
use crate::request::{RequestError, RequestResult, request_error};
use ringmq_schema::error::Status;

/// Maximum number of learners of a master.
pub const LEARNERS_MAX: usize = 4;
/// The replica number in a learner's handshake. No slave has it.
pub const LEARNER_REPLICA_NUMBER: u32 = u32::MAX;
/// Expired segments are kept for a learner above this multiple of the minimum free space. Below twice
/// the minimum the trash is freed, which a learner must not cause.
const KEEP_SEGMENTS_FREE_FACTOR: u64 = 3;

/// The replication status of one learner, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LearnerState {
    /// Its replica id.
    pub(crate) id: u64,
    /// host:port.
    pub(crate) address: String,
    /// Bytes of the log that it does not have durably.
    pub(crate) behind_bytes: u64,
    /// For how long it has been behind, ms.
    pub(crate) behind_ms: u64,
}

impl MasterReplication {
    pub(super) fn check_learner_admission(&self, id: u64) -> RequestResult {
        if self.learners.len() < LEARNERS_MAX || self.learners.contains_key(&id) {
            return Ok(());
        }
        let text = format!("a master has at most {LEARNERS_MAX} learners");
        Err(request_error(Status::TooMany, text))
    }

    /// Adds a learner, in place of its earlier connection.
    pub(super) fn add_learner(&mut self, mut learner: ConnectedSlave) {
        // The master cannot tell for how long it was behind before.
        learner.caught_up_us = Some(learner.last_contact_us);
        self.learners.insert(learner.replica_id, learner);
    }

    pub(super) fn send_to_learners(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        self.decide_if_learners_get_time(cx);
        for learner in self.learners.values_mut() {
            learner.send(cx, &mut self.next_read_id, out);
        }
    }

    /// promise: learner-complete
    pub(super) fn decide_if_learners_get_time(&mut self, cx: &ShardContext) {
        if self.learners.is_empty() {
            return;
        }
        // A master that stops has given up its lease.
        let is_only_master = cx.epoch_is_durable
            && !cx.stopping
            && self.has_lease(&cx.config.replication, cx.now)
            && self.controller_in_sync_set.as_ref().is_none_or(|it| !it.is_lease_presumed());
        self.learners.values_mut().for_each(|it| it.gets_complete_time = is_only_master);
    }

    /// First position that a learner still has to replicate, unless the disk has no space to keep it.
    pub(super) fn position_kept_for_learners(&self, cx: &ShardContext) -> Option<LogPosition> {
        let first = self.learners.values().map(|learner| learner.flushed).min()?;
        let host = &cx.metrics.host;
        (host.disk_free >= host.disk_reserve.saturating_mul(KEEP_SEGMENTS_FREE_FACTOR))
            .then_some(first)
    }

    /// Whether a learner does not have the overrides with this checksum. Its promotion would lose them.
    pub(crate) fn has_learner_without_overrides(&self, checksum: u32) -> bool {
        self.learners.values().any(|it| it.settings.is_some_and(|(_, own)| own != checksum))
    }

    /// The replication status of each connected learner.
    pub(crate) fn learner_states(&self, cx: &ShardContext) -> Vec<LearnerState> {
        let staged = cx.log.first_unstaged_position();
        let start = LogPosition(cx.log.start_position());
        let state = |learner: &ConnectedSlave| LearnerState {
            id: learner.replica_id,
            address: learner.address.clone(),
            behind_bytes: staged.bytes_beyond(learner.flushed.max(start)),
            behind_ms: learner.behind_us(cx.now.mono_us) / 1000,
        };
        self.learners.values().map(state).collect()
    }
}

/// The error for a learner of another log. That learner logs the text.
pub(super) fn other_log_error(cx: &ShardContext, learners_log_id: u64) -> RequestError {
    let text = format!(
        "shard {} of broker {} has the log {:016x}, not {learners_log_id:016x}. The learner's data \
         directory may be the last copy of its messages: keep it. If the replica set has lost its \
         disks, stop it, and run `ringmq log promote` for that directory; otherwise give the learner \
         another, empty one",
        cx.config.shard, cx.config.broker, cx.config.log_id,
    );
    request_error(Status::EpochMismatch, text)
}
