//! What an error says about the offsets that a queue has.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Compression, ErrorKind, Message, Queue, TopicSpec};
use ringmq_tests::damage;
use ringmq_tests::site::{Site, send_all, wait_for_topic};
use ringmq_tests::wait::{PATIENCE, eventually, until_ok};

/// Creates a queue with the offsets 2 to 29, in several segments. Each body repeats its offset.
async fn fill_queue(client: &Client) -> Queue {
    client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
    let producer = client.producer("sender").compression(Compression::None).timeout(PATIENCE);
    let producer = producer.max_in_flight(1).build().await.unwrap();
    send_all(&producer, (0..30).map(|offset| Message::new("orders", vec![offset; 100_000]))).await;
    let queue = Queue::new("orders", "broker-a", 0);
    client.admin().purge(&queue, 2).await.unwrap();
    queue
}

#[test]
fn a_pull_of_a_corrupt_message_names_the_readable_offsets() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::new(folder.path(), &["--shards=1"]);
    let queue = site.run(async |client| fill_queue(&client).await);
    eventually("it is indexed", || site.broker().metric("ringmq_segments_indexed_total") >= 2.0);
    site.stop(0);
    let (segment, _) = damage::files(&site.options[0].data_dir, 0, ".log").remove(0);
    let body = std::fs::read(&segment).unwrap().windows(64).position(|bytes| bytes == [5; 64]);
    damage::flip(&segment, (body.unwrap() as u64 + 32) * 8);
    site.start(0);
    site.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let admin = client.admin();
        until_ok("the next message is served", async || admin.pull(&queue, 6, 1).await).await;
        let error = admin.pull(&queue, 5, 1).await.unwrap_err();
        assert_eq!((error.kind(), error.corrupt_offsets()), (ErrorKind::Corrupt, Some(5..6)));
        assert_eq!(error.readable_offsets(), Some((2, 30)));
    });
    site.end();
}

#[test]
fn an_error_has_no_readable_offsets_unless_the_broker_names_them() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        let queue = fill_queue(&client).await;
        let error = client.admin().purge(&queue, 31).await.unwrap_err();
        assert_eq!((error.kind(), error.readable_offsets()), (ErrorKind::OutOfRange, None));
    });
    site.end();
}
