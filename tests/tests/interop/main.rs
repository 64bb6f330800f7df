//! Official clients of RocketMQ, and clients of MQTT and JMS: `cargo xtask interop`. The programs are in
//! `tests/interop`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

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

use ringmq::{ConsumeFrom, Filter, GroupSpec, Message, MessageType, Record, TopicSpec};
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::say;
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A cluster of its own with a gateway. Clients know only the name server.
struct Rig {
    site: Site,
}

impl Rig {
    fn new() -> Rig {
        let folder = tempfile::tempdir().unwrap();
        let site = Site::new(folder.path(), &["--shards=2", "--auto-create-topics=true"]);
        let module = ringmq_tests::modules::module(false, 0);
        site.run(async |client| client.admin().deploy_function("ends_in", &module).await.unwrap());
        // The machine may be busy: a message whose answer is late would be sent twice.
        let site = site.owning(folder).with_gateway(&["--send-timeout=30 s"]);
        eventually("the name server knows the gateway", || {
            let mut client = Remoting::connect(site.namesrv().parse().unwrap());
            client.send(106, &[], b"");
            client.read_code() == Some(0)
        });
        Rig { site }
    }

    /// Ends the gateway. Another one takes its place.
    fn next_gateway(&mut self) {
        let next = gateway(&self.site.namesrv(), &[]);
        assert_eq!(std::mem::replace(&mut self.site.gateways[0], next).terminate(), Some(0));
    }

    /// Creates a topic that takes these messages.
    fn topic(&self, name: &str, kind: MessageType) {
        let spec = TopicSpec::new(name).queues(4).message_type(kind);
        self.site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    }

