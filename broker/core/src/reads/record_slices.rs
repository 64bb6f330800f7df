//! Finds records in blocks that were read.

use crate::interface::{BlockSlice, LogBlock};
use crate::peer::QueueId;
use ringmq_schema::record;
use std::rc::Rc;

/// A range of the log that was read from disk.
#[derive(Debug)]
pub(crate) struct ReadBlock {
    /// The log position of the first byte.
    pub(crate) start_position: u64,
    pub(crate) block: Rc<LogBlock>,
}

/// The bytes of a record, if the block has all of them. `start` is the position of the block.
pub(crate) fn slice_record(
    start: u64,
    block: &Rc<LogBlock>,
    position: u64,
    bytes: u32,
) -> Option<BlockSlice> {
    let from = position.checked_sub(start)?;
    let end = from + u64::from(bytes);
    (end <= block.bytes().len() as u64)
        .then(|| BlockSlice { block: Rc::clone(block), range: from as u32..end as u32 })
}

/// Like [`slice_record`], for an optional block.
pub(crate) fn slice_from_cached(
    cached: Option<&ReadBlock>,
    position: u64,
    bytes: u32,
) -> Option<BlockSlice> {
    cached.and_then(|ReadBlock { start_position: start, block }| {
        slice_record(*start, block, position, bytes)
    })
}

/// Whether the bytes that were read are the record that the index names (promise: prefix). The
/// checksum of the payload is left to the consumer.
pub(crate) fn is_expected_record(slice: &BlockSlice, id: QueueId, offset: u64) -> bool {
    let bytes = slice.bytes();
    let Ok((end, Some(found))) = record::read_at(bytes, 0) else { return false };
    end == bytes.len()
        && found.check_header().is_ok()
        && found.header.topic.get() == id.topic
        && found.header.queue.get() == id.queue
        && found.header.offset.get() == offset
}

/// Like [`is_expected_record`], but `verify_payload` also checks the payload checksum: a broker
/// that can repair a record must find out that it is corrupt before a consumer skips it.
pub(crate) fn is_intact(
    slice: &BlockSlice,
    id: QueueId,
    offset: u64,
    verify_payload: bool,
) -> bool {
    let is_payload_intact = || {
        let found = record::read_at(slice.bytes(), 0).ok().and_then(|(_, found)| found);
        found.is_some_and(|found| found.check_payload().is_ok())
    };
    is_expected_record(slice, id, offset) && (!verify_payload || is_payload_intact())
}
