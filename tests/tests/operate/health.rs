//! `doctor`, `cluster status` and the dashboard tell the same truth about brokers and replica sets.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::dashboard::{page, unescaped, wait_for};
use crate::replication::replicas::{in_sync, replica_set};
use ringmq::{ConsumeFrom, Filter, GroupSettings, GroupSpec, Message, ResetTo, TopicSpec};
use ringmq_schema::admin::{QueryBrokerAnswer, QueryBrokerAnswerArgs, Setting, SettingArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::controller::{RegisterReplica, RegisterReplicaArgs, ShardLog};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::damage;
use ringmq_tests::elections::free_address;
use ringmq_tests::replica_set::{ReplicaSet, SET, Server};
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok, until};
use ringmq_tests::wire::Wire;
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The tools of an operator, for the cluster at these name servers.
pub(super) struct Operator(pub(super) String);

impl Operator {
    /// Exit code, standard output, standard error.
    pub(super) fn run(&self, line: &str) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "--timeout", "3s"]).args(line.split(' '));
        let (output, text) = (command.output().unwrap(), |bytes| String::from_utf8(bytes).unwrap());
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    /// Waits until a command has this exit code and prints this text. Returns all that it printed.
    pub(super) fn until(&self, line: &str, code: i32, text: &str) -> String {
        let mut all = String::new();
        eventually_ok(&format!("`{line}` exits with {code} and says {text:?}"), || {
            let (ended, out, error) = self.run(line);
            all = out + &error;
            if ended == Some(code) && all.contains(text) { Ok(()) } else { Err(all.clone()) }
        });
        all
    }

    /// The findings that need attention, without those on the host of the test.
    fn findings(&self) -> Result<Vec<Value>, String> {
        let (code, out, error) = self.run("doctor -o json");
        let document: Value = serde_json::from_str(&out).map_err(|_| error)?;
        let mut all = document["doctor"]["findings"].as_array().unwrap().clone();
        all.retain(|finding| finding["urgency"] != "note");
        assert_eq!(code, Some(i32::from(!all.is_empty())), "{out}");
        all.retain(|finding| finding["kind"] != "host");
        Ok(all)
    }

    /// Waits for a finding of `doctor`.
    pub(super) fn finding(&self, kind: &str, subject: &str) -> Value {
        let mut found = None;
        eventually_ok(&format!("doctor finds {kind} of {subject}"), || {
            let all = self.findings()?;
            found = all.iter().find(|it| it["kind"] == kind && it["subject"] == subject).cloned();
            if found.is_some() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        found.unwrap()
    }

    fn until_healthy(&self) {
        eventually_ok("doctor finds nothing", || {
            let all = self.findings()?;
            if all.is_empty() { Ok(()) } else { Err(format!("{all:?}")) }
        });
        self.until("cluster status", 0, "master");
    }

    fn dashboard(&self, more: &[&str]) -> Process {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "dashboard", "--port=0"]).args(more);
        Process::try_run("dashboard", command).unwrap()
    }
}

/// Starts one more broker of a replica set, in a directory of its own.
fn add_replica(site: &mut Site, set: &str, flags: &[&str]) {
    let data_dir = site.folder().join(format!("replica-{}", site.options.len()));
    site.add_broker(BrokerOptions { data_dir, ..site.broker_options(set, flags) });
}

fn send(site: &Site, topic: &str, messages: usize) {
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for _ in 0..messages {
            let _ = producer.send(Message::new(topic, "body")).await.unwrap();
        }
    });
}

