//! Scans a JSON header that is laid out as RocketMQ's Java client writes it.
//!
//! Invariant: the result is that of the JSON parser, or there is none. Other orders of the members,
//! spaces, and escapes other than the separators of properties are left to that parser.

use super::fields::{FIELDS_USUAL, Fields, Span};
use super::frame::{Encoding, Header};
use std::ops::Range;

pub(super) fn scan(json: &str) -> Option<Header> {
    let mut scanner = Scanner { json, at: 0 };
    scanner.skip(br#"{"code":"#)?;
    let code = scanner.number()?;
    scanner.skip(br#","extFields":{""#)?;
    let fields = scanner.fields()?;
    scanner.skip(br#""},"flag":"#)?;
    let flag = scanner.number()?;
    scanner.skip(br#","language":"JAVA","opaque":"#)?;
    let opaque = scanner.number()?;
    scanner.skip(br#","serializeTypeCurrentRPC":"JSON","version":"#)?;
    let version = scanner.number()?;
    let encoding = Encoding::Json;
    let language = "JAVA".into();
    let header = Header { encoding, code, opaque, flag, version, language, remark: None, fields };
    (scanner.rest() == b"}").then_some(header)
}

/// Marks the bytes that a JSON string must escape, by their highest bit. Only the lowest mark is exact.
fn special_bytes(word: [u8; 8]) -> u64 {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let word = u64::from_le_bytes(word);
    let equal = |byte: u8| (word ^ (ONES * u64::from(byte))).wrapping_sub(ONES);
    let control = word.wrapping_sub(ONES * u64::from(b' '));
    (control | equal(b'"') | equal(b'\\')) & !word & (ONES << 7)
}

struct Scanner<'a> {
    json: &'a str,
    at: usize,
}

impl Scanner<'_> {
    fn rest(&self) -> &[u8] {
        &self.json.as_bytes()[self.at..]
    }

    #[inline]
    fn skip<const N: usize>(&mut self, expected: &[u8; N]) -> Option<()> {
        (self.rest().first_chunk::<N>()? == expected).then(|| self.at += N)
    }

    fn number(&mut self) -> Option<i32> {
        if self.skip(b"0").is_some() {
            return Some(0);
        }
        let sign = if self.skip(b"-").is_some() { -1 } else { 1 };
        let mut number = 0i32;
        while let Some(digit) = self.rest().first().copied().filter(u8::is_ascii_digit) {
            number = number.checked_mul(10)?.checked_add(sign * i32::from(digit - b'0'))?;
            if number == 0 {
                return None;
            }
            self.at += 1;
        }
        (number != 0).then_some(number)
    }

    /// Advances to the next quote, backslash or control character. More than a word follows any field.
    #[inline]
    fn plain(&mut self) -> Option<Range<usize>> {
        let start = self.at;
        loop {
            let marks = special_bytes(*self.rest().first_chunk()?);
            if marks != 0 {
                self.at += marks.trailing_zeros() as usize / 8;
                return Some(start..self.at);
            }
            self.at += 8;
        }
    }

    /// Reads from the first name to the quote after the last value. The fields point into a copy of the
    /// header, and values with escapes are appended to that.
    fn fields(&mut self) -> Option<Fields> {
        let mut text = String::with_capacity(2 * self.json.len());
        text.push_str(self.json);
        let mut spans = Vec::with_capacity(FIELDS_USUAL);
        loop {
            let name = self.plain()?;
            self.skip(br#"":""#)?;
            let mut value = self.plain()?;
            if self.rest().first() == Some(&b'\\') {
                let start = text.len();
                text.push_str(&self.json[value]);
                while let Some(separator) = self.separator() {
                    text.push(separator);
                    let part = self.plain()?;
                    text.push_str(&self.json[part]);
                }
                value = start..text.len();
            }
            spans.push(Span::new(&text, name, value));
            if self.skip(br#"",""#).is_none() {
                return Some(Fields { text, spans });
            }
        }
    }

    fn separator(&mut self) -> Option<char> {
        let after_key = self.skip(br"\u0001").map(|()| '\u{1}');
        after_key.or_else(|| self.skip(br"\u0002").map(|()| '\u{2}'))
    }
}
