//! Queues that move between brokers, as Rust clients and the command line see it.

use super::topic_restore::any_type;
use crate::operate::dashboard::fetch_page;
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MoveStage, Queue, Received, Record,
    ResetTo, Resolution, SimpleConsumer, TopicSpec,
};
use ringmq_schema::frame::read_table;
use ringmq_schema::moves::{Import, ImportRun};
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::messages::{body_text, pull_topic, send_messages, wait_for_brokers};
use ringmq_test_kit::proxy::TcpProxy;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until};
use ringmq_tests::corruption::wipe;
use ringmq_tests::remoting::RemotingTestClient;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);
const SHORT_WAIT: Duration = Duration::from_millis(100);

/// Starts brokers `a` and `b` with different numbers of shards. `orders` has two queues on `a`.
pub(super) fn start_move_cluster(b_flags: &[&str]) -> Cluster {
    let builder = Cluster::builder().brokers(&["a", "b"]).broker_flags(&["--busy-poll-us=0"]);
    let cluster = builder.topic_with(any_type(2).on_broker("a")).build();
    cluster.broker("b").set_flags(&[b_flags, &["--shards=3"]].concat());
    cluster.start_all();
    cluster
}

/// Starts a slave that is given the address of its master.
pub(super) fn add_slave(cluster: &mut Cluster, set: &str, flags: &[&str]) {
    let master = format!("--master={}", cluster.broker(set).address());
    cluster.add_broker(set, &[flags, &[&master]].concat());
}

fn order_queues() -> [Queue; 2] {
    [0, 1].map(|id| Queue::new("orders", "a", id))
}

fn body(record: &Record) -> String {
    body_text(record).trim().to_owned()
}

pub(super) async fn send_orders(client: &Client, numbers: std::ops::Range<u32>) {
    let message = |n: u32| Message::new("orders", format!("{n:1000}")).group((n % 7).to_string());
    send_messages(client, numbers.map(message)).await;
}

pub(super) async fn begin_move(client: &Client, to: &str) {
    let admin = client.admin();
    admin.begin_moves(&admin.plan_moves(&order_queues(), to).await.unwrap()).await.unwrap();
}

pub(super) async fn wait_for_moves(client: &Client) {
    until("the moves end", async || client.admin().moves().await.is_ok_and(|all| all.is_empty()))
        .await;
}

pub(super) async fn move_queues(client: &Client, queues: &[Queue], to: &str) {
    let admin = client.admin();
    admin.begin_moves(&admin.plan_moves(queues, to).await.unwrap()).await.unwrap();
    wait_for_moves(client).await;
}

pub(super) async fn move_to(client: &Client, to: &str) {
    move_queues(client, &order_queues(), to).await;
    assert_eq!(queue_hosts(client).await, [to, to]);
}

pub(super) async fn queue_hosts(client: &Client) -> Vec<String> {
    let route = client.admin().route("orders").await.unwrap();
    route.queues().iter().map(|it| it.host().to_string()).collect()
}

pub(super) async fn stored_records(client: &Client, topic: &str) -> Vec<Record> {
    pull_topic(client, topic).await.unwrap()
}

/// Sends this many orders, and pops them in the group `pops`. They stay invisible.
async fn send_and_pop(client: &Client, count: usize) -> (SimpleConsumer, Vec<Received>) {
    send_orders(client, 0..count as u32).await;
    let popper = client.simple_consumer("pops").subscribe("orders", Filter::all());
    let popper = popper.from(ConsumeFrom::First).invisible_for(HOUR).build().await.unwrap();
    let mut popped = Vec::new();
    until("all are popped", async || {
        popped.extend(popper.receive(count, SHORT_WAIT).await.unwrap());
        popped.len() == count
    })
    .await;
    (popper, popped)
}

