//! Queues that move between brokers, as Rust clients and the command line see it.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::operate::dashboard::{dashboard, page};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, MoveStage, Queue,
    Record, ResetTo, Resolution, TopicSpec,
};
use ringmq_schema::frame::read_table;
use ringmq_schema::moves::{Import, ImportRun};
use ringmq_schema::opcode::Opcode;
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::proxy::Proxy;
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, send_all, wait_for_brokers};
use ringmq_tests::wait::{eventually, until};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
const MOMENT: Duration = Duration::from_millis(100);

/// `orders` has two queues on `a`, and `b` has another number of shards.
pub(super) fn site(of_b: &[&str]) -> Site {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a"], &["--busy-poll-us=0"]).owning(folder);
    let mut options = site.broker_options("b", &[of_b, &["--busy-poll-us=0"]].concat());
    options.shards = 3;
    site.add_broker(options);
    site.run(async |client| {
        wait_for_brokers(&client, 2).await;
        let spec = TopicSpec::new("orders").queues(2).on_broker("a");
        client.admin().create_topic(spec.message_type(MessageType::Unspecified)).await.unwrap();
    });
    site
}

fn queues() -> [Queue; 2] {
    [0, 1].map(|id| Queue::new("orders", "a", id))
}

fn body(record: &Record) -> String {
    String::from_utf8_lossy(record.body()).trim().to_owned()
}

pub(super) async fn send(client: &Client, numbers: std::ops::Range<u32>) {
    let producer = client.producer("shop").build().await.unwrap();
    let message = |n: u32| Message::new("orders", format!("{n:1000}")).group((n % 7).to_string());
    send_all(&producer, numbers.map(message)).await;
}

pub(super) async fn begin(client: &Client, to: &str) {
    let admin = client.admin();
    admin.begin_moves(&admin.plan_moves(&queues(), to).await.unwrap()).await.unwrap();
}

pub(super) async fn ended(client: &Client) {
    until("the moves end", async || client.admin().moves().await.is_ok_and(|all| all.is_empty()))
        .await;
}

pub(super) async fn move_to(client: &Client, to: &str) {
    begin(client, to).await;
    ended(client).await;
    assert_eq!(hosts(client).await, [to, to]);
}

pub(super) async fn hosts(client: &Client) -> Vec<String> {
    client
        .admin()
        .route("orders")
        .await
        .unwrap()
        .queues()
        .iter()
        .map(|it| it.host().to_string())
        .collect()
}

pub(super) async fn stored(client: &Client, topic: &str) -> Vec<Record> {
    let mut all = Vec::new();
    for stats in client.admin().topic_stats(topic).await.unwrap() {
        all.extend(
            client.admin().pull(&stats.queue, stats.min_offset, 1000).await.unwrap().records,
        );
    }
    all
}

#[test]
fn every_kind_of_consumer_gets_each_message_once_and_in_order() {
    let site = site(&[]);
    site.run(async |client| {
        let (mut seen, mut consumers) = (Vec::new(), Vec::new());
        let file = site.folder().join("offsets");
        for builder in [
            client.push_consumer("shared"),
            client.push_consumer("all").broadcasting().offsets_file(file),
        ] {
            let bodies = Arc::new(Mutex::new(Vec::new()));
            seen.push(Arc::clone(&bodies));
            let listening =
                builder.subscribe("orders", Filter::all()).listen_orderly(move |record: Record| {
                    bodies.lock().unwrap().push(body(&record));
                    async { Ok::<(), Infallible>(()) }
                });
            consumers.push(listening.await.unwrap());
        }
        let assigned = client.pull_consumer("assigned").assign_topic("orders", Filter::all());
        let (mut assigned, mut polled) = (assigned.build().await.unwrap(), Vec::new());
        let (producer, mut sent) = (client.producer("shop").build().await.unwrap(), 0_usize);
        for to in ["b", "a", "b"] {
            let mut moving = std::pin::pin!(move_to(&client, to));
            while tokio::time::timeout(Duration::from_millis(5), &mut moving).await.is_err() {
                let message =
                    Message::new("orders", sent.to_string()).group((sent % 7).to_string());
                assert_eq!(&*producer.send(message).await.unwrap().queue.broker, "a");
                assert_eq!(producer.queues("orders").await.unwrap().len(), 2);
                sent += 1;
            }
            until("all is polled", async || {
                polled.extend(assigned.poll(MOMENT).await.unwrap().iter().map(body));
                polled.len() >= sent
            })
            .await;
        }
        until("all is consumed", async || seen.iter().all(|it| it.lock().unwrap().len() >= sent))
            .await;
        for bodies in seen.iter().map(|it| it.lock().unwrap().clone()).chain([polled]) {
            let mut numbers: Vec<usize> = bodies.iter().map(|it| it.parse().unwrap()).collect();
            numbers.sort_by_key(|it| it % 7);
            assert_eq!(numbers, Vec::from_iter((0..7).flat_map(|first| (first..sent).step_by(7))));
        }
    });
}

