//! A member delivers only while it owns a queue, and keeps the queue while an orderly listener call
//! runs.

use super::{let_time_pass, numbered_bodies, start_polling_member};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, accept_all, with_cluster};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, PushConsumerBuilder, Queue, Record, SeekTo,
};
use ringmq_test_kit::messages::{
    committed_total, create_topic, poll_all, pop_from_first, pull_from_first, push_from_first,
    queue_bounds, send_all, send_bodies,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;

const SECOND: Duration = Duration::from_secs(1);
const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn push_builder(client: &Client) -> PushConsumerBuilder {
    push_from_first(client, "g", "t")
}

/// Creates the topic `t` with `per_queue` messages in each queue.
pub(super) async fn create_filled_topic(
    client: &Client,
    queues: u32,
    per_queue: u32,
) -> Vec<Queue> {
    create_topic(client, "t", queues).await;
    let queues: Vec<Queue> = queue_bounds(client, "t").await.into_keys().collect();
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    for queue in &queues {
        let message = |body| Message::new("t", body).queue(queue.clone());
        send_all(&producer, numbered_bodies(0..per_queue).map(message)).await;
    }
    queues
}

#[test]
fn a_queue_stays_with_its_member_until_the_orderly_call_ends() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 8, 2).await;
        let seen = DeliveryLog::default();
        let gate = Arc::new(Semaphore::new(0));
        let start = || {
            let builder = push_builder(client).session_timeout(SESSION_TIMEOUT);
            builder.listen_orderly(seen.waiting_for(&gate))
        };
        let first = start().await.unwrap();
        until("each queue has a call", async || seen.count() == 8).await;
        let second = start().await.unwrap();
        until("queues are revoked", async || first.queues().len() < 8).await;
        // Wait longer than the session timeout, and than a queue waits for concurrent calls.
        let_time_pass(9 * SECOND).await;
        assert_eq!(seen.count(), 8);
        gate.add_permits(1);
        until("all are consumed", async || seen.count() >= 16).await;
        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(seen.count(), 16);
    });
}

#[test]
fn releasing_queues_one_after_another_cancels_no_orderly_call() {
    with_cluster(Cluster::single(), async |_, client| {
        let count = create_filled_topic(client, 32, 1).await.len();
        let seen = DeliveryLog::default();
        let gate = Arc::new(Semaphore::new(0));
        let start = || {
            let gate = Arc::clone(&gate);
            let builder = push_builder(client).session_timeout(SESSION_TIMEOUT).concurrency(count);
            builder.listen_orderly(seen.logging(move |_| {
                let gate = Arc::clone(&gate);
                async move { gate.acquire().await.map(|permit| permit.forget()) }
            }))
        };
        let first = start().await.unwrap();
        until("each queue has a call", async || seen.count() == count).await;
        let second = start().await.unwrap();
        until("queues are revoked", async || first.queues().len() < count).await;
        // Releases are more frequent than heartbeats, for longer than a lease lasts.
        for _ in 0..count {
            let_time_pass(SECOND / 5).await;
            gate.add_permits(1);
        }
        assert_eq!(seen.count(), count, "no call is repeated");
        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn an_expired_lease_cancels_the_orderly_call_and_starts_no_other() {
    with_cluster(Cluster::single(), async |cluster, client| {
        create_filled_topic(client, 1, 3).await;
        let seen = DeliveryLog::default();
        let calls = || seen.map(|record| (record.offset(), record.delivery_attempt()));
        let gate = Arc::new(Semaphore::new(0));
        let builder = push_builder(client).session_timeout(SESSION_TIMEOUT);
        let _member = builder.listen_orderly(seen.waiting_for(&gate)).await.unwrap();
        until("a call runs", async || seen.count() == 1).await;
        cluster.first_broker().freeze();
        until("it is cancelled", async || Arc::strong_count(&gate) == 2).await;
        gate.add_permits(1);
        let_time_pass(SECOND / 2).await;
        assert_eq!(seen.count(), 1);
        cluster.first_broker().thaw();
        until("it continues", async || calls().last() == Some(&(2, 1))).await;
        assert_eq!(calls()[..3], [(0, 1), (0, 1), (1, 1)], "no attempt is lost");
    });
}

#[test]
fn a_listener_that_blocks_the_only_thread_keeps_its_session_and_commits() {
    with_cluster(Cluster::single(), async |cluster, client| {
        create_filled_topic(client, 1, 3).await;
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = Mutex::new(released);
        let connecting = cluster.connect();
        let application = async move {
            let client = connecting.await;
            let seen = DeliveryLog::default();
            let builder =
                push_builder(&client).session_timeout(SESSION_TIMEOUT).commit_interval(SECOND / 10);
            let listening = builder.listen(seen.logging(move |record| {
                if record.offset() == 1 {
                    released.lock().unwrap().recv().unwrap_err();
                }
                accept_all(record)
            }));
            let _consumer = listening.await.unwrap();
            while seen.count() < 3 {
                let_time_pass(SECOND / 100).await;
            }
            client.shutdown(CLOSE_TIMEOUT).await.unwrap();
            seen.count()
        };
        let thread = std::thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(application)
        });
        until("the group exists", async || client.admin().lag("g").await.is_ok()).await;
        until("the first is committed", async || committed_total(client, "g").await == 1).await;
        let_time_pass(2 * SESSION_TIMEOUT).await;
        assert!(client.admin().lag("g").await.unwrap().iter().all(|lag| lag.owner.is_some()));
        drop(release);
        assert_eq!(thread.join().unwrap(), 3);
        assert_eq!(committed_total(client, "g").await, 3);
    });
}

#[test]
fn a_blocking_call_that_timed_out_keeps_its_message_group_and_its_slot() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| create_filled_topic(&client, 1, 2).await);
    let client = ringmq::blocking::Client::connect(cluster.namesrv()).unwrap();
    for orderly in [true, false] {
        let events = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&events);
        let listener = move |record: Record| {
            if (record.offset(), record.delivery_attempt()) == (0, 1) {
                std::thread::sleep(SECOND);
            }
            sink.lock().unwrap().push((record.offset(), record.delivery_attempt()));
            Ok::<(), Infallible>(())
        };
        let builder = client.push_consumer(orderly.to_string()).subscribe("t", Filter::all());
        let builder = builder.from(ConsumeFrom::First).listener_timeout(SECOND / 5);
        let consumer = match orderly {
            true => builder.orderly_pause(Duration::ZERO).listen_orderly(listener),
            false => builder.concurrency(1).listen(listener),
        };
        eventually("the second is consumed", || events.lock().unwrap().contains(&(1, 1)));
        assert_eq!(events.lock().unwrap()[0], (0, 1));
        consumer.unwrap().close(CLOSE_TIMEOUT).unwrap();
    }
    drop(client);
    cluster.shut_down();
}

