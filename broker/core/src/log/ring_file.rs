//! The file of the staging ring.
//!
//! ```text
//! block 0       "RMQRING1", log id, key, length of the rest, CRC-32 of these: 8 bytes each
//! the rest      write units, each at its position modulo that length; one may wrap around
//! ```
//!
//! Nothing syncs the units, so after a power loss each sector may be of any age. A unit counts only if
//! all its checksums match. In place of the log id, its header has the random key XOR its length without
//! padding. The key keeps out the image of a unit in an old message body. The length keeps out a unit
//! that old padding, which has no checksum, would end early.

use crate::log::check_unit;
use crate::log::error::OpenError;
use crate::seam::{BLOCK_BYTES, Block, StagedUnit};
use ringmq_schema::checksum::crc32;
use ringmq_schema::record::{self, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::{FromBytes as _, IntoBytes as _};

const MAGIC: [u8; 8] = *b"RMQRING1";

/// What the first block of a ring says.
#[derive(Debug, Clone, Copy)]
pub struct RingLayout {
    /// Identity of the log.
    pub log_id: u64,
    /// A random number that no client sees.
    pub key: u64,
    /// Space for units, a multiple of [`BLOCK_BYTES`].
    pub bytes: u64,
}

impl RingLayout {
    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        BLOCK_BYTES as u64 + self.bytes
    }

    /// What the file begins with.
    pub fn header(&self) -> Vec<u8> {
        let mut header = MAGIC.to_vec();
        header.extend([self.log_id, self.key, self.bytes].map(u64::to_le_bytes).as_flattened());
        header.extend(u64::from(crc32(&header)).to_le_bytes());
        header
    }

    /// Calls `write` with each place in the file that gets a part of the unit, and the two pieces of
    /// that part. Panics if the unit is longer than the ring.
    pub fn place<B: Block, E>(
        &self,
        unit: &StagedUnit<B>,
        mut write: impl FnMut(u64, [&[u8]; 2]) -> Result<(), E>,
    ) -> Result<(), E> {
        let bytes = unit.block.bytes();
        assert!(bytes.len() as u64 <= self.bytes, "a staged unit fits into the ring");
        let at = unit.position % self.bytes;
        let (first, wrapped) = bytes.split_at(bytes.len().min((self.bytes - at) as usize));
        let (mut header, rest) =
            UnitHeader::read_from_prefix(first).expect("units are whole blocks");
        header.log_id = (self.key ^ unit.used as u64).into();
        write(BLOCK_BYTES as u64 + at, [header.as_bytes(), rest])?;
        if wrapped.is_empty() { Ok(()) } else { write(BLOCK_BYTES as u64, [wrapped, &[]]) }
    }

    fn read(file: &[u8]) -> Option<RingLayout> {
        let (words, _) = file.as_chunks::<8>();
        let [_, log_id, key, bytes] = words.first_chunk::<4>()?.map(u64::from_le_bytes);
        let layout = RingLayout { log_id, key, bytes };
        let is_whole = file.len().checked_sub(BLOCK_BYTES)? as u64 == bytes
            && file.len().is_multiple_of(BLOCK_BYTES);
        (is_whole && file.starts_with(&layout.header())).then_some(layout)
    }

    /// The header of the unit that begins at `at`, and its length without padding.
    fn header_at(&self, ring: &[u8], at: usize) -> Option<(UnitHeader, usize)> {
        let (mut header, _) = UnitHeader::read_from_prefix(&ring[at..]).ok()?;
        let used = header.log_id.get() ^ self.key;
        header.log_id = self.log_id.into();
        UnitHeader::read(header.as_bytes())?;
        let bytes = u64::from(header.unit_bytes.get());
        let position = header.position.get();
        let is_possible = (UNIT_HEADER_BYTES as u64..=bytes).contains(&used)
            && bytes <= self.bytes
            && bytes.is_multiple_of(BLOCK_BYTES as u64)
            && position % self.bytes == at as u64
            && position.checked_add(bytes).is_some();
        is_possible.then_some((header, used as usize))
    }
}

/// The unit with this header as the log would have it, if it is intact.
fn restore(ring: &[u8], header: &UnitHeader, used: usize) -> Option<Vec<u8>> {
    let bytes = header.unit_bytes.get() as usize;
    let at = (header.position.get() % ring.len() as u64) as usize;
    let first = &ring[at..ring.len().min(at + bytes)];
    let mut unit = [first, &ring[..bytes - first.len()]].concat();
    unit[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    let is_seal = check_unit(&unit, true).ok()?;
    let mut end = UNIT_HEADER_BYTES;
    while let Ok((next, Some(_))) = record::read_one(&unit, end) {
        end = next;
    }
    record::write_padding(&mut unit[end..], is_seal && used == UNIT_HEADER_BYTES);
    (end == used).then_some(unit)
}

/// The intact units of a ring that the log may lack.
#[derive(Debug, Clone, Default)]
pub struct StagedUnits {
    /// With their positions, in order.
    pub(crate) units: Vec<(u64, Vec<u8>)>,
}

impl StagedUnits {
    /// Reads a ring's file. It must be of this log, if that is known.
    pub fn read(file: &[u8], log_id: Option<u64>) -> Result<StagedUnits, OpenError> {
        let what = "is truncated, or its first block is corrupt";
        let layout = RingLayout::read(file).ok_or(OpenError::Ring { what })?;
        if log_id.is_some_and(|id| id != layout.log_id) {
            return Err(OpenError::Ring { what: "belongs to another log" });
        }
        let ring = &file[BLOCK_BYTES..];
        let blocks = (0..ring.len()).step_by(BLOCK_BYTES);
        let mut headers: Vec<_> = blocks.filter_map(|at| layout.header_at(ring, at)).collect();
        let flushed = headers.iter().map(|(header, _)| header.flushed.get()).max().unwrap_or(0);
        headers.retain(|(header, _)| header.position.get() >= flushed);
        headers.sort_by_key(|(header, _)| header.position.get());
        let intact = headers.iter().filter_map(|(header, used)| {
            Some((header.position.get(), restore(ring, header, *used)?))
        });
        Ok(StagedUnits { units: intact.collect() })
    }

    /// Puts the units into `out`, which was read from the log at `position`.
    pub fn overlay(&self, position: u64, out: &mut [u8]) {
        let end = position.saturating_add(out.len() as u64);
        let first = self.units.partition_point(|(start, _)| *start <= position).saturating_sub(1);
        for (start, unit) in self.units[first..].iter().take_while(|(start, _)| *start < end) {
            let from = position.max(*start);
            let Some(part) = unit.get((from - start) as usize..) else { continue };
            let bytes = part.len().min((end - from) as usize);
            out[(from - position) as usize..][..bytes].copy_from_slice(&part[..bytes]);
        }
    }
}
