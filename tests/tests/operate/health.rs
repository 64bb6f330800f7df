//! `doctor`, `cluster status` and the dashboard agree on the health of brokers and replica sets.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::dashboard::{fetch_page, unescape_html, wait_for_text};
use crate::replication::replicas::{start_replica_set, wait_until_in_sync};
use ringmq::{ConsumeFrom, Filter, GroupSettings, GroupSpec, Message, ResetTo, TopicSpec};
use ringmq_schema::admin::{QueryBrokerAnswer, QueryBrokerAnswerArgs, Setting, SettingArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::controller::{RegisterReplica, RegisterReplicaArgs, ShardLog};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::corruption;
use ringmq_tests::elections::free_address;
use ringmq_tests::replica_set::{FIRST_SET, ServerId, SupervisedCluster};
use ringmq_tests::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, eventually_ok, until};
use ringmq_tests::wire::WireClient;
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Runs `ringmq` commands and dashboards against the cluster at these name servers.
pub(super) struct OperatorCli(pub(super) String);

impl OperatorCli {
    /// Runs a command. Returns its exit code, standard output and standard error.
    pub(super) fn run(&self, line: &str) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "--timeout", "3s"]).args(line.split(' '));
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    /// Waits until a command has this exit code and prints this text. Returns all that it printed.
    pub(super) fn wait_for_output(&self, line: &str, code: i32, text: &str) -> String {
        let mut output = String::new();
        eventually_ok(&format!("`{line}` exits with {code} and says {text:?}"), || {
            let (exit_code, out, error) = self.run(line);
            output = out + &error;
            if exit_code == Some(code) && output.contains(text) {
                Ok(())
            } else {
                Err(output.clone())
            }
        });
        output
    }

    /// The findings of `doctor` that need attention, except those about the test's host.
    fn actionable_doctor_findings(&self) -> Result<Vec<Value>, String> {
        let (code, out, error) = self.run("doctor -o json");
        let document: Value = serde_json::from_str(&out).map_err(|_| error)?;
        let mut all = document["doctor"]["findings"].as_array().unwrap().clone();
        all.retain(|finding| finding["urgency"] != "note");
        assert_eq!(code, Some(i32::from(!all.is_empty())), "{out}");
        all.retain(|finding| finding["kind"] != "host");
        Ok(all)
    }

    /// Waits for a finding of `doctor`.
    pub(super) fn wait_for_finding(&self, kind: &str, subject: &str) -> Value {
        let mut found = None;
        eventually_ok(&format!("doctor finds {kind} of {subject}"), || {
            let all = self.actionable_doctor_findings()?;
            found = all.iter().find(|it| it["kind"] == kind && it["subject"] == subject).cloned();
            if found.is_some() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        found.unwrap()
    }

    fn wait_until_healthy(&self) {
        eventually_ok("doctor finds nothing", || {
            let all = self.actionable_doctor_findings()?;
            if all.is_empty() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        self.wait_for_output("cluster status", 0, "master");
    }

    fn start_dashboard(&self, extra_args: &[&str]) -> ServerProcess {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "dashboard", "--port=0"]).args(extra_args);
        ServerProcess::try_run("dashboard", command).unwrap()
    }
}

/// Starts one more broker of a replica set, in a directory of its own.
fn add_replica(cluster: &mut TestCluster, set: &str, flags: &[&str]) {
    let data_dir = cluster.directory().join(format!("replica-{}", cluster.options.len()));
    cluster.add_broker(BrokerOptions { data_dir, ..cluster.broker_options(set, flags) });
}

fn send_messages(cluster: &TestCluster, topic: &str, count: usize) {
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for _ in 0..count {
            let _ = producer.send(Message::new(topic, "body")).await.unwrap();
        }
    });
}

