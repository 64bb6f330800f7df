//! `doctor`, `cluster status` and the dashboard agree on the health of brokers and replica sets.

use super::dashboard::{fetch_page, unescape_html, wait_for_text};
use super::mock_broker::start_mock_broker;
use super::operator_cli::OperatorCli;
use crate::replication::replicas::master_and_slave;
use ringmq::{ConsumeFrom, Filter, GroupSettings, GroupSpec, Message, ResetTo, TopicSpec};
use ringmq_schema::admin::{QueryBrokerAnswer, QueryBrokerAnswerArgs, Setting, SettingArgs};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::controller::{RegisterReplica, RegisterReplicaArgs, ShardLog};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::messages::{create_topic, pull_from_first, send_bodies, send_each};
use ringmq_test_kit::{
    Cluster, TestServer, WAIT_TIMEOUT, binary, eventually, eventually_ok, kill_together,
    run_checked, until,
};
use ringmq_tests::elected::{back_up, kill_master, replica, start_healed};
use ringmq_tests::wire::WireClient;
use ringmq_tests::{FIRST_SET, corruption, elected_set};
use serde_json::Value;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Sends messages one by one, so that each is a write of its own.
fn send_messages(cluster: &Cluster, topic: &str, count: usize) {
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        send_each(&producer, (0..count).map(|_| Message::new(topic, "body"))).await;
    });
}

#[test]
fn a_master_that_was_replaced_is_offline_and_a_set_without_one_is_critical() {
    let set = start_healed(elected_set());
    let operator = OperatorCli::new(set.namesrv());
    let dashboard = operator.start_dashboard(&[]);
    operator.wait_for_output("topic create orders", 0, "orders");
    operator.wait_until_healthy();

    let old = set.wait_until_healed(FIRST_SET);
    let backup = set.directory().join("backup");
    back_up(replica(&set, old), &backup);
    operator.wait_for_output("topic produce orders --count 20", 0, "");
    replica(&set, old).kill();
    let name = format!("{FIRST_SET} (slave {old})");
    operator.wait_for_finding("broker_offline", &name);
    operator.wait_for_output("cluster status", 5, &format!("{name} is offline"));
    let html = wait_for_text(&dashboard, "/", &format!("{name}: offline"));
    assert!(html.contains(&format!("{FIRST_SET}, replica {old}")), "{html}");

    // The former master is restored from an old backup, returns as a slave, and catches up.
    corruption::copy_directory(&backup, &replica(&set, old).directory());
    replica(&set, old).spawn_or_thaw();
    set.wait_until_healed(FIRST_SET);
    operator.wait_until_healthy();

    // One replica that has restarted cannot be elected while the others are offline.
    kill_together(set.brokers());
    corruption::copy_directory(&backup, &replica(&set, old).directory());
    replica(&set, old).spawn_or_thaw();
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
    let set = start_healed(elected_set());
    let operator = OperatorCli::new(set.namesrv());
    operator.wait_until_healthy();
    let frozen = &set.name_servers()[2];
    frozen.freeze();
    let old = set.supervise_until("there is a master", || set.elected_master(FIRST_SET));
    kill_master(&set, old);
    replica(&set, old).spawn_or_thaw();
    set.wait_until_healed(FIRST_SET);
    operator.wait_for_finding("name_server", &frozen.address().to_string());
    frozen.thaw();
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
    let cluster = master_and_slave("async_master").start();
    let slave = replica(&cluster, 1);
    let second = TestServer::name_server("second").started();
    let both = format!("{};{}", cluster.namesrv(), second.address());
    // The second name server sees the slave leave, and never learns of its promotion.
    slave.set_flag("--namesrv", &both);
    slave.stop_and_restart();
    OperatorCli::new(second.address()).wait_for_output("cluster brokers", 0, "slave");
    slave.set_flag("--namesrv", cluster.namesrv());
    slave.kill_and_restart();
    cluster.wait_until_in_sync(FIRST_SET);
    let first = OperatorCli::new(cluster.namesrv());
    first.wait_for_output(&format!("cluster demote {FIRST_SET}"), 0, "");
    first.wait_for_output(&format!("cluster promote {FIRST_SET} --number 1 --force --yes"), 0, "");
    let stale = cluster.block_on(async {
        let client = ringmq::Client::connect(&both).await.unwrap();
        until("both respond", async || !client.admin().brokers_away().await.unwrap().is_empty())
            .await;
        client.admin().brokers_away().await.unwrap()
    });
    assert_eq!(stale[0].address, slave.address().to_string());
    OperatorCli::new(both).wait_until_healthy();
}

