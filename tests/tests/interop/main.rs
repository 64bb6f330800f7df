//! Official clients of RocketMQ, and clients of MQTT and JMS: `cargo xtask interop`. The programs are in
//! `tests/interop`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A panic fails the test.

mod compare;
mod devices;
mod first_programs;
mod jms;
mod migration;
mod mirrored;
mod openapi;
mod priority;
mod reference;
mod rocketmq;
mod sources;
mod stock;
mod testcontainers;

use ringmq::{ConsumeFrom, Filter, GroupSpec, Message, MessageType, Record, TopicSpec};
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::messages::{read_topic, wait_for_topic};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until};
use ringmq_tests::print_uncaptured;
use ringmq_tests::remoting::RemotingTestClient;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The machine may be busy: a message whose response is late would be sent twice.
const LONG_SEND_TIMEOUT: &str = "--send-timeout=30 s";

/// A cluster with a gateway, for one test. Clients know only the name server.
struct InteropCluster {
    cluster: Cluster,
}

impl InteropCluster {
    fn new() -> InteropCluster {
        let cluster = Cluster::single().localhost().broker_flags(&["--auto-create-topics=true"]);
        let mut cluster = cluster.start();
        let module = ringmq_tests::modules::filter_wasm(false, 0);
        cluster
            .run(async |client| client.admin().deploy_function("ends_in", &module).await.unwrap());
        cluster.add_gateway(&[LONG_SEND_TIMEOUT]);
        eventually("the name server knows the gateway", || cluster_info_code(&cluster) == Some(0));
        InteropCluster { cluster }
    }

    fn newest_gateway(&self) -> &TestServer {
        self.cluster.gateways().last().unwrap()
    }

    /// Replaces the newest gateway with another one.
    fn replace_gateway(&mut self) {
        let old = self.cluster.gateways().len() - 1;
        self.cluster.add_gateway(&[]);
        self.cluster.gateways()[old].stop();
    }

    /// Starts one more gateway, with TLS. Returns its certificates.
    fn add_tls_gateway(&mut self, flags: &[&str]) -> TestCertificates {
        let certificates = TestCertificates::new(&self.cluster.directory().join("tls"), &[]);
        let gateway = self.cluster.define_gateway(flags);
        gateway.set_flag("--tls-certificate", certificates.path("server.pem").display());
        gateway.set_flag("--tls-key", certificates.path("server.key").display());
        gateway.start();
        certificates
    }

    /// Creates a topic with four queues and this message type.
    fn create_topic(&self, name: &str, kind: MessageType) {
        self.cluster.create_topic(TopicSpec::new(name).queues(4).message_type(kind));
    }

    /// Creates the topics and groups of the gRPC scenarios.
    fn prepare_grpc_scenarios(&self) {
        for (topic, kind) in [
            ("push", MessageType::Normal),
            ("simple", MessageType::Normal),
            ("simple-tag", MessageType::Normal),
            ("function", MessageType::Normal),
            ("fifo", MessageType::Fifo),
            ("dead-letter", MessageType::Normal),
            ("fifo-dead-letter", MessageType::Fifo),
            ("delayed", MessageType::Delay),
            ("transaction", MessageType::Transaction),
        ] {
            self.create_topic(topic, kind);
        }
        self.cluster.run(async |client| {
            let fast_retry = |name| GroupSpec::new(name).retry_pauses([Duration::from_millis(100)]);
            let admin = client.admin();
            admin.create_group(fast_retry("fifo")).await.unwrap();
            admin.create_group(fast_retry("push")).await.unwrap();
            for name in ["dead-letter", "fifo-dead-letter"] {
                admin.create_group(fast_retry(name).max_attempts(2)).await.unwrap();
            }
        });
    }

    /// Waits until each of these groups has one dead letter, from the topic with its name.
    fn expect_dead_letters(&self, groups: &[&str]) {
        self.cluster.run(async |client| {
            for group in groups {
                let topic = format!("%DLQ%{group}");
                wait_for_topic(&client, &topic).await;
                // The topic is there before its first message.
                let mut dead = Vec::new();
                until(&topic, async || {
                    dead.extend(read_topic(&client, &topic).await.into_values().flatten());
                    !dead.is_empty()
                })
                .await;
                assert_eq!(dead.len(), 1, "{dead:?}");
                assert_eq!(dead[0].body(), b"poison");
                assert_eq!(&*dead[0].origin().unwrap().queue.topic, *group);
            }
        });
    }

