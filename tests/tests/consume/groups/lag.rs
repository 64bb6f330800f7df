//! Consumer lag: how far a group is behind.

use crate::consume::support::{CLOSE_TIMEOUT, with_cluster};
use ringmq::{
    Client, ConsumeFrom, Filter, GroupLag, GroupSpec, LagBounds, Message, MessageType, TopicSpec,
};
use ringmq_test_kit::messages::{poll_all, send_all, send_messages};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually_ok, until, until_ok};
use std::time::Duration;

#[test]
fn lag_is_exact_with_filters_and_reports_owner_and_age() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        let tagged = |n: u32| {
            let tag = if n.is_multiple_of(5) { "paid" } else { "open" };
            Message::new("orders", vec![b'x'; 300]).tag(tag).property("n", n.to_string())
        };
        send_messages(client, (0..5000).map(tagged)).await;
        for (group, filter, expected) in [
            ("by-tag", Filter::tags("paid"), 1000),
            ("by-sql", Filter::sql("n < 100"), 100),
            ("all", Filter::all(), 5000),
        ] {
            let builder = client.pull_consumer(group).subscribe("orders", filter);
            let mut consumer = builder.from(ConsumeFrom::First).build().await.unwrap();
            until("it owns both", async || consumer.positions().len() == 2).await;
            let lag = client.admin().lag(group).await.unwrap();
            assert_eq!(lag.iter().map(|lag| lag.messages).sum::<u64>(), expected, "{group}");
            assert!(lag.iter().all(|lag| !lag.at_least && lag.owner.is_some()), "{lag:?}");
            assert!(lag.iter().filter(|lag| lag.messages > 0).all(|lag| lag.age.is_some()));
            // `positions` reports plain offsets, and ignores the filter.
            let progress = client.admin().positions(group, None).await.unwrap();
            let behind = progress.iter().map(|one| one.max_offset - one.next_offset);
            assert_eq!(behind.sum::<u64>(), 5000, "{progress:?}");
            assert!(progress.iter().all(|one| !one.has_consumed));
            poll_all(&mut consumer, expected as usize).await;
            consumer.commit().await.unwrap();
            let lag = client.admin().lag(group).await.unwrap();
            let progress = client.admin().positions(group, Some("orders")).await.unwrap();
            assert!(progress.iter().zip(&lag).all(|(one, lag)| {
                one.queue == lag.queue && Some(one.next_offset) == lag.committed
            }));
            assert_eq!(lag.iter().map(|lag| lag.messages).sum::<u64>(), 0, "{lag:?}");
            assert!(lag.iter().all(|lag| lag.age.is_none() && lag.committed_at.is_some()));
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
    });
}

/// How many messages the topic of the test below holds: many sealed segments, and some in memory.
const MESSAGES: u32 = 100_000;

fn numbered_message(n: u32) -> Message {
    let tag = if n.is_multiple_of(10) { "paid" } else { "open" };
    Message::new("orders", vec![b'x'; 100]).tag(tag).property("n", n.to_string())
}

/// Creates a group at the first offset of both queues, and closes its only member.
async fn create_idle_group(client: &Client, group: &str, filter: Filter) {
    let builder = client.pull_consumer(group).subscribe("orders", filter);
    let mut consumer = builder.from(ConsumeFrom::First).build().await.unwrap();
    until("it owns both", async || consumer.positions().len() == 2).await;
    consumer.commit().await.unwrap();
    consumer.close(CLOSE_TIMEOUT).await.unwrap();
}

/// A group's total lag: messages, ready, in flight, delayed, retrying.
async fn lag_totals(client: &Client, group: &str) -> [u64; 5] {
    let lag = client.admin().lag(group).await.unwrap();
    let all = GroupLag::of(group, &lag);
    assert!(!all.at_least && lag.iter().all(|lag| lag.unreadable == 0), "{lag:?}");
    assert_eq!(all.messages, all.ready + all.in_flight);
    [all.messages, all.ready, all.in_flight, all.delayed, all.retrying]
}

pub(super) async fn wait_for_lag_totals(client: &Client, group: &str, expected: [u64; 5]) {
    until_ok(group, async || {
        let found = lag_totals(client, group).await;
        if found == expected { Ok(()) } else { Err(format!("{found:?}, not {expected:?}")) }
    })
    .await;
}