#[test]
fn one_of_two_replica_sets_has_no_master() {
    let cluster = master_and_slave("async_master").replica_set("broker-b", 2).start();
    let operator = OperatorCli::new(cluster.namesrv());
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
    wait_for_text(&dashboard, "/", "The lag on broker-b is unknown");
    wait_for_text(&dashboard, "/", "broker-b: it has no master");
    operator.wait_for_output("group ls -o wide", 0, "at least 0");
    operator.wait_for_output("cluster promote broker-b --number 0", 0, "");
    operator.wait_until_healthy();

    cluster.broker("broker-b").kill();
    let advice = operator.wait_for_finding("broker_offline", "broker-b")["advice"].to_string();
    assert!(advice.contains("promote") && !advice.contains("forget"), "{advice}");
    let groups = operator.run("group ls -o json").json();
    assert_eq!(groups["brokers_away"][0], "broker-b", "{groups}");
    assert_eq!(groups["groups"][0]["lag_is_at_least"], true, "{groups}");

    // While a master is frozen, the state of its slave is unknown.
    replica(&cluster, 0).freeze();
    let status = operator.run("cluster status");
    assert!(status.code == Some(5) && !status.stdout.contains("in sync"), "{status:?}");
    replica(&cluster, 0).thaw();
}

#[test]
fn a_master_restored_from_an_old_backup_needs_attention() {
    for is_slave_online in [true, false] {
        let cluster = master_and_slave("sync_master").start();
        let [master, slave] = cluster.replicas(FIRST_SET) else { panic!("there are two replicas") };
        let operator = OperatorCli::new(cluster.namesrv());
        let (data_dir, backup) = (master.directory(), cluster.directory().join("backup"));
        // The logs then differ in only one of the two shards.
        operator.wait_for_output("topic create orders --queues 1", 0, "orders");
        send_messages(&cluster, "orders", 4);
        let copy = format!("log copy {} {}", data_dir.display(), backup.display());
        operator.wait_for_output(&copy, 0, "");
        send_messages(&cluster, "orders", 16);
        operator.wait_until_healthy();
        master.kill();
        corruption::copy_directory(&backup, &data_dir);
        if is_slave_online {
            let started = master.try_start();
            assert!(started.is_err(), "{started:?}");
            operator.wait_for_output("doctor", 1, "cluster promote");
            operator.wait_for_output("cluster status", 5, "cluster promote");
        } else {
            slave.kill();
            master.start();
            slave.start();
            eventually("it refuses", || slave.log().contains("their last copy"));
            operator.wait_for_finding("not_replicating", &format!("{FIRST_SET} (slave 1)"));
            operator.wait_for_output("cluster status", 1, "it does not replicate");
            operator.wait_for_output("doctor", 1, "may have the last copy");
            let log = slave.log();
            assert!(log.matches("their last copy").count() <= 2, "each shard warns once: {log}");
        }
    }
}

#[test]
fn a_replica_registered_only_with_the_controller_needs_attention() {
    let set = start_healed(elected_set());
    let operator = OperatorCli::new(set.namesrv());
    kill_master(&set, 0);
    let servers = [0, 1, 2].map(|number| set.name_servers()[number].address());
    let address = replica(&set, 0).address().to_string();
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
    let cluster =
        Cluster::builder().brokers(&["a", "b"]).topic_with(TopicSpec::new("orders")).start();
    let operator = OperatorCli::new(cluster.namesrv());
    let broker = cluster.broker("b");
    broker.stop();
    std::fs::remove_dir_all(broker.directory()).unwrap();
    broker.start();
    let loss = "b: it came back without the messages of 1 topic";
    operator.wait_for_output("cluster status", 1, loss);
    operator.wait_for_finding("messages_lost", "b");
    broker.stop();
    operator.wait_for_output("cluster status", 5, "b is offline");
    broker.start();
    operator.wait_for_output("cluster status", 1, loss);
    operator.wait_for_output("doctor", 1, "`ringmq cluster forget b --force` confirms this one");
    operator.wait_for_output("cluster forget b --yes", 1, "add --force");
    operator.wait_for_output("cluster forget b --force --yes", 0, "b is confirmed");
    operator.wait_until_healthy();
}

