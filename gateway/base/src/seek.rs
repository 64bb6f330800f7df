//! Searches a sorted map, and skips key ranges that cannot match.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// How a search continues after it has examined a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyScanDecision {
    /// The key matches.
    Match,
    /// The key does not match, but the next one may.
    NoMatch,
    /// No key before this greater one matches.
    SkipTo(String),
    /// No later key matches.
    End,
}

/// Calls `on_match` for the matching keys from `begin` on. Examines at most `max_keys` keys; if
/// there are more, returns the last one examined.
pub fn scan_matching_keys<'a, T>(
    map: &'a BTreeMap<Arc<str>, T>,
    begin: Bound<&str>,
    max_keys: usize,
    decide: impl Fn(&str) -> KeyScanDecision,
    mut on_match: impl FnMut(&'a Arc<str>, &'a T),
) -> Option<Arc<str>> {
    let mut entries = map.range::<str, _>((begin, Bound::Unbounded));
    let mut last = None;
    for _ in 0..max_keys {
        let (key, value) = entries.next()?;
        match decide(key) {
            KeyScanDecision::Match => on_match(key, value),
            KeyScanDecision::NoMatch => {}
            KeyScanDecision::SkipTo(from) => {
                entries = map.range::<str, _>((Bound::Included(&*from), Bound::Unbounded));
            }
            KeyScanDecision::End => return None,
        }
        last = Some(key);
    }
    last.filter(|_| entries.next().is_some_and(|(key, _)| decide(key) != KeyScanDecision::End))
        .cloned()
}
