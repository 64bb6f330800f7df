//! Page 0 of an index: whose index it is, what it covers, and where each section begins.
//!
//! | at | field |
//! |---|---|
//! | 0 | "RMQI", format version u32, log id u64, base u64 |
//! | 24 | segment's bytes u64, end u64, snapshot u64, epoch u32, shard u16, 0 u16 |
//! | 56 | oldest and newest store time i64, i64; records, messages, pages, coverage u32 each |
//! | 88 | for each section but the wide timers: first page u32, rows u32 |
//! | 176 | latest due time and newest store time of a delayed message i64, i64 |
//! | 192 | rows of the wide timers u32; 0 in data formats below 11 |
//!
//! Invariants:
//! - if a header is accepted, every row of every section has exactly one page in the file;
//! - magic, version and checksum have the same position in every version, so a newer file is not
//!   mistaken for a corrupt one.

use crate::index::page::check_page;
use crate::index::row::{FieldReader, IndexRow, IndexSection, decode_rows};
use crate::index::{IndexError, PAGE_BODY_BYTES, PAGE_BYTES};

/// First bytes of an index.
pub const MAGIC: [u8; 4] = *b"RMQI";
/// Version of the format.
pub const VERSION: u32 = 3;

/// The sections whose extents the header lists.
fn listed_sections() -> impl Iterator<Item = IndexSection> {
    IndexSection::ALL.into_iter().filter(|section| *section != IndexSection::WideTimers)
}

/// The first page and the row count of a section of an index file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SectionExtent {
    /// Number of its first page. An empty section has the number of the page that follows.
    pub first_page: u32,
    /// Number of rows.
    pub rows: u32,
}

/// The location of a row in an index file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowLocation {
    /// Number of its page in the file.
    pub page: u32,
    /// Its number in the page.
    pub row: usize,
}

/// Whether an index has all records of its segment. 0 if not recorded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IndexCoverage {
    /// An earlier version built the index, or a slave that got the segment with gaps.
    Unknown = 0,
    /// The index has all records: a gap in its offsets is a gap in the log.
    #[default]
    Complete = 1,
    /// The segment had a corrupt range, which may be repaired since. Recovery reads the segment.
    Partial = 2,
}

/// The header of an index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexHeader {
    /// Identity of the shard's log.
    pub log_id: u64,
    /// The shard.
    pub shard: u16,
    /// Position of the segment's first byte.
    pub base: u64,
    /// The segment's length.
    pub bytes: u64,
    /// End of what the index covers.
    pub end: u64,
    /// Position of the newest snapshot that was complete and durable when the index was built; 0:
    /// none is known.
    pub snapshot: u64,
    /// Epoch of the last unit covered.
    pub epoch: u32,
    /// Lowest [`super::IndexEntry::max_store_ms`]; 0 without messages.
    pub oldest_ms: i64,
    /// Highest [`super::IndexEntry::max_store_ms`]; 0 without messages.
    pub newest_ms: i64,
    /// Number of records, including those of the shard's own state.
    pub records: u32,
    /// Number of messages in queues.
    pub messages: u32,
    /// Number of pages in the file, including this one.
    pub pages: u32,
    pub(super) sections: [SectionExtent; IndexSection::ALL.len()],
    /// Latest due time of a delayed message; 0: there are none.
    pub newest_due_ms: i64,
    /// Newest store time of a delayed message; 0: there are none.
    pub newest_timer_store_ms: i64,
    /// Whether the index has rows for all records of the segment.
    pub coverage: IndexCoverage,
}

impl IndexHeader {
    /// Reads the first page of the index of the segment at `base`.
    pub fn read(page: &[u8], base: u64) -> Result<IndexHeader, IndexError> {
        if page.len() < PAGE_BYTES {
            return Err(IndexError::Truncated {
                bytes: page.len() as u64,
                expected: PAGE_BYTES as u64,
            });
        }
        let Some(body) = check_page(base, 0, page) else {
            return Err(match segment_base_in_header(page) {
                Some(found) if check_page(found, 0, page).is_some() => {
                    IndexError::Foreign { what: "base", found, expected: base }
                }
                _ => IndexError::Corrupt { page: 0, what: "the checksum does not match" },
            });
        };
        IndexHeader::from_page_body(body, base)
    }

