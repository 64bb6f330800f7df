//! The file of the staging ring.
//!
//! ```text
//! block 0       "RMQRING1", log id, key, length of the rest, CRC-32 of these: 8 bytes each
//! the rest      write units, each at its position modulo that length; one may wrap around
//! ```
//!
//! Nothing syncs the units, so after a power loss each sector may be of any age. A unit is valid
//! only if all its checksums match. In place of the log id, its header has the random key XOR its
//! length without padding. The key keeps out the image of a unit in an old message body. The length
//! keeps out a unit that old padding, which has no checksum, would end early.

use crate::interface::{BLOCK_BYTES, SegmentFile, StagedUnit};
use crate::log::error::OpenError;
use crate::log::salvage::intact_records;
use crate::log::{UNIT_BYTES_MAX, check_unit, header_matches};
use ringmq_schema::checksum::crc32;
use ringmq_schema::record::{self, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::{FromBytes as _, IntoBytes as _};

const MAGIC: [u8; 8] = *b"RMQRING1";

/// The contents of a staging ring's header block.
#[derive(Debug, Clone, Copy)]
pub struct StagingRingLayout {
    /// Identity of the log.
    pub log_id: u64,
    /// A random number that no client sees.
    pub secret_key: u64,
    /// Space for units, a multiple of [`BLOCK_BYTES`].
    pub bytes: u64,
}

impl StagingRingLayout {
    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        BLOCK_BYTES as u64 + self.bytes
    }

    /// The encoded file header.
    pub fn header(&self) -> Vec<u8> {
        let mut header = MAGIC.to_vec();
        header.extend(
            [self.log_id, self.secret_key, self.bytes].map(u64::to_le_bytes).as_flattened(),
        );
        header.extend(u64::from(crc32(&header)).to_le_bytes());
        header
    }

    /// Calls `write` with each file offset that gets a part of the unit, and the two pieces of that
    /// part. Panics if the unit is longer than the ring.
    pub fn write_unit<E>(
        &self,
        unit: &StagedUnit,
        mut write: impl FnMut(u64, [&[u8]; 2]) -> Result<(), E>,
    ) -> Result<(), E> {
        let bytes = unit.block.bytes();
        assert!(bytes.len() as u64 <= self.bytes, "a staged unit fits into the ring");
        let at = unit.position % self.bytes;
        let (first, wrapped) = bytes.split_at(bytes.len().min((self.bytes - at) as usize));
        let (mut header, rest) =
            UnitHeader::read_from_prefix(first).expect("units are whole blocks");
        header.log_id = (self.secret_key ^ unit.unpadded_bytes as u64).into();
        write(BLOCK_BYTES as u64 + at, [header.as_bytes(), rest])?;
        if wrapped.is_empty() { Ok(()) } else { write(BLOCK_BYTES as u64, [wrapped, &[]]) }
    }

    fn decode(file: &[u8]) -> Option<StagingRingLayout> {
        let (words, _) = file.as_chunks::<8>();
        let [_, log_id, key, bytes] = words.first_chunk::<4>()?.map(u64::from_le_bytes);
        let layout = StagingRingLayout { log_id, secret_key: key, bytes };
        let is_complete = file.len().checked_sub(BLOCK_BYTES)? as u64 == bytes
            && file.len().is_multiple_of(BLOCK_BYTES);
        (is_complete && file.starts_with(&layout.header())).then_some(layout)
    }

    /// The header of the unit that begins at `at`, and its length without padding.
    fn header_at(&self, ring: &[u8], at: usize) -> Option<(UnitHeader, usize)> {
        let (mut header, _) = UnitHeader::read_from_prefix(&ring[at..]).ok()?;
        let used = header.log_id.get() ^ self.secret_key;
        header.log_id = self.log_id.into();
        UnitHeader::read(header.as_bytes())?;
        let bytes = u64::from(header.unit_bytes.get());
        let position = header.position.get();
        let is_plausible = (UNIT_HEADER_BYTES as u64..=bytes).contains(&used)
            && bytes <= self.bytes
            && bytes.is_multiple_of(BLOCK_BYTES as u64)
            && position % self.bytes == at as u64
            && position.checked_add(bytes).is_some();
        is_plausible.then_some((header, used as usize))
    }
}

