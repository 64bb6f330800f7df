//! Fetches from slaves. Their logs are those of their master up to what all of them have, so positions
//! are the same everywhere. Commits go to the master only.
//!
//! A consumer reads from a slave in two cases:
//! - its master suggested one, because these messages are on its disk. As soon as the slave has
//!   nothing more, or anything is wrong there, the consumer returns to the master;
//! - the master does not respond. Then any slave will do, until the master responds again.
//!
//! A slave may follow the next master before the consumer knows it. Its new messages are left for
//! that master: until the consumer has queried its end offsets at its start (see
//! `broker_restarts`), they would look like messages that the new master has lost.

use super::feed::FetchPlan;
use super::fetch_request::{ShardFetch, send_fetch};
use super::queue_assignment::{AssignmentId, QueueAssignment};
use super::reader::QueueConsumer;
use crate::connection::{Connection, ResponseFrame};
use crate::error::{Error, Result};
use crate::pool::ConnectionKey;
use ringmq_schema::consume::{self as wire, FetchAnswer};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long to wait for an unresponsive master before fetching from its slaves.
const MASTER_HEAD_START: Duration = Duration::from_millis(300);
/// How long a fetch waits at a slave: then the master is tried again.
const SLAVE_POLL_WAIT: Duration = Duration::from_secs(1);

/// The result of choosing a replica for a fetch: a connection to the master, or a slave's response.
pub(super) enum FetchSource {
    Master(Arc<Connection>),
    /// A slave has already served the fetch.
    SlaveResponse(ResponseFrame),
}

impl QueueConsumer {
    /// Records the master's epoch, and the slave that it suggests for the next fetch, if it does.
    pub(super) fn record_master_hint(
        &self,
        broker: &Arc<str>,
        shard: u16,
        response: &ResponseFrame,
    ) {
        let Ok(table) = response.read::<FetchAnswer<'_>>("fetch") else { return };
        let slave = table.slave();
        let epoch = table.epoch();
        let shard_key = (Arc::clone(broker), shard);
        self.slaves.lock().entry(shard_key.clone()).or_default().master_epoch = epoch;
        if slave == 0 {
            return;
        }
        if !self.rpc.pool.slaves_of(broker).contains(&slave) {
            // Triggers a lookup of addresses, so that the next suggestion can be followed.
            return self.rpc.pool.broker_not_at_address.notify_one();
        }
        let before =
            self.slaves.lock().entry(shard_key).or_default().suggested_slave.replace(slave);
        if before != Some(slave) {
            tracing::debug!(%broker, shard, slave, "old messages are read from a slave");
        }
    }

