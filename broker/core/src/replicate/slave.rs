//! What a master knows of one slave, and whether it waits for it.

use crate::config::Replication;
use crate::format::Format;
use crate::position::LogPosition;
use crate::request::ReplyTo;
use crate::seam::{ConnectionId, Now};
use crate::settings::Retention;
use std::collections::VecDeque;

/// Whether a master waits for a slave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// No: the slave lacks too much, or is silent.
    Behind,
    /// The watermark waits until the slave has everything below it.
    Joining,
    /// Yes. The slave has everything below the watermark.
    Member,
}

/// One connected slave: what it was sent, what it has durably, and when it was last heard.
#[derive(Debug)]
pub(super) struct Slave {
    pub(super) connection: ConnectionId,
    /// Its replica id.
    pub(super) id: u64,
    pub(super) address: String,
    /// The newest format that it reads.
    pub(super) reads: Format,
    /// Its disk is nearly full.
    pub(super) is_under_pressure: bool,
    /// The format that it was told.
    pub(super) told_format: Format,
    /// What its own configuration retains, and the checksum of its overrides. Unknown before 0.3.0.
    pub(super) settings: Option<(Retention, u32)>,
    /// Number of the settings that it was told.
    pub(super) told_settings: u64,
    pub(super) standing: Standing,
    /// Requests that wait for something to copy.
    pub(super) credits: VecDeque<ReplyTo>,
    /// What it gets next.
    pub(super) cursor: LogPosition,
    /// `cursor` is the end of a unit that was sent. A log that was shortened may end within one.
    pub(super) is_after_unit: bool,
    /// Its log is durable up to here.
    pub(super) flushed: LogPosition,
    pub(super) heard_us: u64,
    /// When the last answer was sent that it has acknowledged.
    pub(super) acknowledged_us: u64,
    /// When the last answer was sent.
    pub(super) sent_us: u64,
    /// When answers were sent that left nothing to copy, for those that it has not acknowledged.
    complete: VecDeque<u64>,
    /// The last time at which it lacked nothing.
    pub(super) whole_us: Option<u64>,
    /// Number of the read of the disk under way for it.
    pub(super) read: Option<u64>,
    pub(super) read_bytes: u64,
    /// A part that could not be read is tried again then.
    pub(super) retry_us: u64,
}

impl Slave {
    /// A slave that copies from `cursor` on.
    pub(super) fn new(cursor: LogPosition, now: Now) -> Slave {
        Slave {
            connection: ConnectionId::MAX,
            id: 0,
            address: String::new(),
            reads: Format::FIRST,
            is_under_pressure: false,
            told_format: Format::FIRST,
            settings: None,
            told_settings: 0,
            standing: Standing::Behind,
            credits: VecDeque::new(),
            cursor,
            is_after_unit: false,
            // What it has may still be on its way to its disk.
            flushed: LogPosition::ZERO,
            heard_us: now.mono_us,
            acknowledged_us: 0,
            sent_us: now.mono_us,
            complete: VecDeque::new(),
            whole_us: None,
            read: None,
            read_bytes: 0,
            retry_us: 0,
        }
    }

    /// For how long it has lacked something.
    pub(super) fn behind_us(&self, now_us: u64) -> u64 {
        now_us.saturating_sub(self.whole_us.unwrap_or(0))
    }

    pub(super) fn is_silent(&self, now: Now, settings: &Replication) -> bool {
        now.mono_us > self.heard_us + settings.silence_ms * 1000
    }

    /// An answer was sent. `is_complete`: it left nothing to copy.
    pub(super) fn answered(&mut self, is_complete: bool, now: Now) {
        self.sent_us = now.mono_us;
        if is_complete && self.complete.back() != Some(&now.mono_us) {
            self.complete.push_back(now.mono_us);
        }
    }

    /// It has everything up to `flushed`, which the answer sent at `sent_us` brought.
    pub(super) fn acknowledged(&mut self, flushed: LogPosition, sent_us: u64, now: Now) {
        self.heard_us = now.mono_us;
        self.acknowledged_us = self.acknowledged_us.max(sent_us);
        self.flushed = self.flushed.max(flushed);
        while let Some(complete) = self.complete.pop_front_if(|complete| *complete <= sent_us) {
            self.whole_us = Some(complete);
        }
    }

    /// When the next answer or decision is due, in `Now::mono_us`.
    pub(super) fn beat_due(&self, settings: &Replication) -> Option<u64> {
        let beat = (!self.credits.is_empty()).then(|| self.sent_us + settings.beat_ms * 1000);
        let silent = (self.standing != Standing::Behind)
            .then(|| self.heard_us + settings.silence_ms * 1000 + 1);
        beat.into_iter().chain(silent).min()
    }

    /// Decides whether the master waits for it. Returns whether a member has fallen silent.
    pub(super) fn judge(
        &mut self,
        (watermark, epoch_end): (LogPosition, LogPosition),
        now: Now,
        settings: &Replication,
    ) -> bool {
        let lag_us = settings.lag_ms * 1000;
        let keeps_up = self.whole_us.is_some() && self.behind_us(now.mono_us) <= lag_us;
        let is_silent = self.is_silent(now, settings);
        if is_silent || !keeps_up {
            let before = std::mem::replace(&mut self.standing, Standing::Behind);
            return is_silent && before == Standing::Member;
        }
        if self.standing == Standing::Behind && self.flushed >= epoch_end {
            self.standing = Standing::Joining;
        }
        if self.standing == Standing::Joining && self.flushed >= watermark {
            self.standing = Standing::Member;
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
    fn the_master_waits_for_a_slave_that_has_everything_and_not_for_a_silent_one() {
        let settings = Replication::default();
        let mut slave = Slave::new(LogPosition::ZERO, at(0));
        let judge = |slave: &mut Slave, watermark, ms| {
            slave.judge((LogPosition(watermark), LogPosition(8192)), at(ms), &settings);
            slave.standing
        };
        slave.answered(false, at(1));
        slave.acknowledged(LogPosition(4096), 1000, at(2));
        assert_eq!(judge(&mut slave, 4096, 2), Standing::Behind, "it lacked something");
        slave.answered(true, at(3));
        slave.acknowledged(LogPosition(4096), 3000, at(4));
        assert_eq!(judge(&mut slave, 4096, 4), Standing::Behind, "it lacks the epoch's first unit");
        slave.acknowledged(LogPosition(8192), 3000, at(4));
        assert_eq!(judge(&mut slave, 12_288, 4), Standing::Joining);
        slave.acknowledged(LogPosition(12_288), 3000, at(5));
        assert_eq!(judge(&mut slave, 12_288, 5), Standing::Member);
        assert_eq!(judge(&mut slave, 12_288, 5 + settings.silence_ms), Standing::Member);
        assert_eq!(judge(&mut slave, 12_288, 6 + settings.silence_ms), Standing::Behind);
    }

    #[test]
    fn a_slave_that_lacks_old_data_is_left_behind() {
        let settings = Replication::default();
        let mut slave = Slave::new(LogPosition::ZERO, at(0));
        slave.answered(true, at(1));
        slave.acknowledged(LogPosition(4096), 1000, at(2));
        slave.judge((LogPosition(4096), LogPosition(4096)), at(2), &settings);
        assert_eq!(slave.standing, Standing::Member);
        let late = 2 + settings.lag_ms;
        slave.acknowledged(LogPosition(8192), 1000, at(late));
        slave.judge((LogPosition(8192), LogPosition(4096)), at(late), &settings);
        assert_eq!(slave.standing, Standing::Behind);
    }
}
