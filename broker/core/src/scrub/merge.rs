//! Merges two copies of a range that are both corrupt, record by record.
//!
//! Invariants:
//! - only what is corrupt in the local copy is replaced, and only by what is intact in the other;
//! - nothing is taken from where the logs have diverged.

use crate::interface::BLOCK_BYTES;
use crate::log::epochs::EpochKey;
use crate::log::header_matches;
use crate::log::salvage::intact_records;
use crate::scrub::scan::ShardLogId;
use ringmq_schema::record::{self, RecordPrefix, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::IntoBytes as _;
use std::collections::BTreeSet;
use std::ops::Range;

/// Copies into `own` what only `other` has intact. Both begin at `from`, after a unit of `epoch`. `fits` says
/// whether a unit may follow one of an epoch. Returns the length of the blocks up to the last changed one, and
/// the epoch there; `None`: nothing was gained.
pub(super) fn merge_copies(
    log: ShardLogId,
    from: u64,
    mut epoch: EpochKey,
    own: &mut [u8],
    other: &[u8],
    fits: impl Fn(&UnitHeader, EpochKey) -> bool,
) -> Option<(usize, EpochKey)> {
    let intact: BTreeSet<usize> =
        intact_records(from, own).map(|found| found.byte_offset).collect();
    let mut records = intact_records(from, other).peekable();
    let mut gained = None;
    let mut unit = 0..0;
    for at in (0..own.len()).step_by(BLOCK_BYTES) {
        let header_in = |bytes: &[u8]| {
            let header = UnitHeader::read(&bytes[at..]).copied();
            header.filter(|header| header_matches(header, log.id, log.shard, from + at as u64))
        };
        let mut taken: Vec<Range<usize>> = Vec::new();
        match (header_in(own), header_in(other)) {
            (Some(a), Some(b)) if a.as_bytes() != b.as_bytes() => break,
            (None, Some(header)) if !fits(&header, epoch) => break,
            (None, None) => {}
            (ours @ Some(header), _) | (ours @ None, Some(header)) => {
                epoch = EpochKey::of(&header);
                unit = at..at + header.unit_bytes.get() as usize;
                taken.extend(ours.is_none().then_some(at..at + UNIT_HEADER_BYTES));
            }
        }
        while let Some(found) = records.next_if(|found| found.byte_offset < at + BLOCK_BYTES) {
            if found.header.epoch.get() == epoch.number && !intact.contains(&found.byte_offset) {
                taken.push(found.byte_offset..found.byte_offset + found.bytes.len());
            }
        }
        for part in taken {
            own[part.clone()].copy_from_slice(&other[part.clone()]);
            gained = Some((part.end.next_multiple_of(BLOCK_BYTES), epoch));
        }
        if unit.end == at + BLOCK_BYTES
            && restore_padding(&mut own[unit.clone()], &other[unit.clone()])
        {
            gained = Some((unit.end, epoch));
        }
    }
    gained
}

/// Copies the prefix of the padding after a unit's last record, if only `other` has it.
fn restore_padding(own: &mut [u8], other: &[u8]) -> bool {
    let mut at = UNIT_HEADER_BYTES;
    while at < own.len()
        && let Ok((next, Some(found))) = record::read_at(own, at)
        && found.check_header().is_ok()
    {
        at = next;
    }
    let is_padding =
        |unit: &[u8]| matches!(record::read_at(unit, at), Ok((end, None)) if end == unit.len());
    let is_taken = !is_padding(own) && is_padding(other);
    if is_taken {
        let prefix = at..at + size_of::<RecordPrefix>();
        own[prefix.clone()].copy_from_slice(&other[prefix]);
    }
    is_taken
}
