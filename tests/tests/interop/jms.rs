//! Apache Qpid JMS and Proton, as they are, with the gateway. The programs are in `tests/interop/jms` and `amqp`.

use super::{Rig, Secured, clients, finish, is_grpc, restart};
use ringmq::{ConsumeFrom, Filter, Message, Record, TopicSpec};
use ringmq_tests::certificates::Certificates;
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::{PATIENCE, Process};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const NAME: &str = "jms";

/// Where this gateway serves JMS.
fn amqp(gateway: &Process) -> String {
    format!("amqp://{}", gateway.value("amqp"))
}

/// Scenarios with this address, or all that need nothing else.
fn program(address: &str, scenarios: &[&str]) -> Command {
    let folder = std::env::var_os("INTEROP_JMS").expect("run this by cargo xtask interop");
    let folder = PathBuf::from(folder);
    let classes =
        format!("{}:{}", folder.join("classes").display(), folder.join("lib/*").display());
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Interop", address]).args(scenarios);
    java.stdout(Stdio::piped());
    java
}

fn run(address: &str, scenarios: &[&str]) {
    finish(Path::new(NAME), program(address, scenarios).spawn().unwrap(), |_| {});
}

#[test]
fn jms_programs_do_what_they_do_with_other_servers() {
    let rig = Rig::new();
    run(&amqp(rig.site.gateway()), &[]);
    rig.end();
}

#[test]
fn proton_gets_its_messages_unchanged_through_two_gateways() {
    let rig = Rig::new();
    let other = gateway(&rig.site.namesrv(), &[]);
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let mut command = Command::new(python);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/amqp/proton_client.py"));
    command.args([amqp(rig.site.gateway()), amqp(&other)]).stdout(Stdio::piped());
    finish(Path::new("proton"), command.spawn().unwrap(), |_| {});
    assert_eq!(other.terminate(), Some(0));
    rig.end();
}

#[test]
fn jms_leaves_poison_to_the_dead_letters() {
    let rig = Rig::new();
    run(&amqp(rig.site.gateway()), &["dead-letter"]);
    rig.expect_dead_letters(&["dead-letter"]);
    rig.end();
}

#[test]
fn jms_and_other_programs_exchange_messages() {
    let rig = Rig::new();
    let mut sent = Vec::new();
    let writer = program(&amqp(rig.site.gateway()), &["to-others"]).spawn().unwrap();
    finish(Path::new(NAME), writer, |line| {
        sent.extend(line.strip_prefix("sent ").map(str::to_owned));
    });
    assert_eq!(sent.len(), 3);
    rig.site.run(async |client| {
        let consumer = client.pull_consumer("rust").from(ConsumeFrom::First);
        let wanted = Filter::sql("region = 'eu' AND (amount > 4 OR amount IS NULL)");
        let mut consumer = consumer.subscribe("from-rust", wanted).build().await.unwrap();
        let mut received: Vec<Record> = Vec::new();
        while received.len() < 3 {
            received.extend(consumer.poll(PATIENCE).await.unwrap());
        }
        let bodies: Vec<_> = received.iter().map(Record::body).collect();
        assert_eq!(bodies, [&b"small"[..], "large ".repeat(2000).as_bytes(), b"bytes"]);
        client.admin().create_topic(TopicSpec::new("to-rust")).await.unwrap();
        let producer = client.producer("rust").build().await.unwrap();
        for body in ["small".to_owned(), "large ".repeat(2000)] {
            let message = Message::new("to-rust", body).tag("tag").property("region", "eu");
            let _ = producer.send(message).await.unwrap();
        }
    });
    let official = clients().into_iter().rfind(|client| !is_grpc(client)).unwrap();
    let mut received = BTreeMap::<String, u32>::new();
    finish(&official, rig.java(&official, &["to-rust"]), |_| {});
    let reader = program(&amqp(rig.site.gateway()), &["from-others"]).spawn().unwrap();
    finish(Path::new(NAME), reader, |line| {
        if let Some(line) = line.strip_prefix("received ") {
            *received.entry(line.to_owned()).or_default() += 1;
        }
    });
    let pairs = [("tag|eu|1|12000".to_owned(), 2), ("tag|eu|1|5".to_owned(), 2)];
    assert_eq!(received, BTreeMap::from(pairs));
    // RocketMQ's client expects two messages, and gets three.
    finish(&official, rig.java(&official, &["from-jms"]), |_| {});
    rig.end();
}

#[test]
fn a_restart_of_the_broker_costs_jms_nothing() {
    restart(Path::new(NAME), |rig| {
        program(&amqp(rig.site.gateway()), &["restart"]).spawn().unwrap()
    });
}

#[test]
fn a_gateway_takes_over_from_one_that_was_killed() {
    let mut site = Rig::new().site.with_gateway(&["--send-timeout=30 s"]);
    let (first, second) = (site.gateways.remove(0), site.gateway());
    let both = format!("failover:({},{})?failover.randomize=false", amqp(&first), amqp(second));
    let mut first = Some(first);
    finish(Path::new(NAME), program(&both, &["take-over"]).spawn().unwrap(), |line| {
        if line == "half" {
            first.take().unwrap().kill();
        }
    });
    site.end();
}

#[test]
fn messages_of_a_killed_jms_program_go_to_the_next() {
    let rig = Rig::new();
    let mut holder = program(&amqp(rig.site.gateway()), &["holds"]).spawn().unwrap();
    let output = holder.stdout.take().unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(output));
    assert!(lines.any(|line| line.unwrap() == "it has them"));
    holder.kill().unwrap();
    let _ = holder.wait().unwrap();
    run(&amqp(rig.site.gateway()), &["inherits"]);
    rig.end();
}

#[test]
fn jms_users_have_their_rights() {
    let cluster = Secured::new();
    let mut program = program(&amqp(cluster.site.gateway()), &["secured"]);
    program.env("INTEROP_USER", "programs").env("INTEROP_PASSWORD", "a good password");
    finish(Path::new(NAME), program.spawn().unwrap(), |_| {});
    cluster.site.end();
}

#[test]
fn jms_uses_tls() {
    let mut site = Rig::new().site;
    assert_eq!(site.gateways.remove(0).terminate(), Some(0));
    let made = Certificates::new(&site.folder().join("tls"), &[]);
    let flag = |name: &str, file: &str| format!("--{name}={}", made.path(file).display());
    let files = [flag("tls-certificate", "server.pem"), flag("tls-key", "server.key")];
    let site = site.with_gateway(&files.each_ref().map(String::as_str));
    // As docs/clients/jms.md says.
    let store = site.folder().join("trust.p12");
    let mut keytool = Command::new("keytool");
    keytool.args(["-importcert", "-noprompt", "-storepass", "changeit", "-file"]);
    keytool.arg(made.path("ca.pem")).arg("-keystore").arg(&store);
    assert!(keytool.status().unwrap().success());
    let port = site.gateway().value("amqps").rsplit(':').next().unwrap();
    let trust = "transport.trustStorePassword=changeit&transport.trustStoreLocation";
    run(&format!("amqps://localhost:{port}?{trust}={}", store.display()), &["tls"]);
    site.end();
}
