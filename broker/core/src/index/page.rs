//! Pages of an index, and the checksum that proves that a page is the one that was requested.
//!
//! Invariants:
//! - nothing on a page is used before its checksum was verified;
//! - in every version of the format, the checksum covers the base, the number and the page body.

use crate::index::{PAGE_BODY_BYTES, PAGE_BYTES};

/// Verifies the checksum and returns the body of page `number` of the index of the segment at
/// `base`. `None`: the bytes are not that page, or are corrupt.
pub fn check_page(base: u64, number: u32, page: &[u8]) -> Option<&[u8; PAGE_BODY_BYTES]> {
    if page.len() != PAGE_BYTES {
        return None;
    }
    let (body, crc) = page.split_first_chunk()?;
    (checksum(base, number, body).to_le_bytes() == crc).then_some(body)
}

/// The checksum in the last four bytes of a page.
fn checksum(base: u64, number: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&base.to_le_bytes());
    hasher.update(&number.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Pages are passed to the sink in chunks of this size: an index can be larger than all other
/// memory of a shard.
const FLUSH_BYTES: usize = 1 << 20;

/// Receives a chunk of an index file, and its position in the file.
pub(crate) type IndexSink<'a> = &'a mut dyn FnMut(u64, &[u8]);

/// Writes pages one after another.
pub(crate) struct IndexPageWriter<'a> {
    base: u64,
    sink: IndexSink<'a>,
    /// Number of pages that were passed to the sink.
    flushed_pages: u64,
    pub(crate) bytes: Vec<u8>,
}

impl<'a> IndexPageWriter<'a> {
    pub(crate) fn new(base: u64, sink: IndexSink<'a>) -> IndexPageWriter<'a> {
        IndexPageWriter { base, sink, flushed_pages: 0, bytes: Vec::new() }
    }

    /// Number of the page being written.
    pub(crate) fn page_number(&self) -> u32 {
        let number = self.flushed_pages + (self.bytes.len() / PAGE_BYTES) as u64;
        u32::try_from(number).expect("an index has fewer than 2^32 pages")
    }

    /// Pads the page and adds its checksum.
    pub(crate) fn finish_page(&mut self) {
        let number = self.page_number();
        let begin = self.bytes.len() / PAGE_BYTES * PAGE_BYTES;
        assert!(self.bytes.len() <= begin + PAGE_BODY_BYTES, "rows never span pages");
        self.bytes.resize(begin + PAGE_BODY_BYTES, 0);
        let crc = checksum(self.base, number, &self.bytes[begin..]);
        self.bytes.extend_from_slice(&crc.to_le_bytes());
        if self.bytes.len() >= FLUSH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        (self.sink)(self.flushed_pages * PAGE_BYTES as u64, &self.bytes);
        self.flushed_pages += (self.bytes.len() / PAGE_BYTES) as u64;
        self.bytes.clear();
    }

    /// Flushes the remaining pages, and then the first page: the header says where all other
    /// sections are.
    pub(crate) fn finish(mut self, header_body: &[u8]) {
        self.flush();
        self.flushed_pages = 0;
        self.bytes.extend_from_slice(header_body);
        self.finish_page();
        self.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(base: u64, number: u32) -> Vec<u8> {
        let mut discard = |_, _: &[u8]| ();
        let mut writer = IndexPageWriter::new(base, &mut discard);
        for _ in 0..=number {
            writer.bytes.extend_from_slice(b"rows of this page");
            writer.finish_page();
        }
        writer.bytes[number as usize * PAGE_BYTES..].to_vec()
    }

    #[test]
    fn a_page_verifies_only_with_its_own_segment_and_number() {
        let page = page(4096, 2);
        assert_eq!(check_page(4096, 2, &page).unwrap().len(), PAGE_BODY_BYTES);
        assert_eq!(check_page(4096, 1, &page), None);
        assert_eq!(check_page(8192, 2, &page), None);
        assert_eq!(check_page(4096, 2, &page[..PAGE_BYTES - 1]), None);
        assert_eq!(check_page(4096, 2, &[]), None);
        assert_eq!(check_page(4096, 2, &[0; PAGE_BYTES]), None);
    }

    #[test]
    fn every_flipped_bit_of_a_page_is_noticed() {
        let mut page = page(1 << 40, 1);
        for bit in 0..PAGE_BYTES * 8 {
            page[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(check_page(1 << 40, 1, &page), None, "bit {bit}");
            page[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(check_page(1 << 40, 1, &page).is_some());
    }
}
