//! `ringmq canary`: its commands, its refusals, and what operators see of a canary.

use super::dashboard::wait_for_text;
use ringmq::{Filter, GroupSpec, ListenerError, Message, PushConsumer, Record, SimpleConsumer};
use ringmq_schema::admin::{
    AlterGroup, AlterGroupArgs, DescribeGroup, DescribeGroupAnswer, DescribeGroupArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::split::GroupSplit;
use ringmq_test_kit::dashboard::start_dashboard;
use ringmq_test_kit::messages::{body_number, lag_total, send_messages};
use ringmq_test_kit::{
    CliCommand, Cluster, TestServer, WAIT_TIMEOUT, eventually, eventually_ok, last_release_bin_dir,
    sorted, until,
};
use ringmq_test_support::output::report_skipped;
use ringmq_tests::wire::WireClient;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::JoinHandle;

const STABLE: &str = "billing";
const CANARY: &str = "billing-canary";
const CREATE: &str = "canary create billing --as billing-canary --topic orders";

#[derive(Clone, Copy)]
enum Kind {
    Push,
    Pop,
}

enum Running {
    Push(PushConsumer),
    Pop(SimpleConsumer, JoinHandle<()>),
}

/// A consumer of `orders`, and the numbers of the messages that its listener was called with.
struct Instance {
    running: Running,
    seen: Arc<Mutex<Vec<u64>>>,
}

impl Instance {
    fn start(cluster: &Cluster, group: &str, kind: Kind) -> Instance {
        Instance::start_with(cluster, group, kind, Filter::all(), |_| Ok(()))
    }

    fn start_with(
        cluster: &Cluster,
        group: &str,
        kind: Kind,
        filter: Filter,
        outcome: fn(u64) -> Result<(), ListenerError>,
    ) -> Instance {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&seen);
        let listener = move |record: Record| {
            assert_eq!(record.topic(), "orders");
            sink.lock().unwrap().push(body_number(&record));
            std::future::ready(outcome(body_number(&record)))
        };
        let running = cluster.with_client(async |client| match kind {
            Kind::Push => {
                let consumer = client.push_consumer(group).subscribe("orders", filter);
                Running::Push(consumer.listen(listener).await.unwrap())
            }
            Kind::Pop => {
                let consumer = client.simple_consumer(group).subscribe("orders", filter);
                let consumer = consumer.build().await.unwrap();
                let shared = consumer.clone();
                let task = tokio::spawn(async move { shared.listen(4, listener).await.unwrap() });
                Running::Pop(consumer, task)
            }
        });
        Instance { running, seen }
    }

    /// Waits for as many calls as `expected` has numbers, and compares them.
    #[track_caller]
    fn assert_gets(&self, expected: impl IntoIterator<Item = u64>) {
        let expected = Vec::from_iter(expected);
        let mut seen = eventually_ok("the messages arrive", || {
            let mut seen = self.seen.lock().unwrap();
            let is_complete = seen.len() >= expected.len();
            is_complete.then(|| std::mem::take(&mut *seen)).ok_or_else(|| format!("{seen:?}"))
        });
        seen.sort_unstable();
        assert_eq!(seen, expected);
    }

    /// Closes it, and asserts that it got nothing since the last comparison.
    #[track_caller]
    fn close(self, cluster: &Cluster) {
        cluster.block_on(async {
            match self.running {
                Running::Push(consumer) => consumer.close(WAIT_TIMEOUT).await.unwrap(),
                Running::Pop(consumer, task) => {
                    consumer.close(WAIT_TIMEOUT).await.unwrap();
                    task.await.unwrap();
                }
            }
        });
        assert_eq!(*self.seen.lock().unwrap(), [0; 0]);
    }
}

/// The messages with odd numbers have the lane `canary`.
fn send(cluster: &Cluster, numbers: Range<u64>) {
    let message = |number: u64| {
        let message = Message::new("orders", number.to_string());
        let message = message.tag(if number % 10 == 9 { "new" } else { "old" });
        if number % 2 == 1 { message.property("lane", "canary") } else { message }
    };
    cluster.with_client(async |client| send_messages(client, numbers.map(message)).await);
}

fn even(numbers: Range<u64>) -> impl Iterator<Item = u64> {
    numbers.filter(|number| number % 2 == 0)
}

fn odd(numbers: Range<u64>) -> impl Iterator<Item = u64> {
    numbers.filter(|number| number % 2 == 1)
}

fn create(cluster: &Cluster) -> CliCommand {
    cluster.cli(CREATE).args(["--match", "lane = 'canary'"])
}

