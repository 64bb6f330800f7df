//! A producer and a consumer group for each [`Kind`], which run through all faults, and the record
//! of what they were told.

use super::judge::{ByKind, Kind, MESSAGE_GROUPS, Sighting, numbers};
use crate::replica_set::ReplicaSet;
use crate::transactions::{Local, local};
use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageType, Producer, Record,
    Resolution, SimpleConsumer, TopicSpec,
};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::sleep;

/// Between two sends of a producer.
const PAUSE: Duration = Duration::from_millis(60);
/// Plain messages of one send.
const BURST: u64 = 4;
const INVISIBLE: Duration = Duration::from_secs(1);
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Default)]
struct Ledger {
    /// By number: from when on the message must be visible, in milliseconds since 1970.
    acknowledged: ByKind<BTreeMap<u64, u64>>,
    delivered: ByKind<Vec<Sighting>>,
}

/// See the module. Its tasks end with the runtime of the set.
#[derive(Debug, Clone, Default)]
pub struct Traffic(Arc<Mutex<Ledger>>);

impl Traffic {
    /// Starts the producers and consumers of each kind.
    pub fn start(set: &mut ReplicaSet) -> Traffic {
        let traffic = Traffic::default();
        for kind in Kind::ALL {
            set.wait("the traffic starts", |set| {
                let begun = set.runtime.block_on(traffic.begin(set.client(), kind));
                begun.map_err(|error| error.to_string())
            });
        }
        traffic
    }

    /// Waits until some more messages of each kind are acknowledged.
    pub fn wait_for_more(&self, set: &mut ReplicaSet) {
        let counts = || self.ledger().acknowledged.each_ref().map(BTreeMap::len);
        let before = counts();
        set.wait("messages of each kind are acknowledged", |_| {
            let now = counts();
            let has_more = now.iter().zip(before).all(|(now, before)| *now >= before + 4);
            if has_more { Ok(()) } else { Err(format!("{now:?} after {before:?}")) }
        });
    }

    /// The acknowledged messages that are due, and with `all` those that will be within seconds.
    pub fn owed(&self, all: bool) -> ByKind<BTreeSet<u64>> {
        let until_ms = now_ms() + if all { DAY_MS / 2 } else { 0 };
        self.ledger().acknowledged.each_ref().map(|messages| {
            messages.iter().filter(|(_, due_ms)| **due_ms <= until_ms).map(|(n, _)| *n).collect()
        })
    }

    pub(super) fn delivered(&self) -> ByKind<Vec<Sighting>> {
        self.ledger().delivered.clone()
    }

    pub(super) fn has_delivered(&self, owed: &ByKind<BTreeSet<u64>>) -> bool {
        let delivered = self.delivered();
        owed.iter().zip(&delivered).all(|(owed, delivered)| owed.is_subset(&numbers(delivered)))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn begin(&self, client: &Client, kind: Kind) -> ringmq::Result<()> {
        let (name, admin) = (kind.topic(), client.admin());
        let topic = TopicSpec::new(name).queues(2).message_type(MessageType::Unspecified);
        let group = GroupSpec::new(name).shortest_invisible(INVISIBLE).max_attempts(100);
        for created in [admin.create_topic(topic).await, admin.create_group(group).await] {
            created.or_else(|e| if e.kind() == ErrorKind::Exists { Ok(()) } else { Err(e) })?;
        }
        let mut producer = client.producer(name).timeout(Duration::from_secs(2));
        if kind == Kind::Transactional {
            producer = producer.transactional(|record| async move {
                match local(sighting(&record).number) {
                    Local::Succeeds => Resolution::Commit,
                    Local::Fails => Resolution::Rollback,
                }
            });
        }
        let producer = producer.build().await?;
        if kind == Kind::Popped {
            let consumer = client.simple_consumer(name).subscribe(name, Filter::all());
            let consumer = consumer.from(ConsumeFrom::First).invisible_for(INVISIBLE);
            tokio::spawn(self.clone().pop(consumer.build().await?));
        } else {
            let traffic = self.clone();
            let listener = move |record: Record| {
                traffic.ledger().delivered[kind as usize].push(sighting(&record));
                async { Ok::<(), Infallible>(()) }
            };
            let consumer = client.push_consumer(name).subscribe(name, Filter::all());
            let consumer = consumer.from(ConsumeFrom::First);
            let consumer = match kind {
                Kind::Ordered => consumer.listen_orderly(listener).await?,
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

    async fn produce(self, producer: Producer, kind: Kind) {
        let burst = if kind == Kind::Plain { BURST } else { 1 };
        for first in (0..).step_by(burst as usize) {
            let sends: Vec<_> = (first..first + burst)
                .map(|number| (number, tokio::spawn(send(producer.clone(), kind, number))))
                .collect();
            for (number, send) in sends {
                if let Ok(Some(due_ms)) = send.await {
                    self.ledger().acknowledged[kind as usize].insert(number, due_ms);
                }
            }
            sleep(PAUSE).await;
        }
    }

    async fn pop(self, consumer: SimpleConsumer) {
        let mut left = BTreeSet::new();
        loop {
            for message in consumer.receive(32, INVISIBLE).await.unwrap_or_default() {
                let sighting = sighting(&message);
                // Some are in flight when a fault strikes. They count when they come again.
                if sighting.number.is_multiple_of(8) && left.insert(sighting.number) {
                    continue;
                }
                self.ledger().delivered[Kind::Popped as usize].push(sighting);
                // After a failure it comes again, which is allowed.
                tokio::spawn(message.ack());
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns from when on the message must be visible, if that was promised.
async fn send(producer: Producer, kind: Kind, number: u64) -> Option<u64> {
    let due_ms = match kind {
        Kind::Delayed if number % 8 == 7 => now_ms() + DAY_MS,
        Kind::Delayed => now_ms() + 200 + number % 8 * 300,
        _ => 0,
    };
    let message = Message::new(kind.topic(), format!("{number} {due_ms:200}"));
    let message = match kind {
        Kind::Ordered => message.group((number % MESSAGE_GROUPS).to_string()),
        Kind::Delayed => message.deliver_at(UNIX_EPOCH + Duration::from_millis(due_ms)),
        _ => message,
    };
    if kind != Kind::Transactional {
        return producer.send(message).await.ok().map(|_| due_ms);
    }
    // Once the half message is acknowledged, a check-back makes up for an end that fails or is left out.
    let transaction = producer.begin(message).await.ok()?;
    match local(number) {
        _ if number % 8 == 7 => {}
        Local::Succeeds => drop(transaction.commit().await),
        Local::Fails => drop(transaction.rollback().await),
    }
    (local(number) == Local::Succeeds).then_some(due_ms)
}

/// A message that is seen at this moment. Its body has its number and its delivery time.
pub fn sighting(record: &Record) -> Sighting {
    let body = String::from_utf8_lossy(record.body());
    let mut words = body.split_whitespace().map(str::parse::<u64>);
    let (Some(Ok(number)), Some(Ok(due_ms))) = (words.next(), words.next()) else {
        panic!("nobody sent the body {body:?}");
    };
    Sighting { number, is_early: now_ms() < due_ms }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
