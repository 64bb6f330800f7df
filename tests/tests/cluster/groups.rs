//! Consumer groups are cluster-wide: even brokers that a group has never read from know its topics.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{
    Client, ConsumeFrom, Filter, GroupSpec, Message, PullConsumer, Queue, ResetTo, TopicSpec,
};
use ringmq_tests::cli::ringmq;
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::{TestCluster, send_all};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::time::Duration;

const NO_BUSY_POLL: &[&str] = &["--busy-poll-us=0"];
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

fn start_cluster(brokers: &[&str], topics: &[TopicSpec]) -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster =
        TestCluster::from_brokers(directory.path(), brokers, NO_BUSY_POLL).with_temp_dir(directory);
    cluster.run(async |client| {
        for topic in topics {
            client.admin().create_topic(topic.clone().queues(2)).await.unwrap();
        }
    });
    cluster
}

fn run_ok(cluster: &TestCluster, command: &str) {
    let output = ringmq(&cluster.namesrv(), command);
    assert_eq!(output.code, Some(0), "{output:?}");
}

async fn send(client: &Client, topic: &str, count: usize) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, (0..count).map(|_| Message::new(topic, "m"))).await;
}

async fn subscribe(client: &Client, group: &str, topic: &str) -> PullConsumer {
    client.pull_consumer(group).subscribe(topic, Filter::all()).build().await.unwrap()
}

/// Consumes and commits `count` messages, with the default start offset.
async fn consume(client: &Client, group: &str, topic: &str, count: usize) {
    let mut consumer = subscribe(client, group, topic).await;
    let mut polled = 0;
    until(group, async || {
        polled += consumer.poll(POLL_TIMEOUT).await.unwrap().len();
        polled == count
    })
    .await;
    consumer.commit().await.unwrap();
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

/// A group's lag in a topic; `None` if the group does not consume the topic.
async fn lag(client: &Client, group: &str, topic: &str) -> Option<u64> {
    let all = until_ok(group, async || client.admin().lag(group).await).await;
    all.iter().filter(|it| &*it.queue.topic == topic).map(|it| it.messages).reduce(|a, b| a + b)
}

#[test]
fn stopped_groups_of_an_empty_topic_miss_nothing_after_a_retirement() {
    let mut cluster = start_cluster(&["a"], &[TopicSpec::new("t")]);
    cluster.run(async |client| {
        subscribe(&client, "pull", "t").await.close(WAIT_TIMEOUT).await.unwrap();
        let push =
            client.push_consumer("push").subscribe("t", Filter::all()).from(ConsumeFrom::First);
        let push = push.listen(|_| async { Ok::<_, String>(()) }).await.unwrap();
        until("it has the queues", async || push.queues().len() == 2).await;
        push.close(WAIT_TIMEOUT).await.unwrap();
        let pop = client.simple_consumer("pop").subscribe("t", Filter::all());
        pop.from(ConsumeFrom::First).build().await.unwrap().close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.add_broker(cluster.broker_options("c", NO_BUSY_POLL));
    cluster.run(async |_| {});
    run_ok(&cluster, "cluster retire a --yes");
    cluster.stop_broker(0);
    cluster.stop_broker(1);
    cluster.restart(1);
    cluster.run(async |client| {
        send(&client, "t", 20).await;
        for group in ["pull", "push"] {
            assert_eq!(lag(&client, group, "t").await, Some(20));
            consume(&client, group, "t", 20).await;
        }
        let pop = client.simple_consumer("pop").subscribe("t", Filter::all());
        pop.build().await.unwrap().close(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(lag(&client, "pop", "t").await, Some(20));
    });
}

#[test]
fn after_an_upgrade_a_retirement_needs_the_new_format_and_keeps_older_groups() {
    let mut cluster = start_cluster(&["a"], &[]);
    cluster.stop_broker(0);
    std::fs::remove_file(cluster.options[0].data_dir.join("format-max")).unwrap();
    cluster.restart(0);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t")).await.unwrap();
        client.admin().create_topic(TopicSpec::new("used")).await.unwrap();
        consume(&client, "other", "used", 0).await;
        send(&client, "used", 1).await;
    });
    cluster.add_broker(cluster.broker_options("c", NO_BUSY_POLL));
    cluster.run(async |client| {
        let plan = client.admin().plan_retirement("a", &[]).await.unwrap();
        assert!(plan.obstacles.is_empty(), "these offsets move with their queues: {plan:?}");
    });
    cluster.stop_broker(1);
    cluster.run(async |client| consume(&client, "g", "t", 0).await);
    cluster.restart(1);
    cluster.run(async |_| {});
    let rejected = ringmq(&cluster.namesrv(), "cluster retire a --yes");
    assert!(
        rejected.code == Some(1) && rejected.stderr.contains("cluster finalize"),
        "{rejected:?}"
    );
    run_ok(&cluster, "cluster finalize --yes");
    run_ok(&cluster, "cluster retire a --yes");
    cluster.stop_broker(0);
    cluster.run(async |client| {
        send(&client, "t", 20).await;
        consume(&client, "g", "t", 20).await;
    });
}

#[test]
fn dead_letters_moved_apart_from_their_topic_can_be_read_and_retried() {
    let mut cluster = start_cluster(&["a"], &[TopicSpec::new("t")]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("g").max_attempts(1)).await.unwrap();
        let failing = client.push_consumer("g").subscribe("t", Filter::all());
        let failing = failing.listen(|_| async { Err::<(), _>("declined") }).await.unwrap();
        send(&client, "t", 10).await;
        until("all are dead letters", async || {
            let dead_letters = admin.dead_letters("g").await.unwrap_or_default();
            dead_letters.iter().map(|it| it.count()).sum::<u64>() == 10
        })
        .await;
        failing.close(WAIT_TIMEOUT).await.unwrap();
    });
    run_ok(&cluster, "topic consume %DLQ%g --group auditor -n 3");
    cluster = cluster.with_brokers(&["b", "c"], NO_BUSY_POLL);
    cluster.run(async |client| {
        let admin = client.admin();
        let queues = [0, 1].map(|id| Queue::new("t", "a", id));
        admin.begin_moves(&admin.plan_moves(&queues, "b").await.unwrap()).await.unwrap();
        until("the moves end", async || admin.moves().await.is_ok_and(|all| all.is_empty())).await;
    });
    run_ok(&cluster, "cluster retire a --to c --yes");
    cluster.stop_broker(0);
    cluster.run(async |client| consume(&client, "auditor", "%DLQ%g", 10).await);
    run_ok(&cluster, "dlq retry g --all --yes");
    cluster.run(async |client| assert_eq!(lag(&client, "g", "%RETRY%g").await, Some(10)));
}

