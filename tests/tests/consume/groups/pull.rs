//! Pull consumers: seek, pause, commit, prefetch limits, and cancelled polls.

use super::{let_time_pass, numbered_bodies, start_polling_member};
use crate::consume::support::{CLOSE_TIMEOUT, with_cluster};
use ringmq::{Filter, Queue, Record, SeekTo};
use ringmq_test_kit::messages::{
    committed_total, poll_all, pull_from_first, queue_bounds, send_bodies,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, until};
use std::collections::BTreeMap;
use std::future::pending;
use std::time::{Duration, Instant};

#[test]
fn pull_seeks_pauses_and_commits() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..100)).await;
        let_time_pass(Duration::from_millis(5)).await;
        let later = std::time::SystemTime::now();
        send_bodies(client, "orders", numbered_bodies(100..120)).await;
        let queue = queue_bounds(client, "orders").await.into_keys().next().unwrap();

        let mut consumer = start_polling_member(client, "audit", "orders").await;
        assert_eq!(poll_all(&mut consumer, 120).await.len(), 120);
        for (to, first) in [
            (SeekTo::Offset(17), Some(17)),
            (SeekTo::First, Some(0)),
            (SeekTo::Time(later), Some(100)),
            (SeekTo::Last, None),
        ] {
            consumer.seek(&queue, to).await.unwrap();
            let records = match first {
                Some(first) => poll_all(&mut consumer, 120 - first).await,
                None => consumer.poll(Duration::from_millis(50)).await.unwrap(),
            };
            assert_eq!(records.first().map(|record| record.offset()), first.map(|f| f as u64));
        }
        // A paused queue returns no records, although it has some.
        consumer.seek(&queue, SeekTo::First).await.unwrap();
        consumer.pause(&queue);
        assert!(consumer.poll(Duration::from_millis(100)).await.unwrap().is_empty());
        consumer.resume(&queue);
        assert_eq!(poll_all(&mut consumer, 120).await.len(), 120);

        // Synchronous and asynchronous commits. The next call reports the error of an asynchronous
        // one.
        consumer.seek(&queue, SeekTo::Offset(30)).await.unwrap();
        consumer.commit().await.unwrap();
        assert_eq!(committed_total(client, "audit").await, 30);
        consumer.seek(&queue, SeekTo::Offset(40)).await.unwrap();
        consumer.commit_async().unwrap();
        until("it is committed", async || committed_total(client, "audit").await == 40).await;
        // Pause first: a fetch from this offset would reset the position to the queue's end, maybe
        // before it is committed.
        consumer.pause(&queue);
        consumer.seek(&queue, SeekTo::Offset(u64::MAX)).await.unwrap();
        consumer.commit_async().unwrap();
        until("the error is said", async || consumer.poll(Duration::from_millis(1)).await.is_err())
            .await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();

        // An explicit `pull` reads at a given offset, and neither buffers nor waits.
        let consumer = client.pull_consumer("audit").assign(queue.clone(), Filter::all());
        let consumer = consumer.build().await.unwrap();
        let pulled = consumer.pull(&queue, 110, 4).await.unwrap();
        let offsets: Vec<u64> = pulled.records.iter().map(Record::offset).collect();
        assert_eq!((offsets, pulled.next_offset), (vec![110, 111, 112, 113], 114));
        assert_eq!((pulled.min_offset, pulled.max_offset), (0, 120));
        let end = consumer.pull(&queue, 120, 4).await.unwrap();
        assert_eq!((end.records.len(), end.next_offset), (0, 120));
        let beyond = consumer.pull(&queue, 500, 4).await.unwrap();
        assert_eq!((beyond.records.len(), beyond.next_offset), (0, 120));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn auto_commit_covers_only_the_records_of_earlier_polls() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..20)).await;
        let build = async || {
            let builder = pull_from_first(client, "audit", "orders").max_records(10);
            builder.auto_commit(Duration::from_millis(20)).build().await.unwrap()
        };
        let mut consumer = build().await;
        assert_eq!(poll_all(&mut consumer, 10).await.len(), 10);
        assert_eq!(consumer.positions()[0].1, 10);
        // The records of the last poll are still being processed, so they are not committed, even
        // when the consumer is dropped.
        let_time_pass(Duration::from_millis(100)).await;
        assert_eq!(committed_total(client, "audit").await, 0);
        drop(consumer);
        let mut consumer = build().await;
        assert_eq!(poll_all(&mut consumer, 10).await[0].offset(), 0);
        assert_eq!(poll_all(&mut consumer, 10).await[0].offset(), 10);
        until("the first ten are", async || committed_total(client, "audit").await == 10).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(committed_total(client, "audit").await, 20);
    });
}

#[test]
fn pull_keeps_to_its_buffer_limits_and_a_dropped_poll_loses_nothing() {
    with_cluster(Cluster::single().topic("orders", 3), async |_, client| {
        let builder = pull_from_first(client, "audit", "orders").max_records(7);
        let mut consumer = builder.max_waiting(20).max_waiting_bytes(4096).build().await.unwrap();
        let sending = {
            let client = client.clone();
            tokio::spawn(async move {
                for part in 0..20 {
                    send_bodies(&client, "orders", numbered_bodies(part * 100..part * 100 + 100))
                        .await;
                }
            })
        };
        let mut received = Vec::new();
        let mut dropped = 0u32;
        let mut random = 0x9e37_79b9_7f4a_7c15u64;
        let started = Instant::now();
        while received.len() < 2000 {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{} came", received.len());
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let delay = Duration::from_micros(random >> 54);
            let polled = tokio::select! {
                biased;
                () = random_cancel_point(delay, random) => None,
                polled = consumer.poll(Duration::from_secs(1)) => Some(polled.unwrap()),
            };
            dropped += u32::from(polled.is_none());
            received.extend(polled.into_iter().flatten());
        }
        sending.await.unwrap();
        let mut next: BTreeMap<Queue, u64> = BTreeMap::new();
        for record in &received {
            let next = next.entry(record.queue().clone()).or_default();
            assert_eq!(record.offset(), *next, "nothing is lost, nothing comes twice");
            *next += 1;
        }
        ringmq_tests::print_uncaptured(format_args!("pull: 2000 records, {dropped} polls dropped"));
        assert!(dropped > 0);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

/// Completes at a random point: after a few yields, after a short time, or never.
async fn random_cancel_point(delay: Duration, random: u64) {
    match random >> 40 & 3 {
        0 => let_time_pass(delay).await,
        1 => {
            for _ in 0..random >> 50 & 7 {
                tokio::task::yield_now().await;
            }
        }
        2 => let_time_pass(delay / 8).await,
        _ => pending().await,
    }
}
