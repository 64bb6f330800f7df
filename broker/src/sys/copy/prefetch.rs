//! Ordinary copies into prefetched cache lines, for CPUs on which non-temporal stores are slow.
//!
//! A block fills from its beginning to its end, so the destination of the next message is known.
//! Its lines are prefetched while that message is validated and checksummed.

use std::arch::x86_64::{_MM_HINT_ET0, _mm_prefetch};
use std::sync::LazyLock;

const CACHE_LINE: usize = 64;
/// Maximum bytes to prefetch. In longer copies the hardware prefetcher takes over.
const BYTES_MAX: usize = 2048;
/// Distance of the prefetched lines from what was copied: fetching a line takes as long as copying
/// several short records. With it, consecutive records of 224 bytes take 0.82 of the time that they
/// take without, and those of 1184 bytes 0.88.
const DISTANCE_BYTES: usize = 2048;

/// Whether prefetching beats non-temporal stores. It does on Skylake and Cascade Lake servers: CPUs
/// with AVX-512 and without carry-less multiplications of vectors.
pub(super) static IS_FASTER: LazyLock<bool> = LazyLock::new(|| {
    is_x86_feature_detected!("avx512f") && !is_x86_feature_detected!("vpclmulqdq")
});

/// Prefetches cache lines after `to`, as many bytes as `to` has.
pub(super) fn prefetch_after(to: &[u8]) {
    let begin = to.as_ptr_range().end.wrapping_add(DISTANCE_BYTES);
    for at in (0..to.len().min(BYTES_MAX)).step_by(CACHE_LINE) {
        let line = begin.wrapping_add(at);
        // SAFETY: it is a hint, which never fails and reads nothing, wherever it points.
        unsafe { _mm_prefetch::<_MM_HINT_ET0>(line.cast()) };
    }
}
