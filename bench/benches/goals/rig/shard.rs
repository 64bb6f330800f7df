//! A shard without disk and sockets, in this process.
//!
//! Its disk confirms every write and keeps nothing. Indexes are encoded as the broker does, piece
//! by piece, and dropped. So what stays in memory is the shard's own.

use super::allocator::allocated_mib;
use anyhow::{Context as _, ensure};
use ringmq_core::{
    Action, BLOCK_BYTES, Block, DiskError, Input, LogBlock, LogFiles, Memory, Now, Outbox,
    SegmentFile, Shard, ShardConfig, ShardMetrics,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};
use std::time::{Duration, Instant};

/// The connection id of all requests.
const CONNECTION: u64 = 9;
const STARTED_AT_MS: i64 = 1_700_000_000_000;

/// As large and as aligned as the broker's pages, so that they come from the same allocator.
#[derive(Clone, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[zerocopy(crate = "ringmq_schema::zerocopy")]
#[repr(C, align(4096))]
struct AlignedPage([u8; BLOCK_BYTES]);

struct HeapBlock(Vec<AlignedPage>);

impl Block for HeapBlock {
    fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        self.0.as_mut_bytes()
    }

    fn truncate(&mut self, bytes: usize) {
        let pages = bytes / BLOCK_BYTES;
        if pages <= self.0.len() / 2 {
            self.0 = self.0[..pages].to_vec();
        } else {
            self.0.truncate(pages);
        }
    }
}

struct HeapMemory;

impl Memory for HeapMemory {
    fn allocate(&mut self, bytes: usize) -> LogBlock {
        HeapBlock(vec![AlignedPage([0; BLOCK_BYTES]); bytes / BLOCK_BYTES]).into()
    }
}

/// A disk without files.
struct EmptyDisk;

fn no_data_error<T>() -> Result<T, DiskError> {
    Err(DiskError { operation: "read".to_owned(), reason: "nothing is kept".to_owned() })
}

impl LogFiles for EmptyDisk {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(Vec::new())
    }
    fn read(&mut self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        no_data_error()
    }
    fn write_zeros(&mut self, _: u64, _: u64) -> Result<(), DiskError> {
        no_data_error()
    }
    fn write_repair(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        no_data_error()
    }
    fn index_bytes(&mut self, _: u64) -> Result<Option<u64>, DiskError> {
        Ok(None)
    }
    fn read_index(&mut self, _: u64, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        no_data_error()
    }
    fn write_index(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        no_data_error()
    }
    fn remove_index(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }
    fn remove_segment(&mut self, _: u64) -> Result<(), DiskError> {
        Ok(())
    }
    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        Ok(Vec::new())
    }
    fn write_replica_page(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }
    fn sync(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
}

/// Size, encoding time and memory of the indexes that the shard wrote.
#[derive(Debug, Default, Clone, Copy)]
pub struct IndexEncodingStats {
    pub bytes: u64,
    pub largest_bytes: u64,
    /// Total time spent encoding indexes.
    pub encode_time: Duration,
    /// Peak allocated memory while an index was encoded.
    pub allocated_mib_max: f64,
}

/// A shard with a minimal runtime that has no disk or sockets.
pub struct InProcessShard {
    shard: Shard,
    out: Outbox,
    begun: Instant,
    pub index_stats: IndexEncodingStats,
    /// Header and table of the response that [`InProcessShard::call`] waits for.
    response: Option<Vec<u8>>,
    awaits_response: bool,
}

impl InProcessShard {
    pub fn open(config: ShardConfig) -> anyhow::Result<InProcessShard> {
        let mut out = Outbox::default();
        let now = Now { mono_us: 1, wall_ms: STARTED_AT_MS };
        let shard = Shard::open(config, Box::new(HeapMemory), &mut EmptyDisk, now, &mut out)?;
        let begun = Instant::now();
        let index_stats = IndexEncodingStats::default();
        let mut this = InProcessShard {
            shard,
            out,
            begun,
            index_stats,
            response: None,
            awaits_response: false,
        };
        this.execute_actions();
        ensure!(this.shard.is_ready(), "the shard is not ready");
        Ok(this)
    }

    /// Handles a request and drops its response.
    pub fn submit_ignoring_response(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let frame = frame::parse(bytes, u32::MAX)?.context("a whole frame")?;
        self.handle(Input::Request { connection: CONNECTION, frame });
        Ok(())
    }

