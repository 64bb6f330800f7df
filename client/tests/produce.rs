//! Producing against servers in memory: pipelining, batches, windows, retries, order.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{FakeCluster, eventually};
use crate::support::{enqueue_all, message, start, start_with_producer, wait_for_receipts};
use ringmq::{Compression, Error, ErrorKind, Message, Queue, SendStatus, Status};
use ringmq_schema::produce as wire;
use ringmq_test_kit::WAIT_TIMEOUT;
use std::collections::HashMap;
use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn receipts_have_the_queue_and_offset_of_each_message() {
    let (_fake, producer) = start_with_producer(&["a", "b"], 2).await;
    let mut offsets: HashMap<Queue, u64> = HashMap::new();
    for n in 0..20 {
        let receipt = producer.send(Message::new("t", format!("{n}")).key("k")).await.unwrap();
        let next = offsets.entry((*receipt.queue).clone()).or_default();
        assert_eq!(receipt.offset, *next);
        assert_eq!(receipt.status, SendStatus::SendOk);
        *next += 1;
    }
    assert_eq!(offsets.len(), 4, "batches go round all queues");
    assert!(offsets.values().all(|count| *count == 5), "{offsets:?}");
}

#[tokio::test]
async fn waiting_messages_are_sent_together_and_in_order() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    let messages = (0..10_000u32).map(|n| Message::new("t", n.to_le_bytes().to_vec()));
    let receipts = wait_for_receipts(enqueue_all(&producer, messages).await).await;
    let mut ids = Vec::new();
    for (n, receipt) in receipts.into_iter().enumerate() {
        assert_eq!(receipt.offset, n as u64);
        ids.push(receipt.message_id);
    }
    assert!(ids.windows(2).all(|pair| pair[0] < pair[1]), "ids sort as they were made");
    let frames = fake.with_broker(0, |broker| broker.produce_batch_sizes.len());
    assert!(frames < 1000, "{frames} requests for 10 000 messages");
    assert_eq!(producer.in_flight(), (0, 0));
}

#[tokio::test]
async fn a_full_window_waits_or_fails_fast() {
    let (fake, client) = start(&["a"], 1).await;
    let waiting = client.producer("w").max_in_flight(2).build().await.unwrap();
    let failing = client.producer("f").max_in_flight(2).fail_fast(true).build().await.unwrap();
    fake.with_broker(0, |broker| broker.stalls_produce = true);
    for producer in [&waiting, &failing] {
        for _ in 0..2 {
            drop(producer.enqueue(message()).await.unwrap());
        }
    }
    let rejected = failing.send(message()).await.unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::WindowFull);
    assert!(rejected.is_retryable());
    let mut third = std::pin::pin!(waiting.enqueue(message()));
    let polled = poll_fn(|context| Poll::Ready(third.as_mut().poll(context).is_pending())).await;
    assert!(polled, "there is no room yet");
    assert_eq!(waiting.in_flight().0, 2);
    fake.with_broker(0, |broker| broker.stalls_produce = false);
    third.await.unwrap().await.unwrap();
    waiting.flush().await;
    assert_eq!(waiting.in_flight(), (0, 0));
}

#[tokio::test]
async fn retryable_errors_are_retried_on_another_broker() {
    let (fake, producer) = start_with_producer(&["a", "b"], 1).await;
    fake.with_broker(0, |broker| broker.produce_errors.extend([Status::DiskFull; 8]));
    for _ in 0..4 {
        let receipt = producer.send(message()).await.unwrap();
        assert_eq!(receipt.broker(), "b");
    }
    let tried = fake.with_broker(0, |broker| broker.produce_batch_sizes.len());
    assert_eq!(tried, 1, "the broker that failed is left alone for a while");
}

#[tokio::test]
async fn permanent_errors_are_returned_at_once() {
    let (fake, producer) = start_with_producer(&["a", "b"], 1).await;
    for broker in 0..2 {
        fake.with_broker(broker, |broker| {
            broker.produce_errors.push_back(Status::WrongMessageType)
        });
    }
    let error = producer.send(message()).await.unwrap_err();
    assert_eq!(
        (error.kind(), error.status()),
        (ErrorKind::Invalid, Some(Status::WrongMessageType))
    );
    assert!(error.to_string().contains("as the test wants"), "{error}");
    let error = producer.send(Message::new("nowhere", "x")).await.unwrap_err();
    assert_eq!((error.kind(), error.target()), (ErrorKind::NotFound, "nowhere"));
    let error = producer.send(Message::new("t", vec![0; (4 << 20) + 1])).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(producer.in_flight(), (0, 0), "what was refused holds no room");
}

