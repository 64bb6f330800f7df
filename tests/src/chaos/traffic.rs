//! A producer and a consumer group for each [`TrafficKind`], which run through all faults, and the record
//! of what was acknowledged and delivered.

use super::oracle::{
    ExcusedMessages, MESSAGE_GROUPS, ObservedMessage, PerTrafficKind, TrafficKind, numbers,
};
use crate::FIRST_SET;
use crate::transactions::{LocalOutcome, local_outcome};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, Producer, Record,
    Resolution, ShardStatus, SimpleConsumer, TopicSpec,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, is_replicated, until_ok};
use ringmq_test_support::settings::SeedSettings;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Time between two sends of a producer, and between two pops.
const REQUEST_INTERVAL: Duration = Duration::from_millis(60);
/// Number of plain messages that are sent at once.
const BURST: u64 = 4;
const INVISIBLE_TIME: Duration = Duration::from_secs(1);
/// A frozen master does not respond, and its successor must be noticed soon.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(500);
/// Half of a producer's default timeout.
const SLOW_SEND: Duration = Duration::from_millis(1_500);
const DAY_MS: u64 = 86_400_000;
/// The producers of the traffic never count up to this.
const FIRST_BACKLOG_NUMBER: u64 = 1 << 32;

#[derive(Debug, Default)]
struct TrafficLedger {
    /// By message number: the time from which the message must be visible, in milliseconds since
    /// 1970.
    acked_due_ms_by_number: PerTrafficKind<BTreeMap<u64, u64>>,
    delivered: PerTrafficKind<Vec<ObservedMessage>>,
    slow_sends: PerTrafficKind<BTreeSet<u64>>,
    /// Only with an `async_master`, whose acknowledgement does not say that a slave has the message.
    replication: Option<ReplicationCheckpoints>,
    settings: SeedSettings,
}

/// What has become of the acknowledged messages of an `async_master`. The newest are in neither set.
#[derive(Debug, Default)]
struct ReplicationCheckpoints {
    epoch: Option<u32>,
    /// Both slaves had these under the master that acknowledged them.
    replicated: PerTrafficKind<BTreeSet<u64>>,
    /// There was a new master before that: the exception `weak-replication`.
    at_risk: PerTrafficKind<BTreeSet<u64>>,
}

/// Background producers and consumers of a chaos test. Their tasks end with the runtime of the
/// replica set.
#[derive(Debug, Clone, Default)]
pub struct ChaosTraffic(Arc<Mutex<TrafficLedger>>);

impl ChaosTraffic {
    /// Starts the producers and consumers of each kind, with many attempts and a short invisible time.
    pub fn start(set: &Cluster) -> ChaosTraffic {
        ChaosTraffic::with_settings(set, SeedSettings::Tuned)
    }

    pub(super) fn with_settings(set: &Cluster, settings: SeedSettings) -> ChaosTraffic {
        let traffic = ChaosTraffic::default();
        traffic.ledger().settings = settings;
        for kind in TrafficKind::ALL {
            set.supervise_until("the traffic starts", || {
                let started = set.block_on(traffic.start_clients(set.client(), kind));
                started.map_err(|error| error.to_string())
            });
        }
        traffic
    }

    /// Waits until some more messages of each kind are acknowledged.
    pub fn wait_for_more_acks(&self, set: &Cluster) {
        let counts = || self.ledger().acked_due_ms_by_number.each_ref().map(BTreeMap::len);
        let before = counts();
        set.supervise_until("messages of each kind are acknowledged", || {
            let now = counts();
            let has_more = now.iter().zip(before).all(|(now, before)| *now >= before + 4);
            if has_more { Ok(()) } else { Err(format!("{now:?} after {before:?}")) }
        });
    }

