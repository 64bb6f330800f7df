//! Passwords and keys in files.
//!
//! Invariant: a UTF-8 file gives the secret that it gave in release 0.2.0, because stored password
//! hashes and the other servers of a cluster depend on it. So a UTF-8 [`BOM`] stays its first
//! character, and callers decide what it means.

use crate::decode::{DecodedChars, decode, ends_with_line_feed};
use crate::{BOM, TextDecodeError};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;

/// Maximum number of bytes that are read of a password.
pub const PASSWORD_BYTES_MAX: u64 = 4096;

/// Decodes a secret. Its line ends stay as they are.
pub fn decode_exact(bytes: &[u8]) -> Result<String, TextDecodeError> {
    let DecodedChars { characters, has_utf8_bom } = decode(bytes)?;
    let mut secret = String::from_iter(has_utf8_bom.then_some(BOM));
    for character in characters {
        match character {
            Some(character) => secret.push(character),
            None => {
                return Err(TextDecodeError::UnknownEncodingInLine(
                    1 + secret.matches('\n').count(),
                ));
            }
        }
    }
    Ok(secret)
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
        if ends_with_line_feed(&line) {
            break;
        }
    }
    Ok(decode_exact(&line)?.trim_end_matches(['\r', '\n']).to_owned())
}