#[tokio::test]
async fn message_groups_keep_their_queue_and_order_across_retries() {
    let (fake, producer) = start_with_producer(&["a", "b"], 4).await;
    let mut deliveries = Vec::new();
    for n in 0..300u32 {
        for broker in 0..2 {
            fake.with_broker(broker, |broker| {
                if n % 50 == 0 {
                    broker.produce_errors.push_back(Status::Busy);
                }
            });
        }
        let message = Message::new("t", n.to_string()).group("user-7");
        deliveries.push(producer.enqueue(message).await.unwrap());
    }
    let mut last = None;
    for receipt in wait_for_receipts(deliveries).await {
        if let Some((queue, offset)) = last {
            assert_eq!((&queue, offset + 1), (&receipt.queue, receipt.offset));
        }
        last = Some((receipt.queue, receipt.offset));
    }
    assert_eq!(fake.stored_count("t"), 300);
}

#[tokio::test]
async fn a_broken_connection_is_survived() {
    let (fake, producer) = start_with_producer(&["a"], 2).await;
    for n in 0..20 {
        if n % 5 == 0 {
            fake.close_connections();
        }
        let sent = producer.send(message()).await;
        assert!(sent.is_ok(), "{sent:?}");
    }
}

#[tokio::test]
async fn the_deadline_covers_a_broker_that_never_responds() {
    let (fake, client) = start(&["a"], 1).await;
    let timeout = Duration::from_millis(150);
    let producer = client.producer("p").timeout(timeout).build().await.unwrap();
    fake.with_broker(0, |broker| broker.stalls_produce = true);
    let error = producer.send(message()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "it may be stored: {error}");
    assert_eq!(producer.in_flight(), (0, 0));
}

#[tokio::test]
async fn a_send_times_out_if_the_broker_froze_since_the_last_one() {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").timeout(Duration::from_millis(150)).build().await.unwrap();
    producer.send(message()).await.unwrap();
    // Let the producer become idle.
    tokio::time::sleep(Duration::from_millis(150)).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let sent = tokio::time::timeout(Duration::from_secs(10), producer.send(Message::new("t", "y")));
    let error = sent.await.expect("the limit holds").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
}

#[tokio::test]
async fn sends_fail_if_their_topic_is_deleted_while_they_wait_for_a_connection() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    let waiting = producer.enqueue(message()).await.unwrap();
    fake.with_broker(0, |broker| broker.topics.clear());
    // Wait until the producer learns of the deletion.
    while producer.enqueue(Message::new("t", "y")).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    fake.with_broker(0, |broker| broker.is_frozen = false);
    let ended = tokio::time::timeout(Duration::from_secs(60), waiting).await;
    let error = ended.expect("the limit holds").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    producer.flush().await;
}

#[tokio::test]
async fn a_connection_that_a_firewall_dropped_is_replaced() {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    producer.send(message()).await.unwrap();
    fake.blackhole_connections();
    producer.send(Message::new("t", "y")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 2);
}

#[tokio::test]
async fn a_dead_connection_is_found_while_nothing_is_sent() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    producer.send(message()).await.unwrap();
    let connections = || fake.with_broker(0, |broker| broker.connections);
    let before = connections();
    fake.blackhole_connections();
    let found = async {
        // An idle connection is pinged every few seconds.
        while connections() == before {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), found).await.expect("a new one is tried");
}

