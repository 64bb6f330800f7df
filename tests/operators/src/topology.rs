//! Which brokers exist and run, as the steps so far imply, and which steps are possible next.

use crate::driver::{ClusterSetup, StepStatus};
use crate::step::{HistoryBroker, HistoryStep};
use std::collections::BTreeSet;

/// See [`ClusterTopology::settle_ms`].
const SETTLE_BASE_MS: u64 = 1500;

pub(crate) type HistoryBrokers = BTreeSet<HistoryBroker>;

#[derive(Debug, Default)]
pub(crate) struct ClusterTopology {
    pub(crate) setup: ClusterSetup,
    pub(crate) online: HistoryBrokers,
    pub(crate) stopped: HistoryBrokers,
    pub(crate) decommissioned: HistoryBrokers,
    /// Brokers that may be drained.
    pub(crate) drained: HistoryBrokers,
    /// Brokers whose names a retirement may have freed. An empty directory then is a new broker.
    retired: HistoryBrokers,
    pub(crate) backed_up: HistoryBrokers,
    /// Brokers whose directories the last release has created, and for which no finalization has
    /// succeeded.
    pub(crate) with_unfinalized_upgrade: HistoryBrokers,
    may_be_finalized: bool,
    /// The broker that the previous step has retired.
    just_retired: Option<HistoryBroker>,
}

impl ClusterTopology {
    pub(crate) fn new(setup: &ClusterSetup) -> ClusterTopology {
        ClusterTopology { setup: setup.clone(), ..ClusterTopology::default() }
    }

    pub(crate) fn existing(&self) -> HistoryBrokers {
        &self.online | &self.stopped
    }

    /// Time for the online brokers to exchange their metadata, and for a wrong deletion to happen:
    /// brokers query one peer each second, and retention has a round each second.
    pub(crate) fn settle_ms(&self) -> u64 {
        SETTLE_BASE_MS + 1000 * self.online.len() as u64
    }

    pub(crate) fn allows(&self, step: &HistoryStep) -> bool {
        let is_replicated = |broker: &HistoryBroker| self.setup.replica_set == Some(*broker);
        // Otherwise the manual asks for a replica's log, or for `cluster failover --accept-loss`.
        let restarts_from_any_log =
            |broker| !is_replicated(broker) && !self.setup.controller && !self.setup.has_learners;
        match step {
            HistoryStep::Start { broker, released } => {
                let is_current = self.stopped.contains(broker)
                    && !self.with_unfinalized_upgrade.contains(broker);
                let is_too_old = *released && (is_current || self.may_be_finalized);
                !self.online.contains(broker)
                    && !self.decommissioned.contains(broker)
                    && !is_too_old
            }
            HistoryStep::Decommission(broker) => {
                self.just_retired == Some(*broker) && self.online.len() > 1
            }
            HistoryStep::Backup(broker) => {
                self.existing().contains(broker) && restarts_from_any_log(broker)
            }
            HistoryStep::Restore(broker) => {
                self.stopped.contains(broker) && self.backed_up.contains(broker)
            }
            HistoryStep::RunOnEmptyDirectory { broker, .. } => {
                self.stopped.contains(broker)
                    && !self.retired.contains(broker)
                    && restarts_from_any_log(broker)
            }
            HistoryStep::RestoreTopic { from, .. } => {
                !from.is_empty()
                    && !self.online.is_empty()
                    && from.iter().all(|it| self.backed_up.contains(it))
            }
            HistoryStep::MoveShard(broker) => self.stopped.contains(broker),
            HistoryStep::Salvage { broker, .. } => {
                self.stopped.contains(broker)
                    && self.setup.shards[usize::from(broker.0)] > 1
                    && restarts_from_any_log(broker)
            }
            HistoryStep::Forget(broker) => {
                self.stopped.contains(broker) && !is_replicated(broker)
                    || self.decommissioned.contains(broker)
            }
            HistoryStep::Failover(broker)
            | HistoryStep::DisturbMaster { broker, .. }
            | HistoryStep::ContinueAlone(broker)
            | HistoryStep::RepairSlave(broker) => {
                self.online.contains(broker) && is_replicated(broker)
            }
            HistoryStep::Stop { broker, .. }
            | HistoryStep::Retire { broker, .. }
            | HistoryStep::SetMoveRate { broker, .. }
            | HistoryStep::Alter { only_on: Some(broker), .. }
            | HistoryStep::LengthenRetention(Some(broker))
            | HistoryStep::Drain(broker)
            | HistoryStep::Undrain(broker) => self.online.contains(broker),
            HistoryStep::LoseFirstSite { .. } => {
                self.setup.has_learners && self.stopped.is_empty() && !self.online.is_empty()
            }
            HistoryStep::RestartNameServers | HistoryStep::Wait { .. } => true,
            _ => !self.online.is_empty(),
        }
    }

    pub(crate) fn apply(&mut self, step: &HistoryStep, status: &StepStatus) {
        let is_done = *status == StepStatus::Done;
        self.just_retired = None;
        match *step {
            HistoryStep::Start { broker, released } => {
                self.stopped.remove(&broker);
                self.online.insert(broker);
                self.with_unfinalized_upgrade.extend(released.then_some(broker));
            }
            HistoryStep::Stop { broker, .. } => {
                self.online.remove(&broker);
                self.stopped.insert(broker);
            }
            HistoryStep::Decommission(broker) => {
                self.online.remove(&broker);
                self.decommissioned.insert(broker);
            }
            HistoryStep::Backup(broker) if is_done => _ = self.backed_up.insert(broker),
            HistoryStep::Backup(broker) | HistoryStep::Restore(broker) => {
                _ = self.backed_up.remove(&broker)
            }
            HistoryStep::Retire { broker, wait, .. } => {
                self.drained.insert(broker);
                self.retired.insert(broker);
                self.just_retired = (wait && is_done).then_some(broker);
            }
            HistoryStep::Drain(broker) => _ = self.drained.insert(broker),
            // A restore could bring the drain back.
            HistoryStep::Undrain(broker) if is_done && !self.backed_up.contains(&broker) => {
                self.drained.remove(&broker);
            }
            HistoryStep::Finalize => {
                self.may_be_finalized = true;
                self.with_unfinalized_upgrade
                    .retain(|broker| !is_done || self.stopped.contains(broker));
            }
            _ => {}
        }
    }
}
