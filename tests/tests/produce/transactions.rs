//! `docs/internals/guarantees.md`, "transaction": nobody gets a message before its commit, every commit that was acknowledged is
//! there, and brokers ask for what nobody ended.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, OpenTransaction, Producer,
    Record, Resolution, TopicSpec,
};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::transactions::{Local, Told, TransactionProducer, local};
use ringmq_tests::wait::{eventually, until, until_ok};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

async fn create(client: &Client, kind: MessageType) {
    let spec = TopicSpec::new("orders").queues(4).message_type(kind);
    client.admin().create_topic(spec).await.unwrap();
    wait_for_topic(client, "orders").await;
}

async fn producer(client: &Client, resolution: Resolution) -> Producer {
    let producer = client.producer("shop").transactional(move |_| async move { resolution });
    producer.build().await.unwrap()
}

async fn bodies(client: &Client) -> Vec<String> {
    let all = read_topic(client, "orders").await.into_values().flatten();
    all.map(|record| String::from_utf8(record.body().to_vec()).unwrap()).collect()
}

async fn open(client: &Client) -> Vec<OpenTransaction> {
    client.admin().open_transactions(1_000).await.unwrap()
}

#[test]
fn a_message_is_delivered_by_its_commit_alone() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, MessageType::Transaction).await;
        let producer = producer(&client, Resolution::Unknown).await;
        let message = |body: &str| {
            Message::new("orders", body.to_owned()).tag("paid").key("42").property("region", "eu")
        };
        let paid = producer.begin(message("paid").group("customer 7")).await.unwrap();
        let failed = producer.begin(message("failed")).await.unwrap();
        let waits = producer.begin(message("waits")).await.unwrap();
        assert_eq!(bodies(&client).await, [""; 0]);

        let receipt = paid.commit().await.unwrap();
        assert_eq!(receipt.offset(), Some(0));
        failed.rollback().await.unwrap();
        // The first end decides, and later ones are told of it.
        assert_eq!(paid.commit().await.unwrap().offset(), Some(0));
        assert_eq!(paid.rollback().await.unwrap_err().kind(), ErrorKind::Exists);
        assert_eq!(failed.commit().await.unwrap_err().kind(), ErrorKind::Exists);

        let sql = Filter::sql("region = 'eu'");
        let consumer = client.pull_consumer("audit").subscribe("orders", sql);
        let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        let begun = Instant::now();
        let records: Vec<Record> = loop {
            let records = consumer.poll(Duration::from_millis(100)).await.unwrap();
            if !records.is_empty() {
                break records.into_iter().collect();
            }
            assert!(begun.elapsed() < PATIENCE, "nothing came");
        };
        let [record] = &records[..] else { panic!("{records:?}") };
        assert_eq!(
            (record.body(), record.tag(), record.keys()),
            (&b"paid"[..], Some("paid"), vec!["42"])
        );
        assert_eq!((record.group(), record.message_id()), (Some("customer 7"), paid.message_id()));
        assert_eq!(record.deliver_at(), None);
        consumer.close(PATIENCE).await.unwrap();

        let listed = open(&client).await;
        assert_eq!(listed.len(), 1);
        assert_eq!((&listed[0].id, &*listed[0].producer_group), (&waits.id(), "shop"));
        let (_, half) = client.admin().open_transaction(&waits.id()).await.unwrap();
        assert_eq!(half.body(), b"waits");
    });
    site.end();
}

#[test]
fn transactions_need_a_producer_that_can_be_asked() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, MessageType::Normal).await;
        let plain = client.producer("shop").build().await.unwrap();
        let error = plain.begin(Message::new("orders", "x")).await.unwrap_err();
        assert!(error.to_string().contains("transactional"), "{error}");
        let producer = producer(&client, Resolution::Unknown).await;
        let delayed = Message::new("orders", "x").deliver_after(Duration::from_secs(9));
        assert_eq!(producer.begin(delayed).await.unwrap_err().kind(), ErrorKind::Invalid);
        let error = producer.begin(Message::new("orders", "x")).await.unwrap_err();
        assert!(error.to_string().contains("orders does not accept transactional"), "{error}");
    });
    site.end();
}