#[test]
fn a_master_that_was_replaced_is_offline_and_a_set_without_one_is_critical() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    set.start_all();
    let operator = OperatorCli(set.namesrv());
    let dashboard = operator.start_dashboard(&[]);
    operator.wait_for_output("topic create orders", 0, "orders");
    operator.wait_until_healthy();

    let old = set.wait_until_in_sync();
    let backup = dir.path().join("backup");
    set.back_up(ServerId::Replica(old), &backup);
    operator.wait_for_output("topic produce orders --count 20", 0, "");
    set.kill(&[ServerId::Replica(old)]);
    let name = format!("{FIRST_SET} (slave {old})");
    operator.wait_for_finding("broker_offline", &name);
    operator.wait_for_output("cluster status", 5, &format!("{name} is offline"));
    let html = wait_for_text(&dashboard, "/", &format!("{name}: offline"));
    assert!(html.contains(&format!("{FIRST_SET}, replica {old}")), "{html}");

    // The former master is restored from an old backup, returns as a slave, and catches up.
    corruption::copy_directory(&backup, &set.directory(ServerId::Replica(old)));
    set.start_or_resume(ServerId::Replica(old));
    set.wait_until_in_sync();
    operator.wait_until_healthy();

    // One replica that has restarted cannot be elected while the others are offline.
    set.kill(&[0, 1, 2].map(ServerId::Replica));
    corruption::copy_directory(&backup, &set.directory(ServerId::Replica(old)));
    set.start_or_resume(ServerId::Replica(old));
    assert_eq!(operator.wait_for_finding("no_master", FIRST_SET)["urgency"], "critical");
    operator.wait_for_output("cluster status", 5, "it has no master");
    wait_for_text(&dashboard, "/", &format!("The lag on {FIRST_SET} is unknown"));
    let forget_set = format!("cluster forget {FIRST_SET}`");
    eventually("nobody is to forget a set that has a running replica", || {
        operator
            .actionable_doctor_findings()
            .is_ok_and(|all| !format!("{all:?}").contains(&forget_set))
    });
}

#[test]
fn a_name_server_that_missed_a_failover_makes_no_broker_offline() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    set.start_all();
    let operator = OperatorCli(set.namesrv());
    operator.wait_until_healthy();
    let frozen = ServerId::NameServer(2);
    set.process(frozen).freeze();
    let old = set.wait_until("there is a master", |set| set.master());
    set.kill(&[ServerId::Replica(old)]);
    set.wait_until("another one is elected", |set| match set.master()? {
        master if master == old => Err("not yet".to_owned()),
        _ => Ok(()),
    });
    set.start_or_resume(ServerId::Replica(old));
    set.wait_until_in_sync();
    operator.wait_for_finding("name_server", &set.address(frozen).to_string());
    set.process(frozen).thaw();
    operator.wait_until_healthy();
    let status: Value =
        serde_json::from_str(&operator.wait_for_output("cluster status -o json", 0, "master"))
            .unwrap();
    assert_eq!(status["brokers"].as_array().unwrap().len(), 3, "{status}");
    let dashboard = operator.start_dashboard(&[]);
    wait_for_text(&dashboard, "/brokers", "1 master, online.<");
}

#[test]
fn a_slave_that_returned_as_the_master_is_not_to_be_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_replica_set(dir.path(), "async_master");
    let second = ringmq_tests::server::start_namesrv("second");
    let both = OperatorCli(format!("{};{}", cluster.namesrv(), second.address()));
    // The second name server sees the slave leave, and never learns of its promotion.
    cluster.stop_broker(1);
    cluster.options[1].namesrv.push(second.address());
    cluster.restart(1);
    OperatorCli(second.address().to_string()).wait_for_output("cluster brokers", 0, "slave");
    cluster.kill_broker(1);
    cluster.options[1].namesrv.pop();
    cluster.restart(1);
    cluster.run(async |client| wait_until_in_sync(&client).await);
    let first = OperatorCli(cluster.namesrv());
    first.wait_for_output(&format!("cluster demote {FIRST_SET}"), 0, "");
    first.wait_for_output(&format!("cluster promote {FIRST_SET} --number 1 --force"), 0, "");
    let stale = cluster.runtime().block_on(async {
        let client = ringmq::Client::connect(both.0.as_str()).await.unwrap();
        until("both respond", async || !client.admin().brokers_away().await.unwrap().is_empty())
            .await;
        client.admin().brokers_away().await.unwrap()
    });
    assert_eq!(stale[0].address, cluster.broker_at(1).address().to_string());
    both.wait_until_healthy();
}

