//! The split of a consumer group: which messages it leaves to its canary group.
//!
//! A message is *selected* if its store time is in a window, and the selector matches it. The stable
//! group skips the selected messages, and the canary all others. Each has its own view of a window:
//!
//! ```text
//! bounds_ms     0            1                        2            3
//! canary        |--------------------------------------------------|
//! stable                     |------------------------|
//! ```
//!
//! Invariants:
//! - promise: canary. The canary's windows cover the stable group's. Both are in one value, so no merge
//!   and no crash separates them;
//! - a split changes in steps, each of which appends a bound or advances the stage. So the splits of a
//!   group are totally ordered, and brokers agree on one in whatever order they receive them.

use crate::admin::{self as wire, SplitStage};
use crate::frame::read_table;
use crate::names;
use flatbuffers::{FlatBufferBuilder, WIPOffset};

/// Maximum number of topics of a split.
pub const SPLIT_TOPICS_MAX: usize = 64;
/// Maximum number of times that a canary is started.
pub const SPLIT_WINDOWS_MAX: usize = 32;
/// Maximum length of a condition, as for any filter expression.
const CONDITION_BYTES_MAX: usize = 4 << 10;
const BOUNDS_PER_WINDOW: usize = 4;
/// A bound that no store time reaches.
pub const NEVER_MS: i64 = i64::MAX;

/// Which messages of a window go to the canary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SplitSelector {
    /// Those for which this SQL92 expression is TRUE.
    Condition(String),
    /// This share of the first keys, or of the message IDs where there is no key.
    Percent(u8),
}

/// How far the last window of a split has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowPhase {
    /// It is closed for both groups, or there is none.
    Closed,
    /// It is open for the canary, and not yet for the stable group.
    Opening,
    /// It is open for both groups.
    Open,
    /// It is closed for the stable group, and not yet for the canary.
    Closing,
}

/// How a stable group and its canary share the messages of some topics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSplit {
    /// Higher for each new split of the stable group.
    pub id: u64,
    /// From `Removing` on, the stable group skips nothing. A `Removed` split only outranks older ones.
    pub stage: SplitStage,
    /// The group that gets all messages that are not selected.
    pub stable_group: String,
    /// The group that gets the selected messages.
    pub canary_group: String,
    /// The topics whose messages can be selected.
    pub topics: Vec<String>,
    /// Which messages of a window are selected.
    pub selector: SplitSelector,
    /// The bounds of the windows, as store times.
    pub bounds_ms: Vec<i64>,
}

impl GroupSplit {
    /// Whether the split no longer applies.
    pub fn is_removed(&self) -> bool {
        self.stage == SplitStage::Removed
    }

    /// How far the last window has come.
    pub fn phase(&self) -> WindowPhase {
        use WindowPhase::{Closed, Closing, Open, Opening};
        [Closed, Opening, Open, Closing][self.bounds_ms.len() % BOUNDS_PER_WINDOW]
    }

    /// The bounds of the last window, in the order of the steps.
    pub fn last_window(&self) -> Option<[i64; BOUNDS_PER_WINDOW]> {
        self.windows().last()
    }

    /// Whether the canary gets a matching message with this store time.
    pub fn is_in_canary_window(&self, store_ms: i64) -> bool {
        self.windows().any(|[from, _, _, until]| (from..until).contains(&store_ms))
    }

    /// Whether the stable group skips a matching message with this store time.
    pub fn is_in_stable_window(&self, store_ms: i64) -> bool {
        self.stage == SplitStage::Active
            && self.windows().any(|[_, from, until, _]| (from..until).contains(&store_ms))
    }

    /// Whether the stable group can have skipped a matching message with this store time.
    ///
    /// Between the two steps of a start, both groups get the selected messages. Between those of a
    /// stop, the stable group skips them until it learns of the first step. While a window is not
    /// closed, the answer is `true` for every time.
    pub fn may_stable_have_skipped(&self, store_ms: i64) -> bool {
        self.phase() != WindowPhase::Closed
            || self.windows().any(|[_, from, _, until]| (from..until).contains(&store_ms))
    }

    /// No message that was stored before this time is selected.
    pub fn earliest_ms(&self) -> i64 {
        self.windows().map(|[from, ..]| from).min().unwrap_or(NEVER_MS)
    }

