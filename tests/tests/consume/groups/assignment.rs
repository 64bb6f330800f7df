//! Queue assignment: which member owns which queue, and how often a queue moves.

use super::{CLOSE_TIMEOUT, DeliveryLog, create_test_topic, start_recording_member};
use ringmq::{Client, Filter};
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::until;
use std::convert::Infallible;
use std::time::{Duration, Instant};

#[test]
fn two_hundred_members_settle_and_few_queues_move() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        for name in ["orders", "refunds"] {
            create_test_topic(&client, name, 150).await;
        }
        let joining = (0..200).map(|_| {
            let builder = client.push_consumer("billing").subscribe("orders", Filter::all());
            builder.subscribe("refunds", Filter::all()).listen(|_| async { Ok::<(), Infallible>(()) })
        });
        let started = Instant::now();
        let members = futures_util::future::try_join_all(joining).await.unwrap();
        let joined = started.elapsed();
        let counts = || members.iter().map(|m| m.queues().len()).collect::<Vec<_>>();
        until("everybody has one queue or two", async || {
            counts().iter().all(|count| (1..=2).contains(count)) && counts().iter().sum::<usize>() == 300
        })
        .await;
        let settled = started.elapsed();
        let group = client.admin().describe_group("billing").await.unwrap();
        let owned = group.members.iter().flat_map(|member| &member.queues);
        let generations = owned.filter(|owned| !owned.queue.topic.starts_with('%'));
        let moves = generations.map(|owned| owned.generation - 1).max().unwrap();
        ringmq_tests::print_uncaptured(format_args!(
            "200 members: joined within {joined:?}, settled after {settled:?}, {moves} moves at most"
        ));
        assert!(moves <= 2, "{moves}");
        for member in &members {
            member.close(CLOSE_TIMEOUT).await.unwrap();
        }
    });
    cluster.shut_down();
}

#[test]
fn queues_stay_with_a_member_that_reconnects_and_move_from_one_that_leaves_or_crashes() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 4).await;
        let seen = DeliveryLog::default();
        let first = start_recording_member(&client, "billing", "orders", &seen).await;
        until("it has all", async || first.queues().len() == 4).await;
        let second = Client::connect(cluster.namesrv()).await.unwrap();
        let other = start_recording_member(&second, "billing", "orders", &seen).await;
        // Queues of the retry topic count as well: three of six each.
        let shares = || !first.queues().is_empty() && first.queues().len() <= 3;
        until("they share", async || shares() && first.queues().len() + other.queues().len() == 4)
            .await;

        // A clean stop moves the queues at once.
        let started = Instant::now();
        other.close(CLOSE_TIMEOUT).await.unwrap();
        until("the first has all again", async || first.queues().len() == 4).await;
        let stopped = started.elapsed();
        assert!(stopped < Duration::from_secs(5), "not only after the session: {stopped:?}");

        // A killed process does not leave its group, but its connection closes. It keeps its queues
        // for a moment, in case it reconnects.
        let mut child =
            std::process::Command::new(ringmq_tests::server::example("ringmq-test-consumer"))
                .args([&cluster.namesrv(), "billing", "orders", "concurrent", "0"])
                .stdin(std::process::Stdio::piped())
                .stdout(std::process::Stdio::null())
                .spawn()
                .unwrap();
        until("they share", async || shares()).await;
        child.kill().unwrap();
        child.wait().unwrap();
        let started = Instant::now();
        until("the first has all again", async || first.queues().len() == 4).await;
        let died = started.elapsed();
        assert!(died > Duration::from_secs(1), "not even a moment: {died:?}");
        ringmq_tests::print_uncaptured(format_args!(
            "queues are with another member {stopped:?} after a clean stop, {died:?} after a death"
        ));
        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.shutdown(CLOSE_TIMEOUT).await.unwrap();
    });

    // A broker that is killed and comes back: the member reconnects and keeps its queues under their generations.
    let generations = async |client: &Client| {
        // While the broker is offline, the query fails.
        let group = client.admin().describe_group("billing").await;
        let members = group.map_or_else(|_| Vec::new(), |group| group.members);
        let owned = members.into_iter().flat_map(|member| member.queues);
        let mut all: Vec<_> = owned.map(|owned| (owned.queue, owned.generation)).collect();
        all.retain(|(queue, _)| !queue.topic.starts_with('%'));
        all.sort();
        all
    };
    let runtime = TestRuntime::new();
    let client = runtime.block_on(Client::connect(cluster.namesrv())).unwrap();
    let seen = DeliveryLog::default();
    let consumer = runtime.block_on(start_recording_member(&client, "billing", "orders", &seen));
    let before = runtime.block_on(async {
        until("it has all", async || consumer.queues().len() == 4).await;
        generations(&client).await
    });
    let cluster = cluster.kill_corrupt_and_restart(|| {});
    runtime.block_on(async {
        let mut after = Vec::new();
        until("it is back", async || {
            after = generations(&client).await;
            after.len() == 4
        })
        .await;
        assert_eq!(after, before);
        client.shutdown(CLOSE_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}
