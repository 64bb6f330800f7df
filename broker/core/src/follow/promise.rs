//! Epoch fencing: a slave accepts nothing from a master whose epoch is lower than one that it
//! promised.
//!
//! So a master that was replaced can acknowledge no message that needs this slave.

use crate::follow::{MasterLinkState, SlaveShard};
use crate::interface::{Action, Outbox};
use crate::log::epochs::EpochHistory;
use crate::position::LogPosition;
use crate::replicate::view::ShardReplicationView;

/// The epoch that a slave has promised, as far as it is written to the replica page.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct EpochPromise {
    /// The promised epoch in the page that is being written, and in the last one that was.
    pub(super) epoch_being_written: u32,
    pub(super) durable_epoch: u32,
    /// The master of the promised epoch may be missing messages that consumers saw: an operator
    /// accepted that.
    pub(super) accepts_data_loss: bool,
}

/// The acknowledgements with which a slave has granted leases. It cannot become master before these
/// have expired.
#[derive(Debug, Clone, Copy)]
pub(super) struct GrantedLease {
    /// The last acknowledgement on earlier connections, in `Now::mono_us`.
    earlier_us: u64,
    /// The last one on this connection. `None`: its master has resigned, and needs no lease.
    current_us: Option<u64>,
}

impl GrantedLease {
    pub(super) fn since(acknowledged_us: u64) -> GrantedLease {
        GrantedLease { earlier_us: acknowledged_us, current_us: Some(0) }
    }

    pub(super) fn begin_connection(&mut self) {
        *self = GrantedLease::since(self.acknowledged_us());
    }

    pub(super) fn record_ack(&mut self, now_us: u64) {
        self.current_us = self.current_us.and(Some(now_us));
    }

    pub(super) fn record_resignation(&mut self) {
        self.current_us = None;
    }

    fn acknowledged_us(self) -> u64 {
        self.earlier_us.max(self.current_us.unwrap_or(0))
    }
}

impl SlaveShard {
    /// Promises an epoch, if it is higher than the one before.
    pub(super) fn promise_epoch(&mut self, epoch: u32, may_lose: bool, out: &mut Outbox) {
        self.promises.accepts_data_loss = may_lose;
        if epoch <= self.page.page.promised_epoch {
            return;
        }
        self.page.page.promised_epoch = epoch;
        self.page.page.has_controller = true;
        let follows_it = self.page.page.epochs.last().is_some_and(|last| last.number >= epoch);
        if !follows_it
            && matches!(
                self.link,
                MasterLinkState::Handshaking
                    | MasterLinkState::StoringEpochs
                    | MasterLinkState::Replicating
            )
        {
            self.on_disconnected();
            out.actions.push(Action::DisconnectMaster { reason: format!("epoch {epoch} begins") });
        }
        self.write_replica_page(out);
    }

    /// Rejects a master that was replaced.
    pub(super) fn reject_stale_master(&self, master: &EpochHistory) -> Result<(), String> {
        let master_epoch = master.last().map_or(0, |epoch| epoch.number);
        let promised = self.page.page.promised_epoch;
        match master_epoch < promised {
            true => Err(format!(
                "it is the master of epoch {master_epoch}, but epoch {promised} has begun"
            )),
            false => Ok(()),
        }
    }

    /// Whether the slave has had every acknowledged message since it was opened, whatever its disk
    /// had then.
    pub(super) fn has_caught_up(&self) -> bool {
        self.catch_up_to.is_some_and(|end| end <= self.writes.flushed())
    }

    /// Whether the master keeps segments that are gone here.
    fn misses_oldest_segments(&self) -> bool {
        let own = self.segments.front().map(|segment| LogPosition(segment.base));
        self.master.log_start.zip(own).is_some_and(|(masters, own)| masters < own)
    }

    /// When [`ShardReplicationView::is_master_silent`] begins to hold, unless it does already.
    pub(super) fn master_silence_deadline_us(&self) -> Option<u64> {
        let at_us = self.served_us + 2_000 * self.config.replication.heartbeat_ms;
        (self.now.mono_us <= at_us).then_some(at_us + 1)
    }

    /// The shard's replication state, for elections.
    pub fn replica_view(&self) -> ShardReplicationView {
        let page = &self.page.page;
        ShardReplicationView {
            is_open: true,
            log_end: self.writes.flushed().0,
            epoch: self.epoch,
            watermark: self.watermark().0,
            has_caught_up: self.has_caught_up(),
            is_master_silent: self.master_silence_deadline_us().is_none(),
            is_disk_full: !self.disk_has_space || self.segment_failure.is_some(),
            known_replicas: page.replica_numbers.clone(),
            promised_epoch: page.promised_epoch,
            is_quiescent: self.promises.durable_epoch == page.promised_epoch
                && self.writes.is_empty(),
            has_crashed: self.has_crashed,
            is_corrupt: self.readers.is_corrupt() || self.misses_oldest_segments(),
            replica_id: page.replica_id,
            acknowledged_us: self.lease.acknowledged_us(),
            ..ShardReplicationView::default()
        }
    }

    /// A value that changes whenever the controller must be notified at once.
    pub fn view_version(&self) -> u64 {
        let promised = self.page.page.promised_epoch;
        let has_begun = self.page.page.epochs.last().is_some_and(|last| last.number >= promised);
        let is_quiet = self.promises.durable_epoch == promised && self.writes.is_empty();
        let caught_up = u64::from(self.has_caught_up()) << 1;
        u64::from(promised) << 2 | caught_up | u64::from(is_quiet && !has_begun)
    }
}