#[track_caller]
fn assert_state(command: CliCommand, state: &str) {
    assert_eq!(command.json()["canary"]["state"], state);
}

fn wait_until_consumed(cluster: &Cluster, group: &str) {
    cluster.with_client(async |client| {
        until("the group has no lag", async || lag_total(client, group).await == 0).await
    });
}

fn two_brokers() -> Cluster {
    Cluster::builder().brokers(&["a", "b"]).topic("orders", 2).start()
}

/// promise: canary
#[test]
fn the_canary_alone_gets_the_selected_messages_from_its_start_to_its_stop() {
    let cluster = two_brokers();
    let stable = Instance::start(&cluster, STABLE, Kind::Push);
    assert_state(create(&cluster), "created");
    assert_state(create(&cluster), "created");
    let canary = Instance::start(&cluster, CANARY, Kind::Pop);
    send(&cluster, 0..10);
    stable.assert_gets(0..10);

    for _ in 0..2 {
        assert_state(cluster.cli("canary start billing"), "running");
    }
    send(&cluster, 10..30);
    stable.assert_gets(even(10..30));
    canary.assert_gets(odd(10..30));
    let listed = &cluster.cli("canary ls").json()["canaries"][0];
    assert!(listed["canary_group"] == CANARY && listed["condition"] == "lane = 'canary'");
    let described = "billing-canary is a running canary of billing";
    for group in [STABLE, CANARY] {
        assert!(cluster.cli("group describe").arg(group).output().text().contains(described));
    }
    cluster.cli("canary rm billing --yes").fails_with(1, "not stopped");

    // The canary's next consumer starts at the end, and in queues that the last one never saw.
    wait_until_consumed(&cluster, CANARY);
    canary.close(&cluster);
    cluster.cli("topic alter orders --queues 4").succeeds();
    let lines = String::from_iter(odd(30..46).map(|number| format!("{number}\n")));
    cluster.cli("topic produce orders --property lane=canary").stdin(lines).succeeds();
    assert_eq!(cluster.with_client(async |client| lag_total(client, CANARY).await), 8);
    wait_until_consumed(&cluster, STABLE);
    cluster.wait_for_finding("canary_without_consumers", true);
    let dashboard = start_dashboard(&cluster, &[]);
    wait_for_text(&dashboard, "/", "has no consumer of orders");
    wait_for_text(&dashboard, "/groups/billing", described);
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    canary.assert_gets(odd(30..46));
    cluster.wait_for_finding("canary_without_consumers", false);

    for _ in 0..2 {
        assert_state(cluster.cli("canary stop billing"), "stopped");
    }
    send(&cluster, 50..60);
    stable.assert_gets(50..60);
    canary.close(&cluster);
    cluster.cli("canary rm billing").fails_with(2, "--yes");
    assert_eq!(cluster.cli("canary rm billing --yes").json()["removed"]["canary_group"], CANARY);
    cluster.cli("canary rm billing --yes").fails_with(3, "no canary");
    cluster.cli("group describe billing-canary").exits_with(3);
    assert_eq!(cluster.cli("canary ls").json()["canaries"], serde_json::json!([]));
    send(&cluster, 60..70);
    stable.assert_gets(60..70);
    assert_state(cluster.cli(CREATE).arg("--percent=5"), "created");
    stable.close(&cluster);
}

#[test]
fn a_command_that_could_lose_or_reorder_messages_is_refused() {
    let cluster = two_brokers();
    for line in ["topic create ledger --type fifo", "group create billing", "group create audit"] {
        cluster.cli(line).succeeds();
    }
    cluster.cli("group create ordered --orderly on").succeeds();
    Instance::start(&cluster, "busy", Kind::Push).close(&cluster);
    for (arguments, code, text) in [
        ("billing --as c --topic orders", 2, "--match"),
        ("billing --as c --topic orders --percent 0", 2, "--percent"),
        ("billing --as c --topic orders --percent 5 --match a=1", 2, "cannot be used with"),
        ("billing --as c --topic orders --match lane=", 2, "lane="),
        ("billing --as c --topic orders --match f()", 1, "cannot call a function"),
        ("billing --as billing --topic orders --percent 5", 1, "its own canary"),
        ("billing --as busy --topic orders --percent 5", 1, "consumes orders already"),
        ("billing --as c --topic ledger --percent 5", 1, "FIFO"),
        ("billing --as c --topic unknown --percent 5", 3, "unknown"),
        ("unknown --as c --topic orders --percent 5", 3, "unknown"),
        ("ordered --as c --topic orders --percent 5", 1, "orderly"),
    ] {
        cluster.cli(&format!("canary create {arguments}")).fails_with(code, text);
    }
    cluster.cli("group describe c").exits_with(3);
    cluster.cli("canary start billing").fails_with(3, "no canary");

    create(&cluster).succeeds();
    for (line, code, text) in [
        ("canary create billing --as c --topic orders --percent 5", 1, "has the canary"),
        ("canary create audit --as billing-canary --topic orders --percent 5", 1, "billing-canary"),
        ("canary create billing-canary --as c --topic orders --percent 5", 1, "only one split"),
        ("canary start billing-canary", 3, "canary of billing"),
        ("canary start billing --timeout 3s", 1, "has no consumer of orders"),
        ("group rm billing --yes", 1, "canary rm billing"),
        ("group rm billing-canary --yes", 1, "canary rm billing"),
        ("group alter billing --orderly on", 1, "neither can be orderly"),
    ] {
        cluster.cli(line).fails_with(code, text);
    }
    cluster.broker("b").stop();
    for verb in ["start", "stop", "rm --yes"] {
        cluster
            .cli(&format!("canary {verb} billing --timeout 3s"))
            .fails_with(5, "are unknown: b.");
    }
    assert_eq!(cluster.cli("canary ls").json()["canaries"][0]["state"], "created");
}

