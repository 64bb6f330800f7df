//! Tracks the master of each epoch. A deposed master may keep running for a while, but must not
//! respond on its own authority.

use super::super::ReplicaSimulation;
use crate::{CheckResult, violation};
use ringmq_core::interface::Input;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;

/// The master of each epoch, and each broker's promised epoch.
#[derive(Debug, Default)]
pub(super) struct LeadershipHistory {
    /// The broker incarnation that was master in each epoch.
    master_incarnation_by_epoch: BTreeMap<u32, u64>,
    /// The epoch that each broker promised the controller.
    pub(super) promised_epoch_by_broker: BTreeMap<usize, u32>,
}

impl ReplicaSimulation {
    /// Checks that a serving master is the only one of its epoch. Returns whether it has been
    /// deposed.
    pub(in super::super) fn check_master_epoch(&mut self, master: usize) -> CheckResult<bool> {
        let incarnation = self.brokers[master].incarnation;
        let Some(elections) = &mut self.elections else { return Ok(false) };
        let epoch =
            self.brokers[master].host.core.as_ref().map_or(0, |core| core.controller_view().epoch);
        let masters = &mut elections.leadership.master_incarnation_by_epoch;
        let last = masters.last_key_value().map_or(0, |(epoch, _)| *epoch);
        match masters.insert(epoch, incarnation) {
            Some(other) if other != incarnation => {
                return violation(format!(
                    "broker {master} answers in epoch {epoch}, and so did another master"
                ));
            }
            None if epoch > last => {
                if elections.controller.unplanned_epoch > last {
                    self.record_master_loss(self.last_master);
                }
                self.record_new_master(master, epoch)?;
            }
            _ => {}
        }
        Ok(epoch < last)
    }

    /// Checks that a slave acknowledges nothing to a master below its promised epoch.
    pub(in super::super) fn check_promise(
        &self,
        slave: usize,
        link: u64,
        bytes: &[u8],
    ) -> CheckResult {
        let Some(elections) = &self.elections else { return Ok(()) };
        let Some(promised) = elections.leadership.promised_epoch_by_broker.get(&slave) else {
            return Ok(());
        };
        let header = frame::parse_header(bytes, u32::MAX).ok().flatten();
        let acknowledges =
            header.is_some_and(|header| header.opcode() == Some(Opcode::ReplicateFetch));
        let master = self.links.get(&link).map(|link| &self.brokers[link.master]);
        let core =
            master.filter(|master| master.is_master()).and_then(|master| master.host.core.as_ref());
        match core
            .map(|core| core.controller_view().epoch)
            .filter(|epoch| acknowledges && epoch < promised)
        {
            None => Ok(()),
            Some(epoch) => violation(format!(
                "slave {slave} acknowledges to a master of epoch {epoch}, and has promised epoch {promised}"
            )),
        }
    }

    fn record_new_master(&mut self, master: usize, epoch: u32) -> CheckResult {
        self.trace(|| format!("broker {master} leads epoch {epoch}"));
        let is_other_master = |other: &usize| *other != master && self.brokers[*other].is_master();
        let others: Vec<usize> = (0..self.brokers.len()).filter(is_other_master).collect();
        for other in &others {
            self.record_master_end(*other)?;
        }
        self.master = master;
        self.check_new_master_log(master)?;
        others.into_iter().try_for_each(|other| self.check_deposed_master_rejects(other, master))
    }

    /// Checks that a slave's request gives a deposed master no lease.
    pub(in super::super) fn check_deposed_master(&mut self, old: usize) -> CheckResult {
        let master = self.master;
        // A master that has not served yet may be the successor.
        let both_are_masters =
            self.brokers[old].has_served_as_master && self.brokers[master].is_master();
        match self.elections.is_some()
            && old != master
            && self.brokers[old].is_master()
            && both_are_masters
        {
            true => self.check_deposed_master_rejects(old, master),
            false => Ok(()),
        }
    }

    /// Checks that a deposed master rejects requests that need a lease.
    fn check_deposed_master_rejects(&mut self, old: usize, master: usize) -> CheckResult {
        // Tick first, because the actions that follow from the probe are discarded.
        self.process_input(old, Input::Tick)?;
        let request = self.requests.leave_group(0, "nobody", 1);
        let Some(bytes) = self.brokers[old].probe(self.now_us, &request.bytes) else {
            return Ok(());
        };
        let response = frame::parse(&bytes, u32::MAX).expect("an answer").expect("a whole one");
        match response.header.status() {
            Status::NotReady => Ok(()),
            status => violation(format!(
                "broker {old} would answer heartbeats ({status}), and broker {master} leads by now"
            )),
        }
    }
}
