//! Turns bytes into characters, by the encoding that their byte order mark names.

use crate::{BOM, TextDecodeError};

/// The characters of a file, without a first BOM. `None` stands for bytes that cannot be decoded.
pub(crate) struct DecodedChars<'a> {
    pub(crate) characters: Box<dyn Iterator<Item = Option<char>> + 'a>,
    /// The file begins with the BOM of UTF-8.
    pub(crate) has_utf8_bom: bool,
}

pub(crate) fn decode(bytes: &[u8]) -> Result<DecodedChars<'_>, TextDecodeError> {
    let characters: Box<dyn Iterator<Item = Option<char>>> = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => return Err(TextDecodeError::Utf32),
        [0xff, 0xfe, rest @ ..] => Box::new(decode_utf16(rest, u16::from_le_bytes)),
        [0xfe, 0xff, rest @ ..] => Box::new(decode_utf16(rest, u16::from_be_bytes)),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => Box::new(decode_utf8(rest)),
    };
    let has_utf8_bom = bytes.starts_with(BOM.encode_utf8(&mut [0; 4]).as_bytes());
    Ok(DecodedChars { characters, has_utf8_bom })
}

/// Whether these first bytes of a file end with a line feed. In UTF-16, the byte 10 can also be
/// half of another character.
pub(crate) fn ends_with_line_feed(bytes: &[u8]) -> bool {
    let is_whole = bytes.len().is_multiple_of(2);
    match bytes {
        [0xff, 0xfe, ..] => is_whole && bytes.ends_with(b"\n\0"),
        [0xfe, 0xff, ..] => is_whole && bytes.ends_with(b"\0\n"),
        _ => bytes.ends_with(b"\n"),
    }
}

fn decode_utf8(bytes: &[u8]) -> impl Iterator<Item = Option<char>> {
    bytes.utf8_chunks().flat_map(|chunk| {
        let invalid = (!chunk.invalid().is_empty()).then_some(None);
        chunk.valid().chars().map(Some).chain(invalid)
    })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> impl Iterator<Item = Option<char>> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let half = (!rest.is_empty()).then_some(None);
    char::decode_utf16(pairs.iter().copied().map(unit)).map(Result::ok).chain(half)
}
