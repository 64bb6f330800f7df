//! The range of readable offsets that an error reports for a queue.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Compression, ErrorKind, Message, Queue, TopicSpec};
use ringmq_tests::corruption;
use ringmq_tests::test_cluster::{TestCluster, send_all, wait_for_topic};
use ringmq_tests::wait::{WAIT_TIMEOUT, eventually, until_ok};

/// Creates a queue with the offsets 2 to 29, in several segments. Each body repeats its offset.
async fn fill_queue(client: &Client) -> Queue {
    client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
    let producer = client.producer("sender").compression(Compression::None).timeout(WAIT_TIMEOUT);
    let producer = producer.max_in_flight(1).build().await.unwrap();
    send_all(&producer, (0..30).map(|offset| Message::new("orders", vec![offset; 100_000]))).await;
    let queue = Queue::new("orders", "broker-a", 0);
    client.admin().purge(&queue, 2).await.unwrap();
    queue
}

#[test]
fn a_pull_of_a_corrupt_message_names_the_readable_offsets() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::new(dir.path(), &["--shards=1"]);
    let queue = cluster.run(async |client| fill_queue(&client).await);
    eventually("it is indexed", || cluster.broker().metric("ringmq_segments_indexed_total") >= 2.0);
    cluster.stop_broker(0);
    let (segment, _) =
        corruption::shard_files_with_used_len(&cluster.options[0].data_dir, 0, ".log").remove(0);
    let body = std::fs::read(&segment).unwrap().windows(64).position(|bytes| bytes == [5; 64]);
    corruption::flip_bit(&segment, (body.unwrap() as u64 + 32) * 8);
    cluster.start(0);
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let admin = client.admin();
        until_ok("the next message is served", async || admin.pull(&queue, 6, 1).await).await;
        let error = admin.pull(&queue, 5, 1).await.unwrap_err();
        assert_eq!((error.kind(), error.corrupt_offsets()), (ErrorKind::Corrupt, Some(5..6)));
        assert_eq!(error.readable_offsets(), Some((2, 30)));
    });
    cluster.shut_down();
}

#[test]
fn an_error_has_no_readable_offsets_unless_the_broker_names_them() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| {
        let queue = fill_queue(&client).await;
        let error = client.admin().purge(&queue, 31).await.unwrap_err();
        assert_eq!((error.kind(), error.readable_offsets()), (ErrorKind::OutOfRange, None));
    });
    cluster.shut_down();
}
