//! Fills in a record's header, checksums it and copies it into the log, all in registers.
//!
//! A CPU can read sixteen bytes that several stores have just written only after those stores have
//! left it, and they leave after everything that was copied before them. A header that is patched
//! in memory, then checksummed and copied, would wait for memory twice.

use super::crc::{CrcFactors, FACTORS, LANE, fold_lane, initial_value, lane, reduce_to_crc32};
use super::prefetch;
use ringmq_core::AppendStamp;
use ringmq_schema::record::HEADER_BYTES;
use std::arch::x86_64::{
    __m128i, _mm_insert_epi32, _mm_insert_epi64, _mm_set_epi64x, _mm_setr_epi8, _mm_shuffle_epi8,
    _mm_slli_si128, _mm_storeu_si128, _mm_stream_si64, _mm_xor_si128,
};

const LANES: usize = HEADER_BYTES / LANE;
const WORD: usize = 8;

/// Copies the header with the stamp and its checksum. Returns `false`, and copies nothing, if the
/// CPU cannot do this.
pub(super) fn try_copy_stamped_header(
    to: &mut [u8; HEADER_BYTES],
    from: &[u8; HEADER_BYTES],
    stamp: &AppendStamp,
) -> bool {
    let factors = FACTORS.as_ref().filter(|_| to.as_ptr().align_offset(WORD) == 0);
    let Some(factors) = factors else { return false };
    // SAFETY: there are factors where the CPU has both features.
    unsafe {
        // Passed one by one, the stamp's fields stay in registers.
        copy_header_with_checksum(
            to,
            from,
            stamp.epoch,
            stamp.offset,
            stamp.position,
            stamp.store_ms,
            factors,
        );
    }
    true
}

#[target_feature(enable = "avx,pclmulqdq")]
fn copy_header_with_checksum(
    to: &mut [u8; HEADER_BYTES],
    from: &[u8; HEADER_BYTES],
    epoch: u32,
    offset: u64,
    position: u64,
    store_ms: i64,
    factors: &CrcFactors,
) {
    let mut lanes = [_mm_set_epi64x(position.cast_signed(), offset.cast_signed()); LANES];
    for at in [0, 1, 3, 4, 5, 6, 7] {
        lanes[at] = lane(&from.as_chunks().0[at]);
    }
    lanes[1] = _mm_insert_epi32::<3>(lanes[1], epoch.cast_signed());
    lanes[3] = _mm_insert_epi64::<0>(lanes[3], store_ms);
    // The checksum skips bytes 8 to 12, which hold it. Four leading zeros, which do not change a
    // CRC, pad the rest to whole lanes. The CRC's initial value goes into the first bytes after
    // them.
    let input = _mm_setr_epi8(-1, -1, -1, -1, 0, 1, 2, 3, 4, 5, 6, 7, 12, 13, 14, 15);
    let input =
        _mm_xor_si128(_mm_shuffle_epi8(lanes[0], input), _mm_slli_si128::<4>(initial_value()));
    let [_, between @ .., last] = lanes;
    let mut sum = _mm_xor_si128(fold_lane(input, factors.fold_by_lanes[LANES - 1]), last);
    for (lane, by) in between.into_iter().rev().zip(&factors.fold_by_lanes[1..]) {
        sum = _mm_xor_si128(sum, fold_lane(lane, *by));
    }
    lanes[0] = _mm_insert_epi32::<2>(lanes[0], reduce_to_crc32(sum, factors).cast_signed());
    if *prefetch::IS_FASTER {
        for (to, lane) in to.as_chunks_mut::<LANE>().0.iter_mut().zip(lanes) {
            // SAFETY: the chunk is as long as a lane; such stores need no alignment.
            unsafe { _mm_storeu_si128(to.as_mut_ptr().cast(), lane) };
        }
        return;
    }
    for (to, word) in
        to.as_chunks_mut::<WORD>().0.iter_mut().zip(lanes.iter().flat_map(|lane| words(*lane)))
    {
        // SAFETY: the chunk is a word, and aligned to one, as the first of them is.
        unsafe { _mm_stream_si64(to.as_mut_ptr().cast(), word) };
    }
}

fn words(lane: __m128i) -> [i64; 2] {
    // SAFETY: both are sixteen bytes, and any are numbers.
    unsafe { std::mem::transmute(lane) }
}
