//! An in-memory cluster that speaks the wire protocol: a name server and brokers, with fault
//! injection.
//!
//! It knows just enough to test the client: batches are stored as they arrive, one assignment rule,
//! no flush.

#![allow(dead_code)] // Each test file uses its part.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod admin;
mod serve;

use ringmq_schema::error::Status;
use ringmq_schema::produce::SendStatus;
use ringmq_test_kit::WAIT_TIMEOUT;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

pub type FakeMemberId = (u64, u64);
/// Topic id and queue.
pub type QueueKey = (u32, u32);

/// A member of a group at one broker.
#[derive(Default)]
pub struct FakeGroupMember {
    pub topics: Vec<String>,
    pub held_queues: HashSet<QueueKey>,
    /// The last assignment sent to the member: its queues with their generations.
    pub assignment: BTreeMap<QueueKey, u32>,
    pub version: u64,
}

#[derive(Default)]
pub struct FakeGroup {
    pub id: u32,
    pub members: BTreeMap<FakeMemberId, FakeGroupMember>,
    pub owners: HashMap<QueueKey, (FakeMemberId, u32)>,
    pub committed: HashMap<QueueKey, u64>,
    /// For each topic in which the group has started: how long ago, as its first request said.
    pub start_ages_ms: HashMap<String, i64>,
    pub start_offsets: HashMap<QueueKey, u64>,
}

#[derive(Default)]
pub struct FakeBroker {
    pub name: String,
    pub address: String,
    pub shards: u16,
    pub alive: bool,
    pub topics: BTreeMap<String, (u32, u32)>,
    pub queues: HashMap<QueueKey, Vec<Vec<u8>>>,
    pub groups: BTreeMap<String, FakeGroup>,
    /// Statuses that the next produce requests are rejected with.
    pub produce_errors: VecDeque<Status>,
    /// Statuses that the next send-back requests are rejected with.
    pub send_back_errors: VecDeque<Status>,
    pub max_attempts: u16,
    /// Produce requests wait while this is set.
    pub stalls_produce: bool,
    /// Messages are acknowledged this long after they arrived.
    pub latency: Duration,
    /// The send status with which the broker acknowledges messages.
    pub send_status: SendStatus,
    /// Number of records in each produce request received.
    pub produce_batch_sizes: Vec<u32>,
    /// The flag `ends_earlier` of each produce request.
    pub produce_ends_earlier: Vec<bool>,
    /// Number of requests to leave a group.
    pub leave_requests: usize,
    /// Number of fetch requests received.
    pub fetches: usize,
    /// Number of fetch requests that did not long-poll.
    pub short_polls: usize,
    /// Number of connections accepted.
    pub connections: usize,
    /// The broker sends no responses, like a stopped process.
    pub is_frozen: bool,
    /// If set, the broker counts pings here instead of responding.
    pub ignored_pings: Option<usize>,
    /// Minimum offset of each queue, if it is not 0.
    pub min_offsets: HashMap<QueueKey, u64>,
    /// Offsets of corrupt messages.
    pub corrupt: HashMap<QueueKey, Range<u64>>,
    /// Statuses that the next heartbeats are rejected with.
    pub heartbeat_errors: VecDeque<Status>,
    /// By how much the broker's wall clock is ahead of the others'.
    pub clock_ahead_ms: i64,
    /// The timestamps in the offset lookups received.
    pub offset_lookup_timestamps_ms: Vec<i64>,
}

impl FakeBroker {
    /// The broker's wall clock, in Unix milliseconds.
    pub fn clock_ms(&self) -> i64 {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap();
        now.as_millis() as i64 + self.clock_ahead_ms
    }
}

pub struct FakeClusterState {
    pub brokers: Vec<FakeBroker>,
    /// The name server cannot yet say that a topic does not exist.
    pub is_namesrv_starting: bool,
}

/// An in-memory name server and brokers. They stop when the last handle is dropped.
#[derive(Clone)]
pub struct FakeCluster {
    pub state: Arc<Mutex<FakeClusterState>>,
    pub changed: Arc<Notify>,
    pub name_server: String,
    /// Incrementing this closes all open connections.
    pub disconnect_generation: Arc<watch::Sender<u64>>,
    /// Incrementing this blackholes all open connections, as a firewall does: they stay open, but
    /// nothing gets through.
    pub blackhole_generation: Arc<watch::Sender<u64>>,
    tasks: Arc<AcceptTasks>,
}

struct AcceptTasks(Mutex<Vec<JoinHandle<()>>>);

