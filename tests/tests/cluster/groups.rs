//! Consumer groups are cluster-wide: brokers that they have never read know what they consume.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, Filter, GroupSpec, Message, PullConsumer, Queue, ResetTo, TopicSpec,
};
use ringmq_tests::cli::ringmq;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::time::Duration;

const IDLE: &[&str] = &["--busy-poll-us=0"];
const POLL: Duration = Duration::from_millis(100);

fn site(brokers: &[&str], topics: &[TopicSpec]) -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), brokers, IDLE).owning(folder);
    site.run(async |client| {
        for topic in topics {
            client.admin().create_topic(topic.clone().queues(2)).await.unwrap();
        }
    });
    site
}

fn run(site: &Site, command: &str) {
    let ran = ringmq(&site.namesrv(), command);
    assert_eq!(ran.code, Some(0), "{ran:?}");
}

async fn send(client: &Client, topic: &str, count: usize) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, (0..count).map(|_| Message::new(topic, "m"))).await;
}

async fn subscribe(client: &Client, group: &str, topic: &str) -> PullConsumer {
    client.pull_consumer(group).subscribe(topic, Filter::all()).build().await.unwrap()
}

/// Consumes with the default start.
async fn consume(client: &Client, group: &str, topic: &str, count: usize) {
    let mut consumer = subscribe(client, group, topic).await;
    let mut polled = 0;
    until(group, async || {
        polled += consumer.poll(POLL).await.unwrap().len();
        polled == count
    })
    .await;
    consumer.commit().await.unwrap();
    consumer.close(PATIENCE).await.unwrap();
}

/// `None` if the group does not consume the topic.
async fn lag(client: &Client, group: &str, topic: &str) -> Option<u64> {
    let all = until_ok(group, async || client.admin().lag(group).await).await;
    all.iter().filter(|it| &*it.queue.topic == topic).map(|it| it.messages).reduce(|a, b| a + b)
}

#[test]
fn stopped_groups_of_an_empty_topic_miss_nothing_after_a_retirement() {
    let mut site = site(&["a"], &[TopicSpec::new("t")]);
    site.run(async |client| {
        subscribe(&client, "pull", "t").await.close(PATIENCE).await.unwrap();
        let push =
            client.push_consumer("push").subscribe("t", Filter::all()).from(ConsumeFrom::First);
        let push = push.listen(|_| async { Ok::<_, String>(()) }).await.unwrap();
        until("it has the queues", async || push.queues().len() == 2).await;
        push.close(PATIENCE).await.unwrap();
        let pop = client.simple_consumer("pop").subscribe("t", Filter::all());
        pop.from(ConsumeFrom::First).build().await.unwrap().close(PATIENCE).await.unwrap();
    });
    site.add_broker(site.broker_options("c", IDLE));
    site.run(async |_| {});
    run(&site, "cluster retire a --yes");
    site.stop(0);
    site.stop(1);
    site.restart(1);
    site.run(async |client| {
        send(&client, "t", 20).await;
        for group in ["pull", "push"] {
            assert_eq!(lag(&client, group, "t").await, Some(20));
            consume(&client, group, "t", 20).await;
        }
        let pop = client.simple_consumer("pop").subscribe("t", Filter::all());
        pop.build().await.unwrap().close(PATIENCE).await.unwrap();
        assert_eq!(lag(&client, "pop", "t").await, Some(20));
    });
}

#[test]
fn after_an_upgrade_a_retirement_needs_the_new_format_and_keeps_older_groups() {
    let mut site = site(&["a"], &[]);
    site.stop(0);
    std::fs::remove_file(site.options[0].data_dir.join("format-max")).unwrap();
    site.restart(0);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t")).await.unwrap();
        client.admin().create_topic(TopicSpec::new("used")).await.unwrap();
        consume(&client, "other", "used", 0).await;
        send(&client, "used", 1).await;
    });
    site.add_broker(site.broker_options("c", IDLE));
    site.run(async |client| {
        let plan = client.admin().plan_retirement("a", &[]).await.unwrap();
        assert!(plan.obstacles.is_empty(), "these offsets move with their queues: {plan:?}");
    });
    site.stop(1);
    site.run(async |client| consume(&client, "g", "t", 0).await);
    site.restart(1);
    site.run(async |_| {});
    let refused = ringmq(&site.namesrv(), "cluster retire a --yes");
    assert!(refused.code == Some(1) && refused.err.contains("cluster finalize"), "{refused:?}");
    run(&site, "cluster finalize --yes");
    run(&site, "cluster retire a --yes");
    site.stop(0);
    site.run(async |client| {
        send(&client, "t", 20).await;
        consume(&client, "g", "t", 20).await;
    });
}

