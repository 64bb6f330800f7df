//! Reads text files as editors and shells save them.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark (BOM). [`DecodedText`] has no BOM, and its lines end
//! with `\n`. [`secret`] reads passwords and keys, in which every character counts.
//! [`atomic_file`] replaces small files durably.
//!
//! Invariants:
//! - no encoding is guessed. Bytes of another one, such as GBK or Latin-1, are accepted only where
//!   they cannot change a value, and are otherwise rejected with their line number;
//! - no error shows a part of the file, which may be secret. Callers add the name of the file.

#![forbid(unsafe_code)]

pub mod atomic_file;
mod decode;
pub mod secret;

use decode::{DecodedChars, decode};
use std::path::Path;
use std::{fmt, fs, io};

/// The byte order mark.
pub const BOM: char = '\u{feff}';

/// Replaces undecodable bytes to find out whether they matter. Like U+FFFD, it has three bytes in
/// UTF-8 and no meaning in any format.
const PROBE: &str = "\u{fffc}";

/// Why bytes are not accepted as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TextDecodeError {
    /// This line, counted from 1, has bytes of an unknown encoding.
    UnknownEncodingInLine(usize),
    /// This line has a NUL character.
    NulInLine(usize),
    /// The file has the BOM of UTF-32.
    Utf32,
}

impl fmt::Display for TextDecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TextDecodeError::UnknownEncodingInLine(line) => write!(
                f,
                "line {line} is not valid UTF-8 or UTF-16: save the file as UTF-8, or convert it, \
                 as in `iconv -f GBK -t UTF-8`"
            ),
            TextDecodeError::NulInLine(line) => write!(
                f,
                "line {line} has a NUL byte, so the file is binary, or UTF-16 without a byte order \
                 mark: save it as UTF-8"
            ),
            TextDecodeError::Utf32 => f.write_str("the file is UTF-32: save it as UTF-8"),
        }
    }
}

impl std::error::Error for TextDecodeError {}

impl From<TextDecodeError> for io::Error {
    fn from(error: TextDecodeError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// The decoded content of a text file.
#[derive(Debug, Clone)]
pub struct DecodedText {
    /// The text, with U+FFFD for bytes that cannot be decoded.
    text: String,
    /// The positions of the undecodable bytes in `text`, ascending.
    undecodable_positions: Vec<usize>,
}

impl DecodedText {
    /// Reads a file.
    pub fn read(path: &Path) -> io::Result<DecodedText> {
        Ok(DecodedText::decode(&fs::read(path)?)?)
    }

    /// Decodes the bytes of a file.
    pub fn decode(bytes: &[u8]) -> Result<DecodedText, TextDecodeError> {
        let DecodedChars { characters, .. } = decode(bytes)?;
        let mut decoded = DecodedText {
            text: String::with_capacity(bytes.len()),
            undecodable_positions: Vec::new(),
        };
        let mut previous = None;
        for character in characters {
            match character {
                Some('\0') => {
                    return Err(TextDecodeError::NulInLine(decoded.line_at(decoded.text.len())));
                }
                // Concatenated files may each start with a BOM.
                Some(BOM) if decoded.text.is_empty() || decoded.text.ends_with('\n') => {}
                Some('\n') if previous == Some('\r') => {}
                Some('\r') => decoded.text.push('\n'),
                Some(other) => decoded.text.push(other),
                None => {
                    decoded.undecodable_positions.push(decoded.text.len());
                    decoded.text.push(char::REPLACEMENT_CHARACTER);
                }
            }
            previous = character;
        }
        Ok(decoded)
    }

    /// Returns the text, if all of it could be decoded.
    pub fn strict(self) -> Result<String, TextDecodeError> {
        match self.undecodable_positions.first() {
            Some(at) => Err(TextDecodeError::UnknownEncodingInLine(self.line_at(*at))),
            None => Ok(self.text),
        }
    }

    /// Returns the text, if the undecodable bytes do not affect the result of `parse`. So comments
    /// may have any encoding, whatever their syntax is.
    pub fn lossy_if_harmless<T: PartialEq>(
        self,
        parse: impl Fn(&str) -> T,
    ) -> Result<String, TextDecodeError> {
        if self.undecodable_positions.is_empty() {
            return Ok(self.text);
        }
        let parsed = parse(&self.text);
        // True up to the first position that matters, and false from there on.
        let is_harmless_up_to = |last: &usize| {
            let mut probed = self.text.clone();
            for at in self.undecodable_positions.iter().take_while(|at| *at <= last) {
                probed.replace_range(*at..at + PROBE.len(), PROBE);
            }
            parse(&probed) == parsed
        };
        match self
            .undecodable_positions
            .get(self.undecodable_positions.partition_point(is_harmless_up_to))
        {
            Some(at) => Err(TextDecodeError::UnknownEncodingInLine(self.line_at(*at))),
            None => Ok(self.text),
        }
    }

    /// Returns the text with U+FFFD for what could not be decoded. For formats whose values are
    /// ASCII, and whose parsers reject anything else.
    pub fn lossy(self) -> String {
        self.text
    }

    fn line_at(&self, position: usize) -> usize {
        1 + self.text[..position].matches('\n').count()
    }
}
