//! Responds to the brokers' transaction check-backs.
//!
//! Each broker with open transactions checks back with any producer of their group. So a producer
//! polls all brokers for check-backs, even those to which it sent nothing: another producer of the
//! group may have done so, and stopped.

use crate::admin::Admin;
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::{ConnectionKey, ConnectionPurpose};
use crate::record::Record;
use crate::rpc::BrokerRpc;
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
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// How long one request waits for check-backs.
const LONG_POLL_WAIT: Duration = Duration::from_secs(20);
/// Backoff after a failed poll.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// A check that takes longer is cancelled: the broker checks back again.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent checks for each broker.
const CHECKS_MAX: usize = 64;

/// The application's callback that decides whether a half message is committed or rolled back.
pub(crate) type CheckBackHandler = dyn Fn(Record) -> BoxFuture<'static, Resolution> + Send + Sync;

/// The task that responds to check-backs. It is aborted on drop.
pub(crate) struct CheckBackTask(AbortHandle);

impl Drop for CheckBackTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl CheckBackTask {
    /// Starts responding to the check-backs of a producer group.
    pub(crate) fn spawn(
        admin: Admin,
        group: String,
        check: Arc<CheckBackHandler>,
    ) -> CheckBackTask {
        let group: Arc<str> = group.into();
        CheckBackTask(tokio::spawn(poll_all_brokers(admin, group, check)).abort_handle())
    }

    pub(crate) fn stop(&self) {
        self.0.abort();
    }
}

/// Runs a check-back poller for each master, including those that appear later.
async fn poll_all_brokers(admin: Admin, group: Arc<str>, check: Arc<CheckBackHandler>) {
    let mut tasks = JoinSet::new();
    let mut pollers: HashMap<Arc<str>, AbortHandle> = HashMap::new();
    loop {
        match admin.masters(CHECK).await {
            Ok(brokers) => {
                for broker in brokers {
                    let name: Arc<str> = broker.broker.as_str().into();
                    if pollers.get(&name).is_some_and(|task| !task.is_finished()) {
                        continue;
                    }
                    let checker = CheckBackPoller {
                        rpc: admin.rpc(),
                        broker: Arc::clone(&name),
                        shards: broker.shards,
                        group: Arc::clone(&group),
                        check: Arc::clone(&check),
                    };
                    pollers.insert(name, tasks.spawn(checker.run()));
                }
            }
            Err(error) if error.kind() == ErrorKind::Closed => return,
            Err(error) => {
                tracing::debug!(%error, "no broker found to poll for transaction check-backs")
            }
        }
        while tasks.try_join_next().is_some() {}
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
    }
}

/// Long-polls one broker for check-backs, and resolves their transactions.
struct CheckBackPoller {
    rpc: BrokerRpc,
    broker: Arc<str>,
    shards: u16,
    group: Arc<str>,
    check: Arc<CheckBackHandler>,
}

impl CheckBackPoller {
    async fn run(self) {
        let mut checks = JoinSet::new();
        // A check may last longer than the broker waits before it checks back again.
        let mut running: HashMap<Id, u64> = HashMap::new();
        loop {
            while checks.len() >= CHECKS_MAX {
                let ended = checks.join_next_with_id().await;
                remove_finished_check(&mut running, ended);
            }
            while let Some(ended) = checks.try_join_next_with_id() {
                remove_finished_check(&mut running, Some(ended));
            }
            let found = match self
                .poll_check_backs()
                .await
                .and_then(|response| self.parse_check_backs(&response))
            {
                Ok(found) => found,
                Err(error) if error.kind() == ErrorKind::Closed => return,
                Err(error) => {
                    tracing::debug!(%error, broker = %self.broker, "no transactions to check");
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
                    continue;
                }
            };
            for (location, record) in found {
                if running.values().any(|number| *number == location.packed_shard_and_position()) {
                    continue;
                }
                let number = location.packed_shard_and_position();
                let check = Arc::clone(&self.check);
                let rpc = self.rpc.clone();
                let task = checks.spawn(async move {
                    match tokio::time::timeout(CHECK_TIMEOUT, check(record)).await {
                        Ok(resolution) => resolve_transaction(&location, &rpc, resolution).await,
                        Err(_) => {
                            let id = location.id();
                            tracing::warn!(%id, "the check of a transaction took over {CHECK_TIMEOUT:?}");
                        }
                    }
                });
                running.insert(task.id(), number);
            }
        }
    }

    async fn poll_check_backs(&self) -> Result<ResponseFrame> {
        let key = ConnectionKey::broker(&self.broker, HOME_SHARD, ConnectionPurpose::Control);
        let connection = self.rpc.pool.get(&key).await?;
        let request = RequestHeader::new(Opcode::CheckBack, CHECK).shard(HOME_SHARD);
        let call = connection.call(request, LONG_POLL_WAIT + self.rpc.timeout, |fbb| {
            let group = fbb.create_string(&self.group);
            let groups = Some(fbb.create_vector(&[group]));
            CheckBack::create(
                fbb,
                &CheckBackArgs { groups, wait_ms: LONG_POLL_WAIT.as_millis() as u32 },
            )
        });
        call.await
    }

    fn parse_check_backs(
        &self,
        response: &ResponseFrame,
    ) -> Result<Vec<(TransactionLocation, Record)>> {
        let table = response.read::<CheckBackAnswer<'_>>(CHECK)?;
        let check_back = table.transactions().into_iter().flatten();
        let topics = table.topics().into_iter().flatten();
        let records = response.records();
        let mut found = Vec::new();
        for ((check_back, topic), half) in check_back.zip(topics).zip(record::records(&records)) {
            let half = half.map_err(|error| Error::protocol(CHECK, error))?;
            let location = TransactionLocation::from_number(
                &self.broker,
                self.shards,
                check_back.transaction(),
            );
            let queue = Queue::new(topic, Arc::clone(&self.broker), half.header.queue.get());
            let bytes = Bytes::copy_from_slice(half.bytes);
            match Record::verify(&Arc::new(queue), location.half_message_id.shard, bytes) {
                Ok(mut record) => {
                    record.check_backs = u8::try_from(check_back.checks()).unwrap_or(u8::MAX);
                    found.push((
                        TransactionLocation { message_id: Some(record.message_id()), ..location },
                        record,
                    ));
                }
                Err(error) => {
                    tracing::warn!(id = %location.id(), error, "a half message is corrupt");
                }
            }
        }
        Ok(found)
    }
}

fn remove_finished_check(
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

async fn resolve_transaction(
    location: &TransactionLocation,
    rpc: &BrokerRpc,
    resolution: Resolution,
) {
    let outcome = match resolution {
        Resolution::Commit => Outcome::Committed,
        Resolution::Rollback => Outcome::RolledBack,
        Resolution::Unknown => return,
    };
    if let Err(error) = location.resolve(rpc, outcome).await {
        // The broker will check back again.
        tracing::debug!(%error, id = %location.id(), "a transaction could not be committed or rolled \
            back");
    }
}
