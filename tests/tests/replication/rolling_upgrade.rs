//! A rolling upgrade from the last release, its rollback and a second upgrade, under FIFO traffic.
//! `TEST_RELEASED_PROGRAMS` names that release's programs.

use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::numbered::NumberedMessages;
use ringmq_test_kit::{Cluster, TestServer, last_release_bin_dir};
use ringmq_test_support::output::report_skipped;
use std::path::Path;

const TOPIC: &str = "orders";
/// On a busy machine, a stalled server must not count as dead: that may cost messages.
const PATIENCE: &str = "--replica-silence=20s";

/// Restarts each server as the manual says: name servers, slaves, and then the master.
fn roll(cluster: &Cluster, release: Option<&Path>) {
    let restart = |server: &TestServer| {
        assert_eq!(server.terminate(), Some(0));
        server.use_release(release);
        server.spawn();
        cluster.cli("cluster status").eventually_succeeds();
        cluster.wait_until_in_sync("a");
    };
    cluster.name_servers().iter().for_each(restart);
    let master = cluster.master("a");
    cluster.replicas("a").iter().filter(|it| it.address() != master.address()).for_each(restart);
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
