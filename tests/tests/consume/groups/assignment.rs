//! Queue assignment: which member owns which queue, and how often a queue moves.

use super::start_recording_member;
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, accept_all, with_cluster};
use ringmq::{Client, Filter};
use ringmq_test_kit::{Cluster, until, until_ok};
use ringmq_tests::member::ConsumerProcess;
use std::time::{Duration, Instant};

#[test]
fn two_hundred_members_settle_and_few_queues_move() {
    let builder = Cluster::single().topic("orders", 150).topic("refunds", 150);
    with_cluster(builder, async |_, client| {
        let joining = (0..200).map(|_| {
            let builder = client.push_consumer("billing").subscribe("orders", Filter::all());
            builder.subscribe("refunds", Filter::all()).listen(accept_all)
        });
        let started = Instant::now();
        let members = futures_util::future::try_join_all(joining).await.unwrap();
        let joined = started.elapsed();
        let counts = || members.iter().map(|m| m.queues().len()).collect::<Vec<_>>();
        until("everybody has one queue or two", async || {
            counts().iter().all(|count| (1..=2).contains(count))
                && counts().iter().sum::<usize>() == 300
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
}

#[test]
fn queues_stay_with_a_member_that_reconnects_and_move_from_one_that_leaves_or_crashes() {
    // The broker returns at another port.
    let cluster = Cluster::single().broker_flags(&["--port=0"]).topic("orders", 4).start();
    cluster.run(async |client| {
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
        let members = client.admin().describe_group("billing").await.unwrap().members;
        assert_eq!(members.len(), 1, "it has left, and does not wait for its session to end");
        until("the first has all again", async || first.queues().len() == 4).await;
        let stopped = started.elapsed();

        // A killed process does not leave its group, but its connection closes. It keeps its queues
        // for a moment, in case it reconnects.
        let mut member =
            ConsumerProcess::start(&[cluster.namesrv(), "billing", "orders", "concurrent", "0"]);
        until("they share", async || shares()).await;
        member.kill();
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
    cluster.run(async |client| {
        let seen = DeliveryLog::default();
        let consumer = start_recording_member(&client, "billing", "orders", &seen).await;
        until("it has all", async || consumer.queues().len() == 4).await;
        let before = generations(&client).await;
        cluster.first_broker().kill_and_restart();
        let after = until_ok("it is back", async || {
            let after = generations(&client).await;
            if after.len() == 4 { Ok(after) } else { Err(format!("{after:?}")) }
        })
        .await;
        assert_eq!(after, before);
    });
    cluster.shut_down();
}