    /// Decodes the header from the body of a page whose checksum was verified.
    pub fn from_page_body(body: &[u8], base: u64) -> Result<IndexHeader, IndexError> {
        let mut fields = FieldReader(body);
        let corrupt = IndexError::Corrupt { page: 0, what: "it ends within the header" };
        let (magic, version) = fields.array().zip(fields.u32()).ok_or(corrupt.clone())?;
        if magic != MAGIC {
            return Err(IndexError::Corrupt { page: 0, what: "it does not begin with RMQI" });
        }
        if version > VERSION {
            return Err(IndexError::Newer { found: version, known: VERSION });
        }
        if version != VERSION {
            return Err(IndexError::Corrupt { page: 0, what: "it is of an earlier version" });
        }
        let header = IndexHeader::decode_fields(&mut fields).ok_or(corrupt)?;
        if header.base != base {
            return Err(IndexError::Foreign { what: "base", found: header.base, expected: base });
        }
        header.validate()?;
        Ok(header)
    }

    /// Reads the header of a whole file. The file itself names its segment.
    pub fn from_file(file: &[u8]) -> Result<IndexHeader, IndexError> {
        let page = file.get(..PAGE_BYTES).unwrap_or(file);
        let header = IndexHeader::read(page, segment_base_in_header(page).unwrap_or(0))?;
        header.check_length(file.len() as u64)?;
        Ok(header)
    }

    /// Checks that the index belongs to this shard's log.
    pub fn check_log_and_shard(&self, log_id: u64, shard: u16) -> Result<(), IndexError> {
        if self.log_id != log_id {
            let found = self.log_id;
            let expected = log_id;
            return Err(IndexError::Foreign { what: "log id", found, expected });
        }
        if self.shard != shard {
            let found = u64::from(self.shard);
            let expected = u64::from(shard);
            return Err(IndexError::Foreign { what: "shard", found, expected });
        }
        Ok(())
    }

    /// Checks that the file is as long as the header says.
    pub fn check_length(&self, bytes: u64) -> Result<(), IndexError> {
        let expected = u64::from(self.pages) * PAGE_BYTES as u64;
        if bytes == expected { Ok(()) } else { Err(IndexError::Truncated { bytes, expected }) }
    }

    /// The first page and the row count of a section.
    pub fn extent(&self, section: IndexSection) -> SectionExtent {
        self.sections[section as usize]
    }

    /// Numbers of the pages of a section.
    pub fn pages_of(&self, section: IndexSection) -> std::ops::Range<u32> {
        let extent = self.extent(section);
        // No overflow: the sum was checked when the header was read.
        extent.first_page..extent.first_page + extent.rows.div_ceil(section.rows_per_page())
    }

    /// Number of rows of a section on one page of the file.
    pub fn row_count_on(&self, section: IndexSection, page: u32) -> usize {
        if !self.pages_of(section).contains(&page) {
            return 0;
        }
        let extent = self.extent(section);
        let before = (page - extent.first_page) * section.rows_per_page();
        (extent.rows - before).min(section.rows_per_page()) as usize
    }

    /// The rows of a section on one page of the file, read from the body of that page.
    pub fn rows_in<R: IndexRow>(
        &self,
        section: IndexSection,
        page: u32,
        body: &[u8],
    ) -> impl Iterator<Item = R> {
        debug_assert_eq!(R::BYTES, section.row_bytes());
        decode_rows(body, self.row_count_on(section, page))
    }

    /// Locates a row of a section; `None`: the section has fewer rows.
    pub fn locate_row(&self, section: IndexSection, row: u32) -> Option<RowLocation> {
        let extent = self.extent(section);
        (row < extent.rows).then(|| RowLocation {
            page: extent.first_page + row / section.rows_per_page(),
            row: (row % section.rows_per_page()) as usize,
        })
    }

    /// The section that has the delayed messages.
    pub(super) fn timer_section(&self) -> IndexSection {
        let is_wide = self.extent(IndexSection::WideTimers).rows > 0;
        if is_wide { IndexSection::WideTimers } else { IndexSection::Timers }
    }

    /// What a shard keeps of the header in memory.
    pub fn layout(&self) -> super::IndexLayout {
        let first = |section| self.extent(section).first_page;
        let entries = first(IndexSection::Entries);
        let order = first(IndexSection::Order);
        let stretches = self.extent(IndexSection::Directory).rows;
        let SectionExtent { first_page: timers, rows: timer_rows } =
            self.extent(self.timer_section());
        super::IndexLayout {
            entries_first_page: entries,
            order_first_page: order,
            record_count: self.records,
            directory_rows: stretches,
            timers_first_page: timers,
            timer_rows,
            has_wide_timers: self.timer_section() == IndexSection::WideTimers,
            newest_due_ms: self.newest_due_ms,
            newest_timer_store_ms: self.newest_timer_store_ms,
            oldest_ms: self.oldest_ms,
        }
    }

    /// Locates the entry with this number.
    pub fn locate_entry(&self, entry: u32) -> Option<RowLocation> {
        self.locate_row(IndexSection::Entries, entry)
    }