/// The canary fails in every way, and then has no consumer. The stable group wants only some messages.
fn assert_backlog_returns(stable_kind: Kind, canary_kind: Kind) {
    let cluster = two_brokers();
    let slow = GroupSpec::new(STABLE).retry_pauses([Duration::from_secs(3600)]);
    cluster.with_client(async |client| client.admin().create_group(slow).await.unwrap());
    let wanted = |number: &u64| number % 10 != 9;
    let stable =
        Instance::start_with(&cluster, STABLE, stable_kind, Filter::tags("old"), |_| Ok(()));
    create(&cluster).succeeds();
    let outcome = |number| match number {
        0..10 => Ok(()),
        10..20 => Err(ListenerError::dead_letter("broken")),
        _ => Err(ListenerError::Retry("broken".to_owned())),
    };
    let canary = Instance::start_with(&cluster, CANARY, canary_kind, Filter::all(), outcome);
    cluster.cli("canary start billing").succeeds();
    send(&cluster, 0..30);
    canary.assert_gets(odd(0..30));
    cluster.cli("dlq ls").eventually_json(|listed| listed["groups"][0]["messages"] == 5);
    canary.close(&cluster);
    send(&cluster, 30..40);
    stable.assert_gets(even(0..40));

    let stop = || cluster.cli("canary stop billing --return").json();
    assert_eq!(stop()["canary"]["returned_messages"], 12);
    stable.assert_gets(odd(10..40).filter(wanted));
    assert_eq!(stop()["canary"]["returned_messages"], 0);
    cluster.cli("canary rm billing --yes").succeeds();
    wait_until_consumed(&cluster, STABLE);
    stable.close(&cluster);
}

/// promise: canary
#[test]
fn the_messages_retries_and_dead_letters_of_a_push_canary_return_to_simple_consumers() {
    assert_backlog_returns(Kind::Pop, Kind::Push);
}

#[test]
fn the_messages_retries_and_dead_letters_of_a_popping_canary_return_to_push_consumers() {
    assert_backlog_returns(Kind::Push, Kind::Pop);
}

/// promise: canary
#[test]
fn a_return_includes_what_only_a_restarting_consumer_of_the_stable_group_wants() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let start = |group, tags| {
        Instance::start_with(&cluster, group, Kind::Push, Filter::tags(tags), |_| Ok(()))
    };
    let narrow = start(STABLE, "old");
    let wide = start(STABLE, "old || new");
    create(&cluster).succeeds();
    let canary = start(CANARY, "old || new");
    cluster.cli("canary start billing").eventually_succeeds();
    canary.close(&cluster);
    wide.close(&cluster);
    send(&cluster, 9..10);
    let stopped = cluster.cli("canary stop billing --return").json();
    assert_eq!(stopped["canary"]["returned_messages"], 1);
    narrow.assert_gets([9]);
    narrow.close(&cluster);
}