    /// Starts scenarios with the Java client in this directory.
    fn spawn_java(&self, client: &Path, scenarios: &[&str]) -> Child {
        let mut java = interop_java_command(&self.cluster, client);
        java.args(scenarios).stdout(Stdio::piped()).spawn().unwrap()
    }

    fn shutdown(self) {
        self.cluster.shut_down();
    }
}

/// The code of the response to a RocketMQ client that asks the name server for the brokers.
fn cluster_info_code(cluster: &Cluster) -> Option<i64> {
    let mut client = RemotingTestClient::connect(cluster.name_servers()[0].address());
    client.send(106, &[], b"");
    client.read_code()
}

/// The command of the Java client in this directory, without its scenarios.
fn interop_java_command(cluster: &Cluster, client: &Path) -> Command {
    let grpc = || cluster.gateway().ready_line_value("grpc");
    let address = if is_grpc(client) { grpc() } else { cluster.namesrv().to_owned() };
    let mut java = reference::java_command(client, cluster.directory());
    java.args(["Interop", &address]);
    java
}

/// The directories of the Java clients that `cargo xtask interop` built.
fn java_client_dirs() -> Vec<PathBuf> {
    let dirs = std::env::var_os("INTEROP_JAVA").expect("run this by cargo xtask interop");
    std::env::split_paths(&dirs).collect()
}

/// Whether the client in this directory speaks gRPC.
fn is_grpc(client: &Path) -> bool {
    client.file_name().unwrap().to_str().unwrap().starts_with("grpc")
}

/// Prints each line of the program's output and passes it to `on_line`. Then asserts that all
/// scenarios have passed.
fn wait_for_scenarios(client: &Path, mut program: Child, mut on_line: impl FnMut(&str)) {
    let client = client.file_name().unwrap().display();
    let mut failures = Vec::new();
    for line in BufReader::new(program.stdout.take().unwrap()).lines().map_while(Result::ok) {
        print_uncaptured(format_args!("[{client}] {line}"));
        on_line(&line);
        failures.extend(line.starts_with("FAILED").then_some(line));
    }
    let status = program.wait().unwrap();
    assert!(status.success(), "a scenario of {client} failed, with {status}: {failures:?}");
}

#[test]
fn official_clients_do_what_they_do_with_rocketmq() {
    for client in java_client_dirs().into_iter().filter(|client| !is_grpc(client)) {
        let env = InteropCluster::new();
        wait_for_scenarios(&client, env.spawn_java(&client, &[]), |_| {});
        env.shutdown();
    }
}

#[test]
fn official_grpc_clients_do_what_they_do_with_rocketmq() {
    for client in java_client_dirs().into_iter().filter(|client| is_grpc(client)) {
        let env = InteropCluster::new();
        env.prepare_grpc_scenarios();
        wait_for_scenarios(&client, env.spawn_java(&client, &[]), |_| {});
        env.expect_dead_letters(&["dead-letter", "fifo-dead-letter"]);
        env.shutdown();
    }
}