    /// Locates the log-order row with this number.
    pub fn locate_order_row(&self, row: u32) -> Option<RowLocation> {
        self.locate_row(IndexSection::Order, row)
    }

    /// Locates the directory row with this number.
    pub fn locate_directory_row(&self, number: u32) -> Option<RowLocation> {
        self.locate_row(IndexSection::Directory, number)
    }

    /// Places the sections one after another, by their numbers of rows.
    pub(super) fn lay_out(
        rows: [u32; IndexSection::ALL.len()],
    ) -> Option<([SectionExtent; IndexSection::ALL.len()], u32)> {
        let mut page = 1_u32;
        let mut sections = [SectionExtent::default(); IndexSection::ALL.len()];
        for (section, rows) in IndexSection::ALL.into_iter().zip(rows) {
            sections[section as usize] = SectionExtent { first_page: page, rows };
            page = page.checked_add(rows.div_ceil(section.rows_per_page()))?;
        }
        Some((sections, page))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(PAGE_BODY_BYTES);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        for field in [self.log_id, self.base, self.bytes, self.end, self.snapshot] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&u32::from(self.shard).to_le_bytes());
        out.extend_from_slice(&self.oldest_ms.to_le_bytes());
        out.extend_from_slice(&self.newest_ms.to_le_bytes());
        for field in [self.records, self.messages, self.pages, self.coverage as u32] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        for extent in listed_sections().map(|section| self.extent(section)) {
            out.extend_from_slice(&extent.first_page.to_le_bytes());
            out.extend_from_slice(&extent.rows.to_le_bytes());
        }
        out.extend_from_slice(&self.newest_due_ms.to_le_bytes());
        out.extend_from_slice(&self.newest_timer_store_ms.to_le_bytes());
        out.extend_from_slice(&self.extent(IndexSection::WideTimers).rows.to_le_bytes());
        out
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Option<IndexHeader> {
        let [log_id, base, bytes, end, snapshot] =
            [fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?, fields.u64()?];
        let epoch = fields.u32()?;
        let shard = fields.u16()?;
        fields.u16()?;
        let oldest_ms = fields.i64()?;
        let newest_ms = fields.i64()?;
        let [records, messages, pages, coverage] =
            [fields.u32()?, fields.u32()?, fields.u32()?, fields.u32()?];
        let mut sections = [SectionExtent::default(); IndexSection::ALL.len()];
        for section in listed_sections() {
            sections[section as usize] =
                SectionExtent { first_page: fields.u32()?, rows: fields.u32()? };
        }
        let [newest_due_ms, newest_timer_store_ms] = [fields.i64()?, fields.i64()?];
        let rows = fields.u32()?;
        let wide_pages = rows.div_ceil(IndexSection::WideTimers.rows_per_page());
        let first_page = sections[IndexSection::Ids as usize].first_page.saturating_sub(wide_pages);
        sections[IndexSection::WideTimers as usize] = SectionExtent { first_page, rows };
        Some(IndexHeader {
            log_id,
            shard,
            base,
            bytes,
            end,
            snapshot,
            epoch,
            oldest_ms,
            newest_ms,
            records,
            messages,
            pages,
            sections,
            newest_due_ms,
            newest_timer_store_ms,
            coverage: match coverage {
                1 => IndexCoverage::Complete,
                2 => IndexCoverage::Partial,
                _ => IndexCoverage::Unknown,
            },
        })
    }

    fn validate(&self) -> Result<(), IndexError> {
        let corrupt = |what| Err(IndexError::Corrupt { page: 0, what });
        let Some(limit) = self.base.checked_add(self.bytes) else {
            return corrupt("the segment ends beyond all positions");
        };
        if self.end < self.base || self.end > limit {
            return corrupt("it covers more than the segment");
        }
        if self.oldest_ms > self.newest_ms {
            return corrupt("the oldest message is newer than the newest");
        }
        let laid_out = IndexHeader::lay_out(self.sections.map(|extent| extent.rows));
        if laid_out != Some((self.sections, self.pages)) {
            return corrupt("the sections do not follow each other");
        }
        let count = |section| self.extent(section).rows;
        if count(IndexSection::Order) != self.records
            || count(IndexSection::Entries) != self.messages
        {
            return corrupt("the numbers of rows and records differ");
        }
        if count(IndexSection::Timers) > 0 && count(IndexSection::WideTimers) > 0 {
            return corrupt("two sections have delayed messages");
        }
        if count(self.timer_section()) > self.records {
            return corrupt("more delayed messages than there are records");
        }
        for (table, fences, filter) in [
            (IndexSection::Ids, IndexSection::IdFences, IndexSection::IdFilter),
            (IndexSection::Keys, IndexSection::KeyFences, IndexSection::KeyFilter),
        ] {
            if count(fences) != count(table).div_ceil(table.rows_per_page()) {
                return corrupt("not every page of hashes has its fence");
            }
            if (count(filter) == 0) != (count(table) == 0) {
                return corrupt("hashes without a filter");
            }
        }
        Ok(())
    }
}