/// promise: canary
#[test]
fn a_canary_whose_filter_is_narrower_neither_starts_nor_consumes() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let start = |group, tags| {
        Instance::start_with(&cluster, group, Kind::Push, Filter::tags(tags), |_| Ok(()))
    };
    cluster.cli("group create billing").succeeds();
    create(&cluster).succeeds();
    let narrow = start(CANARY, "old");
    let start_canary = cluster.cli("canary start billing --timeout 1s");
    start_canary.eventually(|it| it.stderr.contains("that of billing is unknown"));
    let stable = start(STABLE, "old || new");
    start_canary.eventually(|it| it.stderr.contains("would reach neither group"));
    narrow.close(&cluster);

    let wide = start(CANARY, "*");
    cluster.cli("canary start billing").eventually_succeeds();
    wide.close(&cluster);
    send(&cluster, 0..10);
    stable.assert_gets(even(0..10));
    for consume in ["topic consume orders --group", "group pop --topic orders --ack"] {
        let command = cluster.cli(&format!("{consume} {CANARY} --tags old"));
        command.fails_with(1, "would reach neither group");
    }
    let canary = start(CANARY, "new || old");
    canary.assert_gets(odd(0..10));
    canary.close(&cluster);
    stable.close(&cluster);
}

#[test]
fn nothing_is_returned_to_pull_consumers() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let _stable = cluster.cli("topic consume orders --group billing --follow").spawn();
    cluster.cli("group members billing").eventually_prints("orders");
    create(&cluster).succeeds();
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    cluster.cli("canary start billing").succeeds();
    canary.close(&cluster);
    send(&cluster, 1..2);
    cluster.cli("canary stop billing --return").fails_with(1, "pull consumers");

    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    canary.assert_gets([1]);
    cluster.cli("canary stop billing").succeeds();
    canary.close(&cluster);
    cluster.cli("canary rm billing --yes").eventually_succeeds();
}

/// Takes the next step of the split on one broker, as a command that is then killed.
fn take_one_step(broker: &TestServer, bound_ms: i64) {
    let mut wire = WireClient::connect(broker.address(), 0).unwrap();
    let described = wire.call(Opcode::DescribeGroup, 0, &[], |fbb| {
        let name = Some(fbb.create_string(STABLE));
        DescribeGroup::create(fbb, &DescribeGroupArgs { name })
    });
    let table = described.unwrap().table;
    let split = read_table::<DescribeGroupAnswer<'_>>(&table).unwrap().split().unwrap();
    let split = GroupSplit::read(split).unwrap().with_bound(bound_ms);
    eventually("the step is taken", || {
        let altered = wire.call(Opcode::AlterGroup, 0, &[], |fbb| {
            let (name, split) = (Some(fbb.create_string(STABLE)), Some(split.write(fbb)));
            AlterGroup::create(fbb, &AlterGroupArgs { name, settings: None, split })
        });
        altered.unwrap().status == Status::Ok
    });
}

/// promise: canary
#[test]
fn an_interrupted_command_duplicates_messages_until_it_is_repeated() {
    let cluster = Cluster::single().topic("orders", 2).start();
    let stable = Instance::start(&cluster, STABLE, Kind::Push);
    create(&cluster).succeeds();
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    take_one_step(cluster.first_broker(), 1);
    send(&cluster, 0..10);
    canary.assert_gets(odd(0..10));
    stable.assert_gets(0..10);
    cluster.wait_for_finding("repeat `ringmq canary start billing`", true);
    let repeated = cluster.cli("canary start billing").exits_with(0);
    assert!(repeated.stderr.contains("both groups may get"), "{repeated:?}");
    assert_state(cluster.cli("canary start billing"), "running");
    send(&cluster, 10..20);
    canary.assert_gets(odd(10..20));
    stable.assert_gets(even(10..20));

    // The stable group skips more messages before it learns that its window has closed.
    wait_until_consumed(&cluster, CANARY);
    canary.close(&cluster);
    send(&cluster, 20..30);
    stable.assert_gets(even(20..30));
    wait_until_consumed(&cluster, STABLE);
    take_one_step(cluster.first_broker(), 2);
    cluster.wait_for_finding("repeat `ringmq canary stop billing`", true);
    let stop = cluster.cli("canary stop billing").spawn();
    stop.wait_for_output("waiting for billing-canary, which has 5 messages");
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    assert_eq!(stop.wait_for_exit(), Some(0));
    canary.assert_gets(odd(20..30));
    cluster.wait_for_finding("canary_unfinished", false);
    canary.close(&cluster);
    stable.close(&cluster);
}

/// A message from a clock that was ahead lets the canary's window end after the stable group's.
#[test]
fn a_stop_waits_for_the_end_of_the_canarys_window_or_warns_of_it() {
    let cluster = Cluster::single().topic("orders", 2).start();
    let stable = Instance::start(&cluster, STABLE, Kind::Push);
    create(&cluster).succeeds();
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    let stop_with_overlap = |overlap_ms: i64| {
        let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        for bound_ms in [now_ms, now_ms, now_ms, now_ms + overlap_ms] {
            take_one_step(cluster.first_broker(), bound_ms);
        }
        cluster.cli("canary stop billing").exits_with(0)
    };
    stop_with_overlap(5_000);
    send(&cluster, 0..10);
    stable.assert_gets(0..10);

    let stopped = stop_with_overlap(3_600_000);
    assert!(stopped.stderr.contains("both groups may get"), "{stopped:?}");
    send(&cluster, 10..20);
    stable.assert_gets(10..20);
    canary.assert_gets(odd(10..20));
    canary.close(&cluster);
    stable.close(&cluster);
}

