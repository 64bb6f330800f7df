//! A shard does not start without a last index that it cannot read, and names the remedy.

use crate::harness::{MemoryFiles, TestShard, tiny_segments};
use ringmq_core::{DiskError, LogFiles, Outbox, SegmentFile, Shard};
use ringmq_sim::memory::SimMemory;

/// Files whose indexes cannot be read.
struct UnreadableIndexes(MemoryFiles);

impl LogFiles for UnreadableIndexes {
    fn read_index(&mut self, _: u64, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        Err(DiskError { operation: "read an index".to_owned(), reason: "EIO".to_owned() })
    }
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        self.0.segments()
    }
    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        self.0.read(position, out)
    }
    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError> {
        self.0.write_zeros(position, bytes)
    }
    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError> {
        self.0.write_repair(position, units)
    }
    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        self.0.index_bytes(base)
    }
    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.write_index(base, bytes)
    }
    fn remove_index(&mut self, base: u64) -> Result<(), DiskError> {
        self.0.remove_index(base)
    }
    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError> {
        self.0.remove_segment(base)
    }
    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        self.0.replica_page()
    }
    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.write_replica_page(block, bytes)
    }
    fn sync(&mut self) -> Result<(), DiskError> {
        self.0.sync()
    }
}

#[test]
fn the_error_advises_to_delete_the_index_and_that_loses_nothing() {
    let (mut shard, topic) = TestShard::with_topic(tiny_segments(), "orders", 1);
    for number in 0..100 {
        shard.store_numbered(topic, 0, number, 1, 2_000);
    }
    crate::transactions::run_for(&mut shard, 1_000);
    let last = *shard.files.1.borrow().keys().next_back().expect("a segment has an index");
    let mut files = UnreadableIndexes(shard.files.deep_copy());
    let mut out = Outbox::default();
    let opened = Shard::open(tiny_segments(), Box::new(SimMemory), &mut files, shard.now, &mut out);
    let error = opened.unwrap_err().to_string();
    assert!(error.contains("EIO") && error.contains("delete it"), "{error}");
    shard.files.remove_index(last).unwrap();
    assert!(shard.reopen().read_queue(topic, 0, 0).into_iter().eq(0..100));
}
