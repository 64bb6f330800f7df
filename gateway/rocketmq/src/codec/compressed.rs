//! Bodies that RocketMQ's clients compressed. They are stored uncompressed, or in the one way that
//! all clients of RingMQ read.
//!
//! Invariant: no more than the longest body is ever unpacked, however small the packed one is.

use bytes::Bytes;
use ringmq::Message;
use std::io::Read;

/// The body is compressed.
pub(crate) const COMPRESSED: i32 = 1;
/// Where the flags of a message say how.
const KIND: i32 = 7 << 8;

/// Returns the body of a message with these flags as its producer had it.
pub fn unpack(flags: i32, body: Bytes) -> Result<Bytes, String> {
    if flags & COMPRESSED == 0 {
        return Ok(body);
    }
    match (flags & KIND) >> 8 {
        // Older clients do not say that it is zlib.
        0 | 3 => zlib(&body),
        1 => lz4(&body),
        2 => zstd(&body),
        other => Err(format!("the body is compressed in an unknown way ({other})")),
    }
}

/// Returns a body that is compressed in the way which its first bytes tell, as its producer had it.
pub(crate) fn unpack_by_mark(body: &[u8]) -> Result<Bytes, String> {
    match body {
        [0x1F, 0x8B, ..] => read("gzip", flate2::read::MultiGzDecoder::new(body)),
        [0x78, ..] => zlib(body),
        [0x04, 0x22, 0x4D, 0x18, ..] => lz4(body),
        [0x28, 0xB5, 0x2F, 0xFD, ..] => zstd(body),
        _ => Err("the body is not gzip, zlib, LZ4 or zstd".to_owned()),
    }
}

fn zlib(body: &[u8]) -> Result<Bytes, String> {
    read("zlib", flate2::read::ZlibDecoder::new(body))
}

fn lz4(body: &[u8]) -> Result<Bytes, String> {
    read("LZ4", lz4_flex::frame::FrameDecoder::new(body))
}

fn zstd(body: &[u8]) -> Result<Bytes, String> {
    let decoder = zstd::stream::read::Decoder::with_buffer(body);
    read("zstd", decoder.map_err(|error| damaged("zstd", error))?)
}

fn damaged(kind: &str, error: impl std::fmt::Display) -> String {
    format!("the body is not valid {kind}: {error}")
}

fn read(kind: &str, packed: impl Read) -> Result<Bytes, String> {
    let max = Message::BODY_BYTES_MAX;
    let mut body = Vec::new();
    packed.take(max as u64 + 1).read_to_end(&mut body).map_err(|error| damaged(kind, error))?;
    if body.len() > max {
        return Err(format!("the unpacked body has more than {max} bytes, which is the limit"));
    }
    Ok(body.into())
}
