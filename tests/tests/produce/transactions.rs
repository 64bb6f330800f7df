//! Transaction: no message is delivered before its commit, no
//! acknowledged commit is lost, and brokers check back on unresolved transactions.

use crate::consume::support::with_cluster;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, OpenTransaction, Producer, Queue,
    Resolution, TopicSpec,
};
use ringmq_test_kit::messages::{body_number, poll_all, read_topic, stored_bodies};
use ringmq_test_kit::{Cluster, ClusterBuilder, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_test_support::extent::scaled;
use ringmq_tests::transactions::{
    LocalOutcome, TransactionJournal, TransactionProducerProcess, local_outcome,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

fn cluster_with_topic(message_type: MessageType) -> ClusterBuilder {
    Cluster::single().topic_with(TopicSpec::new("orders").queues(4).message_type(message_type))
}

async fn transactional_producer(client: &Client, resolution: Resolution) -> Producer {
    let producer = client.producer("shop").transactional(move |_| async move { resolution });
    producer.build().await.unwrap()
}

async fn open_transactions(client: &Client) -> Vec<OpenTransaction> {
    client.admin().open_transactions(1_000).await.unwrap()
}

#[test]
fn a_message_is_delivered_only_after_its_commit() {
    with_cluster(cluster_with_topic(MessageType::Transaction), async |_, client| {
        let producer = transactional_producer(client, Resolution::Unknown).await;
        let message = |body: &str| {
            Message::new("orders", body.to_owned()).tag("paid").key("42").property("region", "eu")
        };
        let paid = producer.begin(message("paid")).await.unwrap();
        let failed = producer.begin(message("failed")).await.unwrap();
        let unresolved = producer.begin(message("waits")).await.unwrap();
        assert_eq!(stored_bodies(client, "orders").await, [""; 0]);

        let receipt = paid.commit().await.unwrap();
        assert_eq!(receipt.offset(), Some(0));
        failed.rollback().await.unwrap();
        // The first commit or rollback decides. Repeating it succeeds, and contradicting it fails.
        assert_eq!(paid.commit().await.unwrap().offset(), Some(0));
        assert_eq!(paid.rollback().await.unwrap_err().kind(), ErrorKind::Exists);
        assert_eq!(failed.commit().await.unwrap_err().kind(), ErrorKind::Exists);

        let sql = Filter::sql("region = 'eu'");
        let consumer = client.pull_consumer("audit").subscribe("orders", sql);
        let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        let records = poll_all(&mut consumer, 1).await;
        let [record] = &records[..] else { panic!("{records:?}") };
        assert_eq!(
            (record.body(), record.tag(), record.keys()),
            (&b"paid"[..], Some("paid"), vec!["42"])
        );
        assert_eq!(record.message_id(), paid.message_id());
        assert_eq!(record.deliver_at(), None);
        consumer.close(WAIT_TIMEOUT).await.unwrap();

        let listed = open_transactions(client).await;
        assert_eq!(listed.len(), 1);
        assert_eq!((&listed[0].id, &*listed[0].producer_group), (&unresolved.id(), "shop"));
        let (_, half) = client.admin().open_transaction(&unresolved.id()).await.unwrap();
        assert_eq!(half.body(), b"waits");

        // Adjacent queues are on different shards, and the topic's statistics sum them.
        for id in [0, 1] {
            let queue = Queue::new("orders", "broker-a", id);
            let _open = producer.begin(message("waits").queue(queue)).await.unwrap();
        }
        let brokers = client.admin().brokers().await.unwrap();
        let topics = client.admin().topic_figures(&brokers[0]).await.unwrap();
        assert_eq!(topics.iter().find(|stats| stats.topic == "orders").unwrap().pending, 3);
    });
}

#[test]
fn a_transaction_is_refused_a_message_group_whose_order_it_would_not_keep() {
    with_cluster(cluster_with_topic(MessageType::Transaction), async |_, client| {
        let producer = transactional_producer(client, Resolution::Commit).await;
        let error = producer.begin(Message::new("orders", "x").group("ada")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("cannot have a message group"), "{error}");
        assert!(open_transactions(client).await.is_empty());
    });
}

#[test]
fn transactions_need_a_producer_that_handles_check_backs() {
    with_cluster(cluster_with_topic(MessageType::Normal), async |_, client| {
        let plain = client.producer("shop").build().await.unwrap();
        let error = plain.begin(Message::new("orders", "x")).await.unwrap_err();
        assert!(error.to_string().contains("transactional"), "{error}");
        let producer = transactional_producer(client, Resolution::Unknown).await;
        let delayed = Message::new("orders", "x").deliver_after(Duration::from_secs(9));
        assert_eq!(producer.begin(delayed).await.unwrap_err().kind(), ErrorKind::Invalid);
        let error = producer.begin(Message::new("orders", "x")).await.unwrap_err();
        assert!(error.to_string().contains("orders does not accept transactional"), "{error}");
    });
}

#[test]
fn check_backs_reach_any_producer_of_the_group_and_an_operator_resolves_the_rest() {
    let builder = cluster_with_topic(MessageType::Unspecified).broker_flags(&[
        "--transaction-timeout=100ms",
        "--transaction-check-interval=100ms",
        "--max-transaction-checks=3",
    ]);
    with_cluster(builder, async |cluster, client| {
        let first = transactional_producer(client, Resolution::Unknown).await;
        // This transaction gets no check-back during the test.
        let later = Message::new("orders", "later").check_after(Duration::from_secs(3_600));
        let later = first.begin(later).await.unwrap();
        let given_up = first.begin(Message::new("orders", "given up")).await.unwrap();
        until("it is given up", async || {
            open_transactions(client).await.iter().any(|one| one.is_given_up)
        })
        .await;
        let _never_resolved = first.begin(Message::new("orders", "left behind")).await.unwrap();
        first.close(WAIT_TIMEOUT).await.unwrap();
        drop(first);

        // Another process of the group, with a connection of its own.
        let other = Client::connect(cluster.namesrv()).await.unwrap();
        let _second = transactional_producer(&other, Resolution::Commit).await;
        until("another producer is asked", async || {
            stored_bodies(client, "orders").await == ["left behind"]
        })
        .await;
        let admin = client.admin();
        let dead_letters = read_topic(client, "RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC").await;
        assert_eq!(dead_letters.into_values().flatten().count(), 1);
        let ids: Vec<_> = open_transactions(client).await.into_iter().map(|one| one.id).collect();
        assert_eq!(ids, [later.id(), given_up.id()]);
        admin.commit_transaction(&given_up.id()).await.unwrap();
        admin.rollback_transaction(&later.id()).await.unwrap();
        assert_eq!(later.commit().await.unwrap_err().kind(), ErrorKind::Exists);
        assert_eq!(stored_bodies(client, "orders").await.len(), 2);
        assert!(open_transactions(client).await.is_empty());
        other.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
}

/// promise: prefix, ack-is-durable
#[test]
fn killing_brokers_and_producers_changes_no_transaction_outcome() {
    let kills = scaled(25);
    let flags = [
        "--transaction-timeout=500ms",
        "--transaction-check-interval=500ms",
        "--max-transaction-checks=1000",
        // Producers must find the broker at another port after each kill.
        "--port=0",
    ];
    let cluster = cluster_with_topic(MessageType::Transaction).broker_flags(&flags).start();
    let acknowledged: Arc<Mutex<TransactionJournal>> = Arc::default();
    let count = || acknowledged.lock().unwrap().count();
    let start = |first, tasks| {
        TransactionProducerProcess::start(cluster.namesrv(), first, tasks, &acknowledged)
    };
    let mut producer = start(0, 8);
    for kill in 0..kills {
        let target_count = count() + (kill as usize * 37) % 300 + 1;
        eventually("transactions go on", || count() >= target_count);
        // Two consecutive kills sometimes hit the same transaction.
        if kill % 3 != 0 {
            cluster.first_broker().kill_and_restart();
        }
        if kill % 3 != 1 {
            drop(producer);
            producer = start((kill + 1) * 1_000_000, 8);
        }
    }
    drop(producer);
    let producer = start(0, 0);
    cluster.run(async |client| {
        until_ok("all transactions end", async || {
            let open = open_transactions(&client).await;
            if open.is_empty() { Ok(()) } else { Err(format!("{open:?} are stuck")) }
        })
        .await;
        let mut found: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for record in read_topic(&client, "orders").await.into_values().flatten() {
            let number = body_number(&record);
            assert_eq!(local_outcome(number), LocalOutcome::Succeeds, "{number} was rolled back");
            found.entry(number).or_default().push(record.message_id());
        }
        let acknowledged = acknowledged.lock().unwrap().clone();
        for number in &acknowledged.half_stored {
            let delivered = found.contains_key(number);
            assert_eq!(delivered, local_outcome(*number) == LocalOutcome::Succeeds, "{number}, once begun");
        }
        assert!(acknowledged.committed.iter().all(|number| found.contains_key(number)));
        // A half message that was resent after a lost acknowledgement keeps its message id.
        for ids in found.values() {
            assert!(ids.iter().all(|id| *id == ids[0]));
        }
        ringmq_tests::print_uncaptured(format_args!(
            "transactions: {kills} kills, {} begun, {} commits and {} rollbacks acknowledged, 0 lost, seen early or stuck",
            acknowledged.half_stored.len(),
            acknowledged.committed.len(),
            acknowledged.rolled_back.len()
        ));
    });
    drop(producer);
    cluster.shut_down();
}