/// The base that a header names.
fn segment_base_in_header(page: &[u8]) -> Option<u64> {
    let mut fields = FieldReader(page.get(16..)?);
    page.starts_with(&MAGIC).then(|| fields.u64())?
}

#[cfg(test)]
mod tests {
    use super::super::page::IndexPageWriter;
    use super::super::test_segments::{BASE, SegmentShape, sample_segment};
    use super::*;

    fn header_page() -> Vec<u8> {
        let shape = SegmentShape { records: 3_000, queues: 200, gap_after: 0, keys: 40 };
        sample_segment(1, shape).encode()[..PAGE_BYTES].to_vec()
    }

    fn read_patched(at: usize, bytes: &[u8], base: u64) -> Result<IndexHeader, IndexError> {
        let mut body = header_page()[..PAGE_BODY_BYTES].to_vec();
        body[at..at + bytes.len()].copy_from_slice(bytes);
        let mut discard = |_, _: &[u8]| ();
        let mut writer = IndexPageWriter::new(base, &mut discard);
        writer.bytes = body;
        writer.finish_page();
        IndexHeader::read(&writer.bytes, BASE)
    }

    #[test]
    fn foreign_newer_and_corrupt_headers_are_distinguished() {
        let page = header_page();
        let header = IndexHeader::read(&page, BASE).unwrap();
        header.check_log_and_shard(77, 2).unwrap();
        for (log_id, shard, what) in [(78, 2, "log id"), (77, 3, "shard")] {
            let error = header.check_log_and_shard(log_id, shard).unwrap_err();
            assert!(matches!(error, IndexError::Foreign { what: w, .. } if w == what));
        }
        let error = IndexHeader::read(&page, BASE + 8).unwrap_err();
        assert!(matches!(error, IndexError::Foreign { what: "base", found: BASE, .. }));
        assert_eq!(
            read_patched(4, &9_u32.to_le_bytes(), BASE),
            Err(IndexError::Newer { found: 9, known: VERSION })
        );
        assert!(matches!(read_patched(4, &[0; 4], BASE), Err(IndexError::Corrupt { .. })));
        assert!(matches!(read_patched(0, b"LOGS", BASE), Err(IndexError::Corrupt { .. })));
        assert!(matches!(IndexHeader::read(&page[..100], BASE), Err(IndexError::Truncated { .. })));
        assert!(matches!(IndexHeader::read(&[0; PAGE_BYTES], 0), Err(IndexError::Corrupt { .. })));
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let mut page = header_page();
        for bit in 0..PAGE_BYTES * 8 {
            page[bit / 8] ^= 1 << (bit % 8);
            let read = IndexHeader::read(&page, BASE);
            assert!(
                matches!(read, Err(IndexError::Corrupt { page: 0, .. })),
                "bit {bit}: {read:?}"
            );
            page[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn an_inconsistent_header_is_corrupt() {
        for at in [24, 32, 56, 72, 76, 80, 88, 92, 108, 116, 124, 148, 164, 172, 192] {
            let read = read_patched(at, &[0xff; 4], BASE);
            // A longer segment or an earlier oldest message would also be valid.
            let harmless = [24, 56].contains(&at);
            assert!(harmless || matches!(read, Err(IndexError::Corrupt { .. })), "{at}: {read:?}");
        }
        assert!(matches!(read_patched(24, &[0xff; 8], BASE), Err(IndexError::Corrupt { .. })));
    }

    #[test]
    fn every_row_has_one_page() {
        let header = IndexHeader::read(&header_page(), BASE).unwrap();
        let mut pages = 1;
        for section in IndexSection::ALL {
            let extent = header.extent(section);
            let range = header.pages_of(section);
            assert_eq!(range.start, pages);
            let on_pages: usize =
                range.clone().map(|page| header.row_count_on(section, page)).sum();
            assert_eq!(on_pages, extent.rows as usize);
            for row in 0..extent.rows {
                let location = header.locate_row(section, row).unwrap();
                assert!(location.row < header.row_count_on(section, location.page));
            }
            assert_eq!(header.locate_row(section, extent.rows), None);
            assert_eq!(header.locate_row(section, u32::MAX), None);
            assert_eq!(header.row_count_on(section, range.end), 0);
            pages = range.end;
        }
        assert_eq!(pages, header.pages);
    }
}