/// Responds with the report of a broker whose disk is full.
fn report_full_disk(out: &mut Vec<u8>, opcode: u16, correlation: u64) {
    FrameBuilder::new().response(out, opcode, correlation, 0, |fbb| {
        let key = Some(fbb.create_string("segment_bytes"));
        let value = Some(fbb.create_string("1 MiB"));
        let size = Setting::create(fbb, &SettingArgs { key, value, ..Default::default() });
        let args = QueryBrokerAnswerArgs {
            version: Some(fbb.create_string(env!("CARGO_PKG_VERSION"))),
            settings: Some(fbb.create_vector(&[size])),
            metrics: Some(fbb.create_string("ringmq_disk_free_bytes 4096\n")),
            ..Default::default()
        };
        QueryBrokerAnswer::create(fbb, &args)
    });
}

#[test]
fn a_slave_with_a_full_disk_fails_the_status() {
    // Only root can make a small disk, so the slave advertises a server that reports one.
    let mock = start_mock_broker(FIRST_SET, 2, ringmq_schema::hello::VERSION, report_full_disk);
    let mut cluster = Cluster::builder().broker(FIRST_SET).start();
    cluster.add_broker(FIRST_SET, &[&format!("--advertise={mock}")]);
    let operator = OperatorCli::new(cluster.namesrv());
    let slave = format!("{FIRST_SET} (slave 1)");
    let text = format!("{slave}: its disk is full: 4.0 KiB are free");
    operator.wait_for_output("cluster status", 1, &text);
    assert_eq!(operator.wait_for_finding("slave_full", &slave)["urgency"], "critical");
    wait_for_text(&operator.start_dashboard(&[]), "/", &text);
}

#[test]
fn no_replica_is_in_sync_while_two_claim_to_be_the_master() {
    let cluster = master_and_slave("async_master").start();
    [1, 0].into_iter().for_each(|number| replica(&cluster, number).stop());
    let controller = TestServer::name_server("controller").with_flags(&["--controller=1"]);
    controller.set_flag("--data-dir", cluster.directory().join("controller").display());
    let operator = OperatorCli::new(controller.address());
    // Each broker becomes a master with its own messages, and finds the controller when that
    // starts.
    for (number, messages) in [(0, 2), (1, 40)] {
        let (rival, topic) = (replica(&cluster, number), format!("topic-{number}"));
        rival.start();
        if number == 1 {
            let promote = format!("cluster promote {FIRST_SET} --number 1 --force --yes");
            cluster.cli(&promote).eventually_succeeds();
        }
        OperatorCli::new(cluster.namesrv()).wait_for_output(
            &format!("topic create {topic}"),
            0,
            &topic,
        );
        send_messages(&cluster, &topic, messages);
        rival.stop();
        rival.set_flag("--namesrv", controller.address());
    }
    // One that starts after the controller would find the other, and become its slave.
    cluster.brokers().for_each(TestServer::start);
    controller.start();
    eventually_ok("both are rivals", || {
        let output =
            operator.wait_for_output("cluster controller", 5, "two brokers claim to be its master");
        assert!(!output.contains("in sync"), "{output}");
        if output.matches(" rival ").count() == 2 { Ok(()) } else { Err(output) }
    });
    let output = operator.run("cluster controller -o json").stdout;
    assert!(!output.contains("\"in_sync\": true"), "{output}");
    let status = operator.wait_for_output("cluster status", 5, "two brokers claim");
    assert!(!status.contains("in sync"), "{status}");
    operator.wait_for_finding("no_master", FIRST_SET);
    // The one that registered second would have truncated its messages.
    assert!(cluster.brokers().all(|it| !it.log().contains("this broker becomes its slave")));
}