#[test]
fn a_revoked_queue_waits_for_the_commit_that_follows_a_poll() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 2, 5).await;
        let mut first = start_polling_member(client, "g", "t").await;
        poll_all(&mut first, 10).await;
        let second = start_polling_member(client, "g", "t").await;
        until("a queue is revoked", async || first.positions().len() == 1).await;
        let_time_pass(SECOND / 2).await;
        first.commit().await.unwrap();
        assert_eq!(committed_total(client, "g").await, 10);
        until("it has moved", async || second.positions().len() == 1).await;
    });
}

#[test]
fn a_commit_reports_records_of_a_revoked_queue_once() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 2, 5).await;
        let mut first = start_polling_member(client, "g", "t").await;
        poll_all(&mut first, 10).await;
        let second = start_polling_member(client, "g", "t").await;
        assert!(first.poll(Duration::ZERO).await.unwrap().is_empty());
        until("a queue has moved", async || second.positions().len() == 1).await;
        assert_eq!(first.commit().await.unwrap_err().kind(), ErrorKind::Fenced);
        assert_eq!(committed_total(client, "g").await, 5, "the other queue is committed");
        first.commit().await.unwrap();
    });
}

#[test]
fn a_poll_reports_a_replay_that_a_rebalance_ended() {
    with_cluster(Cluster::single(), async |_, client| {
        let queues = create_filled_topic(client, 2, 5).await;
        let mut first = start_polling_member(client, "g", "t").await;
        poll_all(&mut first, 10).await;
        first.commit().await.unwrap();
        for queue in &queues {
            first.seek(queue, SeekTo::First).await.unwrap();
        }
        let second = start_polling_member(client, "g", "t").await;
        until("a queue has moved", async || second.positions().len() == 1).await;
        assert_eq!(first.poll(WAIT_TIMEOUT).await.unwrap_err().kind(), ErrorKind::Fenced);
        assert_eq!(poll_all(&mut first, 5).await.len(), 5);
    });
}

