//! The brokers of a cluster, each with what it says of itself.

use super::response::{Response, within};
use super::roster::Roster;
use super::upkeep::Upkeep;
use futures_util::future::{BoxFuture, join_all};
use ringmq::{Admin, BrokerStatus, ShardStatus, SlaveStatus};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A report is large, so it is requested again only after this time.
const REPORT_KEPT: Duration = Duration::from_secs(60);
/// The same after one that failed or showed a fault, whose end somebody is waiting for.
const REPORT_KEPT_FAULTY: Duration = Duration::from_secs(5);

/// The state of all brokers.
#[derive(Debug, Default)]
pub struct Health {
    /// Which brokers there are.
    pub roster: Roster,
    /// One for each connected broker; none if the user may not see brokers.
    pub probes: Vec<Probe>,
}

/// What a connected broker says of itself.
#[derive(Debug)]
pub struct Probe {
    /// The broker.
    pub status: BrokerStatus,
    /// Its shards. Those of a slave are not requested.
    pub shards: Response<Vec<ShardStatus>>,
    /// Its settings and metrics.
    pub report: Response<Upkeep>,
}

/// How far a slave is. Only its master knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replication {
    /// It is in sync on every shard.
    InSync,
    /// It is not, and is behind by this many bytes.
    Behind(u64),
    /// It is not connected to every shard of its master.
    Detached,
    /// Its replica set has no master.
    NoMaster,
    /// It is unknown, for this reason.
    Unknown(&'static str),
}

impl Health {
    /// Asks all servers once. Fails only if no name server responds, or none serves this client.
    pub fn ask(admin: &Admin) -> BoxFuture<'_, ringmq::Result<Health>> {
        Box::pin(async move {
            let roster = Roster::of(admin).await?;
            let probes = Prober::default().probe(admin, &roster.connected, None).await;
            Ok(Health { roster, probes })
        })
    }

    /// The master of a replica set, if it is connected.
    pub fn master(&self, set: &str) -> Option<&Probe> {
        self.probes.iter().find(|it| it.status.broker == set && it.status.broker_id == 0)
    }

    /// How far the slave with this number is.
    pub fn replication(&self, set: &str, number: u32) -> Replication {
        if self.roster.is_disputed(set) {
            return Replication::Unknown("two brokers claim to be the master");
        }
        let Some(master) = self.master(set) else { return Replication::NoMaster };
        let Ok(shards) = &master.shards else {
            return Replication::Unknown("its master does not report it");
        };
        let parts: Vec<&SlaveStatus> = master.slave(number).collect();
        // A slave that refuses to truncate one shard goes on with the others.
        if parts.len() < shards.len() {
            Replication::Detached
        } else if parts.iter().all(|part| part.is_in_sync) {
            Replication::InSync
        } else {
            Replication::Behind(parts.iter().map(|part| part.lacks).sum())
        }
    }
}

impl Probe {
    /// Its shards, as far as they are known.
    pub(crate) fn known_shards(&self) -> &[ShardStatus] {
        self.shards.as_deref().unwrap_or_default()
    }

    /// What each shard of this master says of a slave.
    pub(crate) fn slave(&self, number: u32) -> impl Iterator<Item = &SlaveStatus> {
        let slaves = self.known_shards().iter().flat_map(|shard| &shard.slaves);
        slaves.filter(move |slave| slave.number == number)
    }
}

/// A start of a broker in one role: its name, id and instance.
type Run = (String, u32, u64);

/// Asks brokers, and keeps their reports from one round to the next.
#[derive(Debug, Default)]
pub(super) struct Prober {
    /// Each with the time until which it is kept.
    reports: HashMap<Run, (Instant, Response<Upkeep>)>,
}

impl Prober {
    pub(super) async fn probe(
        &mut self,
        admin: &Admin,
        brokers: &[BrokerStatus],
        limit: Option<Duration>,
    ) -> Vec<Probe> {
        let now = Instant::now();
        self.reports.retain(|_, (until, _)| *until > now);
        let run = |it: &BrokerStatus| (it.broker.clone(), it.broker_id, it.instance);
        let mut asking = Vec::new();
        for broker in brokers {
            let kept = self.reports.get(&run(broker)).map(|(_, report)| report.clone());
            asking.push(probe(admin, broker, kept, limit));
        }
        let probes = join_all(asking).await;
        for Probe { status, report, .. } in &probes {
            let is_fine = report.as_ref().is_ok_and(|report| {
                report.unrepaired_bytes == 0 && report.too_little_space().is_none()
            });
            let until = Instant::now() + if is_fine { REPORT_KEPT } else { REPORT_KEPT_FAULTY };
            self.reports.entry(run(status)).or_insert_with(|| (until, report.clone()));
        }
        probes
    }
}

async fn probe(
    admin: &Admin,
    broker: &BrokerStatus,
    kept: Option<Response<Upkeep>>,
    limit: Option<Duration>,
) -> Probe {
    let shards = async {
        match broker.broker_id {
            0 => within(limit, admin.shards(&broker.broker)).await,
            _ => Ok(Vec::new()),
        }
    };
    let report = async {
        match kept {
            Some(report) => report,
            None => within(limit, admin.broker_report(broker)).await.map(|it| Upkeep::read(&it)),
        }
    };
    let (shards, report) = tokio::join!(shards, report);
    Probe { status: broker.clone(), shards, report }
}
