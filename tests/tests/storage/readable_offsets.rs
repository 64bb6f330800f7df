//! The range of readable offsets that an error reports for a queue.

use ringmq::{Client, Compression, ErrorKind, Message, Queue};
use ringmq_test_kit::messages::{create_topic, send_all, wait_for_topic};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until_ok};
use ringmq_tests::corruption;

/// Creates a queue with the offsets 2 to 29, in several segments. Each body repeats its offset.
async fn fill_queue(client: &Client) -> Queue {
    create_topic(client, "orders", 1).await;
    let producer = client.producer("sender").compression(Compression::None).timeout(WAIT_TIMEOUT);
    let producer = producer.max_in_flight(1).build().await.unwrap();
    send_all(&producer, (0..30).map(|offset| Message::new("orders", vec![offset; 100_000]))).await;
    let queue = Queue::new("orders", "broker-a", 0);
    client.admin().purge(&queue, 2).await.unwrap();
    queue
}

#[test]
fn a_pull_of_a_corrupt_message_names_the_readable_offsets() {
    let cluster = Cluster::single().broker_flags(&["--shards=1"]).start();
    let broker = cluster.first_broker();
    let queue = cluster.run(async |client| fill_queue(&client).await);
    eventually("it is indexed", || broker.metric("ringmq_segments_indexed_total") >= 2.0);
    broker.stop();
    let segments = corruption::shard_files_with_used_len(&broker.directory(), 0, ".log");
    corruption::flip_bit_in(&segments[0].0, &[5; 64]);
    broker.start();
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
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let queue = fill_queue(&client).await;
        let error = client.admin().purge(&queue, 31).await.unwrap_err();
        assert_eq!((error.kind(), error.readable_offsets()), (ErrorKind::OutOfRange, None));
    });
    cluster.shut_down();
}
