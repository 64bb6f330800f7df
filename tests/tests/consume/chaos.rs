//! promise: at-least-once, one-owner, fifo. Members come and go every second, and a broker dies.
//!
//! 3 brokers, two groups of 8 members each, one of them orderly and one concurrent, every member a process. For 20 seconds,
//! or two minutes in a whole run (`RINGMQ_CHAOS_SECONDS`), a member of each group leaves each second, every third of them by
//! kill -9, and another joins; meanwhile a broker is killed and returns on its data. Afterwards each group has received every
//! acknowledged message; no two members worked on one queue at the same time; and a message that was delivered twice went to
//! two members, at a hand-over.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Message, TopicSpec};
use ringmq_tests::hand_over::{History, Order, Outage, judge};
use ringmq_tests::member::{Member, Place};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const BROKERS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
const QUEUES: u32 = 8;
const MEMBERS: usize = 8;
/// A listener takes so long, so that members are at work most of the time.
const PAUSE_US: &str = "3000";
/// Messages a second: less than the queues of a group take, one at a time each.
const RATE: u64 = 800;

struct Group {
    name: &'static str,
    order: &'static str,
    /// Those that left are kept for what they have seen.
    members: Vec<Member>,
    present: Vec<usize>,
    killed: BTreeSet<usize>,
}

impl Group {
    fn new(name: &'static str, order: &'static str) -> Group {
        let (members, present, killed) = Default::default();
        Group { name, order, members, present, killed }
    }

    fn join(&mut self, namesrv: &str) {
        let args = [namesrv, self.name, "orders", self.order, PAUSE_US];
        self.present.push(self.members.len());
        self.members.push(Member::start(&args));
    }

    /// The oldest one, as each has had its time by then.
    fn leave(&mut self, by_kill: bool) {
        let first = self.present.remove(0);
        if by_kill {
            self.members[first].kill();
            self.killed.insert(first);
        } else {
            self.members[first].ask_to_leave();
        }
    }

    fn received(&self) -> BTreeSet<Place> {
        let all = self.members.iter().flat_map(Member::seen);
        all.map(|delivery| delivery.place).collect()
    }
}

/// What was acknowledged, and the bytes.
type Acknowledged = Arc<Mutex<BTreeMap<Place, String>>>;

async fn produce(client: Client, sent: Acknowledged, stop: Arc<AtomicBool>) {
    let producer = client.producer("chaos").timeout(Duration::from_secs(30)).build().await.unwrap();
    let mut ticks = tokio::time::interval(Duration::from_millis(50));
    let mut flying = Vec::new();
    let mut number = 0u64;
    while !stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        for _ in 0..RATE / 20 {
            let body = format!("message {number}");
            number += 1;
            if let Ok(delivery) = producer.enqueue(Message::new("orders", body.clone())).await {
                let sent = Arc::clone(&sent);
                flying.push(tokio::spawn(async move {
                    // An error is an unknown outcome: it may be there, and need not.
                    let Ok(receipt) = delivery.await else { return };
                    let place =
                        (receipt.queue.broker.to_string(), receipt.queue.id, receipt.offset);
                    let hex = body.bytes().map(|byte| format!("{byte:02x}")).collect();
                    let before = sent.lock().unwrap().insert(place, hex);
                    assert_eq!(before, None, "an offset was given twice");
                }));
            }
        }
    }
    for one in flying {
        one.await.unwrap();
    }
    producer.close(Duration::from_secs(30)).await.unwrap();
}

