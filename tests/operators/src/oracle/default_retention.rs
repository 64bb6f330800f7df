//! Which brokers may apply the short retention of their settings files, although the operator has set a
//! longer one with `config set`.

use super::JournaledStep;
use super::knowledge::BrokerKnowledge;
use crate::driver::StepStatus;
use crate::step::HistoryStep;
use crate::topology::HistoryBrokers;

#[derive(Default)]
pub(super) struct DefaultRetention {
    /// The brokers that have an override of their own.
    overridden: HistoryBrokers,
    overridden_in_backup: HistoryBrokers,
    /// The step that has set the retention for the cluster.
    cluster_step: Option<usize>,
}

impl DefaultRetention {
    pub(super) fn apply(&mut self, event: &JournaledStep<'_>) {
        let copy = |from: &HistoryBrokers, to: &mut HistoryBrokers, broker| {
            to.remove(&broker);
            to.extend(from.get(&broker));
        };
        let is_done = event.outcome.status == StepStatus::Done;
        match *event.step {
            HistoryStep::LengthenRetention(Some(broker)) if is_done => {
                _ = self.overridden.insert(broker)
            }
            HistoryStep::LengthenRetention(None) if is_done => {
                self.cluster_step = Some(event.index)
            }
            HistoryStep::Backup(broker) => {
                copy(&self.overridden, &mut self.overridden_in_backup, broker)
            }
            HistoryStep::Restore(broker) => {
                copy(&self.overridden_in_backup, &mut self.overridden, broker)
            }
            _ => {}
        }
    }

    /// The online brokers that may apply the short retention during a step.
    pub(super) fn short_on(&self, knowledge: &BrokerKnowledge) -> HistoryBrokers {
        let brokers = match self.cluster_step {
            _ if !knowledge.topology.setup.has_short_default_retention => HistoryBrokers::new(),
            Some(step) => {
                &knowledge.brokers_unaware_of_step(step)
                    & &knowledge.brokers_not_waiting_for_peers()
            }
            None => knowledge.topology.online.clone(),
        };
        &brokers - &self.overridden
    }

    /// Whether the online brokers have different retentions.
    pub(super) fn differs(&self, knowledge: &BrokerKnowledge) -> bool {
        let online = &knowledge.topology.online;
        self.cluster_step.is_none()
            && !online.is_disjoint(&self.overridden)
            && !online.is_subset(&self.overridden)
    }
}
