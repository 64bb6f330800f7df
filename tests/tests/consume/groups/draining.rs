//! What close, shutdown and drop wait for, and what is committed then.

use super::leases::{fill, push, with_site};
use super::{CLOSING, Seen, a_moment, committed, numbered, poll_all, polling, topic};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, PullConsumer, PushConsumer, Record, SeekTo,
};
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::{PATIENCE, eventually, until};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};

const MOMENT: Duration = Duration::from_millis(300);

/// Sends `count` messages of the message group "slow" and then ten others to one queue, and returns
/// when these ten are consumed. Calls for "slow" wait for the gate.
async fn overtaken(client: &Client, count: u32, gate: &Arc<Semaphore>) -> PushConsumer {
    topic(client, "t", 1).await;
    let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
    for (group, count) in [("slow", count), ("fast", 10), ("slow", 5)] {
        let messages = numbered(0..count).map(|body| Message::new("t", body).group(group));
        send_all(&producer, messages).await;
    }
    let seen = Seen::default();
    let into = seen.clone();
    let gate = Arc::clone(gate);
    let consumer = push(client).listen_orderly(move |record| {
        into.add(&record);
        let gate = Arc::clone(&gate);
        let permits = u32::from(record.group() == Some("slow"));
        async move { gate.acquire_many(permits).await.map(drop) }
    });
    let consumer = consumer.await.unwrap();
    until("the fast message group is consumed", async || seen.all().len() == 11).await;
    consumer
}

#[test]
fn closing_lets_slow_message_groups_catch_up_so_that_nothing_is_repeated() {
    with_site(async |_, client| {
        let gate = Arc::new(Semaphore::new(0));
        let consumer = overtaken(client, 20, &gate).await;
        let opening = async {
            a_moment(MOMENT).await;
            gate.add_permits(1);
        };
        tokio::join!(biased; consumer.close(PATIENCE), opening).0.unwrap();
        assert_eq!(committed(client, "g").await, 30);
    });
}

#[test]
fn a_stuck_message_group_blocks_no_other_and_fails_the_close() {
    with_site(async |site, _| {
        let client = site.client().await;
        let consumer = overtaken(&client, 2500, &Arc::new(Semaphore::new(0))).await;
        assert_eq!(consumer.close(MOMENT).await.unwrap_err().kind(), ErrorKind::Timeout);
        assert_eq!(committed(&client, "g").await, 0);
    });
}

async fn auto_committing(client: &Client) -> PullConsumer {
    let builder = client.pull_consumer("g").subscribe("t", Filter::all());
    builder.from(ConsumeFrom::First).max_records(1).auto_commit(PATIENCE).build().await.unwrap()
}

#[test]
fn a_shutdown_by_the_polling_task_reports_the_last_poll_and_commits_the_earlier_ones() {
    with_site(async |site, observer| {
        fill(observer, 1, 5).await;
        let client = site.client().await;
        let mut consumer = auto_committing(&client).await;
        poll_all(&mut consumer, 5).await;
        let error = client.shutdown(PATIENCE).await.unwrap_err();
        assert!(error.to_string().contains("close the consumer before"), "{error}");
        consumer.commit().await.unwrap_err();
        assert_eq!(committed(observer, "g").await, 4);
    });
}

#[test]
fn a_shutdown_by_another_task_waits_for_the_next_poll() {
    with_site(async |site, observer| {
        fill(observer, 1, 5).await;
        let client = site.client().await;
        let mut consumer = auto_committing(&client).await;
        poll_all(&mut consumer, 5).await;
        let shutdown = tokio::spawn(async move { client.shutdown(Duration::MAX).await });
        a_moment(MOMENT).await;
        assert!(!shutdown.is_finished());
        assert_eq!(consumer.poll(Duration::MAX).await.unwrap_err().kind(), ErrorKind::Closed);
        shutdown.await.unwrap().unwrap();
        assert_eq!(committed(observer, "g").await, 5);
    });
}

#[test]
fn the_limit_of_a_shutdown_applies_to_a_consumer_that_was_just_dropped() {
    with_site(async |site, observer| {
        let client = site.client().await;
        let gate = Arc::new(Semaphore::new(0));
        drop(overtaken(&client, 1, &gate).await);
        let opening = async {
            // Longer than a drop waits for calls.
            a_moment(Duration::from_secs(4)).await;
            gate.add_permits(1);
        };
        tokio::join!(biased; client.shutdown(PATIENCE), opening).0.unwrap();
        assert_eq!(committed(observer, "g").await, 11);
    });
}

