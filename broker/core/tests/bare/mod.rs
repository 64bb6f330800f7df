//! A shard with a disk that completes every operation at once and memory that is reused: this
//! measures the cost of the shard alone.
#![allow(dead_code, unreachable_pub)] // Each user takes a part of it.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_core::{
    Action, Block, DiskError, Input, LogBlock, LogFiles, Memory, Now, Outbox, SegmentFile, Shard,
    ShardConfig,
};
use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::frame::{self, FrameHeader};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Produce, ProduceArgs};
use ringmq_schema::zerocopy::FromBytes as _;
use std::cell::RefCell;
use std::rc::Rc;

type FreeList = Rc<RefCell<Vec<Vec<u8>>>>;

/// Memory that is reused when its last reference is dropped, like the broker's pool.
pub struct PooledBlock {
    bytes: Vec<u8>,
    used: usize,
    free_list: FreeList,
}

impl Drop for PooledBlock {
    fn drop(&mut self) {
        self.free_list.borrow_mut().push(std::mem::take(&mut self.bytes));
    }
}

impl Block for PooledBlock {
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.used]
    }
    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.used]
    }
    fn truncate(&mut self, bytes: usize) {
        self.used = bytes;
    }
}

#[derive(Default)]
pub struct BlockPool(FreeList);

impl Memory for BlockPool {
    fn allocate(&mut self, bytes: usize) -> LogBlock {
        let mut memory = self.0.borrow_mut().pop().unwrap_or_default();
        if memory.len() < bytes {
            memory.resize(1 << 20, 0);
        }
        PooledBlock { bytes: memory, used: bytes, free_list: Rc::clone(&self.0) }.into()
    }
}

pub struct NoFiles;

