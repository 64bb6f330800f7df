//! promise: repair. A write unit that is corrupt on every replica loses only the records that none has intact.

use crate::desk::{Desk, Files, run};
use crate::repairs::{Others, flip, master_config, positions};
use crate::replicas::{LINK, Slave, assert_copied, fill, settings};
use crate::scrub::{Pair, read_all};
use ringmq_core::{BLOCK_BYTES, Input, ShardConfig};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{HEADER_BYTES, Kind};

/// In the length, the position, the rest of the header, and the payload of a record.
const PLACES: [u64; 4] = [1, 40, 60, HEADER_BYTES as u64 + 100];

/// It gives up at once what no replica has.
fn skipping(epoch_id: u64) -> ShardConfig {
    let mut config = master_config(epoch_id);
    (config.replication.skips_unrepaired, config.replication.repair_wait_ms) = (true, 0);
    config
}

/// Messages 0 to 19 share a write unit. `batches` of 20 follow.
fn pair(batches: u64) -> Pair {
    let mut master = Desk::open(skipping(5001), Files::default());
    let topic = master.create_topic("t", 1);
    master.produce(topic, 0, &run(topic, 0, 0, 20, 1_000), 20, Flush::Sync);
    master.handle(Input::TurnEnd);
    fill(&mut master, topic, 20, batches);
    master.answers.clear();
    let mut config = settings(1);
    config.replication.address = "slave:1".to_owned();
    let slave = Slave::open_with(config, Files::default(), master.now);
    let mut pair = Pair { master, slave, topic };
    pair.slave.link(&mut pair.master);
    pair.pass(2_000);
    pair
}

fn all_but(lost: &[u64], batches: u64) -> Vec<u64> {
    (0..20 + 20 * batches).filter(|number| !lost.contains(number)).collect()
}

/// What consumers get from a master that starts on these files.
fn served(files: Files, others: Vec<Files>, pair: &Pair) -> Vec<u64> {
    let mut others = Others { files: others, ..Others::default() };
    let mut master = Desk::in_set(skipping(5002), (files, &mut others), pair.master.now);
    master.advance(3_000);
    read_all(&mut master, pair.topic)
}

#[test]
fn a_start_keeps_the_intact_messages_of_a_corrupt_unit() {
    let pair = pair(3);
    let messages = positions(&pair.slave.files, Kind::Message);
    for at in PLACES {
        let files = pair.slave.files.deep_copy();
        flip(&files, messages[7] + at);
        assert_eq!(served(files, Vec::new(), &pair), all_but(&[7], 3), "byte {at}");
    }
    // A block is lost, with the header of the unit.
    let (files, unit) = (pair.slave.files.deep_copy(), messages[0] - 64);
    files.write(unit, &[0; BLOCK_BYTES]);
    let lost: Vec<u64> = (0..20).filter(|n| messages[*n as usize] < unit + 4096).collect();
    assert_eq!(served(files, Vec::new(), &pair), all_but(&lost, 3));
}

#[test]
fn a_master_that_starts_takes_each_message_from_the_replica_that_has_it() {
    let pair = pair(3);
    let messages = positions(&pair.slave.files, Kind::Message);
    for (at, lost) in PLACES.into_iter().flat_map(|at| [(at, &[][..]), (at, &[19])]) {
        // Each of three messages is intact on one replica.
        let mut copies = [[1, 2], [0, 2], [0, 1]].map(|corrupt| {
            let files = pair.slave.files.deep_copy();
            corrupt.iter().chain(lost).for_each(|n| flip(&files, messages[*n as usize] + at));
            files
        });
        flip(&copies[0], messages[0] - 8);
        let own = std::mem::take(&mut copies[0]);
        assert_eq!(served(own, copies[1..].to_vec(), &pair), all_but(lost, 3), "byte {at}");
    }
}

