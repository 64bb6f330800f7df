//! Consumer groups are cluster-wide: even brokers that a group has never read from know its topics.

use super::data_directories::restart_unfinalized;
use super::queue_moves::move_queues;
use ringmq::{Client, ConsumeFrom, Filter, GroupSpec, PullConsumer, Queue, ResetTo, TopicSpec};
use ringmq_test_kit::messages::send_bodies;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until, until_ok};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

fn start_cluster(brokers: &[&str], topics: &[TopicSpec]) -> Cluster {
    let cluster = Cluster::builder().brokers(brokers).broker_flags(&["--busy-poll-us=0"]).start();
    topics.iter().for_each(|topic| cluster.create_topic(topic.clone().queues(2)));
    cluster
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
    cluster.add_broker("c", &[]);
    cluster.wait_for_registrations();
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.broker("a").stop();
    cluster.broker("c").stop_and_restart();
    cluster.run(async |client| {
        send_bodies(&client, "t", 0..20).await;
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
fn a_retirement_keeps_the_groups_of_an_upgrade_that_is_not_finalized() {
    let mut cluster = start_cluster(&["a"], &[]);
    restart_unfinalized(cluster.broker("a"));
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t")).await.unwrap();
        client.admin().create_topic(TopicSpec::new("used")).await.unwrap();
        consume(&client, "other", "used", 0).await;
        send_bodies(&client, "used", 0..1).await;
    });
    cluster.add_broker("c", &[]);
    cluster.run(async |client| {
        let plan = client.admin().plan_retirement("a", &[]).await.unwrap();
        assert!(plan.obstacles.is_empty(), "{plan:?}");
    });
    cluster.broker("c").stop();
    cluster.run(async |client| consume(&client, "g", "t", 0).await);
    cluster.broker("c").start();
    cluster.wait_for_registrations();
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.broker("a").stop();
    cluster.run(async |client| {
        send_bodies(&client, "t", 0..20).await;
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
        send_bodies(&client, "t", 0..10).await;
        until("all are dead letters", async || {
            let dead_letters = admin.dead_letters("g").await.unwrap_or_default();
            dead_letters.iter().map(|it| it.count()).sum::<u64>() == 10
        })
        .await;
        failing.close(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.cli("topic consume %DLQ%g --group auditor -n 3").succeeds();
    cluster.add_broker("b", &[]);
    cluster.add_broker("c", &[]);
    let queues = [0, 1].map(|id| Queue::new("t", "a", id));
    cluster.run(async |client| move_queues(&client, &queues, "b").await);
    cluster.cli("cluster retire a --to c --yes").succeeds();
    cluster.broker("a").stop();
    cluster.run(async |client| consume(&client, "auditor", "%DLQ%g", 10).await);
    cluster.cli("dlq retry g --all --yes").succeeds();
    cluster.run(async |client| assert_eq!(lag(&client, "g", "%RETRY%g").await, Some(10)));
}

#[test]
fn a_reset_creates_the_group_where_it_is_missing() {
    let topics = [TopicSpec::new("t"), TopicSpec::new("u").on_broker("a")];
    start_cluster(&["a", "b"], &topics).run(async |client| {
        // This consumer commits nothing, so its group does not spread to the other broker.
        let idle = client.pull_consumer("g").subscribe("u", Filter::all()).from(ConsumeFrom::First);
        idle.build().await.unwrap().close(WAIT_TIMEOUT).await.unwrap();
        send_bodies(&client, "t", 0..40).await;
        let reset = client.admin().reset_offsets("g", "t", ResetTo::Last).await;
        assert_eq!(reset.unwrap().len(), 4);
        assert_eq!(lag(&client, "g", "t").await, Some(0));
    });
}

#[test]
fn deleting_the_offsets_of_a_dropped_topic_ends_its_lag_and_keeps_the_others() {
    let cluster = start_cluster(&["a", "b"], &["dropped", "kept"].map(TopicSpec::new));
    cluster.run(async |client| {
        for topic in ["kept", "dropped"] {
            consume(&client, "g", topic, 0).await;
            send_bodies(&client, topic, 0..8).await;
            consume(&client, "g", topic, 8).await;
        }
        send_bodies(&client, "dropped", 0..8).await;
        let member = subscribe(&client, "g", "kept").await;
        let describe = cluster.cli("group describe g --late-after 1ms");
        describe.eventually(|output| output.text().contains("No member subscribes to dropped"));
        for command in ["group offset-delete g -t kept -y", "topic consume kept --group g --tag x"]
        {
            cluster.cli(command).exits_with(1);
        }
        cluster.cli("group offset-delete g --topic dropped --yes").succeeds();
        member.close(WAIT_TIMEOUT).await.unwrap();
        send_bodies(&client, "kept", 0..3).await;
    });
    cluster.broker("b").kill();
    cluster.cli("group offset-delete g -t kept -y").exits_with(5);
    cluster.broker("b").start();
    cluster.run(async |client| {
        assert_eq!(lag(&client, "g", "dropped").await, None);
        assert_eq!(lag(&client, "g", "kept").await, Some(3));
        assert!(!cluster.cli("group ls -o wide").output().stdout.contains("dropped"));
        // It starts as a new group.
        consume(&client, "g", "dropped", 16).await;
        assert_eq!(lag(&client, "g", "dropped").await, Some(0));
    });
}
