//! One of three brokers is frozen: it accepts connections, but never responds. Clients that start
//! then work with the others.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use futures_util::future::{join_all, try_join_all};
use ringmq::{Client, Error, Message, TopicSpec};
use ringmq_tests::server::{WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::{TestCluster, wait_for_brokers};
use ringmq_tests::wait::until;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The timeout of a send, with all retries. Name servers consider a silent broker offline after 10
/// s.
const SEND_TIMEOUT: Duration = Duration::from_secs(8);

/// Three brokers that have a topic `t`.
fn start_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster =
        TestCluster::from_brokers(directory.path(), &["a", "b", "c"], &[]).with_temp_dir(directory);
    cluster.runtime().block_on(async {
        let client = connect_client(&cluster).await;
        wait_for_brokers(&client, 3).await;
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap();
    });
    cluster
}

/// A client that waits for a connection longer than any test runs.
async fn connect_client(cluster: &TestCluster) -> Client {
    let client = Client::builder(cluster.namesrv());
    client
        .connect_timeout(WAIT_TIMEOUT * 2)
        .request_timeout(WAIT_TIMEOUT * 2)
        .connect()
        .await
        .unwrap()
}

fn cli_command(cluster: &TestCluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &cluster.namesrv()]).args(arguments);
    command
}

/// A `topic consume --follow` process, which is killed when it is dropped.
struct ConsumeFollowProcess(Child);

impl Drop for ConsumeFollowProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn new_producers_store_everything_within_their_timeout() {
    let cluster = start_cluster();
    cluster.broker_at(1).freeze();
    let mut command = cli_command(&cluster, &["topic", "produce", "t", "--count", "30"]);
    let command = command.args(["--timeout", &format!("{SEND_TIMEOUT:?}")]).stderr(Stdio::piped());
    let command = command.spawn().unwrap();
    let messages = || (0..30).map(|n| Message::new("t", n.to_string()));
    cluster.runtime().block_on(async {
        let producer = async || {
            connect_client(&cluster)
                .await
                .producer("p")
                .timeout(SEND_TIMEOUT)
                .build()
                .await
                .unwrap()
        };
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
    let output = command.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn consume_with_follow_gets_the_messages_of_the_other_brokers() {
    let cluster = start_cluster();
    let producer = cluster.runtime().block_on(async {
        let producer = connect_client(&cluster)
            .await
            .producer("p")
            .timeout(WAIT_TIMEOUT)
            .build()
            .await
            .unwrap();
        // Connect the producer to all brokers, including the one that will be frozen.
        for queue in producer.queues("t").await.unwrap() {
            let _ = producer.send(Message::new("t", "early").queue(queue)).await.unwrap();
        }
        producer
    });
    cluster.broker_at(0).freeze();
    for group in [&["--group", "new"][..], &[]] {
        let mut command = cli_command(&cluster, &["topic", "consume", "t", "--follow"]);
        let command = command.args(["--timeout", "5m"]).args(group).stdout(Stdio::piped());
        let mut following = ConsumeFollowProcess(command.spawn().unwrap());
        let lines = BufReader::new(following.0.stdout.take().unwrap()).lines();
        let (line, printed) = mpsc::channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|l| line.send(l)));
        let started = Instant::now();
        while printed.try_recv().is_err() {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{group:?}: nothing is printed");
            cluster.runtime().block_on(async {
                let _ = producer.send(Message::new("t", "late")).await.unwrap();
            });
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }
}

/// Starts `group pop` for more than the 240 messages of `t`. It blocks on its output after one batch,
/// and each queue has more than a batch, so every broker still has messages.
fn start_pop_blocked_on_stdout(cluster: &TestCluster, options: &[&str]) -> Child {
    cluster.runtime().block_on(async {
        let producer = connect_client(cluster)
            .await
            .producer("p")
            .timeout(WAIT_TIMEOUT)
            .build()
            .await
            .unwrap();
        for queue in producer.queues("t").await.unwrap() {
            let message = |_| Message::new("t", "x".repeat(8192)).queue(queue.clone());
            let _ = producer.send_batch((0..40).map(message)).await.unwrap();
        }
    });
    let mut command = cli_command(cluster, &["group", "pop", "g", "--topic=t", "--count=999"]);
    command.args(["--invisible=1h", "--wait=1m"]).args(options);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn take_offline(cluster: &mut TestCluster, brokers: &[usize]) {
    brokers.iter().for_each(|broker| cluster.kill_broker(*broker));
    cluster.runtime().block_on(async {
        let client = connect_client(cluster).await;
        let offline = async || client.admin().brokers_away().await.unwrap().len();
        until("they are offline", async || offline().await == brokers.len()).await;
    });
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
    cluster.broker_at(1).freeze();
    let popping = std::thread::spawn(|| await_pop_count_and_warnings(child));
    // The length of the outage: more than a `receive` waits for one shard.
    std::thread::sleep(Duration::from_secs(2));
    cluster.broker_at(1).thaw();
    assert_eq!(popping.join().unwrap(), (240, String::new()));
}

#[test]
fn group_pop_waits_for_a_rate_limit_beside_an_offline_broker() {
    let mut cluster = start_cluster();
    let limited = ["group", "create", "g", "--max-consume-rate=20"];
    assert!(cli_command(&cluster, &limited).output().unwrap().status.success());
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    take_offline(&mut cluster, &[1]);
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}: {warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_does_not_respond() {
    let cluster = start_cluster();
    let created =
        cli_command(&cluster, &["group", "create", "g", "--max-attempts=1"]).output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    cluster.broker_at(1).freeze();
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("messages there are not received"), "{warnings}");
    assert!(warnings.contains("dead-letter topic"), "{warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_goes_offline_meanwhile() {
    let mut cluster = start_cluster();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=1m", "--quiet"]);
    take_offline(&mut cluster, &[1]);
    let (printed, warnings) = await_pop_count_and_warnings(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("b is offline: messages there are not received"), "{warnings}");
}

#[test]
fn group_pop_fails_if_all_brokers_go_offline_meanwhile() {
    let mut cluster = start_cluster();
    let child = start_pop_blocked_on_stdout(&cluster, &["--timeout=4s"]);
    take_offline(&mut cluster, &[0, 1, 2]);
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{}", String::from_utf8_lossy(&output.stderr));
}