#[test]
fn a_master_that_was_replaced_is_offline_and_a_set_without_one_is_critical() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let operator = Operator(set.namesrv());
    let dashboard = operator.dashboard(&[]);
    operator.until("topic create orders", 0, "orders");
    operator.until_healthy();

    let old = set.wait_until_healed();
    let backup = folder.path().join("backup");
    set.back_up(Server::Replica(old), &backup);
    operator.until("topic produce orders --count 20", 0, "");
    set.kill(&[Server::Replica(old)]);
    let name = format!("{SET} (slave {old})");
    operator.finding("broker_offline", &name);
    operator.until("cluster status", 5, &format!("{name} is offline"));
    let html = wait_for(&dashboard, "/", &format!("{name}: offline"));
    assert!(html.contains(&format!("{SET}, replica {old}")), "{html}");

    // It returns from an old copy as a slave, and catches up.
    damage::copy(&backup, &set.directory(Server::Replica(old)));
    set.start(Server::Replica(old));
    set.wait_until_healed();
    operator.until_healthy();

    // One replica that has restarted cannot be elected while the others are offline.
    set.kill(&[0, 1, 2].map(Server::Replica));
    damage::copy(&backup, &set.directory(Server::Replica(old)));
    set.start(Server::Replica(old));
    assert_eq!(operator.finding("no_master", SET)["urgency"], "critical");
    operator.until("cluster status", 5, "it has no master");
    wait_for(&dashboard, "/", &format!("The lag on {SET} is unknown"));
    let forget_set = format!("cluster forget {SET}`");
    eventually("nobody is to forget a set that has a running replica", || {
        operator.findings().is_ok_and(|all| !format!("{all:?}").contains(&forget_set))
    });
}

#[test]
fn a_name_server_that_missed_a_failover_makes_no_broker_offline() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let operator = Operator(set.namesrv());
    operator.until_healthy();
    let frozen = Server::Names(2);
    set.process(frozen).freeze();
    let old = set.wait("there is a master", |set| set.master());
    set.kill(&[Server::Replica(old)]);
    set.wait("another one is elected", |set| match set.master()? {
        master if master == old => Err("not yet".to_owned()),
        _ => Ok(()),
    });
    set.start(Server::Replica(old));
    set.wait_until_healed();
    operator.finding("name_server", &set.address(frozen).to_string());
    set.process(frozen).thaw();
    operator.until_healthy();
    let status: Value =
        serde_json::from_str(&operator.until("cluster status -o json", 0, "master")).unwrap();
    assert_eq!(status["brokers"].as_array().unwrap().len(), 3, "{status}");
    let dashboard = operator.dashboard(&[]);
    wait_for(&dashboard, "/brokers", "1 master, online.<");
}

#[test]
fn a_slave_that_returned_as_the_master_is_not_to_be_forgotten() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = replica_set(folder.path(), "async_master");
    let second = ringmq_tests::server::namesrv("second");
    let both = Operator(format!("{};{}", site.namesrv(), second.address()));
    // The second name server sees the slave leave, and never hears of its promotion.
    site.stop(1);
    site.options[1].namesrv.push(second.address());
    site.restart(1);
    Operator(second.address().to_string()).until("cluster brokers", 0, "slave");
    site.kill(1);
    site.options[1].namesrv.pop();
    site.restart(1);
    site.run(async |client| in_sync(&client).await);
    let first = Operator(site.namesrv());
    first.until(&format!("cluster demote {SET}"), 0, "");
    first.until(&format!("cluster promote {SET} --number 1 --force"), 0, "");
    let stale = site.runtime().block_on(async {
        let client = ringmq::Client::connect(both.0.as_str()).await.unwrap();
        until("both respond", async || !client.admin().brokers_away().await.unwrap().is_empty())
            .await;
        client.admin().brokers_away().await.unwrap()
    });
    assert_eq!(stale[0].address, site.running(1).address().to_string());
    both.until_healthy();
}