#[test]
fn every_kind_of_consumer_gets_each_message_once_and_in_order() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| {
        let mut seen = Vec::new();
        let mut consumers = Vec::new();
        let file = cluster.directory().join("offsets");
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
        let mut assigned = assigned.build().await.unwrap();
        let mut polled = Vec::new();
        let producer = client.producer("shop").build().await.unwrap();
        let mut sent = 0_usize;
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
                polled.extend(assigned.poll(SHORT_WAIT).await.unwrap().iter().map(body));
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
fn receipts_handles_and_transactions_from_before_a_move_are_valid_after_it() {
    start_move_cluster(&[]).run(async |client| {
        let (popper, mut popped) = send_and_pop(&client, 3).await;
        let producer = client.producer("shop").transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        let later =
            producer.send(Message::new("orders", "later").deliver_after(HOUR)).await.unwrap();
        let open = producer.begin(Message::new("orders", "committed")).await.unwrap();
        begin_move(&client, "b").await;
        until("only the transaction is left", async || {
            let moves = client.admin().moves().await.unwrap();
            matches!(&moves[..], [one] if one.waits_for.as_deref() == Some("open transactions: 1"))
        })
        .await;
        drop(open.commit().await.unwrap());
        wait_for_moves(&client).await;

        let id = popped[0].message_id();
        let returned = body(&popped[0]);
        assert_eq!(client.admin().message(Some("orders"), id).await.unwrap().broker(), "b");
        let handle = popped.pop().unwrap().handle().to_string().parse().unwrap();
        client.group_access("pops").ack(&handle).await.unwrap();
        popped.pop().unwrap().ack().await.unwrap();
        popped.pop().unwrap().give_back().await.unwrap();
        until("the rest is popped", async || {
            popped.extend(popper.receive(3, SHORT_WAIT).await.unwrap());
            popped.len() >= 2
        })
        .await;
        popped.sort_by_key(|it| body(it));
        assert_eq!(Vec::from_iter(popped.iter().map(|it| body(it))), [&*returned, "committed"]);

        move_to(&client, "a").await;
        let handle = popped.pop().unwrap().handle().to_string().parse().unwrap();
        client.group_access("pops").ack(&handle).await.unwrap();
        assert!(popper.ack_batch(popped).await[0].is_ok());
        // The logs of both brokers still hold earlier copies of the delayed message, which must
        // count once.
        let pending = client.admin().pending_messages(None, 9).await.unwrap();
        assert_eq!((pending.messages.len(), pending.total), (1, 1));
        let handle = later.recall_handle().unwrap();
        producer.recall(&handle).await.unwrap();
        assert_eq!(producer.recall(&handle).await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn a_retirement_keeps_retries_dead_letters_and_the_start_offset_of_an_idle_group() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("billing")).await.unwrap();
        let idle = client.pull_consumer("idle").subscribe("orders", Filter::all());
        idle.from(ConsumeFrom::Last).build().await.unwrap().close(HOUR).await.unwrap();
        send_orders(&client, 0..20).await;
        let records = stored_records(&client, "orders").await;
        let group = client.group_access("billing");
        for (record, backoff, is_dead) in
            [(0, HOUR, false), (1, SHORT_WAIT, false), (2, HOUR, true), (3, HOUR, true)]
        {
            group.return_message(&records[record], Some(backoff), is_dead, "failed").await.unwrap();
        }
        let dead_letter = &stored_records(&client, "%DLQ%billing").await[0];
        admin.discard_dead_letters(dead_letter.queue(), &[0..1; 1]).await.unwrap();
    });
    let planned = cluster.cli("cluster retire a --dry-run").json();
    assert_eq!(planned["plan"]["brokers"], serde_json::json!(["a", "b"]));
    let unconfirmed = cluster.cli("cluster retire a").output();
    assert!(unconfirmed.stderr.contains("fixes the number of queues of orders"), "{unconfirmed:?}");
    assert!(unconfirmed.stderr.contains("has the brokers a, b;"), "{unconfirmed:?}");
    assert!(unconfirmed.stderr.contains("one-way sends can be lost"), "{unconfirmed:?}");
    let retired = cluster.cli("cluster retire a --yes").exits_with(0);
    assert!(retired.stderr.contains("a holds nothing"), "{retired:?}");
    cluster.broker("a").stop();
    cluster.broker("b").kill_and_restart();
    cluster.run(async |client| {
        let admin = client.admin();
        until("a is forgotten", async || {
            admin.brokers_away().await.is_ok_and(|all| all.is_empty())
        })
        .await;
        assert_eq!(stored_records(&client, "%DLQ%billing").await.len(), 1);
        let retries = stored_records(&client, "%RETRY%billing").await;
        assert_eq!(Vec::from_iter(retries.iter().map(Record::delivery_attempt)), [2]);
        let pending = admin.pending_messages(Some("%RETRY%billing"), 9).await.unwrap();
        assert_eq!(pending.messages.len(), 1);
        let idle = client.pull_consumer("idle").subscribe("orders", Filter::all());
        let mut idle = idle.from(ConsumeFrom::Last).build().await.unwrap();
        let mut count = 0;
        send_orders(&client, 20..30).await;
        until("the group gets all", async || {
            count += idle.poll(SHORT_WAIT).await.unwrap().len();
            count == 30
        })
        .await;
    });
    // A new broker with the old name gets none of the old queues.
    wipe(&cluster.broker("a").directory());
    cluster.broker("a").start();
    cluster.run(async |client| {
        until("it has the topic", async || {
            client.admin().describe_topic("orders").await.is_ok_and(|all| all.len() == 2)
        })
        .await;
        assert_eq!(client.admin().describe_topic("orders").await.unwrap()[0].read_queues, 0);
        move_to(&client, "a").await;
        assert_eq!(stored_records(&client, "orders").await.len(), 30);
    });
}

#[test]
fn a_dead_letter_of_a_group_that_pops_is_retried_at_the_new_place() {
    start_move_cluster(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("pops").max_attempts(1)).await.unwrap();
        send_orders(&client, 0..1).await;
        let popper = client.simple_consumer("pops").subscribe("orders", Filter::all());
        let popper = popper.from(ConsumeFrom::First).build().await.unwrap();
        let first = popper.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
        first.retry_after(Duration::ZERO).await.unwrap();
        until("it is dead", async || {
            admin.dead_letters("pops").await.is_ok_and(|all| all.iter().any(|it| it.count() == 1))
        })
        .await;
        // The consumer is long-polling on the old broker when the queue moves.
        let (again, ()) = tokio::join!(popper.receive(1, WAIT_TIMEOUT), async {
            move_to(&client, "b").await;
            let dead_letter = &stored_records(&client, "%DLQ%pops").await[0];
            assert!(admin.retry_dead_letter(dead_letter).await.unwrap());
        });
        assert_eq!(body(&again.unwrap()[0]), "0");
    });
}

