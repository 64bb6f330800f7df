//! What an application can choose about its calls, commits and queues.

use super::progress::{SHORT_WAIT, one_queue, push, simple};
use super::support::{DeliveryLog, GROUP, dead_letters, wait_for_no_lag};
use ringmq::{
    ConsumeFrom, ErrorKind, Filter, GroupSpec, ListenerError, Message, MessageType, Queue,
    TopicSpec,
};
use ringmq_test_kit::messages::{body_text, pull_from_first, send_messages};
use ringmq_test_kit::numbered::number_of;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_contains, until};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

#[test]
fn each_kind_of_consumer_makes_a_dead_letter_at_once() {
    for kind in ["concurrent", "orderly", "simple listener", "receive"] {
        let cluster = one_queue(GroupSpec::new(GROUP));
        cluster.send_numbered("orders", 1);
        cluster.with_client(async |client| {
            let calls = DeliveryLog::default();
            let listener =
                calls.logging(|_| ready(Err(ListenerError::dead_letter("no such product"))));
            let consume = async {
                let _member = match kind {
                    "concurrent" => Some(push(client).listen(listener).await.unwrap()),
                    "orderly" => Some(push(client).listen_orderly(listener).await.unwrap()),
                    "simple listener" => {
                        simple(client).build().await.unwrap().listen(1, listener).await.unwrap();
                        None
                    }
                    _ => {
                        let consumer = simple(client).build().await.unwrap();
                        let message = consumer.receive(1, WAIT_TIMEOUT).await.unwrap().remove(0);
                        calls.add(&message);
                        message.dead_letter("no such product").await.unwrap();
                        None
                    }
                };
                std::future::pending().await
            };
            let finished = async {
                let letters = dead_letters(client, 1).await;
                wait_for_no_lag(client).await;
                letters
            };
            let letters =
                tokio::select! { letters = finished => letters, never = consume => never };
            assert_eq!(letters[0].last_error(), Some("no such product"), "{kind}");
            assert_eq!(calls.sorted_numbers(), [0], "{kind}");
        });
    }
}

#[test]
fn a_simple_listener_keeps_its_long_jobs_and_leaves_the_others() {
    let invisible = Duration::from_secs(6);
    let cluster = one_queue(GroupSpec::new(GROUP).shortest_invisible(invisible));
    cluster.send_numbered("orders", 10);
    cluster.with_client(async |client| {
        let slow = simple(client).invisible_for(invisible).build().await.unwrap();
        let (calls, may_end) = (DeliveryLog::default(), Arc::new(Semaphore::new(0)));
        let listening = slow.listen(2, calls.waiting_for(&may_end));
        let other = async {
            calls.wait_for(2).await;
            let (other, begun) = (simple(client).build().await.unwrap(), Instant::now());
            until("the other consumer has the rest", async || {
                for message in other.receive(32, SHORT_WAIT).await.unwrap() {
                    calls.add(&message);
                    message.ack().await.unwrap();
                }
                calls.count() >= 10 && begun.elapsed() > invisible + SHORT_WAIT
            })
            .await;
            may_end.add_permits(1);
            wait_for_no_lag(client).await;
            slow.clone().close(WAIT_TIMEOUT).await.unwrap();
        };
        tokio::join!(listening, other).0.unwrap();
        assert_eq!(calls.sorted_numbers(), Vec::from_iter(0..10));
    });
}

#[test]
fn a_pull_consumer_commits_up_to_a_record() {
    let cluster = one_queue(GroupSpec::new(GROUP));
    cluster.send_numbered("orders", 10);
    cluster.with_client(async |client| {
        for first in [0, 1] {
            let mut consumer = pull_from_first(client, GROUP, "orders").build().await.unwrap();
            let records = consumer.poll(WAIT_TIMEOUT).await.unwrap();
            assert_eq!(number_of(&records[0]), Some(first));
            consumer.commit_up_to(&records[0]).await.unwrap();
            consumer.close(WAIT_TIMEOUT).await.unwrap();
        }
    });
}