#[test]
fn a_shutdown_completes_the_last_asynchronous_commit_or_fails() {
    with_site(async |site, observer| {
        let queue = &fill(observer, 1, 5).await[0];
        // The broker rejects an offset beyond the end of the queue.
        for (offset, is_valid) in [(3, true), (99, false)] {
            let client = site.client().await;
            let mut consumer = polling(&client, "g", "t").await;
            consumer.pause(queue);
            consumer.seek(queue, SeekTo::Offset(offset)).await.unwrap();
            consumer.commit_async().unwrap();
            consumer.seek(queue, SeekTo::Offset(5)).await.unwrap();
            if is_valid {
                drop(consumer);
            }
            assert_eq!(client.shutdown(PATIENCE).await.is_ok(), is_valid);
            assert_eq!(committed(observer, "g").await, 3);
        }
    });
}

#[test]
fn a_shutdown_waits_for_received_messages() {
    with_site(async |site, observer| {
        fill(observer, 1, 2).await;
        for limit in [PATIENCE, MOMENT] {
            let client = site.client().await;
            let builder = client.simple_consumer("g").subscribe("t", Filter::all());
            let builder = builder.from(ConsumeFrom::First).invisible_for(PATIENCE);
            let consumer = builder.build().await.unwrap();
            let message = consumer.receive(1, PATIENCE).await.unwrap().remove(0);
            let shutdown = tokio::spawn(async move { client.shutdown(limit).await });
            if limit == MOMENT {
                assert_eq!(shutdown.await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
            } else {
                a_moment(MOMENT).await;
                message.ack().await.unwrap();
                shutdown.await.unwrap().unwrap();
            }
        }
    });
}

#[test]
fn a_listener_can_close_its_own_consumer() {
    with_site(async |_, client| {
        fill(client, 1, 3).await;
        let (share, shared) = watch::channel(None::<PushConsumer>);
        let (report, mut reports) = mpsc::unbounded_channel();
        let consumer = push(client).listen_orderly(move |_| {
            let mut shared = shared.clone();
            let report = report.clone();
            async move {
                let consumer = shared.wait_for(Option::is_some).await.unwrap().clone().unwrap();
                report.send(consumer.close(CLOSING).await)
            }
        });
        let consumer = consumer.await.unwrap();
        share.send_replace(Some(consumer.clone()));
        reports.recv().await.expect("the call is not cancelled").unwrap();
        consumer.close(CLOSING).await.unwrap();
        assert_eq!(committed(client, "g").await, 1);
    });
}

#[test]
fn dropping_a_blocking_consumer_waits_for_its_call_and_commits() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| fill(&client, 1, 1).await);
    let client = ringmq::blocking::Client::builder(site.namesrv()).drop_timeout(PATIENCE);
    let client = client.connect().unwrap();
    let seen = Seen::default();
    let into = seen.clone();
    let builder = client.push_consumer("g").subscribe("t", Filter::all());
    let consumer = builder.from(ConsumeFrom::First).listen(move |record: Record| {
        into.add(&record);
        std::thread::sleep(MOMENT);
        Ok::<(), Infallible>(())
    });
    eventually("a call runs", || seen.all().len() == 1);
    drop(consumer.unwrap());
    assert_eq!(Arc::strong_count(&seen.0), 1, "the listener is dropped");
    assert_eq!(site.run(async |client| committed(&client, "g").await), 1);
    drop(client);
    site.end();
}

#[test]
fn the_longest_duration_means_no_limit() {
    with_site(async |_, client| {
        fill(client, 1, 1).await;
        let most = Duration::MAX;
        let builder = client.simple_consumer("simple").subscribe("t", Filter::all());
        let simple = builder.from(ConsumeFrom::First).build().await.unwrap();
        assert_eq!(simple.receive(1, most).await.unwrap().len(), 1);
        simple.close(most).await.unwrap();
        let builder = client.pull_consumer("pull").subscribe("t", Filter::all());
        let mut pull = builder.from(ConsumeFrom::First).auto_commit(most).build().await.unwrap();
        assert_eq!(pull.poll(most).await.unwrap().len(), 1);
        pull.close(most).await.unwrap();
        let (report, mut reports) = mpsc::unbounded_channel();
        let builder = push(client).listener_timeout(most).session_timeout(most);
        let push = builder.commit_interval(most).orderly_pause(most).listen_orderly(move |_| {
            report.send(()).unwrap();
            async {
                tokio::task::yield_now().await;
                Err("not yet")
            }
        });
        let push = push.await.unwrap();
        reports.recv().await.unwrap();
        push.close(most).await.unwrap();
    });
}

#[test]
fn a_gateway_stops_without_waiting_for_received_messages() {
    with_site(async |site, observer| {
        fill(observer, 1, 1).await;
        let client = site.client().await;
        let builder = client.simple_consumer("g").subscribe("t", Filter::all());
        let builder = builder.from(ConsumeFrom::First).invisible_for(PATIENCE);
        let consumer = builder.build().await.unwrap();
        let _held = consumer.receive(1, PATIENCE).await.unwrap().remove(0);
        let stopping = ringmq::gateway::shutdown(&client, Duration::MAX);
        tokio::time::timeout(PATIENCE, stopping).await.unwrap().unwrap();
        assert_eq!(committed(observer, "g").await, 0);
    });
}
