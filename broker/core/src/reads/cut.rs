//! Finds records in blocks that were read.

use crate::peer::QueueId;
use crate::seam::{Block, Slice};
use ringmq_schema::record;
use std::rc::Rc;

/// The bytes of a record, if the block has all of them. `start` is the position of the block.
pub(crate) fn cut<B: Block>(
    start: u64,
    block: &Rc<B>,
    position: u64,
    bytes: u32,
) -> Option<Slice<B>> {
    let from = position.checked_sub(start)?;
    let end = from + u64::from(bytes);
    (end <= block.bytes().len() as u64)
        .then(|| Slice { block: Rc::clone(block), range: from as u32..end as u32 })
}

/// The same, for a block with its position, if there is one.
pub(crate) fn cut_from<B: Block>(
    held: Option<&(u64, Rc<B>)>,
    position: u64,
    bytes: u32,
) -> Option<Slice<B>> {
    held.and_then(|(start, block)| cut(*start, block, position, bytes))
}

/// Whether the bytes that were read are the record that the index names (promise: prefix). The
/// checksum of the payload is left to the consumer.
pub(crate) fn is_record<B: Block>(slice: &Slice<B>, id: QueueId, offset: u64) -> bool {
    let bytes = slice.bytes();
    let Ok((end, Some(found))) = record::read_one(bytes, 0) else { return false };
    end == bytes.len()
        && found.check_header().is_ok()
        && found.header.topic.get() == id.topic
        && found.header.queue.get() == id.queue
        && found.header.offset.get() == offset
}

/// The same, and with `payload` its checksum too: a broker that can repair a record must find out that
/// it is corrupt before a consumer skips it.
pub(crate) fn is_intact<B: Block>(
    slice: &Slice<B>,
    id: QueueId,
    offset: u64,
    payload: bool,
) -> bool {
    let has_payload = || {
        let found = record::read_one(slice.bytes(), 0).ok().and_then(|(_, found)| found);
        found.is_some_and(|found| found.check_payload().is_ok())
    };
    is_record(slice, id, offset) && (!payload || has_payload())
}