#[test]
fn a_queue_is_revoked_only_after_its_calls_within_the_release_timeout() {
    let cluster = Cluster::builder().broker("a").topic("orders", 8).start();
    cluster.with_client(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        for stats in client.admin().topic_stats("orders").await.unwrap() {
            let message = Message::new("orders", stats.queue.id.to_string());
            let _ = producer.send(message.queue(stats.queue)).await.unwrap();
        }
        let events = Arc::new(Mutex::new(Vec::new()));
        let event = |name: &'static str| {
            let events = Arc::clone(&events);
            move |queue: &Queue| events.lock().unwrap().push((queue.id, name))
        };
        let (calls, may_end) = (DeliveryLog::default(), Arc::new(Semaphore::new(0)));
        let start = async |member: ringmq::PushConsumerBuilder| {
            let member = member.release_timeout(2 * WAIT_TIMEOUT);
            member.listen(calls.waiting_for(&may_end)).await.unwrap()
        };
        let first = start(push(client).on_assigned(event("+")).on_revoked(event("-"))).await;
        calls.wait_for(8).await;
        let second = start(push(client)).await;
        // Longer than the default.
        tokio::time::sleep(Duration::from_secs(11)).await;
        assert_eq!(events.lock().unwrap().len(), 8);
        may_end.add_permits(1);
        until("a queue is released", async || events.lock().unwrap().len() > 8).await;
        first.close(WAIT_TIMEOUT).await.unwrap();
        second.close(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(calls.sorted_numbers(), Vec::from_iter(0..8));
        let mut events = events.lock().unwrap().clone();
        events.sort_by_key(|event| event.0);
        assert_eq!(events, Vec::from_iter((0..8).flat_map(|id| [(id, "+"), (id, "-")])));
    });
}

#[test]
fn the_pause_of_an_orderly_listener_doubles() {
    let cluster = one_queue(GroupSpec::new(GROUP).max_attempts(4));
    cluster.send_numbered("orders", 1);
    cluster.with_client(async |client| {
        let (sender, mut called_at) = mpsc::unbounded_channel();
        let member = push(client).listen_orderly(move |_| {
            sender.send(Instant::now()).unwrap();
            ready(Err("the database is down"))
        });
        let _member = member.await.unwrap();
        let mut last = called_at.recv().await.unwrap();
        for seconds in [1, 2, 4] {
            let at = called_at.recv().await.unwrap();
            assert!(at - last >= Duration::from_secs(seconds));
            last = at;
        }
        dead_letters(client, 1).await;
    });
}

#[test]
fn ensuring_leaves_a_topic_and_a_group_as_they_are() {
    let cluster = one_queue(GroupSpec::new(GROUP).max_attempts(3));
    cluster.with_client(async |client| {
        let admin = client.admin();
        let other = || TopicSpec::new("orders").queues(8);
        assert_eq!(admin.create_topic(other()).await.unwrap_err().kind(), ErrorKind::Exists);
        admin.ensure_topic(other()).await.unwrap();
        admin.ensure_topic(TopicSpec::new("refunds").queues(2)).await.unwrap();
        admin.ensure_group(GroupSpec::new(GROUP).max_attempts(9)).await.unwrap();
        assert_eq!(admin.topic_stats("orders").await.unwrap().len(), 1);
        assert_eq!(admin.topic_stats("refunds").await.unwrap().len(), 2);
        assert_eq!(admin.group_settings(GROUP).await.unwrap()[GROUP].max_attempts, 3);
        assert!(admin.ensure_topic(TopicSpec::new("no spaces")).await.is_err());
    });
}

#[test]
fn purging_a_topic_removes_the_messages_of_all_brokers() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("orders", 2).start();
    cluster.send_numbered("orders", 40);
    let purged = cluster.block_on(cluster.client().admin().purge_topic("orders"));
    assert_eq!(purged.unwrap(), 40);
    assert!(cluster.pull_topic("orders").unwrap().is_empty());
}

