//! The memory that a shard shares with its runtime's device and sockets.
//!
//! The runtime chooses the allocator and the copy routine behind two trait objects. A type parameter
//! would make every crate that opens a shard compile all of it again.

use ringmq_schema::checksum::crc32;
use ringmq_schema::record::{HEADER_BYTES, RecordHeader};
use ringmq_schema::zerocopy::{FromBytes as _, IntoBytes as _};
use std::any::Any;
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::rc::Rc;

/// Alignment of device access: every write unit is a multiple of it. STATX_DIOALIGN is at most this
/// on the disks measured.
pub const BLOCK_BYTES: usize = 4096;

/// Memory that can be handed to the device: aligned to [`BLOCK_BYTES`].
pub trait Block: Any {
    /// The block's content.
    fn bytes(&self) -> &[u8];
    /// The block's length. Unlike [`Block::bytes`], this never waits for copies that bypass the
    /// caches.
    fn byte_count(&self) -> usize {
        self.bytes().len()
    }
    /// The block's content, to be filled.
    fn bytes_mut(&mut self) -> &mut [u8];
    /// Copies bytes to `at`. Nothing is expected to read them soon, so pieces copied one after the
    /// other may bypass the CPU's caches.
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.bytes_mut()[at..at + bytes.len()].copy_from_slice(bytes);
    }
    /// Copies a record to `at`, with `stamp` filled into its header and a new header checksum.
    /// It may bypass the caches, as [`Block::put`] does. Returns the CRC-32 of its payload.
    ///
    /// Panics if `record` is not one complete record.
    fn put_record(&mut self, at: usize, record: &[u8], stamp: &AppendStamp) -> u32 {
        let (mut header, payload) =
            RecordHeader::read_from_prefix(record).expect("a record begins with its header");
        stamp.fill_in(&mut header);
        header.update_checksum();
        let copy = &mut self.bytes_mut()[at..at + record.len()];
        let (header_copy, payload_copy) = copy.split_at_mut(HEADER_BYTES);
        header_copy.copy_from_slice(header.as_bytes());
        payload_copy.copy_from_slice(payload);
        crc32(&payload[..header.payload_bytes.get() as usize])
    }
    /// Shortens the block to a multiple of [`BLOCK_BYTES`]. The rest may be lost.
    fn truncate(&mut self, bytes: usize);
}

/// For runtimes whose device needs no alignment.
impl Block for Vec<u8> {
    fn bytes(&self) -> &[u8] {
        self
    }
    fn bytes_mut(&mut self) -> &mut [u8] {
        self
    }
    fn truncate(&mut self, bytes: usize) {
        Vec::truncate(self, bytes);
    }
}

/// A [`Block`] of whatever kind the runtime allocates.
pub struct LogBlock(Box<dyn Block>);

impl LogBlock {
    /// The block as the runtime made it, if it is of this kind.
    pub fn downcast_ref<B: Block>(&self) -> Option<&B> {
        (&*self.0 as &dyn Any).downcast_ref()
    }
}

impl<B: Block> From<B> for LogBlock {
    fn from(block: B) -> LogBlock {
        LogBlock(Box::new(block))
    }
}

impl Deref for LogBlock {
    type Target = dyn Block;

    fn deref(&self) -> &dyn Block {
        &*self.0
    }
}

impl DerefMut for LogBlock {
    fn deref_mut(&mut self) -> &mut dyn Block {
        &mut *self.0
    }
}

impl fmt::Debug for LogBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LogBlock({} bytes)", self.bytes().len())
    }
}

/// The fields of a message's header that the broker fills in when it appends the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendStamp {
    /// Epoch of the log.
    pub epoch: u32,
    /// Offset in the queue.
    pub offset: u64,
    /// Position in the shard's log.
    pub position: u64,
    /// When the message was stored, ms since epoch.
    pub store_ms: i64,
}

impl AppendStamp {
    /// Reads the fields from a header.
    pub(crate) fn from_header(header: &RecordHeader) -> AppendStamp {
        AppendStamp {
            epoch: header.epoch.get(),
            offset: header.offset.get(),
            position: header.position.get(),
            store_ms: header.store_ms.get(),
        }
    }

    /// Writes the fields into a header, whose checksum is wrong from then on.
    pub fn fill_in(&self, header: &mut RecordHeader) {
        header.epoch = self.epoch.into();
        header.offset = self.offset.into();
        header.position = self.position.into();
        header.store_ms = self.store_ms.into();
    }
}

/// Allocates blocks.
pub trait Memory {
    /// Returns a block of exactly `bytes`, a multiple of [`BLOCK_BYTES`], with any content.
    fn allocate(&mut self, bytes: usize) -> LogBlock;
    /// Whether the next blocks can be had without waiting for the system, even if none is freed.
    fn has_preallocated_blocks(&self) -> bool {
        true
    }
}

impl fmt::Debug for dyn Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memory")
    }
}

/// Part of a block.
#[derive(Debug)]
pub struct BlockSlice {
    /// The block, held until the bytes are sent.
    pub block: Rc<LogBlock>,
    /// The byte range within the block.
    pub range: Range<u32>,
}

impl BlockSlice {
    /// The bytes themselves.
    pub fn bytes(&self) -> &[u8] {
        &self.block.bytes()[self.range.start as usize..self.range.end as usize]
    }
}
