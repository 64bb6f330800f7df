//! Connections: consumers do not pay for a broker's idle shards.

use super::support::{GROUP, accept_all};
use ringmq::{Client, Compression, Filter, GroupSpec, Message, PushConsumer, Record};
use ringmq_test_kit::messages::push_from_first;
use ringmq_test_kit::wait::eventually_within;
use ringmq_test_kit::{
    Cluster, ClusterBuilder, WAIT_TIMEOUT, eventually, eventually_ok, last_release_bin_dir,
    until_ok,
};
use ringmq_test_support::extent::is_long_run;
use ringmq_test_support::output::{print_uncaptured, report_skipped};
use ringmq_test_support::random::SeededRng;
use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number in each delivered message, with its attempt.
type Deliveries = Arc<Mutex<BTreeSet<(u32, u32)>>>;

fn cluster(shards: u16, queues: u32, flags: &[&str]) -> Cluster {
    builder(shards, flags).topic("orders", queues).start()
}

fn builder(shards: u16, flags: &[&str]) -> ClusterBuilder {
    let shards = format!("--shards={shards}");
    let builder = Cluster::builder().broker("a").broker_flags(&[&shards, "--cores=2"]);
    builder.broker_flags(&["--first-segment-bytes=256 KiB"]).broker_flags(flags)
}

fn connections(cluster: &Cluster) -> u32 {
    cluster.broker("a").metric("ringmq_connections") as u32
}

fn wait_for_connections(cluster: &Cluster, is_expected: impl Fn(u32) -> bool) -> u32 {
    eventually_ok("the connections are as expected", || {
        let open = connections(cluster);
        if is_expected(open) { Ok(open) } else { Err(format!("{open} are open")) }
    })
}

fn connect(cluster: &Cluster) -> Client {
    cluster.block_on(cluster.connect())
}

/// Starts a push consumer whose listener fails the first attempt of message 0.
fn listen(cluster: &Cluster, client: &Client) -> (PushConsumer, Deliveries) {
    let deliveries = Deliveries::default();
    let seen = Arc::clone(&deliveries);
    let listener = move |record: Record| {
        let number = u32::from_le_bytes(record.body()[..4].try_into().unwrap());
        let delivery = (number, record.delivery_attempt());
        seen.lock().unwrap().insert(delivery);
        ready(if delivery == (0, 1) { Err("not yet") } else { Ok(()) })
    };
    let consumer = cluster.block_on(async {
        let group = GroupSpec::new(GROUP).retry_pauses([Duration::from_millis(10)]);
        until_ok("the group exists", async || client.admin().create_group(group.clone()).await)
            .await;
        push_from_first(client, GROUP, "orders").listen(listener).await.unwrap()
    });
    (consumer, deliveries)
}

/// Sends the messages with these numbers, which take turns on the queues.
fn send(cluster: &Cluster, client: &Client, numbers: std::ops::Range<u32>, bytes: usize) {
    cluster.block_on(async {
        let producer = client.producer("shop").compression(Compression::None);
        let producer = producer.timeout(WAIT_TIMEOUT).build().await.unwrap();
        let mut body = vec![0; bytes];
        SeededRng::new(1).fill(&mut body);
        for number in numbers {
            body[..4].copy_from_slice(&number.to_le_bytes());
            let _ = producer.send(Message::new("orders", body.clone())).await.unwrap();
        }
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

/// Waits for the messages below `end`, and for the retry of the first.
fn wait_for_deliveries(deliveries: &Deliveries, end: u32) {
    eventually("all messages and the retry are delivered", || {
        let deliveries = deliveries.lock().unwrap();
        let has = |number| deliveries.range((number, 1)..(number + 1, 0)).next().is_some();
        (0..end).all(has) && deliveries.range((0, 2)..(1, 0)).next().is_some()
    });
}

fn assert_one_queue_takes_six_connections(cluster: &Cluster) {
    let client = connect(cluster);
    let (_consumer, deliveries) = listen(cluster, &client);
    send(cluster, &client, 0..4, 64 << 10);
    wait_for_deliveries(&deliveries, 4);
    let open = wait_for_connections(cluster, |open| open <= 6);
    print_uncaptured(format_args!("connections: {open} with 64 shards"));
}

#[test]
fn a_consumer_and_a_producer_of_one_queue_hold_six_connections_to_64_shards() {
    assert_one_queue_takes_six_connections(&cluster(64, 1, &[]));
}

#[test]
fn idle_shards_of_the_last_release_share_a_connection_too() {
    let Some(programs) = last_release_bin_dir() else {
        return report_skipped("TEST_RELEASED_PROGRAMS is not set");
    };
    let cluster = builder(64, &[]).release(&programs).topic("orders", 1).start();
    assert_one_queue_takes_six_connections(&cluster);
}

#[test]
fn idle_queues_share_a_connection_and_busy_ones_get_their_own() {
    let cluster = cluster(16, 16, &[]);
    let send_and_disconnect = |numbers, bytes| {
        let sender = connect(&cluster);
        send(&cluster, &sender, numbers, bytes);
        cluster.block_on(sender.shutdown(WAIT_TIMEOUT)).unwrap();
    };
    send_and_disconnect(0..16, 10);
    let (consumer, deliveries) = listen(&cluster, &connect(&cluster));
    wait_for_deliveries(&deliveries, 16);
    wait_for_connections(&cluster, |open| open <= 5);

    // Each round makes every shard busy again, however slow the machine is.
    let mut end = 16;
    eventually("every shard has a connection", || {
        send_and_disconnect(end..end + 16, 64 << 10);
        end += 16;
        wait_for_deliveries(&deliveries, end);
        // Until the broker has seen that the sender is gone, that has as many.
        wait_for_connections(&cluster, |open| open <= 16 + 5) > 16
    });
    if is_long_run() {
        eventually_within(3 * WAIT_TIMEOUT, "the shards are idle again", || {
            let open = connections(&cluster);
            if open <= 5 { Ok(()) } else { Err(format!("{open} are open")) }
        });
    }
    cluster.block_on(consumer.close(WAIT_TIMEOUT)).unwrap();
    wait_for_connections(&cluster, |open| open <= 5);
}

#[test]
fn shards_that_overload_the_shared_connection_still_deliver() {
    let cluster = cluster(16, 16, &["--max-in-flight=8", "--max-output-bytes=128 KiB"]);
    let client = connect(&cluster);
    let (_consumer, deliveries) = listen(&cluster, &client);
    // Half of the long polls do not fit on the shared connection.
    wait_for_connections(&cluster, |open| open > 8);
    send(&cluster, &client, 0..16, 256 << 10);
    wait_for_deliveries(&deliveries, 16);
}

#[test]
fn a_simple_consumer_reads_the_retry_topic_on_one_connection() {
    let cluster = cluster(16, 1, &[]);
    cluster.run(async |client| {
        let retries = format!("%RETRY%{GROUP}");
        let consumer = client.push_consumer(GROUP).subscribe("orders", Filter::all());
        let consumer = consumer.listen(accept_all).await.unwrap();
        until_ok("the retry topic exists", async || client.admin().topic_stats(&retries).await)
            .await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let client = connect(&cluster);
    let _consumer = cluster.block_on(async {
        let consumer = client.simple_consumer(GROUP).subscribe("orders", Filter::all());
        let consumer = consumer.build().await.unwrap();
        assert!(consumer.receive(1, Duration::from_secs(1)).await.unwrap().is_empty());
        consumer
    });
    wait_for_connections(&cluster, |open| open <= 4);
}