#[test]
fn receipts_handles_and_transactions_from_before_a_move_count_after_it() {
    site(&[]).run(async |client| {
        send(&client, 0..3).await;
        let popper = client.simple_consumer("pops").subscribe("orders", Filter::all());
        let popper = popper.from(ConsumeFrom::First).invisible_for(HOUR).build().await.unwrap();
        let mut held = Vec::new();
        until("all are popped", async || {
            held.extend(popper.receive(3, MOMENT).await.unwrap());
            held.len() == 3
        })
        .await;
        let producer = client.producer("shop").transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        let later =
            producer.send(Message::new("orders", "later").deliver_after(HOUR)).await.unwrap();
        let open = producer.begin(Message::new("orders", "committed")).await.unwrap();
        begin(&client, "b").await;
        until("only the transaction is left", async || {
            let moves = client.admin().moves().await.unwrap();
            matches!(&moves[..], [one] if one.waits_for.as_deref() == Some("open transactions: 1"))
        })
        .await;
        drop(open.commit().await.unwrap());
        ended(&client).await;

        let (id, returned) = (held[0].message_id(), body(&held[0]));
        assert_eq!(client.admin().message(Some("orders"), id).await.unwrap().broker(), "b");
        let handle = held.pop().unwrap().handle().to_string().parse().unwrap();
        client.group_access("pops").ack(&handle).await.unwrap();
        held.pop().unwrap().ack().await.unwrap();
        held.pop().unwrap().give_back().await.unwrap();
        until("the rest is popped", async || {
            held.extend(popper.receive(3, MOMENT).await.unwrap());
            held.len() >= 2
        })
        .await;
        held.sort_by_key(|it| body(it));
        assert_eq!(Vec::from_iter(held.iter().map(|it| body(it))), [&*returned, "committed"]);

        move_to(&client, "a").await;
        let handle = held.pop().unwrap().handle().to_string().parse().unwrap();
        client.group_access("pops").ack(&handle).await.unwrap();
        assert!(popper.ack_batch(held).await[0].is_ok());
        // The logs of both brokers still hold its earlier copies.
        let pending = client.admin().pending_messages(None, 9).await.unwrap();
        assert_eq!((pending.messages.len(), pending.total), (1, 1));
        let handle = later.recall_handle().unwrap();
        producer.recall(&handle).await.unwrap();
        assert_eq!(producer.recall(&handle).await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn a_retired_broker_leaves_retries_dead_letters_and_the_start_of_an_idle_group() {
    let mut site = site(&[]);
    site.run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("billing")).await.unwrap();
        let idle = client.pull_consumer("idle").subscribe("orders", Filter::all());
        idle.from(ConsumeFrom::Last).build().await.unwrap().close(HOUR).await.unwrap();
        send(&client, 0..20).await;
        let (records, group) = (stored(&client, "orders").await, client.group_access("billing"));
        for (record, pause, is_dead) in
            [(0, HOUR, false), (1, MOMENT, false), (2, HOUR, true), (3, HOUR, true)]
        {
            group.return_message(&records[record], Some(pause), is_dead, "failed").await.unwrap();
        }
        let letter = &stored(&client, "%DLQ%billing").await[0];
        admin.discard_dead_letters(letter.queue(), &[0..1; 1]).await.unwrap();
    });
    let unconfirmed = ringmq(&site.namesrv(), "cluster retire a");
    assert!(unconfirmed.err.contains("fixes the number of queues of orders"), "{unconfirmed:?}");
    assert!(unconfirmed.err.contains("has the brokers a, b;"), "{unconfirmed:?}");
    let ran = ringmq(&site.namesrv(), "cluster retire a --yes");
    assert!(ran.code == Some(0) && ran.err.contains("a holds nothing"), "{ran:?}");
    site.stop(0);
    site.kill(1);
    site.restart(1);
    site.run(async |client| {
        let admin = client.admin();
        until("a is forgotten", async || {
            admin.brokers_away().await.is_ok_and(|all| all.is_empty())
        })
        .await;
        assert_eq!(stored(&client, "%DLQ%billing").await.len(), 1);
        let retries = stored(&client, "%RETRY%billing").await;
        assert_eq!(Vec::from_iter(retries.iter().map(Record::delivery_attempt)), [2]);
        assert_eq!(
            admin.pending_messages(Some("%RETRY%billing"), 9).await.unwrap().messages.len(),
            1
        );
        let idle = client.pull_consumer("idle").subscribe("orders", Filter::all());
        let (mut idle, mut count) = (idle.from(ConsumeFrom::Last).build().await.unwrap(), 0);
        send(&client, 20..30).await;
        until("the group gets all", async || {
            count += idle.poll(MOMENT).await.unwrap().len();
            count == 30
        })
        .await;
    });
    // A new broker with the old name gets none of the old queues.
    ringmq_tests::damage::wipe(&site.folder().join("a"));
    site.start(0);
    site.run(async |client| {
        until("it has the topic", async || {
            client.admin().describe_topic("orders").await.is_ok_and(|all| all.len() == 2)
        })
        .await;
        assert_eq!(client.admin().describe_topic("orders").await.unwrap()[0].read_queues, 0);
        move_to(&client, "a").await;
        assert_eq!(stored(&client, "orders").await.len(), 30);
    });
}

#[test]
fn a_dead_letter_of_a_group_that_pops_is_retried_at_the_new_place() {
    site(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("pops").max_attempts(1)).await.unwrap();
        send(&client, 0..1).await;
        let popper = client.simple_consumer("pops").subscribe("orders", Filter::all());
        let popper = popper.from(ConsumeFrom::First).build().await.unwrap();
        let limit = Duration::from_secs(30);
        popper
            .receive(1, limit)
            .await
            .unwrap()
            .remove(0)
            .retry_after(Duration::ZERO)
            .await
            .unwrap();
        until("it is dead", async || {
            admin.dead_letters("pops").await.is_ok_and(|all| all.iter().any(|it| it.count() == 1))
        })
        .await;
        // The consumer waits at the old place.
        let (again, ()) = tokio::join!(popper.receive(1, limit), async {
            move_to(&client, "b").await;
            let letter = &stored(&client, "%DLQ%pops").await[0];
            assert!(admin.retry_dead_letter(letter).await.unwrap());
        });
        assert_eq!(body(&again.unwrap()[0]), "0");
    });
}