#[test]
fn a_move_is_cancelled_while_its_target_is_offline_and_can_begin_again() {
    let cluster = start_move_cluster(&[]);
    cluster.cli("config set a move_rate=1KiB max_moves=1").succeeds();
    cluster.run(async |client| {
        send_orders(&client, 0..900).await;
        client.admin().purge(&order_queues()[0], 5).await.unwrap();
        begin_move(&client, "b").await;
    });
    eventually("the copy begins", || {
        cluster.broker("b").metric("ringmq_moved_in_bytes_total") > 0.0
    });
    eventually("the other move is queued", || {
        let moves = &cluster.cli("cluster moves").json()["moves"];
        (moves[0]["stage"] == "queued") != (moves[1]["stage"] == "queued")
    });
    let board = cluster.cli("dashboard --port=0 --host=tests").spawn();
    eventually("the dashboard shows them", || fetch_page(&board, "/moves").contains("copying"));
    cluster.broker("b").kill();
    cluster.cli("config set a move_rate=0").succeeds();
    cluster.cli("doctor").eventually_prints("retries the moves of 2 queues");
    cluster.run(async |client| {
        let moves = client.admin().moves().await.unwrap();
        assert!(
            moves.iter().all(|it| it.has_failed && it.stage == MoveStage::Copying),
            "{moves:?}"
        );
    });
    assert_eq!(cluster.cli("cluster moves --cancel").json()["moves"], serde_json::json!([]));
    cluster.broker("b").start();
    cluster.run(async |client| {
        assert_eq!(queue_hosts(&client).await, ["a", "a"]);
        let facts = |all: Vec<Record>| {
            Vec::from_iter(all.iter().map(|it| (it.offset(), it.message_id(), it.stored_at())))
        };
        let before = facts(stored_records(&client, "orders").await);
        move_to(&client, "b").await;
        assert!(before.len() == 895 && facts(stored_records(&client, "orders").await) == before);
    });
    cluster.cli("topic alter orders --retention 9d").succeeds();
    cluster.broker("b").stop();
    cluster.cli("log verify").arg(cluster.broker("b").directory()).succeeds();
}