/// Lag is exact for a large backlog: with tag and SQL filters, for popped, delayed and retrying
/// messages, and after kill -9 or a clean stop.
#[test]
fn lag_is_counted_to_the_last_message() {
    let cluster = Cluster::single().start();
    let day = Duration::from_secs(86_400);
    let popped: u64 = cluster.run(async |client| {
        let spec = TopicSpec::new("orders").queues(2).message_type(MessageType::Unspecified);
        client.admin().create_topic(spec).await.unwrap();
        let producer = client.producer("tests").build().await.unwrap();
        send_all(&producer, (0..MESSAGES).map(numbered_message)).await;
        let later = |n| Message::new("orders", "later").property("n", n).deliver_after(day);
        send_all(&producer, (0..7).map(|n: u32| later(n.to_string()))).await;
        // 300 messages fail; the first attempt is followed by a day's backoff.
        let group = GroupSpec::new("failing").retry_pauses([day]);
        client.admin().create_group(group).await.unwrap();
        let consumer = client.push_consumer("failing").subscribe("orders", Filter::sql("n < 300"));
        let consumer = consumer.from(ConsumeFrom::First).listen(async |_| Err::<(), _>("no"));
        let consumer = consumer.await.unwrap();
        wait_for_lag_totals(&client, "failing", [0, 0, 0, 7, 300]).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        // Popped messages count as in flight, and the lag uses the filter of the consumer that
        // pops.
        let consumer = client.simple_consumer("popping").subscribe("orders", Filter::tags("paid"));
        let consumer = consumer.from(ConsumeFrom::First).invisible_for(day / 4);
        let consumer = consumer.build().await.unwrap();
        let mut popped = 0;
        while popped < 100 {
            let received = consumer.receive(32, WAIT_TIMEOUT).await.unwrap();
            popped += received.len() as u64;
        }
        let done = consumer.receive(1, WAIT_TIMEOUT).await.unwrap();
        for message in done {
            message.ack().await.unwrap();
        }
        wait_for_lag_totals(&client, "popping", [9_999, 9_999 - popped, popped, 7, 0]).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        create_idle_group(&client, "by-tag", Filter::tags("paid")).await;
        create_idle_group(&client, "by-sql", Filter::sql("n BETWEEN 20000 AND 59999")).await;
        popped
    });
    let check_lag = async |client: Client| {
        for (group, filter, expected) in [
            ("by-tag", Filter::tags("paid"), 10_000),
            ("by-sql", Filter::sql("n BETWEEN 20000 AND 59999"), 40_000),
        ] {
            // The consumer never polls, but its prefetched messages count as in flight.
            let builder = client.pull_consumer(group).subscribe("orders", filter);
            let consumer = builder.build().await.unwrap();
            until("it owns both", async || consumer.positions().len() == 2).await;
            until("it was given some", async || lag_totals(&client, group).await[2] > 0).await;
            let [messages, _, _, delayed, retrying] = lag_totals(&client, group).await;
            assert_eq!([messages, delayed, retrying], [expected, 7, 0], "{group}");
            let lag = client.admin().lag(group).await.unwrap();
            assert!(lag.iter().all(|lag| lag.owner.is_some() && lag.age.is_some()), "{lag:?}");
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
        // Without members the group's filter is unknown, so all messages count. The number of
        // retrying messages stays.
        let [messages, _, _, delayed, retrying] = lag_totals(&client, "failing").await;
        assert!(messages < u64::from(MESSAGES));
        assert_eq!([delayed, retrying], [7, 300]);
        // The filter of a group that pops is known again once it has a consumer.
        let consumer = client.simple_consumer("popping").subscribe("orders", Filter::tags("paid"));
        let consumer = consumer.build().await.unwrap();
        wait_for_lag_totals(&client, "popping", [9_999, 9_999 - popped, popped, 7, 0]).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let bounds = LagBounds::default().messages(1_000);
        let lag = client.admin().lag_within("by-tag", bounds).await.unwrap();
        assert!(lag.iter().all(|lag| !lag.at_least), "by tag to the end: {lag:?}");
    };
    cluster.run(check_lag);
    cluster.first_broker().kill_and_restart();
    cluster.run(check_lag);
    cluster.first_broker().stop_and_restart();
    cluster.run(check_lag);
    // The metrics show the lag without filters, once the shards have computed it.
    eventually_ok("the metrics say it", || {
        let (_, text) = cluster.first_broker().http_get("/metrics");
        let metric = |name: &str, group: &str| {
            let labels = format!("consumer_group=\"{group}\",topic=\"orders\"");
            let mut lines = text.lines().filter(|line| line.starts_with(name));
            let line = lines.find(|line| line.contains(&labels));
            line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        };
        let lag = metric("rocketmq_consumer_lag_messages", "by-tag");
        let in_flight = metric("rocketmq_consumer_inflight_messages", "popping");
        let both = [metric("rocketmq_consumer_ready_messages", "popping"), in_flight];
        let seconds = metric("ringmq_consumer_lag_seconds", "by-tag");
        match (lag, both, seconds) {
            // When the member leaves, it commits past the messages that its filter has skipped.
            (Some(lag), [Some(ready), Some(popping)], Some(seconds))
                if lag > 90_000.0 && ready > 0.0 && popping == popped as f64 && seconds > 0.0 =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    });
    cluster.shut_down();
}
