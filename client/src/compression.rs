//! Compression of message bodies. They are sent and stored compressed.
//!
//! Invariants:
//! - a compressed body cannot make its reader allocate more than the longest body;
//! - a body that does not shrink by an eighth is sent uncompressed.

use crate::message::Message;
use bytes::Bytes;
use lz4_flex::block::compress_prepend_size;
use ringmq_schema::limits::BODY_BYTES_MAX;
use ringmq_schema::record::{FLAG_COMPRESSION_LZ4, FLAG_COMPRESSION_ZSTD};

/// Shorter bodies are not worth the time. RocketMQ calls this limit `compressMsgBodyOverHowmuch`.
pub(crate) const COMPRESS_THRESHOLD_BYTES: usize = 4 << 10;

/// How a producer compresses message bodies of 4 KiB and more, if they shrink by at least an eighth.
/// Consumers receive them decompressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Compression {
    /// No compression.
    None,
    /// LZ4, which every consumer reads.
    #[default]
    Lz4,
    /// Zstandard. Bodies become smaller than with LZ4, and take more CPU.
    ///
    /// Consumers that were built before this crate could read it leave such messages out, and
    /// report them as corrupt. So update all consumers of a topic first.
    Zstd,
}

impl Compression {
    /// Compresses the body if it shrinks enough. A body beyond the limit stays as it is, and is
    /// rejected later.
    pub(crate) fn compress_body(self, message: &mut Message) {
        if !(COMPRESS_THRESHOLD_BYTES..=BODY_BYTES_MAX).contains(&message.body.len()) {
            return;
        }
        let (compressed, flag) = match self {
            Compression::None => return,
            Compression::Lz4 => (compress_prepend_size(&message.body), FLAG_COMPRESSION_LZ4),
            Compression::Zstd => {
                // It fails only without memory for its tables.
                let level = zstd::DEFAULT_COMPRESSION_LEVEL;
                let Ok(compressed) = zstd::bulk::compress(&message.body, level) else { return };
                (compressed, FLAG_COMPRESSION_ZSTD)
            }
        };
        if compressed.len() <= message.body.len() / 8 * 7 {
            message.body = compressed.into();
            message.compression_flag = flag;
        }
    }
}

/// Decompresses the body of a record with these flags; `None` if it is not compressed.
pub(crate) fn decompress_body(flags: u16, stored: &[u8]) -> Result<Option<Bytes>, String> {
    let body = ringmq_compression::decompress(flags, stored, BODY_BYTES_MAX);
    Ok(body.map_err(|error| error.to_string())?.map(Bytes::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::record::FLAG_COMPRESSION_MASK;
    use std::io::Write;

    const CODECS: [Compression; 2] = [Compression::Lz4, Compression::Zstd];

    /// An xorshift sequence, whose bytes are incompressible.
    fn random() -> impl Iterator<Item = u64> {
        let mut state = 1u64;
        std::iter::repeat_with(move || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        })
    }

    fn compressed_message(compression: Compression, body: &[u8]) -> Message {
        let mut compressed = Message::new("t", body.to_vec());
        compression.compress_body(&mut compressed);
        compressed
    }

    #[test]
    fn only_compressible_bodies_are_compressed_and_they_round_trip() {
        let text = "a line that repeats itself\n".repeat(1000);
        for compression in CODECS {
            let compressed = compressed_message(compression, text.as_bytes());
            assert!(compressed.body.len() < text.len() / 20);
            let back = decompress_body(compressed.compression_flag, &compressed.body).unwrap();
            assert_eq!(back.as_deref(), Some(text.as_bytes()));
            let noise: Vec<u8> = random().map(|number| number as u8).take(8192).collect();
            for body in [noise, vec![7; COMPRESS_THRESHOLD_BYTES - 1], vec![0; BODY_BYTES_MAX + 1]]
            {
                let sent = compressed_message(compression, &body);
                assert!(sent.body == body && sent.compression_flag == 0);
                assert_eq!(decompress_body(0, &sent.body), Ok(None));
            }
        }
        assert_eq!(compressed_message(Compression::None, &[7; 1 << 20]).compression_flag, 0);
    }

    #[test]
    fn random_bodies_round_trip_and_corrupt_ones_stay_within_the_limit() {
        let mut numbers = random();
        let mut next = |below: usize| numbers.next().unwrap() as usize % below;
        for round in 0..400 {
            // Repeated pieces of a few letters: each body shrinks by another factor.
            let length = COMPRESS_THRESHOLD_BYTES + next(60_000);
            let letters = 2 + next(6);
            let mut body: Vec<u8> = Vec::new();
            while body.len() < length {
                let piece: Vec<u8> = (0..1 + next(40)).map(|_| next(letters) as u8).collect();
                body.extend(piece.repeat(1 + next(9)));
            }
            let compressed = compressed_message(CODECS[round % 2], &body);
            assert_ne!(compressed.compression_flag, 0);
            let back =
                decompress_body(compressed.compression_flag, &compressed.body).unwrap().unwrap();
            assert!(back == body, "round {round}");
            let mut corrupt = compressed.body.to_vec();
            for _ in 0..20 {
                let at = next(corrupt.len());
                corrupt[at] = next(256) as u8;
                if let Ok(read) = decompress_body(compressed.compression_flag, &corrupt) {
                    assert!(read.unwrap().len() <= BODY_BYTES_MAX);
                }
            }
            let cut = &compressed.body[..1 + next(compressed.body.len() - 1)];
            assert!(
                decompress_body(compressed.compression_flag, cut).unwrap_err().contains("corrupt")
            );
        }
    }

    #[test]
    fn a_manipulated_body_takes_no_memory_and_is_reported() {
        let lz4 = |stored: &[u8]| decompress_body(FLAG_COMPRESSION_LZ4, stored).unwrap_err();
        let compressed = compress_prepend_size(&[7; 10_000]);
        assert!(lz4(&u32::MAX.to_le_bytes()).contains("4294967295 bytes; at most"));
        for corrupt in [&compressed[..3], &compressed[..20], &[9, 0, 0, 0, 255, 255, 255]] {
            assert!(lz4(corrupt).contains("corrupt"));
        }
        let mut longer = compressed.clone();
        let mut shorter = compressed;
        longer[0] += 1;
        shorter[0] -= 1;
        assert!(lz4(&longer).contains("corrupt") && lz4(&shorter).contains("corrupt"));
        assert!(decompress_body(FLAG_COMPRESSION_MASK, &[]).unwrap_err().contains("unknown way"));
    }

    #[test]
    fn the_limit_holds_for_zstd_with_and_without_a_length() {
        let zstd = |stored: &[u8]| decompress_body(FLAG_COMPRESSION_ZSTD, stored);
        let long = vec![0; BODY_BYTES_MAX + 1];
        let with_length = |body: &[u8]| zstd::bulk::compress(body, 1).unwrap();
        let without = |body: &[u8]| {
            let mut writer = zstd::Encoder::new(Vec::new(), 1).unwrap();
            writer.write_all(body).unwrap();
            writer.finish().unwrap()
        };
        assert!(zstd(&with_length(&long)).unwrap_err().contains("4194305 bytes; at most 4194304"));
        assert!(zstd(&without(&long)).unwrap_err().contains("corrupt"));
        for longest in [with_length(&long[1..]), without(&long[1..])] {
            assert!(zstd(&longest).unwrap().unwrap() == long[1..]);
        }
    }
}
