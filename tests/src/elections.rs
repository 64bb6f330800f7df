//! Load on a replica set whose master is lost repeatedly, in ways that the caller chooses, and the
//! check that no acknowledged message is lost.

use crate::FIRST_SET;
use ringmq::{ClientBuilder, Message, Producer};
use ringmq_test_kit::messages::{body_number, create_topic, read_topic};
use ringmq_test_kit::numbered::check_none_lost;
use ringmq_test_kit::{Cluster, ClusterBuilder, WAIT_TIMEOUT, eventually_ok};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const TOPIC: &str = "orders";

/// Where a message was stored: queue and offset, shard and position in its log. And in which round.
#[derive(Debug)]
#[allow(dead_code, reason = "a failure prints it")]
struct AckedLocation {
    queue_offset: (u32, u64),
    stored_id: Option<String>,
    round: u64,
}

/// The results of the producer's sends.
#[derive(Debug, Default)]
struct SendJournal {
    acknowledged: BTreeMap<u64, AckedLocation>,
    round: u64,
    failed: u64,
    last_ack_at: Option<Instant>,
}

/// The results of all failover rounds.
#[derive(Debug)]
pub struct FailoverReport {
    /// For each round, the time from the loss of a master until a message was acknowledged again.
    pub failover_times: Vec<Duration>,
    /// Messages that were acknowledged.
    pub acknowledged: usize,
    /// Sends that ended with an error.
    pub failed: u64,
}

impl FailoverReport {
    /// A human-readable summary in one line.
    pub fn describe(&mut self) -> String {
        self.failover_times.sort();
        let percentile = |percent: usize| {
            self.failover_times
                [(self.failover_times.len() * percent / 100).min(self.failover_times.len() - 1)]
        };
        format!(
            "{} masters lost, {} messages acknowledged, 0 of them lost, {} sends failed; sends succeed again after \
             p50 {:?}, p99 {:?}, at most {:?}",
            self.failover_times.len(),
            self.acknowledged,
            self.failed,
            percentile(50),
            percentile(99),
            percentile(100)
        )
    }
}

/// Three name servers, so far without the controller, and a `sync_master` with two slaves. Unlike
/// [`crate::elected_set`], it has the default timeouts, so that failovers take as long as a user's.
pub fn failover_set() -> ClusterBuilder {
    let builder = Cluster::builder().name_servers(3).replica_set(FIRST_SET, 3);
    builder.master_flags(&["--role=sync_master"])
}

/// Forces `rounds` failovers under the load of this client, and checks that no acknowledged message
/// is lost. `fail_master` takes the master offline in each round, and `restore` undoes that. Both
/// get the number of the round and of the broker.
pub fn run_failovers(
    cluster: &Cluster,
    client: ClientBuilder,
    rounds: u64,
    mut fail_master: impl FnMut(u64, usize),
    mut restore: impl FnMut(u64, usize),
) -> FailoverReport {
    let client = cluster.block_on(client.connect()).expect("a name server responds");
    wait_until_in_sync(cluster);
    let should_stop = Arc::new(AtomicBool::new(false));
    let journal = Arc::new(Mutex::default());
    cluster.block_on(create_topic(&client, TOPIC, 4));
    let producer = cluster.block_on(client.producer("p").build()).expect("the client works");
    let producing = produce(producer, Arc::clone(&should_stop), Arc::clone(&journal));
    let producing = cluster.runtime().spawn(producing);
    let mut failover_times = Vec::new();
    for round in 0..rounds {
        let master = wait_until_in_sync(cluster);
        let before = lock_journal(&journal).acknowledged.len();
        eventually_ok("messages are sent", || {
            let now = lock_journal(&journal).acknowledged.len();
            if now >= before + 100 { Ok(()) } else { Err(format!("{now} after {before}")) }
        });
        lock_journal(&journal).round = round;
        fail_master(round, master);
        let lost = Instant::now();
        failover_times.push(eventually_ok("messages are sent again", || {
            // Acknowledgements that were already in flight say nothing about the next master.
            let after = |last: &Instant| *last > lost + Duration::from_millis(50);
            let last = lock_journal(&journal).last_ack_at.filter(after);
            Ok(last.ok_or("no message was taken")? - lost)
        }));
        restore(round, master);
    }
    wait_until_in_sync(cluster);
    should_stop.store(true, Ordering::Relaxed);
    cluster.block_on(producing).expect("it does not panic");
    let found = cluster.block_on(read_topic(&client, TOPIC)).into_values().flatten();
    let found: BTreeMap<(u32, u64), u64> =
        found.map(|it| ((it.queue().id, it.offset()), body_number(&it))).collect();
    let numbers: BTreeSet<u64> = found.values().copied().collect();
    let journal = lock_journal(&journal);
    // What is at the offset distinguishes a message that was truncated from one that was not read.
    let acknowledged = journal.acknowledged.iter();
    let acknowledged = acknowledged.map(|(it, at)| (it, at, found.get(&at.queue_offset)));
    assert_eq!(check_none_lost(acknowledged, |it| numbers.contains(it.0)), Ok(()));
    cluster.wait_for_equal_logs(FIRST_SET);
    cluster.block_on(client.shutdown(WAIT_TIMEOUT)).expect("everything is closed");
    let (acknowledged, failed) = (journal.acknowledged.len(), journal.failed);
    FailoverReport { failover_times, acknowledged, failed }
}

/// Waits until all brokers are in sync, and returns the number of the master. Unlike
/// [`Cluster::wait_until_healed`], it restarts no server, so one that exits fails the test.
fn wait_until_in_sync(cluster: &Cluster) -> usize {
    eventually_ok("all brokers are in sync", || {
        let set = cluster.controller_status(FIRST_SET)?;
        let in_sync = set.replicas.iter().filter(|replica| replica.in_sync).count();
        let is_whole = in_sync == cluster.replicas(FIRST_SET).len() && set.electing.is_none();
        set.master.filter(|_| is_whole).map(|it| it as usize).ok_or_else(|| format!("{set:?}"))
    })
}

fn lock_journal(journal: &Mutex<SendJournal>) -> MutexGuard<'_, SendJournal> {
    journal.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends numbered messages, 20 at a time, until `should_stop` is set.
async fn produce(
    producer: Producer,
    should_stop: Arc<AtomicBool>,
    journal: Arc<Mutex<SendJournal>>,
) {
    let mut next = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let mut sent = Vec::new();
        for number in next..next + 20 {
            if let Ok(delivery) = producer.enqueue(Message::new(TOPIC, number.to_string())).await {
                sent.push((number, delivery));
            }
        }
        next += 20;
        for (number, delivery) in sent {
            let delivered = delivery.await;
            let mut journal = lock_journal(&journal);
            match delivered {
                Ok(receipt) => {
                    let at = (receipt.queue.id, receipt.offset);
                    let location = AckedLocation {
                        queue_offset: at,
                        stored_id: receipt.stored_id().map(|id| id.to_string()),
                        round: journal.round,
                    };
                    journal.acknowledged.insert(number, location);
                    journal.last_ack_at = Some(Instant::now());
                }
                Err(error) => {
                    eprintln!("[producer] {number}: {error}");
                    journal.failed += 1;
                }
            }
        }
    }
    producer.close(WAIT_TIMEOUT).await.expect("nothing is left to send");
}