#[test]
fn one_of_two_replica_sets_has_no_master() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = replica_set(folder.path(), "async_master");
    site.add_broker(site.broker_options("broker-b", &[]));
    add_replica(&mut site, "broker-b", &["--role=slave", "--broker-id=1"]);
    let operator = Operator(site.namesrv());
    let dashboard = operator.dashboard(&[]);
    operator.until("cluster status", 0, "broker-b  slave 1");
    operator.until("topic create orders --queues 1", 0, "broker-b");
    send(&site, "orders", 4);
    operator.until("topic consume orders --group billing --from first", 0, "body");
    operator.until_healthy();
    wait_for(&dashboard, "/", "No group is lagging");

    operator.until("cluster demote broker-b", 0, "");
    let finding = operator.finding("no_master", "broker-b");
    assert_eq!(finding["urgency"], "critical");
    assert!(finding["advice"].as_str().unwrap().contains("cluster promote broker-b"), "{finding}");
    let status = operator.until("cluster status", 5, "broker-b: it has no master");
    assert!(status.contains("in sync"), "the other set is shown: {status}");
    let html = wait_for(&dashboard, "/", "The lag on broker-b is unknown");
    assert!(html.contains("broker-b: it has no master"), "{html}");
    operator.until("group ls -o wide", 0, "at least 0");
    operator.until("cluster promote broker-b --number 0", 0, "");
    operator.until_healthy();

    site.kill(2);
    let advice = operator.finding("broker_offline", "broker-b")["advice"].to_string();
    assert!(advice.contains("promote") && !advice.contains("forget"), "{advice}");
    let groups: Value = serde_json::from_str(&operator.run("group ls -o json").1).unwrap();
    assert_eq!(groups["brokers_away"][0], "broker-b", "{groups}");
    assert_eq!(groups["groups"][0]["lag_is_at_least"], true, "{groups}");

    // What a frozen master knows of its slave is unknown.
    site.running(0).freeze();
    let (code, out, _) = operator.run("cluster status");
    assert!(code == Some(5) && !out.contains("in sync"), "{out}");
    site.running(0).thaw();
}

#[test]
fn a_master_that_is_restored_from_an_old_copy_needs_attention() {
    for is_slave_online in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let mut site = replica_set(folder.path(), "sync_master");
        let operator = Operator(site.namesrv());
        let (own, backup) = (site.options[0].data_dir.clone(), folder.path().join("backup"));
        site.run(async |client| in_sync(&client).await);
        // The logs then differ in only one of the two shards.
        operator.until("topic create orders --queues 1", 0, "orders");
        send(&site, "orders", 4);
        operator.until(&format!("log copy {} {}", own.display(), backup.display()), 0, "");
        send(&site, "orders", 16);
        operator.until_healthy();
        site.kill(0);
        damage::wait_until_unlocked(&own);
        damage::copy(&backup, &own);
        if is_slave_online {
            let started = Process::try_start(SET, "ringmq-broker", &site.options[0].args());
            assert!(started.is_err(), "{started:?}");
            operator.until("doctor", 1, "cluster promote");
            operator.until("cluster status", 5, "cluster promote");
        } else {
            site.kill(1);
            site.restart(0);
            site.restart(1);
            eventually("it refuses", || site.running(1).log().contains("their last copy"));
            operator.finding("not_replicating", &format!("{SET} (slave 1)"));
            operator.until("cluster status", 1, "it does not replicate");
            operator.until("doctor", 1, "may have the last copy");
            let log = site.running(1).log();
            assert!(log.matches("their last copy").count() <= 2, "each shard warns once: {log}");
        }
    }
}