#[test]
fn a_commit_supersedes_an_earlier_one_that_failed() {
    with_cluster(Cluster::single(), async |_, client| {
        let queue = &create_filled_topic(client, 1, 5).await[0];
        let mut consumer = start_polling_member(client, "g", "t").await;
        poll_all(&mut consumer, 5).await;
        consumer.pause(queue);
        consumer.seek(queue, SeekTo::Offset(99)).await.unwrap();
        consumer.commit_async().unwrap();
        let_time_pass(SECOND / 2).await;
        consumer.seek(queue, SeekTo::Offset(5)).await.unwrap();
        consumer.commit().await.unwrap();
        assert_eq!(committed_total(client, "g").await, 5);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_seek_commits_no_record_of_another_queue() {
    with_cluster(Cluster::single(), async |_, client| {
        let queues = create_filled_topic(client, 2, 5).await;
        let builder = pull_from_first(client, "g", "t").auto_commit(SECOND / 50);
        let mut consumer = builder.build().await.unwrap();
        until("it has both queues", async || consumer.positions().len() == 2).await;
        let records = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        let other = queues.iter().find(|queue| *queue != records[0].queue()).unwrap();
        consumer.seek(other, SeekTo::Offset(0)).await.unwrap();
        drop(consumer);
        let is_free = |lag: &ringmq::QueueLag| lag.owner.is_none();
        until("it left", async || client.admin().lag("g").await.unwrap().iter().all(is_free)).await;
        assert_eq!(committed_total(client, "g").await, 0);
    });
}

#[test]
fn a_seek_waits_for_the_first_assignment() {
    with_cluster(Cluster::single(), async |_, client| {
        let queue = &create_filled_topic(client, 1, 5).await[0];
        let mut consumer = start_polling_member(client, "g", "t").await;
        consumer.seek(queue, SeekTo::Offset(3)).await.unwrap();
        assert_eq!(consumer.poll(WAIT_TIMEOUT).await.unwrap()[0].offset(), 3);
    });
}

#[test]
fn messages_that_a_stream_prefetched_lose_no_attempt() {
    with_cluster(Cluster::single().topic("t", 1), async |_, client| {
        send_bodies(client, "t", numbered_bodies(0..30)).await;
        let group = ringmq::GroupSpec::new("g").shortest_invisible(SECOND);
        client.admin().create_group(group).await.unwrap();
        let builder = pop_from_first(client, "g", "t").invisible_for(4 * SECOND);
        let mut messages = builder.build().await.unwrap().messages();
        for count in 0..30 {
            let message = messages.try_next().await.unwrap().unwrap();
            assert!(!message.time_left().is_zero());
            assert_eq!(message.delivery_attempt(), 1);
            message.ack().await.unwrap();
            if count == 10 {
                let_time_pass(5 * SECOND).await;
            }
        }
    });
}

#[test]
fn a_member_that_stops_polling_leaves_until_its_next_poll() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 2, 5).await;
        let builder = pull_from_first(client, "g", "t").max_poll_interval(SECOND);
        let mut stalled = builder.build().await.unwrap();
        poll_all(&mut stalled, 1).await;
        let mut other = start_polling_member(client, "g", "t").await;
        poll_all(&mut other, 10).await;
        other.close(CLOSE_TIMEOUT).await.unwrap();
        poll_all(&mut stalled, 10).await;
    });
}

#[test]
fn a_polling_loop_that_blocks_the_only_thread_commits() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| create_filled_topic(&client, 1, 3).await);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _consumer = runtime.block_on(async {
        let builder = pull_from_first(&cluster.connect().await, "g", "t");
        let builder = builder.max_records(1).auto_commit(SECOND / 10);
        let mut consumer = builder.build().await.unwrap();
        poll_all(&mut consumer, 3).await;
        consumer
    });
    cluster.run(async |client| {
        until("it commits", async || committed_total(&client, "g").await == 2).await
    });
    drop(runtime);
    cluster.run(async |client| {
        let mut next = start_polling_member(&client, "g", "t").await;
        assert_eq!(poll_all(&mut next, 1).await[0].offset(), 2, "it ended with its runtime");
    });
    cluster.shut_down();
}

#[test]
fn a_closed_member_keeps_its_queue_during_a_blocking_orderly_call() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| create_filled_topic(&client, 1, 2).await);
    let client = ringmq::blocking::Client::connect(cluster.namesrv()).unwrap();
    let seen = DeliveryLog::default();
    let gate = Arc::new(Mutex::new(()));
    let start = || {
        let gate = Arc::clone(&gate);
        let builder = client.push_consumer("g").subscribe("t", Filter::all());
        let listener = seen.logging(move |_| gate.lock().map(drop).map_err(|_| "poisoned"));
        builder.from(ConsumeFrom::First).listen_orderly(listener).unwrap()
    };
    let closed = gate.lock().unwrap();
    let first = start();
    eventually("a call runs", || seen.count() == 1);
    assert_eq!(first.close(SECOND / 2).unwrap_err().kind(), ErrorKind::Timeout);
    let second = start();
    std::thread::sleep(SECOND);
    drop(closed);
    eventually("the queue moves", || seen.count() >= 2);
    assert_eq!(seen.sorted_bodies(), ["00000", "00001"]);
    drop((first, second, client));
    cluster.shut_down();
}
