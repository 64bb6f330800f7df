//! Copies into blocks of the log without reading them first.
//!
//! A block was last used some 64 MiB of log ago, so it lies in no cache. An ordinary store first
//! fetches the line that it is about to overwrite, and evicts lines that are still needed.
//! Non-temporal stores do neither. On CPUs where these are slow, ordinary stores go to lines that
//! were prefetched ([`prefetch`]). The copy waits for memory and the checksum for the CPU, so one
//! pass does both.
//!
//! Invariant: nothing may access the copied bytes before [`end_copies_past_caches`]. So the copies
//! are private to this module, and [`DmaBlock`] is the only way to them.

mod block;
#[cfg(target_arch = "x86_64")]
mod crc;
#[cfg(target_arch = "x86_64")]
mod folded;
#[cfg(target_arch = "x86_64")]
mod header;
#[cfg(target_arch = "x86_64")]
mod prefetch;

pub(crate) use block::DmaBlock;

#[cfg(target_arch = "x86_64")]
use crc::crc32;
use ringmq_core::AppendStamp;
#[cfg(not(target_arch = "x86_64"))]
use ringmq_schema::checksum::crc32;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader};
use ringmq_schema::zerocopy::{FromBytes as _, IntoBytes as _};

/// Copies `from` to `to`, which have the same length, with non-temporal stores where they are
/// faster.
#[cfg(target_arch = "x86_64")]
fn copy_past_caches(to: &mut [u8], from: &[u8]) {
    if *prefetch::IS_FASTER { to.copy_from_slice(from) } else { copy_non_temporal(to, from) }
}

#[cfg(target_arch = "x86_64")]
fn copy_non_temporal(to: &mut [u8], from: &[u8]) {
    use std::arch::x86_64::{__m128i, _mm_loadu_si128, _mm_stream_si64, _mm_stream_si128};
    /// Bytes of a word and of a vector.
    const WORD: usize = 8;
    const VECTOR: usize = 16;
    assert_eq!(to.len(), from.len(), "a copy is as long as what is copied");
    // The head reaches up to an aligned vector, which is at most a word away, because records are
    // aligned to words.
    let head = to.as_ptr().align_offset(VECTOR).min(to.len());
    if !head.is_multiple_of(WORD) || !to.len().is_multiple_of(WORD) {
        return to.copy_from_slice(from);
    }
    let (to_head, to) = to.split_at_mut(head);
    let (from_head, from) = from.split_at(head);
    let tail = to.len() % VECTOR;
    let (to, to_tail) = to.split_at_mut(to.len() - tail);
    let (from, from_tail) = from.split_at(from.len() - tail);
    let words = [(to_head, from_head), (to_tail, from_tail)];
    let [before, behind] = words.map(|(to, from)| (to.as_mut_ptr(), from));
    let word = |(to, from): (*mut u8, &[u8])| {
        if let Ok(word) = from.try_into() {
            // SAFETY: `to` is the beginning of a slice as long as `from`, a word, and aligned to
            // one.
            unsafe { _mm_stream_si64(to.cast(), i64::from_ne_bytes(word)) };
        }
    };
    word(before);
    for (to, from) in to.as_chunks_mut::<VECTOR>().0.iter_mut().zip(from.as_chunks::<VECTOR>().0) {
        // SAFETY: both chunks are a vector long; loads need no alignment, and `to` has it.
        unsafe {
            let vector = _mm_loadu_si128(from.as_ptr().cast::<__m128i>());
            _mm_stream_si128(to.as_mut_ptr().cast::<__m128i>(), vector);
        }
    }
    word(behind);
}

/// Copies a record, with `stamp` and the checksum in its header. Returns the CRC-32 of its payload.
///
/// Panics if `record` is not one whole record, or `to` is shorter.
fn copy_record(to: &mut [u8], record: &[u8], stamp: &AppendStamp) -> u32 {
    let (to_header, to_payload) =
        to.split_first_chunk_mut::<HEADER_BYTES>().expect("there is room for a header");
    let (from, payload) =
        record.split_first_chunk::<HEADER_BYTES>().expect("a record begins with its header");
    let header = RecordHeader::ref_from_bytes(from).expect("it is as long as one");
    #[cfg(target_arch = "x86_64")]
    let is_there = header::try_copy_stamped_header(to_header, from, stamp);
    #[cfg(not(target_arch = "x86_64"))]
    let is_there = false;
    if !is_there {
        let mut header = *header;
        stamp.fill_in(&mut header);
        header.update_checksum();
        copy_past_caches(to_header, header.as_bytes());
    }
    copy_with_crc(to_payload, payload, header.payload_bytes.get() as usize)
}