#[test]
fn a_replica_that_only_the_controller_hears_needs_attention() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let (operator, first) = (Operator(set.namesrv()), Server::Replica(0));
    set.kill(&[first]);
    set.wait("another one is elected", |set| match set.master()? {
        0 => Err("not yet".to_owned()),
        _ => Ok(()),
    });
    let servers = Server::NAMES.map(|server| set.address(server));
    let address = set.address(first).to_string();
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    // As a replica does that waits with an empty disk.
    std::thread::spawn(move || {
        let mut wires = servers.map(|server| Wire::connect(server, frame::ANY_SHARD).unwrap());
        while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
            for wire in &mut wires {
                let _ = wire.call(Opcode::RegisterReplica, 0, &[], |fbb| {
                    let args = RegisterReplicaArgs {
                        set: Some(fbb.create_string(SET)),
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
    let text = format!("{SET} (slave 0): it is not registered with the name servers");
    operator.until("doctor", 1, &text);
    operator.until("cluster status", 5, &text);
    wait_for(&operator.dashboard(&[]), "/", &text);
}

#[test]
fn a_loss_is_reported_until_the_broker_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a", "b"], &[]);
    let operator = Operator(site.namesrv());
    site.run(async |client| client.admin().create_topic(TopicSpec::new("orders")).await.unwrap());
    site.stop(1);
    std::fs::remove_dir_all(&site.options[1].data_dir).unwrap();
    site.start(1);
    operator.until("cluster status", 1, "b: it came back without the messages of 1 topic");
    operator.finding("messages_lost", "b");
    site.stop(1);
    site.restart(1);
    operator.until_healthy();
}

/// Responds to `Hello`, and to any other request with the report of a broker whose disk is full.
fn report_a_full_disk(mut stream: TcpStream) -> std::io::Result<()> {
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        while let Ok(Some(request)) = frame::parse(&received, u32::MAX) {
            let (header, mut out) = (request.header, Vec::new());
            let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
            if opcode == Opcode::Hello.code() {
                FrameBuilder::new().answer(&mut out, opcode, correlation, 0, |fbb| {
                    let broker = Some(fbb.create_string(SET));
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
                FrameBuilder::new().answer(&mut out, opcode, correlation, 0, |fbb| {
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
            std::thread::spawn(move || report_a_full_disk(stream));
        }
    });
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &[SET], &[]);
    let flags = ["--role=slave", "--broker-id=1", &advertise];
    add_replica(&mut site, SET, &flags);
    let (operator, slave) = (Operator(site.namesrv()), format!("{SET} (slave 1)"));
    let text = format!("{slave}: its disk is full: 4.0 KiB are free");
    operator.until("cluster status", 1, &text);
    assert_eq!(operator.finding("slave_full", &slave)["urgency"], "critical");
    wait_for(&operator.dashboard(&[]), "/", &text);
}

#[test]
fn no_replica_is_in_sync_while_two_claim_to_be_the_master() {
    let folder = tempfile::tempdir().unwrap();
    let (names, address) = (ringmq_tests::server::namesrv("names"), free_address(9));
    let mut site = Site::around(folder.path(), vec![names]);
    let operator = Operator(address.to_string());
    // Each becomes a master with its own messages, and finds the controller when that starts.
    for (number, messages) in [(0, 2), (1, 40)] {
        let (id, topic) = (format!("--broker-id={number}"), format!("topic-{number}"));
        add_replica(&mut site, SET, &[&id]);
        Operator(site.namesrv()).until(&format!("topic create {topic}"), 0, &topic);
        send(&site, &topic, messages);
        site.stop(number);
        site.options[number].namesrv = vec![address];
    }
    let args = [
        format!("--listen={address}"),
        "--controller=1".to_owned(),
        format!("--data-dir={}", folder.path().join("controller").display()),
        "--http-listen=off".to_owned(),
    ];
    let _rivals = [0, 1].map(|number| {
        let mut command = Command::new(binary("ringmq-broker"));
        command.args(site.options[number].args());
        Process::spawn("rival", command).unwrap()
    });
    let _controller = Process::start("controller", "ringmq-namesrv", &args);
    eventually_ok("both are rivals", || {
        let shown = operator.until("cluster controller", 5, "two brokers claim to be its master");
        assert!(!shown.contains("in sync"), "{shown}");
        if shown.matches(" rival ").count() == 2 { Ok(()) } else { Err(shown) }
    });
    let shown = operator.run("cluster controller -o json").1;
    assert!(!shown.contains("\"in_sync\": true"), "{shown}");
    let status = operator.until("cluster status", 5, "two brokers claim");
    assert!(!status.contains("in sync"), "{status}");
    operator.finding("no_master", SET);
}

#[test]
fn doctor_and_the_dashboard_agree_on_a_lagging_slave() {
    let folder = tempfile::tempdir().unwrap();
    let names = ["--listen=127.0.0.1:0", "--http-listen=off", "--expiry=5m"].map(str::to_owned);
    let names = Process::start("names", "ringmq-namesrv", &names);
    let mut site = Site::around(folder.path(), vec![names]);
    site.add_broker(site.broker_options(SET, &[]));
    add_replica(&mut site, SET, &["--role=slave", "--broker-id=1"]);
    let (operator, slave) = (Operator(site.namesrv()), format!("{SET} (slave 1)"));
    operator.until("topic create orders", 0, "orders");
    site.run(async |client| in_sync(&client).await);
    site.running(1).freeze();
    send(&site, "orders", 1);
    let behind = operator.finding("slave_behind", &slave);
    assert_eq!(behind["runbook"], "RingmqSlaveBehind");
    wait_for(&operator.dashboard(&[]), "/", "behind its master");
    site.running(1).thaw();
}

#[test]
fn a_new_group_has_not_been_without_a_consumer_for_a_day() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| client.admin().create_group("billing").await.unwrap());
    let dashboard = Operator(site.namesrv()).dashboard(&[]);
    wait_for(&dashboard, "/groups", "billing");
    let html = page(&dashboard, "/");
    assert!(!html.contains("for a day") && html.contains("billing"), "{html}");
}

#[test]
fn commands_in_findings_and_causes_run_in_a_shell() {
    const NAME: &str = "a%b|c";
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let operator = Operator(site.namesrv());
    site.run(async |client| {
        let admin = client.admin();
        let topic = TopicSpec::new("orders").queues(1);
        admin.create_topic(topic).await.unwrap();
        let mut settings = GroupSettings::default();
        settings.max_attempts = 1;
        admin.create_group(GroupSpec::new(NAME).settings(settings)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "body")).await.unwrap();
        let consumer = client.push_consumer(NAME).from(ConsumeFrom::First);
        let consumer = consumer.subscribe("orders", Filter::all());
        let consumer = consumer.listen(|_| async { Err::<(), _>("no") }).await.unwrap();
        let has_letter = async || {
            let stats = admin.topic_stats(&format!("%DLQ%{NAME}")).await.unwrap_or_default();
            stats.iter().any(|queue| queue.max_offset > 0)
        };
        until("it is a dead letter", has_letter).await;
        consumer.close(PATIENCE).await.unwrap();
    });
    let run = |text: &str| {
        let command = text.split("`ringmq ").nth(1).unwrap().split('`').next().unwrap();
        let line = format!("{} --namesrv {} {command}", binary("ringmq").display(), operator.0);
        let output = Command::new("sh").args(["-c", &line]).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    };
    let advice = operator.finding("dead_letters", NAME)["advice"].as_str().unwrap().to_owned();
    run(&advice);
    let html = wait_for(&operator.dashboard(&[]), "/", "1 dead letter");
    let text = unescaped(&html.replace("<code>", "`").replace("</code>", "`"));
    assert!(text.contains(&advice), "{html}");

    site.run(async |client| {
        let release = Arc::new(Semaphore::new(0));
        let waiting = Arc::clone(&release);
        let consumer = client.push_consumer(NAME).subscribe("orders", Filter::all());
        let consumer = consumer.listen(move |_| {
            let waiting = Arc::clone(&waiting);
            async move { waiting.acquire().await.map(drop) }
        });
        let consumer = consumer.await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "waits")).await.unwrap();
        tokio::task::block_in_place(|| {
            operator.until(&format!("group alter {NAME} --consume off"), 0, "");
            let describe = format!("group describe {NAME} --late-after 1ms");
            run(&operator.until(&describe, 0, "Consumption is disabled"));
        });
        release.add_permits(1);
        consumer.close(PATIENCE).await.unwrap();
    });
}

#[test]
fn a_group_with_many_topics_does_not_widen_every_row_of_the_list() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        let admin = client.admin();
        admin.create_group("all").await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        for topic in (0..12).map(|number| format!("topic-{number}")) {
            admin.create_topic(TopicSpec::new(topic.as_str()).queues(1)).await.unwrap();
            let _ = producer.send(Message::new(topic.as_str(), "body")).await.unwrap();
            admin.reset_offsets("all", &topic, ResetTo::First).await.unwrap();
        }
    });
    let operator = Operator(site.namesrv());
    operator.until("group ls -o wide", 0, " and 2 more");
    let groups: Value = serde_json::from_str(&operator.run("group ls -o json").1).unwrap();
    assert_eq!(groups["groups"][0]["topics"].as_array().unwrap().len(), 12, "{groups}");
}