    /// Finds out where to fetch: at the suggested slave, at the master, or at any slave.
    pub(super) async fn choose_master_or_fetch_slave(
        &self,
        fetch: &ShardFetch<'_>,
        plan: &FetchPlan,
    ) -> Result<FetchSource> {
        let ShardFetch { broker, shard, .. } = *fetch;
        let shard_key = (Arc::clone(broker), shard);
        let suggested = self.slaves.lock().get(&shard_key).and_then(|hint| hint.suggested_slave);
        if let Some(slave) = suggested {
            let response = self.fetch_from_slave(fetch, slave, plan, Duration::ZERO).await;
            if let Some(response) = response.filter(|response| !response.records().is_empty()) {
                return Ok(FetchSource::SlaveResponse(response));
            }
            self.slaves.lock().entry(shard_key).or_default().suggested_slave = None;
        }
        let key = fetch.path.master_key(broker, shard);
        let is_connected = self.rpc.pool.connected(&key).is_some();
        let connecting = async {
            let connection = self.rpc.pool.get(&key).await?;
            self.adjust_positions_after_restart(broker, &connection).await?;
            Ok(FetchSource::Master(connection))
        };
        if is_connected {
            return connecting.await;
        }
        tokio::pin!(connecting);
        let pending = self.fetch_from_any_slave(fetch, plan);
        tokio::pin!(pending);
        match tokio::time::timeout(MASTER_HEAD_START, &mut connecting).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => return pending.await.map(FetchSource::SlaveResponse).ok_or(error),
            Err(_) => {}
        }
        tokio::select! {
            response = &mut pending => match response {
                Some(response) => Ok(FetchSource::SlaveResponse(response)),
                None => connecting.await,
            },
            found = &mut connecting => match found {
                Ok(found) => Ok(found),
                Err(error) => pending.await.map(FetchSource::SlaveResponse).ok_or(error),
            },
        }
    }

    /// Renews the leases of the queues that a slave still has under this member's generation. A
    /// slave can be behind, so that is not enough for an orderly listener.
    pub(super) async fn renew_leases_at_slaves(self: Arc<Self>, broker: Arc<str>) {
        let mut by_shard: HashMap<u16, Vec<(AssignmentId, QueueAssignment)>> = HashMap::new();
        for (id, assignment, revoked) in self.buffer.assignments_with_revoked_flag(&broker) {
            if !revoked && assignment.lease.is_some() && !assignment.is_orderly {
                by_shard.entry(assignment.place.shard).or_default().push((id, assignment));
            }
        }
        let slaves = self.rpc.pool.slaves_of(&broker);
        if slaves.is_empty() && !by_shard.is_empty() {
            self.rpc.pool.broker_not_at_address.notify_one();
        }
        let mut renewals = Vec::new();
        for slave in slaves {
            renewals.extend(by_shard.values().map(|queues| self.renew_leases_at(slave, queues)));
        }
        let results = futures_util::future::join_all(renewals).await;
        for error in results.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, %broker, "cannot renew leases at a slave");
        }
        tokio::time::sleep(SLAVE_POLL_WAIT).await;
    }

    async fn renew_leases_at(
        &self,
        slave: u32,
        queues: &[(AssignmentId, QueueAssignment)],
    ) -> Result<()> {
        let Some((_, QueueAssignment { place, group_id, .. })) = queues.first() else {
            return Ok(());
        };
        let operation = "query offsets";
        let key = ConnectionKey::slave(&place.broker, slave, ANY_SHARD);
        let connection = self.background_rpc.pool.get(&key).await?;
        let refs = queues
            .iter()
            .map(|(_, it)| wire::QueueRef::new(it.topic_id, it.queue.number_on_host()));
        let refs: Vec<_> = refs.collect();
        let renewed = self.settings.session_timeout.lease(Instant::now());
        let timeout = self.background_rpc.timeout;
        let response =
            connection.query_offsets(place.shard, *group_id, &refs, None, timeout).await?;
        let table = response.read::<wire::QueryOffsetsAnswer<'_>>(operation)?;
        for ((id, assignment), found) in queues.iter().zip(table.queues().into_iter().flatten()) {
            if found.generation() == assignment.generation {
                self.buffer.update_lease(*id, |_| renewed);
            }
        }
        Ok(())
    }

    /// Fetches from any slave, because the master does not respond.
    async fn fetch_from_any_slave(
        &self,
        fetch: &ShardFetch<'_>,
        plan: &FetchPlan,
    ) -> Option<ResponseFrame> {
        let ShardFetch { broker, shard, .. } = *fetch;
        let slaves = self.rpc.pool.slaves_of(broker);
        if slaves.is_empty() {
            // The name servers may know slaves.
            self.rpc.pool.broker_not_at_address.notify_one();
        }
        for slave in slaves {
            if let Some(response) = self.fetch_from_slave(fetch, slave, plan, SLAVE_POLL_WAIT).await
            {
                tracing::debug!(%broker, shard, slave, "reading from a slave: the master is \
                    offline");
                return Some(response);
            }
        }
        None
    }

    /// Returns a slave's response, or `None` after an error or for another epoch: the master may do
    /// better.
    async fn fetch_from_slave(
        &self,
        fetch: &ShardFetch<'_>,
        slave: u32,
        plan: &FetchPlan,
        wait: Duration,
    ) -> Option<ResponseFrame> {
        let ShardFetch { broker, shard, .. } = *fetch;
        let fetching = async {
            let connection = self.rpc.pool.get(&fetch.path.slave_key(broker, slave, shard)).await?;
            let response = send_fetch(self, &connection, fetch, plan, wait).await?;
            let table = response.read::<FetchAnswer<'_>>("fetch")?;
            let is_usable = table.queues().into_iter().flatten().all(|queue| {
                let status = Status::from_code(queue.status());
                matches!(status, Status::Ok | Status::Fenced | Status::OffsetOutOfRange)
            });
            let same_epoch = self.slaves.matches_master_epoch(broker, shard, table.epoch());
            Result::Ok((is_usable && same_epoch).then_some(response))
        };
        fetching.await.unwrap_or_else(|error: Error| {
            tracing::debug!(%error, %broker, slave, "cannot read from a slave");
            None
        })
    }
}
