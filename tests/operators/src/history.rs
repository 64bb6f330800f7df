//! A history, and how one that fails becomes shorter.
//!
//! Any subsequence of a history is one too: the runner skips the steps that have become impossible.

use crate::driver::Setup;
use crate::step::Step;

/// What happens to one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The cluster.
    pub setup: Setup,
    /// The steps, without those that heal the cluster at the end.
    pub steps: Vec<Step>,
}

impl History {
    /// The history of the steps with these indices.
    pub fn only(&self, indices: &[usize]) -> History {
        let steps = indices.iter().map(|index| self.steps[*index].clone()).collect();
        History { setup: self.setup.clone(), steps }
    }
}

/// Returns the indices of fewer steps that were seen to fail. `failing` says which of some histories
/// fail.
///
/// A run can take seconds, so each round tries all single omissions side by side, and then ever
/// longer combinations of those that kept the failure.
pub fn shrink(history: &History, mut failing: impl FnMut(&[History]) -> Vec<bool>) -> Vec<usize> {
    let mut kept: Vec<usize> = (0..history.steps.len()).collect();
    loop {
        let without = |omitted: &[usize]| -> Vec<usize> {
            kept.iter().copied().filter(|index| !omitted.contains(index)).collect()
        };
        let singles: Vec<History> = kept.iter().map(|it| history.only(&without(&[*it]))).collect();
        let results = kept.iter().zip(failing(&singles)).rev();
        let needless: Vec<usize> = results.filter_map(|(it, fails)| fails.then_some(*it)).collect();
        if needless.is_empty() {
            return kept;
        }
        let combined: Vec<History> =
            (2..=needless.len()).map(|count| history.only(&without(&needless[..count]))).collect();
        let count = failing(&combined).iter().rposition(|fails| *fails).map_or(1, |at| at + 2);
        kept = without(&needless[..count]);
    }
}
