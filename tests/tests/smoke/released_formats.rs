//! promise: ack-is-durable. Data directories written by released brokers open intact, and so do their backups.
//!
//! `tests/samples` has data directories of brokers that were killed: `log-format-1` from the first
//! release, and `log-format-1-short-segments` from the first that had short segments, and recorded
//! groups' start offsets and when topics were changed. Each holds `orders` (2 queues, 500 messages
//! of 3.9 KB, of which the group `billing` has committed 100), `pieces` (20 messages, 5 of them in
//! flight for the group `workers`), `later` (20 delayed messages), and what is left of `gone`, a
//! deleted topic.
//!
//! `log-format-1-transactions` is from the first release with transactions. It holds 14 of them in
//! `orders`: 4 committed, 3 rolled back, 7 open, and one of these given up.
//!
//! `log-format-1-replica-set` is from 0.2.0 (8a4dd619): the controller's directory and those of two
//! replicas, with their replica pages, all killed at once. It holds the users `ann` (an
//! administrator) and `shop` (who may publish to `orders`), the compacted topic `prices`, a
//! retained MQTT message, and 20 messages in `orders`, with a clock jump of -120 s after the tenth.
//!
//! `log-format-2-settings` is from 0.3.0: a slave without its `config-set.toml`. Its log has 3
//! messages in `orders`, the overrides `retention=36500d` and `max_topics=77`, and that its master
//! retains tombstones for 7 days.
//!
//! `log-format-2-fixed-topic` is from 0.3.0, too. Its topic `orders` is fixed with 2 queues here
//! and 2 on the broker `other`, and has 3 messages here.
//!
//! `log-format-3-removals` is from 0.3.0, with removals recorded both in a snapshot and after it.
//! `shipping` has 5 dead letters from `orders`: the first is discarded and the third retried.
//! `purged` had 9 messages, and only the last is left.
//!
//! `log-format-4-functions` is from 0.3.0. A snapshot has the function `same` and the deletion of
//! `gone`, and `other` was deployed after it. `orders` has the messages `a` and `b`.
//!
//! `log-format-5-limits` is from 0.3.0. A snapshot has the user `shop` with all four limits, and
//! `cars` got an ACL rule for MQTT topics after it.
//!
//! `log-format-6-flow-control` is from 0.3.0. `jobs` is a priority topic with a message of priority
//! 1 and one of 2, `orders` has both rate limits, and the group `billing` has its own.
//!
//! `log-format-7-moves` is from 0.3.0. The queue of `orders` came from the retired broker `first`,
//! with the messages 0 to 9, of which `billing` has consumed four. It is about to move back.
//!
//! `log-format-8-metadata` is from 0.4.0. A snapshot has the trash with 4 messages of `gone`, the
//! start offsets of `billing` and `audit` in `orders`, and definitions with single altered fields.
//! After it, `audit` lost its offsets, `orders` got a second rate limit, and a queue of `moving`
//! began to move.
//!
//! `log-format-9-staging` is from 0.4.0. Of the 7 messages in `orders`, the last 5 are only in the
//! staging ring, which has wrapped around. The group `billing` is orderly, and the user `ann` has a
//! creation time.
//!
//! `log-format-9-delayed-halves` is from 0.4.0. `orders` has three pairs of delayed half messages:
//! open in a snapshot, committed, and open after the snapshot. One of each pair was due soon after
//! the kill, and the other is due in 2100.
//!
//! `log-format-10-restores` is from 0.5.0. The trash has `gone` with its settings (a retention of
//! 36 500 days) and 4 messages. The queue of `orders` came from `first` with 10 messages, which are
//! reported as lost, and has one more. The queue of `half-restored` is closed for a restore.
//!
//! `log-format-10-progress` is from 0.5.0, too. `orders` has two messages with the tag `refunded`, and one
//! with `paid`. `billing` pops with the filters `paid` and `paid||refunded`, and has acknowledged the last
//! message. `audit` has popped the first, and then committed all three, which ended its pop state.
//!
//! `log-format-10-filters` is from 0.5.0, too. `orders` has two messages with the tag `refunded`, and one with `paid`.
//! `billing` had popped with `paid||refunded` before they came, and has then committed them with the filter `paid`.
//!
//! `log-format-10-growths` is from 0.5.0, too. The FIFO topic `orders` grew from 1 queue to 2 after the
//! messages 0 to 99 of one message group. 100 to 109 of that group are in the new queue.
//!
//! `log-format-10-cluster-settings` is from 0.5.0, too. It has `retention=36500d` for the cluster, and 3
//! messages in `orders`.
//!
//! `log-format-10-canary` is from 0.5.0, too. `orders` has the messages 0 to 7, and the odd ones have the lane
//! `canary`. The canary of `billing` selects these, and was started after 3. That of `audit` was only created.
//!
//! `log-format-11-jumps` is from 0.6.0. The ordering layout of `orders` has one queue here, and one on the
//! retired broker `other`, which is vacated. `orders` has the messages 0 to 5. Two restores have made its
//! queue jump: after 2, which a snapshot has, and after 4, which was later. The queue of `moved` came from
//! `other` with the messages `a` to `c`, and a jump before `c`. `billing` has an explicit limit of 16 attempts.
//!
//! `log-format-11-timers` is from 0.6.0, too. `later` got the delayed messages 0 to 2, all due at one time soon
//! after the kill. Retention then deleted the first segment, so the copies of 0 and 1 lie behind 2, in a segment
//! with an index. A snapshot has the bounds of the due times in `far`, which are in 2100 and 2101. The queue of
//! `orders` came from `other`, which had copied one delayed message, and was killed while it waited for another.
//! After the last snapshot, two messages with a message group fell due and were parked, and `passed`, which has
//! none, was delivered. The lock file has lost its birth time, so that a broker does not take it for a restore.
//!
//! Add a sample here whenever a release changes what is stored.

