//! `docs/internals/guarantees.md`, "RocketMQ's clients": groups that have RocketMQ's clients and RingMQ's own at the same
//! time.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, Filter, Message, PullConsumer, TopicSpec};
use ringmq_tests::remoting::{Remoting, gateway, stored};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const QUEUES: usize = 8;
const PULL: i64 = 11;
const COMMITTED: i64 = 14;
const COMMIT: i64 = 15;
const BEAT: i64 = 34;
const LEAVE: i64 = 35;
const CONSUMERS: i64 = 38;

/// Queues and offsets that were acknowledged, and by whom.
#[derive(Default)]
struct Acknowledged(Mutex<BTreeMap<(u32, u64), Vec<String>>>);

impl Acknowledged {
    fn put(&self, who: &str, messages: impl IntoIterator<Item = (u32, u64)>) {
        let mut all = self.0.lock().unwrap();
        messages.into_iter().for_each(|at| all.entry(at).or_default().push(who.to_owned()));
    }

    fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    fn of(&self, who: &str) -> usize {
        self.0.lock().unwrap().values().filter(|by| by.iter().any(|it| it == who)).count()
    }
}

/// What a consumer of RocketMQ computes for itself.
fn own_queues(ids: &[String], id: &str) -> BTreeSet<u32> {
    let at = ids.iter().position(|other| other == id).expect("it is in the group");
    let more = QUEUES % ids.len();
    let has_more = more > 0 && at < more;
    let size = if QUEUES <= ids.len() { 1 } else { QUEUES / ids.len() + usize::from(has_more) };
    let start = if has_more { at * size } else { at * size + more };
    (start..QUEUES.min(start + size)).map(|queue| queue as u32).collect()
}

/// Consumes as a push consumer of RocketMQ does, but one step after the other, until it is stopped.
fn consume(gateway: SocketAddr, id: &str, acknowledged: &Acknowledged, stop: &AtomicBool) {
    let mut broker = Remoting::connect(gateway).of_topic("t");
    let beat = format!(
        r#"{{"clientID":"{id}","consumerDataSet":[{{"groupName":"g","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{{"topic":"t","subString":"*","subVersion":1,"expressionType":"TAG"}}]}}],"producerDataSet":[]}}"#
    );
    assert_eq!(broker.call(BEAT, &[], beat.as_bytes()).code, 0);
    let mut positions: BTreeMap<u32, u64> = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        let list = broker.call(CONSUMERS, &[("consumerGroup", "g")], b"");
        if list.code != 0 {
            // A real client's next heartbeat would register it again.
            assert_eq!(broker.call(BEAT, &[], beat.as_bytes()).code, 0);
            continue;
        }
        let list = list.json();
        let mut ids: Vec<String> = serde_json::from_value(list["consumerIdList"].clone()).unwrap();
        ids.sort();
        let own = own_queues(&ids, id);
        positions.retain(|queue, _| own.contains(queue));
        for queue in own {
            let name = queue.to_string();
            let of = [("consumerGroup", "g"), ("topic", "t"), ("queueId", &*name)];
            let Some(&from) = positions.get(&queue) else {
                // While a member has the queue, this fails, and the client tries again later.
                let found = broker.call(COMMITTED, &of, b"");
                if found.code == 0 {
                    positions.insert(queue, found.number("offset"));
                }
                continue;
            };
            let offset = from.to_string();
            let more = [("queueOffset", &*offset), ("maxMsgNums", "4"), ("sysFlag", "0")];
            let pulled = broker.call(PULL, &[&of[..], &more].concat(), b"");
            match pulled.code {
                0 => {}
                19 => continue,
                _ => {
                    positions.remove(&queue);
                    continue;
                }
            }
            let next = pulled.number("nextBeginOffset");
            let offset = next.to_string();
            let commit = [&of[..], &[("commitOffset", &*offset)]].concat();
            if broker.call(COMMIT, &commit, b"").code == 0 {
                positions.insert(queue, next);
                let messages = stored(&pulled.body);
                acknowledged.put(id, messages.iter().map(|message| message.place));
            } else {
                positions.remove(&queue);
            }
        }
    }
    broker.call(LEAVE, &[("clientID", id), ("consumerGroup", "g")], b"");
}

