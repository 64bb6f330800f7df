//! RocketMQ's clients: groups that have RocketMQ's clients and RingMQ's own at the same
//! time.

use super::codes::{COMMIT, CONSUMER_LIST, HEART_BEAT, PULL, QUERY_OFFSET};
use ringmq::{Client, ConsumeFrom, Filter, Message, PullConsumer};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const QUEUES: usize = 8;
const UNREGISTER: i64 = 35;

/// The consumers that acknowledged each message, by queue and offset.
#[derive(Default)]
struct AckingConsumersByOffset(Mutex<BTreeMap<(u32, u64), Vec<String>>>);

impl AckingConsumersByOffset {
    fn record(&self, consumer_id: &str, messages: impl IntoIterator<Item = (u32, u64)>) {
        let mut all = self.0.lock().unwrap();
        messages.into_iter().for_each(|at| all.entry(at).or_default().push(consumer_id.to_owned()));
    }

    fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    fn count_acked_by(&self, consumer_id: &str) -> usize {
        self.0
            .lock()
            .unwrap()
            .values()
            .filter(|consumers| consumers.iter().any(|it| it == consumer_id))
            .count()
    }
}

/// The queues that a RocketMQ consumer assigns to itself in a client-side rebalance.
fn allocate_queues(ids: &[String], id: &str) -> BTreeSet<u32> {
    let at = ids.iter().position(|other| other == id).expect("it is in the group");
    let remainder = QUEUES % ids.len();
    let has_more = remainder > 0 && at < remainder;
    let size = if QUEUES <= ids.len() { 1 } else { QUEUES / ids.len() + usize::from(has_more) };
    let start = if has_more { at * size } else { at * size + remainder };
    (start..QUEUES.min(start + size)).map(|queue| queue as u32).collect()
}

/// Consumes as a push consumer of RocketMQ does, but sequentially, until it is stopped.
fn run_remoting_consumer(
    gateway: SocketAddr,
    id: &str,
    acknowledged: &AckingConsumersByOffset,
    stop: &AtomicBool,
) {
    let mut broker = RemotingTestClient::connect(gateway).connect_to_broker("t");
    let heartbeat = format!(
        r#"{{"clientID":"{id}","consumerDataSet":[{{"groupName":"g","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{{"topic":"t","subString":"*","subVersion":1,"expressionType":"TAG"}}]}}],"producerDataSet":[]}}"#
    );
    assert_eq!(broker.call(HEART_BEAT, &[], heartbeat.as_bytes()).code, 0);
    let mut positions: BTreeMap<u32, u64> = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        let list = broker.call(CONSUMER_LIST, &[("consumerGroup", "g")], b"");
        if list.code != 0 {
            // A real client's next heartbeat would register it again.
            assert_eq!(broker.call(HEART_BEAT, &[], heartbeat.as_bytes()).code, 0);
            continue;
        }
        let list = list.json();
        let mut ids: Vec<String> = serde_json::from_value(list["consumerIdList"].clone()).unwrap();
        ids.sort();
        let own = allocate_queues(&ids, id);
        positions.retain(|queue, _| own.contains(queue));
        for queue in own {
            let name = queue.to_string();
            let queue_fields = [("consumerGroup", "g"), ("topic", "t"), ("queueId", &*name)];
            let Some(&from) = positions.get(&queue) else {
                // While a native consumer owns the queue, this fails, and the client tries again
                // later.
                let found = broker.call(QUERY_OFFSET, &queue_fields, b"");
                if found.code == 0 {
                    positions.insert(queue, found.numeric_field("offset"));
                }
                continue;
            };
            let offset = from.to_string();
            let more = [("queueOffset", &*offset), ("maxMsgNums", "4"), ("sysFlag", "0")];
            let pulled = broker.call(PULL, &[&queue_fields[..], &more].concat(), b"");
            match pulled.code {
                0 => {}
                19 => continue,
                _ => {
                    positions.remove(&queue);
                    continue;
                }
            }
            let next = pulled.numeric_field("nextBeginOffset");
            let offset = next.to_string();
            let commit = [&queue_fields[..], &[("commitOffset", &*offset)]].concat();
            if broker.call(COMMIT, &commit, b"").code == 0 {
                positions.insert(queue, next);
                let messages = decode_messages(&pulled.body);
                acknowledged.record(id, messages.iter().map(|message| message.queue_and_offset));
            } else {
                positions.remove(&queue);
            }
        }
    }
    broker.call(UNREGISTER, &[("clientID", id), ("consumerGroup", "g")], b"");
}

