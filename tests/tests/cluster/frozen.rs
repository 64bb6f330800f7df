//! One of three brokers is frozen: it takes connections and answers nothing. Clients that start then work with the others.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use futures_util::future::{join_all, try_join_all};
use ringmq::{Client, Error, Message, TopicSpec};
use ringmq_tests::server::{PATIENCE, binary};
use ringmq_tests::site::{Site, wait_for_brokers};
use ringmq_tests::wait::until;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Limit of a whole send. Name servers take a silent broker for away after 10 s.
const SEND: Duration = Duration::from_secs(8);

/// Three brokers that have a topic `t`.
fn cluster() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["a", "b", "c"], &[]).owning(folder);
    site.runtime().block_on(async {
        let client = client(&site).await;
        wait_for_brokers(&client, 3).await;
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap();
    });
    site
}

/// A client that waits for a connection longer than any test runs.
async fn client(site: &Site) -> Client {
    let client = Client::builder(site.namesrv());
    client.connect_timeout(PATIENCE * 2).request_timeout(PATIENCE * 2).connect().await.unwrap()
}

fn command(site: &Site, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &site.namesrv()]).args(arguments);
    command
}

/// A command that runs until it is killed.
struct Following(Child);

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn new_producers_store_everything_within_their_limit() {
    let site = cluster();
    site.running(1).freeze();
    let mut command = command(&site, &["topic", "produce", "t", "--count", "30"]);
    let command = command.args(["--timeout", &format!("{SEND:?}")]).stderr(Stdio::piped());
    let command = command.spawn().unwrap();
    let messages = || (0..30).map(|n| Message::new("t", n.to_string()));
    site.runtime().block_on(async {
        let producer =
            async || client(&site).await.producer("p").timeout(SEND).build().await.unwrap();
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
    let ended = command.wait_with_output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
}

#[test]
fn new_followers_get_what_the_others_have() {
    let site = cluster();
    let producer = site.runtime().block_on(async {
        let producer = client(&site).await.producer("p").timeout(PATIENCE).build().await.unwrap();
        // It has its connections, also to the one that freezes.
        for queue in producer.queues("t").await.unwrap() {
            let _ = producer.send(Message::new("t", "early").queue(queue)).await.unwrap();
        }
        producer
    });
    site.running(0).freeze();
    for group in [&["--group", "new"][..], &[]] {
        let mut command = command(&site, &["topic", "consume", "t", "--follow"]);
        let command = command.args(["--timeout", "5m"]).args(group).stdout(Stdio::piped());
        let mut following = Following(command.spawn().unwrap());
        let lines = BufReader::new(following.0.stdout.take().unwrap()).lines();
        let (line, printed) = mpsc::channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|l| line.send(l)));
        let begun = Instant::now();
        while printed.try_recv().is_err() {
            assert!(begun.elapsed() < PATIENCE, "{group:?}: nothing is printed");
            site.runtime().block_on(async {
                let _ = producer.send(Message::new("t", "late")).await.unwrap();
            });
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }
}

/// Starts `group pop` for more than the 240 messages of `t`. It blocks on its output after one batch,
/// and each queue has more than a batch, so every broker still has messages.
fn blocked_pop(site: &Site, options: &[&str]) -> Child {
    site.runtime().block_on(async {
        let producer = client(site).await.producer("p").timeout(PATIENCE).build().await.unwrap();
        for queue in producer.queues("t").await.unwrap() {
            let message = |_| Message::new("t", "x".repeat(8192)).queue(queue.clone());
            let _ = producer.send_batch((0..40).map(message)).await.unwrap();
        }
    });
    let mut command = command(site, &["group", "pop", "g", "--topic=t", "--count=999"]);
    command.args(["--invisible=1h", "--wait=1m"]).args(options);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn take_offline(site: &mut Site, brokers: &[usize]) {
    brokers.iter().for_each(|broker| site.kill(*broker));
    site.runtime().block_on(async {
        let client = client(site).await;
        let offline = async || client.admin().brokers_away().await.unwrap().len();
        until("they are offline", async || offline().await == brokers.len()).await;
    });
}

/// Returns the number of printed messages, and the warnings.
fn finish_pop(child: Child) -> (usize, String) {
    let ended = child.wait_with_output().unwrap();
    let warnings = String::from_utf8(ended.stderr).unwrap();
    assert!(ended.status.success(), "{warnings}");
    (ended.stdout.lines().count(), warnings)
}

#[test]
fn group_pop_does_not_take_a_slow_broker_for_an_empty_one() {
    let site = cluster();
    let child = blocked_pop(&site, &["--timeout=1m", "--quiet"]);
    site.running(1).freeze();
    let popping = std::thread::spawn(|| finish_pop(child));
    // The length of the outage: more than a `receive` waits for one shard.
    std::thread::sleep(Duration::from_secs(2));
    site.running(1).thaw();
    assert_eq!(popping.join().unwrap(), (240, String::new()));
}

#[test]
fn group_pop_waits_for_a_rate_limit_beside_an_offline_broker() {
    let mut site = cluster();
    let limited = ["group", "create", "g", "--max-consume-rate=20"];
    assert!(command(&site, &limited).output().unwrap().status.success());
    let child = blocked_pop(&site, &["--timeout=4s"]);
    take_offline(&mut site, &[1]);
    let (printed, warnings) = finish_pop(child);
    assert!((160..240).contains(&printed), "{printed}: {warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_does_not_respond() {
    let site = cluster();
    let created = command(&site, &["group", "create", "g", "--max-attempts=1"]).output().unwrap();
    assert!(created.status.success(), "{created:?}");
    let child = blocked_pop(&site, &["--timeout=4s"]);
    site.running(1).freeze();
    let (printed, warnings) = finish_pop(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("messages there are not received"), "{warnings}");
    assert!(warnings.contains("dead-letter topic"), "{warnings}");
}

#[test]
fn group_pop_warns_of_a_broker_that_goes_offline_meanwhile() {
    let mut site = cluster();
    let child = blocked_pop(&site, &["--timeout=1m", "--quiet"]);
    take_offline(&mut site, &[1]);
    let (printed, warnings) = finish_pop(child);
    assert!((160..240).contains(&printed), "{printed}");
    assert!(warnings.contains("b is offline: messages there are not received"), "{warnings}");
}

#[test]
fn group_pop_fails_if_all_brokers_go_offline_meanwhile() {
    let mut site = cluster();
    let child = blocked_pop(&site, &["--timeout=4s"]);
    take_offline(&mut site, &[0, 1, 2]);
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.code(), Some(5), "{}", String::from_utf8_lossy(&ended.stderr));
}