#[test]
fn a_move_is_cancelled_while_its_target_is_offline_and_can_begin_again() {
    let mut site = site(&[]);
    let names = site.namesrv();
    assert_eq!(ringmq(&names, "config set a move_rate=1KiB max_moves=1").code, Some(0));
    site.run(async |client| {
        send(&client, 0..900).await;
        client.admin().purge(&queues()[0], 5).await.unwrap();
        begin(&client, "b").await;
    });
    eventually("the copy begins", || site.running(1).metric("ringmq_moved_in_bytes_total") > 0.0);
    eventually("the other move is queued", || {
        let moves = &json(&names, "cluster moves")["moves"];
        (moves[0]["stage"] == "queued") != (moves[1]["stage"] == "queued")
    });
    let board = dashboard(&site, &[]);
    eventually("the dashboard shows them", || page(&board, "/moves").contains("copying"));
    site.kill(1);
    assert_eq!(ringmq(&names, "config set a move_rate=0").code, Some(0));
    eventually("doctor warns", || {
        ringmq(&names, "doctor").out.contains("retries the moves of 2 queues")
    });
    site.run(async |client| {
        let moves = client.admin().moves().await.unwrap();
        assert!(
            moves.iter().all(|it| it.has_failed && it.stage == MoveStage::Copying),
            "{moves:?}"
        );
    });
    assert_eq!(json(&names, "cluster moves --cancel")["moves"], serde_json::json!([]));
    site.start(1);
    site.run(async |client| {
        wait_for_brokers(&client, 2).await;
        assert_eq!(hosts(&client).await, ["a", "a"]);
        let facts = |all: Vec<Record>| {
            Vec::from_iter(all.iter().map(|it| (it.offset(), it.message_id(), it.stored_at())))
        };
        let before = facts(stored(&client, "orders").await);
        move_to(&client, "b").await;
        assert!(before.len() == 895 && facts(stored(&client, "orders").await) == before);
    });
    assert_eq!(ringmq(&names, "topic alter orders --retention 9d").code, Some(0));
    site.stop(1);
    let verified = ringmq(&names, &format!("log verify {}", site.folder().join("b").display()));
    assert_eq!(verified.code, Some(0), "{verified:?}");
}

