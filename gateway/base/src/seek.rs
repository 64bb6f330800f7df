//! Finds keys in a sorted map, and jumps over the ranges in which none can be.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// What a key says about a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seek {
    /// It is wanted.
    Take,
    /// The next one may be.
    Next,
    /// No key before this greater one is.
    From(String),
    /// No later key is.
    End,
}

/// Calls `take` for the wanted keys from `begin` on. At most `most` keys are judged; if there are more, the last
/// one that was is returned.
pub fn seek<'a, T>(
    map: &'a BTreeMap<Arc<str>, T>,
    (begin, most): (Bound<&str>, usize),
    judge: impl Fn(&str) -> Seek,
    mut take: impl FnMut(&'a Arc<str>, &'a T),
) -> Option<Arc<str>> {
    let mut entries = map.range::<str, _>((begin, Bound::Unbounded));
    let mut last = None;
    for _ in 0..most {
        let (key, value) = entries.next()?;
        match judge(key) {
            Seek::Take => take(key, value),
            Seek::Next => {}
            Seek::From(from) => {
                entries = map.range::<str, _>((Bound::Included(&*from), Bound::Unbounded));
            }
            Seek::End => return None,
        }
        last = Some(key);
    }
    last.filter(|_| entries.next().is_some_and(|(key, _)| judge(key) != Seek::End)).cloned()
}
