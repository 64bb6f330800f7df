//! Decompresses message bodies, for consumers and for filter functions. The client compresses them, and
//! has the tests of both directions.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariant: a compressed body cannot make its reader allocate more than the reader's limit.

#![forbid(unsafe_code)]

use lz4_flex::block::decompress_into;
use ringmq_schema::record::{FLAG_COMPRESSION_LZ4, FLAG_COMPRESSION_MASK, FLAG_COMPRESSION_ZSTD};

/// Why the body of a record was not decompressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The decompressed body would exceed the limit.
    #[error("its body has {bytes} bytes; at most {max} are allowed")]
    TooLong {
        /// The decompressed length.
        bytes: u64,
        /// The maximum length.
        max: usize,
    },
    /// The body is corrupt, or exceeds the limit without stating its length.
    #[error("its compressed body is corrupt")]
    Corrupt,
    /// The record's flags name an unknown codec.
    #[error("its body is compressed in an unknown way ({0:#x})")]
    UnknownCodec(u16),
}

/// Decompresses the body of a record with these flags to at most `max` bytes; `None` if it is not
/// compressed.
#[inline]
pub fn decompress(flags: u16, stored: &[u8], max: usize) -> Result<Option<Vec<u8>>, Error> {
    match flags & FLAG_COMPRESSION_MASK {
        0 => Ok(None),
        FLAG_COMPRESSION_LZ4 => decompress_lz4(stored, max).map(Some),
        FLAG_COMPRESSION_ZSTD => decompress_zstd(stored, max).map(Some),
        other => Err(Error::UnknownCodec(other)),
    }
}

fn decompress_lz4(stored: &[u8], max: usize) -> Result<Vec<u8>, Error> {
    let (length, rest) = stored.split_first_chunk().ok_or(Error::Corrupt)?;
    let bytes = u32::from_le_bytes(*length) as usize;
    check_length(bytes as u64, max)?;
    let mut body = vec![0; bytes];
    match decompress_into(rest, &mut body) {
        Ok(found) if found == bytes => Ok(body),
        _ => Err(Error::Corrupt),
    }
}

fn decompress_zstd(stored: &[u8], max: usize) -> Result<Vec<u8>, Error> {
    // A compressor that streams does not know the length in advance.
    check_length(zstd::decompressed_size(stored).unwrap_or_default(), max)?;
    let mut body = zstd::bulk::decompress(stored, max).map_err(|_| Error::Corrupt)?;
    body.shrink_to_fit();
    Ok(body)
}

fn check_length(bytes: u64, max: usize) -> Result<(), Error> {
    if bytes > max as u64 { Err(Error::TooLong { bytes, max }) } else { Ok(()) }
}
