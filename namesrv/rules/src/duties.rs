//! What the leader of the controller has to do: when an election begins and when it ends. No I/O;
//! each call gets the time.

use crate::candidates::{Candidates, Policy};
use crate::liveness::{Beat, Opinion, Presence};
use crate::set::{BrokerSet, Command, Master, Member, Number};
use crate::table::{Order, Table};
use std::collections::{BTreeMap, BTreeSet};

/// A second master can dispute the adoption of a set for this long. Brokers that start together
/// find a name server within it.
const DISPUTE_MS: u64 = 3_000;

/// An elected broker may be silent for this long before it leads.
const START_MS: u64 = 5_000;

/// A new master is silent while it waits for a member that it cannot reach, for at most this long.
const FIND_MS: u64 = 2_500;

/// High watermarks are recorded at most this often.
const RECORD_MS: u64 = 1_000;

/// A master is replaced when its disk has been full for this long. Retention may free space sooner.
const FULL_MS: u64 = 2_000;

/// Something to do for a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Duty {
    /// Give this command.
    Give(Order),
    /// The master is silent. If a majority of the name servers agrees, give this command.
    Doubt(Master, Order),
}

/// The policy and the timers by which the controller's leader begins and ends elections.
#[derive(Debug)]
pub struct Duties {
    policy: Policy,
    /// Since when the election for this epoch has had a candidate, or only a master that leaves.
    candidates: BTreeMap<String, ((u32, bool), u64)>,
    /// Since when the leader has known an adopted set.
    adopted: BTreeMap<String, u64>,
    /// Since when the disk of the master has been full.
    full: BTreeMap<String, u64>,
    /// When high watermarks were recorded last, of all sets.
    recorded_ms: Option<u64>,
}

impl Duties {
    /// Of a name server that has not led yet.
    pub fn new(policy: Policy) -> Duties {
        let (candidates, adopted, full) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Duties { policy, candidates, adopted, full, recorded_ms: None }
    }

    /// Forgets all times, because this name server does not lead.
    pub fn rest(&mut self) {
        *self = Duties::new(self.policy);
    }

    /// Returns what is to be done now.
    pub fn due(&mut self, table: &Table, presence: &Presence, now_ms: u64) -> Vec<Duty> {
        let mut due = Vec::new();
        let records = self.recorded_ms.is_none_or(|at_ms| now_ms >= at_ms + RECORD_MS);
        for (name, entry) in table.sets.iter().filter(|(_, entry)| entry.set.rivals.is_empty()) {
            let view = View { name, set: &entry.set, presence, now_ms };
            let give = |command| Duty::Give(Order { set: name.clone(), command });
            let reported = view.reported(records);
            if matches!(&reported, Some(Command::Reached { watermarks, .. }) if !watermarks.is_empty())
            {
                self.recorded_ms = Some(now_ms);
            }
            due.extend(reported.map(give));
            due.extend(self.settle(&view).map(give));
            if entry.set.election.is_some() {
                due.extend(view.forbid_loss().or_else(|| self.end_election(&view)).map(give));
            } else {
                self.candidates.remove(name);
                due.extend(view.doubt().or_else(|| self.replace_full(&view).map(give)));
            }
        }
        due
    }

    fn settle(&mut self, view: &View<'_>) -> Option<Command> {
        if view.set.settled || view.set.in_sync.is_empty() {
            self.adopted.remove(view.name);
            return None;
        }
        let since_ms = *self.adopted.entry(view.name.to_owned()).or_insert(view.now_ms);
        let is_over = view.now_ms.saturating_sub(since_ms) >= DISPUTE_MS;
        is_over.then_some(Command::Settle { epoch: view.set.epoch })
    }

    /// Replaces a master whose disk is full, if a member has space and a good clock.
    fn replace_full(&mut self, view: &View<'_>) -> Option<Command> {
        let View { name, set, presence, now_ms } = *view;
        let is_full = |n: Number| presence.last(name, n, now_ms).is_some_and(|(_, b)| b.is_full);
        let is_better = |(number, member): (&Number, &Member)| {
            let skew_ms = presence.clock_skew_ms(name, set, *number).unsigned_abs();
            let is_here = view.is_here(*number, member.id);
            is_here && !is_full(*number) && skew_ms <= self.policy.clock_skew_ms_max
        };
        let master = set.master.map(|master| master.number).filter(|master| is_full(*master));
        let Some(master) = master.filter(|_| set.in_sync.iter().any(is_better)) else {
            self.full.remove(name);
            return None;
        };
        let since_ms = *self.full.entry(name.to_owned()).or_insert(now_ms);
        if now_ms.saturating_sub(since_ms) < FULL_MS {
            return None;
        }
        self.full.remove(name);
        let BrokerSet { epoch, version, .. } = *set;
        Some(Command::Call {
            epoch,
            version,
            leaving: Some(master),
            is_cut_off: false,
            forbids_loss: false,
        })
    }

