//! Follows the manual's migration under traffic, from a real RocketMQ with ACLs and TLS that grows meanwhile.
//! The applications are in `tests/interop/tools/src/main/java/Traffic.java`.

use super::mirrored::{assert_output, start_mirror};
use super::reference::reference_address;
use super::rocketmq::{RocketMqCluster, StdinDrivenJavaProcess, build_dir_from_env};
use ringmq::MessageType;
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::messages::queue_bounds;
use ringmq_test_kit::{Cluster, eventually};
use ringmq_test_support::extent::scaled;
use ringmq_tests::print_uncaptured;
use std::path::PathBuf;

/// Settings of the source brokers: the user of `Traffic.java`, short retries, and POP for the
/// consumers that leave the choice to the broker.
///
/// Brokers poll routes often, because a consumer abandons its pops while they disagree on its assignment. Up to
/// 5.2.0, RocketMQ never redelivers a message that was stored during such a pop (apache/rocketmq#7914).
const BROKER_SETTINGS: &str = r#"authenticationEnabled=true
authorizationEnabled=true
authenticationProvider=org.apache.rocketmq.auth.authentication.provider.DefaultAuthenticationProvider
authorizationProvider=org.apache.rocketmq.auth.authorization.provider.DefaultAuthorizationProvider
authenticationMetadataProvider=org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider
authorizationMetadataProvider=org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider
initAuthenticationUser={"username":"mover","password":"12345678"}
innerClientAuthenticationCredentials={"accessKey":"mover","secretKey":"12345678"}
messageDelayLevel=1s 2s 3s 15s 15s 15s 15s 15s 15s 15s 15s 15s 15s 15s 15s 15s 15s 2h
defaultMessageRequestMode=POP
loadBalancePollNameServerInterval=100
recallMessageEnable=true
"#;

#[test]
fn a_running_cluster_migrates_without_losing_a_message_or_a_consumer_offset() {
    migrate("5.3.3", build_dir_from_env("INTEROP_TOOLS"));
}

/// Migrates a RocketMQ cluster of this release under traffic. `servers` is the directory with its
/// jars.
pub(super) fn migrate(release: &str, servers: PathBuf) {
    // Earlier releases ignore the authentication settings.
    let has_users = release >= "5.3";
    let brokers = scaled(1).min(2);
    let kills = scaled(4).min(10);
    let dir = tempfile::tempdir().unwrap();
    let tools = build_dir_from_env("INTEROP_TOOLS");
    let tls = TestCertificates::new(&dir.path().join("tls"), &[reference_address()]);
    let mut old = RocketMqCluster::start(servers, &dir.path().join("old"), Some(&tls));
    let mut traffic = StdinDrivenJavaProcess::start(&tools, dir.path(), "Traffic");
    traffic.call(&format!("release {release}"));
    let cluster = Cluster::builder().localhost().brokers(&["a", "b"]);
    let cluster = cluster.gateway().gateway_flags(&["--send-timeout=30 s"]).start();
    for number in 0..brokers {
        let name = format!("old-{number}");
        old.start_broker(&name, BROKER_SETTINGS);
        for topic in ["events 2 UNSPECIFIED", "orders 3 FIFO"] {
            traffic.call(&format!("topic {} {} {topic}", old.namesrv, old.brokers[&name].0));
        }
    }
    let [key, wrong] = [("key", "12345678"), ("wrong", "87654321")].map(|(file, secret)| {
        std::fs::write(dir.path().join(file), format!("mover\n{secret}\n")).unwrap();
        format!("--source-key-file {}", dir.path().join(file).display())
    });
    let source = format!("{} --source-tls-ca {}", old.namesrv, tls.path("ca.pem").display());
    let run = |line: String| cluster.cli(&line).output();
    if has_users {
        assert_output(&run(format!("mirror {source} {wrong}")), 1, "--source-key-file");
    }
    assert_output(
        &run(format!("mirror {source} {key} --source-tls-name other.example")),
        1,
        "TLS failed",
    );
    let source = format!("{source} {key}");
    let check = |step: &str| run(format!("mirror check {source} --before {step}"));
    traffic.call(&format!("produce {}", old.namesrv));
    traffic.call(&format!("consume {}", old.namesrv));

    let mut mirror = start_mirror(&cluster, &source);
    cluster.cli("topic describe events").eventually_succeeds();
    let copied = || {
        cluster.run(async |client| {
            queue_bounds(&client, "events").await.values().map(|it| it.1).sum::<u64>()
        })
    };
    for kill in 0..kills {
        let before = copied();
        eventually("messages are copied", || copied() >= before + 30 + 7 * kill);
        if kill == 1 {
            traffic.call(&format!(
                "topic {} {} events 4 UNSPECIFIED",
                old.namesrv, old.brokers["old-0"].0
            ));
        } else if kill == 2 {
            old.start_broker("old-new", BROKER_SETTINGS);
            traffic.call(&format!(
                "topic {} {} events 2 UNSPECIFIED",
                old.namesrv, old.brokers["old-new"].0
            ));
        }
        mirror.kill();
        mirror = start_mirror(&cluster, &source);
    }
    traffic.call(&format!("spread {}", 2 * brokers + 4));
    traffic.call("delay");
    assert_output(&check("consumers --wait 2m"), 0, "safe to start the consumers");
    assert_output(&check("stop --wait 1ms"), 1, "still has consumers in the source");

    traffic.call("leave");
    assert_output(&check("consumers --wait 2m"), 0, "safe to start the consumers");
    traffic.call(&format!("consume {}", cluster.namesrv()));
    traffic.call("pause");
    assert_output(&check("producers --wait 2m"), 0, "safe to start the producers");
    traffic.call(&format!("produce {}", cluster.namesrv()));
    let last = check("stop --wait 2m");
    assert_output(&last, 0, if has_users { "1 users of the source" } else { "safe to stop" });
    assert_eq!(mirror.terminate(), Some(0));
    let pop_log = std::fs::read_to_string(dir.path().join("old/logs/rocketmqlogs/pop.log"));
    for line in pop_log.unwrap_or_default().lines().filter(|it| it.contains("from last epoch")) {
        print_uncaptured(format_args!("RocketMQ itself has dropped a popped message: {line}"));
    }
    drop(old);

    traffic.call("pause");
    let verdict = traffic.call("verify");
    print_uncaptured(format_args!("{}migration with {kills} kills: {verdict}", last.stdout));
    let dead: u64 = verdict.rsplit(' ').next().unwrap().parse().unwrap();
    cluster.run(async |client| {
        let admin = client.admin();
        let dead_letters = admin.dead_letters("concurrent").await.unwrap();
        assert_eq!(dead_letters.iter().map(|it| it.count()).sum::<u64>(), dead);
        // Pending are a timer message and one with a delay level; a third message was recalled.
        // Earlier releases get only the level.
        let pending = if release >= "5.3" { 2 } else { 1 };
        assert_eq!(
            admin.pending_messages(Some("events"), 10).await.unwrap().messages.len(),
            pending
        );
        assert_eq!(
            admin.describe_topic("orders").await.unwrap()[0].message_type,
            if release >= "5" { MessageType::Fifo } else { MessageType::Unspecified }
        );
    });
}
