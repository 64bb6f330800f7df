//! Message: fields, sizes, ids and timestamps, at their limits
//! and beyond.

use crate::consume::support::with_cluster;
use ringmq::{Compression, ErrorKind, Message, MessageId, MessageRef, MissedCause};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::limits::{BODY_BYTES_MAX, PROPERTIES_BYTES_MAX, PROPERTIES_MAX};
use ringmq_schema::message;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{FLAG_COMPRESSION_LZ4, RecordHeader, RecordKind, record_bytes};
use ringmq_schema::zerocopy::IntoBytes;
use ringmq_test_kit::messages::{poll_all, pull_from_first, read_topic, send_all, send_messages};
use ringmq_test_kit::{Cluster, assert_contains, eventually};
use ringmq_tests::wire::{QueueTarget, WireClient, WireResponse};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

/// Produces to a one-queue topic over the raw wire protocol, bypassing the client's validation.
struct RawProducer {
    wire: WireClient,
    target: QueueTarget,
}

impl RawProducer {
    fn new(cluster: &Cluster) -> RawProducer {
        let mut wire = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
        let topic = wire.create_topic("raw", 1).unwrap();
        let target = QueueTarget { topic, queue: 0, shard: shard_of_queue(topic, 0, wire.shards) };
        RawProducer { wire, target }
    }

    fn send(&mut self, record: &[u8]) -> WireResponse {
        self.wire.call_produce(self.target, record, 1, Flush::Sync).unwrap()
    }

    /// Builds a record whose header `change` may alter in ways that the client's builder never
    /// would.
    fn build_record(&self, payload: &[u8], change: impl FnOnce(&mut RecordHeader)) -> Vec<u8> {
        let mut header = RecordHeader::new(RecordKind::Message, payload.len());
        header.topic = self.target.topic.into();
        header.payload_checksum = crc32fast::hash(payload).into();
        change(&mut header);
        let mut record = header.as_bytes().to_vec();
        record.extend_from_slice(payload);
        record.resize(record_bytes(payload.len()), 0);
        record
    }

    fn record_with_body(&self, bytes: usize) -> Vec<u8> {
        self.record_with_stored_body(&vec![7; bytes], 0)
    }

    fn record_with_stored_body(&self, body: &[u8], flags: u16) -> Vec<u8> {
        let mut fbb = FlatBufferBuilder::new();
        let body = Some(fbb.create_vector(body));
        let args = message::MessageArgs { body, ..message::MessageArgs::default() };
        let root = message::Message::create(&mut fbb, &args);
        fbb.finish_minimal(root);
        self.build_record(fbb.finished_data(), |header| {
            header.flags = (header.flags.get() | flags).into()
        })
    }
}

fn assert_too_large(response: &WireResponse, limit: usize) {
    let text = response.error_message();
    assert_eq!(response.status, Status::MessageTooLarge, "{text}");
    assert_eq!(response.status.retry(), Retry::Never, "it will never be taken");
    assert!(text.contains(&limit.to_string()), "{text:?} does not say {limit}");
}

#[test]
fn a_body_of_four_mebibytes_is_accepted_and_one_more_byte_is_not() {
    let flags = ["--segment-bytes=32 MiB", "--unit-bytes=1 MiB"];
    let cluster = Cluster::single().broker_flags(&flags).topic("orders", 1).start();
    cluster.run(async |client| {
        let producer =
            client.producer("sender").compression(Compression::None).build().await.unwrap();
        for bytes in [0, 1, BODY_BYTES_MAX] {
            let message = Message::new("orders", vec![bytes as u8; bytes]);
            let _stored = producer.send(message).await.unwrap();
        }
        let large = || Message::new("orders", vec![0; BODY_BYTES_MAX + 1]);
        let assert_rejected = |error: ringmq::Error| {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
            assert!(!error.is_retryable() && error.to_string().contains("4194304"), "{error}");
        };
        assert_rejected(producer.send(large()).await.unwrap_err());
        assert_rejected(
            producer.send_batch([Message::new("orders", "x"), large()]).await.unwrap_err(),
        );
        let records = &read_topic(&client, "orders").await[&0];
        let lengths: Vec<usize> = records.iter().map(|record| record.body().len()).collect();
        assert_eq!(lengths, [0, 1, BODY_BYTES_MAX]);
    });
    let mut raw = RawProducer::new(&cluster);
    let fits = raw.record_with_body(BODY_BYTES_MAX);
    assert_eq!(raw.send(&fits).status, Status::Ok);
    let large = raw.record_with_body(BODY_BYTES_MAX + 1);
    assert_too_large(&raw.send(&large), BODY_BYTES_MAX);
    cluster.shut_down();
}