/// Starts the program with the official client for Go.
fn spawn_go(env: &InteropCluster, scenarios: &[&str]) -> Child {
    let program = std::env::var_os("INTEROP_GO").expect("run this by cargo xtask interop");
    let mut command = Command::new(program);
    command.env("HOME", env.cluster.directory()).arg(env.cluster.namesrv()).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_go_clients_do_what_they_do_with_rocketmq() {
    let env = InteropCluster::new();
    wait_for_scenarios(Path::new("go"), spawn_go(&env, &[]), |_| {});
    env.shutdown();
}

/// Starts the program with the official client for Node.js.
fn spawn_node(env: &InteropCluster, scenarios: &[&str]) -> Child {
    let modules = std::env::var_os("INTEROP_NODE").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/node/interop.js");
    let mut command = Command::new("node");
    command.env("NODE_PATH", modules).env("HOME", env.cluster.directory());
    command.arg(program).arg(env.cluster.gateway().ready_line_value("grpc")).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_node_clients_do_what_they_do_with_rocketmq() {
    let env = InteropCluster::new();
    env.prepare_grpc_scenarios();
    wait_for_scenarios(Path::new("node"), spawn_node(&env, &[]), |_| {});
    env.expect_dead_letters(&["dead-letter"]);
    env.shutdown();
}

/// Starts the program with the official client for Rust.
fn spawn_rust(env: &InteropCluster, scenarios: &[&str]) -> Child {
    let program = std::env::var_os("INTEROP_RUST").expect("run this by cargo xtask interop");
    let mut command = Command::new(program);
    command
        .arg(env.cluster.gateway().ready_line_value("grpc"))
        .args(scenarios)
        .stdout(Stdio::piped());
    command.stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn official_rust_clients_do_what_they_do_with_rocketmq() {
    let env = InteropCluster::new();
    env.prepare_grpc_scenarios();
    wait_for_scenarios(Path::new("rust"), spawn_rust(&env, &[]), |_| {});
    env.expect_dead_letters(&["dead-letter"]);
    env.shutdown();
}

/// Starts the program with the official client for Python.
fn spawn_python(env: &InteropCluster, scenarios: &[&str]) -> Child {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/python/interop.py");
    let mut command = Command::new(python);
    // The client writes its log into the home directory.
    command
        .env("HOME", env.cluster.directory())
        .arg(program)
        .arg(env.cluster.gateway().ready_line_value("grpc"));
    command.args(scenarios).stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_python_clients_do_what_they_do_with_rocketmq() {
    let env = InteropCluster::new();
    env.prepare_grpc_scenarios();
    wait_for_scenarios(Path::new("python"), spawn_python(&env, &[]), |_| {});
    env.expect_dead_letters(&["dead-letter"]);
    env.shutdown();
}

#[test]
fn java_and_rust_programs_exchange_messages() {
    for client in java_client_dirs() {
        let env = InteropCluster::new();
        env.create_topic("to-rust", MessageType::Normal);
        let mut sent = Vec::new();
        wait_for_scenarios(&client, env.spawn_java(&client, &["to-rust"]), |line| {
            sent.extend(line.strip_prefix("sent ").map(str::to_owned));
        });
        env.cluster.run(async |client| {
            let consumer = client.pull_consumer("rust").from(ConsumeFrom::First);
            let consumer = consumer.subscribe("to-rust", Filter::sql("region = 'eu'"));
            let mut consumer = consumer.build().await.unwrap();
            let mut received: Vec<Record> = Vec::new();
            while received.len() < 2 {
                received.extend(consumer.poll(WAIT_TIMEOUT).await.unwrap());
            }
            received.sort_by_key(|record| record.body().len());
            for (record, id) in received.iter().zip(&sent) {
                assert_eq!((&record.id(), record.tag()), (id, Some("tag")));
                assert_eq!(record.keys(), ["one", "two"]);
                assert_eq!(record.properties().len(), 2, "region, and the id: {record:?}");
            }
            assert_eq!(received[1].body(), "large ".repeat(2000).as_bytes());
            client.admin().create_topic(TopicSpec::new("from-rust")).await.unwrap();
            let producer = client.producer("rust").build().await.unwrap();
            for body in ["small".to_owned(), "large ".repeat(2000)] {
                let message = Message::new("from-rust", body).tag("tag").keys(["one", "two"]);
                let message = message.id("my id").property("region", "eu");
                let _ = producer.send(message).await.unwrap();
            }
        });
        let mut received = Vec::new();
        wait_for_scenarios(&client, env.spawn_java(&client, &["from-rust"]), |line| {
            received.extend(line.strip_prefix("received ").map(str::to_owned));
        });
        received.sort();
        assert_eq!(received, ["my id|tag|one two|eu|1|12000", "my id|tag|one two|eu|1|5"]);
        env.shutdown();
    }
}

/// Sends numbered messages until the Java consumer, and the Rust consumer if there is one, have
/// each consumed 30 more.
async fn drive_mixed_group(
    client: &ringmq::Client,
    consumer: &mut Option<ringmq::PullConsumer>,
    by_java: &Mutex<Vec<String>>,
    sent: &mut u32,
    by_rust: &mut Vec<String>,
) {
    let producer = client.producer("mixed").build().await.unwrap();
    let started = Instant::now();
    let java = by_java.lock().unwrap().len();
    let rust = by_rust.len();
    let is_behind = |now: usize, before: usize| now < before + 30;
    while is_behind(by_java.lock().unwrap().len(), java)
        || consumer.is_some() && is_behind(by_rust.len(), rust)
    {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{sent} sent, {} by Rust", by_rust.len());
        let _ = producer.send(Message::new("mixed", sent.to_string())).await.unwrap();
        *sent += 1;
        match consumer {
            Some(consumer) => {
                let records = consumer.poll(Duration::from_millis(10)).await.unwrap();
                let bodies = records.iter().map(|it| String::from_utf8_lossy(it.body()).into());
                by_rust.extend(bodies);
                consumer.commit().await.unwrap();
            }
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

#[test]
fn java_and_rust_consumers_are_in_one_group() {
    for client in java_client_dirs().into_iter().filter(|client| !is_grpc(client)) {
        let env = InteropCluster::new();
        env.create_topic("mixed", MessageType::Normal);
        let program = env.spawn_java(&client, &["mixed"]);
        let by_java = Mutex::new(Vec::new());
        let mut sent = 0;
        let mut by_rust = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_for_scenarios(&client, program, |line| {
                    let consumed = line.strip_prefix("consumed ").map(str::to_owned);
                    by_java.lock().unwrap().extend(consumed);
                });
            });
            env.cluster.run(async |client| {
                drive_mixed_group(&client, &mut None, &by_java, &mut sent, &mut by_rust).await;
                let consumer = client.pull_consumer("mixed").from(ConsumeFrom::First);
                let consumer = consumer.subscribe("mixed", Filter::all()).build().await.unwrap();
                let mut consumer = Some(consumer);
                drive_mixed_group(&client, &mut consumer, &by_java, &mut sent, &mut by_rust).await;
                consumer.unwrap().close(WAIT_TIMEOUT).await.unwrap();
                drive_mixed_group(&client, &mut None, &by_java, &mut sent, &mut by_rust).await;
                eventually("each message is consumed", || {
                    let by_java = by_java.lock().unwrap();
                    let all: BTreeSet<&String> = by_java.iter().chain(&by_rust).collect();
                    all.len() == sent as usize
                });
                let producer = client.producer("mixed").build().await.unwrap();
                let _ = producer.send(Message::new("mixed", "end")).await.unwrap();
            });
        });
        let count = by_java.lock().unwrap().len() - 1 + by_rust.len();
        print_uncaptured(format_args!("{sent} messages, {} of them twice", count - sent as usize));
        env.shutdown();
    }
}

/// Kills and restarts the broker when the client program reports that it has sent half of its
/// messages.
fn run_restart_scenario(client: &Path, start: impl FnOnce(&InteropCluster) -> Child) {
    let env = InteropCluster::new();
    env.create_topic("restart", MessageType::Normal);
    wait_for_scenarios(client, start(&env), |line| {
        if line == "half" {
            env.cluster.first_broker().kill_and_restart();
        }
    });
    env.shutdown();
}

/// Starts a second gateway with these flags, and kills the first one when the client program
/// reports that it has sent half of its messages.
fn run_take_over_scenario(
    client: &Path,
    flags: &[&str],
    start: impl FnOnce(&InteropCluster) -> Child,
) {
    let mut env = InteropCluster::new();
    env.cluster.add_gateway(flags);
    wait_for_scenarios(client, start(&env), |line| {
        if line == "half" {
            env.cluster.gateway().kill();
        }
    });
    env.shutdown();
}

#[test]
fn a_restart_of_the_broker_costs_official_clients_nothing() {
    for client in java_client_dirs() {
        run_restart_scenario(&client, |env| env.spawn_java(&client, &["restart"]));
    }
    run_restart_scenario(Path::new("go"), |env| spawn_go(env, &["restart"]));
    run_restart_scenario(Path::new("node"), |env| spawn_node(env, &["restart"]));
    run_restart_scenario(Path::new("python"), |env| spawn_python(env, &["restart"]));
}

/// A separate test, because the Rust client may be skipped.
#[test]
fn official_rust_clients_lose_nothing_when_the_broker_restarts() {
    run_restart_scenario(Path::new("rust"), |env| spawn_rust(env, &["restart"]));
}

/// One process that runs commands of `mqadmin`.
struct MqadminProcess {
    program: Child,
    commands: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    commands_run: usize,
}

impl MqadminProcess {
    fn start(env: &InteropCluster) -> MqadminProcess {
        let dir = std::env::var_os("INTEROP_TOOLS").expect("run this by cargo xtask interop");
        let dir = PathBuf::from(dir);
        let namesrv = env.cluster.namesrv();
        let mut java = reference::java_command(&dir, env.cluster.directory());
        java.arg(format!("-Drocketmq.namesrv.addr={namesrv}"));
        java.args(["Tools", namesrv]);
        // Some commands write files to the working directory.
        java.current_dir(env.cluster.directory());
        let mut program = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let commands = program.stdin.take().unwrap();
        let output = BufReader::new(program.stdout.take().unwrap()).lines();
        MqadminProcess { program, commands, output, commands_run: 0 }
    }

    /// Runs a command, and returns what it prints.
    fn run(&mut self, command: &str) -> String {
        self.commands_run += 1;
        writeln!(self.commands, "{command}").unwrap();
        let lines = self.output.by_ref().map(Result::unwrap);
        let lines: Vec<String> = lines.take_while(|line| line != "--- end ---").collect();
        lines.join("\n")
    }

    /// Runs a command that must print these texts.
    fn expect_output(&mut self, command: &str, texts: &[&str]) -> String {
        let output = self.run(command);
        for text in texts {
            assert!(output.contains(text), "{command} does not print {text:?}, but:\n{output}");
        }
        output
    }

    /// Repeats a command until it prints a text.
    fn wait_for_output(&mut self, command: &str, text: &str) {
        eventually(command, || self.run(command).contains(text));
    }

    fn shutdown(mut self) {
        drop(self.commands);
        assert!(self.program.wait().unwrap().success());
        print_uncaptured(format_args!("[tools] {} commands", self.commands_run));
    }
}

#[test]
fn official_tools_show_and_change_the_cluster() {
    let env = InteropCluster::new();
    let mut tools = MqadminProcess::start(&env);
    let broker = env.cluster.run(async |client| {
        let brokers = client.admin().brokers().await.unwrap();
        (brokers[0].cluster.clone(), brokers[0].broker.clone())
    });
    let (cluster, broker) = broker;
    let listed = tools.expect_output("clusterList", &[&cluster, &broker, "RingMQ"]);
    let address = listed.split_whitespace().find(|word| word.starts_with("127.0.0.1:")).unwrap();

    // Topics and messages.
    let wide = format!("updateTopic -c {cluster} -t tools -r 4 -w 4");
    tools.expect_output(&wide, &["success"]);
    tools.expect_output("topicList", &["tools"]);
    tools.expect_output("topicRoute -t tools", &[&broker, "\"readQueueNums\":4"]);
    tools.expect_output("topicClusterList -t tools", &[&cluster]);
    let mut ids = Vec::new();
    for (key, queue) in [("one", 0), ("two", 0), ("three", 1)] {
        let send =
            format!("sendMessage -t tools -p body-{key} -k {key} -c tag -b {broker} -i {queue}");
        let sent = tools.expect_output(&send, &["SEND_OK"]);
        ids.push(sent.split_whitespace().last().unwrap().to_owned());
    }
    let status = tools.expect_output("topicStatus -t tools", &[&broker]);
    let ends =
        status.lines().filter_map(|line| line.split_whitespace().nth(3)?.parse::<u64>().ok());
    assert_eq!(ends.sum::<u64>(), 3, "{status}");
    tools.expect_output("queryMsgByKey -t tools -k two", &[&ids[1]]);
    tools.expect_output(&format!("queryMsgByUniqueKey -t tools -i {}", ids[2]), &["three", "tag"]);
    let found = format!("queryMsgByOffset -t tools -b {broker} -i 0 -o 1");
    let found = tools.expect_output(&found, &["two", &ids[1]]);
    let stored = found.split_once("OffsetID:").unwrap().1.split_whitespace().next().unwrap();
    tools.expect_output(&format!("queryMsgById -t tools -i {stored}"), &["two"]);
    tools.expect_output("printMsg -t tools", &[&ids[0], &ids[1], &ids[2]]);
    tools.expect_output(
        &format!("printMsgByQueue -t tools -a {broker} -i 1 -p true"),
        &["KEYS=three"],
    );
    tools.expect_output("consumeMessage -t tools", &["body-one", "body-two", "body-three"]);
    tools
        .expect_output(&format!("queryCq -t tools -q 0 -i 0 -c 5 -b {address}"), &["physicOffset"]);
    tools.expect_output("statsAll -t tools", &["tools"]);
    tools.expect_output("allocateMQ -t tools -i a,b", &["queueId"]);

    // A group and its consumers.
    tools.expect_output(&format!("updateSubGroup -c {cluster} -g billing -r 5"), &["success"]);
    tools.expect_output("getConsumerConfig -g billing", &["retryMaxTimes", "=  5"]);
    tools.run("start billing tools");
    tools.wait_for_output("consumerProgress -g billing", "Diff Total: 0");
    tools.expect_output("consumerConnection -g billing", &["tools-test", "CONSUME_PASSIVELY"]);
    tools.expect_output("consumerStatus -g billing", &["tools-test"]);
    tools.expect_output("consumerProgress", &["billing", "CLUSTERING"]);
    tools.expect_output(&format!("producer -b {address}"), &["producer group"]);
    // The running consumer's commits of its old offsets do not undo the reset.
    let mut seen = tools.expect_output("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    eventually("the consumer begins anew", || {
        seen += &tools.run("topicRoute -t tools");
        ids.iter().all(|id| seen.contains(&format!("consumed {id}")))
    });
    tools.wait_for_output("consumerProgress -g billing", "Diff Total: 0");
    tools.run("stop");
    tools.expect_output("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    tools.expect_output("consumerProgress -g billing", &["Diff Total: 3"]);
    tools.expect_output(&format!("brokerConsumeStats -b {address}"), &["Diff Total: 3"]);
    tools.expect_output("skipAccumulatedMessage -g billing -t tools", &[&broker]);
    tools.expect_output("consumerProgress -g billing", &["Diff Total: 0"]);

    // Brokers.
    tools.expect_output(&format!("brokerStatus -b {address}"), &["putTps", "msgPutTotalTodayNow"]);
    tools.expect_output(&format!("getBrokerConfig -b {address}"), &["brokerName", &broker]);
    tools.expect_output("getNamesrvConfig", &["namesrvAddr"]);
    tools.expect_output(&format!("haStatus -b {address}"), &["#MasterAddr"]);
    tools.expect_output(&format!("wipeWritePerm -b {broker}"), &["OK"]);
    tools.expect_output(&format!("addWritePerm -b {broker}"), &["OK"]);
    for kind in ["Metadata", "Configs", "Metrics"] {
        let dir = env.cluster.directory().display();
        tools.expect_output(&format!("export{kind} -c {cluster} -f {dir}"), &["success"]);
    }
    for clean in ["cleanUnusedTopic", "cleanExpiredCQ", "deleteExpiredCommitLog"] {
        tools.expect_output(&format!("{clean} -b {address}"), &["success"]);
    }

    // Settings that the cluster keeps for RocketMQ's tools and clients.
    tools.expect_output("updateKvConfig -s n -k a -v b", &["success"]);
    tools.expect_output("deleteKvConfig -s n -k a", &["success"]);
    let order = format!("{broker}:4");
    tools.expect_output(&format!("updateOrderConf -m put -t tools -v {order}"), &["success"]);
    tools.expect_output("updateOrderConf -m get -t tools", &[&order]);
    tools.expect_output("topicRoute -t tools", &[&format!("\"orderTopicConf\":\"{order}\"")]);
    tools.expect_output("updateOrderConf -m delete -t tools", &["success"]);
    let mode = format!("setConsumeMode -c {cluster} -t tools -g billing -m PULL -q 0");
    tools.expect_output(&mode, &["success"]);
    tools.expect_output("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    tools.run("start-led billing tools");
    tools.wait_for_output("consumerProgress -g billing", "Diff Total: 0");
    tools.run("stop");

    // Rejected commands, and deletions.
    tools.expect_output(&format!("listUser -b {address}"), &["ringmq user"]);
    tools
        .expect_output(&format!("updateBrokerConfig -b {address} -k a -v b"), &["`ringmq config`"]);
    tools.expect_output(&format!("deleteSubGroup -c {cluster} -g billing -r true"), &["success"]);
    tools.expect_output(&format!("deleteTopic -c {cluster} -t tools"), &["success"]);
    // Commands that show a message write its body here, whatever the home directory is. The first
    // message was only listed.
    let bodies = Path::new("/tmp/rocketmq/msgbodys");
    for id in &ids[1..] {
        std::fs::remove_file(bodies.join(id)).unwrap();
    }
    for dir in [bodies, bodies.parent().unwrap()] {
        // Remove the directory only if it is empty: other processes may use it.
        let _ = std::fs::remove_dir(dir);
    }
    let left = tools.run("topicList");
    assert!(!left.contains("tools") && !left.contains("billing"), "{left}");
    tools.shutdown();
    env.shutdown();
}

/// A cluster with access control and a gateway. The user "programs" may do everything but use the topic
/// "secrets".
struct SecuredInteropCluster {
    cluster: Cluster,
    access_key: String,
    secret: String,
}

impl SecuredInteropCluster {
    fn new() -> SecuredInteropCluster {
        let cluster = Cluster::builder().localhost().administrator();
        let cluster = cluster.broker("a").broker_flags(&["--auto-create-topics=true"]);
        let cluster = cluster.gateway().gateway_flags(&[LONG_SEND_TIMEOUT]).start();
        let create = cluster.cli("user create programs --yes --new-password-file");
        create.arg(cluster.password_file("programs")).eventually_succeeds();
        for line in [
            "acl create programs --allow all --topic *",
            "acl create programs --allow all --group *",
            "acl create programs --deny all --topic secrets",
            "topic create secrets",
            "topic create push",
            "topic create simple",
        ] {
            cluster.cli(line).arg("--yes").succeeds();
        }
        let key = cluster.cli("user key create programs --yes").json();
        let text = |field: &str| key["access_keys"][0][field].as_str().unwrap().to_owned();
        SecuredInteropCluster { cluster, access_key: text("access_key"), secret: text("secret") }
    }

    /// Runs scenarios of a program, which signs with the access key.
    fn run_scenarios(&self, name: &Path, command: &mut Command, scenarios: &[&str]) {
        command.env("INTEROP_ACCESS_KEY", &self.access_key).env("INTEROP_SECRET", &self.secret);
        command.env("HOME", self.cluster.directory()).args(scenarios).stdout(Stdio::piped());
        wait_for_scenarios(name, command.spawn().unwrap(), |_| {});
    }
}

#[test]
fn official_clients_sign_what_they_send() {
    let cluster = SecuredInteropCluster::new();
    let namesrv = cluster.cluster.namesrv();
    eventually("the name server knows the gateway", || {
        cluster_info_code(&cluster.cluster).is_some()
    });
    let grpc = cluster.cluster.gateway().ready_line_value("grpc");
    // The clients share the cluster, so each runs a scenario with its own topics.
    let mut scenario = ["tags", "orderly"].into_iter();
    std::thread::scope(|scope| {
        for client in java_client_dirs() {
            let cluster = &cluster;
            let scenarios = match is_grpc(&client) {
                true => ["push", "secrets"],
                false => [scenario.next().unwrap(), "refused"],
            };
            let mut java = interop_java_command(&cluster.cluster, &client);
            scope.spawn(move || cluster.run_scenarios(&client, &mut java, &scenarios));
        }
        let mut go = Command::new(std::env::var_os("INTEROP_GO").unwrap());
        cluster.run_scenarios(Path::new("go"), go.arg(namesrv), &["retry"]);
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/python/interop.py");
        let mut python = Command::new(std::env::var_os("INTEROP_PYTHON").unwrap());
        cluster.run_scenarios(Path::new("python"), python.arg(program).arg(&grpc), &["simple"]);
    });
    cluster.cluster.shut_down();
}
