//! A shard without disk and sockets, in this process.
//!
//! Its disk confirms every write and keeps nothing. Indexes are encoded as the broker does, piece
//! by piece, and dropped. So what stays in memory is the shard's own.

use super::allocator::allocated_mib;
use anyhow::{Context as _, ensure};
use ringmq_core::{
    Action, BLOCK_BYTES, Block, DiskError, Figures, Input, LogFiles, Memory, Now, Outbox,
    SegmentFile, Shard, ShardConfig,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};
use std::time::{Duration, Instant};

/// What is asked for here has this connection.
const CONNECTION: u64 = 9;
const STARTED_AT_MS: i64 = 1_700_000_000_000;

/// As large and as aligned as the broker's pages, so that they come from the same allocator.
#[derive(Clone, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[zerocopy(crate = "ringmq_schema::zerocopy")]
#[repr(C, align(4096))]
struct Page([u8; BLOCK_BYTES]);

struct Pages(Vec<Page>);

impl Block for Pages {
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

struct Heap;

impl Memory for Heap {
    type Block = Pages;

    fn allocate(&mut self, bytes: usize) -> Pages {
        Pages(vec![Page([0; BLOCK_BYTES]); bytes / BLOCK_BYTES])
    }
}

/// A disk without files.
struct EmptyDisk;

fn missing<T>() -> Result<T, DiskError> {
    Err(DiskError { operation: "read".to_owned(), reason: "nothing is kept".to_owned() })
}

impl LogFiles for EmptyDisk {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(Vec::new())
    }
    fn read(&mut self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        missing()
    }
    fn wipe(&mut self, _: u64, _: u64) -> Result<(), DiskError> {
        missing()
    }
    fn mend(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        missing()
    }
    fn index_bytes(&mut self, _: u64) -> Result<Option<u64>, DiskError> {
        Ok(None)
    }
    fn read_index(&mut self, _: u64, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        missing()
    }
    fn write_index(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        missing()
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

/// What the indexes of the shard came to.
#[derive(Debug, Default, Clone, Copy)]
pub struct Indexes {
    pub bytes: u64,
    pub largest_bytes: u64,
    /// How long encoding them took.
    pub took: Duration,
    /// The most that was allocated while one was encoded.
    pub allocated_mib_max: f64,
}

/// The shard and its runtime.
pub struct LoneShard {
    shard: Shard<Heap>,
    out: Outbox<Pages>,
    begun: Instant,
    pub indexes: Indexes,
    /// Header and table of the answer that [`LoneShard::ask`] waits for.
    answer: Option<Vec<u8>>,
    is_asking: bool,
}

impl LoneShard {
    pub fn open(config: ShardConfig) -> anyhow::Result<LoneShard> {
        let mut out = Outbox::default();
        let now = Now { mono_us: 1, wall_ms: STARTED_AT_MS };
        let shard = Shard::open(config, Heap, &mut EmptyDisk, now, &mut out)?;
        let (begun, indexes) = (Instant::now(), Indexes::default());
        let mut lone = LoneShard { shard, out, begun, indexes, answer: None, is_asking: false };
        lone.carry_out();
        ensure!(lone.shard.is_ready(), "the shard is not ready");
        Ok(lone)
    }

    /// Handles a request and drops its answer.
    pub fn request(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let frame = frame::parse(bytes, u32::MAX)?.context("a whole frame")?;
        self.handle(Input::Request { connection: CONNECTION, frame });
        Ok(())
    }

    /// Handles a request that is answered at once, and returns the table of the answer.
    pub fn ask(&mut self, bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
        self.is_asking = true;
        self.request(bytes)?;
        self.is_asking = false;
        let answer = self.answer.take().context("the shard did not answer at once")?;
        let (header, rest) = FrameHeader::read_from_prefix(&answer).ok().context("a header")?;
        ensure!(header.status() == Status::Ok, "refused: {}", header.status());
        Ok(rest[..header.table_bytes.get() as usize].to_vec())
    }

    /// Ends a turn, as the broker does after the requests that came together.
    pub fn end_turn(&mut self) {
        self.handle(Input::TurnEnd);
    }

    /// Lets the shard do what it does from time to time.
    pub fn tick(&mut self) {
        self.handle(Input::Tick);
    }

    pub fn figures(&self) -> Figures {
        self.shard.figures()
    }

    fn now(&self) -> Now {
        let passed = self.begun.elapsed();
        let wall_ms = STARTED_AT_MS + passed.as_millis() as i64;
        Now { mono_us: 2 + passed.as_micros() as u64, wall_ms }
    }

    fn handle(&mut self, input: Input<'_, Pages>) {
        self.shard.handle(self.now(), input, &mut self.out);
        self.carry_out();
    }

    fn carry_out(&mut self) {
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
                        self.indexes.note(|piece| rows.encode_to(piece));
                        let result = Ok(rows.indexed());
                        Some(Input::IndexWritten { base: rows.base, result })
                    }
                    Action::Read { read, .. } => Some(Input::Read { read, result: missing() }),
                    Action::ReadIndex { read, .. } => {
                        Some(Input::IndexRead { read, result: missing() })
                    }
                    Action::Punch { position, .. } => {
                        Some(Input::Punched { position, result: Ok(()) })
                    }
                    Action::Answer { head, .. } => {
                        if self.is_asking {
                            self.answer = Some(out.heads[head].to_vec());
                        }
                        None
                    }
                    Action::Transfer { .. }
                    | Action::Retire { .. }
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
                    | Action::MemberLeft { .. }
                    | Action::WritePage { .. }
                    | Action::ToMaster { .. }
                    | Action::Unlink { .. }
                    | Action::AskReplica { .. }
                    | Action::Mend { .. }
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

impl Indexes {
    /// Notes an index that `encode` passes on piece by piece.
    fn note(&mut self, encode: impl FnOnce(&mut dyn FnMut(u64, &[u8]))) {
        let (begun, mut bytes) = (Instant::now(), 0);
        encode(&mut |at, piece| {
            bytes = bytes.max(at + piece.len() as u64);
            self.allocated_mib_max = self.allocated_mib_max.max(allocated_mib());
        });
        self.took += begun.elapsed();
        self.bytes += bytes;
        self.largest_bytes = self.largest_bytes.max(bytes);
    }
}
