//! Recovery wipes what could rejoin the log, and writes nothing where no write was torn.

use crate::harness::{MemoryFiles, TestShard};
use crate::replicas::{TestSlave, filled_master, master_and_slave};
use ringmq_core::BLOCK_BYTES;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::UNIT_HEADER_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn read_block(files: &MemoryFiles, position: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    files.read_at(position, &mut block);
    block
}

#[test]
fn a_start_without_a_torn_write_wipes_nothing_in_any_role() {
    let (master, slave, _) = master_and_slave(10, 1000);
    // A recycled segment has valid units of other positions.
    let stale = read_block(&master.files, 0);
    let position = master.core.metrics().flushed + 8 * BLOCK;
    for files in [&master.files, &slave.files] {
        files.write(position, &stale);
        let as_master = TestShard::open(master.core.config().clone(), files.deep_copy());
        assert!(read_block(&as_master.files, position) == stale);
        let as_slave = TestSlave::open(files.deep_copy(), master.now);
        assert!(read_block(&as_slave.files, position) == stale);
    }
}

#[test]
fn records_of_a_torn_unit_are_wiped_although_its_header_never_landed() {
    for is_recycled in [false, true] {
        let (mut master, topic) = filled_master(0);
        master.produce_in_turn(topic, 0, 0, 40, 1000, Flush::Sync);
        let (position, bytes, _) = *master.writes.last().unwrap();
        assert!(bytes as u64 > 9 * BLOCK);
        master.files.write(position, &[0; UNIT_HEADER_BYTES]);
        master.files.write(position + BLOCK, &[0; 3 * BLOCK_BYTES]);
        if is_recycled {
            master.files.write(position + 2 * BLOCK, &read_block(&master.files, 0));
        }
        let reopened = master.reopen();
        for block in 4..9 {
            assert!(
                read_block(&reopened.files, position + block * BLOCK) == [0; BLOCK_BYTES],
                "{block}"
            );
        }
    }
}