/// promise: canary
#[test]
fn messages_stay_with_their_group_when_their_queues_move_to_a_new_broker() {
    let mut cluster = Cluster::builder().broker("a").topic("orders", 2).start();
    Instance::start(&cluster, STABLE, Kind::Push).close(&cluster);
    create(&cluster).succeeds();
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    send(&cluster, 0..10);
    cluster.cli("canary start billing").succeeds();
    canary.close(&cluster);
    send(&cluster, 10..20);
    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    cluster.cli("cluster retire a --yes").eventually_succeeds();
    send(&cluster, 20..30);
    let canary = Instance::start(&cluster, CANARY, Kind::Pop);
    canary.assert_gets(odd(10..30));
    cluster.cli("canary stop billing").succeeds();
    canary.close(&cluster);

    let remove = cluster.cli("canary rm billing --yes");
    remove.fails_with(1, "has not passed the canary's messages");
    let stable = Instance::start(&cluster, STABLE, Kind::Push);
    stable.assert_gets((0..10).chain(even(10..30)));
    remove.succeeds();
    stable.close(&cluster);
}

#[test]
fn a_team_runs_its_own_canary_and_cannot_name_the_group_of_another() {
    let cluster = Cluster::single().administrator().topic("orders", 1).start();
    cluster.create_user("team", &[]);
    for rule in ["all --group billing*", "subscribe --topic orders", "get --topic orders"] {
        cluster.cli(&format!("acl create team --allow {rule}")).succeeds();
    }
    cluster.cli_as("team", "group create billing").eventually_succeeds();
    let foreign = "canary create billing --as audit --topic orders --percent 5";
    cluster.cli_as("team", foreign).exits_with(4);
    assert_state(cluster.cli_as("team", CREATE).arg("--percent=100"), "created");
    let client = cluster.block_on(cluster.connect_as("team")).unwrap();
    let [stable, canary] = [STABLE, CANARY].map(|group| {
        let consumer = client.simple_consumer(group).subscribe("orders", Filter::all());
        cluster.block_on(consumer.build()).unwrap()
    });
    cluster.cli_as("team", "canary start billing").succeeds();
    cluster.block_on(canary.close(WAIT_TIMEOUT)).unwrap();
    send(&cluster, 0..3);
    assert!(cluster.block_on(stable.receive(32, Duration::from_millis(100))).unwrap().is_empty());
    let stopped = cluster.cli_as("team", "canary stop billing --return").json();
    assert_eq!(stopped["canary"]["returned_messages"], 3);
    assert_eq!(cluster.block_on(stable.receive(32, WAIT_TIMEOUT)).unwrap().len(), 3);
    cluster.cli_as("team", "canary rm billing --yes").succeeds();
}

#[test]
fn a_canary_works_during_an_upgrade_and_with_clients_of_the_last_release() {
    let Some(release) = last_release_bin_dir() else {
        return report_skipped("TEST_RELEASED_PROGRAMS is not set");
    };
    let cluster = Cluster::builder().release(&release).brokers(&["a", "b"]).topic("orders", 2);
    let cluster = cluster.start();
    cluster.cli("group create billing").succeeds();
    let upgrade = |server: &TestServer| {
        server.use_release(None);
        server.stop_and_restart();
        cluster.wait_for_registrations();
    };
    upgrade(&cluster.name_servers()[0]);
    upgrade(cluster.broker("a"));
    create(&cluster).eventually_succeeds();
    let canary = Instance::start(&cluster, CANARY, Kind::Push);
    cluster.cli("canary start billing").succeeds();
    canary.close(&cluster);

    let old = |line: &str| {
        let mut command = std::process::Command::new(release.join("ringmq"));
        command.args(["--namesrv", cluster.namesrv()]).args(line.split(' '));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let lines = String::from_utf8(output.stdout).unwrap();
        sorted(lines.lines().filter_map(|it| it.parse::<u64>().ok()))
    };
    old("group alter billing --max-attempts 3");
    send(&cluster, 0..10);
    assert_eq!(old("topic consume orders --group billing"), Vec::from_iter(even(0..10)));
    assert_eq!(old("topic consume orders --group billing-canary"), Vec::from_iter(odd(0..10)));
}
