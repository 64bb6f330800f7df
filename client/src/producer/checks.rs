//! Answers brokers that ask how transactions end.
//!
//! Each broker with open transactions asks any producer of their group. So a producer waits for
//! questions at all brokers, also at those to which it sent nothing: another producer of the group
//! may have done so, and stopped.

use crate::admin::Admin;
use crate::connection::{Answer, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{Key, Purpose};
use crate::record::Record;
use crate::rpc::Asker;
use crate::transaction::{Resolution, TransactionLocation};
use crate::types::Queue;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::HOME_SHARD;
use ringmq_schema::record;
use ringmq_schema::transaction::{CheckBack, CheckBackAnswer, CheckBackArgs, Outcome};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, Id, JoinSet};

const CHECK: &str = "wait for transactions to check";
/// How often new brokers are looked for.
const LOOK: Duration = Duration::from_secs(5);
/// How long one request waits for questions.
const WAIT: Duration = Duration::from_secs(20);
/// Pause after a broker could not be asked.
const PAUSE: Duration = Duration::from_secs(1);
/// A check that takes longer is given up: the broker asks again.
const CHECK_LIMIT: Duration = Duration::from_secs(60);
/// Checks that run at a time for each broker.
const CHECKS_MAX: usize = 64;

/// Says how transactions end.
pub(crate) type Check = dyn Fn(Record) -> BoxFuture<'static, Resolution> + Send + Sync;

/// A task that ends with this.
pub(crate) struct Checking(AbortHandle);

impl Drop for Checking {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Checking {
    /// Answers for the producers of a group.
    pub(crate) fn begin(admin: Admin, group: String, check: Arc<Check>) -> Checking {
        let group: Arc<str> = group.into();
        Checking(tokio::spawn(follow_brokers(admin, group, check)).abort_handle())
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

/// Waits for questions at each broker that there is.
async fn follow_brokers(admin: Admin, group: Arc<str>, check: Arc<Check>) {
    let mut tasks = JoinSet::new();
    let mut asked: HashMap<Arc<str>, AbortHandle> = HashMap::new();
    loop {
        match admin.masters(CHECK).await {
            Ok(brokers) => {
                for broker in brokers {
                    let name: Arc<str> = broker.broker.as_str().into();
                    if asked.get(&name).is_some_and(|task| !task.is_finished()) {
                        continue;
                    }
                    let checker = Checker {
                        asker: admin.asker(),
                        broker: Arc::clone(&name),
                        shards: broker.shards,
                        group: Arc::clone(&group),
                        check: Arc::clone(&check),
                    };
                    asked.insert(name, tasks.spawn(checker.run()));
                }
            }
            Err(error) if error.kind() == ErrorKind::Closed => return,
            Err(error) => {
                tracing::debug!(%error, "no broker found to poll for transaction check-backs")
            }
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(LOOK).await;
    }
}

/// Answers one broker.
struct Checker {
    asker: Asker,
    broker: Arc<str>,
    shards: u16,
    group: Arc<str>,
    check: Arc<Check>,
}

impl Checker {
    async fn run(self) {
        let mut checks = JoinSet::new();
        // A check may last longer than the broker waits before it asks again.
        let mut running: HashMap<Id, u64> = HashMap::new();
        loop {
            while checks.len() >= CHECKS_MAX {
                let ended = checks.join_next_with_id().await;
                forget(&mut running, ended);
            }
            while let Some(ended) = checks.try_join_next_with_id() {
                forget(&mut running, Some(ended));
            }
            let found = match self.ask().await.and_then(|answer| self.read(&answer)) {
                Ok(found) => found,
                Err(error) if error.kind() == ErrorKind::Closed => return,
                Err(error) => {
                    tracing::debug!(%error, broker = %self.broker, "no transactions to check");
                    tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)).await;
                    continue;
                }
            };
            for (place, record) in found {
                if running.values().any(|number| *number == place.number()) {
                    continue;
                }
                let number = place.number();
                let (check, asker) = (Arc::clone(&self.check), self.asker.clone());
                let task = checks.spawn(async move {
                    match tokio::time::timeout(CHECK_LIMIT, check(record)).await {
                        Ok(resolution) => resolve(&place, &asker, resolution).await,
                        Err(_) => {
                            let id = place.id();
                            tracing::warn!(%id, "the check of a transaction took over {CHECK_LIMIT:?}");
                        }
                    }
                });
                running.insert(task.id(), number);
            }
        }
    }

    async fn ask(&self) -> Result<Answer> {
        let key = Key::broker(&self.broker, HOME_SHARD, Purpose::Control);
        let connection = self.asker.pool.get(&key).await?;
        let request = Request::new(Opcode::CheckBack, CHECK).shard(HOME_SHARD);
        let asking = connection.call(request, WAIT + self.asker.limit, |fbb| {
            let group = fbb.create_string(&self.group);
            let groups = Some(fbb.create_vector(&[group]));
            CheckBack::create(fbb, &CheckBackArgs { groups, wait_ms: WAIT.as_millis() as u32 })
        });
        asking.await
    }

    fn read(&self, answer: &Answer) -> Result<Vec<(TransactionLocation, Record)>> {
        let table = answer.read::<CheckBackAnswer<'_>>(CHECK)?;
        let asked = table.transactions().into_iter().flatten();
        let topics = table.topics().into_iter().flatten();
        let run = answer.run();
        let mut found = Vec::new();
        for ((asked, topic), half) in asked.zip(topics).zip(record::records(&run)) {
            let half = half.map_err(|error| Error::protocol(CHECK, error))?;
            let place =
                TransactionLocation::numbered(&self.broker, self.shards, asked.transaction());
            let queue = Queue::new(topic, Arc::clone(&self.broker), half.header.queue.get());
            let bytes = Bytes::copy_from_slice(half.bytes);
            match Record::verify(&Arc::new(queue), place.at.shard, bytes) {
                Ok(mut record) => {
                    record.checks = u8::try_from(asked.checks()).unwrap_or(u8::MAX);
                    found.push((
                        TransactionLocation { message_id: Some(record.message_id()), ..place },
                        record,
                    ));
                }
                Err(error) => {
                    tracing::warn!(id = %place.id(), error, "a half message is corrupt");
                }
            }
        }
        Ok(found)
    }
}

fn forget(
    running: &mut HashMap<Id, u64>,
    ended: Option<std::result::Result<(Id, ()), tokio::task::JoinError>>,
) {
    match ended {
        Some(Ok((id, ()))) => running.remove(&id),
        Some(Err(error)) => {
            tracing::warn!(%error, "a transaction check-back failed: the broker will check again");
            running.remove(&error.id())
        }
        None => None,
    };
}

async fn resolve(place: &TransactionLocation, asker: &Asker, resolution: Resolution) {
    let outcome = match resolution {
        Resolution::Commit => Outcome::Committed,
        Resolution::Rollback => Outcome::RolledBack,
        Resolution::Unknown => return,
    };
    if let Err(error) = place.end(asker, outcome).await {
        // The broker asks again.
        tracing::debug!(%error, id = %place.id(), "a transaction could not be committed or rolled \
            back");
    }
}
