//! Deleted topics and groups. Other brokers learn of them, so that none brings them back.
//!
//! Invariants:
//! - a mark is for one *life* of a name: a topic or group created later under the same name is
//!   another life and stays;
//! - a *range mark* also covers all earlier lives, which offline brokers may have begun by themselves.
//!   Older releases take it for the mark of a life that they do not have, and relay it;
//! - each mark has the version of the change that it stands for, and no two have the same;
//! - of several deletions of one life, the latest counts. The first mark stays too, because peers
//!   must read it before any successor;
//! - there are at most [`MARKS_MAX`] marks: the oldest are forgotten first.

use crate::peer::{Change, Origin, RegistryChange};
use std::collections::{BTreeMap, BTreeSet};

/// Most deletions that are remembered.
const MARKS_MAX: usize = 100_000;

/// A stamp has the time in ms since the epoch above this many bits. They tell changes of the same
/// ms apart.
pub(crate) const STAMP_BITS: u32 = 16;
/// These bits of a deletion's stamp ask for no trash. There, every release stores and relays them.
const NO_TRASH: u64 = (1 << STAMP_BITS) - 1;

/// A message that seems this much older than a peer's deletion may be newer, so it is never erased.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;

/// These bits of a life make its mark a range mark.
const RANGE: u64 = (1 << STAMP_BITS) - 1;

/// The life for a range mark: the last one before the millisecond of a command's stamp.
pub(crate) fn last_life_before(command: u64) -> u64 {
    (command & !RANGE).saturating_sub(1)
}

/// Whether a mark ends a life. For a range, the clocks of the client and the broker must both say so.
pub(crate) fn covers(mark: Origin, life: u64) -> bool {
    life == mark.life || mark.life & RANGE == RANGE && life < mark.life.min(mark.changed)
}

/// The stamp of a deletion. It goes by the wall clock, as the store times of messages do.
pub(crate) fn deletion_stamp(wall_ms: i64, no_trash: bool) -> u64 {
    u64::try_from(wall_ms).unwrap_or(0) << STAMP_BITS | if no_trash { NO_TRASH } else { 1 }
}

pub(crate) fn skips_trash(stamp: u64) -> bool {
    stamp & NO_TRASH == NO_TRASH
}

/// Up to which store time a deletion without a trash erases, ms since epoch.
pub(crate) fn erased_until_ms(stamp: u64) -> i64 {
    ms_of(stamp) - CLOCK_SKEW_MS_MAX
}

/// The time of a stamp, ms since epoch.
pub(crate) fn ms_of(stamp: u64) -> i64 {
    (stamp >> STAMP_BITS) as i64
}

#[derive(Debug, Clone)]
struct Mark {
    is_group: bool,
    name: String,
    origin: Origin,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    by_version: BTreeMap<u64, Mark>,
    /// Versions of the first and the latest mark of each life.
    lives: BTreeMap<(bool, String, u64), (u64, u64)>,
    /// Names to which the shards are applying a peer's tombstone. They are not in the log.
    pub(crate) in_progress: BTreeSet<String>,
}

impl Marks {
    /// Remembers the deletion that the change with this version made.
    pub(crate) fn add(&mut self, version: u64, is_group: bool, name: &str, origin: Origin) {
        let life = (is_group, name.to_owned(), origin.life);
        let (first, latest) = self.lives.entry(life).or_insert((version, version));
        // A snapshot may bring the first mark after a record has brought a later one.
        let replaced = match self.by_version.get(latest) {
            None => None,
            Some(_) if version < *first => Some(std::mem::replace(first, version)),
            Some(known) if origin.changed > known.origin.changed => {
                Some(std::mem::replace(latest, version))
            }
            Some(_) => return,
        };
        if let Some(between) = replaced.filter(|it| it != first && it != latest) {
            self.by_version.remove(&between);
        }
        self.by_version.insert(version, Mark { is_group, name: name.to_owned(), origin });
        if self.by_version.len() > MARKS_MAX
            && let Some((first, _)) = self.by_version.first_key_value()
        {
            self.forget(*first);
        }
    }