#[test]
fn any_producer_of_the_group_is_asked_and_then_an_operator() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(
        folder.path(),
        &[
            "--transaction-timeout=100ms",
            "--transaction-check-interval=100ms",
            "--max-transaction-checks=3",
        ],
    );
    site.run(async |client| {
        create(&client, MessageType::Unspecified).await;
        let first = producer(&client, Resolution::Unknown).await;
        // This one is not asked before the others are over.
        let later = Message::new("orders", "later").check_after(Duration::from_secs(3_600));
        let later = first.begin(later).await.unwrap();
        let given_up = first.begin(Message::new("orders", "given up")).await.unwrap();
        until("it is given up", async || open(&client).await.iter().any(|one| one.is_given_up))
            .await;
        let _never_ended = first.begin(Message::new("orders", "left behind")).await.unwrap();
        first.close(PATIENCE).await.unwrap();
        drop(first);

        // Another process of the group, with a connection of its own.
        let other = Client::connect(site.namesrv()).await.unwrap();
        let _second = producer(&other, Resolution::Commit).await;
        until("another producer is asked", async || bodies(&client).await == ["left behind"]).await;
        let admin = client.admin();
        let letters = read_topic(&client, "RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC").await;
        assert_eq!(letters.into_values().flatten().count(), 1);
        let ids: Vec<_> = open(&client).await.into_iter().map(|one| one.id).collect();
        assert_eq!(ids, [later.id(), given_up.id()]);
        admin.commit_transaction(&given_up.id()).await.unwrap();
        admin.rollback_transaction(&later.id()).await.unwrap();
        assert_eq!(later.commit().await.unwrap_err().kind(), ErrorKind::Exists);
        assert_eq!(bodies(&client).await.len(), 2);
        assert!(open(&client).await.is_empty());
        other.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
}

/// promise: prefix, ack-is-durable
#[test]
fn kill_nine_of_brokers_and_producers_decides_nothing() {
    let kills = ringmq_tests::rounds("RINGMQ_TRANSACTION_KILLS", 25, 500);
    let folder = tempfile::tempdir().unwrap();
    let flags = [
        "--transaction-timeout=500ms",
        "--transaction-check-interval=500ms",
        "--max-transaction-checks=1000",
    ];
    let mut site = Site::new(folder.path(), &flags);
    site.run(async |client| create(&client, MessageType::Transaction).await);
    let told: Arc<Mutex<Told>> = Arc::default();
    let count = || told.lock().unwrap().count();
    let start = |site: &Site, first, tasks| {
        TransactionProducer::start(&site.namesrv(), first, tasks, &told)
    };
    let mut producer = start(&site, 0, 8);
    for kill in 0..kills {
        let until = count() + (kill as usize * 37) % 300 + 1;
        eventually("transactions go on", || count() >= until);
        // Of two kills in a row, both at times hit the same transaction.
        if kill % 3 != 0 {
            site = site.kill_and_restart();
        }
        if kill % 3 != 1 {
            drop(producer);
            producer = start(&site, (kill + 1) * 1_000_000, 8);
        }
    }
    drop(producer);
    let producer = start(&site, 0, 0);
    site.run(async |client| {
        until_ok("all transactions end", async || {
            let open = open(&client).await;
            if open.is_empty() { Ok(()) } else { Err(format!("{open:?} are stuck")) }
        })
        .await;
        let mut found: BTreeMap<u64, Vec<_>> = BTreeMap::new();
        for record in read_topic(&client, "orders").await.into_values().flatten() {
            let number: u64 = std::str::from_utf8(record.body()).unwrap().parse().unwrap();
            assert_eq!(local(number), Local::Succeeds, "{number} was rolled back");
            found.entry(number).or_default().push(record.message_id());
        }
        let told = told.lock().unwrap().clone();
        for number in &told.begun {
            let delivered = found.contains_key(number);
            assert_eq!(delivered, local(*number) == Local::Succeeds, "{number}, once begun");
        }
        assert!(told.committed.iter().all(|number| found.contains_key(number)));
        // A half message that was sent again, as its acknowledgement was lost, is the same message.
        for ids in found.values() {
            assert!(ids.iter().all(|id| *id == ids[0]));
        }
        ringmq_tests::say(format_args!(
            "transactions: {kills} kills, {} begun, {} commits and {} rollbacks acknowledged, 0 lost, seen early or stuck",
            told.begun.len(),
            told.committed.len(),
            told.rolled_back.len()
        ));
    });
    drop(producer);
    site.end();
}