    /// Sends a backlog of delayed messages at once, and returns those that were acknowledged.
    pub(super) fn send_delayed(
        &self,
        set: &Cluster,
        count: u64,
        delay: Duration,
    ) -> PerTrafficKind<BTreeSet<u64>> {
        let kind = TrafficKind::Delayed;
        let due_ms = now_ms() + delay.as_millis() as u64;
        let acked = set.with_client(async |client| {
            let build = async || client.producer("backlog").timeout(WAIT_TIMEOUT).build().await;
            let producer = until_ok("the producer starts", build).await;
            let mut sends = JoinSet::new();
            for number in FIRST_BACKLOG_NUMBER..FIRST_BACKLOG_NUMBER + count {
                let (producer, message) = (producer.clone(), build_message(kind, number, due_ms));
                sends.spawn(async move { producer.send(message).await.ok().map(|_| number) });
            }
            sends.join_all().await
        });
        let mut sent = PerTrafficKind::<BTreeSet<u64>>::default();
        sent[kind as usize].extend(acked.into_iter().flatten());
        let due = sent[kind as usize].iter().map(|number| (*number, due_ms));
        self.ledger().acked_due_ms_by_number[kind as usize].extend(due);
        sent
    }

    /// Watches which messages the slaves of an `async_master` get. Only those are expected from now
    /// on, and the ones that a consumer or the topic has.
    pub fn watch_replication(&self, set: &Cluster) {
        self.ledger().replication = Some(ReplicationCheckpoints::default());
        let (traffic, admin) = (self.clone(), set.client().admin());
        set.runtime().spawn(async move {
            loop {
                let acked = traffic.acked_and_due(u64::MAX);
                if let Ok(Ok(shards)) = timeout(CHECKPOINT_TIMEOUT, admin.shards(FIRST_SET)).await {
                    traffic.record_checkpoint(acked, &shards);
                }
                sleep(REQUEST_INTERVAL).await;
            }
        });
    }

    /// `acked` is from before the master reported its `shards`.
    fn record_checkpoint(&self, acked: PerTrafficKind<BTreeSet<u64>>, shards: &[ShardStatus]) {
        let latest = self.acked_and_due(u64::MAX);
        let mut ledger = self.ledger();
        let known = ledger.replication.as_mut().expect("replication is watched");
        let (acked, to, other) =
            if known.epoch.replace(shards[0].epoch).is_some_and(|it| it != shards[0].epoch) {
                (latest, &mut known.at_risk, &known.replicated)
            } else if is_replicated(shards, 2) {
                (acked, &mut known.replicated, &known.at_risk)
            } else {
                return;
            };
        for at in 0..acked.len() {
            to[at].extend(&acked[at] - &other[at]);
        }
    }

    /// Waits until it is known of each message so far whether the slaves have got it.
    pub fn wait_for_checkpoint(&self, set: &Cluster) {
        let acked = self.acked_and_due(u64::MAX);
        set.supervise_until("the slaves have everything", || {
            let ledger = self.ledger();
            let is_known = |known: &ReplicationCheckpoints| {
                (0..acked.len())
                    .all(|at| (&acked[at] - &known.replicated[at]).is_subset(&known.at_risk[at]))
            };
            ledger.replication.as_ref().is_none_or(is_known).then_some(()).ok_or_else(String::new)
        });
    }

    /// The acknowledged messages that must be there: those that are due, and with `includes_due_soon`
    /// those that will be within seconds.
    pub fn due_messages(&self, includes_due_soon: bool) -> PerTrafficKind<BTreeSet<u64>> {
        let mut due = self.acked_and_due(now_ms() + if includes_due_soon { DAY_MS / 2 } else { 0 });
        let ledger = self.ledger();
        if let Some(known) = &ledger.replication {
            for (at, due) in due.iter_mut().enumerate() {
                // Consumers see only what all in-sync replicas have.
                let delivered = numbers(&ledger.delivered[at]);
                due.retain(|it| known.replicated[at].contains(it) || delivered.contains(it));
            }
        }
        due
    }

