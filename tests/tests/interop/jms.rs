//! Runs unmodified Apache Qpid JMS and Proton clients against the gateway. The programs are in
//! `tests/interop/jms` and `amqp`.

use super::{
    InteropCluster, LONG_SEND_TIMEOUT, SecuredInteropCluster, is_grpc, java_client_dirs,
    run_restart_scenario, run_take_over_scenario, wait_for_scenarios,
};
use ringmq::{ConsumeFrom, Filter, Message, Record, TopicSpec};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{ServerProcess, WAIT_TIMEOUT};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const CLIENT_NAME: &str = "jms";

/// The URL of the gateway's AMQP listener.
fn amqp_url(gateway: &ServerProcess) -> String {
    format!("amqp://{}", gateway.ready_line_value("amqp"))
}

/// Builds the command that runs these JMS scenarios against `address`. An empty list runs all that
/// need no further setup.
fn jms_command(address: &str, scenarios: &[&str]) -> Command {
    let dir = std::env::var_os("INTEROP_JMS").expect("run this by cargo xtask interop");
    let dir = PathBuf::from(dir);
    let classes = format!("{}:{}", dir.join("classes").display(), dir.join("lib/*").display());
    let mut java = Command::new("java");
    java.args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Interop", address]).args(scenarios);
    java.stdout(Stdio::piped());
    java
}

fn run_scenarios(address: &str, scenarios: &[&str]) {
    wait_for_scenarios(
        Path::new(CLIENT_NAME),
        jms_command(address, scenarios).spawn().unwrap(),
        |_| {},
    );
}

#[test]
fn jms_applications_behave_as_with_other_brokers() {
    let rig = InteropCluster::new();
    run_scenarios(&amqp_url(rig.cluster.gateway()), &[]);
    rig.shutdown();
}

#[test]
fn proton_gets_its_messages_unchanged_through_two_gateways() {
    let mut rig = InteropCluster::new();
    let other = amqp_url(rig.cluster.add_gateway(&[]));
    let python = std::env::var_os("INTEROP_PYTHON").expect("run this by cargo xtask interop");
    let mut command = Command::new(python);
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("interop/amqp/proton_client.py"));
    command.args([amqp_url(rig.cluster.gateway()), other]).stdout(Stdio::piped());
    wait_for_scenarios(Path::new("proton"), command.spawn().unwrap(), |_| {});
    rig.shutdown();
}

#[test]
fn jms_poison_messages_become_dead_letters() {
    let rig = InteropCluster::new();
    run_scenarios(&amqp_url(rig.cluster.gateway()), &["dead-letter"]);
    rig.expect_dead_letters(&["dead-letter"]);
    rig.shutdown();
}

#[test]
fn jms_and_other_clients_exchange_messages() {
    let rig = InteropCluster::new();
    let mut sent = Vec::new();
    let writer = jms_command(&amqp_url(rig.cluster.gateway()), &["to-others"]).spawn().unwrap();
    wait_for_scenarios(Path::new(CLIENT_NAME), writer, |line| {
        sent.extend(line.strip_prefix("sent ").map(str::to_owned));
    });
    assert_eq!(sent.len(), 3);
    rig.cluster.run(async |client| {
        let consumer = client.pull_consumer("rust").from(ConsumeFrom::First);
        let filter = Filter::sql("region = 'eu' AND (amount > 4 OR amount IS NULL)");
        let mut consumer = consumer.subscribe("from-rust", filter).build().await.unwrap();
        let mut received: Vec<Record> = Vec::new();
        while received.len() < 3 {
            received.extend(consumer.poll(WAIT_TIMEOUT).await.unwrap());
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
    let official = java_client_dirs().into_iter().rfind(|client| !is_grpc(client)).unwrap();
    let mut received = BTreeMap::<String, u32>::new();
    wait_for_scenarios(&official, rig.spawn_java(&official, &["to-rust"]), |_| {});
    let reader = jms_command(&amqp_url(rig.cluster.gateway()), &["from-others"]).spawn().unwrap();
    wait_for_scenarios(Path::new(CLIENT_NAME), reader, |line| {
        if let Some(line) = line.strip_prefix("received ") {
            *received.entry(line.to_owned()).or_default() += 1;
        }
    });
    let expected = [("tag|eu|1|12000".to_owned(), 2), ("tag|eu|1|5".to_owned(), 2)];
    assert_eq!(received, BTreeMap::from(expected));
    // RocketMQ's client expects two messages, and gets three.
    wait_for_scenarios(&official, rig.spawn_java(&official, &["from-jms"]), |_| {});
    rig.shutdown();
}

#[test]
fn jms_loses_nothing_in_a_broker_restart() {
    run_restart_scenario(Path::new(CLIENT_NAME), |rig| {
        jms_command(&amqp_url(rig.cluster.gateway()), &["restart"]).spawn().unwrap()
    });
}

#[test]
fn a_gateway_takes_over_from_one_that_was_killed() {
    run_take_over_scenario(Path::new(CLIENT_NAME), &[LONG_SEND_TIMEOUT], |rig| {
        let [first, second] = [0, 1].map(|at| amqp_url(&rig.cluster.gateways()[at]));
        let url = format!("failover:({first},{second})?failover.randomize=false");
        jms_command(&url, &["take-over"]).spawn().unwrap()
    });
}

#[test]
fn messages_of_a_killed_jms_consumer_are_redelivered_to_the_next() {
    let rig = InteropCluster::new();
    let mut holder = jms_command(&amqp_url(rig.cluster.gateway()), &["holds"]).spawn().unwrap();
    let output = holder.stdout.take().unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(output));
    assert!(lines.any(|line| line.unwrap() == "it has them"));
    holder.kill().unwrap();
    let _ = holder.wait().unwrap();
    run_scenarios(&amqp_url(rig.cluster.gateway()), &["inherits"]);
    rig.shutdown();
}

#[test]
fn acls_apply_to_jms_users() {
    let cluster = SecuredInteropCluster::new();
    let mut program = jms_command(&amqp_url(cluster.cluster.gateway()), &["secured"]);
    program.env("INTEROP_USER", "programs").env("INTEROP_PASSWORD", password("programs"));
    wait_for_scenarios(Path::new(CLIENT_NAME), program.spawn().unwrap(), |_| {});
    cluster.cluster.shut_down();
}

#[test]
fn jms_uses_tls() {
    let mut rig = InteropCluster::new();
    rig.cluster.gateway().stop();
    let certificates = rig.add_tls_gateway(&[]);
    // Creates the trust store as described in docs/clients/jms.md.
    let store = rig.cluster.directory().join("trust.p12");
    let mut keytool = Command::new("keytool");
    keytool.args(["-importcert", "-noprompt", "-storepass", "changeit", "-file"]);
    keytool.arg(certificates.path("ca.pem")).arg("-keystore").arg(&store);
    assert!(keytool.status().unwrap().success());
    let port = rig.newest_gateway().address_of("amqps").port();
    let trust = "transport.trustStorePassword=changeit&transport.trustStoreLocation";
    run_scenarios(&format!("amqps://localhost:{port}?{trust}={}", store.display()), &["tls"]);
    rig.shutdown();
}
