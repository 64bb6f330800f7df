//! promise: at-least-once, one-owner, fifo. Members come and go every second, and a broker crashes.
//!
//! 3 brokers, two groups of 8 members each, one of them orderly and one concurrent, every member a
//! process. For 20 seconds, a member of each
//! group leaves each second, every third of them by kill -9, and another joins; meanwhile a broker
//! is killed and returns on its data. Afterwards each group has received every acknowledged
//! message; no two members worked on one queue at the same time; and a message that was delivered
//! twice was with a member or a broker that failed.

use ringmq::{Client, Message};
use ringmq_test_kit::numbered::check_none_lost;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually_ok};
use ringmq_test_support::extent::scaled;
use ringmq_tests::hand_over::{BrokerOutage, DeliveryOrder, MemberHistory, check_handovers};
use ringmq_tests::member::{BrokerQueueOffset, ConsumerProcess};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const BROKERS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const QUEUES: u32 = 8;
const MEMBERS: usize = 8;
/// How long each listener call takes, so that members are busy most of the time.
const LISTENER_DELAY_US: &str = "3000";
/// Messages per second: less than a group can consume with one message at a time in each queue.
const SEND_RATE: u64 = 800;
const MESSAGES_PER_WAIT: usize = 8_000;

struct ChurningGroup {
    name: &'static str,
    order: &'static str,
    /// All members so far. Those that have left are kept for their deliveries.
    members: Vec<ConsumerProcess>,
    live_member_indexes: Vec<usize>,
    killed_member_indexes: BTreeSet<usize>,
}

impl ChurningGroup {
    fn new(name: &'static str, order: &'static str) -> ChurningGroup {
        let (members, live_member_indexes, killed_member_indexes) = Default::default();
        ChurningGroup { name, order, members, live_member_indexes, killed_member_indexes }
    }

    fn join(&mut self, namesrv: &str) {
        let args = [namesrv, self.name, "orders", self.order, LISTENER_DELAY_US];
        self.live_member_indexes.push(self.members.len());
        self.members.push(ConsumerProcess::start(&args));
    }

    /// Removes the oldest member, which has had time to consume by then.
    fn remove_oldest(&mut self, by_kill: bool) {
        let first = self.live_member_indexes.remove(0);
        if by_kill {
            self.members[first].kill();
            self.killed_member_indexes.insert(first);
        } else {
            self.members[first].request_leave();
        }
    }

    fn received(&self) -> BTreeSet<BrokerQueueOffset> {
        let all = self.members.iter().flat_map(ConsumerProcess::deliveries);
        all.map(|delivery| delivery.location).collect()
    }
}

/// The body of each acknowledged message, in hexadecimal, by location.
type AckedBodies = Arc<Mutex<BTreeMap<BrokerQueueOffset, String>>>;

async fn produce(client: Client, sent: AckedBodies, stop: Arc<AtomicBool>) {
    let producer = client.producer("chaos").timeout(Duration::from_secs(30)).build().await.unwrap();
    let mut ticks = tokio::time::interval(Duration::from_millis(50));
    let mut in_flight = Vec::new();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        for _ in 0..SEND_RATE / 20 {
            let body = format!("message {number}");
            number += 1;
            if let Ok(delivery) = producer.enqueue(Message::new("orders", body.clone())).await {
                let sent = Arc::clone(&sent);
                in_flight.push(tokio::spawn(async move {
                    // After an error the outcome is unknown: the message may or may not be stored.
                    let Ok(receipt) = delivery.await else { return };
                    let location =
                        (receipt.queue.broker.to_string(), receipt.queue.id, receipt.offset);
                    let hex = data_encoding::HEXLOWER.encode(body.as_bytes());
                    let before = sent.lock().unwrap().insert(location, hex);
                    assert_eq!(before, None, "an offset was given twice");
                }));
            }
        }
    }
    for one in in_flight {
        one.await.unwrap();
    }
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

#[test]
fn members_come_and_go_and_a_broker_crashes_and_nothing_is_lost_or_owned_twice() {
    let seconds = scaled(20);
    let cluster = Cluster::builder().brokers(&BROKERS).topic("orders", QUEUES).build();
    // A cluster may have both runtimes.
    cluster.broker(BROKERS[1]).set_flag("--runtime", "portable");
    cluster.start_all();
    let (client, runtime) = (cluster.client(), cluster.runtime());
    let sent = AckedBodies::default();
    let stop = Arc::<AtomicBool>::default();
    let producing = runtime.spawn(produce(client.clone(), Arc::clone(&sent), Arc::clone(&stop)));

    let mut groups =
        [ChurningGroup::new("billing", "orderly"), ChurningGroup::new("audit", "concurrent")];
    for group in &mut groups {
        (0..MEMBERS).for_each(|_| group.join(cluster.namesrv()));
    }
    let outage = churn_members(&mut groups, &cluster, seconds);
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(producing).unwrap();
    let sent = sent.lock().unwrap().clone();
    let mut expected = Vec::from_iter(sent.keys());
    expected.sort_by_key(|(_, _, offset)| *offset);
    for group in &mut groups {
        // Each part has its own timeout: a long run leaves a busy machine far behind.
        for part in expected.chunks(MESSAGES_PER_WAIT) {
            eventually_ok("every acknowledged message reaches every group", || {
                let received = group.received();
                check_none_lost(part.iter().copied(), |it| received.contains(it))
                    .map_err(|lost| format!("{}: {lost}", group.name))
            });
        }
        let alive = group.members.iter_mut().filter(|member| member.is_alive());
        alive.for_each(ConsumerProcess::close);
        let order = if group.order == "orderly" {
            DeliveryOrder::Orderly
        } else {
            DeliveryOrder::Concurrent
        };
        let histories: Vec<MemberHistory> = group
            .members
            .iter()
            .enumerate()
            .map(|(member, it)| MemberHistory {
                deliveries: it.deliveries(),
                was_killed: group.killed_member_indexes.contains(&member),
            })
            .collect();
        let redeliveries = check_handovers(&histories, order, &outage).unwrap();
        let wrong = histories.iter().flat_map(|history| &history.deliveries).find(|delivery| {
            sent.get(&delivery.location).is_some_and(|body| *body != delivery.body)
        });
        assert_eq!(wrong, None, "not what was acknowledged at its offset");
        ringmq_tests::print_uncaptured(format_args!(
            "chaos: {}: {} messages, {} members, {} of them killed; {}",
            group.name,
            sent.len(),
            group.members.len(),
            group.killed_member_indexes.len(),
            redeliveries.excused(),
        ));
    }
    runtime.block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
    cluster.brokers().chain(cluster.name_servers()).for_each(TestServer::stop);
}

/// Replaces a member of each group every second. A broker is killed halfway, and restarted 3
/// seconds later.
fn churn_members(groups: &mut [ChurningGroup], cluster: &Cluster, seconds: u64) -> BrokerOutage {
    let started = Instant::now();
    let mut outage = BrokerOutage { broker: BROKERS[1].to_owned(), started_ns: u64::MAX };
    for second in 1..=seconds {
        // This sleep sets the pace of the test: one change per second.
        let due = started + Duration::from_secs(second);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        for group in &mut *groups {
            group.remove_oldest(second % 3 == 0);
            group.join(cluster.namesrv());
        }
        if second == seconds / 2 {
            outage.started_ns = ringmq_tests::member::monotonic_now_ns();
            cluster.broker(BROKERS[1]).kill();
        }
        if second == seconds / 2 + 3 {
            cluster.broker(BROKERS[1]).start();
        }
    }
    outage
}