    /// The due messages that a new master may lack, and the slow sends.
    pub fn excused(&self) -> ExcusedMessages {
        let due = self.acked_and_due(now_ms());
        let ledger = self.ledger();
        let at_risk = |known: &ReplicationCheckpoints| {
            std::array::from_fn(|at| &known.at_risk[at] & &due[at])
        };
        ExcusedMessages {
            at_risk: ledger.replication.as_ref().map(at_risk).unwrap_or_default(),
            slow_sends: ledger.slow_sends.clone(),
        }
    }

    /// Plants a bug: this plain message counts as acknowledged, and was never sent.
    pub fn plant_loss(&self, number: u64) {
        self.ledger().acked_due_ms_by_number[TrafficKind::Plain as usize].insert(number, 0);
    }

    fn acked_and_due(&self, until_ms: u64) -> PerTrafficKind<BTreeSet<u64>> {
        self.ledger().acked_due_ms_by_number.each_ref().map(|messages| {
            messages.iter().filter(|(_, due_ms)| **due_ms <= until_ms).map(|(n, _)| *n).collect()
        })
    }

    pub(super) fn delivered(&self) -> PerTrafficKind<Vec<ObservedMessage>> {
        self.ledger().delivered.clone()
    }

    pub(super) fn has_delivered(&self, due: &PerTrafficKind<BTreeSet<u64>>) -> bool {
        let delivered = self.delivered();
        due.iter().zip(&delivered).all(|(due, delivered)| due.is_subset(&numbers(delivered)))
    }

    fn ledger(&self) -> MutexGuard<'_, TrafficLedger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn start_clients(&self, client: &Client, kind: TrafficKind) -> ringmq::Result<()> {
        let name = kind.topic();
        let admin = client.admin();
        let is_fifo = kind == TrafficKind::Ordered;
        let message_type = if is_fifo { MessageType::Fifo } else { MessageType::Unspecified };
        let topic = TopicSpec::new(name).queues(2).message_type(message_type);
        let is_tuned = !self.ledger().settings.is_default();
        let mut group = GroupSpec::new(name);
        if is_tuned {
            group = group.shortest_invisible(INVISIBLE_TIME).max_attempts(100);
        }
        for created in [admin.create_topic(topic).await, admin.create_group(group).await] {
            created.or_else(|e| if e.kind() == ErrorKind::Exists { Ok(()) } else { Err(e) })?;
        }
        let mut producer = client.producer(name);
        if kind == TrafficKind::Transactional {
            producer = producer.transactional(|record| async move {
                match local_outcome(observe_delivery(&record).number) {
                    LocalOutcome::Succeeds => Resolution::Commit,
                    LocalOutcome::Fails => Resolution::Rollback,
                }
            });
        }
        let producer = producer.build().await?;
        if kind == TrafficKind::Popped {
            let consumer = client.simple_consumer(name).subscribe(name, Filter::all());
            let mut consumer = consumer.from(ConsumeFrom::First);
            if is_tuned {
                consumer = consumer.invisible_for(INVISIBLE_TIME);
            }
            tokio::spawn(self.clone().pop_messages(consumer.build().await?));
        } else {
            let traffic = self.clone();
            let listener = move |record: Record| {
                traffic.ledger().delivered[kind as usize].push(observe_delivery(&record));
                async { Ok::<(), Infallible>(()) }
            };
            let consumer = client.push_consumer(name).subscribe(name, Filter::all());
            let consumer = consumer.from(ConsumeFrom::First);
            let consumer = match kind {
                TrafficKind::Ordered => consumer.listen_orderly(listener).await?,
                _ => consumer.listen(listener).await?,
            };
            tokio::spawn(async move {
                let _running = consumer;
                std::future::pending::<()>().await;
            });
        }
        tokio::spawn(self.clone().produce(producer, kind));
        Ok(())
    }

    async fn produce(self, producer: Producer, kind: TrafficKind) {
        let burst = if kind == TrafficKind::Plain { BURST } else { 1 };
        for first in (0..).step_by(burst as usize) {
            let started = Instant::now();
            let sends: Vec<_> = (first..first + burst)
                .map(|number| {
                    (number, tokio::spawn(send_and_get_due_ms(producer.clone(), kind, number)))
                })
                .collect();
            for (number, send) in sends {
                let result = send.await;
                let mut ledger = self.ledger();
                if started.elapsed() >= SLOW_SEND {
                    ledger.slow_sends[kind as usize].insert(number);
                }
                if let Ok(Some(mut due_ms)) = result {
                    // Only the last round waits for the default invisible time and check-backs.
                    if ledger.settings.is_default() && is_left_to_timeout(kind, number) {
                        due_ms = now_ms() + DAY_MS / 4;
                    }
                    ledger.acked_due_ms_by_number[kind as usize].insert(number, due_ms);
                }
            }
            sleep(REQUEST_INTERVAL).await;
        }
    }

    async fn pop_messages(self, consumer: SimpleConsumer) {
        let mut left_unacked = BTreeSet::new();
        loop {
            for message in consumer.receive(32, INVISIBLE_TIME).await.unwrap_or_default() {
                let sighting = observe_delivery(&message);
                // Leave some messages unacknowledged, so that they are in flight when a fault
                // strikes. They count when they are redelivered.
                if is_left_to_timeout(TrafficKind::Popped, sighting.number)
                    && left_unacked.insert(sighting.number)
                {
                    continue;
                }
                self.ledger().delivered[TrafficKind::Popped as usize].push(sighting);
                // If the ack fails, the message is redelivered, which is allowed.
                tokio::spawn(message.ack());
            }
            sleep(REQUEST_INTERVAL).await;
        }
    }
}

