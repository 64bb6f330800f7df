//! MQTT topic names and filters: validation and matching.
//!
//! A name has levels with a slash between them. In a filter, `+` stands for any one level, and `#` at the
//! end for any number of them, none included.

pub(crate) use ringmq_access::mqtt::{check_wildcards, covers, overlap};
use ringmq_gateway_base::seek::KeyScanDecision;
use std::collections::HashMap;

/// Limits of MQTT topic names and filters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopicNameLimits {
    pub(crate) bytes: usize,
    pub(crate) levels: usize,
}

impl TopicNameLimits {
    fn check(&self, kind: &str, text: &str) -> Result<(), String> {
        let TopicNameLimits { bytes, levels } = *self;
        if text.is_empty() || !is_valid_text(text) {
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

    /// Checks the topic name of a PUBLISH.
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

/// Whether every client accepts this text. MQTT lets them end the connection at control characters
/// and at Unicode's non-characters, and libmosquitto does.
pub(crate) fn is_valid_text(text: &str) -> bool {
    let is_noncharacter = |code: u32| (0xfdd0..=0xfdef).contains(&code) || code & 0xfffe == 0xfffe;
    !text.chars().any(|one| one.is_control() || is_noncharacter(one.into()))
}

/// Whether a filter has no wildcards.
pub(crate) fn is_exact(filter: &str) -> bool {
    !filter.contains(['+', '#'])
}

/// Names beginning with `$` belong to servers: filters that begin with a wildcard leave them out.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.starts_with('$')
}

/// Whether a name or a filter is one of the reserved ones in which bridges say if they are connected.
pub(crate) fn is_bridge_state_topic(name: &str) -> bool {
    name.starts_with("$SYS/broker/connection/")
}

/// Whether a filter matches a name.
pub(crate) fn matches(filter: &str, name: &str) -> bool {
    if is_reserved(name) && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut filter_levels = filter.split('/');
    let mut levels = name.split('/');
    loop {
        match (filter_levels.next(), levels.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some(one), Some(level)) if one == "+" || one == level => {}
            _ => return false,
        }
    }
}

/// The common prefix of all topic names that a filter matches.
pub(crate) fn literal_prefix(filter: &str) -> &str {
    let end = filter.find(['+', '#']).unwrap_or(filter.len());
    let literal = &filter[..end];
    // `a/#` matches `a`, too.
    if filter[end..].starts_with('#') { literal.trim_end_matches('/') } else { literal }
}

/// Whether a filter matches a name, or else where its next match can be among sorted names.
pub(crate) fn match_or_skip_in_sorted_names(filter: &str, name: &str) -> KeyScanDecision {
    if matches(filter, name) {
        return KeyScanDecision::Match;
    }
    let mut filter_levels = filter.split('/');
    let mut at = 0;
    for level in name.split('/') {
        let above = &name[..at];
        match filter_levels.next() {
            Some("#") => break,
            Some(one) if one == "+" || one == level => at += level.len() + 1,
            other => {
                // Matches below `above` are this name, or lie below it. Other names may sort between the two.
                let own = other.map(|one| [format!("{above}{one}"), format!("{above}{one}/")]);
                let next = own.into_iter().flatten().find(|next| **next > *name);
                // `0` follows the slash.
                let beyond = || above.strip_suffix('/').map(|above| format!("{above}0"));
                return next.or_else(beyond).map_or(KeyScanDecision::End, KeyScanDecision::SkipTo);
            }
        }
    }
    KeyScanDecision::NoMatch
}

/// A trie of subscribers by topic filter. A lookup does not depend on the number of filters.
#[derive(Debug)]
pub(crate) struct FilterTrie<T> {
    /// Child nodes by topic level. Wildcards count as levels.
    children: HashMap<Box<str>, FilterTrie<T>>,
    /// The subscribers whose filter ends at this node, by their number.
    subscribers: HashMap<u64, T>,
}

impl<T> Default for FilterTrie<T> {
    fn default() -> FilterTrie<T> {
        FilterTrie { children: HashMap::new(), subscribers: HashMap::new() }
    }
}

impl<T> FilterTrie<T> {
    /// Adds a subscriber with this filter.
    pub(crate) fn insert(&mut self, filter: &str, number: u64, subscriber: T) {
        let mut node = self;
        for level in filter.split('/') {
            node = node.children.entry(level.into()).or_default();
        }
        node.subscribers.insert(number, subscriber);
    }

