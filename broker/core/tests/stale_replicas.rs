//! Replicas that come back with less than they had, and a master with too few of them.

use crate::desk::{Desk, Files, START, config, run};
use crate::repairs::Others;
use crate::replicas::{LINK, Slave, assert_copied, fill, master, master_with, take};
use ringmq_core::{DiskError, Input, LogFiles, Replication, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

/// A master and its slave, both with `batches` of messages.
fn pair(batches: u64) -> (Desk, Slave, u32) {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, batches);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 1500);
    (master, slave, topic)
}

fn snapshot(files: &Files) -> Files {
    let mut copy = Files::default();
    copy.0.borrow_mut().clone_from(&files.0.borrow());
    copy.1.borrow_mut().clone_from(&files.1.borrow());
    let page = files.clone().replica_page().unwrap();
    for (block, bytes) in (0..).zip(page.chunks(ringmq_core::BLOCK_BYTES)) {
        copy.write_replica_page(block, bytes).unwrap();
    }
    copy
}

#[test]
fn a_former_master_keeps_what_its_slaves_acknowledged_until_a_loss_is_accepted() {
    let (mut old, mut slave, topic) = pair(10);
    let restored = snapshot(&slave.files);
    fill(&mut old, topic, 200, 10);
    slave.pass(&mut old, 1000);
    let replication = Replication { epoch_id: 5002, ..Replication::default() };
    let mut new = master_with(replication, restored, old.now);

    let mut former = Slave::open(old.files, new.now);
    former.link(&mut new);
    assert!(!former.wants_reopening);
    let [why] = &former.trouble[..] else { panic!("{:?}", former.trouble) };
    assert!(why.contains("--accept-loss") && !why.contains("remove"), "{why}");
    former.handle(&mut new, Input::Promise { epoch: 0, may_lose: true });
    former.link(&mut new);
    assert!(former.wants_reopening);
}

#[test]
fn a_slave_with_a_shortened_segment_says_so_and_replicates_it_again() {
    let (mut master, mut slave, topic) = pair(10);
    slave.handle(&mut master, Input::Stop);
    master.handle(Input::ConnectionClosed { connection: LINK });
    let end = slave.follower.view().end;
    {
        let mut segments = slave.files.0.borrow_mut();
        let (base, last) = segments.iter_mut().next_back().unwrap();
        last.truncate(((end - base) / 2).next_multiple_of(4096) as usize);
    }
    let mut slave = Slave::open(slave.files, master.now);
    let view = slave.follower.view();
    assert!(view.end < end && view.watermark == end && !view.has_caught_up, "{view:?}");

    slave.link(&mut master);
    assert!(slave.wants_reopening, "{:?}", slave.trouble);
    master.handle(Input::ConnectionClosed { connection: LINK });
    let mut slave = Slave::open(slave.files, master.now);
    fill(&mut master, topic, 200, 5);
    slave.link(&mut master);
    slave.pass(&mut master, 1000);
    assert_copied(&master, &slave);
    assert!(slave.follower.view().has_caught_up);
}

#[test]
fn a_master_below_its_minimum_stores_nothing_if_it_is_to_reject() {
    let replication =
        Replication { waits: true, rejects: true, epoch_id: 7, ..Replication::default() };
    let mut master =
        Desk::one_of_several(ShardConfig { replication, ..config() }, Files::default(), START);
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let send = |master: &mut Desk| {
        let sent = master.produce(topic, 0, &run(topic, 0, 0, 1, 100), 1, Flush::Sync);
        master.handle(Input::TurnEnd);
        sent
    };
    let alone = send(&mut master);
    assert_eq!(take(&mut master, alone).unwrap().status, Status::NotReady);
    assert_eq!(master.shard.figures().messages_in, 0);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    let both = send(&mut master);
    slave.hear(&mut master);
    assert_eq!(take(&mut master, both).unwrap().status, Status::Ok);
    assert_eq!(master.shard.figures().messages_in, 1);
}

fn sync_master(epoch_id: u64) -> ShardConfig {
    let replication =
        Replication { waits: true, epoch_id, replica_id: 900, ..Replication::default() };
    ShardConfig { replication, ..config() }
}

/// A slave has a message whose write at the `sync_master` has not ended. Also returns the master's
/// files without that write, and the request.
fn slave_ahead() -> (Desk, Slave, Files, u64) {
    let mut master = Desk::one_of_several(sync_master(7), Files::default(), START);
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 1500);
    let files = snapshot(&master.files);
    let watermark = master.shard.figures().watermark;
    master.hold_writes = true;
    let sent = master.produce(topic, 0, &run(topic, 0, 0, 1, 100), 1, Flush::Sync);
    master.handle(Input::TurnEnd);
    slave.hear(&mut master);
    assert!(slave.follower.figures().flushed > master.shard.figures().flushed);
    assert_eq!(master.shard.figures().watermark, watermark);
    assert!(take(&mut master, sent).is_none());
    (master, slave, files, sent)
}

#[test]
fn a_slave_writes_beside_its_master_and_the_acknowledgement_waits_for_both() {
    let (mut master, mut slave, _, sent) = slave_ahead();
    master.handle(Input::ConnectionClosed { connection: LINK });
    slave.handle(&mut master, Input::Unlinked);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    assert!(!slave.wants_reopening && slave.trouble.is_empty(), "{:?}", slave.trouble);
    assert!(take(&mut master, sent).is_none());
    master.finish_writes();
    assert_eq!(take(&mut master, sent).unwrap().status, Status::Ok);
}

#[test]
fn a_master_whose_write_was_lost_takes_it_back_or_its_slave_truncates_it() {
    for is_online in [true, false] {
        let (mut failed, mut slave, files, sent) = slave_ahead();
        let error = DiskError { operation: "write".to_owned(), reason: "I/O error".to_owned() };
        let write = failed.held[0];
        failed.handle(Input::Written { write, result: Err(error) });
        slave.pass(&mut failed, 300);
        assert_ne!(take(&mut failed, sent).unwrap().status, Status::Ok);

        let mut others = Others::default();
        others.files.extend(is_online.then(|| slave.files.clone()));
        let mut master = Desk::in_set(sync_master(8), (files, &mut others), failed.now);
        slave.handle(&mut master, Input::Unlinked);
        slave.link(&mut master);
        assert_eq!(slave.trouble, [""; 0]);
        assert_eq!(slave.wants_reopening, !is_online);
        master.handle(Input::ConnectionClosed { connection: LINK });
        let mut slave = Slave::open(slave.files, master.now);
        slave.link(&mut master);
        slave.pass(&mut master, 1000);
        assert_copied(&master, &slave);
        assert_eq!(master.shard.figures().in_sync, 2);
    }
}
