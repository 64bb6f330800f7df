//! What close, shutdown and drop wait for, and what is committed then.

use super::leases::{create_filled_topic, push_builder};
use super::{let_time_pass, numbered_bodies, start_polling_member};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, with_cluster};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, PullConsumer, PushConsumer, SeekTo};
use ringmq_test_kit::messages::{
    committed_total, create_topic, poll_all, pop_from_first, pull_from_first, send_all,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};

const SHORT_WAIT: Duration = Duration::from_millis(300);

/// Sends `count` messages of the message group "slow" and then ten others to one queue, and returns
/// when these ten are consumed. Calls for "slow" wait for the gate.
async fn start_with_blocked_message_group(
    client: &Client,
    count: u32,
    gate: &Arc<Semaphore>,
) -> PushConsumer {
    create_topic(client, "t", 1).await;
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    for (group, count) in [("slow", count), ("fast", 10), ("slow", 5)] {
        let messages = numbered_bodies(0..count).map(|body| Message::new("t", body).group(group));
        send_all(&producer, messages).await;
    }
    let seen = DeliveryLog::default();
    let gate = Arc::clone(gate);
    let listener = seen.logging(move |record| {
        let gate = Arc::clone(&gate);
        let permits = u32::from(record.group() == Some("slow"));
        async move { gate.acquire_many(permits).await.map(drop) }
    });
    let consumer = push_builder(client).listen_orderly(listener).await.unwrap();
    until("the fast message group is consumed", async || seen.count() == 11).await;
    consumer
}

#[test]
fn closing_lets_slow_message_groups_catch_up_so_that_nothing_is_repeated() {
    with_cluster(Cluster::single(), async |_, client| {
        let gate = Arc::new(Semaphore::new(0));
        let consumer = start_with_blocked_message_group(client, 20, &gate).await;
        let opening = async {
            let_time_pass(SHORT_WAIT).await;
            gate.add_permits(1);
        };
        tokio::join!(biased; consumer.close(WAIT_TIMEOUT), opening).0.unwrap();
        assert_eq!(committed_total(client, "g").await, 30);
    });
}

#[test]
fn a_stuck_message_group_blocks_no_other_and_fails_the_close() {
    with_cluster(Cluster::single(), async |cluster, _| {
        let client = cluster.new_client().await;
        let consumer =
            start_with_blocked_message_group(&client, 2500, &Arc::new(Semaphore::new(0))).await;
        assert_eq!(consumer.close(SHORT_WAIT).await.unwrap_err().kind(), ErrorKind::Timeout);
        assert_eq!(committed_total(&client, "g").await, 0);
    });
}

async fn auto_commit_consumer(client: &Client) -> PullConsumer {
    let builder = pull_from_first(client, "g", "t").max_records(1);
    builder.auto_commit(WAIT_TIMEOUT).build().await.unwrap()
}

#[test]
fn a_shutdown_by_the_polling_task_reports_the_last_poll_and_commits_the_earlier_ones() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        create_filled_topic(observer, 1, 5).await;
        let client = cluster.new_client().await;
        let mut consumer = auto_commit_consumer(&client).await;
        poll_all(&mut consumer, 5).await;
        let error = client.shutdown(WAIT_TIMEOUT).await.unwrap_err();
        assert!(error.to_string().contains("close the consumer before"), "{error}");
        consumer.commit().await.unwrap_err();
        assert_eq!(committed_total(observer, "g").await, 4);
    });
}

#[test]
fn a_shutdown_by_another_task_waits_for_the_next_poll() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        create_filled_topic(observer, 1, 5).await;
        let client = cluster.new_client().await;
        let mut consumer = auto_commit_consumer(&client).await;
        poll_all(&mut consumer, 5).await;
        let shutdown = tokio::spawn(async move { client.shutdown(Duration::MAX).await });
        let_time_pass(SHORT_WAIT).await;
        assert!(!shutdown.is_finished());
        assert_eq!(consumer.poll(Duration::MAX).await.unwrap_err().kind(), ErrorKind::Closed);
        shutdown.await.unwrap().unwrap();
        assert_eq!(committed_total(observer, "g").await, 5);
    });
}

#[test]
fn the_timeout_of_a_shutdown_applies_to_a_consumer_that_was_just_dropped() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        let client = cluster.new_client().await;
        let gate = Arc::new(Semaphore::new(0));
        drop(start_with_blocked_message_group(&client, 1, &gate).await);
        let opening = async {
            // Wait longer than a dropped consumer waits for its listener calls.
            let_time_pass(Duration::from_secs(4)).await;
            gate.add_permits(1);
        };
        tokio::join!(biased; client.shutdown(WAIT_TIMEOUT), opening).0.unwrap();
        assert_eq!(committed_total(observer, "g").await, 11);
    });
}

