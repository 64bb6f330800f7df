//! Patterns of LIKE: `%` stands for any text, `_` for one character.
//!
//! The parts between two `%` are searched from left to right, and the first match of each is final:
//! a later one would leave less for the parts that follow. So nothing is tried twice, and a pattern
//! costs no more than its longest part with `_` times the length of the text.
//!
//! Invariants:
//! - in a sequence of wildcards, all `_` come before one `%`;
//! - two literals never follow each other.

use crate::tree::SubstringPosition;

/// The escape character in canonical texts.
const ESCAPE: char = '\\';

/// A parsed LIKE pattern.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LikePattern(Vec<PatternToken>);

#[derive(Debug, Clone, PartialEq)]
enum PatternToken {
    /// The wildcard `%`.
    AnyText,
    /// The wildcard `_`.
    AnyChar,
    Literal(String),
}

impl LikePattern {
    /// Parses a pattern. `None`: the escape character stands before a character that needs none.
    pub(crate) fn parse(text: &str, escape: Option<char>) -> Option<LikePattern> {
        let mut pattern = LikePattern(Vec::new());
        let mut characters = text.chars();
        while let Some(c) = characters.next() {
            match c {
                _ if Some(c) == escape => {
                    let next = characters.next();
                    pattern.push_literal(
                        next.filter(|c| matches!(c, '%' | '_') || Some(*c) == escape)?,
                    );
                }
                '%' if pattern.0.last() == Some(&PatternToken::AnyText) => {}
                '%' => pattern.0.push(PatternToken::AnyText),
                '_' => {
                    let is_after_any = pattern.0.last() == Some(&PatternToken::AnyText);
                    pattern
                        .0
                        .insert(pattern.0.len() - usize::from(is_after_any), PatternToken::AnyChar);
                }
                c => pattern.push_literal(c),
            }
        }
        Some(pattern)
    }

    fn push_literal(&mut self, c: char) {
        match self.0.last_mut() {
            Some(PatternToken::Literal(text)) => text.push(c),
            _ => self.0.push(PatternToken::Literal(c.into())),
        }
    }

    /// If the pattern is a plain substring test: its position (`None`: equality) and its literal.
    pub(crate) fn as_substring_test(&self) -> Option<(Option<SubstringPosition>, &str)> {
        match self.0.as_slice() {
            [] => Some((None, "")),
            [PatternToken::Literal(text)] => Some((None, text)),
            [PatternToken::AnyText] => Some((Some(SubstringPosition::Anywhere), "")),
            [PatternToken::AnyText, PatternToken::Literal(text), PatternToken::AnyText] => {
                Some((Some(SubstringPosition::Anywhere), text))
            }
            [PatternToken::Literal(text), PatternToken::AnyText] => {
                Some((Some(SubstringPosition::Start), text))
            }
            [PatternToken::AnyText, PatternToken::Literal(text)] => {
                Some((Some(SubstringPosition::End), text))
            }
            _ => None,
        }
    }

    /// The pattern's canonical text, and the escape character if the text has one.
    pub(crate) fn canonical_text(&self) -> (String, Option<char>) {
        let has_wildcard = |piece: &PatternToken| match piece {
            PatternToken::Literal(text) => text.contains(['%', '_']),
            PatternToken::AnyText | PatternToken::AnyChar => false,
        };
        let escape = self.0.iter().any(has_wildcard).then_some(ESCAPE);
        let mut written = String::new();
        for piece in &self.0 {
            match piece {
                PatternToken::AnyText => written.push('%'),
                PatternToken::AnyChar => written.push('_'),
                PatternToken::Literal(text) => text.chars().for_each(|c| {
                    let is_escaped = escape.is_some() && matches!(c, '%' | '_' | ESCAPE);
                    written.extend(is_escaped.then_some(ESCAPE));
                    written.push(c);
                }),
            }
        }
        (written, escape)
    }

    /// Compiles the pattern for matching.
    pub(crate) fn compile(&self) -> LikeMatcher {
        let parts = self.0.split(|piece| *piece == PatternToken::AnyText);
        let parts =
            parts.filter(|pieces| !pieces.is_empty()).map(PatternSection::from_tokens).collect();
        let is_any = |piece: Option<&PatternToken>| piece == Some(&PatternToken::AnyText);
        LikeMatcher {
            parts,
            anchored_start: !is_any(self.0.first()),
            anchored_end: !is_any(self.0.last()),
        }
    }
}

/// A compiled LIKE pattern.
#[derive(Debug, Clone)]
pub(crate) struct LikeMatcher {
    /// The sections that `%` wildcards separate.
    parts: Vec<PatternSection>,
    /// The first part must match at the start of the value.
    anchored_start: bool,
    /// The last part must match at the end of the value.
    anchored_end: bool,
}

#[derive(Debug, Clone)]
enum PatternSection {
    Literal(Box<str>),
    /// `None` is any character.
    WithWildcards(Box<[Option<char>]>),
}

impl LikeMatcher {
    /// The longest part with `_` that has to be searched, in characters.
    pub(crate) fn longest_wildcard_search_chars(&self) -> usize {
        let end = self.parts.len() - usize::from(self.anchored_end && !self.parts.is_empty());
        let searched = self.parts.iter().take(end).skip(usize::from(self.anchored_start));
        let longest = searched.map(|part| match part {
            PatternSection::Literal(_) => 0,
            PatternSection::WithWildcards(characters) => characters.len(),
        });
        longest.max().unwrap_or(0)
    }