#[test]
fn properties_are_accepted_up_to_their_count_and_size_limits() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let many = |count: usize| {
        (0..count).fold(Message::new("orders", "many"), |message, n| {
            message.property(format!("key-{n}"), n.to_string())
        })
    };
    let long =
        |bytes: usize| Message::new("orders", "long").property("key", "ä".repeat((bytes - 3) / 2));
    cluster.run(async |client| {
        let producer = client.producer("sender").build().await.unwrap();
        let fit = [many(PROPERTIES_MAX), long(PROPERTIES_BYTES_MAX)];
        let _stored = send_all(&producer, fit).await;
        for message in [many(PROPERTIES_MAX + 1), long(PROPERTIES_BYTES_MAX + 2)] {
            let error = producer.send(message).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
            assert_contains(error, &["128", "32767"]);
        }
        let records = &read_topic(&client, "orders").await[&0];
        assert_eq!(records[0].properties().len(), PROPERTIES_MAX);
        assert_eq!(records[0].property("key-77"), Some("77"));
        assert_eq!(records[1].property("key").unwrap().len() + 3, PROPERTIES_BYTES_MAX);
    });
    let mut raw = RawProducer::new(&cluster);
    let mut payload = Vec::new();
    RecordBuilder::new().append(&mut payload, 0, 0, &MessageSpec::default()).unwrap();
    let payload = payload[ringmq_schema::record::HEADER_BYTES..].to_vec();
    let mut send = |count: usize, bytes: usize| {
        let record = raw.build_record(&payload, |header| {
            header.property_count = (count as u16).into();
            header.property_bytes = (bytes as u16).into();
        });
        raw.send(&record)
    };
    assert_eq!(send(PROPERTIES_MAX, PROPERTIES_BYTES_MAX).status, Status::Ok);
    assert_too_large(&send(PROPERTIES_MAX + 1, 0), PROPERTIES_MAX);
    assert_too_large(&send(1, PROPERTIES_BYTES_MAX + 1), PROPERTIES_BYTES_MAX);
    cluster.shut_down();
}

#[test]
fn a_message_keeps_its_fields_and_timestamps() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let started = SystemTime::now() - Duration::from_millis(1);
    let (receipt, ended) = cluster.run(async |client| {
        let producer = client.producer("sender").build().await.unwrap();
        let message = Message::new("orders", "body").tag("paid").keys(["42", "43"]);
        let message = message.property("region", "eu").property("", "ü").flag(-7).group("user-7");
        let receipt = producer.send(message).await.unwrap();
        let _plain = producer.send(Message::new("orders", "")).await.unwrap();
        (receipt, SystemTime::now())
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        let records = &read_topic(&client, "orders").await[&0];
        let full = &records[0];
        assert_eq!((full.topic(), full.body()), ("orders", &b"body"[..]));
        assert_eq!((full.tag(), full.keys()), (Some("paid"), vec!["42", "43"]));
        assert_eq!(full.properties(), [("region", "eu"), ("", "ü")]);
        assert_eq!((full.flag(), full.group()), (-7, Some("user-7")));
        assert_eq!((full.message_id(), full.offset()), (receipt.message_id, receipt.offset));
        let times = [started, full.born_at(), full.stored_at(), ended];
        assert!(times.is_sorted(), "{times:?}");
        let plain = &records[1];
        assert_eq!((plain.tag(), plain.keys().len(), plain.properties().len()), (None, 0, 0));
        assert_eq!((plain.flag(), plain.group(), plain.body()), (0, None, &b""[..]));
    });
    cluster.shut_down();
}

#[test]
fn long_bodies_are_stored_compressed_and_read_back_unchanged() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let text = "a line that repeats itself, as logs and JSON do\n".repeat(10_000);
    cluster.run(async |client| {
        let compressing = client.producer("smaller").build().await.unwrap();
        let uncompressed = client.producer("plain").compression(Compression::None);
        let uncompressed = uncompressed.build().await.unwrap();
        let zstd = client.producer("zstd").compression(Compression::Zstd).build().await.unwrap();
        for (index, producer) in [&compressing, &uncompressed, &zstd].into_iter().enumerate() {
            let receipt = producer.send(Message::new("orders", text.clone())).await.unwrap();
            assert_eq!(receipt.offset, index as u64);
        }
        let batch = [(); 3].map(|()| Message::new("orders", text.clone()));
        compressing.send_batch(batch).await.unwrap();
        let records = &read_topic(&client, "orders").await[&0];
        assert_eq!(records.len(), 6);
        for (index, record) in records.iter().enumerate() {
            assert!(record.body() == text.as_bytes() && record.body_bytes() == text);
            assert_eq!(record.stored_bytes() > text.len(), index == 1, "record {index}");
            assert!(record.stored_bytes() < text.len() / 10 || index == 1);
        }
    });
    cluster.shut_down();
}

#[test]
fn a_body_that_claims_to_be_huge_is_skipped_and_reported() {
    let cluster = Cluster::single().start();
    let mut raw = RawProducer::new(&cluster);
    // The body claims a decompressed size of 4 GiB.
    let oversized = raw.record_with_stored_body(&u32::MAX.to_le_bytes(), FLAG_COMPRESSION_LZ4);
    assert_eq!(raw.send(&oversized).status, Status::Ok);
    let valid = raw.record_with_body(10);
    assert_eq!(raw.send(&valid).status, Status::Ok);
    cluster.run(async |client| {
        let (missed_tx, missed) = std::sync::mpsc::channel();
        let consumer = pull_from_first(&client, "reader", "raw");
        let consumer = consumer.on_missed(move |missed| missed_tx.send(missed.clone()).unwrap());
        let mut consumer = consumer.build().await.unwrap();
        let records = poll_all(&mut consumer, 1).await;
        assert_eq!((records[0].offset(), records[0].body().len()), (1, 10));
        let missed: Vec<_> =
            missed.try_iter().map(|missed| (missed.offsets, missed.cause)).collect();
        assert_eq!(missed, [(0..1, MissedCause::Damaged)]);
    });
    cluster.shut_down();
}

