//! Patterns of LIKE: `%` stands for any text, `_` for one character.
//!
//! The parts between two `%` are searched from left to right, and the first place of each is final: a
//! later one would leave less for the parts that follow. So nothing is tried twice, and a pattern
//! costs no more than its longest part with `_` times the length of the text.
//!
//! Invariants:
//! - in a row of wildcards, all `_` stand before one `%`;
//! - two texts never follow each other.

use crate::tree::Part;

/// The character that escapes in canonical texts.
const ESCAPE: char = '\\';

/// A pattern as it is written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Pattern(Vec<Piece>);

#[derive(Debug, Clone, PartialEq)]
enum Piece {
    /// `%`
    Any,
    /// `_`
    One,
    Text(String),
}

impl Pattern {
    /// Reads a pattern. `None`: the escape character stands before a character that needs none.
    pub(crate) fn read(text: &str, escape: Option<char>) -> Option<Pattern> {
        let mut pattern = Pattern(Vec::new());
        let mut characters = text.chars();
        while let Some(c) = characters.next() {
            match c {
                _ if Some(c) == escape => {
                    let next = characters.next();
                    pattern.push(next.filter(|c| matches!(c, '%' | '_') || Some(*c) == escape)?);
                }
                '%' if pattern.0.last() == Some(&Piece::Any) => {}
                '%' => pattern.0.push(Piece::Any),
                '_' => {
                    let is_after_any = pattern.0.last() == Some(&Piece::Any);
                    pattern.0.insert(pattern.0.len() - usize::from(is_after_any), Piece::One);
                }
                c => pattern.push(c),
            }
        }
        Some(pattern)
    }

    fn push(&mut self, c: char) {
        match self.0.last_mut() {
            Some(Piece::Text(text)) => text.push(c),
            _ => self.0.push(Piece::Text(c.into())),
        }
    }

    /// The text that a value must have, and where: `None` is the whole value. Older brokers know
    /// these tests, too.
    pub(crate) fn simple(&self) -> Option<(Option<Part>, &str)> {
        match self.0.as_slice() {
            [] => Some((None, "")),
            [Piece::Text(text)] => Some((None, text)),
            [Piece::Any] => Some((Some(Part::Any), "")),
            [Piece::Any, Piece::Text(text), Piece::Any] => Some((Some(Part::Any), text)),
            [Piece::Text(text), Piece::Any] => Some((Some(Part::Start), text)),
            [Piece::Any, Piece::Text(text)] => Some((Some(Part::End), text)),
            _ => None,
        }
    }

    /// Its canonical text, and the escape character if the text has one.
    pub(crate) fn written(&self) -> (String, Option<char>) {
        let has_wildcard = |piece: &Piece| match piece {
            Piece::Text(text) => text.contains(['%', '_']),
            Piece::Any | Piece::One => false,
        };
        let escape = self.0.iter().any(has_wildcard).then_some(ESCAPE);
        let mut written = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Any => written.push('%'),
                Piece::One => written.push('_'),
                Piece::Text(text) => text.chars().for_each(|c| {
                    let is_escaped = escape.is_some() && matches!(c, '%' | '_' | ESCAPE);
                    written.extend(is_escaped.then_some(ESCAPE));
                    written.push(c);
                }),
            }
        }
        (written, escape)
    }

    /// The pattern, ready to be matched.
    pub(crate) fn compiled(&self) -> Like {
        let parts = self.0.split(|piece| *piece == Piece::Any);
        let parts = parts.filter(|pieces| !pieces.is_empty()).map(Section::of).collect();
        let is_any = |piece: Option<&Piece>| piece == Some(&Piece::Any);
        Like { parts, has_start: !is_any(self.0.first()), has_end: !is_any(self.0.last()) }
    }
}

/// A pattern that is ready to be matched.
#[derive(Debug, Clone)]
pub(crate) struct Like {
    /// What stands between two `%`.
    parts: Vec<Section>,
    /// The first part stands at the start of the value.
    has_start: bool,
    /// The last part stands at the end of the value.
    has_end: bool,
}

#[derive(Debug, Clone)]
enum Section {
    Text(Box<str>),
    /// `None` is any character.
    Mixed(Box<[Option<char>]>),
}