    /// Whether a value matches. Adds the number of characters to `compared_chars` that were compared in
    /// searches for parts with `_`.
    pub(crate) fn matches(&self, value: &str, compared_chars: &mut usize) -> bool {
        self.match_sections(value, compared_chars).is_some()
    }

    fn match_sections<'a>(&self, mut value: &'a str, steps: &mut usize) -> Option<&'a str> {
        let mut parts = self.parts.as_slice();
        if parts.is_empty() {
            return (!self.anchored_start || value.is_empty()).then_some(value);
        }
        if self.anchored_start
            && let Some((first, others)) = parts.split_first()
        {
            value = first.match_prefix(value)?;
            if others.is_empty() && self.anchored_end {
                return value.is_empty().then_some(value);
            }
            parts = others;
        }
        if self.anchored_end
            && let Some((last, others)) = parts.split_last()
        {
            value = last.match_suffix(value)?;
            parts = others;
        }
        for part in parts {
            value = part.rest_after_first_match(value, steps)?;
        }
        Some(value)
    }
}

impl PatternSection {
    fn from_tokens(pieces: &[PatternToken]) -> PatternSection {
        if let [PatternToken::Literal(text)] = pieces {
            return PatternSection::Literal(text.as_str().into());
        }
        let mut characters = Vec::new();
        for piece in pieces {
            match piece {
                PatternToken::Literal(text) => characters.extend(text.chars().map(Some)),
                PatternToken::AnyText | PatternToken::AnyChar => characters.push(None),
            }
        }
        PatternSection::WithWildcards(characters.into())
    }

    /// Returns what follows this part at the start of a value.
    fn match_prefix<'a>(&self, value: &'a str) -> Option<&'a str> {
        match self {
            PatternSection::Literal(text) => value.strip_prefix(&**text),
            PatternSection::WithWildcards(expected) => {
                let mut found = value.chars();
                let fits = |expected: &Option<char>| char_matches(*expected, found.next());
                expected.iter().all(fits).then_some(found.as_str())
            }
        }
    }

    /// Returns what precedes this part at the end of a value.
    fn match_suffix<'a>(&self, value: &'a str) -> Option<&'a str> {
        match self {
            PatternSection::Literal(text) => value.strip_suffix(&**text),
            PatternSection::WithWildcards(expected) => {
                let mut found = value.chars();
                let fits = |expected: &Option<char>| char_matches(*expected, found.next_back());
                expected.iter().rev().all(fits).then_some(found.as_str())
            }
        }
    }

    /// Returns what follows the first occurrence of this part.
    fn rest_after_first_match<'a>(
        &self,
        value: &'a str,
        compared_chars: &mut usize,
    ) -> Option<&'a str> {
        match self {
            PatternSection::Literal(text) => {
                value.find(&**text).map(|at| &value[at + text.len()..])
            }
            PatternSection::WithWildcards(expected) => value.char_indices().find_map(|(at, c)| {
                let begins = char_matches(expected.first().copied().flatten(), Some(c));
                *compared_chars += if begins { expected.len() } else { 1 };
                if begins { self.match_prefix(&value[at..]) } else { None }
            }),
        }
    }
}

fn char_matches(expected: Option<char>, found: Option<char>) -> bool {
    found.is_some_and(|found| expected.is_none_or(|expected| expected == found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write;

    fn like(value: &str, pattern: &str) -> bool {
        let pattern = LikePattern::parse(pattern, Some('!')).expect("a pattern");
        pattern.compile().matches(value, &mut 0)
    }

    #[test]
    fn wildcards_stand_for_characters_and_not_for_bytes() {
        for (value, pattern) in [
            ("", ""),
            ("", "%"),
            ("ä€😀", "___"),
            ("ä€😀", "_%😀"),
            ("abcabd", "%ab_"),
            ("abcabd", "a%b%d"),
            ("aXbYaXc", "%a_b%a_c"),
            ("100%", "1__!%"),
            ("a_b!", "a!_b!!"),
            ("aab", "%a_"),
        ] {
            assert!(like(value, pattern), "{value} LIKE {pattern}");
        }
        for (value, pattern) in [
            ("", "_"),
            ("a", ""),
            ("ab", "ab%b"),
            ("aba", "ab%ba"),
            ("ä", "__"),
            ("axb", "a!_b"),
            ("abcabd", "%ab_%e"),
            ("A", "a"),
        ] {
            assert!(!like(value, pattern), "{value} LIKE {pattern}");
        }
        assert_eq!(LikePattern::parse("a!b", Some('!')), None);
        assert_eq!(LikePattern::parse("a!", Some('!')), None);
    }

    /// promise: isolation
    #[test]
    fn the_worst_pattern_costs_its_length_for_each_character() {
        let value = "a".repeat(32_000);
        let mut pattern = "%".to_owned();
        for _ in 0..100 {
            write!(pattern, "{}_b%", "a".repeat(30)).expect("it fits into memory");
        }
        let mut steps = 0;
        let like = LikePattern::parse(&pattern, None).expect("a pattern").compile();
        assert!(!like.matches(&value, &mut steps));
        assert_eq!(like.longest_wildcard_search_chars(), 32);
        assert!(steps <= 32 * value.len(), "{steps}");
    }
}