#[test]
fn one_of_two_replica_sets_has_no_master() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_replica_set(dir.path(), "async_master");
    cluster.add_broker(cluster.broker_options("broker-b", &[]));
    add_replica(&mut cluster, "broker-b", &["--role=slave", "--broker-id=1"]);
    let operator = OperatorCli(cluster.namesrv());
    let dashboard = operator.start_dashboard(&[]);
    operator.wait_for_output("cluster status", 0, "broker-b  slave 1");
    operator.wait_for_output("topic create orders --queues 1", 0, "broker-b");
    send_messages(&cluster, "orders", 4);
    operator.wait_for_output("topic consume orders --group billing --from first", 0, "body");
    operator.wait_until_healthy();
    wait_for_text(&dashboard, "/", "No group is lagging");

    operator.wait_for_output("cluster demote broker-b", 0, "");
    let finding = operator.wait_for_finding("no_master", "broker-b");
    assert_eq!(finding["urgency"], "critical");
    assert!(finding["advice"].as_str().unwrap().contains("cluster promote broker-b"), "{finding}");
    let status = operator.wait_for_output("cluster status", 5, "broker-b: it has no master");
    assert!(status.contains("in sync"), "the other set is shown: {status}");
    let html = wait_for_text(&dashboard, "/", "The lag on broker-b is unknown");
    assert!(html.contains("broker-b: it has no master"), "{html}");
    operator.wait_for_output("group ls -o wide", 0, "at least 0");
    operator.wait_for_output("cluster promote broker-b --number 0", 0, "");
    operator.wait_until_healthy();

    cluster.kill_broker(2);
    let advice = operator.wait_for_finding("broker_offline", "broker-b")["advice"].to_string();
    assert!(advice.contains("promote") && !advice.contains("forget"), "{advice}");
    let groups: Value = serde_json::from_str(&operator.run("group ls -o json").1).unwrap();
    assert_eq!(groups["brokers_away"][0], "broker-b", "{groups}");
    assert_eq!(groups["groups"][0]["lag_is_at_least"], true, "{groups}");

    // While a master is frozen, the state of its slave is unknown.
    cluster.broker_at(0).freeze();
    let (code, out, _) = operator.run("cluster status");
    assert!(code == Some(5) && !out.contains("in sync"), "{out}");
    cluster.broker_at(0).thaw();
}

#[test]
fn a_master_restored_from_an_old_backup_needs_attention() {
    for is_slave_online in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = start_replica_set(dir.path(), "sync_master");
        let operator = OperatorCli(cluster.namesrv());
        let data_dir = cluster.options[0].data_dir.clone();
        let backup = dir.path().join("backup");
        cluster.run(async |client| wait_until_in_sync(&client).await);
        // The logs then differ in only one of the two shards.
        operator.wait_for_output("topic create orders --queues 1", 0, "orders");
        send_messages(&cluster, "orders", 4);
        operator.wait_for_output(
            &format!("log copy {} {}", data_dir.display(), backup.display()),
            0,
            "",
        );
        send_messages(&cluster, "orders", 16);
        operator.wait_until_healthy();
        cluster.kill_broker(0);
        corruption::wait_until_unlocked(&data_dir);
        corruption::copy_directory(&backup, &data_dir);
        if is_slave_online {
            let started =
                ServerProcess::try_start(FIRST_SET, "ringmq-broker", &cluster.options[0].args());
            assert!(started.is_err(), "{started:?}");
            operator.wait_for_output("doctor", 1, "cluster promote");
            operator.wait_for_output("cluster status", 5, "cluster promote");
        } else {
            cluster.kill_broker(1);
            cluster.restart(0);
            cluster.restart(1);
            eventually("it refuses", || cluster.broker_at(1).log().contains("their last copy"));
            operator.wait_for_finding("not_replicating", &format!("{FIRST_SET} (slave 1)"));
            operator.wait_for_output("cluster status", 1, "it does not replicate");
            operator.wait_for_output("doctor", 1, "may have the last copy");
            let log = cluster.broker_at(1).log();
            assert!(log.matches("their last copy").count() <= 2, "each shard warns once: {log}");
        }
    }
}

