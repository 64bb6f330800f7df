//! promise: repair. One flipped bit on one replica loses no message.

use super::replicas::{
    SET, TOPIC, assert_no_corruption, master_and_slave, stop_with_equal_logs, stored_numbers,
};
use ringmq::{Compression, Message, MessageType, TopicSpec};
use ringmq_test_kit::messages::{body_number, pop_from_first, send_all, wait_for_topic};
use ringmq_test_kit::{
    CliCommand, Cluster, TestServer, WAIT_TIMEOUT, eventually, files_in, sorted, until_ok,
};
use ringmq_tests::consume::consume;
use ringmq_tests::corruption;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// A message body: its number, zero-padded to `bytes`.
fn padded_body(number: u64, bytes: usize) -> String {
    format!("{number:0>bytes$}")
}

/// Flips a bit at the first occurrence of `text` in each shard's log.
fn flip_bit_in_logs(broker: &TestServer, text: &str) {
    let mut flipped = 0;
    for shard in ["shard-0000", "shard-0001"] {
        let paths = files_in(broker.directory().join(shard), ".log");
        let found = paths.iter().find_map(|path| {
            let log = String::from_utf8(
                std::fs::read(path).unwrap().iter().map(|byte| byte & 0x7f).collect(),
            );
            Some((path, log.unwrap().find(text)?))
        });
        let Some((path, at)) = found else { continue };
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[text.as_bytes()[0] ^ 1], at as u64).unwrap();
        file.sync_all().unwrap();
        flipped += 1;
    }
    assert!(flipped > 0, "no log has {text}");
}

/// Starts a `sync_master` with these flags, and its slave.
fn start_with_topic(master_flags: &[&str]) -> Cluster {
    let topic = TopicSpec::new(TOPIC).queues(1).message_type(MessageType::Unspecified);
    master_and_slave("sync_master").master_flags(master_flags).topic_with(topic).start()
}

fn numbered(numbers: Range<u64>, bytes: usize) -> impl Iterator<Item = Message> {
    numbers.map(move |number| Message::new(TOPIC, padded_body(number, bytes)))
}