impl Like {
    /// The longest part with `_` that has to be searched, in characters.
    pub(crate) fn searched(&self) -> usize {
        let end = self.parts.len() - usize::from(self.has_end && !self.parts.is_empty());
        let searched = self.parts.iter().take(end).skip(usize::from(self.has_start));
        let longest = searched.map(|part| match part {
            Section::Text(_) => 0,
            Section::Mixed(characters) => characters.len(),
        });
        longest.max().unwrap_or(0)
    }

    /// Whether a value matches. Adds the number of characters to `steps` that were compared in
    /// searches for parts with `_`.
    pub(crate) fn matches(&self, value: &str, steps: &mut usize) -> bool {
        self.rest(value, steps).is_some()
    }

    fn rest<'a>(&self, mut value: &'a str, steps: &mut usize) -> Option<&'a str> {
        let mut parts = self.parts.as_slice();
        if parts.is_empty() {
            return (!self.has_start || value.is_empty()).then_some(value);
        }
        if self.has_start
            && let Some((first, others)) = parts.split_first()
        {
            value = first.at_start(value)?;
            if others.is_empty() && self.has_end {
                return value.is_empty().then_some(value);
            }
            parts = others;
        }
        if self.has_end
            && let Some((last, others)) = parts.split_last()
        {
            value = last.at_end(value)?;
            parts = others;
        }
        for part in parts {
            value = part.find(value, steps)?;
        }
        Some(value)
    }
}

impl Section {
    fn of(pieces: &[Piece]) -> Section {
        if let [Piece::Text(text)] = pieces {
            return Section::Text(text.as_str().into());
        }
        let mut characters = Vec::new();
        for piece in pieces {
            match piece {
                Piece::Text(text) => characters.extend(text.chars().map(Some)),
                Piece::Any | Piece::One => characters.push(None),
            }
        }
        Section::Mixed(characters.into())
    }

    /// Returns what follows this part at the start of a value.
    fn at_start<'a>(&self, value: &'a str) -> Option<&'a str> {
        match self {
            Section::Text(text) => value.strip_prefix(&**text),
            Section::Mixed(wanted) => {
                let mut found = value.chars();
                let fits = |wanted: &Option<char>| is_one(*wanted, found.next());
                wanted.iter().all(fits).then_some(found.as_str())
            }
        }
    }

    /// Returns what stands before this part at the end of a value.
    fn at_end<'a>(&self, value: &'a str) -> Option<&'a str> {
        match self {
            Section::Text(text) => value.strip_suffix(&**text),
            Section::Mixed(wanted) => {
                let mut found = value.chars();
                let fits = |wanted: &Option<char>| is_one(*wanted, found.next_back());
                wanted.iter().rev().all(fits).then_some(found.as_str())
            }
        }
    }

    /// Returns what follows the first place of this part.
    fn find<'a>(&self, value: &'a str, steps: &mut usize) -> Option<&'a str> {
        match self {
            Section::Text(text) => value.find(&**text).map(|at| &value[at + text.len()..]),
            Section::Mixed(wanted) => value.char_indices().find_map(|(at, c)| {
                let begins = is_one(wanted.first().copied().flatten(), Some(c));
                *steps += if begins { wanted.len() } else { 1 };
                if begins { self.at_start(&value[at..]) } else { None }
            }),
        }
    }
}

fn is_one(wanted: Option<char>, found: Option<char>) -> bool {
    found.is_some_and(|found| wanted.is_none_or(|wanted| wanted == found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write;

    fn like(value: &str, pattern: &str) -> bool {
        let pattern = Pattern::read(pattern, Some('!')).expect("a pattern");
        pattern.compiled().matches(value, &mut 0)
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
        assert_eq!(Pattern::read("a!b", Some('!')), None);
        assert_eq!(Pattern::read("a!", Some('!')), None);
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
        let like = Pattern::read(&pattern, None).expect("a pattern").compiled();
        assert!(!like.matches(&value, &mut steps));
        assert_eq!(like.searched(), 32);
        assert!(steps <= 32 * value.len(), "{steps}");
    }
}
