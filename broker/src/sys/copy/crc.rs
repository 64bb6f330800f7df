//! CRC-32 with carry-less multiplications over 128 bits, in few instructions.
//!
//! The checksum is the remainder of a polynomial. A multiplication can move bytes to the end of the
//! input, where they are added without changing it ("Fast CRC Computation for Generic Polynomials
//! Using PCLMULQDQ Instruction", Gopal et al., Intel 2009). `crc32fast` does the same with SSE
//! instructions, and processes the last bytes by table. When another thread uses the same CPU, an
//! executor gets half of the instructions a cycle, and then their number matters.

use std::arch::x86_64::{
    __m128i, _mm_and_si128, _mm_blendv_epi8, _mm_clmulepi64_si128, _mm_cvtsi32_si128,
    _mm_extract_epi32, _mm_loadu_si128, _mm_set_epi64x, _mm_shuffle_epi8, _mm_srli_si128,
    _mm_xor_si128,
};
use std::sync::LazyLock;

pub(super) const LANE: usize = size_of::<__m128i>();
/// Lanes that are folded at once: as many as a CPU multiplies while it waits for the first result.
const FOLD_LANES: usize = 4;

/// Constants for the multiplications. They are read from memory, because the compiler would build
/// literals anew each time.
pub(super) struct CrcFactors {
    /// `by[n]` folds a lane forward by `n` lanes.
    pub(super) fold_by_lanes: [__m128i; 2 * FOLD_LANES],
    /// Folds 64 bits into the 32 that follow them.
    fold_64: __m128i,
    /// The polynomial, and its inverse.
    polynomial: __m128i,
    low_32_bits: __m128i,
    has_avx512: bool,
}

/// The CRC constants, or `None` if the CPU has no carry-less multiplication.
pub(super) static FACTORS: LazyLock<Option<CrcFactors>> = LazyLock::new(|| {
    let can = is_x86_feature_detected!("avx") && is_x86_feature_detected!("pclmulqdq");
    let pair = |low: u64, high: u64| {
        // SAFETY: SSE2 is part of every x86-64.
        unsafe { _mm_set_epi64x(high.cast_signed(), low.cast_signed()) }
    };
    let by = |lanes: usize| {
        let bits = (8 * LANE * lanes) as u32;
        pair(
            x_power_mod_polynomial(bits + 32),
            if lanes == 0 { 0 } else { x_power_mod_polynomial(bits - 32) },
        )
    };
    can.then(|| CrcFactors {
        fold_by_lanes: std::array::from_fn(by),
        fold_64: pair(x_power_mod_polynomial(64), 0),
        // With bits reflected. The inverse is x^64 divided by the polynomial.
        polynomial: pair(0x1_db71_0641, 0x1_f701_1641),
        low_32_bits: pair(0xffff_ffff, 0),
        has_avx512: is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512vl"),
    })
});

/// Returns x to the power of `bits`, modulo the polynomial of CRC-32, with bits reflected and moved
/// by one as a multiplication needs it.
fn x_power_mod_polynomial(bits: u32) -> u64 {
    const POLYNOMIAL: u32 = 0x04c1_1db7;
    let step = |power: u32| (power << 1) ^ (POLYNOMIAL * (power >> 31));
    let power = (0..bits).fold(1, |power, _| step(power));
    u64::from(power.reverse_bits()) << 1
}

/// Returns the CRC-32 of `input`.
pub(super) fn crc32(input: &[u8]) -> u32 {
    match FACTORS.as_ref() {
        // SAFETY: these CPU features were detected.
        Some(factors) if factors.has_avx512 => unsafe { crc32_avx512(input, factors) },
        // SAFETY: as above.
        Some(factors) => unsafe { crc32_clmul::<false>(input, factors) },
        None => ringmq_schema::checksum::crc32(input),
    }
}

/// Does the same as [`crc32_clmul`], with instructions that add three numbers at once.
#[target_feature(enable = "avx,pclmulqdq,avx512f,avx512vl")]
fn crc32_avx512(input: &[u8], factors: &CrcFactors) -> u32 {
    crc32_clmul::<true>(input, factors)
}

