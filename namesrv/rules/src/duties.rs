//! What the leader of the controller has to do: when an election begins and when it ends. No I/O;
//! each call gets the time.

use crate::liveness::{Beat, Opinion, Presence};
use crate::set::{BrokerSet, Command, Master, Member, Number, Promise};
use crate::table::{Order, Table};
use std::collections::{BTreeMap, BTreeSet};

/// A second master can dispute the adoption of a set for this long. Brokers that start together
/// find a name server within it.
const DISPUTE_MS: u64 = 3_000;

/// An elected broker may be silent for this long before it leads.
const START_MS: u64 = 5_000;

/// Something to do for a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Duty {
    /// Give this command.
    Give(Order),
    /// The master is silent. If a majority of the name servers agrees, give this command.
    Doubt(Master, Order),
}

/// See the module.
#[derive(Debug)]
pub struct Duties {
    silence_ms: u64,
    return_wait_ms: u64,
    /// When a replica that can lead was first seen in the election for this epoch.
    candidates: BTreeMap<String, (u32, u64)>,
    /// Since when the leader has known an adopted set.
    adopted: BTreeMap<String, u64>,
}

impl Duties {
    /// If all members of a set died, an election waits for the others for `return_wait_ms`.
    pub fn new(silence_ms: u64, return_wait_ms: u64) -> Duties {
        let (candidates, adopted) = (BTreeMap::new(), BTreeMap::new());
        Duties { silence_ms, return_wait_ms, candidates, adopted }
    }

    /// Forgets all times, because this name server does not lead.
    pub fn rest(&mut self) {
        self.candidates.clear();
        self.adopted.clear();
    }

    /// Returns what is to be done now.
    pub fn due(&mut self, table: &Table, presence: &Presence, now_ms: u64) -> Vec<Duty> {
        let mut due = Vec::new();
        for (name, entry) in table.sets.iter().filter(|(_, entry)| entry.set.rivals.is_empty()) {
            let view = View { name, set: &entry.set, presence, now_ms };
            let give = |command| Duty::Give(Order { set: name.clone(), command });
            due.extend(view.reported().map(give));
            due.extend(self.settle(&view).map(give));
            if entry.set.election.is_some() {
                due.extend(self.end_election(&view).map(give));
            } else {
                self.candidates.remove(name);
                due.extend(view.doubt());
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

    /// Ends an election as soon as nobody better can be expected.
    fn end_election(&mut self, view: &View<'_>) -> Option<Command> {
        let View { name, set, now_ms, .. } = *view;
        let election = set.election.as_ref()?;
        let promised =
            || election.promises.iter().filter(|(n, promise)| view.is_here(**n, promise.id));
        let barred = set.barred();
        let can_lead = |(number, promise): &(&Number, &Promise)| {
            let counts = set.counts(**number, promise) || election.accept_loss;
            counts && barred != Some(**number)
        };
        if !promised().any(|candidate| can_lead(&candidate)) {
            self.candidates.remove(name);
            return None;
        }
        let first = self.candidates.entry(name.to_owned()).or_insert((election.epoch, now_ms));
        if first.0 != election.epoch {
            *first = (election.epoch, now_ms);
        }
        let waited_ms = now_ms.saturating_sub(first.1);
        let has_promised = |number: &Number| promised().any(|(promised, _)| promised == number);
        let is_complete = set.in_sync.keys().all(has_promised);
        // Members that are connected are asked at this moment. One that leaves may have no disk.
        let is_asked = |(number, member): (&Number, &Member)| {
            let stays = barred != Some(*number);
            stays && view.is_here(*number, member.id) && !has_promised(number)
        };
        let are_asked = set.in_sync.iter().any(is_asked);
        let is_wanted = election.wanted.is_some_and(|wanted| !has_promised(&wanted));
        let all_crashed = promised().filter(can_lead).all(|(_, promise)| promise.crashed);
        let needs_loss = !promised().any(|(number, promise)| set.counts(*number, promise));
        let wait_ms = if is_complete && !is_wanted {
            0
        } else if all_crashed && !election.accept_loss {
            self.return_wait_ms
        } else if are_asked || is_wanted || needs_loss {
            self.silence_ms
        } else {
            0
        };
        let present: BTreeSet<Number> = promised().map(|(number, _)| *number).collect();
        (waited_ms >= wait_ms).then_some(Command::Choose { epoch: election.epoch, present })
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

    /// What follows from the master's last sign of life.
    fn reported(&self) -> Option<Command> {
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
        let is_due = beat.leads == epoch && self.set.election.is_none() && !numbers.is_empty();
        is_due.then_some(Command::Reached { epoch, version, numbers })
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
            is_it && beat.leads < self.set.epoch && idle_ms < START_MS
        };
        if last.is_some_and(is_starting) {
            return None;
        }
        if opinion != Opinion::Silent || !others().any(|(number, m)| self.is_here(*number, m.id)) {
            return None;
        }
        let BrokerSet { epoch, version, .. } = *self.set;
        let command = Command::Call { epoch, version, leaving: None };
        Some(Duty::Doubt(master, Order { set: self.name.to_owned(), command }))
    }
}

#[cfg(test)]
mod tests;
