//! State transitions of a replica set: each command is applied or rejected, without I/O or a clock.
//!
//! Invariants:
//! - only a member of the in-sync set is elected, unless an operator accepts a loss;
//! - epochs and versions only rise, and one command raises each by one step at most, except for
//!   epochs that began without the controller;
//! - while an epoch is being assigned, the in-sync set does not change;
//! - the in-sync set is never empty again once it had a member;
//! - a rejected command changes nothing.

use crate::replica_set::{
    CommandRejection, ControllerCommand, EPOCHS_MAX, ElectedMaster, ElectionPromise, InSyncMember,
    MasterElection, RegisteredReplica, ReplicaNumber, ReplicaRegistration, ReplicaSetState,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of replicas in a replica set.
pub const REPLICAS_MAX: usize = 16;

impl ReplicaSetState {
    /// Applies a command, or rejects it.
    ///
    /// # Panics
    /// If the command broke an invariant: that is a bug of the rules, whatever the command.
    pub fn apply(&mut self, command: &ControllerCommand) -> Result<(), CommandRejection> {
        let epoch = self.epoch;
        let version = self.version;
        let had_members = !self.in_sync.is_empty();
        let is_ahead =
            |set: &ReplicaSetState| set.election.as_ref().is_none_or(|e| e.epoch > set.epoch);
        let was_ahead = is_ahead(self);
        let applied = self.execute(command);
        assert!(self.epoch >= epoch && self.version >= version, "epochs and versions only rise");
        assert!(!had_members || !self.in_sync.is_empty(), "the in-sync set keeps a member");
        assert!(!was_ahead || is_ahead(self), "an election assigns a new epoch");
        if let (ControllerCommand::Choose { .. }, Ok(())) = (command, &applied) {
            let is_member = self.master.is_some_and(|m| self.in_sync.contains_key(&m.number));
            assert!(is_member, "a new master is in sync");
        }
        applied
    }

    fn execute(&mut self, command: &ControllerCommand) -> Result<(), CommandRejection> {
        match command {
            ControllerCommand::Register(registration) => self.register(registration),
            ControllerCommand::Change { epoch, version, number, id, add } => {
                self.check_master_command(*epoch, *version)?;
                if *add { self.add_in_sync(*number, *id) } else { self.remove_in_sync(*number) }
            }
            ControllerCommand::Reached { epoch, version, numbers, watermarks } => {
                self.check_master_command(*epoch, *version)?;
                for (_, member) in self.in_sync.iter_mut().filter(|(n, _)| numbers.contains(n)) {
                    member.epoch = *epoch;
                }
                self.watermarks.resize(self.watermarks.len().max(watermarks.len()), 0);
                for (recorded, watermark) in self.watermarks.iter_mut().zip(watermarks) {
                    *recorded = (*recorded).max(*watermark);
                }
                Ok(())
            }
            ControllerCommand::Call { epoch, version, forbids_loss: true, .. } => {
                self.check_epoch_and_version(*epoch, *version)?;
                if let Some(election) = &mut self.election {
                    (election.accept_loss, election.wanted) = (false, None);
                }
                Ok(())
            }
            ControllerCommand::Call { epoch, version, leaving, is_cut_off, .. } => {
                self.check_epoch_and_version(*epoch, *version)?;
                self.call_election(*leaving, *is_cut_off)
            }
            ControllerCommand::FailOver { epoch, version, to, accept_loss } => {
                self.check_epoch_and_version(*epoch, *version)?;
                self.fail_over(*to, *accept_loss)
            }
            ControllerCommand::Promise { epoch, number, promise } => {
                self.record_promise(*epoch, *number, promise)
            }
            ControllerCommand::Choose { epoch, present } => self.elect_master(*epoch, present),
            ControllerCommand::Alone { epoch, led, number, id, run } => {
                self.accept_self_assigned_epoch(*epoch, *led, *number, *id, *run)
            }
            ControllerCommand::Settle { epoch } => {
                self.check_epoch_and_version(*epoch, self.version)?;
                self.settled = true;
                Ok(())
            }
            ControllerCommand::Forget { number: Some(number) } => self.forget_replica(*number),
            // `ControllerTable::apply` removes the replica set.
            ControllerCommand::Forget { number: None } => Ok(()),
        }
    }

    /// Whether this replica's promise counts in an election: it is an in-sync member, on its
    /// recorded disk, and that disk is not a stale copy.
    pub fn is_valid_promise(&self, number: ReplicaNumber, promise: &ElectionPromise) -> bool {
        let known = self.in_sync.get(&number);
        let is_known = |m: &InSyncMember| m.id == promise.id && promise.log_epoch >= m.epoch;
        known.is_some_and(is_known) && !promise.outdated
    }

    /// Whether this member has registered with another disk than the one that is in sync.
    pub(crate) fn has_lost_disk(&self, number: ReplicaNumber) -> bool {
        let known = self.in_sync.get(&number).zip(self.replicas.get(&number));
        known.is_some_and(|(member, replica)| member.id != replica.id)
    }

    fn check_epoch_and_version(&self, epoch: u32, version: u64) -> Result<(), CommandRejection> {
        if (epoch, version) == (self.epoch, self.version) {
            return Ok(());
        }
        let now_epoch = self.epoch;
        let now_version = self.version;
        Err(CommandRejection::Outdated { epoch, version, now_epoch, now_version })
    }

    /// Checks a command that only the master may send, and not during an election or a dispute.
    fn check_master_command(&self, epoch: u32, version: u64) -> Result<(), CommandRejection> {
        self.check_undisputed()?;
        if let Some(election) = &self.election {
            return Err(CommandRejection::Electing(election.epoch));
        }
        self.check_epoch_and_version(epoch, version)
    }

    fn check_undisputed(&self) -> Result<(), CommandRejection> {
        if self.rivals.is_empty() {
            Ok(())
        } else {
            Err(CommandRejection::Disputed(self.rivals.clone()))
        }
    }

    fn register(&mut self, broker: &ReplicaRegistration) -> Result<(), CommandRejection> {
        let number = broker.number;
        if broker.seen.max(broker.leads) >= EPOCHS_MAX {
            let text =
                format!("epochs stay below {EPOCHS_MAX}, but replica {number} has seen more");
            return Err(CommandRejection::Impossible(text));
        }
        if !self.replicas.contains_key(&number) && self.replicas.len() >= REPLICAS_MAX {
            let text = format!("the replica set has {REPLICAS_MAX} replicas; that is the limit");
            return Err(CommandRejection::Impossible(text));
        }
        // Only a master with messages of its own starts a dispute. An empty one becomes a slave,
        // and so does a known replica, or a former master that has taken part in elections.
        let is_known = self.replicas.get(&number).is_some_and(|known| known.id == broker.id);
        let has_own_log = broker.log_epoch > 0 && broker.roster.len() <= 1;
        let has_claim = broker.leads > 0 || (broker.claims && has_own_log);
        let is_member = self.in_sync.get(&number).is_some_and(|member| member.id == broker.id);
        if has_claim && !is_known && !self.in_sync.is_empty() && !self.settled {
            self.record_rival_master(broker)?;
        }
        let replica = RegisteredReplica {
            id: broker.id,
            run: broker.run,
            address: broker.address.clone(),
            cluster: broker.cluster.clone(),
            seen: broker.seen.max(broker.leads),
            votes: broker.votes,
        };
        let before = self.replicas.insert(number, replica);
        let restarted = before.is_none_or(|b| (b.id, b.run) != (broker.id, broker.run));
        if !self.rivals.is_empty() {
            return Ok(());
        }
        let is_recovering = self.election.as_ref().is_some_and(|election| election.is_recovery);
        if is_recovering || self.in_sync.is_empty() && broker.leads == 0 && broker.roster.len() > 1
        {
            self.recover_lost_entry(broker);
        } else if self.in_sync.is_empty() {
            if (broker.claims || broker.leads > 0) && broker.votes {
                self.adopt_first_master(broker);
                self.elect_if_later_epoch_promised();
            }
            return Ok(());
        } else if !is_known && broker.seen > broker.begun {
            self.elect_if_later_epoch_promised();
        }
        let master_restarted =
            self.master.is_some_and(|m| m.number == number && m.run != broker.run);
        if master_restarted && is_member {
            self.begin_election();
        }
        if let Some(election) = self.election.as_mut().filter(|_| restarted) {
            // After a restart its log may be shorter, and it is eligible again.
            election.promises.remove(&number);
            election.leaving = election.leaving.filter(|leaving| *leaving != number);
        }
        self.raise_election_epoch(broker);
        Ok(())
    }

    /// Initializes the replica set from the first master that registers.
    fn adopt_first_master(&mut self, broker: &ReplicaRegistration) {
        let member = InSyncMember { id: broker.id, epoch: broker.log_epoch };
        self.in_sync = BTreeMap::from([(broker.number, member)]);
        self.version += 1;
        if broker.leads > 0 {
            self.epoch = self.epoch.max(broker.leads);
            self.master = Some(ElectedMaster { number: broker.number, run: broker.run });
        } else {
            self.epoch = self.epoch.max(broker.seen);
            self.begin_election();
        }
        // An operator may have begun an election before any master had registered.
        if let Some(election) = self.election.as_mut().filter(|e| e.epoch <= self.epoch) {
            election.epoch = self.epoch + 1;
            election.promises.clear();
        }
    }

    /// Replicas may have promised a later epoch to a controller that has lost its entry since. They do
    /// not follow the adopted master, so it needs a new epoch.
    fn elect_if_later_epoch_promised(&mut self) {
        let Some(master) = self.master else { return };
        if self.replicas.iter().any(|(n, replica)| *n != master.number && replica.seen > self.epoch)
        {
            self.begin_election();
        }
    }

    /// Rebuilds a replica set whose entry the controller has lost. Any replica may have the newest
    /// log, so all count as in sync until a master that is still running registers.
    fn recover_lost_entry(&mut self, broker: &ReplicaRegistration) {
        let is_master = broker.leads > 0 && broker.leads >= self.epoch && !broker.roster.is_empty();
        if is_master {
            self.in_sync.clear();
        }
        let roster = broker.roster.iter().filter(|_| !is_master);
        for number in roster.chain([&broker.number]) {
            // An empty disk counts as a lost one.
            let has_log = self.replicas.get(number).filter(|replica| replica.seen > 0);
            let id = has_log.map_or(0, |replica| replica.id);
            let is_known = self.in_sync.get(number).is_some_and(|member| member.id != 0);
            if !is_known && (id != 0 || self.in_sync.len() < REPLICAS_MAX) {
                self.in_sync.insert(*number, InSyncMember { id, epoch: 0 });
            }
        }
        self.epoch = self.epoch.max(broker.begun);
        self.settled = true;
        self.begin_election().is_recovery = !is_master;
    }

    /// Records that a second master claims a replica set that was just adopted.
    fn record_rival_master(
        &mut self,
        broker: &ReplicaRegistration,
    ) -> Result<(), CommandRejection> {
        if let Some(known) = self.replicas.get(&broker.number).filter(|r| r.id != broker.id) {
            let ReplicaRegistration { number, address, .. } = broker;
            let text = format!(
                "replica {number} of this replica set is the broker at {}: give the one at \
                 {address} another broker_id, or another name",
                known.address
            );
            return Err(CommandRejection::Impossible(text));
        }
        let first = self.master.map(|master| master.number);
        self.rivals.extend(first.or_else(|| self.in_sync.keys().next().copied()));
        self.rivals.insert(broker.number);
        self.master = None;
        self.election = None;
        Ok(())
    }

    fn add_in_sync(&mut self, number: ReplicaNumber, id: u64) -> Result<(), CommandRejection> {
        let Some(replica) = self.replicas.get(&number).filter(|replica| replica.id == id) else {
            let text = format!("replica {number} with id {id:016x} has not registered");
            return Err(CommandRejection::Unknown(text));
        };
        if !replica.votes {
            let text = format!("replica {number} has replica_votes = false: it is never in sync");
            return Err(CommandRejection::Impossible(text));
        }
        if self.in_sync.contains_key(&number) {
            let text = format!("replica {number} is in the in-sync set already: remove it first");
            return Err(CommandRejection::Impossible(text));
        }
        self.in_sync.insert(number, InSyncMember { id, epoch: self.epoch });
        self.version += 1;
        Ok(())
    }

    fn remove_in_sync(&mut self, number: ReplicaNumber) -> Result<(), CommandRejection> {
        if self.master.is_some_and(|master| master.number == number) {
            let text = format!("replica {number} is the master, which is always in sync");
            return Err(CommandRejection::Impossible(text));
        }
        if self.in_sync.remove(&number).is_none() {
            let text = format!("replica {number} is not in the in-sync set");
            return Err(CommandRejection::Unknown(text));
        }
        self.version += 1;
        Ok(())
    }

    /// Removes a replica. It must have left the in-sync set, whose members an election may need.
    fn forget_replica(&mut self, number: ReplicaNumber) -> Result<(), CommandRejection> {
        self.check_undisputed()?;
        if let Some(election) = &self.election {
            return Err(CommandRejection::Electing(election.epoch));
        }
        if self.in_sync.contains_key(&number) {
            let text = format!(
                "replica {number} is in sync: its master removes it from the in-sync set shortly \
                 after it goes offline"
            );
            return Err(CommandRejection::Impossible(text));
        }
        match self.replicas.remove(&number) {
            Some(_) => Ok(()),
            None => {
                Err(CommandRejection::Unknown(format!("the replica set has no replica {number}")))
            }
        }
    }

    fn call_election(
        &mut self,
        leaving: Option<ReplicaNumber>,
        is_cut_off: bool,
    ) -> Result<(), CommandRejection> {
        self.check_undisputed()?;
        if !self.in_sync.keys().any(|number| Some(*number) != leaving) {
            let text = "no other replica is in sync, so none can take over".to_owned();
            return Err(CommandRejection::Impossible(text));
        }
        // If that master has restarted since, the request is stale and the master stays eligible.
        let is_same_incarnation = |number: &ReplicaNumber| {
            let run = self.replicas.get(number).map(|replica| replica.run);
            self.master.is_some_and(|master| master.number == *number && Some(master.run) == run)
        };
        let leaving = leaving.filter(is_same_incarnation);
        let election = self.begin_election();
        election.leaving = leaving.or(election.leaving);
        election.is_cut_off |= is_cut_off;
        Ok(())
    }

    fn fail_over(
        &mut self,
        to: Option<ReplicaNumber>,
        accept_loss: bool,
    ) -> Result<(), CommandRejection> {
        if let Some(unknown) = to.filter(|to| !self.replicas.contains_key(to)) {
            return Err(CommandRejection::Unknown(format!(
                "the replica set has no replica {unknown}"
            )));
        }
        if !self.rivals.is_empty() {
            let Some(to) = to.filter(|to| self.rivals.contains(to)) else {
                return self.check_undisputed();
            };
            let id = self.replicas[&to].id;
            self.in_sync = BTreeMap::from([(to, InSyncMember { id, epoch: 0 })]);
            self.version += 1;
            self.rivals.clear();
            self.settled = true;
            self.watermarks.clear();
            let epoch = self.begin_election().epoch;
            self.loss_epoch = if accept_loss { epoch } else { self.loss_epoch };
            return Ok(());
        }
        let master = self.master.map(|master| master.number);
        // A replaced disk does not have the messages that made the replica in sync.
        let has_its_disk = |number: &ReplicaNumber| {
            let known = self.in_sync.get(number).zip(self.replicas.get(number));
            known.is_some_and(|(member, replica)| member.id == replica.id)
        };
        let is_master = |to: &ReplicaNumber| Some(*to) == master && has_its_disk(to);
        if self.election.is_none() && to.as_ref().is_some_and(is_master) {
            let text = format!("replica {} is already the master", to.unwrap_or_default());
            return Err(CommandRejection::Impossible(text));
        }
        let is_eligible = |number: &ReplicaNumber| match to {
            Some(to) => *number == to,
            None => self.election.is_some() || Some(*number) != master,
        };
        if !accept_loss
            && !self.in_sync.keys().any(|number| is_eligible(number) && has_its_disk(number))
        {
            let which =
                to.map_or("no other replica is".to_owned(), |to| format!("replica {to} is not"));
            let text = format!(
                "{which} in sync: wait until a replica has caught up, or add --accept-loss, which \
                 may lose acknowledged messages"
            );
            return Err(CommandRejection::Impossible(text));
        }
        // If there is no other replica, this one has other data than before, such as a restored copy.
        let has_others = self.replicas.keys().any(|number| Some(*number) != master);
        let leaving = master.filter(|_| to.is_none() && self.election.is_none() && has_others);
        let election = self.begin_election();
        election.wanted = to;
        election.leaving = leaving.or(election.leaving).filter(|leaving| Some(*leaving) != to);
        election.accept_loss |= accept_loss;
        Ok(())
    }

    /// The replica that must not win: the master being replaced, unless all other members have lost
    /// their disks since.
    pub(crate) fn replica_barred_from_winning(&self) -> Option<ReplicaNumber> {
        let leaving = self.election.as_ref()?.leaving?;
        let mut others = self.in_sync.iter().filter(|(number, _)| **number != leaving);
        let has_successor = others.any(|(number, member)| {
            self.replicas.get(number).is_none_or(|replica| replica.id == member.id)
        });
        has_successor.then_some(leaving)
    }

    /// Begins an election, unless one is in progress.
    fn begin_election(&mut self) -> &mut MasterElection {
        let seen = self.replicas.values().map(|replica| replica.seen).max().unwrap_or(0);
        let epoch = self.epoch.max(seen) + 1;
        self.election.get_or_insert_with(|| MasterElection { epoch, ..MasterElection::default() })
    }

    /// Raises the election's epoch if this broker cannot use it. A replica rejects epochs below the
    /// one it promised, and cannot be elected for one that its log already has: it began that epoch
    /// before it reached the controller.
    fn raise_election_epoch(&mut self, broker: &ReplicaRegistration) {
        let is_taken = |epoch| epoch < broker.seen || epoch <= broker.begun;
        if let Some(election) = self.election.as_mut().filter(|election| is_taken(election.epoch)) {
            election.epoch = broker.seen.max(broker.begun) + 1;
            election.promises.clear();
        }
    }

    fn record_promise(
        &mut self,
        epoch: u32,
        number: ReplicaNumber,
        promise: &ElectionPromise,
    ) -> Result<(), CommandRejection> {
        self.check_undisputed()?;
        let now_epoch = self.epoch;
        let now_version = self.version;
        let outdated =
            CommandRejection::Outdated { epoch, version: now_version, now_epoch, now_version };
        let is_member = self.in_sync.contains_key(&number);
        let is_known = self.replicas.get(&number).is_some_and(|replica| replica.id == promise.id);
        let Some(election) = self.election.as_mut().filter(|election| election.epoch == epoch)
        else {
            return Err(outdated);
        };
        if !is_known {
            let text = format!("replica {number} with id {:016x} has not registered", promise.id);
            return Err(CommandRejection::Unknown(text));
        }
        if !is_member && !election.accept_loss {
            let text = format!("replica {number} is not in sync, so it cannot be elected");
            return Err(CommandRejection::Impossible(text));
        }
        election.promises.insert(number, promise.clone());
        Ok(())
    }

    /// The winner among the `present` replicas if the election ended now, and whether it is in
    /// sync.
    pub(crate) fn winner_and_is_in_sync(
        &self,
        present: &BTreeSet<ReplicaNumber>,
    ) -> Option<(ReplicaNumber, bool)> {
        let election = self.election.as_ref()?;
        let promised = || election.promises.iter().filter(|(number, _)| present.contains(number));
        let in_sync: Vec<_> =
            promised().filter(|(n, promise)| self.is_valid_promise(**n, promise)).collect();
        // Logs without corruption first, then the latest epoch, then the longest log, then the
        // lowest number. An old epoch may have left a longer tail that was never acknowledged.
        let rank = |(number, promise): &(&ReplicaNumber, &ElectionPromise)| {
            let ElectionPromise { damaged, log_epoch, length, .. } = **promise;
            (election.wanted != Some(**number), damaged, Reverse((log_epoch, length)), **number)
        };
        let barred = self.replica_barred_from_winning();
        let is_eligible =
            |(number, _): &(&ReplicaNumber, &ElectionPromise)| barred != Some(**number);
        let best = in_sync.iter().copied().filter(is_eligible).min_by_key(rank);
        let lossy =
            || promised().filter(is_eligible).min_by_key(rank).filter(|_| election.accept_loss);
        // A replica that an operator names while accepting data loss takes precedence.
        let wanted = lossy().filter(|(number, _)| election.wanted == Some(**number));
        let best = best.filter(|best| wanted.is_none_or(|wanted| wanted.0 == best.0));
        best.or_else(lossy).map(|(number, _)| (*number, best.is_some()))
    }

    fn elect_master(
        &mut self,
        epoch: u32,
        present: &BTreeSet<ReplicaNumber>,
    ) -> Result<(), CommandRejection> {
        let now_epoch = self.epoch;
        let now_version = self.version;
        let Some(election) = self.election.as_ref().filter(|election| election.epoch == epoch)
        else {
            return Err(CommandRejection::Outdated {
                epoch,
                version: now_version,
                now_epoch,
                now_version,
            });
        };
        let Some((number, is_member)) = self.winner_and_is_in_sync(present) else {
            let text = format!("no replica that can be the master of epoch {epoch} is connected");
            return Err(CommandRejection::Impossible(text));
        };
        let Some(run) = self.replicas.get(&number).map(|replica| replica.run) else {
            return Err(CommandRejection::Unknown(format!(
                "the replica set has no replica {number}"
            )));
        };
        let ElectionPromise { log_epoch, restarted, .. } = election.promises[&number];
        let stays = |(n, promise): &(&ReplicaNumber, &ElectionPromise)| {
            **n == number || is_member && present.contains(n) && self.is_valid_promise(**n, promise)
        };
        // The others truncate what the new master does not have, so their last epoch may fall.
        let epoch_of = |member: ReplicaNumber| if member == number { log_epoch } else { 0 };
        let members = election.promises.iter().filter(stays);
        let members =
            members.map(|(n, p)| (*n, InSyncMember { id: p.id, epoch: epoch_of(*n) })).collect();
        if election.accept_loss && (restarted || !is_member || election.is_recovery) {
            (self.loss_epoch, self.watermarks) = (epoch, Vec::new());
        }
        self.in_sync = members;
        self.loss_accepted = !is_member;
        self.master = Some(ElectedMaster { number, run });
        self.epoch = epoch;
        self.version += 1;
        self.election = None;
        Ok(())
    }

    fn accept_self_assigned_epoch(
        &mut self,
        epoch: u32,
        new_epoch: u32,
        number: ReplicaNumber,
        id: u64,
        incarnation: u64,
    ) -> Result<(), CommandRejection> {
        self.check_undisputed()?;
        self.check_epoch_and_version(epoch, self.version)?;
        let is_master = self.master.is_some_and(|master| master.number == number);
        let is_member = self.in_sync.get(&number).is_some_and(|member| member.id == id);
        if !is_master || !is_member || new_epoch <= epoch || new_epoch >= EPOCHS_MAX {
            let text =
                format!("replica {number} cannot have been the sole master of epoch {new_epoch}");
            return Err(CommandRejection::Impossible(text));
        }
        self.in_sync = BTreeMap::from([(number, InSyncMember { id, epoch: new_epoch })]);
        self.master = Some(ElectedMaster { number, run: incarnation });
        self.epoch = new_epoch;
        self.version += 1;
        self.election = None;
        self.settled = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