/// Computes the CRC-32 by folding. Inlined into each caller, so that it is compiled with the
/// caller's instructions.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
fn crc32_clmul<const AVX512: bool>(input: &[u8], factors: &CrcFactors) -> u32 {
    let (lanes, tail) = input.as_chunks::<LANE>();
    let (folded, rest) = lanes.as_chunks::<FOLD_LANES>();
    let ([begin, more @ ..], Some(end)) = (folded, input.last_chunk()) else {
        return ringmq_schema::checksum::crc32(input);
    };
    let mut sums = begin.map(|bytes| lane(&bytes));
    sums[0] = _mm_xor_si128(sums[0], initial_value());
    for next in more {
        for (sum, next) in sums.iter_mut().zip(next) {
            *sum = _mm_xor_si128(fold_lane(*sum, factors.fold_by_lanes[FOLD_LANES]), lane(next));
        }
    }
    let [a, b, c, d] = sums;
    let fold_into =
        |sum, next| _mm_xor_si128(fold_lane(sum, factors.fold_by_lanes[FOLD_LANES]), lane(next));
    let [a, b, c, d] = match rest {
        [] => sums,
        [e] => [b, c, d, fold_into(a, e)],
        [e, f] => [c, d, fold_into(a, e), fold_into(b, f)],
        [e, f, g, ..] => [d, fold_into(a, e), fold_into(b, f), fold_into(c, g)],
    };
    let [a, b, c] = [
        fold_lane(a, factors.fold_by_lanes[3]),
        fold_lane(b, factors.fold_by_lanes[2]),
        fold_lane(c, factors.fold_by_lanes[1]),
    ];
    let mut sum = _mm_xor_si128(_mm_xor_si128(a, b), _mm_xor_si128(c, d));
    if !tail.is_empty() {
        // As many bytes as are left over move from the front of the accumulator to a lane before
        // it, so that the last sixteen bytes of the input are whole again.
        let mask = |at: usize| lane(SHIFT_MASKS[at..].first_chunk().unwrap_or(&[0; LANE]));
        let shifted_out = mask(tail.len());
        let kept = mask(LANE + tail.len());
        let last = _mm_blendv_epi8(_mm_shuffle_epi8(sum, kept), lane(end), kept);
        sum = _mm_xor_si128(
            fold_lane(_mm_shuffle_epi8(sum, shifted_out), factors.fold_by_lanes[1]),
            last,
        );
    }
    reduce_to_crc32(sum, factors)
}

/// For `_mm_shuffle_epi8`: a lane between zeros. Read from [`LANE`] on, it leaves a lane in place.
/// Read from an earlier or later place, it moves the lane.
static SHIFT_MASKS: [u8; 3 * LANE] = {
    let mut moves = [0x80; 3 * LANE];
    let mut at = 0;
    while at < LANE {
        moves[LANE + at] = at as u8;
        at += 1;
    }
    moves
};

#[inline(always)]
pub(super) fn lane(bytes: &[u8; LANE]) -> __m128i {
    // SAFETY: it is as long as a lane; such loads need no alignment.
    unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
}

/// The CRC's initial value, which is XORed into the first bytes of the input.
#[inline]
#[target_feature(enable = "avx")]
pub(super) fn initial_value() -> __m128i {
    _mm_cvtsi32_si128(!0)
}

/// Folds a lane forward by the distance that the factor `by` encodes.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
pub(super) fn fold_lane(lane: __m128i, by: __m128i) -> __m128i {
    let low = _mm_clmulepi64_si128::<0x00>(lane, by);
    _mm_xor_si128(low, _mm_clmulepi64_si128::<0x11>(lane, by))
}

/// Returns the CRC-32 of an input that was folded into its last lane.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
pub(super) fn reduce_to_crc32(sum: __m128i, factors: &CrcFactors) -> u32 {
    let low = |lane| _mm_and_si128(lane, factors.low_32_bits);
    let folded = _mm_clmulepi64_si128::<0x10>(sum, factors.fold_by_lanes[1]);
    let sum = _mm_xor_si128(folded, _mm_srli_si128::<8>(sum));
    let folded = _mm_clmulepi64_si128::<0x00>(low(sum), factors.fold_64);
    let sum = _mm_xor_si128(folded, _mm_srli_si128::<4>(sum));
    // Barrett's reduction: as in the paper.
    let product = _mm_clmulepi64_si128::<0x10>(low(sum), factors.polynomial);
    let product = _mm_clmulepi64_si128::<0x00>(low(product), factors.polynomial);
    !_mm_extract_epi32::<1>(_mm_xor_si128(product, sum)).cast_unsigned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_the_reference_implementation() {
        let input: Vec<u8> = (0..5000u32).map(|at| ((at * at) >> 5) as u8 | 1).collect();
        for (at, bytes) in (0..400).chain([1024, 1056, 4096, 4900]).enumerate() {
            let input = &input[at % 64..][..bytes];
            let expected = ringmq_schema::checksum::crc32(input);
            assert_eq!(crc32(input), expected, "{bytes} bytes");
            if let Some(factors) = FACTORS.as_ref() {
                // SAFETY: there are factors where the CPU has the features.
                assert_eq!(
                    unsafe { crc32_clmul::<false>(input, factors) },
                    expected,
                    "{bytes} bytes without AVX-512"
                );
            }
        }
    }
}
