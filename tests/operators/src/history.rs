//! A history, and the shrinking of one that fails.
//!
//! Any subsequence of a history is one too: the runner skips the steps that have become impossible.

use crate::driver::ClusterSetup;
use crate::step::HistoryStep;

/// A cluster's setup, and the sequence of steps that is performed on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorHistory {
    /// The cluster's configuration.
    pub setup: ClusterSetup,
    /// The steps, without those that heal the cluster at the end.
    pub steps: Vec<HistoryStep>,
}

impl OperatorHistory {
    /// The history of the steps with these indices.
    pub fn subsequence(&self, indices: &[usize]) -> OperatorHistory {
        let steps = indices.iter().map(|index| self.steps[*index].clone()).collect();
        OperatorHistory { setup: self.setup.clone(), steps }
    }
}

/// Returns the indices of fewer steps that were seen to fail. `failing` says which of some histories
/// fail.
///
/// A run can take seconds, so each round tries all single omissions side by side, and then ever
/// longer combinations of those that kept the failure.
pub fn shrink(
    history: &OperatorHistory,
    mut failing: impl FnMut(&[OperatorHistory]) -> Vec<bool>,
) -> Vec<usize> {
    let mut kept: Vec<usize> = (0..history.steps.len()).collect();
    loop {
        let without = |omitted: &[usize]| -> Vec<usize> {
            kept.iter().copied().filter(|index| !omitted.contains(index)).collect()
        };
        let singles: Vec<OperatorHistory> =
            kept.iter().map(|it| history.subsequence(&without(&[*it]))).collect();
        let results = kept.iter().zip(failing(&singles)).rev();
        let needless: Vec<usize> = results.filter_map(|(it, fails)| fails.then_some(*it)).collect();
        if needless.is_empty() {
            return kept;
        }
        let combined: Vec<OperatorHistory> = (2..=needless.len())
            .map(|count| history.subsequence(&without(&needless[..count])))
            .collect();
        let count = failing(&combined).iter().rposition(|fails| *fails).map_or(1, |at| at + 2);
        kept = without(&needless[..count]);
    }
}
