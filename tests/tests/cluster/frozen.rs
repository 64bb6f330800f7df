//! One of three brokers is frozen: it accepts connections, but never responds. Clients that start
//! then work with the others.

use super::fixed_topics::wait_for_offline_brokers;
use futures_util::future::{join_all, try_join_all};
use ringmq::{Error, Message, Producer};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually};
use std::io::{BufRead, Read};
use std::process::{Child, Stdio};
use std::time::Duration;

/// The timeout of a send, with all retries. Name servers consider a silent broker offline after 10
/// s.
const SEND_TIMEOUT: Duration = Duration::from_secs(8);

/// Three brokers that have a topic `t`.
fn start_cluster() -> Cluster {
    Cluster::builder().brokers(&["a", "b", "c"]).topic("t", 2).start()
}

/// A producer whose client waits for a connection longer than any test runs.
async fn connect_producer(cluster: &Cluster, timeout: Duration) -> Producer {
    let client = cluster.client_builder().connect_timeout(WAIT_TIMEOUT * 2);
    let client = client.request_timeout(WAIT_TIMEOUT * 2).connect().await.unwrap();
    client.producer("p").timeout(timeout).build().await.unwrap()
}

#[test]
fn new_producers_store_everything_within_their_timeout() {
    let cluster = start_cluster();
    cluster.broker("b").freeze();
    let command =
        cluster.cli(&format!("topic produce t --count 30 --timeout {SEND_TIMEOUT:?}")).spawn();
    let messages = || (0..30).map(|n| Message::new("t", n.to_string()));
    cluster.block_on(async {
        let producer = async || connect_producer(&cluster, SEND_TIMEOUT).await;
        let one_by_one = async {
            let producer = producer().await;
            for message in messages() {
                let _ = producer.send(message).await?;
            }
            Ok::<(), Error>(())
        };
        let side_by_side = async {
            let producer = producer().await;
            let deliveries = join_all(messages().map(|message| producer.enqueue(message))).await;
            for delivery in deliveries {
                let _ = delivery?.await?;
            }
            Ok(())
        };
        let batches = async {
            let producer = producer().await;
            let batches = (0..10).map(|_| producer.send_batch(messages()));
            try_join_all(batches).await.map(drop)
        };
        tokio::try_join!(one_by_one, side_by_side, batches).unwrap();
    });
    assert_eq!(command.wait_for_exit(), Some(0));
}

#[test]
fn consume_with_follow_gets_the_messages_of_the_other_brokers() {
    let cluster = start_cluster();
    let producer = cluster.block_on(async {
        let producer = connect_producer(&cluster, WAIT_TIMEOUT).await;
        // Connect the producer to all brokers, including the one that will be frozen.
        for queue in producer.queues("t").await.unwrap() {
            let _ = producer.send(Message::new("t", "early").queue(queue)).await.unwrap();
        }
        producer
    });
    cluster.broker("a").freeze();
    for group in [&["--group", "new"][..], &[]] {
        let following = cluster.cli("topic consume t --follow --timeout 5m").args(group).spawn();
        eventually(&format!("{group:?}: a message is printed"), || {
            let _ = cluster.block_on(producer.send(Message::new("t", "late"))).unwrap();
            !following.stdout().is_empty()
        });
    }
}

/// Starts `group pop` for more than the 240 messages of `t`. It blocks on its output after one batch,
/// and each queue has more than a batch, so every broker still has messages.
fn start_pop_blocked_on_stdout(cluster: &Cluster, options: &[&str]) -> Child {
    cluster.block_on(async {
        let producer = connect_producer(cluster, WAIT_TIMEOUT).await;
        for queue in producer.queues("t").await.unwrap() {
            let message = |_| Message::new("t", "x".repeat(8192)).queue(queue.clone());
            let _ = producer.send_batch((0..40).map(message)).await.unwrap();
        }
    });
    let pop = cluster.cli("group pop g --topic=t --count=999 --invisible=1h --wait=1m");
    let mut command = pop.args(options).command();
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn take_offline(cluster: &Cluster, brokers: &[&str]) {
    brokers.iter().for_each(|broker| cluster.broker(broker).kill());
    wait_for_offline_brokers(cluster, brokers.len());
}

/// Returns the number of printed messages, and the warnings.
fn await_pop_count_and_warnings(child: Child) -> (usize, String) {
    let output = child.wait_with_output().unwrap();
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{warnings}");
    (output.stdout.lines().count(), warnings)
}

#[test]
fn group_pop_does_not_take_a_slow_broker_for_an_empty_one() {
    let cluster = start_cluster();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=1m", "--quiet"]);
    cluster.broker("b").freeze();
    let popping = std::thread::spawn(|| await_pop_count_and_warnings(child));
    // The length of the outage: more than a `receive` waits for one shard.
    std::thread::sleep(Duration::from_secs(2));
    cluster.broker("b").thaw();
    assert_eq!(popping.join().unwrap(), (240, String::new()));
}

#[test]
fn group_pop_waits_for_a_rate_limit_beside_an_offline_broker() {
    let cluster = start_cluster();
    cluster.cli("group create g --max-consume-rate=20").succeeds();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    take_offline(&cluster, &["b"]);
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}: {warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_does_not_respond() {
    let cluster = start_cluster();
    cluster.cli("group create g --max-attempts=1").succeeds();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    cluster.broker("b").freeze();
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("messages there are not received"), "{warnings}");
    assert!(warnings.contains("dead-letter topic"), "{warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_goes_offline_meanwhile() {
    let cluster = start_cluster();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=1m", "--quiet"]);
    take_offline(&cluster, &["b"]);
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("b is offline: messages there are not received"), "{warnings}");
}

#[test]
fn group_pop_fails_if_all_brokers_go_offline_meanwhile() {
    let cluster = start_cluster();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    take_offline(&cluster, &["a", "b", "c"]);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{}", String::from_utf8_lossy(&output.stderr));
}
