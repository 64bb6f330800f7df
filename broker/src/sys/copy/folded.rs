//! Copies and computes a CRC-32 in one pass, with carry-less multiplications over 256 bits.
//!
//! The checksum is the remainder of a polynomial. The part of the input in front of 128 bytes can
//! be multiplied by a constant and added to them without changing it ("Fast CRC Computation for
//! Generic Polynomials Using PCLMULQDQ Instruction", Gopal et al., Intel 2009). So a long input
//! shrinks to its last 128 to 255 bytes, which `crc32fast` finishes.

use crc32fast::Hasher;
use std::arch::x86_64::{
    __m256i, _mm_cvtsi32_si128, _mm_stream_si64, _mm256_clmulepi64_epi128, _mm256_loadu_si256,
    _mm256_set_epi64x, _mm256_storeu_si256, _mm256_stream_si256, _mm256_xor_si256,
    _mm256_zextsi128_si256,
};
use std::sync::LazyLock;

/// Bytes of a word and of a vector.
const WORD: usize = 8;
const VECTOR: usize = 32;
/// Bytes that are folded at once.
const FOLD: usize = 4 * VECTOR;
/// Shorter inputs gain nothing.
const BYTES_MIN: usize = 2 * FOLD;
/// x^(1024 + 32) and x^(1024 - 32) modulo the polynomial of CRC-32, with bits reflected: they move
/// 16 bytes forward by [`FOLD`].
const FOLD_KEYS: [i64; 2] = [0x1_e88e_f372, 0x1_4a7f_e880];

/// Hasher for the bytes that remain after folding; `None` if the CPU cannot fold.
static REMAINDER_HASHER: LazyLock<Option<Hasher>> = LazyLock::new(|| {
    let can = is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq");
    // The CRC's initial value is already folded into the start of the input.
    can.then(|| Hasher::new_with_initial(!0))
});

/// Copies, and returns the CRC-32 of the first `crc_bytes` bytes. Returns `None`, and copies
/// nothing, if it would not pay or the CPU cannot do it.
pub(super) fn copy_with_crc(to: &mut [u8], from: &[u8], crc_bytes: usize) -> Option<u32> {
    let in_words = to.as_ptr().align_offset(WORD) == 0 && to.len().is_multiple_of(WORD);
    if crc_bytes < BYTES_MIN || !in_words {
        return None;
    }
    let mut hasher = REMAINDER_HASHER.clone()?;
    assert!(
        to.len() == from.len() && crc_bytes <= from.len(),
        "a copy is as long as what is copied"
    );
    let mut rest = [0; FOLD];
    // SAFETY: both CPU features were detected; the lengths and the alignment were checked.
    let folded = unsafe { copy_folded(to, from, crc_bytes, &mut rest) };
    hasher.update(&rest);
    // Checksum the tail from the source: reading it back from the copy would wait until all of the
    // copy has left the CPU.
    hasher.update(&from[folded..crc_bytes]);
    Some(hasher.finalize())
}

/// Copies everything, and folds a prefix of `from` into the [`FOLD`] bytes of `rest`. Returns the
/// length of that prefix, after which fewer than [`FOLD`] bytes remain to be checksummed.
///
/// # Safety
/// `to` is as long as `from`, whole words, and aligned to one; `crc_bytes` is at least [`FOLD`] and
/// at most as long.
#[target_feature(enable = "avx2,vpclmulqdq")]
unsafe fn copy_folded(
    to: &mut [u8],
    from: &[u8],
    crc_bytes: usize,
    rest: &mut [u8; FOLD],
) -> usize {
    let bytes = from.len();
    // Words up to an aligned vector: less than one.
    let head = to.as_ptr().align_offset(VECTOR).min(bytes);
    let to = to.as_mut_ptr();
    let from = from.as_ptr();
    // SAFETY: all that is called below stays within `bytes`, as each place says; loads need no
    // alignment.
    let load = |at: usize| unsafe { _mm256_loadu_si256(from.add(at).cast::<__m256i>()) };
    // SAFETY: as above; `at` is a multiple of a word from `to`, which is aligned to one.
    let copy_word = |at: usize| unsafe {
        _mm_stream_si64(to.add(at).cast(), from.add(at).cast::<i64>().read_unaligned());
    };
    // SAFETY: as above; `at` is `head` and a number of vectors from `to`, which is aligned to one
    // there.
    let copy = |at: usize| unsafe { _mm256_stream_si256(to.add(at).cast(), load(at)) };

    (0..head).step_by(WORD).for_each(copy_word);
    let mut copied = head;
    let mut at = FOLD;
    let fold_keys = _mm256_set_epi64x(FOLD_KEYS[1], FOLD_KEYS[0], FOLD_KEYS[1], FOLD_KEYS[0]);
    let first = _mm256_zextsi128_si256(_mm_cvtsi32_si128(!0));
    let mut sums = [_mm256_xor_si256(load(0), first), load(32), load(64), load(96)];
    // `copied` is `at - FOLD + head`: what is copied ends before `at + FOLD`.
    while at + FOLD <= crc_bytes {
        for (number, sum) in sums.iter_mut().enumerate() {
            copy(copied + number * VECTOR);
            let low = _mm256_clmulepi64_epi128::<0x00>(*sum, fold_keys);
            let high = _mm256_clmulepi64_epi128::<0x11>(*sum, fold_keys);
            *sum = _mm256_xor_si256(load(at + number * VECTOR), _mm256_xor_si256(low, high));
        }
        copied += FOLD;
        at += FOLD;
    }
    while copied + VECTOR <= bytes {
        copy(copied);
        copied += VECTOR;
    }
    (copied..bytes).step_by(WORD).for_each(copy_word);
    for (number, sum) in sums.into_iter().enumerate() {
        // SAFETY: `rest` has room for four vectors.
        unsafe { _mm256_storeu_si256(rest.as_mut_ptr().add(number * VECTOR).cast(), sum) };
    }
    at
}
