//! The damaged ranges of a log that are known, until they are repaired.
//!
//! A range that recovery found, or in which a consumer's read met damage, is only a hint: its segment is
//! read next, and what is found there takes the place of the hint.

use crate::seam::{DamagedRange, Finding, Now};
use ringmq_schema::record::UnitHeader;

/// Pause before a range that could not be repaired is tried again. It doubles up to the maximum.
const RETRY_US: u64 = 1_000_000;
const RETRY_US_MAX: u64 = 60 * RETRY_US;

/// One damaged range.
#[derive(Debug, Clone)]
pub(super) struct Damage {
    pub(super) range: DamagedRange,
    /// It is no hole: this is the master, or a part of a unit of this log is there.
    pub(super) is_certain: bool,
    /// Number and id of the epoch of the last whole unit before it.
    pub(super) epoch: (u32, u64),
    /// The next whole unit after it; `None`: it reaches to the end of its segment, or to a hole.
    pub(super) after: Option<UnitHeader>,
    /// The tables were made without it when the shard was opened.
    pub(super) was_replayed: bool,
    is_located: bool,
    is_reported: bool,
    /// Why it could not be repaired was reported.
    is_given_up: bool,
    due_us: u64,
    pause_us: u64,
}

impl Damage {
    /// What a look at the segment found.
    pub(super) fn found(
        range: DamagedRange,
        is_certain: bool,
        epoch: (u32, u64),
        after: Option<UnitHeader>,
    ) -> Damage {
        Damage {
            range,
            is_certain,
            epoch,
            after,
            was_replayed: false,
            is_located: true,
            is_reported: false,
            is_given_up: false,
            due_us: 0,
            pause_us: 0,
        }
    }

    fn overlaps(&self, other: &Damage) -> bool {
        self.range.from < other.range.to && other.range.from < self.range.to
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Damages(Vec<Damage>);

impl Damages {
    /// Recovery found these, and they are reported.
    pub(super) fn begin_with(&mut self, ranges: &[DamagedRange]) {
        let of = |range: &DamagedRange| Damage {
            was_replayed: true,
            is_located: false,
            is_reported: true,
            ..Damage::found(range.clone(), true, (0, 0), None)
        };
        self.0.extend(ranges.iter().map(of));
    }

    /// The log was read from `from` to `to`, and this is the damage there. Returns what is news.
    pub(super) fn replace(&mut self, from: u64, to: u64, found: Vec<Damage>) -> Vec<Finding> {
        let is_there = |damage: &Damage| from <= damage.range.from && damage.range.from < to;
        let (before, mut all): (Vec<_>, Vec<_>) = self.0.drain(..).partition(is_there);
        for mut damage in found {
            for known in &before {
                if !known.overlaps(&damage) {
                    continue;
                }
                damage.was_replayed |= known.was_replayed;
                damage.is_certain |= known.is_certain && known.is_located;
                damage.is_reported |= known.is_reported;
                damage.is_given_up |= known.is_given_up;
                damage.due_us = damage.due_us.max(known.due_us);
                damage.pause_us = damage.pause_us.max(known.pause_us);
            }
            all.push(damage);
        }
        all.sort_by_key(|damage| damage.range.from);
        self.0 = all;
        let is_news = |damage: &&mut Damage| damage.is_certain && !damage.is_reported;
        let news = self.0.iter_mut().filter(is_news).map(|damage| {
            damage.is_reported = true;
            Finding::Damaged(damage.range.clone())
        });
        news.collect()
    }

    /// Bytes that are certainly damaged.
    pub(super) fn bytes(&self) -> u64 {
        let certain = self.0.iter().filter(|damage| damage.is_certain);
        certain.map(|damage| damage.range.to - damage.range.from).sum()
    }

    /// Whether a position lies in a range that is known exactly.
    pub(super) fn has(&self, position: u64) -> bool {
        let is_in = |damage: &Damage| {
            damage.is_located && damage.range.from <= position && position < damage.range.to
        };
        self.0.iter().any(is_in)
    }

    /// Whether a range has damage.
    pub(super) fn overlap(&self, range: &DamagedRange) -> bool {
        self.0.iter().any(|damage| damage.range.from < range.to && range.from < damage.range.to)
    }

    /// The first range that is to be repaired now.
    pub(super) fn due(&self, now: Now) -> Option<&Damage> {
        self.0.iter().find(|damage| damage.is_located && damage.due_us <= now.mono_us)
    }

    /// Whether a range is to be repaired now that was not tried before.
    pub(super) fn has_news(&self, now: Now) -> bool {
        let is_news = |damage: &Damage| damage.is_located && damage.pause_us == 0;
        self.0.iter().any(|damage| is_news(damage) && damage.due_us <= now.mono_us)
    }

    /// There is no replica to ask.
    pub(super) fn wait(&mut self, now: Now) {
        for damage in &mut self.0 {
            damage.due_us = damage.due_us.max(now.mono_us + RETRY_US);
        }
    }

    /// When the next range is to be repaired, in `Now::mono_us`.
    pub(super) fn next_due(&self) -> Option<u64> {
        let located = self.0.iter().filter(|damage| damage.is_located);
        located.map(|damage| damage.due_us).min()
    }

    fn at(&mut self, from: u64) -> Option<&mut Damage> {
        self.0.iter_mut().find(|damage| damage.range.from == from)
    }

    /// The master has units there, so it is no hole, or not yet. Only the repair is reported.
    pub(super) fn is_no_hole(&mut self, from: u64) {
        if let Some(damage) = self.at(from) {
            (damage.is_certain, damage.is_reported) = (true, true);
        }
    }

    /// The range that begins at `from` is whole up to `to`, in epoch `epoch`. Returns whether all of it is.
    pub(super) fn shorten(&mut self, from: u64, to: u64, epoch: (u32, u64)) -> bool {
        let Some(damage) = self.at(from) else { return true };
        (damage.range.from, damage.epoch) = (to, epoch);
        let is_whole = to >= damage.range.to;
        self.0.retain(|damage| damage.range.from < damage.range.to);
        is_whole
    }

    /// The range that begins at `from` cannot be repaired now. While it `is_awaited`, the pause stays short.
    pub(super) fn put_off(
        &mut self,
        from: u64,
        why: String,
        now: Now,
        is_awaited: bool,
    ) -> Option<Finding> {
        let damage = self.at(from)?;
        let longest_us = if is_awaited { RETRY_US } else { RETRY_US_MAX };
        damage.pause_us = (2 * damage.pause_us).clamp(RETRY_US, longest_us);
        damage.due_us = now.mono_us + damage.pause_us;
        let is_news = damage.is_certain && !std::mem::replace(&mut damage.is_given_up, true);
        let DamagedRange { from, to, .. } = damage.range;
        is_news.then_some(Finding::NotRepaired { from, to, why })
    }

    /// Everything before a position was deleted.
    pub(super) fn forget_before(&mut self, first: u64) {
        self.0.retain(|damage| damage.range.from >= first);
    }
}