#[test]
fn a_reset_reaches_every_queue_while_they_move() {
    site(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("billing")).await.unwrap();
        send(&client, 0..70).await;
        let reset = async {
            for offset in (1..9).cycle() {
                let all = admin
                    .reset_offsets("billing", "orders", ResetTo::Offset(offset))
                    .await
                    .unwrap();
                assert_eq!(all, queues().map(|queue| (queue, offset)));
            }
        };
        tokio::select! {
            () = reset => {}
            () = async { for to in ["b", "a", "b"] { move_to(&client, to).await } } => {}
        }
    });
}

#[test]
fn two_brokers_do_not_retire_to_each_other() {
    site(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("bills").queues(1).on_broker("b")).await.unwrap();
        let first = admin.plan_retirement("a", &[]).await.unwrap();
        let second = admin.plan_retirement("b", &[]).await.unwrap();
        admin.begin_moves(&first).await.unwrap();
        let refused = admin.begin_moves(&second).await.unwrap_err();
        assert!(refused.to_string().contains("broker a was drained"), "{refused}");
        ended(&client).await;
        assert_eq!(hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn rocketmq_clients_end_transactions_and_see_lag_after_a_retirement() {
    const HEARTBEAT: i64 = 34;
    const END_TRANSACTION: i64 = 37;
    const CHECK_TRANSACTION: i64 = 39;
    const CONSUME_STATS: i64 = 208;
    const SEND: i64 = 310;
    let mut site = site(&["--transaction-timeout=1s", "--transaction-check-interval=1s"]);
    let names = site.namesrv();
    for line in
        ["group create billing", "group reset billing -t orders --to first", "cluster retire a"]
    {
        assert_eq!(ringmq(&names, &format!("{line} --yes")).code, Some(0), "{line}");
    }
    site.stop(0);
    let gateway = gateway(&names, &[]);
    let mut routes = Remoting::connect(gateway.address());
    // The first never reads a check-back.
    let [_hanging, mut producer] = ["1", "2"].map(|id| {
        let (mut broker, groups) =
            (routes.of_topic("orders"), serde_json::json!([{ "groupName": "shop" }]));
        let beat = serde_json::json!({ "clientID": id, "producerDataSet": groups });
        assert_eq!(broker.call(HEARTBEAT, &[], beat.to_string().as_bytes()).code, 0);
        broker
    });
    let half = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}shop\u{2}";
    let fields = [
        ("a", "shop"),
        ("b", "orders"),
        ("e", "0"),
        ("f", "4"),
        ("g", "1"),
        ("h", "0"),
        ("i", half),
    ];
    assert_eq!(producer.call(SEND, &fields, b"paid").code, 0);
    let (_, check) = producer.read().unwrap();
    assert_eq!(check.code, CHECK_TRANSACTION);
    let number = check.number("commitLogOffset").to_string();
    assert_eq!(
        producer
            .call(END_TRANSACTION, &[("commitLogOffset", &number), ("commitOrRollback", "8")], b"")
            .code,
        0
    );
    eventually("the broker of the retry topic reports the lag", || {
        let stats = routes.of_topic("%RETRY%billing").call(
            CONSUME_STATS,
            &[("consumerGroup", "billing")],
            b"",
        );
        String::from_utf8_lossy(&stats.body).contains(r#""brokerOffset":1"#)
    });
}

#[test]
fn a_move_that_exceeds_max_groups_names_that_limit() {
    site(&["--max-groups=1"]).run(async |client| {
        let admin = client.admin();
        send(&client, 0..7).await;
        admin.create_group(GroupSpec::new("audit")).await.unwrap();
        // Only `a` creates it.
        assert!(admin.create_group(GroupSpec::new("billing")).await.is_err());
        admin.reset_offsets("billing", "orders", ResetTo::Last).await.unwrap();
        begin(&client, "b").await;
        until("the limit is named", async || {
            let mut reasons = admin.moves().await.unwrap().into_iter().flat_map(|it| it.waits_for);
            reasons.any(|it| it.contains("max_groups"))
        })
        .await;
        admin.delete_group("audit").await.unwrap();
        ended(&client).await;
        assert_eq!(hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn a_retirement_without_a_target_names_the_offline_brokers() {
    let mut site = site(&[]);
    site.run(async |client| move_to(&client, "b").await);
    site.stop(1);
    ringmq_tests::wait::eventually_ok("the offline broker is named", || {
        let ran = ringmq(&site.namesrv(), "cluster retire a --yes");
        assert_eq!(ran.code, Some(1));
        ran.err.contains("(offline: b)").then_some(()).ok_or(ran.err)
    });
}

#[test]
fn a_plan_that_cannot_work_changes_nothing() {
    let mut site = site(&["--retention=1h", "--disk-free-bytes=900TiB"]);
    assert_eq!(ringmq(&site.namesrv(), "config set b disk_free_percent=99").code, Some(0));
    let (names, master) = (site.namesrv(), format!("--master={}", site.broker().address()));
    let mut slave = site.broker_options("a", &["--role=slave", "--broker-id=1", &master]);
    slave.data_dir = site.folder().join("slave");
    site.add_broker(slave);
    // It greets without features, as clients of 0.2.0 do.
    let _older = ringmq_tests::wire::Wire::connect(site.broker().address(), 0).unwrap();
    let reasons = ["minimum free space", "shorter retention", "fewer replicas", "older than 0.3.0"];
    ringmq_tests::wait::eventually_ok("all reasons are named", || {
        let ran = ringmq(&names, "cluster retire a --yes");
        assert_eq!(ran.code, Some(1));
        reasons.iter().all(|it| ran.err.contains(it)).then_some(()).ok_or(ran.err)
    });
    let forced = ringmq(&names, "cluster rebalance --topic orders --yes --force");
    assert_eq!(
        reasons.map(|it| forced.err.contains(it)),
        [true, false, false, false],
        "{forced:?}"
    );
    assert!(ringmq(&names, "cluster retire a --to a").err.contains("no broker can take"));
    site.run(async |client| {
        assert!(client.admin().route("orders").await.unwrap().layout().is_none());
        assert!(!client.admin().shards("a").await.unwrap()[0].drained);
    });
}

#[test]
fn a_plan_is_refused_if_a_slave_of_the_target_has_too_little_space() {
    let mut site = site(&[]);
    let master = format!("--master={}", site.running(1).address());
    let full = ["--disk-free-bytes=900TiB", "--disk-free-percent=99"];
    let mut slave = site
        .broker_options("b", &[&["--role=slave", "--broker-id=1", &master][..], &full].concat());
    (slave.data_dir, slave.shards) = (site.folder().join("slave"), 3);
    site.add_broker(slave);
    eventually("the slave is named", || {
        let ran = ringmq(&site.namesrv(), "cluster retire a --dry-run --force");
        ran.code == Some(1) && ran.err.contains("slave 1 of broker b would get")
    });
}

#[test]
fn no_acknowledgement_waits_for_a_retired_broker_that_has_stopped() {
    let mut site = site(&[]);
    let (names, retired) = (site.namesrv(), site.take(0));
    site.runtime().block_on(async {
        let client = Client::builder(&names).request_timeout(HOUR).connect().await.unwrap();
        send(&client, 0..4).await;
        let popper = client.simple_consumer("pops").subscribe("orders", Filter::all());
        let popper = popper.from(ConsumeFrom::First).invisible_for(HOUR).build().await.unwrap();
        let mut held = Vec::new();
        until("all are popped", async || {
            held.extend(popper.receive(4, MOMENT).await.unwrap());
            held.len() == 4
        })
        .await;
        let handle = held.pop().unwrap().handle().to_string().parse().unwrap();
        let retiring = tokio::task::spawn_blocking(move || {
            assert_eq!(ringmq(&names, "cluster retire a --yes").code, Some(0));
            assert_eq!(retired.terminate(), Some(0));
        });
        retiring.await.unwrap();
        let acknowledging = async {
            client.group_access("pops").ack(&handle).await.unwrap();
            held.pop().unwrap().ack().await.unwrap();
            assert!(popper.ack_batch(held).await.iter().all(Result::is_ok));
        };
        tokio::time::timeout(PATIENCE, acknowledging).await.unwrap();
        assert!(client.admin().lag("pops").await.unwrap().iter().all(|it| it.messages == 0));
    });
}

#[test]
fn a_group_that_is_deleted_during_a_move_stays_deleted() {
    for kind in [Import::Probe, Import::State] {
        let mut site = site(&[]).keeping_ports();
        let proxy = Proxy::new(site.runtime(), site.running(1).address());
        site.stop(1);
        site.options[1].more.push(format!("--advertise={}", proxy.address));
        site.restart(1);
        // The move must not depend on this limit, because senders wait while the queue is frozen.
        assert_eq!(ringmq(&site.namesrv(), "config set a move_freeze=1h").code, Some(0));
        proxy.cut_at(move |request| {
            request.header.opcode() == Some(Opcode::ImportRun)
                && read_table::<ImportRun<'_>>(request.table)
                    .is_ok_and(|it| it.kind() == kind && it.state().is_some_and(|s| !s.is_empty()))
        });
        site.run(async |client| {
            let admin = client.admin();
            send(&client, 0..7).await;
            admin.create_group(GroupSpec::new("billing")).await.unwrap();
            admin.reset_offsets("billing", "orders", ResetTo::Last).await.unwrap();
            begin(&client, "b").await;
            until("the group's offsets are sent", async || proxy.cut_by().is_some()).await;
            admin.delete_group("billing").await.unwrap();
            proxy.cut(false);
            ended(&client).await;
            assert_eq!(hosts(&client).await, ["b", "b"]);
            let groups = admin.groups("").await.unwrap();
            assert!(groups.is_empty(), "{kind:?}: {groups:?}");
        });
    }
}