impl LogFiles for NoFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(Vec::new())
    }
    fn read(&mut self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        unreachable!("there are no segments")
    }
    fn write_zeros(&mut self, _: u64, _: u64) -> Result<(), DiskError> {
        Ok(())
    }
    fn write_repair(&mut self, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }
    fn index_bytes(&mut self, _base: u64) -> Result<Option<u64>, DiskError> {
        Ok(None)
    }

    fn read_index(&mut self, _base: u64, _at: u64, _out: &mut [u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_index(&mut self, _base: u64, _bytes: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }
    fn remove_index(&mut self, _base: u64) -> Result<(), DiskError> {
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

pub struct NoIoShard {
    pub shard: Shard,
    out: Outbox,
    completions: Vec<Input<'static>>,
    now: Now,
    pub responses: u64,
    pub response_record_bytes: u64,
    /// The head of the last response that had messages.
    pub last_response_head: Vec<u8>,
}

impl NoIoShard {
    pub fn handle(&mut self, input: Input<'_>) {
        self.shard.handle(self.now, input, &mut self.out);
        self.run_actions();
    }

    fn run_actions(&mut self) {
        loop {
            for action in self.out.actions.drain(..) {
                match action {
                    Action::Write { write, .. } => {
                        self.completions.push(Input::Written { write, result: Ok(()) });
                    }
                    Action::Sync { sync, .. } => {
                        self.completions.push(Input::Synced { sync, result: Ok(()) });
                    }
                    Action::MakeSegment { base, .. } => {
                        self.completions.push(Input::SegmentReady { base, result: Ok(()) });
                    }
                    Action::WriteIndex { rows } => {
                        let base = rows.base;
                        let result = Ok(rows.summary());
                        self.completions.push(Input::IndexWritten { base, result });
                    }
                    Action::Respond { head, slices, .. } => {
                        let mut frames = &self.out.response_heads[head.clone()];
                        while let Ok((header, _)) = FrameHeader::ref_from_prefix(frames) {
                            assert_eq!(header.status.get(), 0, "the request was refused");
                            self.responses += 1;
                            frames = frames.get(header.length.get() as usize..).unwrap_or_default();
                        }
                        if !slices.is_empty() {
                            self.last_response_head.clear();
                            self.last_response_head
                                .extend_from_slice(&self.out.response_heads[head]);
                        }
                        for slice in &self.out.record_slices[slices] {
                            self.response_record_bytes +=
                                u64::from(slice.range.end - slice.range.start);
                        }
                    }
                    _ => {}
                }
            }
            self.out.clear();
            let Some(input) = self.completions.pop() else { return };
            self.shard.handle(self.now, input, &mut self.out);
        }
    }

    pub fn request(&mut self, bytes: &[u8]) {
        let frame = frame::parse(bytes, u32::MAX).unwrap().expect("whole");
        self.handle(Input::Request { connection: 1, frame });
    }
}

/// A shard with topic 1, which has one queue.
pub fn open_shard() -> NoIoShard {
    let config = ShardConfig { tail_cache_bytes: 8 << 20, ..ShardConfig::new(0, 1, 1) };
    let mut out = Outbox::default();
    let now = Now { mono_us: 1, wall_ms: 1 };
    let pool = Box::new(BlockPool::default());
    let shard = Shard::open(config, pool, &mut NoFiles, now, &mut out).unwrap();
    let mut world = NoIoShard {
        shard,
        out,
        completions: Vec::new(),
        now,
        responses: 0,
        response_record_bytes: 0,
        last_response_head: Vec::new(),
    };
    world.run_actions();
    world.request(&create_topic_frame());
    world.handle(Input::TurnEnd);
    world
}

/// A request that creates topic 1 with one queue.
pub fn create_topic_frame() -> Vec<u8> {
    let mut bytes = Vec::new();
    FrameBuilder::new().request(&mut bytes, Opcode::CreateTopic, 0, 1, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let read_queues = 1;
        let write_queues = 1;
        let args = TopicArgs { name, read_queues, write_queues, ..TopicArgs::default() };
        let topic = Some(Topic::create(fbb, &args));
        CreateTopic::create(fbb, &CreateTopicArgs { topic })
    });
    bytes
}

/// A batch of messages of 1 KiB for topic 1, with two properties each.
pub fn produce_frame(records: u32) -> Vec<u8> {
    let body = [7; 1024];
    batch_frame(records, |builder, run, n| {
        let number = n.to_string();
        let properties = [("region", "eu"), ("n", number.as_str())];
        let spec = MessageSpec { body: &body, properties: &properties, ..MessageSpec::default() };
        builder.append(run, 1, 0, &spec).unwrap();
    })
}

/// A batch of messages that have 64 bytes and no properties.
pub fn small_messages_produce_frame(records: u32) -> Vec<u8> {
    batch_frame(records, |builder, run, _| {
        let spec = MessageSpec { body: &[7; 64], ..MessageSpec::default() };
        builder.append(run, 1, 0, &spec).unwrap();
    })
}

fn batch_frame(
    records: u32,
    mut add: impl FnMut(&mut RecordBuilder, &mut Vec<u8>, u32),
) -> Vec<u8> {
    let mut run = Vec::new();
    let mut builder = RecordBuilder::new();
    (0..records).for_each(|n| add(&mut builder, &mut run, n));
    let mut bytes = Vec::new();
    FrameBuilder::new().request(&mut bytes, Opcode::Produce, 0, 1, &run, |fbb| {
        let args = ProduceArgs { topic: 1, queue: 0, records, ..ProduceArgs::default() };
        Produce::create(fbb, &args)
    });
    bytes
}

/// Builds a request that fetches the messages from `offset` on.
pub fn fetch_frame(
    frames: &mut FrameBuilder,
    bytes: &mut Vec<u8>,
    offset: u64,
    filter: Option<&str>,
) {
    bytes.clear();
    frames.request(bytes, Opcode::Fetch, 0, 2, &[], |fbb| {
        let filters = filter.map(|sql| {
            let sql = Some(fbb.create_string(sql));
            let filter = TagFilter::create(fbb, &TagFilterArgs { hashes: None, sql });
            fbb.create_vector(&[filter])
        });
        let number = u16::from(filter.is_some());
        let queues = Some(fbb.create_vector(&[FetchQueue::new(1, 0, offset, 0, number, 0)]));
        let args = FetchArgs { queues, filters, wait_ms: 1000, ..FetchArgs::default() };
        Fetch::create(fbb, &args)
    });
}
