//! Names and filters of topics: what is allowed, and which filter matches which name.
//!
//! A name has levels with a slash between them. In a filter, `+` stands for any one level, and `#` at the
//! end for any number of them, none included.

pub(crate) use ringmq_access::mqtt::{check_wildcards, covers, overlap};
use ringmq_gateway_base::seek::Seek;
use std::collections::HashMap;

/// Limits of names and filters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NameLimits {
    pub(crate) bytes: usize,
    pub(crate) levels: usize,
}

impl NameLimits {
    fn check(&self, kind: &str, text: &str) -> Result<(), String> {
        let NameLimits { bytes, levels } = *self;
        if text.is_empty() || !is_text(text) {
            return Err(format!(
                "a {kind} has at least one character, and no NUL or other control character"
            ));
        }
        if text.len() > bytes {
            let length = text.len();
            return Err(format!("the {kind} has {length} bytes, and at most {bytes} are allowed"));
        }
        let count = text.split('/').count();
        if count > levels {
            return Err(format!("the {kind} has {count} levels, and at most {levels} are allowed"));
        }
        Ok(())
    }

    /// Checks the name of a topic, as messages have it.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), String> {
        if name.contains(['+', '#']) {
            return Err(
                "a message must be published to one MQTT topic, without the wildcards + and #"
                    .to_owned(),
            );
        }
        self.check("topic name", name)
    }

    /// Checks the filter of a subscription.
    pub(crate) fn check_filter(&self, filter: &str) -> Result<(), String> {
        self.check("filter", filter)?;
        check_wildcards(filter)
    }
}

/// Whether every client takes this text. MQTT lets them end the connection at control characters and at
/// Unicode's non-characters, and libmosquitto does.
pub(crate) fn is_text(text: &str) -> bool {
    let is_none = |code: u32| (0xfdd0..=0xfdef).contains(&code) || code & 0xfffe == 0xfffe;
    !text.chars().any(|one| one.is_control() || is_none(one.into()))
}

/// Whether a filter has wildcards.
pub(crate) fn is_exact(filter: &str) -> bool {
    !filter.contains(['+', '#'])
}

/// Names beginning with `$` belong to servers: filters that begin with a wildcard leave them out.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.starts_with('$')
}

/// Whether a name or a filter is one of the reserved ones in which bridges say if they are connected.
pub(crate) fn is_bridge_state(name: &str) -> bool {
    name.starts_with("$SYS/broker/connection/")
}

/// Whether a filter matches a name.
pub(crate) fn matches(filter: &str, name: &str) -> bool {
    if is_reserved(name) && filter.starts_with(['+', '#']) {
        return false;
    }
    let (mut wanted, mut levels) = (filter.split('/'), name.split('/'));
    loop {
        match (wanted.next(), levels.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some(one), Some(level)) if one == "+" || one == level => {}
            _ => return false,
        }
    }
}

/// What all names begin with that a filter matches.
pub(crate) fn literal(filter: &str) -> &str {
    let end = filter.find(['+', '#']).unwrap_or(filter.len());
    let literal = &filter[..end];
    // `a/#` matches `a`, too.
    if filter[end..].starts_with('#') { literal.trim_end_matches('/') } else { literal }
}

/// Whether a filter matches a name, or else where its next match can be among sorted names.
pub(crate) fn seek(filter: &str, name: &str) -> Seek {
    if matches(filter, name) {
        return Seek::Take;
    }
    let (mut wanted, mut at) = (filter.split('/'), 0);
    for level in name.split('/') {
        let above = &name[..at];
        match wanted.next() {
            Some("#") => break,
            Some(one) if one == "+" || one == level => at += level.len() + 1,
            other => {
                // Matches below `above` are this name, or lie below it. Other names may sort between the two.
                let own = other.map(|one| [format!("{above}{one}"), format!("{above}{one}/")]);
                let next = own.into_iter().flatten().find(|next| **next > *name);
                // `0` follows the slash.
                let beyond = || above.strip_suffix('/').map(|above| format!("{above}0"));
                return next.or_else(beyond).map_or(Seek::End, Seek::From);
            }
        }
    }
    Seek::Next
}

/// Who subscribes with which filter. Each name is looked up in it, whatever the number of filters.
#[derive(Debug)]
pub(crate) struct Tree<T> {
    /// By level; wildcards are levels here.
    below: HashMap<Box<str>, Tree<T>>,
    /// By the subscriber's number.
    here: HashMap<u64, T>,
}

impl<T> Default for Tree<T> {
    fn default() -> Tree<T> {
        Tree { below: HashMap::new(), here: HashMap::new() }
    }
}

impl<T> Tree<T> {
    /// Notes that a subscriber has this filter.
    pub(crate) fn insert(&mut self, filter: &str, number: u64, subscriber: T) {
        let mut node = self;
        for level in filter.split('/') {
            node = node.below.entry(level.into()).or_default();
        }
        node.here.insert(number, subscriber);
    }

    /// Forgets that. Branches without subscribers go, too.
    pub(crate) fn remove(&mut self, filter: &str, number: u64) {
        let (level, rest) = match filter.split_once('/') {
            Some((level, rest)) => (level, Some(rest)),
            None => (filter, None),
        };
        let Some(next) = self.below.get_mut(level) else { return };
        match rest {
            Some(rest) => next.remove(rest, number),
            None => drop(next.here.remove(&number)),
        }
        if next.below.is_empty() && next.here.is_empty() {
            self.below.remove(level);
        }
    }

