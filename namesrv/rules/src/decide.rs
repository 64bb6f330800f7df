//! The rules by which a broker set changes: commands in, outcome out, no I/O and no clock.
//!
//! Invariants:
//! - only a member of the in-sync set is elected, unless an operator accepts a loss;
//! - epochs and versions only rise, and one command raises each by one step at most, but for epochs
//!   that began without the controller;
//! - while an epoch is being assigned, the in-sync set does not change;
//! - the in-sync set is never empty again once it had a member;
//! - a refused command changes nothing.

use crate::set::{
    BrokerSet, Command, EPOCHS_MAX, Election, Master, Member, Number, Promise, Refused,
    Registration, Replica,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Most replicas of one set.
pub const REPLICAS_MAX: usize = 16;

impl BrokerSet {
    /// Carries out a command, or refuses it.
    ///
    /// # Panics
    /// If the command broke an invariant: that is a bug of the rules, whatever the command.
    pub fn apply(&mut self, command: &Command) -> Result<(), Refused> {
        let (epoch, version, had_members) = (self.epoch, self.version, !self.in_sync.is_empty());
        let is_ahead = |set: &BrokerSet| set.election.as_ref().is_none_or(|e| e.epoch > set.epoch);
        let was_ahead = is_ahead(self);
        let applied = self.carry_out(command);
        assert!(self.epoch >= epoch && self.version >= version, "epochs and versions only rise");
        assert!(!had_members || !self.in_sync.is_empty(), "the in-sync set keeps a member");
        assert!(!was_ahead || is_ahead(self), "an election assigns a new epoch");
        if let (Command::Choose { .. }, Ok(())) = (command, &applied) {
            let is_member = self.master.is_some_and(|m| self.in_sync.contains_key(&m.number));
            assert!(is_member, "a new master is in sync");
        }
        applied
    }

    fn carry_out(&mut self, command: &Command) -> Result<(), Refused> {
        match command {
            Command::Register(registration) => self.register(registration),
            Command::Change { epoch, version, number, id, add } => {
                self.check_master(*epoch, *version)?;
                if *add { self.add(*number, *id) } else { self.remove(*number) }
            }
            Command::Reached { epoch, version, numbers, watermarks } => {
                self.check_master(*epoch, *version)?;
                for (_, member) in self.in_sync.iter_mut().filter(|(n, _)| numbers.contains(n)) {
                    member.epoch = *epoch;
                }
                self.watermarks.resize(self.watermarks.len().max(watermarks.len()), 0);
                for (recorded, watermark) in self.watermarks.iter_mut().zip(watermarks) {
                    *recorded = (*recorded).max(*watermark);
                }
                Ok(())
            }
            Command::Call { epoch, version, forbids_loss: true, .. } => {
                self.check(*epoch, *version)?;
                if let Some(election) = &mut self.election {
                    (election.accept_loss, election.wanted) = (false, None);
                }
                Ok(())
            }
            Command::Call { epoch, version, leaving, is_cut_off, .. } => {
                self.check(*epoch, *version)?;
                self.call(*leaving, *is_cut_off)
            }
            Command::FailOver { epoch, version, to, accept_loss } => {
                self.check(*epoch, *version)?;
                self.fail_over(*to, *accept_loss)
            }
            Command::Promise { epoch, number, promise } => self.promise(*epoch, *number, promise),
            Command::Choose { epoch, present } => self.choose(*epoch, present),
            Command::Alone { epoch, led, number, id, run } => {
                self.take_over_alone(*epoch, *led, (*number, *id), *run)
            }
            Command::Settle { epoch } => {
                self.check(*epoch, self.version)?;
                self.settled = true;
                Ok(())
            }
            Command::Forget { number: Some(number) } => self.forget(*number),
            // The table removes it.
            Command::Forget { number: None } => Ok(()),
        }
    }

    /// Whether the promise of this replica counts in an election: it is a member, on the disk that
    /// the set knows, and that disk is no old copy.
    pub fn counts(&self, number: Number, promise: &Promise) -> bool {
        let known = self.in_sync.get(&number);
        let is_known = |m: &Member| m.id == promise.id && promise.log_epoch >= m.epoch;
        known.is_some_and(is_known) && !promise.outdated
    }

    /// Whether this member has registered with another disk than the one that is in sync.
    pub(crate) fn has_lost_disk(&self, number: Number) -> bool {
        let known = self.in_sync.get(&number).zip(self.replicas.get(&number));
        known.is_some_and(|(member, replica)| member.id != replica.id)
    }

    fn check(&self, epoch: u32, version: u64) -> Result<(), Refused> {
        if (epoch, version) == (self.epoch, self.version) {
            return Ok(());
        }
        let (now_epoch, now_version) = (self.epoch, self.version);
        Err(Refused::Outdated { epoch, version, now_epoch, now_version })
    }

    /// Checks a command that only the master of a quiet set may give.
    fn check_master(&self, epoch: u32, version: u64) -> Result<(), Refused> {
        self.check_rivals()?;
        if let Some(election) = &self.election {
            return Err(Refused::Electing(election.epoch));
        }
        self.check(epoch, version)
    }

    fn check_rivals(&self) -> Result<(), Refused> {
        if self.rivals.is_empty() { Ok(()) } else { Err(Refused::Disputed(self.rivals.clone())) }
    }

    fn register(&mut self, broker: &Registration) -> Result<(), Refused> {
        let number = broker.number;
        if broker.seen.max(broker.leads) >= EPOCHS_MAX {
            let text =
                format!("epochs stay below {EPOCHS_MAX}, but replica {number} has seen more");
            return Err(Refused::Impossible(text));
        }
        if !self.replicas.contains_key(&number) && self.replicas.len() >= REPLICAS_MAX {
            let text = format!("the replica set has {REPLICAS_MAX} replicas; that is the limit");
            return Err(Refused::Impossible(text));
        }
        // A master with messages of its own. An empty one follows without a dispute, and so does one
        // that the set knows, or a former master that has had elections.
        let is_known = self.replicas.get(&number).is_some_and(|known| known.id == broker.id);
        let has_own_log = broker.log_epoch > 0 && broker.roster.len() <= 1;
        let has_claim = broker.leads > 0 || (broker.claims && has_own_log);
        let is_member = self.in_sync.get(&number).is_some_and(|member| member.id == broker.id);
        if has_claim && !is_known && !self.in_sync.is_empty() && !self.settled {
            self.dispute(broker)?;
        }
        let replica = Replica {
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
            self.recover(broker);
        } else if self.in_sync.is_empty() {
            if (broker.claims || broker.leads > 0) && broker.votes {
                self.adopt(broker);
                self.end_forgotten_election();
            }
            return Ok(());
        } else if !is_known && broker.seen > broker.begun {
            self.end_forgotten_election();
        }
        let has_led = self.master.is_some_and(|m| m.number == number && m.run != broker.run);
        if has_led && is_member {
            self.begin();
        }
        if let Some(election) = self.election.as_mut().filter(|_| restarted) {
            // After a restart its log may be shorter, and it can lead again.
            election.promises.remove(&number);
            election.leaving = election.leaving.filter(|leaving| *leaving != number);
        }
        self.raise(broker);
        Ok(())
    }

    /// The first master becomes the entry of its set.
    fn adopt(&mut self, broker: &Registration) {
        let member = Member { id: broker.id, epoch: broker.log_epoch };
        self.in_sync = BTreeMap::from([(broker.number, member)]);
        self.version += 1;
        if broker.leads > 0 {
            self.epoch = self.epoch.max(broker.leads);
            self.master = Some(Master { number: broker.number, run: broker.run });
        } else {
            self.epoch = self.epoch.max(broker.seen);
            self.begin();
        }
        // An operator may have begun an election before any master had registered.
        if let Some(election) = self.election.as_mut().filter(|e| e.epoch <= self.epoch) {
            election.epoch = self.epoch + 1;
            election.promises.clear();
        }
    }

    /// Replicas may have promised a later epoch to a controller that has lost its entry since. They do
    /// not follow the adopted master, so it needs a new epoch.
    fn end_forgotten_election(&mut self) {
        let Some(master) = self.master else { return };
        if self.replicas.iter().any(|(n, replica)| *n != master.number && replica.seen > self.epoch)
        {
            self.begin();
        }
    }

    /// The controller does not know a set that had one before. Any of its replicas may have the newest
    /// log, so all count as members, until a master that is still running says otherwise.
    fn recover(&mut self, broker: &Registration) {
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
                self.in_sync.insert(*number, Member { id, epoch: 0 });
            }
        }
        self.epoch = self.epoch.max(broker.begun);
        self.settled = true;
        self.begin().is_recovery = !is_master;
    }

    /// A second master claims a set that was adopted a moment ago.
    fn dispute(&mut self, broker: &Registration) -> Result<(), Refused> {
        if let Some(known) = self.replicas.get(&broker.number).filter(|r| r.id != broker.id) {
            let Registration { number, address, .. } = broker;
            let text = format!(
                "replica {number} of this replica set is the broker at {}: give the one at \
                 {address} another broker_id, or another name",
                known.address
            );
            return Err(Refused::Impossible(text));
        }
        let first = self.master.map(|master| master.number);
        self.rivals.extend(first.or_else(|| self.in_sync.keys().next().copied()));
        self.rivals.insert(broker.number);
        self.master = None;
        self.election = None;
        Ok(())
    }

    fn add(&mut self, number: Number, id: u64) -> Result<(), Refused> {
        let Some(replica) = self.replicas.get(&number).filter(|replica| replica.id == id) else {
            let text = format!("replica {number} with id {id:016x} has not registered");
            return Err(Refused::Unknown(text));
        };
        if !replica.votes {
            let text = format!("replica {number} has replica_votes = false: it is never in sync");
            return Err(Refused::Impossible(text));
        }
        if self.in_sync.contains_key(&number) {
            let text = format!("replica {number} is in the in-sync set already: remove it first");
            return Err(Refused::Impossible(text));
        }
        self.in_sync.insert(number, Member { id, epoch: self.epoch });
        self.version += 1;
        Ok(())
    }

    fn remove(&mut self, number: Number) -> Result<(), Refused> {
        if self.master.is_some_and(|master| master.number == number) {
            let text = format!("replica {number} is the master, which is always in sync");
            return Err(Refused::Impossible(text));
        }
        if self.in_sync.remove(&number).is_none() {
            let text = format!("replica {number} is not in the in-sync set");
            return Err(Refused::Unknown(text));
        }
        self.version += 1;
        Ok(())
    }

    /// The replica must have left the in-sync set: an election may need its members.
    fn forget(&mut self, number: Number) -> Result<(), Refused> {
        self.check_rivals()?;
        if let Some(election) = &self.election {
            return Err(Refused::Electing(election.epoch));
        }
        if self.in_sync.contains_key(&number) {
            let text = format!(
                "replica {number} is in sync: its master removes it from the in-sync set shortly \
                 after it goes offline"
            );
            return Err(Refused::Impossible(text));
        }
        match self.replicas.remove(&number) {
            Some(_) => Ok(()),
            None => Err(Refused::Unknown(format!("the replica set has no replica {number}"))),
        }
    }

    fn call(&mut self, leaving: Option<Number>, is_cut_off: bool) -> Result<(), Refused> {
        self.check_rivals()?;
        if !self.in_sync.keys().any(|number| Some(*number) != leaving) {
            let text = "no other replica is in sync, so none can take over".to_owned();
            return Err(Refused::Impossible(text));
        }
        // If that master has started again meanwhile, the request is late, and it can lead.
        let is_same_run = |number: &Number| {
            let run = self.replicas.get(number).map(|replica| replica.run);
            self.master.is_some_and(|master| master.number == *number && Some(master.run) == run)
        };
        let leaving = leaving.filter(is_same_run);
        let election = self.begin();
        election.leaving = leaving.or(election.leaving);
        election.is_cut_off |= is_cut_off;
        Ok(())
    }

    fn fail_over(&mut self, to: Option<Number>, accept_loss: bool) -> Result<(), Refused> {
        if let Some(unknown) = to.filter(|to| !self.replicas.contains_key(to)) {
            return Err(Refused::Unknown(format!("the replica set has no replica {unknown}")));
        }
        if !self.rivals.is_empty() {
            let Some(to) = to.filter(|to| self.rivals.contains(to)) else {
                return self.check_rivals();
            };
            let id = self.replicas[&to].id;
            self.in_sync = BTreeMap::from([(to, Member { id, epoch: 0 })]);
            self.version += 1;
            self.rivals.clear();
            self.settled = true;
            self.watermarks.clear();
            let epoch = self.begin().epoch;
            self.loss_epoch = if accept_loss { epoch } else { self.loss_epoch };
            return Ok(());
        }
        let master = self.master.map(|master| master.number);
        // A replaced disk lacks what the set knows of it.
        let has_its_disk = |number: &Number| {
            let known = self.in_sync.get(number).zip(self.replicas.get(number));
            known.is_some_and(|(member, replica)| member.id == replica.id)
        };
        let leads = |to: &Number| Some(*to) == master && has_its_disk(to);
        if self.election.is_none() && to.as_ref().is_some_and(leads) {
            let text = format!("replica {} is already the master", to.unwrap_or_default());
            return Err(Refused::Impossible(text));
        }
        let can_lead = |number: &Number| match to {
            Some(to) => *number == to,
            None => self.election.is_some() || Some(*number) != master,
        };
        if !accept_loss
            && !self.in_sync.keys().any(|number| can_lead(number) && has_its_disk(number))
        {
            let which =
                to.map_or("no other replica is".to_owned(), |to| format!("replica {to} is not"));
            let text = format!(
                "{which} in sync: wait until a replica has caught up, or add --accept-loss, which \
                 may lose acknowledged messages"
            );
            return Err(Refused::Impossible(text));
        }
        // If there is no other replica, this one has other data than before, such as a restored copy.
        let has_others = self.replicas.keys().any(|number| Some(*number) != master);
        let leaving = master.filter(|_| to.is_none() && self.election.is_none() && has_others);
        let election = self.begin();
        election.wanted = to;
        election.leaving = leaving.or(election.leaving).filter(|leaving| Some(*leaving) != to);
        election.accept_loss |= accept_loss;
        Ok(())
    }

    /// Who is not to lead: the master that is to be replaced, unless all others have lost their disks
    /// since.
    pub(crate) fn barred(&self) -> Option<Number> {
        let leaving = self.election.as_ref()?.leaving?;
        let mut others = self.in_sync.iter().filter(|(number, _)| **number != leaving);
        let may_lead = others.any(|(number, member)| {
            self.replicas.get(number).is_none_or(|replica| replica.id == member.id)
        });
        may_lead.then_some(leaving)
    }

    /// Begins an election, unless one is under way.
    fn begin(&mut self) -> &mut Election {
        let seen = self.replicas.values().map(|replica| replica.seen).max().unwrap_or(0);
        let epoch = self.epoch.max(seen) + 1;
        self.election.get_or_insert_with(|| Election { epoch, ..Election::default() })
    }

    /// A replica refuses epochs below the one that it promised, and cannot lead one that its log has:
    /// it began that epoch before it heard of the controller. So a higher one must be assigned.
    fn raise(&mut self, broker: &Registration) {
        let is_taken = |epoch| epoch < broker.seen || epoch <= broker.begun;
        if let Some(election) = self.election.as_mut().filter(|election| is_taken(election.epoch)) {
            election.epoch = broker.seen.max(broker.begun) + 1;
            election.promises.clear();
        }
    }

    fn promise(&mut self, epoch: u32, number: Number, promise: &Promise) -> Result<(), Refused> {
        self.check_rivals()?;
        let (now_epoch, now_version) = (self.epoch, self.version);
        let outdated = Refused::Outdated { epoch, version: now_version, now_epoch, now_version };
        let is_member = self.in_sync.contains_key(&number);
        let is_known = self.replicas.get(&number).is_some_and(|replica| replica.id == promise.id);
        let Some(election) = self.election.as_mut().filter(|election| election.epoch == epoch)
        else {
            return Err(outdated);
        };
        if !is_known {
            let text = format!("replica {number} with id {:016x} has not registered", promise.id);
            return Err(Refused::Unknown(text));
        }
        if !is_member && !election.accept_loss {
            let text = format!("replica {number} is not in sync, so it cannot be elected");
            return Err(Refused::Impossible(text));
        }
        election.promises.insert(number, promise.clone());
        Ok(())
    }

    /// The replica that wins if the election ends with these, and whether it is a member.
    pub(crate) fn winner(&self, present: &BTreeSet<Number>) -> Option<(Number, bool)> {
        let election = self.election.as_ref()?;
        let promised = || election.promises.iter().filter(|(number, _)| present.contains(number));
        let in_sync: Vec<_> = promised().filter(|(n, promise)| self.counts(**n, promise)).collect();
        // Undamaged ones first, then the latest epoch, then the longest log, then the lowest number.
        // An old epoch may have left a longer tail that nobody was told of.
        let rank = |(number, promise): &(&Number, &Promise)| {
            let Promise { damaged, log_epoch, length, .. } = **promise;
            (election.wanted != Some(**number), damaged, Reverse((log_epoch, length)), **number)
        };
        let barred = self.barred();
        let can_lead = |(number, _): &(&Number, &Promise)| barred != Some(**number);
        let best = in_sync.iter().copied().filter(can_lead).min_by_key(rank);
        let lossy =
            || promised().filter(can_lead).min_by_key(rank).filter(|_| election.accept_loss);
        // An operator who names one and accepts a loss gets it.
        let wanted = lossy().filter(|(number, _)| election.wanted == Some(**number));
        let best = best.filter(|best| wanted.is_none_or(|wanted| wanted.0 == best.0));
        best.or_else(lossy).map(|(number, _)| (*number, best.is_some()))
    }

    fn choose(&mut self, epoch: u32, present: &BTreeSet<Number>) -> Result<(), Refused> {
        let (now_epoch, now_version) = (self.epoch, self.version);
        let Some(election) = self.election.as_ref().filter(|election| election.epoch == epoch)
        else {
            return Err(Refused::Outdated { epoch, version: now_version, now_epoch, now_version });
        };
        let Some((number, is_member)) = self.winner(present) else {
            let text = format!("no replica that can be the master of epoch {epoch} is connected");
            return Err(Refused::Impossible(text));
        };
        let Some(run) = self.replicas.get(&number).map(|replica| replica.run) else {
            return Err(Refused::Unknown(format!("the replica set has no replica {number}")));
        };
        let Promise { log_epoch, restarted, .. } = election.promises[&number];
        let stays = |(n, promise): &(&Number, &Promise)| {
            **n == number || is_member && present.contains(n) && self.counts(**n, promise)
        };
        // The others cut off what the new master does not have, so their last epoch may fall.
        let epoch_of = |member: Number| if member == number { log_epoch } else { 0 };
        let members = election.promises.iter().filter(stays);
        let members =
            members.map(|(n, p)| (*n, Member { id: p.id, epoch: epoch_of(*n) })).collect();
        if election.accept_loss && (restarted || !is_member || election.is_recovery) {
            (self.loss_epoch, self.watermarks) = (epoch, Vec::new());
        }
        self.in_sync = members;
        self.loss_accepted = !is_member;
        self.master = Some(Master { number, run });
        self.epoch = epoch;
        self.version += 1;
        self.election = None;
        Ok(())
    }

    fn take_over_alone(
        &mut self,
        epoch: u32,
        led: u32,
        (number, id): (Number, u64),
        run: u64,
    ) -> Result<(), Refused> {
        self.check_rivals()?;
        self.check(epoch, self.version)?;
        let is_master = self.master.is_some_and(|master| master.number == number);
        let is_member = self.in_sync.get(&number).is_some_and(|member| member.id == id);
        if !is_master || !is_member || led <= epoch || led >= EPOCHS_MAX {
            let text = format!("replica {number} cannot have been the sole master of epoch {led}");
            return Err(Refused::Impossible(text));
        }
        self.in_sync = BTreeMap::from([(number, Member { id, epoch: led })]);
        self.master = Some(Master { number, run });
        self.epoch = led;
        self.version += 1;
        self.election = None;
        self.settled = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