    /// Handles a request that gets an immediate response, and returns that response's table.
    pub fn call(&mut self, bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
        self.awaits_response = true;
        self.submit_ignoring_response(bytes)?;
        self.awaits_response = false;
        let response = self.response.take().context("the shard did not answer at once")?;
        let (header, rest) = FrameHeader::read_from_prefix(&response).ok().context("a header")?;
        ensure!(header.status() == Status::Ok, "refused: {}", header.status());
        Ok(rest[..header.table_bytes.get() as usize].to_vec())
    }

    /// Ends an event loop iteration, as the broker does after the requests that arrived together.
    pub fn end_turn(&mut self) {
        self.handle(Input::TurnEnd);
    }

    /// Runs the shard's periodic maintenance.
    pub fn tick(&mut self) {
        self.handle(Input::Tick);
    }

    pub fn metrics(&self) -> ShardMetrics {
        self.shard.metrics()
    }

    fn now(&self) -> Now {
        let elapsed = self.begun.elapsed();
        let wall_ms = STARTED_AT_MS + elapsed.as_millis() as i64;
        Now { mono_us: 2 + elapsed.as_micros() as u64, wall_ms }
    }

    fn handle(&mut self, input: Input<'_>) {
        self.shard.handle(self.now(), input, &mut self.out);
        self.execute_actions();
    }

    fn execute_actions(&mut self) {
        while !self.out.actions.is_empty() {
            let mut out = std::mem::take(&mut self.out);
            let mut next = Vec::new();
            for action in out.actions.drain(..) {
                next.extend(match action {
                    Action::Write { write, .. } => Some(Input::Written { write, result: Ok(()) }),
                    Action::Sync { sync, .. } => Some(Input::Synced { sync, result: Ok(()) }),
                    Action::MakeSegment { base, .. } => {
                        Some(Input::SegmentReady { base, result: Ok(()) })
                    }
                    Action::WriteIndex { rows } => {
                        self.index_stats.record(|piece| rows.encode_to(piece));
                        let result = Ok(rows.summary());
                        Some(Input::IndexWritten { base: rows.base, result })
                    }
                    Action::Read { read, .. } => {
                        Some(Input::Read { read, result: no_data_error() })
                    }
                    Action::ReadIndex { read, .. } => {
                        Some(Input::IndexRead { read, result: no_data_error() })
                    }
                    Action::PunchHole { position, .. } => {
                        Some(Input::Punched { position, result: Ok(()) })
                    }
                    Action::Respond { head, .. } => {
                        if self.awaits_response {
                            self.response = Some(out.response_heads[head].to_vec());
                        }
                        None
                    }
                    Action::Transfer { .. }
                    | Action::RetireSegment { .. }
                    | Action::OpenRing { .. }
                    | Action::Stage(_)
                    | Action::WriteUnits { .. }
                    | Action::Peer { .. }
                    | Action::Topic(_)
                    | Action::User(_)
                    | Action::RaiseFormat(_)
                    | Action::Discarded(_)
                    | Action::Settings(_)
                    | Action::WatchRoute { .. }
                    | Action::FilterExpired { .. }
                    | Action::MemberLeft { .. }
                    | Action::WritePage { .. }
                    | Action::ToMaster { .. }
                    | Action::DisconnectMaster { .. }
                    | Action::ReadFromReplica { .. }
                    | Action::WriteRepair { .. }
                    | Action::Report(_)
                    | Action::Reopen { .. }
                    | Action::Stopped => None,
                });
            }
            out.clear();
            self.out = out;
            for input in next {
                self.shard.handle(self.now(), input, &mut self.out);
            }
        }
    }
}

impl IndexEncodingStats {
    /// Measures an index that `encode` emits in pieces.
    fn record(&mut self, encode: impl FnOnce(&mut dyn FnMut(u64, &[u8]))) {
        let begun = Instant::now();
        let mut bytes = 0;
        encode(&mut |at, piece| {
            bytes = bytes.max(at + piece.len() as u64);
            self.allocated_mib_max = self.allocated_mib_max.max(allocated_mib());
        });
        self.encode_time += begun.elapsed();
        self.bytes += bytes;
        self.largest_bytes = self.largest_bytes.max(bytes);
    }
}
