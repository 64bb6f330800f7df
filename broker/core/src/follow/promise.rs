//! Promises: a slave takes nothing from a master whose epoch is lower than one that it promised.
//!
//! So a master that was replaced can acknowledge no message that needs this slave.

use crate::follow::{Follower, Link};
use crate::log::epochs::Epochs;
use crate::position::LogPosition;
use crate::replicate::view::View;
use crate::seam::{Action, Memory, Outbox};

/// How far the promise of an epoch has come on its way to the disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Promises {
    /// In the page that is being written, and in the last one that was.
    pub(super) under_way: u32,
    pub(super) durable: u32,
    /// The master of the promised epoch may lack what consumers saw: an operator accepted that.
    pub(super) may_lose: bool,
}

impl<M: Memory> Follower<M> {
    /// Promises an epoch, if it is higher than the one before.
    pub(super) fn promise(&mut self, epoch: u32, may_lose: bool, out: &mut Outbox<M::Block>) {
        self.promises.may_lose = may_lose;
        if epoch <= self.page.page.promised {
            return;
        }
        self.page.page.promised = epoch;
        self.page.page.is_governed = true;
        let follows_it = self.page.page.epochs.last().is_some_and(|last| last.number >= epoch);
        if !follows_it && matches!(self.link, Link::Asked | Link::Prepares | Link::Copies) {
            self.unlinked();
            out.actions.push(Action::Unlink { why: format!("epoch {epoch} begins") });
        }
        self.store_page(out);
    }

    /// Refuses a master that was replaced.
    pub(super) fn check_epoch(&self, master: &Epochs) -> Result<(), String> {
        let leads = master.last().map_or(0, |epoch| epoch.number);
        let promised = self.page.page.promised;
        match leads < promised {
            true => {
                Err(format!("it is the master of epoch {leads}, but epoch {promised} has begun"))
            }
            false => Ok(()),
        }
    }

    /// Whether it has had every acknowledged message since it was opened, whatever its disk had then.
    pub(super) fn has_caught_up(&self) -> bool {
        self.catch_up_to.is_some_and(|end| end <= self.writes.flushed())
    }

    /// Whether the master keeps segments that are gone here.
    fn lacks_oldest(&self) -> bool {
        let own = self.segments.front().map(|segment| LogPosition(segment.base));
        self.heard.first.zip(own).is_some_and(|(its, own)| its < own)
    }

    /// When [`View::lacks_master`] begins to hold, unless it does already.
    pub(super) fn master_missed_us(&self) -> Option<u64> {
        let at_us = self.served_us + 2_000 * self.config.replication.beat_ms;
        Some(at_us + 1).filter(|_| self.now.mono_us <= at_us)
    }

    /// What a controller has to know.
    pub fn view(&self) -> View {
        let page = &self.page.page;
        View {
            is_open: true,
            end: self.writes.flushed().0,
            epoch: self.epoch,
            watermark: self.watermark().0,
            has_caught_up: self.has_caught_up(),
            lacks_master: self.master_missed_us().is_none(),
            is_full: !self.disk_has_room || self.segment_failure.is_some(),
            roster: page.roster.clone(),
            promised: page.promised,
            is_quiet: self.promises.durable == page.promised && self.writes.is_empty(),
            has_crashed: self.has_crashed,
            is_damaged: self.readers.is_damaged() || self.lacks_oldest(),
            replica_id: page.replica_id,
            acknowledged_us: self.acknowledged_us,
            ..View::default()
        }
    }

    /// Changes when the controller must hear at once what has changed.
    pub fn news(&self) -> u64 {
        let promised = self.page.page.promised;
        let has_begun = self.page.page.epochs.last().is_some_and(|last| last.number >= promised);
        let is_quiet = self.promises.durable == promised && self.writes.is_empty();
        let caught_up = u64::from(self.has_caught_up()) << 1;
        u64::from(promised) << 2 | caught_up | u64::from(is_quiet && !has_begun)
    }
}