    /// Calls `found` for each filter that matches this name, with its owner.
    pub(crate) fn find<'a>(&'a self, name: &str, found: &mut impl FnMut(u64, &'a T)) {
        self.find_from(Some(name), !is_reserved(name), found);
    }

    fn find_from<'a>(
        &'a self,
        name: Option<&str>,
        wildcards: bool,
        found: &mut impl FnMut(u64, &'a T),
    ) {
        let mut all =
            |node: &'a Tree<T>| node.here.iter().for_each(|(number, t)| found(*number, t));
        if let Some(any) = self.below.get("#").filter(|_| wildcards) {
            all(any);
        }
        let Some(name) = name else { return all(self) };
        let (level, rest) = match name.split_once('/') {
            Some((level, rest)) => (level, Some(rest)),
            None => (name, None),
        };
        if let Some(next) = self.below.get(level) {
            next.find_from(rest, true, found);
        }
        if let Some(next) = self.below.get("+").filter(|_| wildcards) {
            next.find_from(rest, true, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::collections::{BTreeMap, BTreeSet};
    use std::ops::Bound;
    use std::sync::Arc;

    #[test]
    fn filters_match_as_the_standard_says() {
        for (filter, name, expected) in [
            ("sport/tennis/#", "sport/tennis", true),
            ("sport/tennis/#", "sport/tennis/a/b", true),
            ("sport/tennis/+", "sport/tennis/a", true),
            ("sport/tennis/+", "sport/tennis/a/b", false),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "a/b", true),
            ("#", "$SYS/a", false),
            ("+/a", "$SYS/a", false),
            ("$SYS/#", "$SYS/a", true),
            ("a", "A", false),
        ] {
            assert_eq!(matches(filter, name), expected, "{filter} {name}");
            let mut tree = Tree::default();
            tree.insert(filter, 1, ());
            let mut count = 0;
            tree.find(name, &mut |_, ()| count += 1);
            assert_eq!(count, usize::from(expected), "{filter} {name}");
            tree.remove(filter, 1);
            assert!(tree.below.is_empty());
        }
    }

    #[test]
    fn a_tree_finds_what_matching_each_filter_finds() {
        let parts = ["a", "b", "", "+"];
        let mut filters: Vec<String> = Vec::new();
        for one in parts {
            filters.push(one.to_owned());
            for two in parts.into_iter().chain(["#"]) {
                filters.push(format!("{one}/{two}"));
                filters.extend(["a", "+", "#"].map(|three| format!("{one}/{two}/{three}")));
            }
        }
        filters.retain(|filter| check_wildcards(filter).is_ok() && !filter.is_empty());
        let mut tree = Tree::default();
        for (number, filter) in filters.iter().enumerate() {
            tree.insert(filter, number as u64, filter);
        }
        for name in ["a", "b", "c", "a/b", "a/", "/", "/a", "a/b/a", "a//a", "b/b/c", "$a/b"] {
            let mut found = BTreeSet::new();
            tree.find(name, &mut |_, filter| assert!(found.insert(*filter), "{filter} twice"));
            let expected: BTreeSet<_> = filters.iter().filter(|f| matches(f, name)).collect();
            assert_eq!(found, expected, "{name}");
            for one in filters.iter().filter(|one| matches(one, name)) {
                for other in &expected {
                    assert!(overlap(one, other), "{one} {other}: {name}");
                }
                let covered = filters.iter().filter(|other| covers(other, one));
                covered.for_each(|other| assert!(expected.contains(other), "{other} {one}"));
            }
        }
    }

    #[test]
    fn a_search_finds_what_matching_each_name_finds() {
        let three = |parts: &[&str]| {
            let mut all: Vec<String> = parts.iter().map(|part| (*part).to_owned()).collect();
            for _ in 0..2 {
                let longer = all
                    .iter()
                    .flat_map(|one| parts.iter().map(move |part| format!("{one}/{part}")));
                all.extend(longer.collect::<Vec<_>>());
            }
            all
        };
        let names = three(&["", "$s", "a", "a-", "a0", "b"]).into_iter();
        let names: BTreeMap<Arc<str>, ()> = names.map(|name| (name.into(), ())).collect();
        let filters = three(&["", "$s", "a", "a0", "b", "+", "#"]);
        for filter in filters.iter().filter(|filter| check_wildcards(filter).is_ok()) {
            let (mut found, judged) = (Vec::new(), Cell::new(0));
            let judge = |name: &str| {
                judged.set(judged.get() + 1);
                seek(filter, name)
            };
            let begin = (Bound::Included(literal(filter)), usize::MAX);
            ringmq_gateway_base::seek::seek(&names, begin, judge, |name, ()| found.push(name));
            assert!(
                found.iter().copied().eq(names.keys().filter(|name| matches(filter, name))),
                "{filter}"
            );
            assert!(filter != "+/a/b" || judged.get() < names.len() / 4, "{judged:?}");
        }
    }

    #[test]
    fn names_and_filters_beyond_the_limits_are_refused() {
        let limits = NameLimits { bytes: 8, levels: 3 };
        assert_eq!(limits.check_name("a/b/c"), Ok(()));
        assert_eq!(limits.check_filter("+/b/#"), Ok(()));
        for (name, word) in [
            ("", "one character"),
            ("a\0", "NUL"),
            ("a\nb", "control character"),
            ("123456789", "8"),
            ("a/b/c/d", "3"),
            ("a/#", "#"),
        ] {
            let error = limits.check_name(name).unwrap_err();
            assert!(error.contains(word), "{name:?}: {error}");
        }
        for filter in ["#/a", "a#", "a/b+", "a/+b/c", "a/b/c/#"] {
            limits.check_filter(filter).unwrap_err();
        }
    }
}
