//! The orders in which ranked lists were shown, so that their later pages continue them.
//!
//! A poll ranks a list anew. Without the first page's order, the next page would skip or repeat
//! rows. Only the order is kept, so each page has current values.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

/// The most orders that are kept for one user. A page that is open uses its order every 2 seconds.
const RANKINGS_MAX: usize = 256;
/// The most rows in all of them, 8 MB. The newest order is kept whatever its length.
const RANKED_ROWS_MAX: usize = 1_000_000;

/// The keys of a list's rows, each as its [`fingerprint`], in their order.
pub(crate) type Ranking = Arc<[u64]>;

/// Orders with their IDs, the least recently used first.
#[derive(Debug, Default)]
pub(crate) struct RecentRankings(VecDeque<(u64, Ranking)>);

/// Identifies a row by its key, or an order by its rows.
pub(crate) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl RecentRankings {
    /// The order with this ID, unless it has been forgotten.
    pub(crate) fn find(&mut self, id: u64) -> Option<Ranking> {
        let found = self.0.remove(self.0.iter().position(|(own, _)| *own == id)?)?;
        self.0.push_back(found.clone());
        Some(found.1)
    }

    /// Keeps an order, and returns its ID.
    pub(crate) fn remember(&mut self, ranking: Ranking) -> u64 {
        let id = fingerprint(&ranking);
        self.0.retain(|(own, _)| *own != id);
        let mut rows = ranking.len() + self.0.iter().map(|(_, it)| it.len()).sum::<usize>();
        while (rows > RANKED_ROWS_MAX || self.0.len() >= RANKINGS_MAX)
            && let Some((_, oldest)) = self.0.pop_front()
        {
            rows -= oldest.len();
        }
        self.0.push_back((id, ranking));
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_orders_are_forgotten_at_either_limit() {
        let mut rankings = RecentRankings::default();
        let ids: Vec<u64> =
            (0..RANKINGS_MAX as u64).map(|row| rankings.remember([row].into())).collect();
        assert_eq!(rankings.find(ids[0]), Some([0].into()));
        rankings.remember([u64::MAX].into());
        assert!(rankings.find(ids[0]).is_some() && rankings.find(ids[1]).is_none());
        let long = rankings.remember(vec![0; RANKED_ROWS_MAX + 1].into());
        assert!(rankings.find(long).is_some() && rankings.0.len() == 1);
    }
}
