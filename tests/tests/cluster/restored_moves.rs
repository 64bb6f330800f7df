//! promise: moved-offsets. The target of a move that is restored from an older backup gets the queue
//! back from the source's trash, or reports the loss. It never gives the queue's offsets again.

use super::data_directories::{exchange_directory, start_and_confirm};
use super::topic_restore::{
    any_type, back_up, commit_all_but, committed, pending_count, restore, send_delayed, trash,
};
use ringmq::{ErrorKind, Message, MoveStage, Queue, Resolution};
use ringmq_test_kit::{Cluster, TestServer, eventually, eventually_ok};
use std::path::PathBuf;
use std::time::Duration;

const TOPIC: &str = "orders";

fn start_with_topic_on_a(flags: &[&str]) -> Cluster {
    let topic = any_type(2).on_broker("a");
    let cluster =
        Cluster::builder().brokers(&["a", "b"]).broker_flags(flags).topic_with(topic).start();
    cluster.cli("topic alter orders --fixed").eventually_succeeds();
    eventually("b knows the topic", || {
        let topics = cluster.block_on(cluster.client().admin().topics_of("b"));
        topics.is_ok_and(|all| all.iter().any(|it| it.name == TOPIC && it.fixed))
    });
    cluster
}

/// Waits until `doctor` fails for a finding of this kind about a broker.
fn await_finding(cluster: &Cluster, broker: &str, kind: &str) {
    cluster.cli("doctor").eventually_json(|report| {
        let mut all = report["doctor"]["findings"].as_array().into_iter().flatten();
        all.any(|it| it["subject"] == broker && it["urgency"] != "note" && it["kind"] == kind)
    });
}

/// How many offsets the queues have given to messages, including lost ones.
fn used_offsets(cluster: &Cluster) -> Result<u64, String> {
    let stats = cluster.block_on(cluster.client().admin().topic_stats(TOPIC));
    let stats = stats.map_err(|error| error.to_string())?;
    Ok(stats.iter().map(|it| it.jumps.count(0..it.max_offset)).sum())
}

#[test]
fn a_target_from_before_the_move_gets_messages_offsets_and_timers_back() {
    let cluster = start_with_topic_on_a(&["--move-timer-lead=1s"]);
    let sent = cluster.send_numbered(TOPIC, 2_000);
    let offsets = commit_all_but(&cluster, TOPIC, "billing", 7);
    send_delayed(&cluster, TOPIC, 5);
    let backup = back_up(&cluster, "b");
    cluster.cli("cluster retire a --yes").succeeds();
    restore(&cluster, "b", &backup);

    cluster.assert_stored(&sent);
    eventually("the queues are open", || committed(&cluster, TOPIC, "billing") == offsets);
    assert_eq!(pending_count(&cluster, TOPIC), 5);
    let later = cluster.send_numbered(TOPIC, 100);
    cluster.assert_stored(&later);
    cluster.assert_stored(&sent);
    eventually("the trash is a spare copy", || trash(&cluster, "a", "moved") == 2_000);
    assert_eq!(trash(&cluster, "b", "lost"), 0);
}

#[test]
fn a_target_from_during_the_copy_gets_the_rest() {
    let cluster = start_with_topic_on_a(&[]);
    let sent = cluster.send_numbered(TOPIC, 6_000);
    // One batch of a queue takes minutes at this rate.
    cluster.cli("config set a move_rate=1KiB").succeeds();
    cluster.cli("cluster retire a --yes --no-wait").succeeds();
    let copied = || cluster.broker("b").metric("ringmq_moved_in_bytes_total");
    eventually("a part is copied", || copied() > 0.0);
    let backup = back_up(&cluster, "b");
    cluster.cli("config set a move_rate=default").succeeds();
    cluster.cli("cluster retire a --yes").succeeds();
    restore(&cluster, "b", &backup);

    cluster.assert_stored(&sent);
    cluster.assert_stored(&cluster.send_numbered(TOPIC, 100));
    assert_eq!(used_offsets(&cluster), Ok(6_100));
    let stats = cluster.block_on(cluster.client().admin().topic_stats(TOPIC)).unwrap();
    assert!(stats.iter().all(|it| it.jumps.iter().next().is_some()), "{stats:?}");
}

