//! Reads text files as editors and shells save them.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark (BOM). [`secret`] reads passwords and keys, in
//! which every character counts. [`atomic_file`] replaces small files durably.
//!
//! Invariants:
//! - no encoding is guessed. Bytes of another one, such as GBK, become U+FFFD, so comments may have
//!   them. Whoever takes a value from the text rejects them with [`check_value`];
//! - no error shows a part of the file, which may be secret. Callers add the name of the file.

#![forbid(unsafe_code)]

pub mod atomic_file;
pub mod secret;

use std::path::Path;
use std::{fs, io};

/// The byte order mark.
pub const BOM: char = '\u{feff}';

const UNKNOWN_ENCODING: &str = "it is not valid UTF-8, or UTF-16 with a byte order mark: save the \
                                file as UTF-8, or convert it, as in `iconv -f GBK -t UTF-8`";

/// Reads a file with [`decode`].
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?)
}

/// Returns the text without BOMs, with `\n` at the ends of its lines, and with U+FFFD for bytes that
/// cannot be decoded. Binary files, UTF-32 and UTF-16 without a BOM are rejected for their NULs.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le_lossy(rest),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be_lossy(rest),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        let reason = format!("line {} has a NUL byte, so {UNKNOWN_ENCODING}", index + 1);
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    // Concatenated files may each begin with a BOM.
    Ok(text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect())
}

/// Like [`decode`], but rejects bytes that cannot be decoded. For formats without comments.
pub fn decode_strict(bytes: &[u8]) -> io::Result<String> {
    decode(secret::decode_exact(bytes)?.as_bytes())
}

/// Rejects a value that has lost characters to a wrong encoding.
pub fn check_value(value: &str) -> Result<(), String> {
    if value.contains([char::REPLACEMENT_CHARACTER, '\0']) {
        return Err(UNKNOWN_ENCODING.to_owned());
    }
    Ok(())
}