async fn member(client: &Client) -> PullConsumer {
    let consumer = client.pull_consumer("g").from(ConsumeFrom::First);
    consumer.subscribe("t", Filter::all()).build().await.unwrap()
}

/// Sends messages and lets a member consume, until a condition holds.
async fn flow(
    client: &Client,
    member: Option<(&str, &mut PullConsumer)>,
    acknowledged: &Acknowledged,
    sent: &mut usize,
    until: impl Fn() -> bool,
) {
    let producer = client.producer("p").build().await.unwrap();
    let (begun, mut member) = (Instant::now(), member);
    while !until() {
        assert!(begun.elapsed() < PATIENCE, "{} of {sent} messages", acknowledged.len());
        let _ = producer.send(Message::new("t", sent.to_string())).await.unwrap();
        *sent += 1;
        if let Some((who, consumer)) = &mut member {
            let records = consumer.poll(Duration::from_millis(5)).await.unwrap();
            consumer.commit().await.unwrap();
            acknowledged.put(who, records.iter().map(|it| (it.queue().id, it.offset())));
        }
    }
}

#[test]
fn clients_of_both_kinds_share_a_group_and_each_message_goes_to_one() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(QUEUES as u32)).await.unwrap();
    });
    let gateways = [gateway(&site.namesrv(), &[]), gateway(&site.namesrv(), &[])];
    let acknowledged = Arc::new(Acknowledged::default());
    let start = |gateway: usize, id: &'static str| {
        let (address, stop) = (gateways[gateway].address(), Arc::new(AtomicBool::new(false)));
        let (acknowledged, is_stopped) = (Arc::clone(&acknowledged), Arc::clone(&stop));
        let consumer = std::thread::spawn(move || consume(address, id, &acknowledged, &is_stopped));
        move || {
            stop.store(true, Ordering::Relaxed);
            consumer.join().unwrap();
        }
    };
    let mut sent = 0;
    // Ids of members begin with a hexadecimal digit.
    let stop_first = start(0, "!first");
    site.run(async |client| {
        let have = |who: &'static str, more: usize| {
            let (acknowledged, before) = (Arc::clone(&acknowledged), acknowledged.of(who));
            move || acknowledged.of(who) >= before + more
        };
        flow(&client, None, &acknowledged, &mut sent, have("!first", 50)).await;

        // A member joins, and both get messages.
        let mut joined = member(&client).await;
        flow(&client, Some(("member", &mut joined)), &acknowledged, &mut sent, have("member", 50))
            .await;
        let first = have("!first", 50);
        flow(&client, Some(("member", &mut joined)), &acknowledged, &mut sent, first).await;

        // So does another client of RocketMQ, at another gateway.
        let stop_last = start(1, "~last");
        let last = have("~last", 50);
        flow(&client, Some(("member", &mut joined)), &acknowledged, &mut sent, last).await;
        for who in ["!first", "member"] {
            let more = have(who, 50);
            flow(&client, Some(("member", &mut joined)), &acknowledged, &mut sent, more).await;
        }

        // The member leaves, and the others have all queues again.
        joined.close(PATIENCE).await.unwrap();
        let all = || acknowledged.len() == sent;
        eventually("its messages go to the others", all);
        flow(&client, None, &acknowledged, &mut sent, have("~last", 50)).await;
        eventually("so do later ones", || acknowledged.len() == sent);

        // They leave while a member is there.
        let mut joined = member(&client).await;
        flow(&client, Some(("heir", &mut joined)), &acknowledged, &mut sent, have("heir", 50))
            .await;
        stop_last();
        stop_first();
        let begun = Instant::now();
        while acknowledged.len() < sent {
            assert!(begun.elapsed() < PATIENCE, "{} of {sent}", acknowledged.len());
            let records = joined.poll(Duration::from_millis(50)).await.unwrap();
            joined.commit().await.unwrap();
            acknowledged.put("heir", records.iter().map(|it| (it.queue().id, it.offset())));
        }
        joined.close(PATIENCE).await.unwrap();
    });
    let all = acknowledged.0.lock().unwrap();
    let twice: Vec<_> = all.iter().filter(|(_, by)| by.len() != 1).collect();
    assert!(twice.is_empty(), "{} of {sent} more than once: {twice:?}", twice.len());
    for gateway in gateways {
        assert_eq!(gateway.terminate(), Some(0));
    }
    site.end();
}