/// Moves both queues to b, and returns a backup of b from between the switch and the forwarding of 6
/// delayed messages and 2 committed ones.
fn move_with_backup_after_the_switch(cluster: &Cluster) -> PathBuf {
    send_delayed(cluster, TOPIC, 4);
    // Delayed messages are not copied while a transaction has one.
    cluster.with_client(async |client| {
        let producer = client.producer("shop").transactional(|_| async { Resolution::Unknown });
        let producer = producer.build().await.unwrap();
        for id in 0..2 {
            let message = || Message::new(TOPIC, "open").queue(Queue::new(TOPIC, "a", id));
            let delayed = message().deliver_after(Duration::from_secs(86_400));
            _ = producer.begin(ringmq::gateway::delayed_half(delayed)).await.unwrap();
            _ = producer.begin(message()).await.unwrap();
        }
    });
    cluster.cli("cluster retire a --yes --no-wait").succeeds();
    eventually("both queues have switched", || {
        let moves = cluster.block_on(cluster.client().admin().moves()).unwrap_or_default();
        moves.iter().filter(|it| it.stage == MoveStage::Forwarding).count() == 2
    });
    cluster.send_numbered(TOPIC, 100);
    let backup = back_up(cluster, "b");
    cluster.with_client(async |client| {
        for open in client.admin().open_transactions(10).await.unwrap() {
            client.admin().commit_transaction(&open.id).await.unwrap();
        }
    });
    cluster.cli("cluster retire a --yes").succeeds();
    assert_eq!((pending_count(cluster, TOPIC), used_offsets(cluster)), (6, Ok(102)));
    backup
}

fn await_end_of_restores(cluster: &Cluster) {
    eventually("no queue is closed", || {
        let moves = cluster.block_on(cluster.client().admin().moves_of("b"));
        moves.is_ok_and(|it| it.is_empty())
    });
}

#[test]
fn a_target_from_just_after_the_switch_gets_what_was_forwarded_later() {
    let cluster = start_with_topic_on_a(&["--move-timer-lead=1s"]);
    let backup = move_with_backup_after_the_switch(&cluster);
    restore(&cluster, "b", &backup);

    eventually("the committed messages are back", || used_offsets(&cluster) == Ok(102));
    await_end_of_restores(&cluster);
    assert_eq!((pending_count(&cluster, TOPIC), used_offsets(&cluster)), (6, Ok(102)));
    assert_eq!(trash(&cluster, "b", "lost"), 0);
    eventually("the trash is a spare copy", || trash(&cluster, "a", "conflict") == 0);
}

#[test]
fn a_topic_from_just_after_the_switch_gets_the_rest_from_the_backup_of_the_source() {
    let cluster = start_with_topic_on_a(&["--move-timer-lead=1s"]);
    let b = move_with_backup_after_the_switch(&cluster);
    let a = back_up(&cluster, "a");
    cluster.cli("topic rm orders --yes").eventually_succeeds();

    let sources = format!("--from {} --from {}", a.display(), b.display());
    for _ in 0..2 {
        cluster.cli(&format!("topic restore orders {sources} --accept-loss")).succeeds();
        assert_eq!((pending_count(&cluster, TOPIC), used_offsets(&cluster)), (6, Ok(102)));
    }
}

#[test]
fn a_target_from_just_after_the_switch_reports_what_the_source_no_longer_has() {
    let cluster = start_with_topic_on_a(&["--move-timer-lead=1s"]);
    let backup = move_with_backup_after_the_switch(&cluster);
    cluster.cli("trash rm orders --yes").succeeds();
    restore(&cluster, "b", &backup);

    await_finding(&cluster, "b", "messages_lost");
    await_end_of_restores(&cluster);
    assert_eq!((pending_count(&cluster, TOPIC), used_offsets(&cluster)), (0, Ok(100)));
}

/// Otherwise neither the trash of b nor a backup of c would have the delayed message.
#[test]
fn a_queue_moves_on_only_when_it_has_the_delayed_messages_of_its_previous_move() {
    let cluster = Cluster::builder().brokers(&["a", "b", "c"]);
    let cluster = cluster.broker_flags(&["--move-timer-lead=48h"]);
    let cluster = cluster.topic_with(any_type(1).on_broker("a")).start();
    cluster.cli("topic alter orders --fixed").eventually_succeeds();
    send_delayed(&cluster, TOPIC, 1);
    let queues = [Queue::new(TOPIC, "a", 0)];
    let plan = |to: &str| {
        eventually_ok("the move is planned", || {
            let plan = cluster.block_on(cluster.client().admin().plan_moves(&queues, to));
            plan.map_err(|error| error.to_string())
        })
    };
    let moves_of = |broker: &str| {
        cluster.block_on(cluster.client().admin().moves_of(broker)).unwrap_or_default()
    };
    // A plan leaves out a moving queue, unless its source is offline.
    let (first, mut second) = (plan("b"), plan("c"));
    second.moves[0].from = "b".to_owned();
    cluster.block_on(cluster.client().admin().begin_moves(&first)).unwrap();
    eventually("the queue has switched", || {
        moves_of("a").iter().any(|it| it.stage == MoveStage::Forwarding)
    });
    eventually_ok("b begins the next move", || {
        let begun = cluster.block_on(cluster.client().admin().begin_moves(&second));
        begun.map_err(|error| error.to_string())
    });
    eventually("it waits", || {
        let reasons = moves_of("b").into_iter().filter_map(|it| it.waits_for);
        reasons.collect::<String>().contains("previous move")
    });
    assert!(moves_of("b").iter().all(|it| it.stage != MoveStage::Forwarding));
}