    /// Whether this life of the name was deleted.
    pub(crate) fn has(&self, is_group: bool, name: &str, life: u64) -> bool {
        self.covering(is_group, name, life).is_some()
    }

    /// Whether this life of a topic directly follows a deleted one, as that of a survivor does.
    pub(crate) fn is_survivor(&self, topic: &str, life: u64) -> bool {
        self.has(false, topic, life.wrapping_sub(1))
    }

    /// The first mark that ends this life.
    pub(crate) fn covering(&self, is_group: bool, name: &str, life: u64) -> Option<Origin> {
        let later = (is_group, name.to_owned(), life)..=(is_group, name.to_owned(), u64::MAX);
        let marks = self.lives.range(later).filter_map(|(_, (_, at))| self.by_version.get(at));
        marks.map(|mark| mark.origin).find(|mark| covers(*mark, life))
    }

    /// The stamp of the latest mark that names this life.
    pub(crate) fn stamp(&self, is_group: bool, name: &str, life: u64) -> Option<u64> {
        let (_, latest) = self.lives.get(&(is_group, name.to_owned(), life))?;
        Some(self.by_version.get(latest)?.origin.changed)
    }

    /// The newest deleted life of this name.
    pub(crate) fn last_life(&self, is_group: bool, name: &str) -> Option<u64> {
        let of_name = (is_group, name.to_owned(), 0)..=(is_group, name.to_owned(), u64::MAX);
        self.lives.range(of_name).next_back().map(|((_, _, life), _)| *life)
    }

    /// Forgets deletions with an older stamp than this.
    pub(crate) fn forget_until(&mut self, stamp: u64) {
        let is_old = |mark: &Mark| mark.origin.changed < stamp;
        let old = self.by_version.iter().filter(|(_, mark)| is_old(mark));
        for version in old.map(|(version, _)| *version).collect::<Vec<_>>() {
            self.forget(version);
        }
    }

    fn forget(&mut self, version: u64) {
        if let Some(mark) = self.by_version.remove(&version) {
            let life = (mark.is_group, mark.name, mark.origin.life);
            if self.lives.get(&life).is_some_and(|(_, latest)| *latest == version) {
                self.lives.remove(&life);
            }
        }
    }

    /// Deletions above a version, as changes, in order.
    pub(crate) fn after(&self, version: u64) -> impl Iterator<Item = RegistryChange> {
        self.by_version.range(version.saturating_add(1)..).map(|(version, mark)| RegistryChange {
            version: *version,
            origin: mark.origin,
            entries: Default::default(),
            change: Change::DeletedElsewhere { is_group: mark.is_group, name: mark.name.clone() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_for_one_life_and_for_a_while() {
        let mut marks = Marks::default();
        let origin = |life, changed| Origin { life, changed, ..Origin::default() };
        marks.add(5, false, "t", origin(10, 20));
        marks.add(6, false, "t", origin(30, 40));
        marks.add(7, false, "t", origin(30, 50));
        marks.add(8, false, "t", origin(30, 60));
        marks.add(9, false, "t", origin(30, 55));
        assert_eq!(marks.stamp(false, "t", 30), Some(60));
        assert!(marks.has(false, "t", 10) && !marks.has(false, "t", 11));
        assert!(!marks.has(true, "t", 10), "a group is no topic");
        assert_eq!((marks.last_life(false, "t"), marks.last_life(false, "u")), (Some(30), None));
        assert!(marks.after(0).map(|change| change.version).eq([5, 6, 8]));
        assert_eq!(marks.after(5).count(), 2);
        marks.forget_until(60);
        assert!(!marks.has(false, "t", 10) && marks.has(false, "t", 30));
    }
}
