//! Follows the manual's migration under traffic, from a real RocketMQ with ACLs and TLS that grows meanwhile.
//! The applications are in `tests/interop/tools/src/main/java/Traffic.java`.

use super::mirrored::{expect, start_mirror};
use super::rocketmq::{Program, RocketMq, built};
use ringmq::MessageType;
use ringmq_tests::certificates::Certificates;
use ringmq_tests::cli::ringmq;
use ringmq_tests::elections::free_address;
use ringmq_tests::site::{Site, bounds};
use ringmq_tests::wait::eventually;
use ringmq_tests::{rounds, say};
use std::path::PathBuf;

/// The user of `Traffic.java`, short retries, and POP for the consumers that leave the choice to the broker.
///
/// Brokers poll routes often, because a consumer abandons its pops while they disagree on its assignment. Up to
/// 5.2.0, RocketMQ never redelivers a message that was stored during such a pop (apache/rocketmq#7914).
const SETTINGS: &str = r#"authenticationEnabled=true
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
fn a_running_cluster_moves_without_losing_a_message_or_a_position() {
    migrate("5.3.3", built("INTEROP_TOOLS"));
}

/// `servers` has that release of RocketMQ.
pub(super) fn migrate(release: &str, servers: PathBuf) {
    // Earlier releases ignore the settings of users.
    let has_users = release >= "5.3";
    let (brokers, kills) = (rounds("MIGRATION_BROKERS", 1, 2), rounds("MIGRATION_KILLS", 4, 10));
    let (folder, tools) = (tempfile::tempdir().unwrap(), built("INTEROP_TOOLS"));
    let tls = Certificates::new(&folder.path().join("tls"), &[free_address(54)]);
    let mut old = RocketMq::start(servers, &folder.path().join("old"), Some(&tls));
    let mut traffic = Program::start(&tools, folder.path(), "Traffic");
    traffic.ask(&format!("release {release}"));
    let site = Site::of(&folder.path().join("new"), &["a", "b"], &["--shards=2"])
        .with_gateway(&["--send-timeout=30 s"]);
    for number in 0..brokers {
        let name = format!("old-{number}");
        old.start_broker(&name, SETTINGS);
        for topic in ["events 2 UNSPECIFIED", "orders 3 FIFO"] {
            traffic.ask(&format!("topic {} {} {topic}", old.names, old.brokers[&name].0));
        }
    }
    let [key, wrong] = [("key", "12345678"), ("wrong", "87654321")].map(|(file, secret)| {
        std::fs::write(folder.path().join(file), format!("mover\n{secret}\n")).unwrap();
        format!("--source-key-file {}", folder.path().join(file).display())
    });
    let source = format!("{} --source-tls-ca {}", old.names, tls.path("ca.pem").display());
    let run = |line: String| ringmq(&site.namesrv(), &line);
    if has_users {
        expect(&run(format!("mirror {source} {wrong}")), 1, "--source-key-file");
    }
    expect(&run(format!("mirror {source} {key} --source-tls-name other.example")), 1, "TLS failed");
    let source = format!("{source} {key}");
    let check = |step: &str| run(format!("mirror check {source} --before {step}"));
    traffic.ask(&format!("produce {}", old.names));
    traffic.ask(&format!("consume {}", old.names));

    let mut mirror = start_mirror(&site, &source);
    eventually("the mirror creates the topic", || {
        run("topic describe events".to_owned()).code == Some(0)
    });
    let copied = || {
        site.run(async |client| {
            bounds(&client, "events").await.values().map(|it| it.1).sum::<u64>()
        })
    };
    for kill in 0..kills {
        let before = copied();
        eventually("messages are copied", || copied() >= before + 30 + 7 * kill);
        if kill == 1 {
            traffic.ask(&format!(
                "topic {} {} events 4 UNSPECIFIED",
                old.names, old.brokers["old-0"].0
            ));
        } else if kill == 2 {
            old.start_broker("old-new", SETTINGS);
            traffic.ask(&format!(
                "topic {} {} events 2 UNSPECIFIED",
                old.names, old.brokers["old-new"].0
            ));
        }
        mirror.kill();
        mirror = start_mirror(&site, &source);
    }
    traffic.ask(&format!("spread {}", 2 * brokers + 4));
    traffic.ask("delay");
    expect(&check("consumers --wait 2m"), 0, "safe to start the consumers");
    expect(&check("stop --wait 1ms"), 1, "still has consumers in the source");

    traffic.ask("leave");
    expect(&check("consumers --wait 2m"), 0, "safe to start the consumers");
    traffic.ask(&format!("consume {}", site.namesrv()));
    traffic.ask("pause");
    expect(&check("producers --wait 2m"), 0, "safe to start the producers");
    traffic.ask(&format!("produce {}", site.namesrv()));
    let last = check("stop --wait 2m");
    expect(&last, 0, if has_users { "1 users of the source" } else { "safe to stop" });
    assert_eq!(mirror.terminate(), Some(0));
    let pop_log = std::fs::read_to_string(folder.path().join("old/logs/rocketmqlogs/pop.log"));
    for line in pop_log.unwrap_or_default().lines().filter(|it| it.contains("from last epoch")) {
        say(format_args!("RocketMQ itself has dropped a popped message: {line}"));
    }
    drop(old);

    traffic.ask("pause");
    let verdict = traffic.ask("verify");
    say(format_args!("{}migration with {kills} kills: {verdict}", last.out));
    let dead: u64 = verdict.rsplit(' ').next().unwrap().parse().unwrap();
    site.run(async |client| {
        let admin = client.admin();
        let letters = admin.dead_letters("concurrent").await.unwrap();
        assert_eq!(letters.iter().map(|it| it.count()).sum::<u64>(), dead);
        // A timer and a delay level; a third message was recalled. Earlier releases get only the level.
        let waiting = if release >= "5.3" { 2 } else { 1 };
        assert_eq!(
            admin.pending_messages(Some("events"), 10).await.unwrap().messages.len(),
            waiting
        );
        assert_eq!(
            admin.describe_topic("orders").await.unwrap()[0].message_type,
            if release >= "5" { MessageType::Fifo } else { MessageType::Unspecified }
        );
    });
}
