//! The log of the [bare server](super::server): the block that is being filled, and the responses
//! that wait for it.

use anyhow::Context as _;
use futures_util::io::{AsyncWriteExt as _, WriteHalf};
use glommio::io::DmaBuffer;
use glommio::net::TcpStream;
use ringmq_schema::error::Status;
use ringmq_schema::frame::{FLAG_RESPONSE, FrameHeader};
use ringmq_schema::zerocopy::IntoBytes as _;
use std::cell::RefCell;
use std::rc::Rc;
use std::task::Waker;

pub const BLOCK_BYTES: usize = 1 << 20;
const PAGE_BYTES: usize = 4096;
/// Maximum writes in flight, fewer while the block is small. These are the broker's defaults.
pub const WRITES_IN_FLIGHT: usize = 8;
const SMALL_WRITES_IN_FLIGHT: usize = 2;
const SMALL_BYTES: usize = 128 << 10;

/// The buffered responses of one connection, and its socket.
pub struct ResponseWriter {
    out: RefCell<Vec<u8>>,
    /// `None` while a task writes.
    writer: RefCell<Option<WriteHalf<TcpStream>>>,
}

impl ResponseWriter {
    pub fn new(writer: WriteHalf<TcpStream>) -> Rc<ResponseWriter> {
        Rc::new(ResponseWriter { out: RefCell::default(), writer: RefCell::new(Some(writer)) })
    }
}

/// Acknowledgements that wait for a block to be written: their connection and correlation id.
pub type PendingAcks = Vec<(Rc<ResponseWriter>, u64)>;

/// Capacity of the index in records. It is cleared when full.
const INDEX_CAPACITY: usize = 1 << 20;
const RECORD_HEADER_BYTES: usize = 128;

#[derive(Default)]
pub struct BaselineLog {
    /// Offset, length and hashed id of each record.
    index: Vec<(u64, u32, u32)>,
    next_offset: u64,
    block: Option<DmaBuffer>,
    pub block_filled_bytes: usize,
    pub pending_acks: PendingAcks,
    spare_buffers: Vec<Rc<DmaBuffer>>,
    writes_in_flight: usize,
    /// Connections that wait for space in the block.
    pub space_waiters: Vec<Waker>,
    file_position: u64,
    wrap_position: u64,
}

impl BaselineLog {
    /// A log that wraps around at `end`.
    pub fn new(end: u64) -> BaselineLog {
        let index = Vec::with_capacity(INDEX_CAPACITY);
        BaselineLog { index, wrap_position: end, ..BaselineLog::default() }
    }

    /// Verifies each record's checksum, assigns its offset and indexes it. The fields are those of
    /// `ringmq_schema::record`.
    pub fn verify_and_index_records(&mut self, batch: &mut [u8]) -> anyhow::Result<()> {
        let mut rest = batch;
        while !rest.is_empty() {
            let field = |at: usize| rest.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes);
            let length = field(0).context("length")?;
            let checksum = field(12).context("sum")?;
            let payload = field(16).context("payload")?;
            let (record, next) = rest.split_at_mut_checked(length as usize).context("a record")?;
            let payload = record.get(RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + payload as usize);
            anyhow::ensure!(crc32fast::hash(payload.context("a payload")?) == checksum, "corrupt");
            record[32..40].copy_from_slice(&self.next_offset.to_le_bytes());
            record[40..48].copy_from_slice(&self.file_position.to_le_bytes());
            let mut header = crc32fast::Hasher::new();
            header.update(&record[..8]);
            header.update(&record[12..RECORD_HEADER_BYTES]);
            record[8..12].copy_from_slice(&header.finalize().to_le_bytes());
            if self.index.len() == INDEX_CAPACITY {
                self.index.clear();
            }
            self.index.push((self.next_offset, length, crc32fast::hash(&record[64..80])));
            self.next_offset += 1;
            rest = next;
        }
        Ok(())
    }

    /// Copies into the block as much as fits. Returns the number of bytes.
    pub fn copy_bytes_that_fit(&mut self, bytes: &[u8]) -> usize {
        let spare = &mut self.spare_buffers;
        let block = self.block.get_or_insert_with(|| {
            let used = spare.pop().and_then(|block| Rc::try_unwrap(block).ok());
            used.unwrap_or_else(|| glommio::allocate_dma_buffer_global(BLOCK_BYTES))
        });
        let count = bytes.len().min(BLOCK_BYTES - self.block_filled_bytes);
        block.as_bytes_mut()[self.block_filled_bytes..self.block_filled_bytes + count]
            .copy_from_slice(&bytes[..count]);
        self.block_filled_bytes += count;
        count
    }

    /// Whether the block may be written now.
    pub fn may_write(&self) -> bool {
        let max = if self.block_filled_bytes < SMALL_BYTES {
            SMALL_WRITES_IN_FLIGHT
        } else {
            WRITES_IN_FLIGHT
        };
        self.block_filled_bytes > 0 && self.writes_in_flight < max
    }

    /// Takes the block to write, its position, and the acknowledgements that wait for it.
    pub fn begin_write(&mut self) -> (Rc<DmaBuffer>, u64, PendingAcks) {
        let mut block = self.block.take().unwrap_or_else(|| unreachable!("something is in it"));
        let bytes = self.block_filled_bytes.next_multiple_of(PAGE_BYTES);
        if bytes < BLOCK_BYTES {
            // A write takes a whole buffer, and a buffer that was trimmed cannot grow again.
            let mut short = glommio::allocate_dma_buffer_global(bytes);
            short.as_bytes_mut()[..self.block_filled_bytes]
                .copy_from_slice(&block.as_bytes()[..self.block_filled_bytes]);
            std::mem::swap(&mut short, &mut block);
            self.spare_buffers.push(Rc::new(short));
        }
        if self.file_position + bytes as u64 > self.wrap_position {
            self.file_position = 0;
        }
        let at = self.file_position;
        self.file_position += bytes as u64;
        self.block_filled_bytes = 0;
        self.writes_in_flight += 1;
        (Rc::new(block), at, std::mem::take(&mut self.pending_acks))
    }

    /// Completes a write, and recycles its buffer if it has full size.
    pub fn complete_write(&mut self, block: Rc<DmaBuffer>) {
        self.writes_in_flight -= 1;
        if block.len() == BLOCK_BYTES {
            self.spare_buffers.push(block);
        }
    }
}

/// Sends the acknowledgements, in one write for each connection.
pub async fn send_acks(waiting: &PendingAcks) -> std::io::Result<()> {
    for (at, (responses, correlation)) in waiting.iter().enumerate() {
        let header = FrameHeader::new(0, FLAG_RESPONSE, 0, Status::Ok, *correlation, 0, 0);
        responses.out.borrow_mut().extend_from_slice(header.as_bytes());
        if waiting.get(at + 1).is_some_and(|(next, _)| Rc::ptr_eq(next, responses)) {
            continue;
        }
        let Some(mut writer) = responses.writer.take() else { continue };
        loop {
            let bytes = responses.out.take();
            if bytes.is_empty() {
                break;
            }
            writer.write_all(&bytes).await?;
        }
        responses.writer.replace(Some(writer));
    }
    Ok(())
}
