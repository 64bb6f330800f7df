//! promise: growth. A topic keeps its order for consumers that read it from before it grew.

use super::queue_moves::move_queues;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, MessageType, PullConsumer, PushConsumer,
    PushConsumerBuilder, Queue, Record, ResetTo, SeekTo, SimpleConsumer, TopicSpec,
};
use ringmq_test_kit::numbered::{NumberedMessages, number_of};
use ringmq_test_kit::{Cluster, ClusterBuilder, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_test_support::extent::is_long_run;
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const TOPIC: &str = "t";
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// Messages before the first growth, and after each.
const BATCH: u64 = 160;
/// So small that a consumer cannot fetch a whole parent at once.
const BUFFER: usize = 8;

type Numbers = Arc<Mutex<Vec<u64>>>;

fn queue(id: u32) -> Queue {
    Queue::new(TOPIC, "a", id)
}

fn topic(queues: u32) -> TopicSpec {
    TopicSpec::new(TOPIC).queues(queues).on_broker("a").message_type(MessageType::Fifo)
}

fn two_brokers() -> ClusterBuilder {
    Cluster::builder().brokers(&["a", "b"]).topic_with(topic(1))
}

/// Doubles the queues as the manual says.
fn grow(cluster: &Cluster, queue_count: usize) {
    cluster.cli("topic alter t --permission read").succeeds();
    cluster.cli(&format!("topic grow t --to {queue_count} --yes")).succeeds();
    cluster.cli("topic alter t --permission read-write").succeeds();
    cluster.with_client(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        until("the route has all queues", async || {
            producer.queues(TOPIC).await.is_ok_and(|all| all.len() == queue_count)
        })
        .await;
    });
}

/// Sends messages before, between and after the growths.
fn fill_and_grow(cluster: &Cluster, growths: u32) -> NumberedMessages {
    let mut sent = cluster.send_numbered(TOPIC, BATCH);
    for growth in 1..=growths {
        grow(cluster, 1 << growth);
        sent.numbers.end = cluster.send_numbered(TOPIC, BATCH).numbers.end;
    }
    cluster.assert_stored(&sent);
    sent
}

fn move_to_b(cluster: &Cluster, id: u32) {
    cluster.block_on(move_queues(cluster.client(), &[queue(id)], "b"));
}

#[track_caller]
fn assert_in_order(sent: &NumberedMessages, who: &str, numbers: Vec<u64>) {
    let findings = sent.check(numbers);
    assert!(findings.lost.is_empty() && findings.out_of_order.is_empty(), "{who}: {findings}");
}

fn length(sent: &NumberedMessages) -> usize {
    sent.numbers.clone().count()
}

async fn poll(consumer: &mut PullConsumer, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    until("all messages are polled", async || {
        while let records @ [_, ..] = &consumer.poll(POLL_TIMEOUT).await.unwrap()[..] {
            numbers.extend(records.iter().filter_map(number_of));
        }
        numbers.len() >= count
    })
    .await;
    numbers
}

async fn pop(consumer: &SimpleConsumer, count: usize) -> Vec<u64> {
    let mut numbers = Vec::new();
    while numbers.len() < count {
        let received = consumer.receive(BUFFER, WAIT_TIMEOUT).await.unwrap();
        assert!(!received.is_empty(), "only {} of {count} messages have come", numbers.len());
        numbers.extend(received.iter().filter_map(|it| number_of(it.record())));
        consumer.ack_batch(received).await.into_iter().for_each(Result::unwrap);
    }
    numbers
}

async fn simple_consumer(client: &Client, group: &str, filter: Filter) -> SimpleConsumer {
    let builder = client.simple_consumer(group).subscribe(TOPIC, filter);
    builder.from(ConsumeFrom::First).build().await.unwrap()
}

async fn listen(builder: PushConsumerBuilder, numbers: &Numbers) -> PushConsumer {
    let numbers = Arc::clone(numbers);
    let listener = move |record: Record| {
        numbers.lock().unwrap().extend(number_of(&record));
        std::future::ready(Ok::<_, String>(()))
    };
    let builder = builder.subscribe(TOPIC, Filter::all()).from(ConsumeFrom::First);
    let builder = builder.max_waiting(BUFFER).commit_interval(POLL_TIMEOUT);
    builder.listen_orderly(listener).await.unwrap()
}