    /// Ends an election as soon as nobody better can be expected.
    fn end_election(&mut self, view: &View<'_>) -> Option<Command> {
        let View { name, set, presence, now_ms } = *view;
        let election = set.election.as_ref()?;
        let candidates = Candidates::of((name, set), presence, self.policy, now_ms)?;
        let barred = set.barred();
        let best = candidates.best();
        // If nobody can take over, the master that wanted to leave goes on.
        let can_stay = |(n, promise)| barred == Some(n) && !candidates.is_surpassed(promise);
        let stays = || barred.filter(|_| candidates.counted().any(can_stay));
        // The replica that an operator names would discard what another winner lacks.
        let is_meant =
            |n: &Number| !election.accept_loss || election.wanted.is_none_or(|it| it == *n);
        let Some(winner) = best.or_else(stays).filter(is_meant) else {
            self.candidates.remove(name);
            return None;
        };
        let stage = (election.epoch, best.is_some());
        let first = self.candidates.entry(name.to_owned()).or_insert((stage, now_ms));
        if first.0 != stage {
            *first = (stage, now_ms);
        }
        let waited_ms = now_ms.saturating_sub(first.1);
        let awaited = candidates.awaited();
        // Members that are connected are asked at this moment. One that leaves may have no disk.
        let is_asked = |n: &Number| barred != Some(*n) && view.is_here(*n, set.in_sync[n].id);
        let has_promised = |wanted: Number| candidates.promised().any(|(n, _)| n == wanted);
        let is_wanted = election.wanted.is_some_and(|wanted| !has_promised(wanted));
        let mut others = candidates.counted().filter(|(number, _)| barred != Some(*number));
        let all_crashed = others.all(|(_, promise)| promise.crashed);
        let all_restarted = !candidates.has_confirmed();
        let wait_ms = if awaited.is_empty() && !is_wanted && candidates.counted().next().is_some() {
            0
        } else if !election.accept_loss && !candidates.is_certain() {
            candidates.has_majority().then_some(self.policy.return_wait_ms)?
        } else if all_crashed && !election.accept_loss {
            self.policy.return_wait_ms
        } else if awaited.iter().any(is_asked) || is_wanted || all_restarted {
            self.policy.silence_ms
        } else {
            0
        };
        if waited_ms < wait_ms {
            return None;
        }
        let present = candidates.present(winner);
        if set.winner(&present).is_some_and(|(number, _)| number == winner) {
            return Some(Command::Choose { epoch: election.epoch, present });
        }
        // The table ranks by logs alone, so it is told first whom to take.
        let BrokerSet { epoch, version, .. } = *set;
        Some(Command::FailOver {
            epoch,
            version,
            to: Some(winner),
            accept_loss: election.accept_loss,
        })
    }
}

/// One set at one moment.
#[derive(Clone, Copy)]
struct View<'a> {
    name: &'a str,
    set: &'a BrokerSet,
    presence: &'a Presence,
    now_ms: u64,
}

impl View<'_> {
    fn is_here(&self, number: Number, id: u64) -> bool {
        self.presence.is_here(self.name, number, id, self.now_ms)
    }

    /// What follows from the master's last heartbeat. `records`: high watermarks are due.
    fn reported(&self, records: bool) -> Option<Command> {
        let BrokerSet { epoch, version, .. } = *self.set;
        let number = self.set.master?.number;
        let (_, beat) = self.presence.last(self.name, number, self.now_ms)?;
        let id = self.set.in_sync.get(&number)?.id;
        if beat.id != id {
            return None;
        }
        if beat.alone && beat.leads > epoch {
            return Some(Command::Alone { epoch, led: beat.leads, number, id, run: beat.run });
        }
        let is_new =
            |number: &Number| self.set.in_sync.get(number).is_some_and(|m| m.epoch < epoch);
        let numbers: BTreeSet<_> = beat.reached.iter().copied().filter(is_new).collect();
        let recorded = |shard: usize| self.set.watermarks.get(shard).copied().unwrap_or(0);
        let has_risen = (0..).zip(&beat.watermarks).any(|(shard, end)| *end > recorded(shard));
        let is_needed = self.set.replicas.len() > self.set.in_sync.len();
        let records = records && is_needed && has_risen;
        let watermarks = if records { beat.watermarks.clone() } else { Vec::new() };
        let is_master = beat.leads == epoch && self.set.election.is_none();
        (is_master && (records || !numbers.is_empty())).then_some(Command::Reached {
            epoch,
            version,
            numbers,
            watermarks,
        })
    }

    /// Takes back an acceptance of a loss that has expired: the next replica to start must not win by it.
    fn forbid_loss(&self) -> Option<Command> {
        let is_accepted = self.set.election.as_ref()?.accept_loss;
        let BrokerSet { epoch, version, .. } = *self.set;
        let call =
            Command::Call { epoch, version, leaving: None, is_cut_off: false, forbids_loss: true };
        (is_accepted && !self.presence.accepts_loss(self.name, self.now_ms)).then_some(call)
    }

    /// Doubts a silent master, if somebody else could lead.
    fn doubt(&self) -> Option<Duty> {
        let master = self.set.master?;
        let others = || self.set.in_sync.iter().filter(|(number, _)| **number != master.number);
        let opinion = self.presence.opinion(self.name, master.number, master.run, self.now_ms);
        // One that was elected starts again first, and replays its log. Its run stays the same: another
        // one has lost the master's disk, and will not lead.
        let last = self.presence.last(self.name, master.number, self.now_ms);
        let is_starting = |(idle_ms, beat): (u64, &Beat)| {
            let is_it = [0, master.run].contains(&beat.run);
            let seeks_member = others().any(|(_, member)| member.epoch < self.set.epoch);
            let wait_ms = if seeks_member { FIND_MS } else { 0 };
            is_it && idle_ms < if beat.leads < self.set.epoch { START_MS } else { wait_ms }
        };
        if last.is_some_and(is_starting) {
            return None;
        }
        if opinion != Opinion::Silent || !others().any(|(number, m)| self.is_here(*number, m.id)) {
            return None;
        }
        let BrokerSet { epoch, version, .. } = *self.set;
        let command =
            Command::Call { epoch, version, leaving: None, is_cut_off: false, forbids_loss: false };
        Some(Duty::Doubt(master, Order { set: self.name.to_owned(), command }))
    }
}

#[cfg(test)]
mod restarts;
#[cfg(test)]
mod tests;