/// Does the same as [`copy_past_caches`], and returns the CRC-32 of the first `crc_bytes` bytes.
///
/// The copy waits for memory and the checksum for the CPU, so both together take little longer than
/// one.
fn copy_with_crc(to: &mut [u8], from: &[u8], crc_bytes: usize) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(checksum) = folded::copy_with_crc(to, from, crc_bytes) {
        return checksum;
    }
    let checksum = crc32(&from[..crc_bytes]);
    copy_past_caches(to, from);
    #[cfg(target_arch = "x86_64")]
    if *prefetch::IS_FASTER {
        prefetch::prefetch_after(to);
    }
    checksum
}

/// Makes the bytes of this thread's earlier non-temporal copies accessible.
#[cfg(target_arch = "x86_64")]
fn end_copies_past_caches() {
    // SAFETY: a fence touches no memory; SSE is part of every x86-64.
    unsafe { std::arch::x86_64::_mm_sfence() };
}

/// On other CPUs this is an ordinary copy.
#[cfg(not(target_arch = "x86_64"))]
fn copy_past_caches(to: &mut [u8], from: &[u8]) {
    to.copy_from_slice(from);
}

/// On other CPUs there is nothing to do.
#[cfg(not(target_arch = "x86_64"))]
fn end_copies_past_caches() {}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::checksum::crc32;
    use ringmq_schema::record::{RecordKind, record_bytes};

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn every_byte_arrives_and_no_other_changes() {
        let from: Vec<u8> = (0..300u32).map(|at| (at * 7) as u8 | 1).collect();
        for (at, bytes) in (0..40).flat_map(|at| (0..200).map(move |bytes| (at, bytes))) {
            let mut to = vec![0; 300];
            copy_non_temporal(&mut to[at..at + bytes], &from[..bytes]);
            end_copies_past_caches();
            assert!(to[at..at + bytes] == from[..bytes], "{bytes} at {at}");
            assert!(to[..at].iter().chain(&to[at + bytes..]).all(|byte| *byte == 0));
        }
    }

    #[test]
    fn a_record_is_stamped_and_sealed_while_it_is_copied() {
        let stamp = AppendStamp {
            epoch: !7,
            offset: 1 << 63 | 5,
            position: 0x0123_4567_89ab_cdef,
            store_ms: -2,
        };
        for payload_bytes in [0, 1, 40, 1030] {
            let mut header = RecordHeader::new(RecordKind::Message, payload_bytes);
            let mut record: Vec<u8> =
                (0..record_bytes(payload_bytes)).map(|at| (at * 11) as u8 | 1).collect();
            for (at, byte) in header.as_mut_bytes().iter_mut().enumerate().skip(20) {
                *byte = (at * 37) as u8;
            }
            record[..HEADER_BYTES].copy_from_slice(header.as_bytes());
            stamp.fill_in(&mut header);
            header.update_checksum();
            // Aligned to a word, and to nothing larger.
            let mut to = vec![0u64; record.len() / 8 + 3];
            for at in [8, 16] {
                let to = &mut to.as_mut_bytes()[at..at + record.len()];
                let checksum = copy_record(to, &record, &stamp);
                end_copies_past_caches();
                assert_eq!(checksum, crc32(&record[HEADER_BYTES..][..payload_bytes]));
                assert_eq!(to[..HEADER_BYTES], *header.as_bytes());
                assert!(to[HEADER_BYTES..] == record[HEADER_BYTES..]);
            }
        }
    }

    #[test]
    fn the_checksum_of_a_copy_equals_the_plain_crc() {
        let from: Vec<u8> = (0..9000u32).map(|at| ((at * at) >> 5) as u8 | 1).collect();
        let lengths = (0..40).chain(240..420).chain([1000, 1024, 4096, 8888]);
        for (at, bytes) in lengths.flat_map(|bytes| (0..40).map(move |at| (at, bytes))) {
            let from = &from[at..at + bytes];
            let mut to = vec![0; 9000];
            for crc_bytes in [bytes, bytes.saturating_sub(7)] {
                let checksum = copy_with_crc(&mut to[at..at + bytes], from, crc_bytes);
                end_copies_past_caches();
                assert_eq!(checksum, crc32(&from[..crc_bytes]), "{crc_bytes} of {bytes} at {at}");
                assert!(to[at..at + bytes] == *from, "{bytes} at {at}");
                assert!(to[..at].iter().chain(&to[at + bytes..]).all(|byte| *byte == 0));
            }
        }
    }
}
