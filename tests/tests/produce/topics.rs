//! Topic, queue, write permission: a topic keeps its settings.

use crate::consume::support::with_cluster;
use futures_util::future::join_all;
use ringmq::{
    Client, ErrorKind, Filter, Flush, GroupSpec, Message, MessageType, Permission, Queue, TopicSpec,
};
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce;
use ringmq_test_kit::messages::{
    body_number, queue_bounds, read_queues, read_topic, send_all, send_bodies, send_messages,
};
use ringmq_test_kit::{
    Cluster, SMALL_SEGMENTS, WAIT_TIMEOUT, assert_contains, assert_error, assert_error_kind, until,
    until_ok,
};
use ringmq_tests::wire::{QueueTarget, WireClient, encode_records};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Messages of a topic with their number as body.
fn numbered_messages(topic: &str, numbers: std::ops::Range<u64>) -> impl Iterator<Item = Message> {
    numbers.map(move |n| Message::new(topic, n.to_string()))
}

/// Numbers by queue, in the order in which they were consumed.
async fn read_numbers(client: &Client, topic: &str) -> BTreeMap<u32, Vec<u64>> {
    let read = read_topic(client, topic).await;
    let queue_numbers = |(queue, records): (u32, Vec<ringmq::Record>)| {
        let offsets: Vec<u64> = records.iter().map(ringmq::Record::offset).collect();
        assert_eq!(offsets, (0..offsets.len() as u64).collect::<Vec<_>>(), "queue {queue}");
        (queue, records.iter().map(body_number).collect())
    };
    read.into_iter().map(queue_numbers).collect()
}

fn all_numbers(numbers: &BTreeMap<u32, Vec<u64>>) -> BTreeSet<u64> {
    numbers.values().flatten().copied().collect()
}

