//! Write units: the records that are submitted to the device together.
//!
//! A unit is a header (position, epoch, length, and the `flushed` known when it was built), then
//! records, then padding up to whole blocks. So the next unit begins in a new block, and an
//! acknowledged byte is never written again.

use crate::format::WRITTEN_BY_NEWER_VERSION;
use crate::interface::{BLOCK_BYTES, LogBlock, Memory};
use crate::log::QueueSlotAndEndOffset;
use ringmq_schema::record::{
    self, RecordError, RecordHeader, RecordKind, UNIT_HEADER_BYTES, UnitHeader,
};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes};
use std::rc::Rc;

/// The log-wide fields of a unit header.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnitHeaderFields {
    pub(crate) epoch: u32,
    pub(crate) shard: u16,
    pub(crate) flushed: u64,
    pub(crate) log_id: u64,
    pub(crate) snapshot: u64,
    pub(crate) epoch_id: u64,
}

/// The unit that records are appended to.
#[derive(Debug)]
pub(crate) struct OpenUnit {
    pub(crate) position: u64,
    pub(crate) block: LogBlock,
    /// Bytes in use, the header included.
    pub(crate) used: usize,
    /// Maximum length of the unit.
    pub(crate) limit: usize,
    /// Whether a record in it must be durable before it is acknowledged.
    pub(crate) needs_durable_write: bool,
    /// Whether it is the last of its segment.
    pub(crate) is_last_in_segment: bool,
    pub(crate) touched_queues: Vec<QueueSlotAndEndOffset>,
}

impl OpenUnit {
    pub(crate) fn new(
        position: u64,
        block: LogBlock,
        limit: usize,
        touched: Vec<QueueSlotAndEndOffset>,
    ) -> OpenUnit {
        debug_assert!(touched.is_empty());
        OpenUnit {
            position,
            block,
            used: UNIT_HEADER_BYTES,
            limit,
            needs_durable_write: false,
            is_last_in_segment: false,
            touched_queues: touched,
        }
    }

    /// Moves to a block for `bytes` in all, but for at most `limit`.
    pub(crate) fn grow(&mut self, bytes: usize, memory: &mut dyn Memory) {
        self.move_to(memory.allocate(bytes.next_power_of_two().min(self.limit)));
    }

    fn move_to(&mut self, mut block: LogBlock) {
        block.bytes_mut()[..self.used].copy_from_slice(&self.block.bytes()[..self.used]);
        self.block = block;
    }

    /// Pads the unit, writes its header, and truncates the block to whole device blocks. Returns
    /// the length of the padding.
    pub(crate) fn finish(&mut self, fields: &UnitHeaderFields, memory: &mut dyn Memory) -> usize {
        // A seal needs a record of its own, even if the unit fills its last block exactly.
        let bytes = (self.used + if self.is_last_in_segment { record::ALIGNMENT } else { 0 })
            .next_multiple_of(BLOCK_BYTES);
        assert!(bytes <= self.limit);
        if bytes <= self.block.bytes().len() / 4 {
            // Freeing a large, mostly empty block at its full size is worth the copy.
            self.move_to(memory.allocate(bytes));
        }
        let target = self.block.bytes_mut();
        record::write_padding(&mut target[self.used..bytes], self.is_last_in_segment);
        let UnitHeaderFields { epoch, shard, flushed, log_id, snapshot, epoch_id } = *fields;
        let length = bytes as u32;
        let position = self.position;
        let header =
            UnitHeader::new(length, position, epoch, shard, flushed, log_id, snapshot, epoch_id);
        target[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
        self.block.truncate(bytes);
        bytes - self.used
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnitWriteState {
    Closed,
    /// In the write with this number, which is the id of its first unit.
    Writing(u64),
    Written,
}

/// A write unit that accepts no more records and is not flushed yet.
#[derive(Debug)]
pub(crate) struct ClosedUnit {
    pub(crate) id: u64,
    pub(crate) position: u64,
    pub(crate) bytes: usize,
    /// The unit's length without the padding.
    pub(crate) used: usize,
    /// No record of the unit was acknowledged before this time.
    pub(crate) closed_us: u64,
    /// The unit was copied to the staging ring before it was submitted to the device.
    pub(crate) is_staged: bool,
    /// The block, until `written` has passed it.
    pub(crate) block: Option<Rc<LogBlock>>,
    pub(crate) needs_durable_write: bool,
    /// Whether this is the first unit of a small write.
    pub(crate) small: bool,
    pub(crate) state: UnitWriteState,
    /// Whether it is durable: by its own write, or by a sync that began after that write ended.
    pub(crate) synced: bool,
    /// Id of the sync that covers the unit.
    pub(crate) sync_id: Option<u64>,
    pub(crate) touched_queues: Vec<QueueSlotAndEndOffset>,
}

impl ClosedUnit {
    /// The unit's block, for the device or the staging ring.
    pub(crate) fn shared_block(&self) -> Rc<LogBlock> {
        Rc::clone(self.block.as_ref().expect("a unit has its block until it is written"))
    }

    pub(crate) fn end(&self) -> u64 {
        self.position + self.bytes as u64
    }
}

/// Whether a unit's header belongs to this log, shard and position.
pub(crate) fn header_matches(header: &UnitHeader, log_id: u64, shard: u32, position: u64) -> bool {
    header.log_id.get() == log_id
        && header.shard.get() == shard
        && header.position.get() == position
}

/// Checks every record of a complete unit; with `verify_payloads`, also the checksums of their payloads.
/// Returns whether the unit is the last of its segment.
pub(crate) fn check_unit(unit: &[u8], verify_payloads: bool) -> Result<bool, &'static str> {
    let header = UnitHeader::read(unit).ok_or("no write unit begins here")?;
    let position = header.position.get();
    let epoch = header.epoch;
    let mut at = UNIT_HEADER_BYTES;
    let mut seal = false;
    while at < unit.len() {
        let (next, found) = record::read_at(unit, at).map_err(|error| {
            if is_newer_format(&unit[at..], position + at as u64) {
                WRITTEN_BY_NEWER_VERSION
            } else {
                corruption_reason(&error)
            }
        })?;
        match found {
            Some(found) => {
                found.check_header().map_err(|error| corruption_reason(&error))?;
                if verify_payloads {
                    found.check_payload().map_err(|error| corruption_reason(&error))?;
                }
                if found.header.position.get() != position + at as u64
                    || found.header.epoch != epoch
                {
                    return Err("a record of another position or epoch lies in the unit");
                }
            }
            // Padding of either kind runs to the end of the unit.
            None if next != unit.len() => return Err("padding ends inside the unit"),
            None => {
                let prefix = record::RecordPrefix::ref_from_prefix(&unit[at..]).ok();
                seal = prefix.is_some_and(|(prefix, _)| prefix.kind == RecordKind::Seal as u8);
            }
        }
        at = next;
    }
    Ok(seal)
}

/// Whether an intact record begins here whose kind or version is unknown.
#[cold]
fn is_newer_format(bytes: &[u8], position: u64) -> bool {
    RecordHeader::ref_from_prefix(bytes).is_ok_and(|(header, _)| {
        let prefix = header.prefix;
        (RecordKind::from_code(prefix.kind).is_none() || prefix.version > record::VERSION)
            && header.header_checksum.get() == header.computed_checksum()
            && header.position.get() == position
    })
}

fn corruption_reason(error: &RecordError) -> &'static str {
    match error {
        RecordError::HeaderChecksum { .. } => "a record's header checksum does not match",
        RecordError::PayloadChecksum { .. } => "a record's payload checksum does not match",
        _ => "a record's lengths or magic are wrong",
    }
}
