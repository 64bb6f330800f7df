//! Bodies that RocketMQ's clients compressed. They are stored uncompressed, or in the one format
//! that all clients of RingMQ read.
//!
//! Invariant: decompression stops at the maximum body size, however small the input is.

use bytes::Bytes;
use ringmq::Message;
use std::io::Read;

/// The body is compressed.
pub(crate) const COMPRESSED: i32 = 1;
/// The flag bits with the compression type.
const TYPE_MASK: i32 = 7 << 8;

/// Decompresses a body as the message's system flags say.
pub fn decompress(flags: i32, body: Bytes) -> Result<Bytes, String> {
    if flags & COMPRESSED == 0 {
        return Ok(body);
    }
    match (flags & TYPE_MASK) >> 8 {
        // Older clients do not say that it is zlib.
        0 | 3 => decompress_zlib(&body),
        1 => decompress_lz4(&body),
        2 => decompress_zstd(&body),
        other => Err(format!("the body is compressed in an unknown way ({other})")),
    }
}

/// Decompresses a body whose format is detected from its magic bytes.
pub(crate) fn decompress_by_magic(body: &[u8]) -> Result<Bytes, String> {
    match body {
        [0x1F, 0x8B, ..] => read_bounded("gzip", flate2::read::MultiGzDecoder::new(body)),
        [0x78, ..] => decompress_zlib(body),
        [0x04, 0x22, 0x4D, 0x18, ..] => decompress_lz4(body),
        [0x28, 0xB5, 0x2F, 0xFD, ..] => decompress_zstd(body),
        _ => Err("the body is not gzip, zlib, LZ4 or zstd".to_owned()),
    }
}

fn decompress_zlib(body: &[u8]) -> Result<Bytes, String> {
    read_bounded("zlib", flate2::read::ZlibDecoder::new(body))
}

fn decompress_lz4(body: &[u8]) -> Result<Bytes, String> {
    read_bounded("LZ4", lz4_flex::frame::FrameDecoder::new(body))
}

fn decompress_zstd(body: &[u8]) -> Result<Bytes, String> {
    let decoder = zstd::stream::read::Decoder::with_buffer(body);
    read_bounded("zstd", decoder.map_err(|error| corrupt_body_error("zstd", error))?)
}

fn corrupt_body_error(kind: &str, error: impl std::fmt::Display) -> String {
    format!("the body is not valid {kind}: {error}")
}

fn read_bounded(kind: &str, decoder: impl Read) -> Result<Bytes, String> {
    let max = Message::BODY_BYTES_MAX;
    let mut body = Vec::new();
    decoder
        .take(max as u64 + 1)
        .read_to_end(&mut body)
        .map_err(|error| corrupt_body_error(kind, error))?;
    if body.len() > max {
        return Err(format!("the unpacked body has more than {max} bytes, which is the limit"));
    }
    Ok(body.into())
}