    /// Creates the topics and groups of the scenarios with gRPC.
    fn prepare(&self) {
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
            self.topic(topic, kind);
        }
        self.site.run(async |client| {
            let soon = |name| GroupSpec::new(name).retry_pauses([Duration::from_millis(100)]);
            let admin = client.admin();
            admin.create_group(soon("fifo")).await.unwrap();
            admin.create_group(soon("push")).await.unwrap();
            for name in ["dead-letter", "fifo-dead-letter"] {
                admin.create_group(soon(name).max_attempts(2)).await.unwrap();
            }
        });
    }

    /// Waits until each of these groups has one dead letter, from the topic with its name.
    fn expect_dead_letters(&self, groups: &[&str]) {
        self.site.run(async |client| {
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

    /// Starts scenarios with the client in this folder.
    fn java(&self, client: &Path, scenarios: &[&str]) -> Child {
        let grpc = || self.site.gateway().value("grpc").to_owned();
        let address = if is_grpc(client) { grpc() } else { self.site.namesrv() };
        let classes =
            format!("{}:{}", client.join("classes").display(), client.join("lib/*").display());
        let mut java = Command::new("java");
        // Clients write logs and offsets into the home directory.
        java.arg(format!("-Duser.home={}", self.site.folder().display()));
        java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Interop", &address]);
        java.args(scenarios).stdout(Stdio::piped()).spawn().unwrap()
    }

    fn end(self) {
        self.site.end();
    }
}

/// The clients that `cargo xtask interop` built.
fn clients() -> Vec<PathBuf> {
    let folders = std::env::var_os("INTEROP_JAVA").expect("run this by cargo xtask interop");
    std::env::split_paths(&folders).collect()
}

/// Whether the client in this folder speaks gRPC.
fn is_grpc(client: &Path) -> bool {
    client.file_name().unwrap().to_str().unwrap().starts_with("grpc")
}

/// Passes each line on, and waits for the end. All scenarios must have passed.
fn finish(client: &Path, mut program: Child, mut line_came: impl FnMut(&str)) {
    for line in BufReader::new(program.stdout.take().unwrap()).lines().map_while(Result::ok) {
        say(format_args!("[{}] {line}", client.file_name().unwrap().display()));
        line_came(&line);
    }
    assert!(program.wait().unwrap().success(), "a scenario failed");
}

#[test]
fn official_clients_do_what_they_do_with_rocketmq() {
    for client in clients().into_iter().filter(|client| !is_grpc(client)) {
        let rig = Rig::new();
        finish(&client, rig.java(&client, &[]), |_| {});
        rig.end();
    }
}

#[test]
fn official_grpc_clients_do_what_they_do_with_rocketmq() {
    for client in clients().into_iter().filter(|client| is_grpc(client)) {
        let rig = Rig::new();
        rig.prepare();
        finish(&client, rig.java(&client, &[]), |_| {});
        rig.expect_dead_letters(&["dead-letter", "fifo-dead-letter"]);
        rig.end();
    }
}

/// Starts the program with the official client for Go.
fn go(rig: &Rig, scenarios: &[&str]) -> Child {
    let program = std::env::var_os("INTEROP_GO").expect("run this by cargo xtask interop");
    let mut command = Command::new(program);
    command.env("HOME", rig.site.folder()).arg(rig.site.namesrv()).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_go_clients_do_what_they_do_with_rocketmq() {
    let rig = Rig::new();
    finish(Path::new("go"), go(&rig, &[]), |_| {});
    rig.end();
}

/// Starts the program with the official client for Node.js.
fn node(rig: &Rig, scenarios: &[&str]) -> Child {
    let modules = std::env::var_os("INTEROP_NODE").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/node/interop.js");
    let mut command = Command::new("node");
    command.env("NODE_PATH", modules).env("HOME", rig.site.folder());
    command.arg(program).arg(rig.site.gateway().value("grpc")).args(scenarios);
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_node_clients_do_what_they_do_with_rocketmq() {
    let rig = Rig::new();
    rig.prepare();
    finish(Path::new("node"), node(&rig, &[]), |_| {});
    rig.expect_dead_letters(&["dead-letter"]);
    rig.end();
}

/// Starts the program with the official client for Rust.
fn rust(rig: &Rig, scenarios: &[&str]) -> Child {
    let program = std::env::var_os("INTEROP_RUST").expect("run this by cargo xtask interop");
    let mut command = Command::new(program);
    command.arg(rig.site.gateway().value("grpc")).args(scenarios).stdout(Stdio::piped());
    command.stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn official_rust_clients_do_what_they_do_with_rocketmq() {
    let rig = Rig::new();
    rig.prepare();
    finish(Path::new("rust"), rust(&rig, &[]), |_| {});
    rig.expect_dead_letters(&["dead-letter"]);
    rig.end();
}

/// Starts the program with the official client for Python.
fn python(rig: &Rig, scenarios: &[&str]) -> Child {
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/python/interop.py");
    let mut command = Command::new(python);
    // The client writes its log into the home directory.
    command.env("HOME", rig.site.folder()).arg(program).arg(rig.site.gateway().value("grpc"));
    command.args(scenarios).stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn official_python_clients_do_what_they_do_with_rocketmq() {
    let rig = Rig::new();
    rig.prepare();
    finish(Path::new("python"), python(&rig, &[]), |_| {});
    rig.expect_dead_letters(&["dead-letter"]);
    rig.end();
}

#[test]
fn java_and_rust_programs_exchange_messages() {
    for client in clients() {
        let rig = Rig::new();
        rig.topic("to-rust", MessageType::Normal);
        let mut sent = Vec::new();
        finish(&client, rig.java(&client, &["to-rust"]), |line| {
            sent.extend(line.strip_prefix("sent ").map(str::to_owned));
        });
        rig.site.run(async |client| {
            let consumer = client.pull_consumer("rust").from(ConsumeFrom::First);
            let consumer = consumer.subscribe("to-rust", Filter::sql("region = 'eu'"));
            let mut consumer = consumer.build().await.unwrap();
            let mut received: Vec<Record> = Vec::new();
            while received.len() < 2 {
                received.extend(consumer.poll(PATIENCE).await.unwrap());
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
        finish(&client, rig.java(&client, &["from-rust"]), |line| {
            received.extend(line.strip_prefix("received ").map(str::to_owned));
        });
        received.sort();
        assert_eq!(received, ["my id|tag|one two|eu|1|12000", "my id|tag|one two|eu|1|5"]);
        rig.end();
    }
}

/// Sends numbered messages and lets a Rust consumer have its share, until both counts have grown by 30.
async fn share(
    client: &ringmq::Client,
    consumer: &mut Option<ringmq::PullConsumer>,
    by_java: &Mutex<Vec<String>>,
    (sent, by_rust): (&mut u32, &mut Vec<String>),
) {
    let producer = client.producer("mixed").build().await.unwrap();
    let (begun, java) = (Instant::now(), by_java.lock().unwrap().len());
    let rust = by_rust.len();
    let is_behind = |now: usize, before: usize| now < before + 30;
    while is_behind(by_java.lock().unwrap().len(), java)
        || consumer.is_some() && is_behind(by_rust.len(), rust)
    {
        assert!(begun.elapsed() < PATIENCE, "{sent} sent, {} by Rust", by_rust.len());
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
    for client in clients().into_iter().filter(|client| !is_grpc(client)) {
        let rig = Rig::new();
        rig.topic("mixed", MessageType::Normal);
        let (program, by_java) = (rig.java(&client, &["mixed"]), Mutex::new(Vec::new()));
        let (mut sent, mut by_rust) = (0, Vec::new());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                finish(&client, program, |line| {
                    let consumed = line.strip_prefix("consumed ").map(str::to_owned);
                    by_java.lock().unwrap().extend(consumed);
                });
            });
            rig.site.run(async |client| {
                share(&client, &mut None, &by_java, (&mut sent, &mut by_rust)).await;
                let consumer = client.pull_consumer("mixed").from(ConsumeFrom::First);
                let consumer = consumer.subscribe("mixed", Filter::all()).build().await.unwrap();
                let mut consumer = Some(consumer);
                share(&client, &mut consumer, &by_java, (&mut sent, &mut by_rust)).await;
                consumer.unwrap().close(PATIENCE).await.unwrap();
                share(&client, &mut None, &by_java, (&mut sent, &mut by_rust)).await;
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
        say(format_args!("{sent} messages, {} of them twice", count - sent as usize));
        rig.end();
    }
}

/// The program sends messages, and says when half of them are sent. Then the broker is killed, and
/// started again.
fn restart(client: &Path, start: impl FnOnce(&Rig) -> Child) {
    let rig = Rig::new();
    rig.topic("restart", MessageType::Normal);
    let program = start(&rig);
    let mut site = rig.site;
    finish(client, program, |line| {
        if line == "half" {
            site.kill(0);
            site.restart(0);
        }
    });
    site.end();
}

#[test]
fn a_restart_of_the_broker_costs_official_clients_nothing() {
    for client in clients() {
        restart(&client, |rig| rig.java(&client, &["restart"]));
    }
    restart(Path::new("go"), |rig| go(rig, &["restart"]));
    restart(Path::new("node"), |rig| node(rig, &["restart"]));
    restart(Path::new("python"), |rig| python(rig, &["restart"]));
}

/// By itself, because the client for Rust may be left out.
#[test]
fn official_rust_clients_lose_nothing_when_the_broker_restarts() {
    restart(Path::new("rust"), |rig| rust(rig, &["restart"]));
}

/// One process that runs commands of `mqadmin`.
struct Tools {
    program: Child,
    commands: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    count: usize,
}

impl Tools {
    fn start(rig: &Rig) -> Tools {
        let folder = std::env::var_os("INTEROP_TOOLS").expect("run this by cargo xtask interop");
        let (folder, names) = (PathBuf::from(folder), rig.site.namesrv());
        let classes =
            format!("{}:{}", folder.join("classes").display(), folder.join("lib/*").display());
        let mut java = Command::new("java");
        java.arg(format!("-Duser.home={}", rig.site.folder().display()));
        java.arg(format!("-Drocketmq.namesrv.addr={names}"));
        java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Tools", &names]);
        // Some commands write files there.
        java.current_dir(rig.site.folder());
        let mut program = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let commands = program.stdin.take().unwrap();
        let output = BufReader::new(program.stdout.take().unwrap()).lines();
        Tools { program, commands, output, count: 0 }
    }

    /// Runs a command, and returns what it prints.
    fn run(&mut self, command: &str) -> String {
        self.count += 1;
        writeln!(self.commands, "{command}").unwrap();
        let lines = self.output.by_ref().map(Result::unwrap);
        let lines: Vec<String> = lines.take_while(|line| line != "--- end ---").collect();
        lines.join("\n")
    }

    /// Runs a command that must print these texts.
    fn check(&mut self, command: &str, texts: &[&str]) -> String {
        let output = self.run(command);
        for text in texts {
            assert!(output.contains(text), "{command} does not print {text:?}, but:\n{output}");
        }
        output
    }

    /// Repeats a command until it prints a text.
    fn wait(&mut self, command: &str, text: &str) {
        eventually(command, || self.run(command).contains(text));
    }

    fn end(mut self) {
        drop(self.commands);
        assert!(self.program.wait().unwrap().success());
        say(format_args!("[tools] {} commands", self.count));
    }
}

#[test]
fn official_tools_show_and_change_the_cluster() {
    let rig = Rig::new();
    let mut tools = Tools::start(&rig);
    let broker = rig.site.run(async |client| {
        let brokers = client.admin().brokers().await.unwrap();
        (brokers[0].cluster.clone(), brokers[0].broker.clone())
    });
    let (cluster, broker) = broker;
    let listed = tools.check("clusterList", &[&cluster, &broker, "RingMQ"]);
    let address = listed.split_whitespace().find(|word| word.starts_with("127.0.0.1:")).unwrap();

    // Topics and messages.
    let wide = format!("updateTopic -c {cluster} -t tools -r 4 -w 4");
    tools.check(&wide, &["success"]);
    tools.check("topicList", &["tools"]);
    tools.check("topicRoute -t tools", &[&broker, "\"readQueueNums\":4"]);
    tools.check("topicClusterList -t tools", &[&cluster]);
    let mut ids = Vec::new();
    for (key, queue) in [("one", 0), ("two", 0), ("three", 1)] {
        let send =
            format!("sendMessage -t tools -p body-{key} -k {key} -c tag -b {broker} -i {queue}");
        let sent = tools.check(&send, &["SEND_OK"]);
        ids.push(sent.split_whitespace().last().unwrap().to_owned());
    }
    let status = tools.check("topicStatus -t tools", &[&broker]);
    let ends =
        status.lines().filter_map(|line| line.split_whitespace().nth(3)?.parse::<u64>().ok());
    assert_eq!(ends.sum::<u64>(), 3, "{status}");
    tools.check("queryMsgByKey -t tools -k two", &[&ids[1]]);
    tools.check(&format!("queryMsgByUniqueKey -t tools -i {}", ids[2]), &["three", "tag"]);
    let found = format!("queryMsgByOffset -t tools -b {broker} -i 0 -o 1");
    let found = tools.check(&found, &["two", &ids[1]]);
    let stored = found.split_once("OffsetID:").unwrap().1.split_whitespace().next().unwrap();
    tools.check(&format!("queryMsgById -t tools -i {stored}"), &["two"]);
    tools.check("printMsg -t tools", &[&ids[0], &ids[1], &ids[2]]);
    tools.check(&format!("printMsgByQueue -t tools -a {broker} -i 1 -p true"), &["KEYS=three"]);
    tools.check("consumeMessage -t tools", &["body-one", "body-two", "body-three"]);
    tools.check(&format!("queryCq -t tools -q 0 -i 0 -c 5 -b {address}"), &["physicOffset"]);
    tools.check("statsAll -t tools", &["tools"]);
    tools.check("allocateMQ -t tools -i a,b", &["queueId"]);

    // A group and its consumers.
    tools.check(&format!("updateSubGroup -c {cluster} -g billing -r 5"), &["success"]);
    tools.check("getConsumerConfig -g billing", &["retryMaxTimes", "=  5"]);
    tools.run("start billing tools");
    tools.wait("consumerProgress -g billing", "Diff Total: 0");
    tools.check("consumerConnection -g billing", &["tools-test", "CONSUME_PASSIVELY"]);
    tools.check("consumerStatus -g billing", &["tools-test"]);
    tools.check("consumerProgress", &["billing", "CLUSTERING"]);
    tools.check(&format!("producer -b {address}"), &["producer group"]);
    // Its commits of what it had before do not undo this.
    let mut seen = tools.check("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    eventually("the consumer begins anew", || {
        seen += &tools.run("topicRoute -t tools");
        ids.iter().all(|id| seen.contains(&format!("consumed {id}")))
    });
    tools.wait("consumerProgress -g billing", "Diff Total: 0");
    tools.run("stop");
    tools.check("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    tools.check("consumerProgress -g billing", &["Diff Total: 3"]);
    tools.check(&format!("brokerConsumeStats -b {address}"), &["Diff Total: 3"]);
    tools.check("skipAccumulatedMessage -g billing -t tools", &[&broker]);
    tools.check("consumerProgress -g billing", &["Diff Total: 0"]);

    // Brokers.
    tools.check(&format!("brokerStatus -b {address}"), &["putTps", "msgPutTotalTodayNow"]);
    tools.check(&format!("getBrokerConfig -b {address}"), &["brokerName", &broker]);
    tools.check("getNamesrvConfig", &["namesrvAddr"]);
    tools.check(&format!("haStatus -b {address}"), &["#MasterAddr"]);
    tools.check(&format!("wipeWritePerm -b {broker}"), &["OK"]);
    tools.check(&format!("addWritePerm -b {broker}"), &["OK"]);
    for kind in ["Metadata", "Configs", "Metrics"] {
        let folder = rig.site.folder().display();
        tools.check(&format!("export{kind} -c {cluster} -f {folder}"), &["success"]);
    }
    for clean in ["cleanUnusedTopic", "cleanExpiredCQ", "deleteExpiredCommitLog"] {
        tools.check(&format!("{clean} -b {address}"), &["success"]);
    }

    // Settings that the cluster keeps for RocketMQ's tools and clients.
    tools.check("updateKvConfig -s n -k a -v b", &["success"]);
    tools.check("deleteKvConfig -s n -k a", &["success"]);
    let order = format!("{broker}:4");
    tools.check(&format!("updateOrderConf -m put -t tools -v {order}"), &["success"]);
    tools.check("updateOrderConf -m get -t tools", &[&order]);
    tools.check("topicRoute -t tools", &[&format!("\"orderTopicConf\":\"{order}\"")]);
    tools.check("updateOrderConf -m delete -t tools", &["success"]);
    let mode = format!("setConsumeMode -c {cluster} -t tools -g billing -m PULL -q 0");
    tools.check(&mode, &["success"]);
    tools.check("resetOffsetByTime -g billing -t tools -s 0", &[&broker]);
    tools.run("start-led billing tools");
    tools.wait("consumerProgress -g billing", "Diff Total: 0");
    tools.run("stop");

    // What is refused, and what is deleted.
    tools.check(&format!("listUser -b {address}"), &["ringmq user"]);
    tools.check(&format!("updateBrokerConfig -b {address} -k a -v b"), &["`ringmq config`"]);
    tools.check(&format!("deleteSubGroup -c {cluster} -g billing -r true"), &["success"]);
    tools.check(&format!("deleteTopic -c {cluster} -t tools"), &["success"]);
    // Commands that show a message write its body here, whatever the home directory is. The first
    // one was only listed.
    let bodies = Path::new("/tmp/rocketmq/msgbodys");
    for id in &ids[1..] {
        std::fs::remove_file(bodies.join(id)).unwrap();
    }
    for folder in [bodies, bodies.parent().unwrap()] {
        // Others may use it.
        let _ = std::fs::remove_dir(folder);
    }
    let left = tools.run("topicList");
    assert!(!left.contains("tools") && !left.contains("billing"), "{left}");
    tools.end();
    rig.end();
}

/// A cluster with access control and a gateway. The user "programs" may do everything but use the topic
/// "secrets".
struct Secured {
    site: Site,
    access_key: String,
    secret: String,
}

impl Secured {
    fn new() -> Secured {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| folder.path().join(name).display().to_string();
        std::fs::write(file("password"), "a good password\n").unwrap();
        let mut make = Command::new(binary("ringmq"));
        assert!(make.args(["generate", "cluster-key", &file("key")]).status().unwrap().success());
        let guarded = ["--access=on".to_owned(), format!("--cluster-key-file={}", file("key"))];
        let listen = ["--listen=127.0.0.1:0", "--http-listen=127.0.0.1:0"].map(str::to_owned);
        let names = Process::start("names", "ringmq-namesrv", &[&listen[..], &guarded].concat());
        let guarded = guarded.each_ref().map(String::as_str);
        let site = Site::around(folder.path(), vec![names])
            .with_brokers(&["a"], &[&guarded[..], &["--auto-create-topics=true"]].concat())
            .with_gateway(&[&guarded[..], &["--send-timeout=30 s"]].concat());
        let namesrv = site.namesrv();

        let password = file("password");
        let run = |user: &[&str], arguments: &[&str]| {
            let mut command = Command::new(binary("ringmq"));
            command.args(["--namesrv", &namesrv, "--yes"]).args(user).args(arguments);
            let output = command.env_remove("RINGMQ_USER").output().unwrap();
            let text = |bytes| String::from_utf8(bytes).unwrap();
            if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
        };
        let root = ["--user", "root", "--password-file", &password];
        let new = ["--new-password-file", &password];
        let first = ["user", "create", "root", "--administrator", "yes"];
        eventually_ok("the first user", || run(&[], &[&first[..], &new].concat()).map(drop));
        let create = ["user", "create", "programs"];
        eventually_ok("a user", || run(&root, &[&create[..], &new].concat()).map(drop));
        for rule in [
            ["--allow", "all", "--topic", "*"],
            ["--allow", "all", "--group", "*"],
            ["--deny", "all", "--topic", "secrets"],
        ] {
            let _ = run(&root, &[&["acl", "create", "programs"][..], &rule].concat()).unwrap();
        }
        let _ = run(&root, &["topic", "create", "secrets"]).unwrap();
        for topic in ["push", "simple"] {
            let _ = run(&root, &["topic", "create", topic]).unwrap();
        }
        let key = run(&root, &["user", "key", "create", "programs", "-o", "json"]).unwrap();
        let key: serde_json::Value = serde_json::from_str(&key).unwrap();
        let text = |field: &str| key["access_keys"][0][field].as_str().unwrap().to_owned();
        let (access_key, secret) = (text("access_key"), text("secret"));
        Secured { site: site.owning(folder), access_key, secret }
    }

    /// Runs scenarios of a program, which signs with the access key.
    fn run(&self, name: &Path, command: &mut Command, scenarios: &[&str]) {
        command.env("INTEROP_ACCESS_KEY", &self.access_key).env("INTEROP_SECRET", &self.secret);
        command.env("HOME", self.site.folder()).args(scenarios).stdout(Stdio::piped());
        finish(name, command.spawn().unwrap(), |_| {});
    }

    fn java(&self, client: &Path, address: &str) -> Command {
        let classes =
            format!("{}:{}", client.join("classes").display(), client.join("lib/*").display());
        let mut java = Command::new("java");
        java.arg(format!("-Duser.home={}", self.site.folder().display()));
        java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Interop", address]);
        java
    }
}

#[test]
fn official_clients_sign_what_they_send() {
    let cluster = Secured::new();
    let namesrv = cluster.site.namesrv();
    eventually("the name server knows the gateway", || {
        let mut client = Remoting::connect(cluster.site.addresses[0]);
        client.send(106, &[], b"");
        client.read_code().is_some()
    });
    let grpc = cluster.site.gateway().value("grpc").to_owned();
    // They share the cluster, so each has topics of its own.
    let mut own = ["tags", "orderly"].into_iter();
    std::thread::scope(|scope| {
        for client in clients() {
            let (cluster, namesrv, grpc) = (&cluster, &namesrv, &grpc);
            let own = if is_grpc(&client) { "push" } else { own.next().unwrap() };
            scope.spawn(move || {
                if is_grpc(&client) {
                    cluster.run(&client, &mut cluster.java(&client, grpc), &[own, "secrets"]);
                } else {
                    cluster.run(&client, &mut cluster.java(&client, namesrv), &[own, "refused"]);
                }
            });
        }
        let mut go = Command::new(std::env::var_os("INTEROP_GO").unwrap());
        cluster.run(Path::new("go"), go.arg(&namesrv), &["retry"]);
        let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/python/interop.py");
        let mut python = Command::new(std::env::var_os("INTEROP_PYTHON").unwrap());
        cluster.run(Path::new("python"), python.arg(program).arg(&grpc), &["simple"]);
    });
    cluster.site.end();
}
