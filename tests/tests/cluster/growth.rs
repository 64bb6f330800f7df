//! Fixed topics get more queues.

use super::queue_moves::{move_to, queue_hosts, start_move_cluster, stored_records};
use ringmq::{Client, ConsumeFrom, Filter, Message, Queue};
use ringmq_test_kit::messages::{send_all, send_messages};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::collections::BTreeSet;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends one message to each queue, with the queue's name as its body.
async fn send_to_each_queue(client: &Client, topic: &str, queue_count: usize) -> BTreeSet<Queue> {
    let producer = client.producer("shop").build().await.unwrap();
    until("the route has all queues", async || {
        producer.queues(topic).await.is_ok_and(|all| all.len() == queue_count)
    })
    .await;
    let queues = BTreeSet::from_iter(producer.queues(topic).await.unwrap());
    let message = |queue: &Queue| Message::new(topic, queue.to_string()).queue(queue.clone());
    send_all(&producer, queues.iter().map(message)).await;
    queues
}

/// Makes `t` read-only for its growth.
fn grow(cluster: &Cluster, factor: u32) {
    cluster.cli("topic alter t --permission read").succeeds();
    cluster.cli(&format!("topic grow t --factor {factor} --yes")).succeeds();
    cluster.cli("topic alter t --permission read-write").succeeds();
}

#[test]
fn a_topic_grows_after_a_retirement_and_its_groups_miss_nothing() {
    let mut cluster = start_move_cluster(&[]);
    // On `b`, the queues of `a` get the numbers that the new queues of `b` would have.
    cluster.cli("topic create t --queues 2 --fixed").succeeds();
    let client = cluster.block_on(cluster.new_client());
    let join = async |group: &str| {
        let consumer = client.pull_consumer(group).subscribe("t", Filter::all());
        consumer.from(ConsumeFrom::Last).build().await.unwrap()
    };
    cluster.block_on(async { join("stopped").await.close(WAIT_TIMEOUT).await.unwrap() });
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.broker("a").stop();
    let running = cluster.block_on(join("running"));
    cluster.cli("topic alter t --queues 6").fails_with(1, "topic grow");
    grow(&cluster, 3);
    cluster.block_on(async {
        let queues = send_to_each_queue(&client, "t", 12).await;
        for mut consumer in [running, join("stopped").await] {
            let mut seen = BTreeSet::new();
            until("each queue is consumed", async || {
                seen.extend(
                    consumer.poll(POLL_TIMEOUT).await.unwrap().iter().map(|it| it.queue().clone()),
                );
                seen == queues
            })
            .await;
            consumer.commit().await.unwrap();
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
    });
    cluster.add_broker("c", &[]);
    cluster.wait_for_registrations();
    cluster.cli("cluster rebalance --yes").succeeds();
    grow(&cluster, 2);
    cluster.run(async |client| {
        let queues = send_to_each_queue(&client, "t", 24).await;
        assert!(queues.iter().any(|it| &**it.host() == "c"));
        let records = stored_records(&client, "t").await;
        assert_eq!(records.len(), 12 + 24);
        assert!(records.iter().all(|it| it.body() == it.queue().to_string().as_bytes()));
    });
}

#[test]
fn a_topic_does_not_grow_while_one_of_its_brokers_is_offline() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| move_to(&client, "b").await);
    cluster.broker("b").stop();
    cluster.cli("topic grow orders --yes").exits_with(5);
    cluster.broker("b").start();
    cluster.run(async |client| {
        until("it is back", async || queue_hosts(&client).await == ["b"; 2]).await
    });
}

#[test]
fn a_topic_of_any_type_grows_only_while_it_is_read_only_and_consumed() {
    let cluster = start_move_cluster(&[]);
    cluster.cli("group create g").succeeds();
    for topic in ["fifo", "normal"] {
        let cli = |line: &str| cluster.cli(&line.replace("TOPIC", topic));
        cli("topic create TOPIC --queues 1 --type TOPIC --fixed").succeeds();
        cli("group reset g -t TOPIC --to first --yes").succeeds();
        cli("topic produce TOPIC --count 3 --group customer").succeeds();
        cli("topic grow TOPIC --yes").fails_with(1, "make it read-only first");
        cli("topic alter TOPIC --permission read").succeeds();
        cli("topic grow TOPIC --yes").fails_with(1, "group g must consume");
        cli("group reset g -t TOPIC --to last --yes").succeeds();
        cli("topic grow TOPIC --yes").succeeds();
        // Neither form grows the topic again when it is repeated.
        cli("topic grow TOPIC --yes").fails_with(1, "already grown to 4 queues");
        cli("topic grow TOPIC --to 4").succeeds();
        cli("topic grow TOPIC --to 6 --yes").fails_with(1, "a multiple of the present 4");
        cli("topic alter TOPIC --permission read-write").succeeds();
        cluster.run(async |client| {
            let messages = (0..50).map(|n| Message::new(topic, "x").group(n.to_string()));
            send_messages(&client, messages).await;
            let records = stored_records(&client, topic).await;
            assert_eq!(BTreeSet::from_iter(records.iter().map(|it| it.queue())).len(), 4);
        });
    }
}

#[test]
fn a_topic_does_not_grow_while_a_pending_message_or_a_replay_could_be_overtaken() {
    let cluster = Cluster::builder().broker("a").start();
    cluster.cli("topic create t --queues 1 --type unspecified").succeeds();
    cluster.cli("topic alter t --queues 2").succeeds();
    cluster.cli("topic alter t --fixed").succeeds();
    cluster.cli("topic produce t --count 3 --group customer").succeeds();
    let admin = cluster.client().admin();
    let delayed = || Message::new("t", "x").deliver_after(Duration::from_secs(3600));
    cluster.run(async |client| send_messages(&client, [delayed()]).await);
    cluster.cli("topic alter t --permission read").succeeds();
    cluster.cli("topic grow t --yes").fails_with(1, "its delayed messages");
    let pending = cluster.block_on(admin.pending_messages(Some("t"), 1)).unwrap();
    cluster.block_on(admin.recall(&pending.messages[0].handle)).unwrap();
    cluster.cli("topic grow t --yes").fails_with(1, "changed before it became fixed");
    cluster.cli("topic purge t --yes").succeeds();
    cluster.cli("topic grow t --yes").succeeds();
}
