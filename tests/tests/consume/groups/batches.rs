//! Batch listeners, and the memory budget that limits batches, polls and prefetching.

use super::leases::{create_filled_topic, push_builder};
use super::{let_time_pass, numbered_bodies};
use crate::consume::support::{CLOSE_TIMEOUT, with_cluster};
use ringmq::{Client, Compression, ConsumeFrom, Filter, GroupSpec, Message, Record};
use ringmq_test_kit::messages::{
    committed_total, poll_all, queue_bounds, send_all, wait_for_topic,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

const MIB: usize = 1 << 20;

#[test]
fn a_failed_batch_is_retried_one_message_at_a_time() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| create_filled_topic(&client, 2, 40).await);
    let client = ringmq::blocking::Client::connect(cluster.namesrv()).unwrap();
    for group in ["orderly", "concurrent"] {
        let spec = GroupSpec::new(group).max_attempts(2).retry_pauses([Duration::ZERO]);
        client.admin().create_group(spec).unwrap();
        let (report, reports) = mpsc::channel();
        let is_bad = |batch: &[Record]| batch.iter().any(|record| record.body() == b"00003");
        let listener = move |batch: Vec<Record>| {
            let result = if is_bad(&batch) { Err("a bad message") } else { Ok(()) };
            report.send(batch).unwrap();
            result
        };
        let builder = client.push_consumer(group).subscribe("t", Filter::all());
        let builder = builder.from(ConsumeFrom::First).orderly_pause(Duration::ZERO);
        let (consumer, size) = match group {
            "orderly" => (builder.listen_orderly_batch(listener), 32),
            _ => (builder.max_batch(8).listen_batch(listener), 8),
        };
        let mut finished = Vec::new();
        let mut largest = 0;
        while finished.len() < 80 {
            let batch = reports.recv_timeout(WAIT_TIMEOUT).unwrap();
            largest = largest.max(batch.len());
            assert!(batch.iter().all(|record| record.queue() == batch[0].queue()));
            let is_retry = batch.iter().any(|record| record.delivery_attempt() > 1);
            assert!(!is_retry || batch.len() == 1);
            if is_retry || !is_bad(&batch) {
                finished.extend(batch.iter().map(Record::id));
            }
        }
        consumer.unwrap().close(CLOSE_TIMEOUT).unwrap();
        assert_eq!((largest, BTreeSet::from_iter(finished).len()), (size, 80));
        cluster.run(async |client| {
            let topic = format!("%DLQ%{group}");
            wait_for_topic(&client, &topic).await;
            assert_eq!(queue_bounds(&client, &topic).await.values().map(|it| it.1).sum::<u64>(), 2);
        });
    }
    drop(client);
    cluster.shut_down();
}

#[derive(Default)]
struct OrderlyBatchJournal {
    running_message_groups: BTreeSet<String>,
    overlap_count: usize,
    consumed: BTreeMap<String, Vec<u64>>,
}

#[test]
fn orderly_batches_keep_each_message_group_in_order_through_failures() {
    with_cluster(Cluster::single().topic("t", 1), async |_, client| {
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let message = |n: u32| Message::new("t", "").group((n * n / 7 % 23).to_string());
        send_all(&producer, (0..600).map(message)).await;
        let journal = Arc::new(Mutex::new(OrderlyBatchJournal::default()));
        let sink = Arc::clone(&journal);
        let builder = push_builder(client).max_batch(7).orderly_pause(Duration::from_millis(2));
        let consumer = builder.listen_orderly_batch(move |batch| {
            let journal = Arc::clone(&sink);
            async move {
                let group = |record: &Record| record.group().unwrap().to_owned();
                let groups: BTreeSet<String> = batch.iter().map(group).collect();
                for group in &groups {
                    let mut journal = journal.lock().unwrap();
                    journal.overlap_count +=
                        usize::from(!journal.running_message_groups.insert(group.clone()));
                }
                let_time_pass(Duration::from_millis(batch[0].offset() % 4)).await;
                let mut journal = journal.lock().unwrap();
                journal.running_message_groups.retain(|group| !groups.contains(group));
                if batch.iter().any(|it| it.offset() % 31 == 0 && it.delivery_attempt() < 3) {
                    return Err("not yet");
                }
                for record in &batch {
                    journal.consumed.entry(group(record)).or_default().push(record.offset());
                }
                Ok(())
            }
        });
        let consumer = consumer.await.unwrap();
        until("all are consumed", async || consumer.positions().iter().any(|it| it.1 == 600)).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(committed_total(client, "g").await, 600);
        let journal = journal.lock().unwrap();
        assert_eq!(journal.overlap_count, 0);
        assert_eq!(journal.consumed.values().flatten().count(), 600);
        assert!(journal.consumed.values().all(|offsets| offsets.is_sorted()));
    });
}

/// Sends six messages of this size to each queue.
async fn send_large(client: &Client, compression: Compression, bytes: usize) {
    let producer = client.producer("p").compression(compression).timeout(WAIT_TIMEOUT);
    let producer = producer.build().await.unwrap();
    for queue in queue_bounds(client, "t").await.into_keys() {
        let message = |_| Message::new("t", vec![7; bytes]).queue(queue.clone());
        send_all(&producer, numbered_bodies(0..6).map(message)).await;
    }
}

#[test]
fn polls_and_batches_count_bodies_as_decompressed() {
    with_cluster(Cluster::single().topic("t", 1), async |_, client| {
        send_large(client, Compression::Lz4, MIB).await;
        send_large(client, Compression::Zstd, MIB).await;
        let builder = client.pull_consumer("").assign_topic("t", Filter::all());
        let builder = builder.from(ConsumeFrom::First).memory_budget(4 * MIB);
        let mut pull = builder.build().await.unwrap();
        let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
        let listener = move |batch: Vec<Record>| ready(report.send(batch.len()));
        let builder = push_builder(client).memory_budget(6 * MIB).concurrency(3);
        let _push = builder.listen_batch(listener).await.unwrap();
        for _ in 0..6 {
            assert_eq!(pull.poll(WAIT_TIMEOUT).await.unwrap().len(), 2);
            assert_eq!(reports.recv().await, Some(2));
        }
    });
}

#[test]
fn all_queues_share_one_budget_and_paused_ones_starve_no_other() {
    with_cluster(Cluster::single().topic("t", 4), async |cluster, client| {
        send_large(client, Compression::None, MIB - 1024).await;
        let builder = client.pull_consumer("").assign_topic("t", Filter::all());
        let builder = builder.from(ConsumeFrom::First).memory_budget(2 * MIB);
        let mut consumer = builder.build().await.unwrap();
        let fetched = || cluster.first_broker().metric("rocketmq_messages_out_total");
        until("the budget is used", async || fetched() >= 2.0).await;
        let_time_pass(Duration::from_secs(2)).await;
        assert!(fetched() <= 6.0, "{} MiB were fetched", fetched());
        let queues: Vec<_> = queue_bounds(client, "t").await.into_keys().collect();
        queues.iter().for_each(|queue| consumer.pause(queue));
        for queue in queues.iter().rev() {
            consumer.resume(queue);
            poll_all(&mut consumer, 6).await;
        }
    });
}