#[test]
fn dead_letters_that_left_their_topic_behind_can_be_read_and_retried() {
    let mut site = site(&["a"], &[TopicSpec::new("t")]);
    site.run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("g").max_attempts(1)).await.unwrap();
        let failing = client.push_consumer("g").subscribe("t", Filter::all());
        let failing = failing.listen(|_| async { Err::<(), _>("declined") }).await.unwrap();
        send(&client, "t", 10).await;
        until("all are dead letters", async || {
            let letters = admin.dead_letters("g").await.unwrap_or_default();
            letters.iter().map(|it| it.count()).sum::<u64>() == 10
        })
        .await;
        failing.close(PATIENCE).await.unwrap();
    });
    run(&site, "topic consume %DLQ%g --group auditor -n 3");
    site = site.with_brokers(&["b", "c"], IDLE);
    site.run(async |client| {
        let admin = client.admin();
        let queues = [0, 1].map(|id| Queue::new("t", "a", id));
        admin.begin_moves(&admin.plan_moves(&queues, "b").await.unwrap()).await.unwrap();
        until("the moves end", async || admin.moves().await.is_ok_and(|all| all.is_empty())).await;
    });
    run(&site, "cluster retire a --to c --yes");
    site.stop(0);
    site.run(async |client| consume(&client, "auditor", "%DLQ%g", 10).await);
    run(&site, "dlq retry g --all --yes");
    site.run(async |client| assert_eq!(lag(&client, "g", "%RETRY%g").await, Some(10)));
}

#[test]
fn a_reset_creates_the_group_where_it_is_missing() {
    site(&["a", "b"], &[TopicSpec::new("t"), TopicSpec::new("u").on_broker("a")]).run(
        async |client| {
            // It commits nothing, so it does not spread.
            let idle =
                client.pull_consumer("g").subscribe("u", Filter::all()).from(ConsumeFrom::First);
            idle.build().await.unwrap().close(PATIENCE).await.unwrap();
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
    let mut site = site(&["a", "b"], &["dropped", "kept"].map(TopicSpec::new));
    let describe = |site: &Site| ringmq(&site.namesrv(), "group describe g --late-after 1ms");
    site.run(async |client| {
        for topic in ["kept", "dropped"] {
            consume(&client, "g", topic, 0).await;
            send(&client, topic, 8).await;
            consume(&client, "g", topic, 8).await;
        }
        send(&client, "dropped", 8).await;
        let member = subscribe(&client, "g", "kept").await;
        eventually("the cause is named", || {
            format!("{:?}", describe(&site)).contains("No member subscribes to dropped")
        });
        for command in ["group offset-delete g -t kept -y", "topic consume kept --group g --tag x"]
        {
            assert_eq!(ringmq(&site.namesrv(), command).code, Some(1), "{command}");
        }
        run(&site, "group offset-delete g --topic dropped --yes");
        member.close(PATIENCE).await.unwrap();
        send(&client, "kept", 3).await;
    });
    site.kill(1);
    assert_eq!(ringmq(&site.namesrv(), "group offset-delete g -t kept -y").code, Some(5));
    site.restart(1);
    site.run(async |client| {
        assert_eq!(lag(&client, "g", "dropped").await, None);
        assert_eq!(lag(&client, "g", "kept").await, Some(3));
        assert!(!ringmq(&site.namesrv(), "group ls -o wide").out.contains("dropped"));
        consume(&client, "g", "dropped", 0).await;
        assert_eq!(lag(&client, "g", "dropped").await, Some(0), "it starts as a new group");
    });
}