/// From its next start on. With a full disk, a target cannot get its queues back.
fn set_disk_full(broker: &TestServer, is_full: bool) {
    broker.set_flag("--disk-free-bytes", if is_full { "900TiB" } else { "64MiB" });
    broker.set_flag("--disk-free-percent", if is_full { 100 } else { 5 });
}

#[test]
fn a_target_that_returns_to_its_own_directory_ends_the_conflict() {
    let cluster = start_with_topic_on_a(&[]);
    let sent = cluster.send_numbered(TOPIC, 500);
    cluster.cli("cluster retire a --yes").succeeds();
    let b = cluster.broker("b");
    exchange_directory(b);
    // On a full disk, a broker cannot create its first segments.
    TestServer::broker("b", &b.directory()).started().stop();
    set_disk_full(b, true);
    start_and_confirm(&cluster, "b");
    eventually("the source's copy is a conflict", || trash(&cluster, "a", "conflict") == 500);
    exchange_directory(b);
    set_disk_full(b, false);
    start_and_confirm(&cluster, "b");

    cluster.assert_stored(&sent);
    eventually("the trash is a spare copy", || trash(&cluster, "a", "moved") == 500);
}

#[test]
fn an_append_from_an_empty_directory_leaves_out_the_moved_messages() {
    let cluster = start_with_topic_on_a(&[]);
    let moved = cluster.send_numbered(TOPIC, 500);
    cluster.cli("cluster retire a --yes").succeeds();
    let b = cluster.broker("b");
    exchange_directory(b);
    start_and_confirm(&cluster, "b");
    cluster.assert_stored(&moved);
    let meanwhile = cluster.send_numbered(TOPIC, 100);
    exchange_directory(b);
    start_and_confirm(&cluster, "b");
    eventually("its own directory is back", || used_offsets(&cluster) == Ok(500));

    let other = b.directory().with_extension("spare");
    let append = format!("topic restore orders --from {} --append --yes", other.display());
    cluster.cli(&append).eventually_succeeds();
    assert_eq!(used_offsets(&cluster), Ok(600));
    cluster.assert_stored(&moved);
    cluster.assert_stored(&meanwhile);
}

#[test]
fn a_target_whose_source_has_no_trash_skips_the_offsets_and_reports_the_loss() {
    let cluster = start_with_topic_on_a(&[]);
    cluster.send_numbered(TOPIC, 500);
    let backup = back_up(&cluster, "b");
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.cli("trash rm orders --yes").succeeds();
    restore(&cluster, "b", &backup);

    await_finding(&cluster, "b", "messages_lost");
    eventually("both queues are open", || trash(&cluster, "b", "lost") == 500);
    let queue = Queue::new(TOPIC, "a", 0);
    eventually_ok("a consumer learns of the loss", || {
        match cluster.block_on(cluster.client().admin().pull(&queue, 0, 10)) {
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.send_numbered(TOPIC, 100);
    assert_eq!(used_offsets(&cluster), Ok(600));

    cluster.broker("b").kill_and_restart();
    await_finding(&cluster, "b", "messages_lost");
    eventually("no offset is used again", || used_offsets(&cluster) == Ok(600));
    cluster.cli("trash rm orders --broker b --yes").eventually_succeeds();
    eventually("the report has ended", || trash(&cluster, "b", "lost") == 0);
}

#[test]
fn the_trash_is_a_conflict_while_it_has_the_only_copy() {
    let cluster = start_with_topic_on_a(&[]);
    let sent = cluster.send_numbered(TOPIC, 500);
    let backup = back_up(&cluster, "b");
    cluster.cli("cluster retire a --yes").succeeds();
    let b = cluster.broker("b");
    set_disk_full(b, true);
    restore(&cluster, "b", &backup);

    await_finding(&cluster, "a", "trash_conflict");
    eventually("both queues are a conflict", || trash(&cluster, "a", "conflict") == 500);
    let entry = &cluster.cli("trash ls").json()["trash"][0];
    assert!(entry["trashed_ms"].is_u64() && entry["expires_ms"].is_null(), "{entry}");
    let refused = cluster.cli("cluster retire a --dry-run").output();
    assert!(refused.stderr.contains("500 messages of orders"), "{refused:?}");

    set_disk_full(b, false);
    b.stop_and_restart();
    cluster.assert_stored(&sent);
    eventually("the trash is a spare copy", || trash(&cluster, "a", "moved") == 500);
}