#[test]
fn a_shutdown_completes_the_last_asynchronous_commit_or_fails() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        let queue = &create_filled_topic(observer, 1, 5).await[0];
        // The broker rejects an offset beyond the end of the queue.
        for (offset, is_valid) in [(3, true), (99, false)] {
            let client = cluster.new_client().await;
            let mut consumer = start_polling_member(&client, "g", "t").await;
            consumer.pause(queue);
            consumer.seek(queue, SeekTo::Offset(offset)).await.unwrap();
            consumer.commit_async().unwrap();
            consumer.seek(queue, SeekTo::Offset(5)).await.unwrap();
            if is_valid {
                drop(consumer);
            }
            assert_eq!(client.shutdown(WAIT_TIMEOUT).await.is_ok(), is_valid);
            assert_eq!(committed_total(observer, "g").await, 3);
        }
    });
}

#[test]
fn a_shutdown_waits_for_received_messages() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        create_filled_topic(observer, 1, 2).await;
        for timeout in [WAIT_TIMEOUT, SHORT_WAIT] {
            let client = cluster.new_client().await;
            let builder = pop_from_first(&client, "g", "t").invisible_for(WAIT_TIMEOUT);
            let consumer = builder.build().await.unwrap();
            let message = consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
            let shutdown = tokio::spawn(async move { client.shutdown(timeout).await });
            if timeout == SHORT_WAIT {
                assert_eq!(shutdown.await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
            } else {
                let_time_pass(SHORT_WAIT).await;
                message.ack().await.unwrap();
                shutdown.await.unwrap().unwrap();
            }
        }
    });
}

#[test]
fn a_listener_can_close_its_own_consumer() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 1, 3).await;
        let (share, shared) = watch::channel(None::<PushConsumer>);
        let (report, mut reports) = mpsc::unbounded_channel();
        let consumer = push_builder(client).listen_orderly(move |_| {
            let mut shared = shared.clone();
            let report = report.clone();
            async move {
                let consumer = shared.wait_for(Option::is_some).await.unwrap().clone().unwrap();
                report.send(consumer.close(CLOSE_TIMEOUT).await)
            }
        });
        let consumer = consumer.await.unwrap();
        share.send_replace(Some(consumer.clone()));
        reports.recv().await.expect("the call is not cancelled").unwrap();
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(committed_total(client, "g").await, 1);
    });
}

#[test]
fn dropping_a_blocking_consumer_waits_for_its_call_and_commits() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| create_filled_topic(&client, 1, 1).await);
    let client = ringmq::blocking::Client::builder(cluster.namesrv()).drop_timeout(WAIT_TIMEOUT);
    let client = client.connect().unwrap();
    let seen = DeliveryLog::default();
    let builder = client.push_consumer("g").subscribe("t", Filter::all());
    let consumer = builder.from(ConsumeFrom::First).listen(seen.logging(|_| {
        std::thread::sleep(SHORT_WAIT);
        Ok::<(), Infallible>(())
    }));
    eventually("a call runs", || seen.count() == 1);
    drop(consumer.unwrap());
    assert_eq!(Arc::strong_count(&seen.0), 1, "the listener is dropped");
    assert_eq!(cluster.run(async |client| committed_total(&client, "g").await), 1);
    drop(client);
    cluster.shut_down();
}

#[test]
fn the_maximum_duration_means_no_timeout() {
    with_cluster(Cluster::single(), async |_, client| {
        create_filled_topic(client, 1, 1).await;
        let max = Duration::MAX;
        let simple = pop_from_first(client, "simple", "t").build().await.unwrap();
        assert_eq!(simple.receive(1, max).await.unwrap().len(), 1);
        simple.close(max).await.unwrap();
        let builder = pull_from_first(client, "pull", "t");
        let mut pull = builder.auto_commit(max).build().await.unwrap();
        assert_eq!(pull.poll(max).await.unwrap().len(), 1);
        pull.close(max).await.unwrap();
        let (report, mut reports) = mpsc::unbounded_channel();
        let builder = push_builder(client).listener_timeout(max).session_timeout(max);
        let push = builder.commit_interval(max).orderly_pause(max).listen_orderly(move |_| {
            report.send(()).unwrap();
            async {
                tokio::task::yield_now().await;
                Err("not yet")
            }
        });
        let push = push.await.unwrap();
        reports.recv().await.unwrap();
        push.close(max).await.unwrap();
    });
}

#[test]
fn a_gateway_stops_without_waiting_for_received_messages() {
    with_cluster(Cluster::single(), async |cluster, observer| {
        create_filled_topic(observer, 1, 1).await;
        let client = cluster.new_client().await;
        let builder = pop_from_first(&client, "g", "t").invisible_for(WAIT_TIMEOUT);
        let consumer = builder.build().await.unwrap();
        let _held = consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
        let stopping = ringmq::gateway::shutdown(&client, Duration::MAX);
        tokio::time::timeout(WAIT_TIMEOUT, stopping).await.unwrap().unwrap();
        assert_eq!(committed_total(observer, "g").await, 0);
    });
}