fn send_and_replicate(set: &Cluster, messages: impl Iterator<Item = Message>) {
    set.run(async |client| {
        let producer = client.producer("p").compression(Compression::None).build().await.unwrap();
        send_all(&producer, messages).await;
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
    set.wait_until_in_sync(SET);
}

/// Demotes the master, and promotes replica 1.
fn swap_roles(set: &Cluster, is_forced: bool) {
    set.run(async |client| {
        client.admin().demote(SET).await.unwrap();
        client.admin().promote(SET, Some(1), is_forced).await.unwrap();
    });
}

/// Consumes until this many different messages have arrived.
fn consume_count(set: &Cluster, count: u64) {
    let namesrv = set.name_servers()[0].address();
    consume(namesrv, "g", TOPIC, move |received| received.len() as u64 == count);
}

#[track_caller]
fn assert_start_fails(broker: &TestServer, reason: &str) {
    let started = broker.try_start();
    assert!(started.as_ref().is_err_and(|error| error.contains(reason)), "{started:?}");
    broker.wait_for_exit();
}

/// Kills both replicas, the slave first, and corrupts this message on the master.
fn crash_and_corrupt_master(set: &Cluster, number: u64) -> &TestServer {
    set.replicas(SET).iter().rev().for_each(TestServer::kill);
    flip_bit_in_logs(set.broker(SET), &padded_body(number, 40));
    set.broker(SET)
}

fn spawn_until_it_waits_for_repair(master: &TestServer) {
    master.spawn();
    eventually("it waits", || master.log().contains("--skip-unrepaired=true"));
}

/// Asserts that the waiting master serves all 30 messages once its slave is back.
fn assert_slave_ends_the_wait(set: &Cluster) {
    set.replicas(SET)[1].start();
    assert_eq!(set.broker(SET).ready_line_value("broker"), SET);
    consume_count(set, 30);
}

#[test]
fn a_failover_to_a_corrupt_replica_loses_no_delayed_message_and_no_topic() {
    let set = start_with_topic(&[]);
    for numbers in [0..100, 100..200] {
        let delayed = numbered(numbers, 40).map(|it| it.deliver_after(Duration::from_secs(3)));
        send_and_replicate(&set, delayed);
    }
    flip_bit_in_logs(&set.replicas(SET)[1], &padded_body(7, 40));
    flip_bit_in_logs(&set.replicas(SET)[1], TOPIC);
    let assert_nothing_lost = || {
        set.wait_until_in_sync(SET);
        set.run(async |client| {
            until_ok("all messages are delivered", async || {
                let found = sorted(stored_numbers(&client).await);
                if found.iter().copied().eq(0..200) { Ok(()) } else { Err(format!("{found:?}")) }
            })
            .await;
            assert_no_corruption(&client).await;
        });
    };
    swap_roles(&set, false);
    assert_nothing_lost();
    // A promotion in place has the topic in memory. Only a replay reads its record, and repairs it.
    set.replicas(SET)[1].kill_and_restart();
    assert_nothing_lost();
    stop_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_page_or_all_segments_does_not_start() {
    let set = start_with_topic(&[]);
    send_and_replicate(&set, numbered(0..100, 40));
    for replica in set.replicas(SET).iter().rev() {
        replica.stop();
        let shard = replica.directory().join("shard-0001");
        let backup = set.directory().join("kept");
        corruption::copy_directory(&shard, &backup);
        std::fs::write(shard.join("replica"), [0; 8192]).unwrap();
        assert_start_fails(replica, "the replica page is missing or corrupt");
        std::fs::remove_file(shard.join("replica")).unwrap();
        assert_start_fails(replica, "the replica page is missing or corrupt");
        corruption::copy_directory(&backup, &shard);
        for file in std::fs::read_dir(&shard).unwrap().map(Result::unwrap) {
            if file.file_name().to_string_lossy().starts_with('0') {
                std::fs::remove_file(file.path()).unwrap();
            }
        }
        assert_start_fails(replica, "the segment is missing");
        assert_start_fails(replica, "Only if no replica has the segment");
        corruption::copy_directory(&backup, &shard);
        replica.start();
        set.wait_until_in_sync(SET);
    }
    stop_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_first_segment_gets_it_from_the_other() {
    const MESSAGES: u64 = 2000;
    for (number, loses_marker) in [(1, false), (1, true), (0, true)] {
        let set = start_with_topic(&[]);
        send_and_replicate(&set, numbered(0..MESSAGES, 1500));
        let replica = &set.replicas(SET)[number];
        replica.stop();
        let segments = (0..2).map(|shard| {
            corruption::shard_files_with_used_len(&replica.directory(), shard, ".log")
        });
        let (first, used) = segments.max_by_key(Vec::len).unwrap().remove(0);
        let content = || std::fs::read(&first).unwrap()[..used as usize].to_vec();
        let before = content();
        corruption::remove_with_index(&first);
        if loses_marker {
            corruption::remove_start_marker(&first);
        }
        replica.start();
        eventually("the segment is back", || content() == before);
        if number == 1 {
            // A slave restarts itself after such a repair, at an unpredictable time.
            replica.stop_and_restart();
            set.wait_until_in_sync(SET);
            swap_roles(&set, true);
        }
        consume_count(&set, MESSAGES);
        stop_with_equal_logs(set);
    }
}

#[test]
fn a_corrupt_master_waits_for_an_offline_replica_unless_the_loss_is_accepted() {
    for accepts_loss in [false, true] {
        let set = start_with_topic(&[]);
        for first in [0, 10, 20] {
            send_and_replicate(&set, numbered(first..first + 10, 40));
        }
        let master = crash_and_corrupt_master(&set, 7);
        master.set_flag("--repair-wait", "1ms");
        master.set_flag("--skip-unrepaired", accepts_loss);
        if accepts_loss {
            master.start();
            assert!(master.log().contains("cannot be repaired"));
        } else {
            spawn_until_it_waits_for_repair(master);
            assert_slave_ends_the_wait(&set);
        }
    }
}

#[test]
fn a_master_whose_last_write_is_corrupt_waits_for_its_slave() {
    let set = start_with_topic(&[]);
    send_and_replicate(&set, numbered(0..30, 40));
    let master = crash_and_corrupt_master(&set, 29);
    spawn_until_it_waits_for_repair(master);
    set.cli("doctor -o json").eventually(|output| output.stdout.contains("start its slaves [1]"));
    // A restart does not end the wait.
    master.kill();
    spawn_until_it_waits_for_repair(master);
    assert_slave_ends_the_wait(&set);
}

#[test]
fn a_master_that_is_restored_from_a_backup_destroys_nothing() {
    for is_slave_online in [true, false] {
        let set = start_with_topic(&[]);
        let [master, slave] = set.replicas(SET) else { panic!("there are two replicas") };
        let backup = set.directory().join("backup");
        send_and_replicate(&set, numbered(0..30, 40));
        CliCommand::new("log copy").arg(master.directory()).arg(&backup).succeeds();
        send_and_replicate(&set, numbered(30..40, 40));
        master.kill();
        corruption::copy_directory(&backup, &master.directory());
        if is_slave_online {
            assert_start_fails(master, "cluster promote");
        } else {
            slave.kill();
            master.start();
            slave.start();
            eventually("it refuses", || slave.log().contains("their last copy"));
            master.kill();
        }
        let admin = set.client().admin();
        let promote = async || admin.promote(SET, Some(1), true).await;
        set.block_on(until_ok("the slave is promoted", promote));
        consume_count(&set, 40);
    }
}

#[test]
fn consumers_get_the_messages_that_are_corrupt_on_the_master() {
    const MESSAGES: u64 = 1000;
    const BYTES: usize = 1500;
    // Only a read finds the corruption.
    let set = start_with_topic(&["--scrub-rate=0"]);
    send_and_replicate(&set, numbered(0..MESSAGES, BYTES));
    // The restart empties the master's caches.
    let master = set.broker(SET);
    master.stop_and_restart();
    set.wait_until_in_sync(SET);
    // A full segment is sent from its file, and the active one is read by the broker.
    for number in [101, MESSAGES - 3] {
        flip_bit_in_logs(master, &padded_body(number, BYTES));
    }
    consume_count(&set, MESSAGES);

    master.stop_and_restart();
    flip_bit_in_logs(master, &padded_body(303, BYTES));
    set.run(async |client| {
        wait_for_topic(&client, TOPIC).await;
        let consumer = pop_from_first(&client, "pops", TOPIC).build().await.unwrap();
        let mut popped = Vec::new();
        while popped.last().is_none_or(|last| *last < 400) {
            let received = consumer.receive(32, WAIT_TIMEOUT).await.unwrap();
            assert!(!received.is_empty(), "nothing comes after {:?}", popped.last());
            popped.extend(received.iter().map(|message| body_number(message)));
        }
        assert!(popped.iter().copied().eq(0..popped.len() as u64), "{popped:?}");
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}