#[test]
fn a_reset_reaches_every_queue_while_they_move() {
    start_move_cluster(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new("billing")).await.unwrap();
        send_orders(&client, 0..70).await;
        let reset = async {
            for offset in (1..9).cycle() {
                let all = admin.reset_offsets("billing", "orders", ResetTo::Offset(offset)).await;
                assert_eq!(all.unwrap(), order_queues().map(|queue| (queue, offset)));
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
    start_move_cluster(&[]).run(async |client| {
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("bills").queues(1).on_broker("b")).await.unwrap();
        let first = admin.plan_retirement("a", &[]).await.unwrap();
        let second = admin.plan_retirement("b", &[]).await.unwrap();
        admin.begin_moves(&first).await.unwrap();
        let error = admin.begin_moves(&second).await.unwrap_err();
        assert!(error.to_string().contains("broker a was drained"), "{error}");
        wait_for_moves(&client).await;
        assert_eq!(queue_hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn rocketmq_clients_commit_transactions_and_see_lag_after_a_retirement() {
    const HEARTBEAT: i64 = 34;
    const END_TRANSACTION: i64 = 37;
    const CHECK_TRANSACTION: i64 = 39;
    const CONSUME_STATS: i64 = 208;
    const SEND: i64 = 310;
    let mut cluster =
        start_move_cluster(&["--transaction-timeout=1s", "--transaction-check-interval=1s"]);
    for line in
        ["group create billing", "group reset billing -t orders --to first", "cluster retire a"]
    {
        cluster.cli(&format!("{line} --yes")).succeeds();
    }
    cluster.broker("a").stop();
    let gateway = cluster.add_gateway(&[]);
    let mut routes = RemotingTestClient::connect(gateway.address());
    // The first producer never reads a check-back.
    let [_hanging, mut producer] = ["1", "2"].map(|id| {
        let mut broker = routes.connect_to_broker("orders");
        let groups = serde_json::json!([{ "groupName": "shop" }]);
        let heartbeat = serde_json::json!({ "clientID": id, "producerDataSet": groups });
        assert_eq!(broker.call(HEARTBEAT, &[], heartbeat.to_string().as_bytes()).code, 0);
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
    let number = check.numeric_field("commitLogOffset").to_string();
    let commit = [("commitLogOffset", &*number), ("commitOrRollback", "8")];
    assert_eq!(producer.call(END_TRANSACTION, &commit, b"").code, 0);
    eventually("the broker of the retry topic reports the lag", || {
        let mut broker = routes.connect_to_broker("%RETRY%billing");
        let stats = broker.call(CONSUME_STATS, &[("consumerGroup", "billing")], b"");
        String::from_utf8_lossy(&stats.body).contains(r#""brokerOffset":1"#)
    });
}

#[test]
fn a_move_that_exceeds_max_groups_names_that_limit() {
    start_move_cluster(&["--max-groups=1"]).run(async |client| {
        let admin = client.admin();
        send_orders(&client, 0..7).await;
        admin.create_group(GroupSpec::new("audit")).await.unwrap();
        // Only `a` creates this group, because `b` is at its limit.
        assert!(admin.create_group(GroupSpec::new("billing")).await.is_err());
        admin.reset_offsets("billing", "orders", ResetTo::Last).await.unwrap();
        begin_move(&client, "b").await;
        until("the limit is named", async || {
            let mut reasons = admin.moves().await.unwrap().into_iter().flat_map(|it| it.waits_for);
            reasons.any(|it| it.contains("max_groups"))
        })
        .await;
        admin.delete_group("audit").await.unwrap();
        wait_for_moves(&client).await;
        assert_eq!(queue_hosts(&client).await, ["b", "b"]);
    });
}

#[test]
fn a_retirement_without_a_target_names_the_offline_brokers() {
    let cluster = start_move_cluster(&[]);
    cluster.run(async |client| move_to(&client, "b").await);
    cluster.broker("b").stop();
    cluster.cli("cluster retire a --yes").eventually(|output| {
        assert_eq!(output.code, Some(1));
        output.stderr.contains("(offline: b)")
    });
}

#[test]
fn a_plan_that_cannot_work_changes_nothing() {
    let mut cluster = start_move_cluster(&["--retention=1h", "--disk-free-bytes=900TiB"]);
    cluster.cli("config set b disk_free_percent=100").succeeds();
    add_slave(&mut cluster, "a", &[]);
    let reasons = ["minimum free space", "shorter retention", "fewer replicas"];
    cluster.cli("cluster retire a --yes").eventually(|output| {
        assert_eq!(output.code, Some(1));
        reasons.iter().all(|it| output.stderr.contains(it))
    });
    let forced = cluster.cli("cluster rebalance --topic orders --yes --force").output();
    assert_eq!(reasons.map(|it| forced.stderr.contains(it)), [true, false, false], "{forced:?}");
    assert!(cluster.cli("cluster retire a --to a").output().stderr.contains("no broker can take"));
    cluster.run(async |client| {
        assert!(client.admin().route("orders").await.unwrap().layout().is_none());
        assert!(!client.admin().shards("a").await.unwrap()[0].drained);
    });
}

#[test]
fn a_plan_is_rejected_if_a_slave_of_the_target_has_too_little_space() {
    let mut cluster = start_move_cluster(&[]);
    let full = ["--shards=3", "--disk-free-bytes=900TiB", "--disk-free-percent=100"];
    add_slave(&mut cluster, "b", &full);
    cluster.cli("cluster retire a --dry-run --force").eventually(|output| {
        output.code == Some(1) && output.stderr.contains("slave 1 of broker b would get")
    });
}

#[test]
fn a_plan_does_not_wait_for_a_frozen_slave_of_the_source() {
    let mut cluster = start_move_cluster(&[]);
    add_slave(&mut cluster, "a", &[]);
    cluster.block_on(async {
        let patient = cluster.client_builder().connect_timeout(HOUR).request_timeout(HOUR);
        let client = patient.connect().await.unwrap();
        let admin = client.admin();
        wait_for_brokers(&client, 3).await;
        cluster.replicas("a")[1].freeze();
        let plan = tokio::time::timeout(WAIT_TIMEOUT, admin.plan_moves(&order_queues(), "b")).await;
        cluster.replicas("a")[1].thaw();
        assert_eq!(plan.unwrap().unwrap().moves.len(), 2);
    });
}

#[test]
fn no_acknowledgement_waits_for_a_retired_broker_that_has_stopped() {
    let cluster = start_move_cluster(&[]);
    cluster.block_on(async {
        let client = cluster.client_builder().request_timeout(HOUR).connect().await.unwrap();
        let (popper, mut popped) = send_and_pop(&client, 4).await;
        let handle = popped.pop().unwrap().handle().to_string().parse().unwrap();
        cluster.cli("cluster retire a --yes").succeeds();
        cluster.broker("a").stop();
        let acknowledging = async {
            client.group_access("pops").ack(&handle).await.unwrap();
            popped.pop().unwrap().ack().await.unwrap();
            assert!(popper.ack_batch(popped).await.iter().all(Result::is_ok));
        };
        tokio::time::timeout(WAIT_TIMEOUT, acknowledging).await.unwrap();
        assert!(client.admin().lag("pops").await.unwrap().iter().all(|it| it.messages == 0));
    });
}

#[test]
fn a_group_that_is_deleted_during_a_move_stays_deleted() {
    for kind in [Import::Probe, Import::State] {
        let cluster = start_move_cluster(&[]);
        let target = cluster.broker("b");
        let proxy = TcpProxy::start(cluster.runtime(), target.address());
        target.set_flag("--advertise", proxy.address());
        target.stop_and_restart();
        let partition = proxy.partition();
        // The move must not depend on this timeout, because senders wait while the queue is frozen.
        cluster.cli("config set a move_freeze=1h").succeeds();
        partition.start_before_request(move |request| {
            request.header.opcode() == Some(Opcode::ImportRun)
                && read_table::<ImportRun<'_>>(request.table)
                    .is_ok_and(|it| it.kind() == kind && it.state().is_some_and(|s| !s.is_empty()))
        });
        cluster.run(async |client| {
            let admin = client.admin();
            send_orders(&client, 0..7).await;
            admin.create_group(GroupSpec::new("billing")).await.unwrap();
            admin.reset_offsets("billing", "orders", ResetTo::Last).await.unwrap();
            begin_move(&client, "b").await;
            until("the group's offsets are sent", async || partition.triggered_by().is_some())
                .await;
            admin.delete_group("billing").await.unwrap();
            partition.set(false);
            wait_for_moves(&client).await;
            assert_eq!(queue_hosts(&client).await, ["b", "b"]);
            let groups = admin.groups("").await.unwrap();
            assert!(groups.is_empty(), "{kind:?}: {groups:?}");
        });
    }
}
