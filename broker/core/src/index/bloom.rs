//! The filter in front of `ids` and `keys`: a Bloom filter in blocks of one page. A look-up of a
//! hash that is not there usually reads one page only.
//!
//! Invariant: there are no false negatives.

use crate::index::PAGE_BODY_BYTES;
use ringmq_schema::placement::mix_bits;

/// Hashes for each page: about ten bits for each. With seven probes, about 0.9 % of unknown hashes
/// pass.
const HASHES_PER_PAGE: usize = 3_200;
/// Bits set for each hash.
const PROBES: u64 = 7;
const BITS: u64 = PAGE_BODY_BYTES as u64 * 8;

/// Pages of a filter for this many hashes.
fn pages_for(hashes: usize) -> u32 {
    u32::try_from(hashes.div_ceil(HASHES_PER_PAGE)).expect("fewer pages than rows")
}

/// The page that holds a hash, in a filter of this many pages.
pub(super) fn page_of(hash: u32, pages: u32) -> u32 {
    ((u64::from(pages) * (mix_bits(u64::from(hash)) >> 32)) >> 32) as u32
}

/// Builds the pages of the filter for these hashes.
pub(crate) fn build(hashes: impl ExactSizeIterator<Item = u32>) -> Vec<[u8; PAGE_BODY_BYTES]> {
    let pages = pages_for(hashes.len());
    let mut bodies = vec![[0; PAGE_BODY_BYTES]; pages as usize];
    let mut last = None;
    for hash in hashes {
        // Hashes come sorted, so equal ones follow each other.
        if last == Some(hash) {
            continue;
        }
        last = Some(hash);
        let body = &mut bodies[page_of(hash, pages) as usize];
        for bit in probe_bits(hash) {
            body[bit / 8] |= 1 << (bit % 8);
        }
    }
    bodies
}

/// Whether the hash may be present; `None`: `body` is too short for a page.
pub(super) fn may_contain(body: &[u8], hash: u32) -> Option<bool> {
    for bit in probe_bits(hash) {
        if body.get(bit / 8)? & (1 << (bit % 8)) == 0 {
            return Some(false);
        }
    }
    Some(true)
}

/// Double hashing. The numbers are independent of the one that chose the page.
fn probe_bits(hash: u32) -> impl Iterator<Item = usize> {
    let mixed = mix_bits(u64::from(hash) | 1 << 32);
    let first = mixed >> 32;
    let step = (mixed & 0xffff_ffff) | 1;
    (0..PROBES).map(move |probe| ((first + probe * step) % BITS) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_hashes_pass_and_few_others_do() {
        for count in [1_u64, 100, 3_200, 3_201, 200_000] {
            let hashes: Vec<u32> = (0..count).map(|n| mix_bits(n) as u32).collect();
            let bodies = build(hashes.iter().copied());
            let passes = |hash: u32| {
                may_contain(&bodies[page_of(hash, bodies.len() as u32) as usize], hash).unwrap()
            };
            assert!(hashes.iter().all(|hash| passes(*hash)), "{count}");
            let false_positives =
                (0..100_000_u64).filter(|n| passes(mix_bits(n + (1 << 40)) as u32)).count();
            assert!(false_positives < 2_000, "{false_positives} of 100000 with {count} hashes");
        }
    }

    #[test]
    fn an_empty_filter_has_no_pages() {
        assert!(build([].into_iter()).is_empty());
        assert_eq!(may_contain(&[], 7), None);
    }
}
