//! The brokers of a cluster, each with the status that it reports.

use super::report_summary::BrokerReportSummary;
use super::response::{QueryResult, with_timeout};
use super::roster::BrokerRoster;
use futures_util::future::{BoxFuture, join_all};
use ringmq::{Admin, BrokerStatus, ShardStatus, SlaveStatus};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A report is large, so it is requested again only after this time.
const REPORT_TTL: Duration = Duration::from_secs(60);
/// Cache time of a report that failed or showed a fault: somebody is waiting for recovery.
const FAULTY_REPORT_TTL: Duration = Duration::from_secs(5);

/// The state of all brokers.
#[derive(Debug, Default)]
pub struct ClusterHealth {
    /// Which brokers there are.
    pub roster: BrokerRoster,
    /// One for each connected broker; none if the user may not see brokers.
    pub probes: Vec<BrokerProbe>,
}

/// The result of querying one connected broker for its status.
#[derive(Debug)]
pub struct BrokerProbe {
    /// The broker.
    pub status: BrokerStatus,
    /// The broker's shards. Those of a slave are not requested.
    pub shards: QueryResult<Vec<ShardStatus>>,
    /// The broker's settings and metrics.
    pub report: QueryResult<BrokerReportSummary>,
}

/// A slave's replication state, which only its master knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaSyncState {
    /// The slave is in sync on every shard.
    InSync,
    /// The slave is out of sync, and behind by this many bytes.
    BehindByBytes(u64),
    /// The slave is not connected to every shard of its master.
    NotFullyConnected,
    /// Its replica set has no master.
    NoMaster,
    /// The state is unknown, for this reason.
    Unknown(&'static str),
}

impl ClusterHealth {
    /// Queries all servers once. Fails only if no name server responds, or none serves this client.
    pub fn fetch(admin: &Admin) -> BoxFuture<'_, ringmq::Result<ClusterHealth>> {
        Box::pin(async move {
            let roster = BrokerRoster::fetch(admin).await?;
            let probes = BrokerProber::default().probe_all(admin, &roster.connected, None).await;
            Ok(ClusterHealth { roster, probes })
        })
    }

    /// The master of a replica set, if it is connected.
    pub fn master(&self, set: &str) -> Option<&BrokerProbe> {
        self.probes.iter().find(|it| it.status.broker == set && it.status.broker_id == 0)
    }

    /// The replication state of the slave with this number.
    pub fn sync_state(&self, set: &str, number: u32) -> ReplicaSyncState {
        if self.roster.has_rival_masters(set) {
            return ReplicaSyncState::Unknown("two brokers claim to be the master");
        }
        let Some(master) = self.master(set) else { return ReplicaSyncState::NoMaster };
        let Ok(shards) = &master.shards else {
            return ReplicaSyncState::Unknown("its master does not report it");
        };
        let parts: Vec<&SlaveStatus> = master.slave_statuses(number).collect();
        // A slave that refuses to truncate one shard goes on with the others.
        if parts.len() < shards.len() {
            ReplicaSyncState::NotFullyConnected
        } else if parts.iter().all(|part| part.is_in_sync) {
            ReplicaSyncState::InSync
        } else {
            ReplicaSyncState::BehindByBytes(parts.iter().map(|part| part.lacks).sum())
        }
    }
}

impl BrokerProbe {
    /// The broker's rack, if it has one and has reported it.
    pub fn rack(&self) -> Option<&str> {
        self.report.as_ref().ok().map(|it| it.rack.as_str()).filter(|rack| !rack.is_empty())
    }

    /// The broker's shards; empty if they are unknown.
    pub(crate) fn known_shards(&self) -> &[ShardStatus] {
        self.shards.as_deref().unwrap_or_default()
    }

    /// A slave's status on each shard of this master.
    pub(crate) fn slave_statuses(&self, number: u32) -> impl Iterator<Item = &SlaveStatus> {
        let slaves = self.known_shards().iter().flat_map(|shard| &shard.slaves);
        slaves.filter(move |slave| slave.number == number)
    }
}

/// An incarnation of a broker in one role: its name, id and instance.
type IncarnationKey = (String, u32, u64);

/// Queries brokers, and caches their reports between polls.
#[derive(Debug, Default)]
pub(super) struct BrokerProber {
    /// Cached reports, each with its expiry time.
    reports: HashMap<IncarnationKey, (Instant, QueryResult<BrokerReportSummary>)>,
}

impl BrokerProber {
    pub(super) async fn probe_all(
        &mut self,
        admin: &Admin,
        brokers: &[BrokerStatus],
        timeout: Option<Duration>,
    ) -> Vec<BrokerProbe> {
        let now = Instant::now();
        self.reports.retain(|_, (until, _)| *until > now);
        let key = |it: &BrokerStatus| (it.broker.clone(), it.broker_id, it.instance);
        let mut requests = Vec::new();
        for broker in brokers {
            let cached = self.reports.get(&key(broker)).map(|(_, report)| report.clone());
            requests.push(probe_broker(admin, broker, cached, timeout));
        }
        let probes = join_all(requests).await;
        for BrokerProbe { status, report, .. } in &probes {
            let is_healthy = report.as_ref().is_ok_and(|report| {
                report.unrepaired_bytes == 0 && report.free_bytes_if_full().is_none()
            });
            let until = Instant::now() + if is_healthy { REPORT_TTL } else { FAULTY_REPORT_TTL };
            self.reports.entry(key(status)).or_insert_with(|| (until, report.clone()));
        }
        probes
    }
}

async fn probe_broker(
    admin: &Admin,
    broker: &BrokerStatus,
    cached: Option<QueryResult<BrokerReportSummary>>,
    timeout: Option<Duration>,
) -> BrokerProbe {
    let shards = async {
        match broker.broker_id {
            0 => with_timeout(timeout, admin.shards(&broker.broker)).await,
            _ => Ok(Vec::new()),
        }
    };
    let report = async {
        match cached {
            Some(report) => report,
            None => with_timeout(timeout, admin.broker_report(broker))
                .await
                .map(|it| BrokerReportSummary::from_report(&it)),
        }
    };
    let (shards, report) = tokio::join!(shards, report);
    BrokerProbe { status: broker.clone(), shards, report }
}
