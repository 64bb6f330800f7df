//! CRC-32, the checksum of everything that RingMQ sends and stores.

use crc32fast::Hasher;
use std::sync::LazyLock;

/// A fresh hasher to clone. Creating one detects CPU features, which takes as long as checksumming
/// a short header.
static FRESH_HASHER: LazyLock<Hasher> = LazyLock::new(Hasher::new);

/// CRC-32 (IEEE 802.3) of `bytes`.
#[inline]
pub fn crc32(bytes: &[u8]) -> u32 {
    let mut hasher = FRESH_HASHER.clone();
    hasher.update(bytes);
    hasher.finalize()
}

/// CRC-32 of a header without bytes 8 to 11, which hold the checksum itself.
#[inline]
pub(crate) fn crc32_of_header<const BYTES: usize>(header: &[u8]) -> u32 {
    // Only the first sixteen bytes are copied. A CPU stalls when it loads what several stores have
    // just written.
    let mut first = [0; 12];
    first[..8].copy_from_slice(&header[..8]);
    first[8..].copy_from_slice(&header[12..16]);
    let mut hasher = FRESH_HASHER.clone();
    hasher.update(&first);
    hasher.update(&header[16..BYTES]);
    hasher.finalize()
}

/// For each of the eight bytes before the last four of an input: how a difference in that byte
/// changes the checksum. CRC-32 is linear, so this depends only on the difference and its position.
static DIFFERENCE_TABLES: [[u32; 256]; 8] = {
    /// The polynomial of CRC-32, with reflected bits.
    const POLYNOMIAL: u32 = 0xedb8_8320;
    let mut one = [0u32; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = (crc >> 1) ^ ((crc & 1) * POLYNOMIAL);
            bit += 1;
        }
        one[byte] = crc;
        byte += 1;
    }
    let mut all = [[0; 256]; 8];
    byte = 0;
    while byte < 256 {
        let mut crc = one[byte];
        let mut behind = 0;
        while behind < 12 {
            if behind >= 4 {
                all[11 - behind][byte] = crc;
            }
            crc = (crc >> 8) ^ one[(crc & 0xff) as usize];
            behind += 1;
        }
        byte += 1;
    }
    all
};

/// Returns the XOR of the checksums of two inputs that differ only in the eight bytes before the
/// last four. `difference` is the XOR of these bytes, read as a little-endian number.
#[inline]
pub(crate) fn crc32_difference(difference: u64) -> u32 {
    let bytes = difference.to_le_bytes().into_iter().zip(&DIFFERENCE_TABLES);
    bytes.fold(0, |crc, (byte, differences)| crc ^ differences[usize::from(byte)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_difference_follows_from_the_input_difference() {
        let text: Vec<u8> = (0..28).map(|at| at * 9 + 1).collect();
        for difference in [0, 1, 0x80, 1 << 63, 0x0123_4567_89ab_cdef, u64::MAX] {
            let mut other = text.clone();
            for (byte, with) in other[16..24].iter_mut().zip(difference.to_le_bytes()) {
                *byte ^= with;
            }
            assert_eq!(crc32(&other), crc32(&text) ^ crc32_difference(difference));
        }
    }

    #[test]
    fn checksums_match_crc32fast() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926, "the check value of CRC-32");
        let bytes: Vec<u8> = (0..4096u32).map(|at| (at * 31) as u8).collect();
        for length in (0..300).chain([1000, 4096]) {
            assert_eq!(crc32(&bytes[..length]), crc32fast::hash(&bytes[..length]), "{length}");
        }
        let mut hasher = Hasher::new();
        hasher.update(&bytes[..8]);
        hasher.update(&bytes[12..128]);
        let expected = hasher.finalize();
        assert_eq!(crc32_of_header::<128>(&bytes[..128]), expected);
    }
}