    fn windows(&self) -> impl Iterator<Item = [i64; BOUNDS_PER_WINDOW]> {
        let complete = |set: &[i64]| std::array::from_fn(|at| *set.get(at).unwrap_or(&NEVER_MS));
        self.bounds_ms.chunks(BOUNDS_PER_WINDOW).map(complete)
    }

    /// The split after the next step of its window.
    #[must_use]
    pub fn with_bound(&self, bound_ms: i64) -> GroupSplit {
        GroupSplit { bounds_ms: [&self.bounds_ms[..], &[bound_ms]].concat(), ..self.clone() }
    }

    /// Whether both give the same canary the same selection, whatever their windows.
    pub fn selects_like(&self, other: &GroupSplit) -> bool {
        self.canary_group == other.canary_group
            && self.topics == other.topics
            && self.selector == other.selector
    }

    /// Whether this split is `earlier` after exactly one step.
    pub fn is_next_step_of(&self, earlier: &GroupSplit) -> bool {
        let steps = |it: &GroupSplit| it.bounds_ms.len() + usize::from(it.stage.0);
        self.id == earlier.id
            && self.selects_like(earlier)
            && self.bounds_ms.starts_with(&earlier.bounds_ms)
            && self.stage >= earlier.stage
            && steps(self) == steps(earlier) + 1
    }

    /// Of two splits of a group, the one with the higher rank applies.
    pub fn rank(&self) -> impl Ord + use<> {
        (self.id, self.stage, self.bounds_ms.len(), self.to_bytes())
    }

    /// `Err` says what is wrong with the split. It does not parse the condition.
    pub fn check(&self) -> Result<(), String> {
        for group in [&self.stable_group, &self.canary_group] {
            names::check_group(group).map_err(|error| error.to_string())?;
        }
        if self.stable_group == self.canary_group {
            return Err("a group cannot be its own canary".to_owned());
        }
        let count = self.topics.len();
        if !(1..=SPLIT_TOPICS_MAX).contains(&count) {
            return Err(format!("a canary has 1 to {SPLIT_TOPICS_MAX} topics, not {count}"));
        }
        for topic in &self.topics {
            names::check_application_topic(topic).map_err(|error| error.to_string())?;
        }
        match &self.selector {
            SplitSelector::Percent(percent @ (0 | 101..)) => {
                return Err(format!("a canary gets 1 to 100 percent, not {percent}"));
            }
            SplitSelector::Condition(text) if text.len() > CONDITION_BYTES_MAX => {
                return Err(format!("a condition has at most {CONDITION_BYTES_MAX} bytes"));
            }
            _ => {}
        }
        if self.bounds_ms.len() > SPLIT_WINDOWS_MAX * BOUNDS_PER_WINDOW {
            return Err(format!(
                "a canary can be started {SPLIT_WINDOWS_MAX} times: remove it, and create it again"
            ));
        }
        // promise: canary
        if self.windows().any(|it| it[1] < it[0] || it[3] < it[2]) {
            return Err("the canary's window does not cover the stable group's".to_owned());
        }
        match self.stage {
            SplitStage::Active => Ok(()),
            SplitStage::Removing | SplitStage::Removed if self.phase() == WindowPhase::Closed => {
                Ok(())
            }
            stage => Err(format!("a split with these windows cannot have the stage {stage:?}")),
        }
    }

    /// Decodes and checks a split.
    pub fn read(table: wire::Split<'_>) -> Result<GroupSplit, String> {
        let split = GroupSplit {
            id: table.id(),
            stage: table.stage(),
            stable_group: table.stable_group().to_owned(),
            canary_group: table.canary_group().to_owned(),
            // Strings of a table can share their bytes.
            topics: table.topics().iter().take(SPLIT_TOPICS_MAX + 1).map(str::to_owned).collect(),
            selector: match table.condition() {
                Some(text) => SplitSelector::Condition(text.to_owned()),
                None => SplitSelector::Percent(table.percent()),
            },
            bounds_ms: table.bounds_ms().into_iter().flatten().collect(),
        };
        split.check().map(|()| split)
    }