#[test]
fn running_replicas_put_a_unit_together() {
    for lost in [&[][..], &[12]] {
        let mut pair = pair(3);
        let messages = positions(&pair.slave.files, Kind::Message);
        for (files, own) in [(&pair.master.files, 3), (&pair.slave.files, 9)] {
            lost.iter().chain([&own]).for_each(|n| flip(files, messages[*n as usize] + PLACES[2]));
        }
        // A read finds it at the master, and a start at the slave.
        read_all(&mut pair.master, pair.topic);
        pair.restart_slave(0);
        pair.pass(5_000);
        assert_eq!(read_all(&mut pair.master, pair.topic), all_but(lost, 3));
        assert_eq!(served(pair.slave.files.deep_copy(), Vec::new(), &pair), all_but(lost, 3));
        assert_eq!(pair.master.shard.figures().unrepaired_bytes > 0, !lost.is_empty());
    }
}

#[test]
fn a_new_replica_gets_the_intact_messages_of_a_corrupt_unit() {
    // In the active segment, and in a full one.
    for batches in [3, 400] {
        let mut pair = pair(batches);
        let position = positions(&pair.master.files, Kind::Message)[7];
        flip(&pair.master.files, position + PLACES[3]);
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        pair.slave.files = Files::default();
        pair.restart_slave(0);
        pair.pass(5_000);
        assert_eq!(pair.slave.trouble, [""; 0]);
        assert!(pair.slave.follower.figures().unrepaired_bytes > 0);
        let files = pair.slave.files.deep_copy();
        assert_eq!(served(files, Vec::new(), &pair), all_but(&[7], batches));

        // The corrupt unit is no torn tail, and is repaired when the master has it again.
        pair.restart_slave(0);
        assert_eq!(pair.slave.follower.figures().torn_bytes, 0);
        flip(&pair.master.files, position + PLACES[3]);
        pair.pass(5_000);
        assert_copied(&pair.master, &pair.slave);
    }
}

/// A `sync_master` and its slave at the moment of a crash. Their last write has the messages 20 to 39.
fn crashed() -> (Pair, [Files; 2]) {
    let mut pair = pair(0);
    let mut config = master_config(5002);
    config.replication.waits = true;
    pair.master = Desk::open_at(config, pair.master.files.clone(), pair.master.now);
    pair.restart_slave(0);
    pair.pass(2_000);
    let (topic, page) = (pair.topic, pair.slave.files.2.borrow().clone());
    pair.master.produce(topic, 0, &run(topic, 0, 20, 20, 1_000), 20, Flush::Sync);
    pair.master.handle(Input::TurnEnd);
    pair.pass(50);
    let files = [&pair.master.files, &pair.slave.files].map(|files| files.deep_copy());
    // The slave's page is written a moment later.
    *files[1].2.borrow_mut() = page;
    (pair, files)
}

#[test]
fn a_last_write_that_is_corrupt_on_every_replica_is_put_together() {
    for leads in [0, 1] {
        let (pair, files) = crashed();
        let messages = positions(&files[0], Kind::Message);
        (0..2).for_each(|replica| flip(&files[replica], messages[25 + replica] + PLACES[3]));
        // Both start as slaves, as they do with a controller.
        let slaves = files.each_ref().map(|files| Slave::open(files.clone(), pair.master.now));
        assert!(slaves[leads].follower.view().end <= messages[20], "it looks torn");
        let others = vec![files[1 - leads].clone()];
        assert_eq!(served(files[leads].clone(), others, &pair), all_but(&[], 1));
    }
}

#[test]
fn a_slave_cuts_its_torn_tail_off_before_it_replicates() {
    let (mut pair, [_, files]) = crashed();
    flip(&files, positions(&files, Kind::Message)[25] + PLACES[3]);
    pair.slave.files = files;
    pair.restart_slave(0);
    pair.pass(100);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    pair.pass(1_000);
    assert_copied(&pair.master, &pair.slave);
}

#[test]
fn a_rebuilt_index_has_the_intact_messages_of_a_corrupt_unit() {
    for place in [-8, 60] {
        let mut pair = pair(400);
        let first = positions(&pair.master.files, Kind::Message)[0];
        flip(&pair.master.files, first.wrapping_add_signed(place));
        pair.master.files.1.borrow_mut().get_mut(&0).unwrap()[4096..].fill(0);
        read_all(&mut pair.master, pair.topic);
        pair.master.advance(100);
        assert_eq!(pair.master.shard.figures().indexes_mended, 1);
        let lost = if place < 0 { &[][..] } else { &[0] };
        assert_eq!(read_all(&mut pair.master, pair.topic), all_but(lost, 400));
    }
}
