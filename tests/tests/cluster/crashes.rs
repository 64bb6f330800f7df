//! promise: at-least-once, ack-is-durable, fifo. One process of each kind in a cluster crashes.
//!
//! 2 name servers, 2 brokers with 2 shards each, 3 producers, 4 push consumers in one group and 2 in another. A
//! consumer, a name server and a broker are killed; the broker comes back on its data. Every acknowledged
//! message reaches every group, at its offset, in order per queue, and nothing of another topic does.

use data_encoding::HEXLOWER;
use ringmq::{Client, Message};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, eventually_ok};
use ringmq_tests::member::{BrokerQueueOffset, ConsumerProcess, ListenerCall};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Default)]
struct AckedSends {
    body_by_location: Mutex<BTreeMap<BrokerQueueOffset, String>>,
    count: AtomicU64,
    stop: AtomicBool,
}

async fn produce(client: Client, name: u32, sent: Arc<AckedSends>) {
    let producer = client
        .producer(format!("producer-{name}"))
        .timeout(Duration::from_secs(30))
        .build()
        .await
        .unwrap();
    let mut number = 0u64;
    while !sent.stop.load(Ordering::Relaxed) {
        let mut deliveries = Vec::new();
        for _ in 0..20 {
            let body = format!("orders {name} {number}");
            number += 1;
            if let Ok(delivery) = producer.enqueue(Message::new("orders", body.clone())).await {
                deliveries.push((body, delivery));
            }
        }
        for (body, delivery) in deliveries {
            // After an error the outcome is unknown: the message may or may not be stored.
            let Ok(receipt) = delivery.await else { continue };
            let location = (receipt.queue.broker.to_string(), receipt.queue.id, receipt.offset);
            let hex = HEXLOWER.encode(body.as_bytes());
            let before = sent.body_by_location.lock().unwrap().insert(location, hex);
            assert_eq!(before, None, "an offset was given twice");
            sent.count.fetch_add(1, Ordering::Relaxed);
        }
        let stray = Message::new("foreign", format!("foreign {name} {number}"));
        let _ = producer.send(stray).await;
    }
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

fn wait_for_more_acks(sent: &AckedSends, messages: u64) {
    let goal = sent.count.load(Ordering::Relaxed) + messages;
    eventually("producers go on", || sent.count.load(Ordering::Relaxed) >= goal);
}

/// All bodies that a group has received, by location. The same location must always have the same
/// bytes.
fn received_bodies(group: &[ConsumerProcess]) -> BTreeMap<BrokerQueueOffset, String> {
    let mut all = BTreeMap::new();
    for consumer in group {
        for ListenerCall { location, body, .. } in consumer.deliveries() {
            let before = all.insert(location.clone(), body.clone());
            assert!(before.is_none_or(|b| b == body), "{location:?} holds two messages");
        }
    }
    all
}

fn check_order(group: &[ConsumerProcess]) {
    let all = received_bodies(group);
    for consumer in group {
        let mut last: BTreeMap<(String, u32), u64> = BTreeMap::new();
        for ListenerCall { location: (broker, queue, offset), .. } in consumer.deliveries() {
            let before = last.insert((broker.clone(), queue), offset);
            // A step back is a redelivery. Offsets that a step forward skips must have gone to
            // another member.
            for skipped in before.map_or(offset, |b| b + 1)..offset {
                let location = (broker.clone(), queue, skipped);
                assert!(all.contains_key(&location), "{location:?} was left out");
            }
        }
    }
}

#[test]
fn a_cluster_survives_the_death_of_one_of_each_kind() {
    let builder = Cluster::builder().name_servers(2).brokers(&["broker-a", "broker-b"]);
    let cluster = builder.topic("orders", 8).topic("foreign", 8).build();
    // A cluster may have both runtimes.
    cluster.broker("broker-b").set_flag("--runtime", "portable");
    cluster.start_all();
    let runtime = cluster.runtime();
    let client = runtime.block_on(cluster.new_client());
    let [mut billing, mut audit] = [("billing", 4), ("audit", 2)].map(|(group, members)| {
        let args = [cluster.namesrv(), group, "orders", "orderly", "0"];
        Vec::from_iter((0..members).map(|_| ConsumerProcess::start(&args)))
    });
    let sent = Arc::new(AckedSends::default());
    let producers: Vec<_> = (0..3)
        .map(|name| runtime.spawn(produce(client.clone(), name, Arc::clone(&sent))))
        .collect();

    wait_for_more_acks(&sent, 2000);
    eventually("every consumer of billing has queues", || {
        billing.iter().all(ConsumerProcess::has_deliveries)
    });
    billing[0].kill();
    wait_for_more_acks(&sent, 2000);
    cluster.name_servers()[0].kill();
    wait_for_more_acks(&sent, 2000);
    cluster.broker("broker-b").kill();
    wait_for_more_acks(&sent, 1000);
    cluster.broker("broker-b").start();
    let on_b = || {
        let acknowledged = sent.body_by_location.lock().unwrap();
        acknowledged.keys().filter(|(broker, ..)| broker == "broker-b").count()
    };
    let before = on_b();
    eventually("the broker that came back is used again", || on_b() > before + 100);
    sent.stop.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        for producer in producers {
            producer.await.unwrap();
        }
    });

    let acknowledged = sent.body_by_location.lock().unwrap().clone();
    for group in [&billing, &audit] {
        let missing = || -> BTreeMap<(String, u32), (u64, u64, u64)> {
            let delivered = received_bodies(group);
            let mut missing = BTreeMap::new();
            for (broker, queue, offset) in
                acknowledged.keys().filter(|p| !delivered.contains_key(*p))
            {
                let (first, last, count) =
                    missing.entry((broker.clone(), *queue)).or_insert((*offset, *offset, 0));
                *first = (*first).min(*offset);
                *last = (*last).max(*offset);
                *count += 1;
            }
            missing
        };
        eventually_ok("every acknowledged message reaches every group", || {
            let missing = missing();
            let counts: Vec<usize> = group.iter().map(|c| c.deliveries().len()).collect();
            let describe =
                || format!("first, last, count by queue {missing:?}; members had {counts:?}");
            if missing.is_empty() { Ok(()) } else { Err(describe()) }
        });
    }
    for group in [&mut billing, &mut audit] {
        let survivors = group.iter_mut().filter(|consumer| consumer.is_alive());
        survivors.for_each(ConsumerProcess::close);
        let delivered = received_bodies(group);
        for (location, body) in &acknowledged {
            assert_eq!(delivered.get(location), Some(body), "{location:?}");
        }
        let foreign = HEXLOWER.encode(b"foreign");
        assert!(
            delivered.values().all(|body| !body.starts_with(&foreign)),
            "a foreign topic's message"
        );
        check_order(group);
    }
    let queues: BTreeSet<(&str, u32)> =
        acknowledged.keys().map(|(broker, queue, _)| (broker.as_str(), *queue)).collect();
    ringmq_tests::print_uncaptured(format_args!(
        "cluster: {} messages acknowledged in {} queues, all received by both groups",
        acknowledged.len(),
        queues.len()
    ));
    runtime.block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
    cluster.brokers().chain(&cluster.name_servers()[1..]).for_each(TestServer::stop);
}