/// Whether a message's first delivery is not acknowledged, or its transaction is left open.
fn is_left_to_timeout(kind: TrafficKind, number: u64) -> bool {
    match kind {
        TrafficKind::Popped => number.is_multiple_of(8),
        TrafficKind::Transactional => number % 8 == 7,
        _ => false,
    }
}

/// Sends one message. Returns the time from which it must be visible, or `None` if delivery is not
/// guaranteed.
async fn send_and_get_due_ms(producer: Producer, kind: TrafficKind, number: u64) -> Option<u64> {
    let due_ms = match kind {
        TrafficKind::Delayed if number % 8 == 7 => now_ms() + DAY_MS,
        TrafficKind::Delayed => now_ms() + 200 + number % 8 * 300,
        _ => 0,
    };
    let message = build_message(kind, number, due_ms);
    if kind != TrafficKind::Transactional {
        return producer.send(message).await.ok().map(|_| due_ms);
    }
    // Once the half message is acknowledged, a check-back makes up for a commit or rollback that
    // fails or is omitted.
    let transaction = producer.begin(message).await.ok()?;
    match local_outcome(number) {
        _ if is_left_to_timeout(kind, number) => {}
        LocalOutcome::Succeeds => drop(transaction.commit().await),
        LocalOutcome::Fails => drop(transaction.rollback().await),
    }
    (local_outcome(number) == LocalOutcome::Succeeds).then_some(due_ms)
}

fn build_message(kind: TrafficKind, number: u64, due_ms: u64) -> Message {
    let message = Message::new(kind.topic(), format!("{number} {due_ms:200}"));
    match kind {
        TrafficKind::Ordered => message.group((number % MESSAGE_GROUPS).to_string()),
        TrafficKind::Delayed => message.deliver_at(UNIX_EPOCH + Duration::from_millis(due_ms)),
        _ => message,
    }
}

/// Notes the number of a received message, and whether it is early. Its body has the number and the
/// delivery time.
pub fn observe_delivery(record: &Record) -> ObservedMessage {
    let body = String::from_utf8_lossy(record.body());
    let mut words = body.split_whitespace().map(str::parse::<u64>);
    let (Some(Ok(number)), Some(Ok(due_ms))) = (words.next(), words.next()) else {
        panic!("nobody sent the body {body:?}");
    };
    let queue = record.queue();
    let has_moved = *queue.host() != queue.broker;
    let broker = if has_moved { queue.to_string() } else { record.broker().to_owned() };
    ObservedMessage { number, broker, is_early: now_ms() < due_ms }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
