//! Which brokers exist and run, as the steps so far imply, and which steps are possible next.
//!
//! While programs of the last release take part, only what that release does correctly is possible.

use crate::driver::{Setup, Status};
use crate::step::{Broker, Field, Fields, Object, SHORT_RETENTION_S, Step};
use std::collections::BTreeSet;

pub(crate) type Brokers = BTreeSet<Broker>;

#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub(crate) setup: Setup,
    pub(crate) online: Brokers,
    pub(crate) stopped: Brokers,
    pub(crate) decommissioned: Brokers,
    /// Those that may be drained.
    pub(crate) drained: Brokers,
    pub(crate) backed_up: Brokers,
    /// The last release has created their directories, and no finalization has succeeded.
    pub(crate) unfinalized: Brokers,
    may_be_finalized: bool,
    /// The step before has retired it.
    retired: Option<Broker>,
}

impl Topology {
    pub(crate) fn new(setup: &Setup) -> Topology {
        Topology { setup: setup.clone(), ..Topology::default() }
    }

    pub(crate) fn existing(&self) -> Brokers {
        &self.online | &self.stopped
    }

    pub(crate) fn is_mixed(&self) -> bool {
        self.setup.released_client
            || self.setup.released_name_server
            || !self.unfinalized.is_empty()
    }

    pub(crate) fn allows(&self, step: &Step) -> bool {
        self.is_possible(step) && (!self.is_mixed() || self.works_in_last_release(step))
    }

    fn is_possible(&self, step: &Step) -> bool {
        let is_replicated = |broker: &Broker| self.setup.replica_set == Some(*broker);
        // Otherwise the manual asks for a replica's log, or for `cluster failover --accept-loss`.
        let restarts_from_any_log = |broker| !is_replicated(broker) && !self.setup.controller;
        match step {
            Step::Start { broker, released } => {
                let is_current =
                    self.stopped.contains(broker) && !self.unfinalized.contains(broker);
                let is_too_old = *released && (is_current || self.may_be_finalized);
                !self.online.contains(broker)
                    && !self.decommissioned.contains(broker)
                    && !is_too_old
            }
            Step::Decommission(broker) => self.retired == Some(*broker) && self.online.len() > 1,
            Step::Backup(broker) => {
                self.existing().contains(broker) && restarts_from_any_log(broker)
            }
            Step::Restore(broker) => {
                self.stopped.contains(broker) && self.backed_up.contains(broker)
            }
            Step::MoveShard(broker) => self.stopped.contains(broker),
            Step::Salvage { broker, .. } => {
                self.stopped.contains(broker)
                    && self.setup.shards[usize::from(broker.0)] > 1
                    && restarts_from_any_log(broker)
            }
            Step::Forget(broker) => {
                self.stopped.contains(broker) && !is_replicated(broker)
                    || self.decommissioned.contains(broker)
            }
            Step::Failover(broker) | Step::ContinueAlone(broker) | Step::RepairSlave(broker) => {
                self.online.contains(broker) && is_replicated(broker)
            }
            Step::Stop { broker, .. }
            | Step::Retire { broker, .. }
            | Step::SetMoveRate { broker, .. }
            | Step::Alter { only_on: Some(broker), .. }
            | Step::Drain(broker)
            | Step::Undrain(broker) => self.online.contains(broker),
            Step::RestartNameServers | Step::Wait { .. } => true,
            _ => !self.online.is_empty(),
        }
    }

    fn works_in_last_release(&self, step: &Step) -> bool {
        let has_witness = |broker: &Broker| {
            self.online.iter().any(|other| other != broker && !self.drained.contains(other))
        };
        let expires = |fields: &Fields| {
            fields.contains(&(Field::Retention, SHORT_RETENTION_S))
                || fields.iter().any(|(field, _)| *field == Field::RetentionBytes)
        };
        match step {
            // A broker that starts must find another that has every change.
            Step::Stop { broker, .. } | Step::Drain(broker) | Step::Retire { broker, .. } => {
                has_witness(broker)
            }
            Step::Create { fields, .. } => !expires(fields),
            Step::Alter { fields, only_on, .. } => {
                fields.len() == 1 && only_on.is_none() && !expires(fields)
            }
            // Its brokers each create a group on first use. One that stops before they have agreed keeps it.
            Step::Delete { object: Object::Group(_), .. } => {
                self.stopped.is_disjoint(&self.unfinalized)
            }
            Step::Backup(_) | Step::Restore(_) | Step::Salvage { .. } => false,
            _ => true,
        }
    }

    pub(crate) fn apply(&mut self, step: &Step, status: &Status) {
        let is_done = *status == Status::Done;
        self.retired = None;
        match *step {
            Step::Start { broker, released } => {
                self.stopped.remove(&broker);
                self.online.insert(broker);
                self.unfinalized.extend(released.then_some(broker));
            }
            Step::Stop { broker, .. } => {
                self.online.remove(&broker);
                self.stopped.insert(broker);
            }
            Step::Decommission(broker) => {
                self.online.remove(&broker);
                self.decommissioned.insert(broker);
            }
            Step::Backup(broker) if is_done => _ = self.backed_up.insert(broker),
            Step::Backup(broker) | Step::Restore(broker) => _ = self.backed_up.remove(&broker),
            Step::RestartNameServers => self.setup.released_name_server = false,
            Step::Retire { broker, wait, .. } => {
                self.drained.insert(broker);
                self.retired = (wait && is_done).then_some(broker);
            }
            Step::Drain(broker) => _ = self.drained.insert(broker),
            // A restore could bring the drain back.
            Step::Undrain(broker) if is_done && !self.backed_up.contains(&broker) => {
                self.drained.remove(&broker);
            }
            Step::Finalize => {
                self.may_be_finalized = true;
                self.unfinalized.retain(|broker| !is_done || self.stopped.contains(broker));
            }
            _ => {}
        }
    }
}