#[test]
fn a_shutdown_from_a_listener_fails() {
    let cluster = one_queue(GroupSpec::new(GROUP));
    cluster.send_numbered("orders", 1);
    cluster.block_on(async {
        let client = cluster.connect().await;
        let (sender, mut results) = mpsc::unbounded_channel();
        let own = client.clone();
        let member = push(&client).listen(move |_| {
            let (client, sender) = (own.clone(), sender.clone());
            async move { sender.send(client.shutdown(WAIT_TIMEOUT).await) }
        });
        let _member = member.await.unwrap();
        assert_contains(results.recv().await.unwrap().unwrap_err(), &["delivered again"]);
    });
}

/// Closes a consumer whose blocking call has timed out. That call ends `ends_after` the close has
/// begun, or when the close has returned.
fn close_beside_overdue_call(limit: Duration, ends_after: Duration) -> ringmq::Result<()> {
    let cluster = one_queue(GroupSpec::new(GROUP).max_attempts(1));
    cluster.send_numbered("orders", 1);
    let client = ringmq::blocking::Client::connect(cluster.namesrv()).unwrap();
    let (begin_close, gate) = std::sync::mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    let call = move |_| {
        let gate = gate.lock().unwrap();
        gate.recv().map(|()| _ = gate.recv_timeout(ends_after))
    };
    let member = client.push_consumer(GROUP).subscribe("orders", Filter::all());
    let member = member.from(ConsumeFrom::First).listener_timeout(SHORT_WAIT).listen(call).unwrap();
    cluster.with_client(async |client| dead_letters(client, 1).await);
    begin_close.send(()).unwrap();
    let closed = member.close(limit);
    drop(begin_close);
    closed
}

#[test]
fn a_close_fails_while_a_blocking_call_that_has_timed_out_still_runs() {
    let closed = close_beside_overdue_call(Duration::from_secs(2), WAIT_TIMEOUT);
    assert_eq!(closed.unwrap_err().kind(), ErrorKind::Timeout);
}

#[test]
fn a_close_waits_for_a_blocking_call_that_has_timed_out() {
    close_beside_overdue_call(WAIT_TIMEOUT, Duration::from_secs(1)).unwrap();
}

#[test]
fn listen_keeps_the_order_of_a_fifo_topic_and_stays_concurrent_in_another() {
    let ledger = TopicSpec::new("ledger").queues(1).message_type(MessageType::Fifo);
    let cluster = Cluster::builder().broker("a").topic("orders", 1).topic_with(ledger).start();
    cluster.with_client(async |client| {
        for topic in ["ledger", "orders"] {
            let message = |body: &'static str| Message::new(topic, body).group("one");
            send_messages(client, ["first", "second"].map(message)).await;
        }
        // The first call of each topic's first message fails.
        let calls = DeliveryLog::default();
        let listener = calls.logging(|it| {
            ready(if it.body() == b"first" && it.delivery_attempt() == 1 {
                Err("no")
            } else {
                Ok(())
            })
        });
        let consumer = push(client).subscribe("ledger", Filter::all()).concurrency(1);
        let consumer = consumer.listen(listener).await.unwrap();
        let bodies = |topic: &str| {
            let calls = calls.0.lock().unwrap();
            let of_topic = calls.iter().filter(|(it, _)| &*it.queue().topic == topic);
            of_topic.map(|(it, _)| body_text(it)).collect::<Vec<_>>()
        };
        let has_second = |topic| bodies(topic).iter().any(|it| it == "second");
        until("both are consumed", async || has_second("ledger") && has_second("orders")).await;
        assert_eq!(bodies("ledger"), ["first", "first", "second"]);
        assert_eq!(bodies("orders")[..2], ["first", "second"]);
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
}
