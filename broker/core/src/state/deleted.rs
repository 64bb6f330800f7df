//! Deleted topics and groups. Other brokers learn of them, so that none brings them back.
//!
//! Invariants:
//! - a mark is for one *life* of a name: a topic or group created later under the same name is
//!   another life and stays;
//! - each mark has the version of the change that it stands for, and no two have the same;
//! - there are at most [`MARKS_MAX`] marks: the oldest are forgotten first.

use crate::peer::{Change, Origin, RegistryChange};
use std::collections::{BTreeMap, BTreeSet};

/// Most deletions that are remembered.
const MARKS_MAX: usize = 100_000;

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
    lives: BTreeSet<(bool, String, u64)>,
}

impl Marks {
    /// Remembers the deletion that the change with this version made.
    pub(crate) fn add(&mut self, version: u64, is_group: bool, name: &str, origin: Origin) {
        if !self.lives.insert((is_group, name.to_owned(), origin.life)) {
            return;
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
        self.lives.contains(&(is_group, name.to_owned(), life))
    }

    /// The newest deleted life of this name.
    pub(crate) fn last_life(&self, is_group: bool, name: &str) -> Option<u64> {
        let of_name = (is_group, name.to_owned(), 0)..=(is_group, name.to_owned(), u64::MAX);
        self.lives.range(of_name).next_back().map(|(_, _, life)| *life)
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
            self.lives.remove(&(mark.is_group, mark.name, mark.origin.life));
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
        assert!(marks.has(false, "t", 10) && !marks.has(false, "t", 11));
        assert!(!marks.has(true, "t", 10), "a group is no topic");
        assert_eq!((marks.last_life(false, "t"), marks.last_life(false, "u")), (Some(30), None));
        assert!(marks.after(0).map(|change| change.version).eq([5, 6]));
        assert_eq!(marks.after(5).count(), 1);
        marks.forget_until(40);
        assert!(!marks.has(false, "t", 10) && marks.has(false, "t", 30));
    }
}