#[tokio::test]
async fn a_frozen_broker_keeps_its_connections_and_gets_no_message_twice() {
    let (fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    producer.send(message()).await.unwrap();
    let before = fake.with_broker(0, |broker| {
        broker.is_frozen = true;
        broker.connections
    });
    let waiting = producer.enqueue(Message::new("t", "y")).await.unwrap();
    fake.wait_until("another connection is tried", |world| world.brokers[0].connections > before)
        .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fake.with_broker(0, |broker| broker.is_frozen = false);
    waiting.await.unwrap();
    producer.send(Message::new("t", "z")).await.unwrap();
    assert_eq!(fake.stored_count("t"), 3);
    assert_eq!(fake.with_broker(0, |broker| broker.connections), before + 1);
}

#[tokio::test]
async fn sends_wait_for_an_offline_broker() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    fake.with_broker(0, |broker| (broker.alive, broker.is_frozen) = (false, true));
    let client = fake.client().await;
    let short_timeout =
        client.producer("h").timeout(Duration::from_millis(200)).build().await.unwrap();
    let error = short_timeout.send(message()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.to_string().contains("broker a was offline"), "{error}");
    let patient = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    let waiting = patient.enqueue(message()).await.unwrap();
    fake.with_broker(0, |broker| (broker.alive, broker.is_frozen) = (true, false));
    waiting.await.unwrap();
    let error = patient.send(Message::new("nowhere", "x")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
}

#[tokio::test]
async fn messages_do_not_wait_for_a_frozen_broker_while_others_respond() {
    let (fake, producer) = start_with_producer(&["a", "b", "c"], 1).await;
    for _ in 0..6 {
        producer.send(message()).await.unwrap();
    }
    fake.with_broker(1, |broker| broker.is_frozen = true);
    let mut deliveries = Vec::new();
    for _ in 0..300 {
        deliveries.push(producer.enqueue(Message::new("t", "y")).await.unwrap());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    wait_for_receipts(deliveries).await;
}

#[tokio::test]
async fn an_unresponsive_name_server_does_not_block_the_client() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    // The kernel accepts the connection, and nobody reads from it.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{};{}", silent.local_addr().unwrap(), fake.name_server);
    let timeout = Duration::from_secs(60);
    let client = ringmq::Client::builder(servers).connect_timeout(timeout).request_timeout(timeout);
    let sent = tokio::time::timeout(timeout / 2, async {
        let client = client.connect().await.unwrap();
        client.admin().route("t").await.unwrap();
        client.producer("p").build().await.unwrap().send(message()).await.unwrap();
    });
    sent.await.expect("the second name server answers");
}

#[tokio::test]
async fn explicit_batches_stay_together() {
    let (fake, producer) = start_with_producer(&["a", "b"], 2).await;
    let messages = (0..100).map(|n| Message::new("t", n.to_string()));
    let receipts = producer.send_batch(messages).await.unwrap();
    assert_eq!(receipts.len(), 100);
    assert!(receipts.iter().all(|receipt| receipt.queue == receipts[0].queue));
    assert!(receipts.windows(2).all(|pair| pair[0].offset + 1 == pair[1].offset));
    let mixed = [message(), Message::new("u", "x")];
    assert_eq!(producer.send_batch(mixed).await.unwrap_err().kind(), ErrorKind::Invalid);
    let large = (0..5).map(|_| Message::new("t", vec![0; 1 << 20]));
    let uncompressed = fake.client().await.producer("q").compression(Compression::None);
    let uncompressed = uncompressed.build().await.unwrap();
    assert_eq!(uncompressed.send_batch(large).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert!(producer.send_batch([]).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_batch_waits_for_more_messages_for_the_linger_time_or_until_it_is_large() {
    let (fake, client) = start(&["a"], 1).await;
    let build = async |linger| {
        let producer = client.producer("p").timeout(2 * HOUR).linger(linger).batch_bytes(100_000);
        producer.compression(Compression::None).build().await.unwrap()
    };
    let requests = || fake.with_broker(0, |broker| std::mem::take(&mut broker.produce_batch_sizes));
    let lingering = build(Duration::from_secs(2)).await;
    let mut deliveries = Vec::new();
    for _ in 0..50 {
        deliveries.push(lingering.enqueue(message()).await.unwrap());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(requests().is_empty(), "they wait for others");
    wait_for_receipts(deliveries).await;
    assert_eq!(requests(), [50]);
    let patient = build(HOUR).await;
    let first = patient.enqueue(Message::new("t", vec![0; 60_000])).await.unwrap();
    let second = patient.enqueue(Message::new("t", vec![0; 60_000])).await.unwrap();
    // The second does not fit into the batch, which therefore is sent.
    first.await.unwrap();
    assert_eq!(requests(), [1]);
    let _third = patient.enqueue(Message::new("t", vec![0; 60_000])).await.unwrap();
    second.await.unwrap();
}

#[tokio::test]
async fn reduced_durability_is_an_error_with_the_receipt_unless_it_is_accepted() {
    let (fake, client) = start(&["a"], 1).await;
    let strict = fake.client().await.producer("p").build().await.unwrap();
    let lenient = client.producer("l").accept_weaker(true).build().await.unwrap();
    let weaker = [
        (wire::SendStatus::FlushDiskTimeout, SendStatus::FlushDiskTimeout),
        (wire::SendStatus::FlushSlaveTimeout, SendStatus::FlushSlaveTimeout),
        (wire::SendStatus::SlaveNotAvailable, SendStatus::SlaveNotAvailable),
    ];
    for (offset, (reported, status)) in weaker.into_iter().enumerate() {
        fake.with_broker(0, |broker| broker.send_status = reported);
        let error = strict.send(message()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StoredWeaker, "{error}");
        let receipt = error.receipt().unwrap();
        assert_eq!((receipt.offset, receipt.status), (2 * offset as u64, status));
        let receipt = lenient.send(message()).await.unwrap();
        assert_eq!((receipt.offset, receipt.status), (2 * offset as u64 + 1, status));
    }
    assert_eq!(fake.stored_count("t"), 6, "none is sent again");
}

#[tokio::test]
async fn one_way_messages_and_chosen_queues_arrive() {
    let (fake, producer) = start_with_producer(&["a", "b"], 2).await;
    for _ in 0..10 {
        producer.send_oneway(message()).unwrap();
    }
    eventually("one-way messages", || fake.stored_count("t") == 10).await;
    for queue in producer.queues("t").await.unwrap() {
        let receipt = producer.send(message().queue(queue.clone())).await.unwrap();
        assert_eq!(*receipt.queue, queue);
    }
    let nowhere = message().queue(Queue::new("t", "a", 9));
    assert_eq!(producer.send(nowhere).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn shutdown_drains_and_then_rejects_sends() {
    let (fake, client) = start(&["a"], 4).await;
    let producer = client.producer("p").timeout(2 * HOUR).linger(HOUR).build().await.unwrap();
    let deliveries = enqueue_all(&producer, (0..50).map(|_| message())).await;
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
    wait_for_receipts(deliveries).await;
    assert_eq!(fake.stored_count("t"), 50);
    let late: Error = producer.send(message()).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn known_routes_outlive_the_name_servers() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    producer.send(message()).await.map(drop).unwrap();
    fake.stop_name_server();
    fake.close_connections();
    producer.send(Message::new("t", "y")).await.map(drop).unwrap();
}

#[tokio::test]
async fn no_name_server_is_a_clear_error() {
    let short_timeout =
        ringmq::Client::builder("127.0.0.1:1").connect_timeout(Duration::from_millis(50));
    let error = short_timeout.connect().await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
    let error = ringmq::Client::connect("nonsense").await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn a_transient_error_is_retried_until_the_timeout() {
    let (fake, client) = start(&["a", "b"], 1).await;
    let patient = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
    // Every broker rejects more requests than a send has retries.
    for broker in 0..2 {
        fake.with_broker(broker, |broker| broker.produce_errors.extend([Status::DiskFull; 5]));
    }
    patient.send(message()).await.unwrap();
    patient.send(message().group("g")).await.unwrap();

    let timeout = Duration::from_millis(200);
    let short_timeout = client.producer("h").timeout(timeout).build().await.unwrap();
    for broker in 0..2 {
        fake.with_broker(broker, |broker| broker.produce_errors.extend([Status::DiskFull; 1000]));
    }
    let error = short_timeout.send(message()).await.unwrap_err();
    assert_eq!((error.kind(), error.status()), (ErrorKind::Busy, Some(Status::DiskFull)));
    let requests: usize =
        (0..2).map(|at| fake.with_broker(at, |broker| broker.produce_batch_sizes.len())).sum();
    assert!(requests < 40, "{requests} requests: it pauses between them");
    let once = client.producer("o").retries(0).build().await.unwrap();
    let errors_left =
        || fake.lock().brokers.iter().map(|it| it.produce_errors.len()).sum::<usize>();
    let before = errors_left();
    assert_eq!(once.send(message()).await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(before - errors_left(), 1, "without retries it is told at once");
}

#[tokio::test]
async fn interleaved_plain_and_delayed_messages_are_batched_separately() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    for group in [None, Some("g")] {
        let before = fake.with_broker(0, |broker| {
            // Later messages accumulate in batches until the first requests get responses.
            broker.stalls_produce = true;
            broker.produce_batch_sizes.len()
        });
        let mut deliveries = Vec::new();
        for n in 0..2000u32 {
            let mut message = Message::new("t", n.to_le_bytes().to_vec());
            if n % 2 == 1 {
                message = message.deliver_after(HOUR);
            }
            if let Some(group) = group {
                message = message.group(group);
            }
            deliveries.push(producer.enqueue(message).await.unwrap());
        }
        fake.with_broker(0, |broker| broker.stalls_produce = false);
        let mut last = [None, None];
        for (n, delivery) in deliveries.into_iter().enumerate() {
            let offset = delivery.await.unwrap().offset;
            assert!(last[n % 2] < Some(offset), "messages of a kind keep their order");
            last[n % 2] = Some(offset);
        }
        let requests = fake.with_broker(0, |broker| broker.produce_batch_sizes.len()) - before;
        assert!(requests < 100, "{requests} requests for 2000 messages");
    }
}

#[tokio::test]
async fn messages_that_are_already_due_stay_in_order_with_plain_ones() {
    let (_fake, producer) = start_with_producer(&["a"], 1).await;
    let mut deliveries = Vec::new();
    for n in 0..100u32 {
        let message = Message::new("t", n.to_le_bytes().to_vec()).group("g");
        let message = match n % 3 {
            0 => message,
            1 => message.deliver_at(std::time::SystemTime::now()),
            _ => message.deliver_after(HOUR),
        };
        deliveries.push((n, producer.enqueue(message).await.unwrap()));
    }
    let mut last = None;
    for (n, delivery) in deliveries {
        let offset = delivery.await.unwrap().offset;
        if n % 3 != 2 {
            assert!(last < Some(offset), "message {n} is out of order");
            last = Some(offset);
        }
    }
}

#[tokio::test]
async fn one_way_messages_outlive_the_producer_that_took_them() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1).create_topic("u", 1);
    let client = fake.client().await;
    let build = async || {
        let producer = client.producer("p").compression(Compression::None);
        producer.build().await.unwrap()
    };
    // The producer is dropped before the topic's route arrives.
    build().await.send_oneway(message()).unwrap();
    eventually("the message of a dropped producer", || fake.stored_count("t") == 1).await;
    // More than the socket buffer holds: the rest waits in the client.
    let producer = build().await;
    for _ in 0..100 {
        producer.send_oneway(Message::new("u", vec![b'x'; 100_000])).unwrap();
    }
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
    eventually("everything that was taken", || fake.stored_count("u") == 100).await;
}

#[tokio::test]
async fn a_delay_follows_the_brokers_clock_and_an_absolute_time_is_unchanged() {
    for ahead_ms in [60_000, -60_000] {
        let fake = FakeCluster::start(&["a"]).await;
        fake.create_topic("t", 1);
        fake.with_broker(0, |broker| broker.clock_ahead_ms = ahead_ms);
        let producer = fake.client().await.producer("p").build().await.unwrap();
        let delay = Duration::from_secs(5);
        let begun = SystemTime::now();
        producer.send(message().deliver_after(delay)).await.unwrap();
        let ended = SystemTime::now();
        producer.send(message().deliver_at(begun + delay)).await.unwrap();
        let ms = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        let bytes = fake.with_broker(0, |broker| broker.queues.values().next().unwrap().concat());
        let records = ringmq_schema::record::records(&bytes);
        let due = Vec::from_iter(records.map(|it| it.unwrap().header.deliver_ms.get()));
        // Processing time and network latency may lengthen the delay, but never shorten it.
        let first = ms(begun) + 5_000 + ahead_ms;
        let last = ms(ended) + 6_000 + ahead_ms;
        assert!((first..=last).contains(&due[0]), "{first} <= {due:?} <= {last}");
        assert_eq!(due[1], ms(begun + delay));
    }
}

#[tokio::test]
async fn the_broker_can_recognise_every_message_that_is_sent_again() {
    let (fake, producer) = start_with_producer(&["a"], 1).await;
    let delayed = message().deliver_after(HOUR);
    producer.send(delayed.clone()).await.unwrap();
    producer.send_batch([delayed]).await.unwrap();
    producer.send(message()).await.unwrap();
    let bytes = fake.with_broker(0, |broker| broker.queues.values().next().unwrap().concat());
    let records = ringmq_schema::record::records(&bytes);
    let numbered: Vec<_> = records.map(|it| it.unwrap().header.producer_id.get() != 0).collect();
    assert_eq!(numbered, [true; 3]);
}