async fn take_all(numbers: &Numbers, sent: &NumberedMessages) -> Vec<u64> {
    let is_complete = || sent.check(numbers.lock().unwrap().clone()).lost.is_empty();
    until("the listener has all messages", async || is_complete()).await;
    std::mem::take(&mut numbers.lock().unwrap())
}

fn replay_with_each_consumer(cluster: &Cluster, sent: &NumberedMessages, round: &str) {
    let group = |kind: &str| format!("{kind}-{round}");
    cluster.with_client(async |client| {
        let pull = |group| client.pull_consumer(group).from(ConsumeFrom::First).max_waiting(BUFFER);
        for (who, builder) in [
            ("a member without commits", pull(group("pull")).subscribe(TOPIC, Filter::all())),
            ("no group", pull(String::new()).assign_topic(TOPIC, Filter::all())),
            (
                "named queues",
                (0..4)
                    .rev()
                    .fold(pull(String::new()), |it, id| it.assign(queue(id), Filter::all())),
            ),
        ] {
            let mut consumer = builder.build().await.unwrap();
            assert_in_order(sent, who, poll(&mut consumer, length(sent)).await);
            for id in 0..4 {
                consumer.seek(&queue(id), SeekTo::First).await.unwrap();
            }
            assert_in_order(sent, "after a seek", poll(&mut consumer, length(sent)).await);
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
        let broadcasting = client.push_consumer(group("broadcast")).broadcasting();
        for (who, builder) in [
            ("a listener", client.push_consumer(group("push"))),
            ("broadcasting", broadcasting.offsets_file(cluster.directory().join(round))),
        ] {
            let numbers = Numbers::default();
            let consumer = listen(builder, &numbers).await;
            assert_in_order(sent, who, take_all(&numbers, sent).await);
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
        let consumer = simple_consumer(client, &group("pop"), Filter::all()).await;
        assert_in_order(sent, "pop", pop(&consumer, length(sent)).await);
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn each_kind_of_consumer_replays_in_order_after_two_growths_and_after_moves() {
    let cluster = two_brokers().start();
    let sent = fill_and_grow(&cluster, 2);
    replay_with_each_consumer(&cluster, &sent, "together");
    // Queue 1 is the child of 0, and the parent of 3.
    move_to_b(&cluster, 1);
    replay_with_each_consumer(&cluster, &sent, "parted");
}

#[test]
fn a_group_that_is_reset_while_its_consumers_run_replays_in_order() {
    let cluster = two_brokers().start();
    let sent = fill_and_grow(&cluster, 1);
    // Without care, a reset reaches the child's broker first.
    move_to_b(&cluster, 0);
    cluster.with_client(async |client| {
        let reset = async |group| {
            client.admin().reset_offsets(group, TOPIC, ResetTo::First).await.unwrap();
        };
        let numbers = Numbers::default();
        let mut members = Vec::new();
        // With this many, parent and child usually have different owners.
        for _ in 0..4 {
            members.push(listen(client.push_consumer("push"), &numbers).await);
        }
        until_ok("both queues are consumed", async || {
            let positions = Vec::from_iter(members.iter().map(PushConsumer::positions));
            let mut done = 0;
            for (queue, position) in positions.iter().flatten() {
                let end = client.admin().find_offset(queue, SeekTo::Last).await.unwrap();
                done += usize::from(end == *position);
            }
            (done == 2).then_some(()).ok_or_else(|| format!("{positions:?}"))
        })
        .await;
        assert_in_order(&sent, "members", take_all(&numbers, &sent).await);
        reset("push").await;
        assert_in_order(&sent, "members after a reset", take_all(&numbers, &sent).await);

        let consumer = simple_consumer(client, "pop", Filter::all()).await;
        pop(&consumer, length(&sent)).await;
        // The consumer is slow, so that it is still in the parent when the child is reset.
        let replay = async {
            let first = consumer.receive(1, WAIT_TIMEOUT).await.unwrap();
            let mut numbers = Vec::from_iter(first.iter().filter_map(|it| number_of(it.record())));
            let access = client.group_access("pop");
            until("the child is reset", async || {
                let received = consumer.receive(1, POLL_TIMEOUT).await.unwrap();
                assert!(received.iter().all(|it| it.record().queue().id == 0));
                numbers.extend(received.iter().filter_map(|it| number_of(it.record())));
                consumer.ack_batch(received).await.into_iter().for_each(Result::unwrap);
                access.committed(&queue(1)).await.unwrap() == Some(0)
            })
            .await;
            consumer.ack_batch(first).await.into_iter().for_each(Result::unwrap);
            numbers.extend(pop(&consumer, length(&sent) - numbers.len()).await);
            numbers
        };
        let (numbers, ()) = tokio::join!(replay, reset("pop"));
        assert_in_order(&sent, "pop after a reset", numbers);
    });
}

#[test]
fn a_child_does_not_wait_for_messages_that_the_consumer_never_gets() {
    let cluster = two_brokers().start();
    fill_and_grow(&cluster, 1);
    let in_child = cluster
        .block_on(cluster.client().admin().find_offset(&queue(1), SeekTo::Last))
        .unwrap() as usize;
    cluster.with_client(async |client| {
        let pull = |group| client.pull_consumer(group).from(ConsumeFrom::First);
        let mut alone = pull("alone").assign(queue(1), Filter::all()).build().await.unwrap();
        assert_eq!(poll(&mut alone, in_child).await.len(), in_child);

        let producer = client.producer("shop").build().await.unwrap();
        let tagged = ringmq::Message::new(TOPIC, "7").group("g").tag("rare").queue(queue(1));
        let _ = producer.send(tagged).await.unwrap();
        let rare = || Filter::tags("rare");
        let mut filtered = pull("filtered").subscribe(TOPIC, rare()).build().await.unwrap();
        assert_eq!(poll(&mut filtered, 1).await, [7]);
        assert_eq!(pop(&simple_consumer(client, "filtered-pop", rare()).await, 1).await, [7]);
        let keeping = client.simple_consumer("keeping").keep_unwanted(true);
        let keeping = keeping.subscribe(TOPIC, Filter::sql("TAGS = 'rare'"));
        assert_eq!(pop(&keeping.from(ConsumeFrom::First).build().await.unwrap(), 1).await, [7]);
    });

    move_to_b(&cluster, 1);
    cluster.cli("topic purge t --yes").succeeds();
    let sent = cluster.send_numbered(TOPIC, BATCH);
    cluster.with_client(async |client| {
        let purged = client.pull_consumer("purged").from(ConsumeFrom::First);
        let mut purged = purged.subscribe(TOPIC, Filter::all()).build().await.unwrap();
        assert_in_order(&sent, "pull", poll(&mut purged, length(&sent)).await);
        let purged = simple_consumer(client, "purged-pop", Filter::all()).await;
        assert_in_order(&sent, "pop", pop(&purged, length(&sent)).await);
    });
}

#[test]
fn an_offline_parent_holds_up_only_groups_that_have_not_begun_its_child() {
    let cluster = two_brokers().start();
    let sent = fill_and_grow(&cluster, 1);
    move_to_b(&cluster, 1);
    cluster.with_client(async |client| {
        let numbers = Numbers::default();
        let consumer = listen(client.push_consumer("old"), &numbers).await;
        take_all(&numbers, &sent).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        let consumer = simple_consumer(client, "old-pop", Filter::all()).await;
        pop(&consumer, length(&sent)).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let parent = cluster.broker("a");
    parent.stop();
    let numbers = Numbers::default();
    let _new = cluster.with_client(async |client| {
        until("the parent is offline", async || {
            client.admin().route(TOPIC).await.is_ok_and(|route| route.brokers.len() == 1)
        })
        .await;
        let new = listen(client.push_consumer("new"), &numbers).await;
        until("the new group has the child", async || new.queues().contains(&queue(1))).await;
        let producer = client.producer("shop").build().await.unwrap();
        let message = ringmq::Message::new(TOPIC, "9999").group("g").queue(queue(1));
        let _ = producer.send(message).await.unwrap();

        let old = client.pull_consumer("old").subscribe(TOPIC, Filter::all());
        assert_eq!(poll(&mut old.build().await.unwrap(), 1).await, [9999]);
        assert_eq!(pop(&simple_consumer(client, "old-pop", Filter::all()).await, 1).await, [9999]);
        let new_pop = simple_consumer(client, "new-pop", Filter::all()).await;
        assert!(new_pop.receive(1, POLL_TIMEOUT).await.unwrap().is_empty());
        new
    });
    parent.start();
    assert_in_order(&sent, "a new group", cluster.block_on(take_all(&numbers, &sent)));
}

#[test]
fn clients_of_the_gateway_replay_in_order() {
    const PULL: i64 = 11;
    const COMMIT: i64 = 15;
    const POP: i64 = 200_050;
    const ACK: i64 = 200_051;
    const PULL_RETRY_IMMEDIATELY: i64 = 20;
    let cluster = two_brokers().gateway().start();
    let sent = fill_and_grow(&cluster, 1);
    move_to_b(&cluster, 1);
    let mut broker =
        RemotingTestClient::connect(cluster.gateway().address()).connect_to_broker(TOPIC);
    let mut call = |code, group, more: &[(&str, &str)]| {
        broker.call(code, &[&[("consumerGroup", group), ("topic", TOPIC)], more].concat(), b"")
    };

    let first_of =
        |id| [("queueId", id), ("queueOffset", "0"), ("sysFlag", "4"), ("subscription", "*")];
    assert_eq!(call(PULL, "pull", &first_of("0")).code, 0);
    let commit = |offset| [("queueId", "0"), ("commitOffset", offset)];
    let (almost, all) = ((BATCH - 1).to_string(), BATCH.to_string());
    assert_eq!(call(COMMIT, "pull", &commit(&almost)).code, 0);
    let withheld = call(PULL, "pull", &first_of("1"));
    assert_eq!(withheld.code, PULL_RETRY_IMMEDIATELY, "{withheld:?}");
    assert_eq!(withheld.numeric_field("nextBeginOffset"), 0);
    assert_eq!(call(COMMIT, "pull", &commit(&all)).code, 0);
    eventually("the child is open", || call(PULL, "pull", &first_of("1")).code == 0);

    let mut numbers = Vec::new();
    let pop =
        [("invisibleTime", "60000"), ("maxMsgNums", "32"), ("pollTime", "1000"), ("initMode", "0")];
    eventually("all messages are popped", || {
        for message in decode_messages(&call(POP, "pop", &pop).body) {
            numbers.push(std::str::from_utf8(&message.body).unwrap().parse().unwrap());
            assert_eq!(call(ACK, "pop", &[("extraInfo", &message.properties["POP_CK"])]).code, 0);
        }
        numbers.len() >= length(&sent)
    });
    assert_in_order(&sent, "pop", numbers);

    // This waits for the 30 s after which a group without commits gets the child.
    if is_long_run() {
        let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
        while call(PULL, "no-commits", &first_of("1")).code != 0 {
            assert!(Instant::now() < deadline, "the child is withheld for ever");
        }
    }
}

#[test]
fn a_new_broker_gets_message_groups_by_a_rebalance_and_a_later_growth_keeps_their_order() {
    let mut cluster = Cluster::builder().broker("a").topic(TOPIC, 2).start();
    let mut sent = cluster.send_numbered(TOPIC, BATCH);
    cluster.add_broker("b", &[]);
    let stats = || cluster.block_on(cluster.client().admin().topic_stats(TOPIC)).unwrap();
    eventually("b has the topic", || stats().len() == 4);
    cluster.cli("cluster rebalance --topic t --yes").eventually_succeeds();
    eventually("b has message groups", || {
        stats().iter().any(|it| &**it.queue.host() == "b" && it.max_offset > 0)
    });
    grow(&cluster, 8);
    sent.numbers.end = cluster.send_numbered(TOPIC, BATCH).numbers.end;
    cluster.with_client(async |client| {
        let builder = client.pull_consumer("replay").subscribe(TOPIC, Filter::all());
        let mut consumer = builder.max_waiting(BUFFER).build().await.unwrap();
        assert_in_order(&sent, "a new group", poll(&mut consumer, length(&sent)).await);
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_topic_is_created_again_with_a_count_that_it_has_grown_from() {
    let cluster = Cluster::builder().broker("a").topic_with(topic(2)).start();
    grow(&cluster, 4);
    grow(&cluster, 8);
    cluster.broker("a").stop_and_restart();
    cluster.with_client(async |client| {
        let admin = client.admin();
        for queues in [8, 4, 2] {
            until_ok("the create is accepted", async || admin.create_topic(topic(queues)).await)
                .await;
        }
        for queues in [1, 3, 16] {
            let refused = admin.create_topic(topic(queues)).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::Exists, "{refused}");
        }
        assert_eq!(admin.route(TOPIC).await.unwrap().queues().len(), 8);
    });
    cluster.cli("topic alter t --queues 2 --yes").exits_with(1);
}
