//! A rolling upgrade from the last release, its rollback and a second upgrade, under FIFO traffic.
//! `TEST_RELEASED_PROGRAMS` names that release's programs.

use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::numbered::NumberedMessages;
use ringmq_test_kit::{Cluster, TestServer, last_release_bin_dir};
use ringmq_test_support::output::report_skipped;
use std::fs;
use std::path::Path;

const TOPIC: &str = "orders";
/// On a busy machine, a stalled server must not count as dead: that may cost messages.
const PATIENCE: &str = "--replica-silence=20s";

fn restart(cluster: &Cluster, server: &TestServer, release: Option<&Path>) {
    assert_eq!(server.terminate(), Some(0));
    server.use_release(release);
    server.spawn();
    cluster.cli("cluster status").eventually_succeeds();
    cluster.wait_until_in_sync("a");
}

/// Restarts each server as the manual says: name servers, slaves, and then the master.
fn roll(cluster: &Cluster, release: Option<&Path>) {
    let restart = |server: &TestServer| restart(cluster, server, release);
    cluster.name_servers().iter().for_each(restart);
    let master = cluster.master("a");
    cluster.replicas("a").iter().filter(|it| it.address() != master.address()).for_each(restart);
    // The slaves or the master run the last release, so it is too early to finalize.
    cluster.wait_for_finding("not_finalized", false);
    restart(master);
}

#[test]
fn an_upgrade_and_its_rollback_lose_repeat_and_reorder_nothing() {
    let Some(release) = last_release_bin_dir() else {
        return report_skipped("TEST_RELEASED_PROGRAMS is not set");
    };
    for role in [&[][..], &["--role=async_master"], &["--role=sync_master"]] {
        let cluster = Cluster::builder()
            .release(&release)
            .controller()
            .replica_set("a", 3)
            .master_flags(role)
            .broker_flags(&[PATIENCE])
            .name_server_flags(&[PATIENCE])
            .topic_with(TopicSpec::new(TOPIC).queues(2).message_type(MessageType::Fifo))
            .start();
        let mut end = 0;
        std::thread::scope(|scope| {
            let operator = scope.spawn(|| {
                [None, Some(&*release), None].into_iter().for_each(|to| roll(&cluster, to));
                cluster.cli("cluster finalize --yes").eventually_succeeds();
            });
            while !operator.is_finished() {
                end = cluster.send_numbered(TOPIC, 40).numbers.end;
            }
        });
        cluster.assert_stored(&NumberedMessages { topic: TOPIC.to_owned(), numbers: 0..end });
    }
}

#[test]
fn replicas_of_both_releases_take_turns_although_the_upgrade_before_was_never_finalized() {
    let Some(release) = last_release_bin_dir() else {
        return report_skipped("TEST_RELEASED_PROGRAMS is not set");
    };
    // The newest formats that the last release writes into a directory of 0.3.0, and of 0.4.0.
    for format_max in ["7", "9"] {
        let cluster = Cluster::builder()
            .release(&release)
            .controller()
            .replica_set("a", 2)
            .broker_flags(&[PATIENCE])
            .name_server_flags(&[PATIENCE])
            .start();
        for replica in cluster.replicas("a") {
            fs::write(replica.directory().join("format-max"), format_max).unwrap();
        }
        roll(&cluster, Some(&release));
        cluster.create_topic(TopicSpec::new(TOPIC).queues(2).message_type(MessageType::Fifo));
        cluster.name_servers().iter().for_each(|server| restart(&cluster, server, None));
        let old = cluster.master("a");
        let new = cluster.replicas("a").iter().find(|it| it.address() != old.address()).unwrap();
        let has_format_10 = |replica: &TestServer| {
            let identity = fs::read_to_string(replica.directory().join("ringmq.toml")).unwrap();
            identity.starts_with("format = 10\n")
        };

        restart(&cluster, new, None);
        cluster.send_numbered(TOPIC, 40);
        assert!(has_format_10(new) && !has_format_10(old));

        restart(&cluster, old, Some(&release));
        assert_eq!(cluster.master("a").address(), new.address());
        cluster.send_numbered(TOPIC, 40);
        cluster.cli("config set --cluster retention=30d --yes").eventually_succeeds();
        assert!(has_format_10(old));

        restart(&cluster, new, Some(&release));
        assert_eq!(cluster.master("a").address(), old.address());
        cluster.cli("config show a retention").eventually_prints("30d");
        let end = cluster.send_numbered(TOPIC, 40).numbers.end;
        cluster.assert_stored(&NumberedMessages { topic: TOPIC.to_owned(), numbers: 0..end });
    }
}