async fn native_consumer(client: &Client) -> PullConsumer {
    let consumer = client.pull_consumer("g").from(ConsumeFrom::First);
    consumer.subscribe("t", Filter::all()).build().await.unwrap()
}

/// Sends messages and lets a native consumer consume, until a condition holds.
async fn drive_traffic(
    client: &Client,
    member: Option<(&str, &mut PullConsumer)>,
    acknowledged: &AckingConsumersByOffset,
    sent: &Cell<usize>,
    until: impl Fn() -> bool,
) {
    let producer = client.producer("p").build().await.unwrap();
    let started = Instant::now();
    let mut member = member;
    while !until() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} of {sent:?} messages", acknowledged.len());
        let _ = producer.send(Message::new("t", sent.get().to_string())).await.unwrap();
        sent.set(sent.get() + 1);
        if let Some((consumer_id, consumer)) = &mut member {
            let records = consumer.poll(Duration::from_millis(5)).await.unwrap();
            consumer.commit().await.unwrap();
            acknowledged.record(consumer_id, records.iter().map(|it| (it.queue().id, it.offset())));
        }
    }
}

#[test]
fn clients_of_both_kinds_share_a_group_and_each_message_goes_to_one() {
    let site = Cluster::single().topic("t", QUEUES as u32).gateway().gateway().start();
    let acknowledged = Arc::new(AckingConsumersByOffset::default());
    let start = |gateway: usize, id: &'static str| {
        let address = site.gateways()[gateway].address();
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::clone(&acknowledged);
        let is_stopped = Arc::clone(&stop);
        let consumer = std::thread::spawn(move || {
            run_remoting_consumer(address, id, &acknowledged, &is_stopped)
        });
        move || {
            stop.store(true, Ordering::Relaxed);
            consumer.join().unwrap();
        }
    };
    let sent = Cell::new(0);
    // The ids of native consumers begin with a hexadecimal digit, so `!` sorts before them and `~`
    // after.
    let stop_first = start(0, "!first");
    site.run(async |client| {
        let drive_until_acked_by =
            async |consumer_id: &str, member: Option<(&str, &mut PullConsumer)>| {
                let enough = acknowledged.count_acked_by(consumer_id) + 50;
                let is_done = || acknowledged.count_acked_by(consumer_id) >= enough;
                drive_traffic(&client, member, &acknowledged, &sent, is_done).await;
            };
        drive_until_acked_by("!first", None).await;

        // A native consumer joins, and both get messages.
        let mut joined = native_consumer(&client).await;
        for consumer_id in ["member", "!first"] {
            drive_until_acked_by(consumer_id, Some(("member", &mut joined))).await;
        }

        // A second RocketMQ client joins at another gateway.
        let stop_last = start(1, "~last");
        for consumer_id in ["~last", "!first", "member"] {
            drive_until_acked_by(consumer_id, Some(("member", &mut joined))).await;
        }

        // The native consumer leaves, and the others have all queues again.
        joined.close(WAIT_TIMEOUT).await.unwrap();
        let all = || acknowledged.len() == sent.get();
        eventually("its messages go to the others", all);
        drive_until_acked_by("~last", None).await;
        eventually("so do later ones", || acknowledged.len() == sent.get());

        // The RocketMQ clients leave while a native consumer is in the group.
        let mut joined = native_consumer(&client).await;
        drive_until_acked_by("heir", Some(("heir", &mut joined))).await;
        stop_last();
        stop_first();
        let started = Instant::now();
        while acknowledged.len() < sent.get() {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{} of {sent:?}", acknowledged.len());
            let records = joined.poll(Duration::from_millis(50)).await.unwrap();
            joined.commit().await.unwrap();
            acknowledged.record("heir", records.iter().map(|it| (it.queue().id, it.offset())));
        }
        joined.close(WAIT_TIMEOUT).await.unwrap();
    });
    let all = acknowledged.0.lock().unwrap();
    let twice: Vec<_> = all.iter().filter(|(_, consumers)| consumers.len() != 1).collect();
    assert!(twice.is_empty(), "{} of {sent:?} more than once: {twice:?}", twice.len());
    site.shut_down();
}