#[test]
fn members_come_and_go_and_a_broker_dies_and_nothing_is_lost_or_owned_twice() {
    let seconds = ringmq_tests::rounds("RINGMQ_CHAOS_SECONDS", 20, 120);
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::empty(folder.path(), &["namesrv"])
        .with_brokers(&BROKERS[..1], &[])
        // A cluster may have both runtimes.
        .with_brokers(&BROKERS[1..2], &["--runtime=portable"])
        .with_brokers(&BROKERS[2..], &[])
        .keeping_ports();
    let address = site.namesrv();
    let runtime = Runtime::new();
    let client = runtime.block_on(client(&site));
    let (sent, stop) = (Acknowledged::default(), Arc::<AtomicBool>::default());
    let producing = runtime.spawn(produce(client.clone(), Arc::clone(&sent), Arc::clone(&stop)));

    let mut groups = [Group::new("billing", "orderly"), Group::new("audit", "concurrent")];
    for group in &mut groups {
        (0..MEMBERS).for_each(|_| group.join(&address));
    }
    let outage = stir(&mut groups, &address, seconds, &mut |broker| restart(broker, &mut site));
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(producing).unwrap();
    let sent = sent.lock().unwrap().clone();
    for group in &mut groups {
        eventually_ok("every acknowledged message reaches every group", || {
            let received = group.received();
            let missing: Vec<&Place> =
                sent.keys().filter(|place| !received.contains(place)).collect();
            let some = &missing[..missing.len().min(5)];
            match missing.len() {
                0 => Ok(()),
                count => Err(format!("{}: {count} missing: {some:?}", group.name)),
            }
        });
        group.members.iter_mut().filter(|member| member.is_alive()).for_each(Member::close);
        let order = if group.order == "orderly" { Order::OneByOne } else { Order::Any };
        let histories: Vec<History> = group
            .members
            .iter()
            .enumerate()
            .map(|(member, it)| History {
                seen: it.seen(),
                was_killed: group.killed.contains(&member),
            })
            .collect();
        let judged = judge(&histories, order, &outage).unwrap();
        let wrong = histories
            .iter()
            .flat_map(|history| &history.seen)
            .find(|delivery| sent.get(&delivery.place).is_some_and(|body| *body != delivery.body));
        assert_eq!(wrong, None, "not what was acknowledged at its offset");
        ringmq_tests::say(format_args!(
            "chaos: {}: {} messages, {} members, {} of them killed; given again: {judged:?}",
            group.name,
            sent.len(),
            group.members.len(),
            group.killed.len(),
        ));
    }
    runtime.block_on(client.shutdown(Duration::from_secs(10))).unwrap();
    for broker in site.brokers.into_iter().flatten() {
        assert_eq!(broker.terminate(), Some(0));
    }
    assert_eq!(site.name_servers.remove(0).terminate(), Some(0));
}

/// A client, once all brokers are registered and have the topic.
async fn client(site: &Site) -> Client {
    let client = site.client().await;
    client.admin().create_topic(TopicSpec::new("orders").queues(QUEUES)).await.unwrap();
    client
}

/// Two minutes of it. The broker goes in the middle and is back 3 seconds later.
fn stir(
    groups: &mut [Group],
    address: &str,
    seconds: u64,
    restart: &mut dyn FnMut(Broker),
) -> Outage {
    let begun = Instant::now();
    let mut outage = Outage { broker: BROKERS[1].to_owned(), begun_ns: u64::MAX };
    for second in 1..=seconds {
        // The clock is what is tested here: once a second.
        let due = begun + Duration::from_secs(second);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        for group in &mut *groups {
            group.leave(second % 3 == 0);
            group.join(address);
        }
        if second == seconds / 2 {
            outage.begun_ns = ringmq_tests::member::now_ns();
            restart(Broker::Kill);
        }
        if second == seconds / 2 + 3 {
            restart(Broker::Start);
        }
    }
    outage
}

enum Broker {
    Kill,
    Start,
}

fn restart(what: Broker, site: &mut Site) {
    match what {
        Broker::Kill => site.kill(1),
        Broker::Start => {
            let args = site.options[1].args();
            eventually("the broker starts again", || {
                site.brokers[1] = Process::try_start(BROKERS[1], "ringmq-broker", &args).ok();
                site.brokers[1].is_some()
            });
        }
    }
}