    /// Encodes the split as a table.
    pub fn write<'a>(&self, fbb: &mut FlatBufferBuilder<'a>) -> WIPOffset<wire::Split<'a>> {
        let topics: Vec<_> = self.topics.iter().map(|topic| fbb.create_string(topic)).collect();
        let (condition, percent) = match &self.selector {
            SplitSelector::Condition(text) => (Some(fbb.create_string(text)), 0),
            SplitSelector::Percent(percent) => (None, *percent),
        };
        let args = wire::SplitArgs {
            id: self.id,
            stage: self.stage,
            stable_group: Some(fbb.create_string(&self.stable_group)),
            canary_group: Some(fbb.create_string(&self.canary_group)),
            topics: Some(fbb.create_vector(&topics)),
            condition,
            percent,
            bounds_ms: Some(fbb.create_vector(&self.bounds_ms)),
        };
        wire::Split::create(fbb, &args)
    }

    /// Encodes the split for a log record.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let root = self.write(&mut fbb);
        fbb.finish_minimal(root);
        fbb.finished_data().to_vec()
    }

    /// Reads what [`GroupSplit::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Option<GroupSplit> {
        GroupSplit::read(read_table::<wire::Split<'_>>(bytes).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(bounds_ms: &[i64]) -> GroupSplit {
        GroupSplit {
            id: 1,
            stage: SplitStage::Active,
            stable_group: "billing".to_owned(),
            canary_group: "billing-canary".to_owned(),
            topics: vec!["orders".to_owned()],
            selector: SplitSelector::Percent(5),
            bounds_ms: bounds_ms.to_vec(),
        }
    }

    /// promise: canary
    #[test]
    fn in_every_valid_split_the_canary_gets_what_the_stable_group_skips() {
        let mut valid = vec![split(&[])];
        for _ in 0..2 * BOUNDS_PER_WINDOW {
            let next = valid.iter().flat_map(|it| [1, 2, 3, NEVER_MS].map(|ms| it.with_bound(ms)));
            valid = next.filter(|it| it.check().is_ok()).collect();
            assert!(!valid.is_empty());
            for (split, ms) in valid.iter().flat_map(|it| (0..5).map(move |ms| (it, ms))) {
                assert!(split.is_in_canary_window(ms) || !split.is_in_stable_window(ms));
            }
        }
    }

    #[test]
    fn the_stable_group_may_skip_from_its_own_start_until_the_canary_stops() {
        let skipped = |bounds_ms: &[i64]| {
            Vec::from_iter((0..6).filter(|ms| split(bounds_ms).may_stable_have_skipped(*ms)))
        };
        assert_eq!(skipped(&[1, 2, 3, 5]), [2, 3, 4]);
        assert_eq!(skipped(&[1, NEVER_MS, 3, 5]), [0; 0]);
        assert_eq!(skipped(&[1, 2, 3]), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_step_appends_one_bound_or_advances_the_stage() {
        let closed = split(&[1, 1, 2, 2]);
        let staged = |stage| GroupSplit { stage, ..closed.clone() };
        assert!(closed.is_next_step_of(&split(&[1, 1, 2])));
        assert!(staged(SplitStage::Removing).is_next_step_of(&closed));
        assert!(!staged(SplitStage::Removed).is_next_step_of(&closed));
        assert!(!closed.is_next_step_of(&split(&[1, 1])));
        assert!(!closed.is_next_step_of(&split(&[0, 1, 2])));
        assert!(staged(SplitStage::Removing).rank() > closed.with_bound(3).rank());
        assert!(GroupSplit { id: 2, ..split(&[]) }.rank() > staged(SplitStage::Removed).rank());
    }

    /// promise: bounded
    #[test]
    fn a_split_beyond_its_limits_is_not_read() {
        let is_read = |it: GroupSplit| GroupSplit::from_bytes(&it.to_bytes()) == Some(it);
        let topics = |count| GroupSplit { topics: vec!["t".to_owned(); count], ..split(&[]) };
        let selecting = |selector| GroupSplit { selector, ..split(&[]) };
        let bounds = SPLIT_WINDOWS_MAX * BOUNDS_PER_WINDOW;
        assert!(is_read(topics(SPLIT_TOPICS_MAX)) && is_read(split(&vec![1; bounds])));
        for bad in [
            topics(0),
            topics(SPLIT_TOPICS_MAX + 1),
            split(&vec![1; bounds + 1]),
            selecting(SplitSelector::Percent(0)),
            selecting(SplitSelector::Percent(101)),
            selecting(SplitSelector::Condition("a".repeat(CONDITION_BYTES_MAX + 1))),
            GroupSplit { stage: SplitStage::Removing, ..split(&[1, 1]) },
            GroupSplit { stage: SplitStage(3), ..split(&[]) },
        ] {
            assert!(!is_read(bad));
        }
    }
}