impl Drop for AcceptTasks {
    fn drop(&mut self) {
        self.0.lock().unwrap().iter().for_each(JoinHandle::abort);
    }
}

impl FakeCluster {
    /// Starts brokers of these names with two shards each.
    pub async fn start(names: &[&str]) -> FakeCluster {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fake = FakeCluster {
            state: Arc::new(Mutex::new(FakeClusterState {
                brokers: Vec::new(),
                is_namesrv_starting: false,
            })),
            changed: Arc::new(Notify::new()),
            name_server: listener.local_addr().unwrap().to_string(),
            disconnect_generation: Arc::new(watch::Sender::new(0)),
            blackhole_generation: Arc::new(watch::Sender::new(0)),
            tasks: Arc::new(AcceptTasks(Mutex::default())),
        };
        fake.listen(listener, None);
        for name in names {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            fake.lock().brokers.push(FakeBroker {
                name: (*name).to_owned(),
                address: listener.local_addr().unwrap().to_string(),
                shards: 2,
                alive: true,
                max_attempts: 16,
                send_status: SendStatus::SendOk,
                ..FakeBroker::default()
            });
            let index = fake.lock().brokers.len() - 1;
            fake.listen(listener, Some(index));
        }
        fake
    }

    fn listen(&self, listener: TcpListener, broker: Option<usize>) {
        // Weak: the accepting task must not keep the cluster alive.
        let state = Arc::downgrade(&self.state);
        let changed = Arc::clone(&self.changed);
        let cut = Arc::clone(&self.disconnect_generation);
        let blackhole = Arc::clone(&self.blackhole_generation);
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let Some(state) = state.upgrade() else { return };
                if let Some(broker) = broker {
                    state.lock().unwrap().brokers[broker].connections += 1;
                }
                let server = serve::FakeServer {
                    state,
                    changed: Arc::clone(&changed),
                    broker_index: broker,
                };
                tokio::spawn(serve::serve_connection(
                    server,
                    stream,
                    cut.subscribe(),
                    blackhole.subscribe(),
                ));
            }
        });
        self.tasks.0.lock().unwrap().push(task);
    }

    pub fn lock(&self) -> MutexGuard<'_, FakeClusterState> {
        self.state.lock().unwrap()
    }

    /// Creates a topic on every broker.
    pub fn create_topic(&self, name: &str, queues: u32) -> &FakeCluster {
        for (index, broker) in self.lock().brokers.iter_mut().enumerate() {
            let id = broker.topics.len() as u32 + 1 + 100 * index as u32;
            broker.topics.insert(name.to_owned(), (id, queues));
        }
        self.changed.notify_waiters();
        self
    }

    pub async fn client(&self) -> ringmq::Client {
        ringmq::Client::connect(self.name_server.clone()).await.unwrap()
    }

    /// Closes all open connections.
    pub fn close_connections(&self) {
        self.disconnect_generation.send_modify(|generation| *generation += 1);
    }

    /// Silently drops all traffic on the open connections.
    pub fn blackhole_connections(&self) {
        self.blackhole_generation.send_modify(|generation| *generation += 1);
    }

    /// Runs `change` on a broker's state, and wakes waiting requests.
    pub fn with_broker<R>(&self, broker: usize, change: impl FnOnce(&mut FakeBroker) -> R) -> R {
        let result = change(&mut self.lock().brokers[broker]);
        self.changed.notify_waiters();
        result
    }

    /// Waits until the cluster's state meets a condition.
    pub async fn wait_until(&self, what: &str, condition: impl Fn(&FakeClusterState) -> bool) {
        eventually(what, || condition(&self.lock())).await;
    }

    /// Makes the name server stop accepting connections.
    pub fn stop_name_server(&self) {
        self.tasks.0.lock().unwrap()[0].abort();
    }

    /// Number of messages in all queues of a topic.
    pub fn stored_count(&self, topic: &str) -> usize {
        let state = self.lock();
        let count_on = |broker: &FakeBroker| {
            let id = broker.topics[topic].0;
            let queues = broker.queues.iter().filter(|((topic, _), _)| *topic == id);
            queues.map(|(_, records)| records.len()).sum::<usize>()
        };
        state.brokers.iter().map(count_on).sum()
    }
}

/// Waits until a condition holds; panics with `what` after [`WAIT_TIMEOUT`].
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(tokio::time::timeout(WAIT_TIMEOUT, waiting).await.is_ok(), "never: {what}");
}