#[test]
fn a_topic_keeps_its_settings_also_after_a_kill() {
    let cluster = Cluster::single().start();
    let types = [
        MessageType::Normal,
        MessageType::Fifo,
        MessageType::Delay,
        MessageType::Transaction,
        MessageType::Unspecified,
    ];
    let permissions =
        [Permission::ReadWrite, Permission::Read, Permission::Write, Permission::None];
    let spec = |n: usize| {
        TopicSpec::new(format!("topic-{n}"))
            .read_queues(n as u32 + 2)
            .write_queues(n as u32 + 1)
            .permission(permissions[n % 4])
            .message_type(types[n])
            .retention(Duration::from_secs(3600 * (n as u64 + 1)))
            .retention_bytes(n as u64 * 1000)
            .flush([Flush::Default, Flush::Sync, Flush::Async][n % 3])
            .on_broker("broker-a")
    };
    let check = async |client: Client| {
        for (n, message_type) in types.into_iter().enumerate() {
            let found = client.admin().describe_topic(&format!("topic-{n}")).await.unwrap();
            let found = &found[0];
            assert_eq!((found.read_queues, found.write_queues), (n as u32 + 2, n as u32 + 1));
            assert_eq!((found.permission, found.message_type), (permissions[n % 4], message_type));
            assert_eq!(found.retention, Some(Duration::from_secs(3600 * (n as u64 + 1))));
            assert_eq!(found.retention_bytes, n as u64 * 1000);
            assert_eq!(found.flush, [Flush::Default, Flush::Sync, Flush::Async][n % 3]);
        }
    };
    cluster.run(async |client| {
        for n in 0..types.len() {
            client.admin().create_topic(spec(n)).await.unwrap();
            // Creating the topic again succeeds with the same settings, and fails with different
            // ones.
            client.admin().create_topic(spec(n)).await.unwrap();
            let other = spec(n).retention_bytes(77);
            assert_error_kind(client.admin().create_topic(other).await, ErrorKind::Exists);
        }
        check(client).await;
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(check);
    cluster.shut_down();
}

#[test]
fn sending_does_not_create_an_unknown_topic_by_default() {
    with_cluster(Cluster::single(), async |_, client| {
        let producer = client.producer("sender").build().await.unwrap();
        assert_error_kind(producer.send(Message::new("nowhere", "x")).await, ErrorKind::NotFound);
        assert!(client.admin().topics("").await.unwrap().is_empty());
    });
}

#[test]
fn sending_creates_a_topic_if_auto_creation_is_enabled() {
    let builder = Cluster::single().broker_flags(&["--auto-create-topics=true"]);
    with_cluster(builder, async |cluster, client| {
        let limited = Client::builder(cluster.namesrv()).request_timeout(Duration::from_secs(2));
        let consumer = limited.connect().await.unwrap();
        let reading = consumer.pull_consumer("").assign_topic("new", Filter::all()).build().await;
        if let Ok(mut reader) = reading {
            assert!(reader.poll(Duration::from_millis(100)).await.unwrap_or_default().is_empty());
        }
        assert!(client.admin().topics("").await.unwrap().is_empty(), "consuming creates none");
        let send = async |n: u32| {
            // Half of the senders share a client, and so a connection.
            let own_client = Client::connect(cluster.namesrv()).await.unwrap();
            let client = if n.is_multiple_of(2) { &own_client } else { client };
            let producer = client.producer("sender").build().await.unwrap();
            producer.send(Message::new("new", n.to_string())).await.unwrap().offset
        };
        futures_util::future::join_all((0..8).map(send)).await;
        let created = client.admin().describe_topic("new").await.unwrap();
        assert_eq!(created.len(), 1);
        assert_eq!((created[0].read_queues, created[0].write_queues), (8, 8));
        assert_eq!(created[0].message_type, MessageType::Unspecified);
        let stored: usize = read_topic(client, "new").await.values().map(Vec::len).sum();
        assert_eq!(stored, 8);
        let producer = client.producer("sender").build().await.unwrap();
        producer.send_oneway(Message::new("another", "x")).unwrap();
        producer.flush().await;
        assert_eq!(client.admin().topics("").await.unwrap(), ["another", "new"]);
        let error = producer.send(Message::new("%DLQ%nobody", "x")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    });
}

#[test]
fn sending_creates_no_topic_while_a_broker_is_offline() {
    let mut cluster = Cluster::builder().broker_flags(&["--auto-create-topics=true"]).start();
    cluster.add_broker("broker-a", &SMALL_SEGMENTS);
    cluster.add_broker("broker-b", &[]);
    cluster.run(async |client| {
        cluster.broker("broker-b").kill();
        let admin = client.admin();
        until("it is offline", async || !admin.brokers_away().await.unwrap().is_empty()).await;
        let producer = client.producer("sender").build().await.unwrap();
        assert_error(
            producer.send(Message::new("new", "x")).await,
            ErrorKind::Unreachable,
            "broker-b",
        );
        assert!(admin.topics("").await.unwrap().is_empty());
        admin.forget_broker("broker-b").await.unwrap();
        let _stored = producer.send(Message::new("new", "x")).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn a_running_producer_does_not_recreate_a_deleted_topic() {
    let builder = Cluster::single().broker_flags(&["--auto-create-topics=true"]);
    with_cluster(builder, async |cluster, client| {
        let producer = client.producer("sender").build().await.unwrap();
        let send = || producer.send(Message::new("orders", "x"));
        let _created = send().await.unwrap();
        let operator = Client::connect(cluster.namesrv()).await.unwrap();
        let admin = operator.admin();
        admin.delete_topic("orders").await.unwrap();
        for _ in 0..3 {
            assert_error_kind(send().await, ErrorKind::NotFound);
        }
        assert!(admin.topics("").await.unwrap().is_empty(), "it stays deleted");
        admin.create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let _stored = send().await.unwrap();
        admin.delete_topic("orders").await.unwrap();
        let starting = Client::connect(cluster.namesrv()).await.unwrap();
        let starting = starting.producer("sender").topic("orders").build().await.unwrap();
        assert_eq!(starting.queues("orders").await.unwrap().len(), 8, "it is a new topic");
        let _stored = send().await.unwrap();
    });
}

#[test]
fn topic_permissions_are_enforced() {
    let cluster = Cluster::single().start();
    let spec = || TopicSpec::new("orders").queues(2);
    let id = cluster.run(async |client| {
        client.admin().create_topic(spec()).await.unwrap();
        send_bodies(&client, "orders", 0..100).await;
        client.admin().describe_topic("orders").await.unwrap()[0].id
    });
    let mut wire = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
    let target = QueueTarget { topic: id, queue: 0, shard: shard_of_queue(id, 0, wire.shards) };
    let mut statuses_with = |permission| {
        cluster.run(async |client| {
            client.admin().alter_topic(spec().permission(permission)).await.unwrap();
        });
        let records = encode_records(id, 0, &[b"100".to_vec()]);
        let produce_status =
            wire.call_produce(target, &records, 1, produce::Flush::Sync).unwrap().status;
        let fetched =
            wire.fetch_queues(id, target.shard, &[(0, 0)], 0).unwrap().remove(&0).unwrap();
        (produce_status, fetched.status)
    };
    let ok = Status::Ok;
    let not_readable = Status::NotReadable;
    let not_writable = Status::NotWritable;
    assert_eq!(statuses_with(Permission::Read), (not_writable, ok));
    assert_eq!(statuses_with(Permission::Write), (ok, not_readable));
    assert_eq!(statuses_with(Permission::None), (not_writable, not_readable));
    assert_eq!(statuses_with(Permission::ReadWrite), (ok, ok));
    cluster.run(async |client| {
        let all = all_numbers(&read_numbers(&client, "orders").await);
        assert_eq!(all, (0..=100).collect(), "all that was taken is there");
    });
    cluster.shut_down();
}

#[test]
fn a_topic_shrinks_and_grows_and_loses_nothing() {
    let cluster = Cluster::single().start();
    let spec = |read, write| TopicSpec::new("orders").read_queues(read).write_queues(write);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_topic(spec(6, 6)).await.unwrap();
        let producer = client.producer("sender").build().await.unwrap();
        // Queues are chosen explicitly, because the producer might use fewer batches than there
        // are queues.
        let queues = producer.queues("orders").await.unwrap();
        let messages = numbered_messages("orders", 0..600).zip(queues.iter().cycle());
        let _stored = send_all(&producer, messages.map(|(m, q)| m.queue(q.clone()))).await;
        assert_eq!(read_numbers(&client, "orders").await.len(), 6);
        // Fewer write queues, while all queues stay readable.
        admin.alter_topic(spec(6, 2)).await.unwrap();
        let receipts = send_bodies(&client, "orders", 600..800).await;
        assert!(receipts.iter().all(|receipt| receipt.queue.id < 2));
        assert_eq!(all_numbers(&read_numbers(&client, "orders").await), (0..800).collect());
        // Read queues are lowered last.
        assert_contains(admin.alter_topic(spec(1, 2)).await.unwrap_err(), &["lowered last"]);
        admin.alter_topic(spec(2, 2)).await.unwrap();
        assert_eq!(read_numbers(&client, "orders").await.len(), 2);
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        assert_eq!(read_numbers(&client, "orders").await.len(), 2);
        client.admin().alter_topic(spec(6, 6)).await.unwrap();
        let before = read_numbers(&client, "orders").await;
        assert_eq!(all_numbers(&before), (0..800).collect(), "what was stored before is there");
        send_bodies(&client, "orders", 800..1400).await;
        let after = read_numbers(&client, "orders").await;
        assert_eq!(all_numbers(&after), (0..1400).collect());
        // Each queue continues after its last offset.
        assert!(before.iter().all(|(queue, numbers)| after[queue].starts_with(numbers)));
    });
    cluster.shut_down();
}

#[test]
fn a_queue_is_strictly_in_order_with_offsets_from_0_without_a_gap() {
    let cluster = Cluster::single().topic("orders", 4).start();
    let sent = 3000;
    let send = async |client: &Client, range: std::ops::Range<u64>| {
        let producer = client.producer("sender").build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        let message =
            |n: u64| Message::new("orders", n.to_string()).queue(queues[n as usize % 4].clone());
        let receipts = send_all(&producer, range.map(message)).await;
        let mut next: BTreeMap<u32, u64> = BTreeMap::new();
        for receipt in receipts {
            let before = next.insert(receipt.queue.id, receipt.offset + 1);
            assert_eq!(receipt.offset, before.unwrap_or(receipt.offset), "offsets have no gap");
        }
        next
    };
    let check = async |client: &Client, end: u64| {
        for (queue, numbers) in read_numbers(client, "orders").await {
            let expected = (0..end).filter(|n| n % 4 == u64::from(queue));
            assert_eq!(numbers, expected.collect::<Vec<_>>(), "queue {queue}");
        }
    };
    cluster.run(async |client| {
        let ends = send(&client, 0..sent).await;
        assert_eq!(ends, (0..4).map(|queue| (queue, sent / 4)).collect());
        check(&client, sent).await;
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        check(&client, sent).await;
        let ends = send(&client, sent..2 * sent).await;
        assert_eq!(ends, (0..4).map(|queue| (queue, sent / 2)).collect());
        check(&client, 2 * sent).await;
    });
    cluster.shut_down();
}

#[test]
fn a_recreated_topic_has_no_messages_of_its_predecessor() {
    let cluster = Cluster::single().start();
    let mut ids = BTreeSet::new();
    for round in 0..4u64 {
        let id = cluster.run(async |client| {
            let admin = client.admin();
            admin.create_topic(TopicSpec::new("orders").queues(3)).await.unwrap();
            let id = admin.describe_topic("orders").await.unwrap()[0].id;
            assert!(queue_bounds(&client, "orders").await.values().all(|bounds| *bounds == (0, 0)));
            let range = round * 1000..round * 1000 + 300;
            let receipts = send_bodies(&client, "orders", range.clone()).await;
            let firsts = receipts.iter().filter(|receipt| receipt.offset == 0).count();
            let queues: BTreeSet<u32> = receipts.iter().map(|receipt| receipt.queue.id).collect();
            assert_eq!(firsts, queues.len(), "each queue begins with 0");
            assert_eq!(all_numbers(&read_numbers(&client, "orders").await), range.collect());
            id
        });
        assert!(ids.insert(id), "the number {id} was given before");
        // The topic is deleted before or after a crash or clean restart. The last one is kept.
        match round {
            1 => cluster.first_broker().kill_and_restart(),
            2 => cluster.first_broker().stop_and_restart(),
            _ => {}
        }
        if round < 3 {
            cluster.run(async |client| client.admin().delete_topic("orders").await.unwrap());
        }
        if round == 0 {
            cluster.first_broker().kill_and_restart();
        }
        // A deleted topic cannot be reached by its id.
        let mut wire = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
        for old in ids.iter().filter(|old| round < 3 || **old != id) {
            let shard = shard_of_queue(*old, 0, wire.shards);
            let found = wire.fetch_queues(*old, shard, &[(0, 0)], 0).unwrap().remove(&0).unwrap();
            assert_eq!((found.status, found.bodies.len()), (Status::UnknownTopic, 0));
            let records = encode_records(*old, 0, &[b"x".to_vec()]);
            let target = QueueTarget { topic: *old, queue: 0, shard };
            assert_eq!(
                wire.call_produce(target, &records, 1, produce::Flush::Sync).unwrap().status,
                Status::UnknownTopic
            );
        }
    }
    cluster.run(async |client| {
        let all = all_numbers(&read_numbers(&client, "orders").await);
        assert_eq!(all, (3000..3300).collect());
    });
    cluster.shut_down();
}

/// Write permission: revoked on one broker, which producers then
/// avoid.
#[test]
fn a_broker_without_write_permission_is_avoided_and_stays_readable() {
    let builder = Cluster::builder().brokers(&["broker-a", "broker-b"]);
    with_cluster(builder, async |_, client| {
        let admin = client.admin();
        let spec = || TopicSpec::new("orders").queues(2);
        admin.create_topic(spec()).await.unwrap();
        let count = async |n: u64| -> BTreeMap<String, u64> {
            let mut count = BTreeMap::new();
            for receipt in send_messages(client, numbered_messages("orders", n..n + 200)).await {
                *count.entry(receipt.broker().to_owned()).or_default() += 1;
            }
            count
        };
        // A batch goes to one queue, and a broker that responded slowly is avoided for seconds.
        let mut used = BTreeSet::new();
        until_ok("both brokers are used", async || {
            used.extend(count(0).await.into_keys());
            if used.len() >= 2 { Ok(()) } else { Err(format!("only {used:?}")) }
        })
        .await;
        admin.alter_topic(spec().permission(Permission::Read).on_broker("broker-a")).await.unwrap();
        // A running producer learns of the change from the route update, and no send fails
        // meanwhile.
        let mut sent_to_a = 1;
        for n in 1..50 {
            sent_to_a = count(n * 200).await.get("broker-a").copied().unwrap_or(0);
            if sent_to_a == 0 {
                break;
            }
        }
        assert_eq!(sent_to_a, 0, "it is avoided");
        let queues: Vec<(Queue, u64)> = queue_bounds(client, "orders")
            .await
            .into_iter()
            .filter(|(queue, _)| &*queue.broker == "broker-a")
            .map(|(queue, (_, end))| (queue, end))
            .collect();
        let stored_on_a: u64 = queues.iter().map(|(_, end)| end).sum();
        let read = read_queues(client, queues).await;
        assert_eq!(read.values().map(Vec::len).sum::<usize>() as u64, stored_on_a);
        admin.alter_topic(spec().on_broker("broker-a")).await.unwrap();
        // A broker that responded slowly is avoided for seconds, whatever the route says.
        until("it is used again", async || count(10_000).await.contains_key("broker-a")).await;
    });
}

/// Matches RocketMQ's proxy: see the table at `MessageType`.
#[test]
fn a_topic_accepts_messages_of_its_type_only() {
    with_cluster(Cluster::single(), async |_, client| {
        let producer = client.producer("sender").build().await.unwrap();
        let hour = Duration::from_secs(3600);
        // The columns are messages that are plain, have a message group, are delayed, or both.
        for (message_type, accepts) in [
            (MessageType::Unspecified, [true, true, true, true]),
            (MessageType::Normal, [true, true, false, false]),
            (MessageType::Fifo, [false, true, false, false]),
            (MessageType::Delay, [false, false, true, true]),
            (MessageType::Transaction, [true, true, false, false]),
        ] {
            let name = format!("of-{message_type}");
            let spec = TopicSpec::new(&name).queues(2).message_type(message_type);
            client.admin().create_topic(spec).await.unwrap();
            let plain = || Message::new(name.as_str(), "x");
            let delayed = || plain().deliver_after(hour);
            let messages = [plain(), plain().group("g"), delayed(), delayed().group("g")];
            for (number, (message, is_accepted)) in messages.into_iter().zip(accepts).enumerate() {
                let sent = producer.send(message).await;
                let Err(error) = sent else {
                    assert!(is_accepted, "{message_type} took number {number}");
                    continue;
                };
                assert!(!is_accepted, "{message_type}, number {number}: {error}");
                assert_eq!(error.kind(), ErrorKind::Invalid);
                assert_eq!(error.status(), Some(Status::WrongMessageType));
                let text = format!("topic {name} is of type {message_type}: its messages");
                assert!(error.to_string().contains(&text), "{error}");
            }
        }
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn concurrent_creations_stay_within_the_limits() {
    let flags = ["--max-topics=3", "--max-groups=3"];
    Cluster::builder().broker("a").broker_flags(&flags).start().run(async |client| {
        let admin = client.admin();
        let names = || (0..20).map(|number| format!("name-{number}"));
        let topics = join_all(names().map(|it| admin.create_topic(TopicSpec::new(it)))).await;
        let groups = join_all(names().map(|it| admin.create_group(GroupSpec::new(it)))).await;
        assert_eq!((topics.iter().flatten().count(), groups.iter().flatten().count()), (3, 3));
    });
}