/// The unit with this header as the log would have it, if it is intact.
fn restore_unit(ring: &[u8], header: &UnitHeader, used: usize) -> Option<Vec<u8>> {
    let bytes = header.unit_bytes.get() as usize;
    let at = (header.position.get() % ring.len() as u64) as usize;
    let first = &ring[at..ring.len().min(at + bytes)];
    let mut unit = [first, &ring[..bytes - first.len()]].concat();
    unit[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    let is_seal = check_unit(&unit, true).ok()?;
    let mut end = UNIT_HEADER_BYTES;
    while let Ok((next, Some(_))) = record::read_at(&unit, end) {
        end = next;
    }
    record::write_padding(&mut unit[end..], is_seal && used == UNIT_HEADER_BYTES);
    (end == used).then_some(unit)
}

/// Whether these bytes of the log are units of this epoch up to their end, with corrupt headers.
fn are_corrupt_units(position: u64, bytes: &[u8], epoch: u32) -> bool {
    let has_corrupt_header = position > 0
        && UnitHeader::read(bytes).is_none()
        && UnitHeader::ref_from_prefix(bytes).is_ok_and(|(it, _)| it.position.get() == position);
    has_corrupt_header
        || intact_records(position, bytes).last().is_some_and(|last| {
            let header = last.header;
            let end = header.position.get() - position + u64::from(header.prefix.length.get());
            header.epoch.get() == epoch && end as usize + BLOCK_BYTES > bytes.len()
        })
}

/// The intact units of a ring that may be missing from the log.
#[derive(Debug, Clone, Default)]
pub struct RecoveredRingUnits {
    /// The units with their positions, in order.
    pub(crate) units: Vec<(u64, Vec<u8>)>,
    /// Up to where the log was durable, according to the ring.
    flushed: u64,
}

impl RecoveredRingUnits {
    /// Parses a ring file, which must belong to `log_id` if that is given.
    pub fn read(file: &[u8], log_id: Option<u64>) -> Result<RecoveredRingUnits, OpenError> {
        let what = "is truncated, or its first block is corrupt";
        let layout =
            StagingRingLayout::decode(file).ok_or(OpenError::UnusableStagingRing { what })?;
        if log_id.is_some_and(|id| id != layout.log_id) {
            return Err(OpenError::UnusableStagingRing { what: "belongs to another log" });
        }
        let ring = &file[BLOCK_BYTES..];
        let blocks = (0..ring.len()).step_by(BLOCK_BYTES);
        let mut headers: Vec<_> = blocks.filter_map(|at| layout.header_at(ring, at)).collect();
        let flushed =
            headers.iter().map(|(header, _)| header.flushed_position.get()).max().unwrap_or(0);
        headers.retain(|(header, _)| header.position.get() >= flushed);
        headers.sort_by_key(|(header, _)| header.position.get());
        let intact = headers.iter().filter_map(|(header, used)| {
            Some((header.position.get(), restore_unit(ring, header, *used)?))
        });
        Ok(RecoveredRingUnits { units: intact.collect(), flushed })
    }

    /// Keeps only the units that continue the log in these segments. Copying files can pair a ring
    /// with an older log, or with one that another broker incarnation has continued: then none is
    /// kept.
    ///
    /// `read` fills a buffer from a position in the segment with this index. Returns how many bytes were
    /// dropped because the log ends too early.
    pub fn retain_units_continuing_log<E>(
        &mut self,
        segments: &[SegmentFile],
        mut read: impl FnMut(usize, u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<u64, E> {
        let Some(&last) = self.units.last().and_then(|(_, unit)| UnitHeader::read(unit)) else {
            return Ok(0);
        };
        let ring_end = last.position.get() + u64::from(last.unit_bytes.get());
        // The search begins before the last unit that the ring knows to be durable.
        let previous = segments.iter().rposition(|segment| segment.base < self.flushed);
        let from = self.flushed.saturating_sub(UNIT_BYTES_MAX);
        let from = previous.map_or(0, |index| from.max(segments[index].base));
        let mut log_end = from;
        let mut log_flushed = 0;
        let mut bytes = [0; UNIT_HEADER_BYTES];
        for (index, segment) in segments.iter().enumerate() {
            let end = segment.base.saturating_add(segment.bytes);
            let mut position = from.max(segment.base);
            while end.saturating_sub(position) >= BLOCK_BYTES as u64 && log_flushed < ring_end {
                read(index, position, &mut bytes)?;
                let header = UnitHeader::read(&bytes).filter(|header| {
                    header_matches(header, last.log_id.get(), last.shard.get(), position)
                        && header.epoch.get() >= last.epoch.get()
                        && header.unit_bytes.get() > 0
                });
                match header {
                    Some(header)
                        if (header.epoch, header.epoch_id) == (last.epoch, last.epoch_id) =>
                    {
                        position = position.saturating_add(header.unit_bytes.get().into());
                        log_end = position;
                        log_flushed = log_flushed.max(header.flushed_position.get());
                    }
                    Some(_) => log_flushed = u64::MAX,
                    // The log ends here, or has a hole. No hole covers the first unit of a segment.
                    None if position >= ring_end => break,
                    None => position += BLOCK_BYTES as u64,
                }
            }
        }
        self.units.retain(|(position, _)| *position >= log_flushed);
        if log_end >= self.flushed {
            return Ok(0);
        }
        // Corruption of the last durable unit must not cost the messages after it.
        if let Some(index) = previous
            && self.flushed - segments[index].base <= segments[index].bytes
        {
            let mut gap = vec![0; (self.flushed - log_end) as usize];
            read(index, log_end, &mut gap)?;
            if are_corrupt_units(log_end, &gap, last.epoch.get()) {
                return Ok(0);
            }
        }
        Ok(self.units.drain(..).map(|(_, unit)| unit.len() as u64).sum())
    }

    /// Puts the units into `out`, which was read from the log at `position`.
    pub fn overlay_on_log_bytes(&self, position: u64, out: &mut [u8]) {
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