#[test]
fn doctor_and_the_dashboard_agree_on_a_lagging_slave() {
    let cluster = Cluster::builder().name_server_flags(&["--expiry=5m"]).replica_set(FIRST_SET, 2);
    let cluster = cluster.broker_flags(&["--min-in-sync=1"]).start();
    let operator = OperatorCli::new(cluster.namesrv());
    let slave = format!("{FIRST_SET} (slave 1)");
    operator.wait_for_output("topic create orders", 0, "orders");
    cluster.wait_until_in_sync(FIRST_SET);
    replica(&cluster, 1).freeze();
    send_messages(&cluster, "orders", 1);
    let behind = operator.wait_for_finding("slave_behind", &slave);
    assert_eq!(behind["runbook"], "RingmqSlaveBehind");
    wait_for_text(&operator.start_dashboard(&[]), "/", "behind its master");
    replica(&cluster, 1).thaw();
}

#[test]
fn a_new_group_is_not_reported_as_idle_for_a_day() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| client.admin().create_group("billing").await.unwrap());
    let dashboard = OperatorCli::new(cluster.namesrv()).start_dashboard(&[]);
    wait_for_text(&dashboard, "/groups", "billing");
    let html = fetch_page(&dashboard, "/");
    assert!(!html.contains("for a day") && html.contains("billing"), "{html}");
}

#[test]
fn commands_in_findings_and_causes_run_in_a_shell() {
    const GROUP: &str = "a%b|c";
    let cluster = Cluster::single().start();
    let operator = OperatorCli::new(cluster.namesrv());
    cluster.run(async |client| {
        let admin = client.admin();
        create_topic(&client, "orders", 1).await;
        let mut settings = GroupSettings::default();
        settings.max_attempts = 1;
        admin.create_group(GroupSpec::new(GROUP).settings(settings)).await.unwrap();
        send_bodies(&client, "orders", ["body"]).await;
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
        let line =
            format!("{} --namesrv {} {command}", binary("ringmq").display(), cluster.namesrv());
        run_checked(Command::new("sh").args(["-c", &line]));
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
        send_bodies(&client, "orders", ["waits"]).await;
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
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        admin.create_group("all").await.unwrap();
        for topic in (0..12).map(|number| format!("topic-{number}")) {
            create_topic(&client, &topic, 1).await;
            send_bodies(&client, &topic, ["body"]).await;
            admin.reset_offsets("all", &topic, ResetTo::First).await.unwrap();
        }
    });
    let operator = OperatorCli::new(cluster.namesrv());
    operator.wait_for_output("group ls -o wide", 0, " and 2 more");
    let groups = operator.run("group ls -o json").json();
    assert_eq!(groups["groups"][0]["topics"].as_array().unwrap().len(), 12, "{groups}");
}

#[test]
fn an_offline_slave_is_not_blamed_for_a_groups_lag() {
    let cluster = master_and_slave("async_master").start();
    let operator = OperatorCli::new(cluster.namesrv());
    cluster.run(async |client| {
        create_topic(&client, "orders", 1).await;
        send_bodies(&client, "orders", ["waits"]).await;
        client.admin().create_group("g").await.unwrap();
        client.admin().reset_offsets("g", "orders", ResetTo::First).await.unwrap();
    });
    replica(&cluster, 1).kill();
    operator.wait_for_output("cluster status", 5, "(slave 1) is offline");
    cluster.run(async |client| {
        let idle = pull_from_first(&client, "g", "orders").build().await.unwrap();
        tokio::task::block_in_place(|| {
            eventually("the lag has a cause", || {
                let out = operator.run("group describe g --late-after 1ms -o json").stdout;
                assert!(!out.contains("has not responded"), "{out}");
                serde_json::from_str::<Value>(&out).is_ok_and(|json| json["cause"].is_string())
            });
        });
        idle.close(WAIT_TIMEOUT).await.unwrap();
    });
}
