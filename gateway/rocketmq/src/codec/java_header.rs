//! Scans a JSON header that is laid out as RocketMQ's Java client writes it.
//!
//! Invariant: the result is that of the JSON parser, or there is none. Other orders of the members,
//! spaces, and escapes other than the separators of properties are left to that parser.

use super::fields::{FIELDS_CAPACITY, FieldSpan, HeaderFields};
use super::frame::{HeaderEncoding, RemotingHeader};
use std::ops::Range;

pub(super) fn scan(json: &str) -> Option<RemotingHeader> {
    let mut scanner = JsonHeaderScanner::new(json);
    let code = scanner.number_after(br#"{"code":"#)?;
    scanner.skip(br#","extFields":{""#)?;
    let fields = scanner.scan_fields()?;
    let flag = scanner.number_after(br#""},"flag":"#)?;
    let opaque = scanner.number_after(br#","language":"JAVA","opaque":"#)?;
    let version = scanner.scan_version()?;
    let encoding = HeaderEncoding::Json;
    let language = "JAVA".into();
    Some(RemotingHeader { encoding, code, opaque, flag, version, language, remark: None, fields })
}

/// Marks the bytes that a JSON string must escape, by their highest bit. Only the lowest mark is exact.
fn escape_byte_mask(word: [u8; 8]) -> u64 {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let word = u64::from_le_bytes(word);
    let equal = |byte: u8| (word ^ (ONES * u64::from(byte))).wrapping_sub(ONES);
    let control = word.wrapping_sub(ONES * u64::from(b' '));
    (control | equal(b'"') | equal(b'\\')) & !word & (ONES << 7)
}

/// A cursor in a JSON header. Its methods are always inlined, so that it stays in registers.
pub(super) struct JsonHeaderScanner<'a> {
    json: &'a str,
    rest: &'a [u8],
}

impl<'a> JsonHeaderScanner<'a> {
    pub(super) fn new(json: &'a str) -> JsonHeaderScanner<'a> {
        JsonHeaderScanner { json, rest: json.as_bytes() }
    }

    #[inline(always)]
    pub(super) fn skip<const N: usize>(&mut self, expected: &[u8; N]) -> Option<()> {
        let (found, rest) = self.rest.split_first_chunk::<N>()?;
        (found == expected).then(|| self.rest = rest)
    }

    /// Reads an integer in its shortest form, with so few digits that it cannot overflow.
    #[inline(always)]
    pub(super) fn number_after<T: TryFrom<i64>, const N: usize>(
        &mut self,
        before: &[u8; N],
    ) -> Option<T> {
        self.skip(before)?;
        if self.skip(b"0").is_some() {
            return T::try_from(0).ok();
        }
        let sign = if self.skip(b"-").is_some() { -1 } else { 1 };
        let digits = self.rest;
        let mut number = 0i64;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            number = number.wrapping_mul(10).wrapping_add(i64::from(digit - b'0'));
            self.rest = rest;
        }
        let count = digits.len() - self.rest.len();
        if !(1..=i64::MAX.ilog10() as usize).contains(&count) || digits[0] == b'0' {
            return None;
        }
        T::try_from(sign * number).ok()
    }

    /// Advances to the next quote, backslash or control character. More than 8 bytes follow any
    /// field.
    #[inline(always)]
    pub(super) fn scan_unescaped(&mut self) -> Option<Range<usize>> {
        let start = self.json.len() - self.rest.len();
        loop {
            let (word, rest) = self.rest.split_first_chunk()?;
            let marks = escape_byte_mask(*word);
            if marks != 0 {
                self.rest = &self.rest[marks.trailing_zeros() as usize / 8..];
                return Some(start..self.json.len() - self.rest.len());
            }
            self.rest = rest;
        }
    }

    #[inline(always)]
    pub(super) fn text_after<const N: usize>(&mut self, before: &[u8; N]) -> Option<&'a str> {
        self.skip(before)?;
        self.json.get(self.scan_unescaped()?)
    }

    /// Reads all that follows the member `opaque`.
    #[inline(always)]
    pub(super) fn scan_version(&mut self) -> Option<i32> {
        let version = self.number_after(br#","serializeTypeCurrentRPC":"JSON","version":"#)?;
        (self.rest == b"}").then_some(version)
    }

    /// Reads from the first name to the quote after the last value. The fields point into a copy of the
    /// header, and values with escapes are appended to that.
    #[inline(always)]
    fn scan_fields(&mut self) -> Option<HeaderFields> {
        let mut text = String::with_capacity(2 * self.json.len());
        text.push_str(self.json);
        let mut spans = Vec::with_capacity(FIELDS_CAPACITY);
        loop {
            let name = self.scan_unescaped()?;
            self.skip(br#"":""#)?;
            let mut value = self.scan_unescaped()?;
            if self.rest.first() == Some(&b'\\') {
                let start = text.len();
                text.push_str(&self.json[value]);
                while let Some(separator) = self.scan_property_separator() {
                    text.push(separator);
                    let part = self.scan_unescaped()?;
                    text.push_str(&self.json[part]);
                }
                value = start..text.len();
            }
            spans.push(FieldSpan::new(&text, name, value));
            if self.skip(br#"",""#).is_none() {
                return Some(HeaderFields { text, spans });
            }
        }
    }

    #[inline(always)]
    fn scan_property_separator(&mut self) -> Option<char> {
        let after_key = self.skip(br"\u0001").map(|()| '\u{1}');
        after_key.or_else(|| self.skip(br"\u0002").map(|()| '\u{2}'))
    }
}