#[test]
fn a_replica_registered_only_with_the_controller_needs_attention() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(dir.path());
    set.start_all();
    let operator = OperatorCli(set.namesrv());
    let first = ServerId::Replica(0);
    set.kill(&[first]);
    set.wait_until("another one is elected", |set| match set.master()? {
        0 => Err("not yet".to_owned()),
        _ => Ok(()),
    });
    let servers = ServerId::NAME_SERVERS.map(|server| set.address(server));
    let address = set.address(first).to_string();
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    // Registers only with the controller, like a replica that waits with an empty disk.
    std::thread::spawn(move || {
        let mut wires =
            servers.map(|server| WireClient::connect(server, frame::ANY_SHARD).unwrap());
        while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
            for wire in &mut wires {
                let _ = wire.call(Opcode::RegisterReplica, 0, &[], |fbb| {
                    let args = RegisterReplicaArgs {
                        set: Some(fbb.create_string(FIRST_SET)),
                        id: 1,
                        run: 1,
                        address: Some(fbb.create_string(&address)),
                        cluster: Some(fbb.create_string("default")),
                        shards: Some(fbb.create_vector(&[ShardLog::new(0, 0)])),
                        ..Default::default()
                    };
                    RegisterReplica::create(fbb, &args)
                });
            }
        }
    });
    let text = format!("{FIRST_SET} (slave 0): it is not registered with the name servers");
    operator.wait_for_output("doctor", 1, &text);
    operator.wait_for_output("cluster status", 5, &text);
    wait_for_text(&operator.start_dashboard(&[]), "/", &text);
}

#[test]
fn a_loss_is_reported_until_it_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &["a", "b"], &[]);
    let operator = OperatorCli(cluster.namesrv());
    cluster
        .run(async |client| client.admin().create_topic(TopicSpec::new("orders")).await.unwrap());
    cluster.stop_broker(1);
    std::fs::remove_dir_all(&cluster.options[1].data_dir).unwrap();
    cluster.start(1);
    operator.wait_for_output(
        "cluster status",
        1,
        "b: it came back without the messages of 1 topic",
    );
    operator.wait_for_finding("messages_lost", "b");
    cluster.stop_broker(1);
    cluster.restart(1);
    operator.wait_for_output("cluster status", 1, "b: it has a different data directory");
    operator.wait_for_output("cluster forget b --force", 0, "");
    operator.wait_until_healthy();
}

/// Responds to `Hello`, and to any other request with the report of a broker whose disk is full.
fn serve_as_full_disk_broker(mut stream: TcpStream) -> std::io::Result<()> {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        while let Ok(Some(request)) = frame::parse(&received, u32::MAX) {
            let header = request.header;
            let mut out = Vec::new();
            let opcode = header.opcode.get();
            let correlation = header.correlation.get();
            if opcode == Opcode::Hello.code() {
                FrameBuilder::new().response(&mut out, opcode, correlation, 0, |fbb| {
                    let broker = Some(fbb.create_string(FIRST_SET));
                    let cluster = Some(fbb.create_string("default"));
                    let args = HelloAnswerArgs {
                        version: 1,
                        shards: 2,
                        broker_id: 2,
                        ..Default::default()
                    };
                    HelloAnswer::create(fbb, &HelloAnswerArgs { cluster, broker, ..args })
                });
            } else {
                FrameBuilder::new().response(&mut out, opcode, correlation, 0, |fbb| {
                    let key = Some(fbb.create_string("segment_bytes"));
                    let value = Some(fbb.create_string("1 MiB"));
                    let size =
                        Setting::create(fbb, &SettingArgs { key, value, ..Default::default() });
                    let args = QueryBrokerAnswerArgs {
                        version: Some(fbb.create_string(env!("CARGO_PKG_VERSION"))),
                        settings: Some(fbb.create_vector(&[size])),
                        metrics: Some(fbb.create_string("ringmq_disk_free_bytes 4096\n")),
                        ..Default::default()
                    };
                    QueryBrokerAnswer::create(fbb, &args)
                });
            }
            let length = header.length.get() as usize;
            received.drain(..length);
            stream.write_all(&out)?;
        }
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}