use super::support::{log_command, start_on, unpack_sample};
use ringmq::access::{Action, Rule};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, MoveStage, Queue, TopicSpec,
};
use ringmq_schema::admin::{Definitions, QueryDefinitions, QueryDefinitionsArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::messages::{
    body_text, pop_from_first, pull_from_first, read_topic, send_bodies, stored_bodies,
    wait_for_topic,
};
use ringmq_test_kit::{
    Cluster, ClusterBuilder, TestServer, WAIT_TIMEOUT, assert_contains, eventually, sorted, until,
    until_ok,
};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::wire::WireClient;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

async fn sorted_orders(client: &Client) -> Vec<String> {
    sorted(stored_bodies(client, "orders").await)
}

async fn check_format_1_sample(client: &Client) {
    for topic in ["pieces", "later"] {
        wait_for_topic(client, topic).await;
    }
    assert!(!client.admin().topics("").await.unwrap().contains(&"gone".to_owned()));

    let orders = read_topic(client, "orders").await;
    let lines: Vec<String> = sorted(orders.values().flatten().map(body_text));
    let padding = ".".repeat(3900);
    let sent: Vec<String> = (0..500).map(|number| format!("order {number:03} {padding}")).collect();
    assert!(lines == sent, "{} of 500 orders are as they were sent", lines.len());
    let order = &orders[&0][0];
    assert_eq!((order.tag(), order.keys()), (Some("paid"), vec!["customer-7"]));
    assert_eq!(order.property("region"), Some("north"));

    let mut billing = pull_from_first(client, "billing", "orders").build().await.unwrap();
    let mut rest = Vec::new();
    until("400 orders come", async || {
        rest.extend(billing.poll(Duration::from_millis(100)).await.unwrap());
        rest.len() >= 400
    })
    .await;
    let mut first_offsets = BTreeMap::new();
    for record in &rest {
        first_offsets.entry(record.queue().id).or_insert(record.offset());
    }
    let committed: u64 = first_offsets.values().sum();
    assert_eq!(committed, 100, "where it had committed: {first_offsets:?}");
    billing.close(WAIT_TIMEOUT).await.unwrap();

    let workers = pop_from_first(client, "workers", "pieces").build().await.unwrap();
    let mut pieces = 0;
    let mut redelivered = 0;
    until("20 pieces come", async || {
        for message in workers.receive(32, Duration::from_millis(100)).await.unwrap() {
            pieces += 1;
            redelivered += u32::from(message.delivery_attempt() == 2);
            message.ack().await.unwrap();
        }
        pieces >= 20
    })
    .await;
    assert_eq!(redelivered, 5, "those that had been received before");
    workers.close(WAIT_TIMEOUT).await.unwrap();

    until("delayed messages come", async || stored_bodies(client, "later").await.len() >= 20).await;
    send_bodies(client, "orders", ["one more"]).await;
}

#[test]
fn a_directory_of_log_format_1_opens_intact() {
    assert_sample_opens("log-format-1", check_format_1_sample);
}

#[test]
fn a_directory_with_short_segments_opens_intact() {
    assert_sample_opens("log-format-1-short-segments", check_format_1_sample);
}

#[test]
fn a_directory_with_transactions_opens_intact() {
    assert_sample_opens("log-format-1-transactions", async |client| {
        let open = client.admin().open_transactions(100).await.unwrap();
        let given_up = open.iter().filter(|transaction| transaction.is_given_up).count();
        assert_eq!((open.len(), given_up), (7, 1));
        for transaction in open {
            let (_, half) = client.admin().open_transaction(&transaction.id).await.unwrap();
            assert_eq!((&*transaction.producer_group, half.topic()), ("shop", "orders"));
            client.admin().commit_transaction(&transaction.id).await.unwrap();
        }
        let bodies = sorted_orders(client).await;
        let numbers = [0, 1, 2, 5, 7, 8, 9, 10, 11, 12].map(|number| format!("order {number:02}"));
        assert_eq!(bodies, [&["given up".to_owned()], &numbers[..]].concat());
    });
}

#[test]
fn a_replica_set_with_users_a_compacted_topic_and_a_clock_jump_opens_intact() {
    let dir = unpack_sample("log-format-1-replica-set");
    let segment = dir.path().join("replica-1/shard-0000/00000000000000000000.log");
    assert_contains(log_command("dump", &[&segment]).succeeds(), &[" leap "]);
    let builder = Cluster::builder().access_control().replica_set("sample", 2);
    let builder = builder.name_server_flags(&["--controller=1"]).broker_flags(&["--shards=1"]);
    let mut cluster = builder.master_flags(&["--role=sync_master"]).build();
    for (server, name) in cluster.servers().zip(["names", "replica-0", "replica-1"]) {
        server.set_flag("--data-dir", dir.path().join(name).display());
        server.start();
    }

    let connect = async |user: &str| {
        let client =
            Client::builder(cluster.namesrv()).credentials(user, format!("password-of-{user}"));
        until_ok("the user is known", async || client.clone().connect().await).await
    };
    cluster.block_on(async {
        let ann = connect("ann").await;
        let shop = connect("shop").await;
        wait_for_topic(&ann, "orders").await;
        wait_for_topic(&ann, "prices").await;
        let orders = sorted_orders(&ann).await;
        assert_eq!(orders, (0..20).map(|number| format!("order {number:02}")).collect::<Vec<_>>());
        let prices = read_topic(&ann, "prices").await;
        let latest: BTreeMap<_, _> =
            prices[&0].iter().map(|record| (record.keys()[0], body_text(record))).collect();
        assert_eq!(latest, [("apple", "3".to_owned()), ("pear", "2".to_owned())].into());
        let keyless =
            ann.producer("after").build().await.unwrap().send(Message::new("prices", "4")).await;
        assert_eq!(keyless.unwrap_err().kind(), ErrorKind::Invalid, "it is still compacted");

        let producer = shop.producer("after").build().await.unwrap();
        let send = async || producer.send(Message::new("orders", "one more")).await;
        let _receipt = until_ok("both replicas are in sync", send).await;
        let denied = producer.send(Message::new("prices", "4").key("plum")).await;
        assert_eq!(denied.unwrap_err().kind(), ErrorKind::Denied);
    });

    let gateway = cluster.add_gateway(&[]);
    let mut device = MqttTestClient::open(gateway.address_of("mqtt"), Version::V5_0);
    assert_eq!(device.handshake_connack_code("device", Some(("ann", "password-of-ann"))), 0);
    assert_eq!(device.subscribe("hall/lamp", 1), 1);
    let retained = device.next_message().unwrap();
    assert_eq!((retained.body.as_slice(), retained.retain), (&b"on"[..], true));
}

#[test]
fn a_directory_with_the_settings_of_its_replica_set_opens_intact() {
    let dir = unpack_sample("log-format-2-settings");
    let flags = ["--role=slave", "--broker-id=1", "--shards=1"];
    let builder = Cluster::builder().broker("sample").broker_flags(&flags);
    let cluster = start_on(builder, &dir.path().join("data"));
    cluster.run(async |client| {
        client.admin().promote("sample", Some(1), true).await.unwrap();
        wait_for_topic(&client, "orders").await;
        assert_eq!(stored_bodies(&client, "orders").await.len(), 3);
        let brokers = client.admin().brokers().await.unwrap();
        let settings = client.admin().broker_report(&brokers[0]).await.unwrap().settings;
        let value = |key| &*settings.iter().find(|setting| setting.key == key).unwrap().value;
        let values = ["retention", "max_topics", "keep_deleted_keys"].map(value);
        assert_eq!(values, ["36500d", "77", "7d"]);
    });
    cluster.shut_down();
}

#[test]
fn a_directory_with_a_fixed_topic_opens_intact() {
    assert_sample_opens("log-format-2-fixed-topic", async |client| {
        let route = client.admin().route("orders").await.unwrap();
        assert_eq!(route.layout().unwrap(), [("other".into(), 2), ("sample".into(), 2)]);
        assert_eq!(stored_bodies(client, "orders").await.len(), 3);
        let altered = client.admin().alter_topic(TopicSpec::new("orders").queues(3)).await;
        assert!(altered.unwrap_err().to_string().contains("is fixed"));
    });
}

#[test]
fn a_directory_with_purged_messages_and_handled_dead_letters_opens_intact() {
    assert_sample_opens("log-format-3-removals", async |client| {
        wait_for_topic(client, "purged").await;
        wait_for_topic(client, "%DLQ%shipping").await;
        assert_eq!(stored_bodies(client, "purged").await, ["9"]);
        let dead_letters = client.admin().dead_letters("shipping").await.unwrap();
        assert_eq!(dead_letters[0].unhandled, [1..2, 3..5]);
        let shipping = client.simple_consumer("shipping").subscribe("orders", Filter::all());
        let shipping = shipping.build().await.unwrap();
        let retried = shipping.receive(32, WAIT_TIMEOUT).await.unwrap();
        assert_eq!(retried.iter().map(|it| body_text(it)).collect::<Vec<_>>(), ["order 2"]);
        shipping.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_directory_with_functions_opens_intact() {
    assert_sample_opens("log-format-4-functions", async |client| {
        let functions = client.admin().functions().await.unwrap();
        assert_eq!(functions.iter().map(|it| &it.name).collect::<Vec<_>>(), ["other", "same"]);
        let filter = Filter::sql("same('b') AND other('a')");
        let billing = client.simple_consumer("billing").subscribe("orders", filter);
        let billing = billing.from(ConsumeFrom::First).build().await.unwrap();
        let received = billing.receive(32, WAIT_TIMEOUT).await.unwrap();
        assert_eq!(received.iter().map(|it| body_text(it)).collect::<Vec<_>>(), ["b"]);
        billing.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_directory_with_limits_and_mqtt_acl_rules_opens_intact() {
    assert_sample_opens("log-format-5-limits", async |client| {
        let [cars, _, shop] = &client.admin().users("").await.unwrap()[..] else { panic!() };
        let rule = Rule::allow([Action::Publish]).mqtt_topics("cars/${clientid}/#");
        assert_eq!(cars.rules, [rule]);
        let limits = (shop.max_topics, shop.max_groups, shop.max_stored_bytes, shop.max_delayed);
        assert_eq!(limits, (Some(3), Some(4), Some(5 << 20), Some(6)));
    });
}

#[test]
fn a_directory_with_priorities_and_rate_limits_opens_intact() {
    assert_sample_opens("log-format-6-flow-control", async |client| {
        let admin = client.admin();
        wait_for_topic(client, "jobs").await;
        let jobs = &admin.describe_topic("jobs").await.unwrap()[0];
        assert_eq!(jobs.message_type, MessageType::Priority);
        let jobs = read_topic(client, "jobs").await;
        assert_eq!([1, 2].map(|queue| jobs[&queue][0].priority()), [Some(1), Some(2)]);
        let orders = &admin.describe_topic("orders").await.unwrap()[0];
        assert_eq!((orders.max_send_rate, orders.max_consume_rate), (Some(100), Some(200)));
        let billing = admin.describe_group("billing").await.unwrap().settings;
        assert_eq!((billing.max_consume_rate, billing.max_attempts), (Some(300), 4));
    });
}

#[test]
fn a_directory_with_moved_queues_opens_intact() {
    assert_sample_opens("log-format-7-moves", async |client| {
        let queue = Queue::new("orders", "first", 0);
        let records = client.admin().pull(&queue, 0, 99).await.unwrap().records;
        assert_eq!(records.iter().map(body_text).collect::<String>(), "0123456789");
        assert_eq!(client.group_access("billing").committed(&queue).await.unwrap(), Some(4));
        let moves = client.admin().moves().await.unwrap();
        assert!(
            matches!(&moves[..], [one] if one.queue == queue && one.to == "first"),
            "{moves:?}"
        );
    });
}

#[test]
fn a_directory_with_a_trash_and_merged_definitions_opens_intact() {
    assert_sample_opens("log-format-8-metadata", async |client| {
        let admin = client.admin();
        let trash = admin.trash(&admin.brokers().await.unwrap()[0], None).await.unwrap().entries;
        assert!(matches!(&trash[..], [it] if it.name == "gone" && it.messages == 4), "{trash:?}");
        let orders = &admin.describe_topic("orders").await.unwrap()[0];
        assert_eq!((orders.max_send_rate, orders.max_consume_rate), (Some(500), Some(600)));
        assert_eq!(admin.describe_group("billing").await.unwrap().settings.max_attempts, 4);
        assert_eq!(admin.users("shop").await.unwrap()[0].rules.len(), 2);
        let queue = Queue::new("orders", "sample", 0);
        let records = admin.pull(&queue, 0, 99).await.unwrap().records;
        assert_eq!(records.iter().map(body_text).collect::<String>(), "0123456789");
        assert_eq!(client.group_access("billing").committed(&queue).await.unwrap(), Some(4));
        assert_eq!(client.group_access("audit").committed(&queue).await.unwrap(), None);
        assert_eq!(admin.moves().await.unwrap()[0].to, "other");
    });
}

#[test]
fn a_directory_with_a_staging_ring_opens_intact() {
    assert_sample_opens("log-format-9-staging", async |client| {
        let bodies = stored_bodies(client, "orders").await;
        let sent =
            (0..7).map(|number| number.to_string().repeat(if number < 2 { 1 } else { 9000 }));
        assert!(bodies == Vec::from_iter(sent), "{} of 7 orders are there", bodies.len());
        assert!(client.admin().describe_group("billing").await.unwrap().settings.orderly);
        assert_eq!(client.admin().users("ann").await.unwrap().len(), 1);
    });
}

#[test]
fn a_directory_with_delayed_half_messages_opens_intact() {
    assert_sample_opens("log-format-9-delayed-halves", async |client| {
        let admin = client.admin();
        let open = admin.open_transactions(100).await.unwrap();
        assert_eq!(open.len(), 4);
        for transaction in open {
            admin.commit_transaction(&transaction.id).await.unwrap();
        }
        until("delayed messages come", async || stored_bodies(client, "orders").await.len() >= 3)
            .await;
        let bodies = sorted_orders(client).await;
        assert_eq!(bodies, ["committed soon", "open soon", "snapshot soon"]);
        assert_eq!(admin.pending_messages(Some("orders"), 100).await.unwrap().messages.len(), 3);
    });
}

#[test]
fn a_directory_with_restores_opens_intact() {
    assert_sample_opens("log-format-10-restores", async |client| {
        let admin = client.admin();
        let trash = admin.trash(&admin.brokers().await.unwrap()[0], Some("orders")).await.unwrap();
        let lost = &trash.entries[..];
        assert!(matches!(lost, [it] if it.reason == "lost" && it.messages == 10), "{lost:?}");
        let queue = Queue::new("orders", "first", 0);
        assert_eq!(body_text(&admin.pull(&queue, 10, 99).await.unwrap().records[0]), "later");
        let moves = admin.moves().await.unwrap();
        assert!(matches!(&moves[..], [it] if it.stage == MoveStage::Restoring), "{moves:?}");
        admin.restore_topic_from_trash("gone", None).await.unwrap();
        assert_eq!(read_topic(client, "gone").await[&0].len(), 4);
        let retention = admin.describe_topic("gone").await.unwrap()[0].retention;
        assert_eq!(retention, Some(Duration::from_secs(36_500 * 86_400)));
    });
}

#[test]
fn a_directory_with_differing_filters_and_an_ended_pop_state_opens() {
    assert_sample_opens("log-format-10-progress", async |client| {
        let cases = [("audit", "*", 0), ("billing", "paid", 0), ("billing", "paid||refunded", 2)];
        for (group, tags, left) in cases {
            let consumer = client.simple_consumer(group).subscribe("orders", Filter::tags(tags));
            let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
            let wait = if left == 0 { Duration::ZERO } else { WAIT_TIMEOUT };
            assert_eq!(consumer.receive(32, wait).await.unwrap().len(), left, "{group}: {tags}");
        }
    });
}

#[test]
fn a_directory_with_messages_that_a_member_has_skipped_opens() {
    assert_sample_opens("log-format-10-filters", async |client| {
        for (tags, left) in [("paid", 0), ("paid||refunded", 2)] {
            let consumer =
                client.simple_consumer("billing").subscribe("orders", Filter::tags(tags));
            let consumer = consumer.build().await.unwrap();
            let wait = if left == 0 { Duration::ZERO } else { WAIT_TIMEOUT };
            assert_eq!(consumer.receive(32, wait).await.unwrap().len(), left, "{tags}");
        }
    });
}

#[test]
fn a_directory_with_a_grown_topic_opens() {
    assert_sample_opens("log-format-10-growths", async |client| {
        let spec = TopicSpec::new("orders").queues(1).message_type(MessageType::Fifo);
        client.admin().create_topic(spec).await.unwrap();
        let replay = client.pull_consumer("").from(ConsumeFrom::First).max_waiting(4);
        let mut replay = replay.assign_topic("orders", Filter::all()).build().await.unwrap();
        let mut bodies = Vec::new();
        while bodies.len() < 110 {
            let records = replay.poll(WAIT_TIMEOUT).await.unwrap();
            assert!(!records.is_empty(), "{bodies:?}");
            bodies.extend(records.iter().map(body_text));
        }
        assert_eq!(bodies, Vec::from_iter((0..110).map(|number| number.to_string())));
        replay.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_directory_with_a_setting_of_the_cluster_opens_intact() {
    assert_sample_opens("log-format-10-cluster-settings", async |client| {
        assert_eq!(read_topic(client, "orders").await[&0].len(), 3);
        let admin = client.admin();
        let report = admin.broker_report(&admin.brokers().await.unwrap()[0]).await.unwrap();
        let retention = report.settings.iter().find(|it| it.key == "retention").unwrap();
        assert!(
            retention.value.contains("36500") && retention.source.contains("cluster"),
            "{retention:?}"
        );
    });
}

#[test]
fn a_directory_with_canaries_opens_intact() {
    assert_sample_opens("log-format-10-canary", async |client| {
        let canaries = client.admin().canaries().await.unwrap();
        let states =
            Vec::from_iter(canaries.iter().map(|it| format!("{} {}", it.state, it.selector)));
        assert_eq!(states, ["created 5 %", "running lane = 'canary'"]);
        for (group, bodies) in [("billing", "012346"), ("billing-canary", "57")] {
            let consumer = client.simple_consumer(group).subscribe("orders", Filter::all());
            let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
            let received = consumer.receive(32, WAIT_TIMEOUT).await.unwrap();
            assert_eq!(received.iter().map(|it| body_text(it)).collect::<String>(), bodies);
        }
    });
}

#[test]
fn a_directory_with_jumps_and_an_ordering_layout_opens_intact() {
    let dir = unpack_sample("log-format-11-jumps");
    assert_directory_opens(&dir.path().join("data"), &async |client: &Client| {
        assert_eq!(stored_bodies(client, "orders").await, ["0", "1", "2", "3", "4", "5"]);
        let stats = client.admin().topic_stats("orders").await.unwrap().remove(0);
        assert_eq!((stats.messages(), stats.jumps.iter().count()), (6, 2));
        wait_for_topic(client, "moved").await;
        assert_eq!(stored_bodies(client, "moved").await, ["a", "b", "c"]);
        let moved = client.admin().topic_stats("moved").await.unwrap().remove(0);
        assert_eq!((&*moved.queue.broker, &**moved.queue.host()), ("other", "sample"));
        assert!(moved.messages() == 3 && moved.jumps.iter().next().is_some(), "{moved:?}");
        let billing = client.admin().describe_group("billing").await.unwrap().settings;
        assert_eq!((billing.max_attempts, billing.limits_ordered), (16, true));
        client.admin().alter_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        let producer = client.producer("after").build().await.unwrap();
        until("the producer knows the new queues", async || {
            producer.queues("orders").await.is_ok_and(|queues| queues.len() == 4)
        })
        .await;
        for group in 0..16 {
            let sent = producer.send(Message::new("orders", "new").group(group.to_string())).await;
            let queue = sent.unwrap().queue;
            assert_eq!((&*queue.broker, queue.id), ("sample", 0));
        }
    });
}

#[test]
fn a_directory_with_copied_and_parked_timers_opens_intact() {
    let [dir, backup] = ["log-format-11-timers"; 2].map(unpack_sample);
    let [data, backup_data] = [&dir, &backup].map(|it| it.path().join("data"));
    let check = async |client: &Client| {
        for topic in ["later", "far", "orders"] {
            wait_for_topic(client, topic).await;
        }
        until("delayed messages come", async || stored_bodies(client, "later").await.len() >= 3)
            .await;
        assert_eq!(stored_bodies(client, "later").await, ["0", "1", "2"]);
        let far = client.admin().pending_messages(Some("far"), 100).await.unwrap();
        assert_eq!(far.messages.len(), 2);
        // The parked messages were due before those of `later`.
        assert_eq!(stored_bodies(client, "orders").await, ["passed"]);
    };
    log_command("verify", &[&data]).succeeds();
    let cluster = start_on(sample_broker(), &data);
    cluster.run(async |client| {
        check(&client).await;
        client.admin().forget_broker("other").await.unwrap();
        until("parked messages come", async || stored_bodies(&client, "orders").await.len() >= 3)
            .await;
        assert_eq!(stored_bodies(&client, "orders").await, ["passed", "parked 0", "parked 1"]);
    });
    cluster.cli("topic rm orders --yes").succeeds();
    let restore = cluster.cli("topic restore orders --yes --from").arg(&backup_data);
    restore.fails_with(1, "from the middle of a move");
    cluster.shut_down();

    // Without the index, the first positions come from the records.
    std::fs::remove_file(backup_data.join("shard-0000/00000000000000065536.index")).unwrap();
    assert_directory_opens(&backup_data, &check);
}

#[test]
fn an_older_directory_gets_all_of_format_10_when_it_is_first_opened() {
    // Only in the first has `billing` consumed, and its format has no starts of groups.
    for (sample, starts) in
        [("log-format-7-moves", &["billing"][..]), ("log-format-9-staging", &[])]
    {
        let dir = unpack_sample(sample);
        let data = dir.path().join("data");
        let cluster = start_on(sample_broker(), &data);
        assert!(read_identity(&data).starts_with("format = 10\noldest_release = \"0.5.0\""));
        let broker = cluster.first_broker();
        eventually("its groups have starts", || {
            groups_with_starts(broker).is_some_and(|it| it == starts)
        });
        cluster.cli("config set --cluster retention=36500d --yes").eventually_succeeds();
        broker.kill_and_restart();
        cluster.cli("config show sample retention").eventually_prints("36500d");
        assert!(read_identity(&data).starts_with("format = 10"), "it can be rolled back");
        cluster.cli("cluster finalize --yes").eventually_succeeds();
        assert!(read_identity(&data).starts_with("format = 11"));
    }
}

/// The groups whose start in `orders` a broker offers to the others, once it responds.
fn groups_with_starts(broker: &TestServer) -> Option<Vec<String>> {
    let mut wire = WireClient::connect(broker.address(), 0).ok()?;
    let response = wire.call(Opcode::QueryDefinitions, 0, &[], |fbb| {
        QueryDefinitions::create(fbb, &QueryDefinitionsArgs::default())
    });
    let response = response.ok().filter(|it| it.status == Status::Ok)?;
    let all = read_table::<Definitions<'_>>(&response.table).unwrap().definitions()?;
    let starts = all
        .iter()
        .filter_map(|it| it.group_start())
        .filter(|it| it.topic() == "orders" && it.at_ms().is_some());
    Some(starts.map(|it| it.group().to_owned()).collect())
}

fn sample_broker() -> ClusterBuilder {
    Cluster::builder().broker("sample").broker_flags(&["--shards=1"])
}

fn read_identity(data: &Path) -> String {
    std::fs::read_to_string(data.join("ringmq.toml")).unwrap()
}

/// Checks a sample of a released format, and what a backup of it restores.
fn assert_sample_opens(sample: &str, check: impl AsyncFn(&Client)) {
    let dir = unpack_sample(sample);
    let [data, store, restored] = ["data", "store", "restored"].map(|name| dir.path().join(name));
    let identity = read_identity(&data);
    std::fs::create_dir(&store).unwrap();
    let url = format!("file://{}", store.display());
    log_command("verify", &[&data]).succeeds();
    log_command("copy", &[&data]).arg(&url).succeeds();
    log_command("copy", &[]).arg(&url).arg(&restored).succeeds();
    for data in [data, restored] {
        assert_eq!(read_identity(&data), identity, "only a broker raises the format");
        assert_directory_opens(&data, &check);
        assert!(read_identity(&data).starts_with("format = 10"));
    }
}

/// Starts a broker on a directory, and calls `check` when the topic `orders` is known.
fn assert_directory_opens(data: &Path, check: &impl AsyncFn(&Client)) {
    let cluster = start_on(sample_broker(), data);
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        check(&client).await;
    });
    // It opens once more.
    cluster.first_broker().stop_and_restart();
    cluster.shut_down();
}
