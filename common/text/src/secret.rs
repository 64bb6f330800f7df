//! Passwords and keys in files.
//!
//! Invariant: a UTF-8 file is not changed, so its [`BOM`](crate::BOM) stays the first character. The
//! BOM is a part of a cluster key, which encrypts stored access keys, and of no other secret.

use crate::UNKNOWN_ENCODING;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

/// Maximum number of bytes that are read of a password.
pub const PASSWORD_BYTES_MAX: u64 = 4096;

/// Decodes a secret. Its line ends stay as they are.
pub fn decode_exact(bytes: &[u8]) -> io::Result<String> {
    let secret = match bytes {
        // The BOM of UTF-32.
        [0xff, 0xfe, 0, 0, ..] => None,
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).ok(),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).ok(),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    secret.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, UNKNOWN_ENCODING))
}

/// Reads the password in the first line of a file.
pub fn read_password_file(path: &Path) -> io::Result<String> {
    read_password(BufReader::new(File::open(path)?))
}

/// Reads a password from the first line, and leaves the other lines to the next reader.
pub fn read_password(source: impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in io::Read::bytes(source.take(PASSWORD_BYTES_MAX)) {
        line.push(byte?);
        // In UTF-16, the byte 10 can also be half of another character.
        let is_complete = match line[..] {
            [0xff, 0xfe, ..] => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            [0xfe, 0xff, ..] => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
            _ => line.ends_with(b"\n"),
        };
        if is_complete {
            break;
        }
    }
    Ok(decode_exact(&line)?.trim_end_matches(['\r', '\n']).to_owned())
}