#[test]
fn message_ids_are_unique_and_sort_by_time() {
    with_cluster(Cluster::single().topic("orders", 4), async |_, client| {
        let mut ids: Vec<MessageId> = Vec::new();
        for name in ["one", "two", "three"] {
            let producer = client.producer(name).build().await.unwrap();
            let messages = (0..2000).map(|n| Message::new("orders", format!("{name} {n}")));
            let receipts = send_all(&producer, messages).await;
            let producer_ids: Vec<MessageId> = receipts.iter().map(|r| r.message_id).collect();
            assert!(producer_ids.is_sorted(), "in the order in which they were made");
            ids.extend(producer_ids);
            // Ensures that the next producer's ids are from a later millisecond.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        assert!(ids.is_sorted(), "ids of different producers sort by time");
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
        assert!(ids.iter().all(|id| id.to_string().parse::<MessageId>().unwrap() == *id));
    });
}

#[test]
fn a_message_keeps_the_id_and_born_timestamp_set_by_its_sender() {
    let builder = Cluster::single().topic("orders", 1).topic("copies", 1);
    with_cluster(builder, async |_, client| {
        let producer = client.producer("gateway").build().await.unwrap();
        let born = SystemTime::UNIX_EPOCH + Duration::from_millis(1_234_567_890_123);
        // Ids from another system, from RocketMQ (a UUID in another format), and a UUID in our
        // format.
        let foreign = "ID:mainframe/414d5120514d312020202020202020:17";
        let rocketmq = "7F0000010DB418B4AAC21D28A2E70001";
        let ours = "01934f00-0000-7000-8000-000000000001";
        for id in [foreign, rocketmq, ours] {
            let message = Message::new("orders", id).property("k", "v").id(id).born(born);
            let receipt = producer.send(message).await.unwrap();
            assert_eq!(receipt.message_id, MessageId::of(id));
            let found: MessageRef = id.parse().unwrap();
            let record = client.admin().message(None, found).await.unwrap();
            let copy = Message::new("copies", "").id(record.id()).born(record.born_at());
            for message in [Message::again(&record), copy] {
                let _receipt = producer.send(message).await.unwrap();
            }
        }
        for topic in ["orders", "copies"] {
            let records = &read_topic(client, topic).await[&0];
            let repeated = if topic == "orders" { 2 } else { 1 };
            let ids: Vec<String> = records.iter().map(|record| record.id()).collect();
            let sent = [foreign, rocketmq, ours].map(|id| vec![id; repeated]).concat();
            assert_eq!(ids, sent);
            assert!(records.iter().all(|record| record.born_at() == born));
        }
    });
}

/// Looks up both kinds of id in sealed segments and in the active one, also after a crash and after
/// a clean restart.
#[test]
fn unique_and_stored_ids_are_looked_up_in_sealed_segments_and_after_restarts() {
    let cluster =
        Cluster::single().broker_flags(&["--tail-cache-bytes=64 KiB"]).topic("orders", 2).start();
    let ids = cluster.run(async |client| {
        let messages = (0..3000u32).map(|n| Message::new("orders", format!("{n:04000}")));
        let receipts = send_messages(&client, messages).await;
        let records = read_topic(&client, "orders").await;
        let ids = [0, 1, 500, 1500, 2998, 2999].map(|n: usize| {
            let receipt = &receipts[n];
            let record = &records[&receipt.queue.id][receipt.offset as usize];
            assert_eq!(record.message_id(), receipt.message_id);
            (n, receipt.message_id, record.stored_id())
        });
        assert_eq!(&*ids[0].2.broker, "broker-a");
        ids
    });
    eventually("indexes are there", || {
        cluster.first_broker().metric("ringmq_segments_indexed_total") >= 6.0
    });
    let check = async |client: ringmq::Client| {
        for (n, message_id, stored_id) in &ids {
            let body = format!("{n:04000}");
            let found = client.admin().message(Some("orders"), *message_id).await.unwrap();
            assert_eq!((found.body(), found.stored_id()), (body.as_bytes(), stored_id.clone()));
            let found = client.admin().message(None, stored_id.clone()).await.unwrap();
            assert_eq!((found.body(), found.message_id()), (body.as_bytes(), *message_id));
            // The id's text form round-trips.
            let parsed: ringmq::StoredMessageId = stored_id.to_string().parse().unwrap();
            assert_eq!(parsed, *stored_id);
        }
    };
    cluster.run(check);
    cluster.first_broker().kill_and_restart();
    cluster.run(check);
    cluster.first_broker().stop_and_restart();
    cluster.run(check);
    cluster.shut_down();
}