#[test]
fn a_slave_with_a_full_disk_fails_the_status() {
    // Only root can make a small disk, so the slave advertises a server that reports one.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = format!("--advertise={}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve_as_full_disk_broker(stream));
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &[FIRST_SET], &[]);
    let flags = ["--role=slave", "--broker-id=1", &advertise];
    add_replica(&mut cluster, FIRST_SET, &flags);
    let operator = OperatorCli(cluster.namesrv());
    let slave = format!("{FIRST_SET} (slave 1)");
    let text = format!("{slave}: its disk is full: 4.0 KiB are free");
    operator.wait_for_output("cluster status", 1, &text);
    assert_eq!(operator.wait_for_finding("slave_full", &slave)["urgency"], "critical");
    wait_for_text(&operator.start_dashboard(&[]), "/", &text);
}

#[test]
fn no_replica_is_in_sync_while_two_claim_to_be_the_master() {
    let dir = tempfile::tempdir().unwrap();
    let namesrv = ringmq_tests::server::start_namesrv("names");
    let address = free_address(9);
    let mut cluster = TestCluster::from_name_servers(dir.path(), vec![namesrv]);
    let operator = OperatorCli(address.to_string());
    // Each broker becomes a master with its own messages, and finds the controller when that
    // starts.
    for (number, messages) in [(0, 2), (1, 40)] {
        let id = format!("--broker-id={number}");
        let topic = format!("topic-{number}");
        add_replica(&mut cluster, FIRST_SET, &[&id]);
        OperatorCli(cluster.namesrv()).wait_for_output(&format!("topic create {topic}"), 0, &topic);
        send_messages(&cluster, &topic, messages);
        cluster.stop_broker(number);
        cluster.options[number].namesrv = vec![address];
    }
    let args = [
        format!("--listen={address}"),
        "--controller=1".to_owned(),
        format!("--data-dir={}", dir.path().join("controller").display()),
        "--http-listen=off".to_owned(),
    ];
    let _rivals = [0, 1].map(|number| {
        let mut command = Command::new(binary("ringmq-broker"));
        command.args(cluster.options[number].args());
        ServerProcess::spawn("rival", command).unwrap()
    });
    let _controller = ServerProcess::start("controller", "ringmq-namesrv", &args);
    eventually_ok("both are rivals", || {
        let output =
            operator.wait_for_output("cluster controller", 5, "two brokers claim to be its master");
        assert!(!output.contains("in sync"), "{output}");
        if output.matches(" rival ").count() == 2 { Ok(()) } else { Err(output) }
    });
    let output = operator.run("cluster controller -o json").1;
    assert!(!output.contains("\"in_sync\": true"), "{output}");
    let status = operator.wait_for_output("cluster status", 5, "two brokers claim");
    assert!(!status.contains("in sync"), "{status}");
    operator.wait_for_finding("no_master", FIRST_SET);
}

#[test]
fn doctor_and_the_dashboard_agree_on_a_lagging_slave() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["--listen=127.0.0.1:0", "--http-listen=off", "--expiry=5m"].map(str::to_owned);
    let names = ServerProcess::start("names", "ringmq-namesrv", &names);
    let mut cluster = TestCluster::from_name_servers(dir.path(), vec![names]);
    cluster.add_broker(cluster.broker_options(FIRST_SET, &[]));
    add_replica(&mut cluster, FIRST_SET, &["--role=slave", "--broker-id=1"]);
    let operator = OperatorCli(cluster.namesrv());
    let slave = format!("{FIRST_SET} (slave 1)");
    operator.wait_for_output("topic create orders", 0, "orders");
    cluster.run(async |client| wait_until_in_sync(&client).await);
    cluster.broker_at(1).freeze();
    send_messages(&cluster, "orders", 1);
    let behind = operator.wait_for_finding("slave_behind", &slave);
    assert_eq!(behind["runbook"], "RingmqSlaveBehind");
    wait_for_text(&operator.start_dashboard(&[]), "/", "behind its master");
    cluster.broker_at(1).thaw();
}

#[test]
fn a_new_group_is_not_reported_as_idle_for_a_day() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| client.admin().create_group("billing").await.unwrap());
    let dashboard = OperatorCli(cluster.namesrv()).start_dashboard(&[]);
    wait_for_text(&dashboard, "/groups", "billing");
    let html = fetch_page(&dashboard, "/");
    assert!(!html.contains("for a day") && html.contains("billing"), "{html}");
}