    /// Removes a subscriber's filter, and prunes empty branches.
    pub(crate) fn remove(&mut self, filter: &str, number: u64) {
        let (level, rest) = match filter.split_once('/') {
            Some((level, rest)) => (level, Some(rest)),
            None => (filter, None),
        };
        let Some(next) = self.children.get_mut(level) else { return };
        match rest {
            Some(rest) => next.remove(rest, number),
            None => drop(next.subscribers.remove(&number)),
        }
        if next.children.is_empty() && next.subscribers.is_empty() {
            self.children.remove(level);
        }
    }

    /// Calls `found` for each filter that matches this name, with its owner.
    pub(crate) fn for_each_match<'a>(&'a self, name: &str, found: &mut impl FnMut(u64, &'a T)) {
        self.visit_matches(Some(name), !is_reserved(name), found);
    }

    fn visit_matches<'a>(
        &'a self,
        name: Option<&str>,
        wildcards: bool,
        found: &mut impl FnMut(u64, &'a T),
    ) {
        let mut all = |node: &'a FilterTrie<T>| {
            node.subscribers.iter().for_each(|(number, t)| found(*number, t))
        };
        if let Some(any) = self.children.get("#").filter(|_| wildcards) {
            all(any);
        }
        let Some(name) = name else { return all(self) };
        let (level, rest) = match name.split_once('/') {
            Some((level, rest)) => (level, Some(rest)),
            None => (name, None),
        };
        if let Some(next) = self.children.get(level) {
            next.visit_matches(rest, true, found);
        }
        if let Some(next) = self.children.get("+").filter(|_| wildcards) {
            next.visit_matches(rest, true, found);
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
            let mut tree = FilterTrie::default();
            tree.insert(filter, 1, ());
            let mut count = 0;
            tree.for_each_match(name, &mut |_, ()| count += 1);
            assert_eq!(count, usize::from(expected), "{filter} {name}");
            tree.remove(filter, 1);
            assert!(tree.children.is_empty());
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
        let mut tree = FilterTrie::default();
        for (number, filter) in filters.iter().enumerate() {
            tree.insert(filter, number as u64, filter);
        }
        for name in ["a", "b", "c", "a/b", "a/", "/", "/a", "a/b/a", "a//a", "b/b/c", "$a/b"] {
            let mut found = BTreeSet::new();
            tree.for_each_match(name, &mut |_, filter| {
                assert!(found.insert(*filter), "{filter} twice")
            });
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
            let mut found = Vec::new();
            let comparisons = Cell::new(0);
            let matcher = |name: &str| {
                comparisons.set(comparisons.get() + 1);
                match_or_skip_in_sorted_names(filter, name)
            };
            let begin = Bound::Included(literal_prefix(filter));
            ringmq_gateway_base::seek::scan_matching_keys(
                &names,
                begin,
                usize::MAX,
                matcher,
                |name, ()| found.push(name),
            );
            assert!(
                found.iter().copied().eq(names.keys().filter(|name| matches(filter, name))),
                "{filter}"
            );
            assert!(filter != "+/a/b" || comparisons.get() < names.len() / 4, "{comparisons:?}");
        }
    }

    #[test]
    fn names_and_filters_beyond_the_limits_are_rejected() {
        let limits = TopicNameLimits { bytes: 8, levels: 3 };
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
