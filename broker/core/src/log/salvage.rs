//! Finds the intact records in a corrupt range.
//!
//! A record is identified by its own checksums and by the position in its header, so it needs neither its
//! unit nor its neighbours. Truncation wipes what it cuts off: a record at its position belongs to the log.

use crate::interface::BLOCK_BYTES;
use ringmq_schema::record::{self, ALIGNMENT, HEADER_BYTES, RecordHeader, RecordRef};
use ringmq_schema::zerocopy::FromBytes as _;

/// A cursor over the intact records of a corrupt range, which may be read in parts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SalvageCursor {
    /// Where the next record may begin.
    pub(crate) position: u64,
    /// No record reaches beyond this.
    pub(crate) end: u64,
}

/// The result of advancing a [`SalvageCursor`].
#[derive(Debug)]
pub(crate) enum SalvageStep<'a> {
    Record(RecordRef<'a>),
    /// The cursor needs the bytes up to this position.
    NeedsBytesUntil(u64),
    End,
}

impl SalvageCursor {
    /// The next intact record that begins before `until`. `bytes` begin at `start`, a multiple of the block size.
    pub(crate) fn next<'a>(&mut self, start: u64, bytes: &'a [u8], until: u64) -> SalvageStep<'a> {
        self.position = self.position.max(start);
        while self.position < until && self.position + HEADER_BYTES as u64 <= self.end {
            let at = (self.position - start) as usize;
            let rest = bytes.get(at..).unwrap_or_default();
            if at.is_multiple_of(BLOCK_BYTES) && rest.starts_with(&[0; BLOCK_BYTES]) {
                self.position += BLOCK_BYTES as u64;
                continue;
            }
            let Ok((header, _)) = RecordHeader::ref_from_prefix(rest) else {
                return SalvageStep::NeedsBytesUntil(self.position + HEADER_BYTES as u64);
            };
            let Some(length) = self.record_length(header) else {
                self.position += ALIGNMENT as u64;
                continue;
            };
            let is_intact = header.header_checksum.get() == header.computed_checksum();
            if is_intact && length > rest.len() {
                return SalvageStep::NeedsBytesUntil(self.position + length as u64);
            }
            // The body of a corrupt record is skipped: a producer may have put the image of a
            // record there.
            self.position += length as u64;
            if let Some(found) = is_intact.then(|| intact_at(bytes, at)).flatten() {
                return SalvageStep::Record(found);
            }
        }
        SalvageStep::End
    }

    /// The length of the record at the current position, if its header is plausible.
    fn record_length(&self, header: &RecordHeader) -> Option<usize> {
        let length = header.prefix.length.get() as usize;
        let is_here = header.position.get() == self.position
            && record::record_bytes(header.payload_bytes.get() as usize) == length
            && length as u64 <= self.end - self.position;
        is_here.then_some(length)
    }
}

/// The record at `at`, if both of its checksums match.
fn intact_at(bytes: &[u8], at: usize) -> Option<RecordRef<'_>> {
    let found = record::read_at(bytes, at).ok()?.1?;
    found.check_header().and(found.check_payload()).is_ok().then_some(found)
}

/// The intact records that lie wholly in `bytes`, which begin at `start`.
pub(crate) fn intact_records(start: u64, bytes: &[u8]) -> impl Iterator<Item = RecordRef<'_>> {
    let end = start + bytes.len() as u64;
    let mut salvage = SalvageCursor { position: start, end };
    std::iter::from_fn(move || match salvage.next(start, bytes, end) {
        SalvageStep::Record(found) => Some(found),
        SalvageStep::NeedsBytesUntil(_) | SalvageStep::End => None,
    })
}