#[test]
fn a_reset_creates_the_group_where_it_is_missing() {
    start_cluster(&["a", "b"], &[TopicSpec::new("t"), TopicSpec::new("u").on_broker("a")]).run(
        async |client| {
            // This consumer commits nothing, so its group does not spread to the other broker.
            let idle =
                client.pull_consumer("g").subscribe("u", Filter::all()).from(ConsumeFrom::First);
            idle.build().await.unwrap().close(WAIT_TIMEOUT).await.unwrap();
            send(&client, "t", 40).await;
            assert_eq!(
                client.admin().reset_offsets("g", "t", ResetTo::Last).await.unwrap().len(),
                4
            );
            assert_eq!(lag(&client, "g", "t").await, Some(0));
        },
    );
}

#[test]
fn deleting_the_offsets_of_a_dropped_topic_ends_its_lag_and_keeps_the_others() {
    let mut cluster = start_cluster(&["a", "b"], &["dropped", "kept"].map(TopicSpec::new));
    let describe =
        |cluster: &TestCluster| ringmq(&cluster.namesrv(), "group describe g --late-after 1ms");
    cluster.run(async |client| {
        for topic in ["kept", "dropped"] {
            consume(&client, "g", topic, 0).await;
            send(&client, topic, 8).await;
            consume(&client, "g", topic, 8).await;
        }
        send(&client, "dropped", 8).await;
        let member = subscribe(&client, "g", "kept").await;
        eventually("the cause is named", || {
            format!("{:?}", describe(&cluster)).contains("No member subscribes to dropped")
        });
        for command in ["group offset-delete g -t kept -y", "topic consume kept --group g --tag x"]
        {
            assert_eq!(ringmq(&cluster.namesrv(), command).code, Some(1), "{command}");
        }
        run_ok(&cluster, "group offset-delete g --topic dropped --yes");
        member.close(WAIT_TIMEOUT).await.unwrap();
        send(&client, "kept", 3).await;
    });
    cluster.kill_broker(1);
    assert_eq!(ringmq(&cluster.namesrv(), "group offset-delete g -t kept -y").code, Some(5));
    cluster.restart(1);
    cluster.run(async |client| {
        assert_eq!(lag(&client, "g", "dropped").await, None);
        assert_eq!(lag(&client, "g", "kept").await, Some(3));
        assert!(!ringmq(&cluster.namesrv(), "group ls -o wide").stdout.contains("dropped"));
        consume(&client, "g", "dropped", 0).await;
        assert_eq!(lag(&client, "g", "dropped").await, Some(0), "it starts as a new group");
    });
}
