//! Searches a sorted map, and skips key ranges that cannot match.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// How a search continues after it has examined a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeekDecision {
    /// The key matches.
    Take,
    /// The key does not match, but the next one may.
    Next,
    /// No key before this greater one matches.
    SkipTo(String),
    /// No later key matches.
    End,
}

/// Calls `on_match` for the matching keys from `begin` on. Examines at most `max_keys` keys; if
/// there are more, returns the last one examined.
pub fn seek<'a, T>(
    map: &'a BTreeMap<Arc<str>, T>,
    begin: Bound<&str>,
    max_keys: usize,
    decide: impl Fn(&str) -> SeekDecision,
    mut on_match: impl FnMut(&'a Arc<str>, &'a T),
) -> Option<Arc<str>> {
    let mut entries = map.range::<str, _>((begin, Bound::Unbounded));
    let mut last = None;
    for _ in 0..max_keys {
        let (key, value) = entries.next()?;
        match decide(key) {
            SeekDecision::Take => on_match(key, value),
            SeekDecision::Next => {}
            SeekDecision::SkipTo(from) => {
                entries = map.range::<str, _>((Bound::Included(&*from), Bound::Unbounded));
            }
            SeekDecision::End => return None,
        }
        last = Some(key);
    }
    last.filter(|_| entries.next().is_some_and(|(key, _)| decide(key) != SeekDecision::End))
        .cloned()
}