#[test]
fn commands_in_findings_and_causes_run_in_a_shell() {
    const GROUP: &str = "a%b|c";
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    let operator = OperatorCli(cluster.namesrv());
    cluster.run(async |client| {
        let admin = client.admin();
        let topic = TopicSpec::new("orders").queues(1);
        admin.create_topic(topic).await.unwrap();
        let mut settings = GroupSettings::default();
        settings.max_attempts = 1;
        admin.create_group(GroupSpec::new(GROUP).settings(settings)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "body")).await.unwrap();
        let consumer = client.push_consumer(GROUP).from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all());
        let consumer = consumer.listen(|_| async { Err::<(), _>("no") }).await.unwrap();
        let has_dead_letter = async || {
            let stats = admin.topic_stats(&format!("%DLQ%{GROUP}")).await.unwrap_or_default();
            stats.iter().any(|queue| queue.max_offset > 0)
        };
        until("it is a dead letter", has_dead_letter).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    let run = |text: &str| {
        let command = text.split("`ringmq ").nth(1).unwrap().split('`').next().unwrap();
        let line = format!("{} --namesrv {} {command}", binary("ringmq").display(), operator.0);
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    };
    let advice =
        operator.wait_for_finding("dead_letters", GROUP)["advice"].as_str().unwrap().to_owned();
    run(&advice);
    let html = wait_for_text(&operator.start_dashboard(&[]), "/", "1 dead letter");
    let text = unescape_html(&html.replace("<code>", "`").replace("</code>", "`"));
    assert!(text.contains(&advice), "{html}");

    cluster.run(async |client| {
        let release = Arc::new(Semaphore::new(0));
        let waiting = Arc::clone(&release);
        let consumer = client.push_consumer(GROUP).subscribe("orders", Filter::all());
        let consumer = consumer.listen(move |_| {
            let waiting = Arc::clone(&waiting);
            async move { waiting.acquire().await.map(drop) }
        });
        let consumer = consumer.await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "waits")).await.unwrap();
        tokio::task::block_in_place(|| {
            operator.wait_for_output(&format!("group alter {GROUP} --consume off"), 0, "");
            let describe = format!("group describe {GROUP} --late-after 1ms");
            run(&operator.wait_for_output(&describe, 0, "Consumption is disabled"));
        });
        release.add_permits(1);
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_group_with_many_topics_does_not_widen_every_row_of_the_list() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_group("all").await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for topic in (0..12).map(|number| format!("topic-{number}")) {
            admin.create_topic(TopicSpec::new(topic.as_str()).queues(1)).await.unwrap();
            let _ = producer.send(Message::new(topic.as_str(), "body")).await.unwrap();
            admin.reset_offsets("all", &topic, ResetTo::First).await.unwrap();
        }
    });
    let operator = OperatorCli(cluster.namesrv());
    operator.wait_for_output("group ls -o wide", 0, " and 2 more");
    let groups: Value = serde_json::from_str(&operator.run("group ls -o json").1).unwrap();
    assert_eq!(groups["groups"][0]["topics"].as_array().unwrap().len(), 12, "{groups}");
}

#[test]
fn an_offline_slave_is_not_blamed_for_a_groups_lag() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_replica_set(dir.path(), "async_master");
    let operator = OperatorCli(cluster.namesrv());
    cluster.run(async |client| {
        wait_until_in_sync(&client).await;
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "waits")).await.unwrap();
        client.admin().create_group("g").await.unwrap();
        client.admin().reset_offsets("g", "orders", ResetTo::First).await.unwrap();
    });
    cluster.kill_broker(1);
    operator.wait_for_output("cluster status", 5, "(slave 1) is offline");
    cluster.run(async |client| {
        let idle = client.pull_consumer("g").subscribe("orders", Filter::all());
        let idle = idle.from(ConsumeFrom::First).build().await.unwrap();
        tokio::task::block_in_place(|| {
            eventually("the lag has a cause", || {
                let (_, out, _) = operator.run("group describe g --late-after 1ms -o json");
                assert!(!out.contains("has not responded"), "{out}");
                serde_json::from_str::<Value>(&out).is_ok_and(|json| json["cause"].is_string())
            });
        });
        idle.close(WAIT_TIMEOUT).await.unwrap();
    });
}
