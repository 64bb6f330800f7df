//! The controller of the name servers: a table that all of them agree on, so here it is one.

use super::outage::WRONG_CLOCK_MS;
use ringmq_core::elect::{Entry, Known};
use ringmq_rules::candidates::Policy;
use ringmq_rules::duties::{Duties, Duty};
use ringmq_rules::handover::weigh;
use ringmq_rules::liveness::{Beat, Presence};
use ringmq_rules::set::{BrokerSet, Command, Promise, Refused};
use ringmq_rules::table::{Order, Table, unknown};

const SET: &str = "set";

/// See the module.
pub(super) struct Register {
    pub(super) table: Table,
    presence: Presence,
    duties: Duties,
    silence_ms: u64,
    /// Commands that were carried out.
    changes: u64,
    /// No majority of the name servers is there before this time.
    pub(super) out_until_us: u64,
}

impl Register {
    pub(super) fn new(silence_ms: u64) -> Register {
        Register {
            table: Table { group: 1, ..Table::default() },
            presence: Presence::new(silence_ms, 0),
            duties: Duties::new(Policy { silence_ms, ..Policy::default() }),
            silence_ms,
            changes: 0,
            out_until_us: 0,
        }
    }

    pub(super) fn is_out(&self, now_us: u64) -> bool {
        now_us < self.out_until_us
    }

    pub(super) fn set(&self) -> Option<&BrokerSet> {
        self.table.sets.get(SET).map(|entry| &entry.set)
    }

    /// Number of the last change.
    pub(super) fn change(&self) -> u64 {
        self.table.sets.get(SET).map_or(0, |entry| entry.change)
    }

    /// Another name server leads the controller: it begins to measure times anew.
    pub(super) fn turns_over(&mut self) {
        self.duties.rest();
    }

    /// All name servers start again.
    pub(super) fn restarts(&mut self, now_ms: u64, loses_disks: bool) {
        self.presence = Presence::new(self.silence_ms, now_ms);
        self.duties.rest();
        if loses_disks {
            self.table.sets.clear();
            self.table.group += 1;
        }
    }

    /// What is done instead of a command; `None`: nothing yet.
    pub(super) fn weigh(&mut self, command: Command, min: u32, now_ms: u64) -> Option<Command> {
        let Some(entry) = self.table.sets.get(SET) else { return Some(command) };
        weigh((SET, &entry.set), &mut self.presence, (command, min), now_ms)
    }

    /// Whether it takes a log for an old copy.
    pub(super) fn is_outdated(&self, promise: &Promise) -> bool {
        let set = self.set();
        set.is_some_and(|set| self.presence.is_outdated(SET, set, &[promise.length]))
    }

    /// Carries out a command, as the name servers' leader does.
    pub(super) fn give(&mut self, mut command: Command, now_ms: u64) -> Result<Entry, Refused> {
        if let Command::Promise { promise, .. } = &mut command {
            promise.outdated = self.is_outdated(promise);
        }
        let order = Order { set: SET.to_owned(), command };
        let changes = self.table.decide(&order)?.is_some();
        let sender = match &order.command {
            Command::Register(broker) => Some((broker.number, broker.id)),
            Command::Promise { number, promise, .. } => Some((*number, promise.id)),
            _ => None,
        };
        if let Some((number, id)) = sender {
            self.presence.touch(SET, number, id, now_ms);
        }
        if changes {
            self.changes += 1;
            self.table.apply(self.changes, &order)?;
        }
        self.entry().ok_or_else(|| unknown(SET))
    }

    /// Takes a sign of life.
    pub(super) fn beat(&mut self, number: u32, beat: Beat, now_ms: u64) -> Result<(), Refused> {
        let replica = self.set().and_then(|set| set.replicas.get(&number));
        if replica.is_none_or(|replica| (replica.id, replica.run) != (beat.id, beat.run)) {
            return Err(unknown(SET));
        }
        self.presence.beat(SET, number, beat, now_ms);
        Ok(())
    }

    /// Begins and ends elections.
    pub(super) fn look(&mut self, now_ms: u64) -> Result<(), String> {
        for duty in self.duties.due(&self.table, &self.presence, now_ms) {
            let (Duty::Give(order) | Duty::Doubt(_, order)) = duty;
            let before = self.set().cloned().unwrap_or_default();
            // An earlier one of the same moment may have changed what it names.
            if let Err(refused @ Refused::Impossible(_)) = self.give(order.command.clone(), now_ms)
            {
                return Err(format!("the controller wants {order:?}, and refuses it: {refused}"));
            }
            if matches!(order.command, Command::Choose { .. }) {
                self.check_clock(&before, now_ms)?;
            }
        }
        Ok(())
    }

    /// A new master has no wrong clock, unless no other member had a disk.
    fn check_clock(&self, before: &BrokerSet, now_ms: u64) -> Result<(), String> {
        let Some(master) = self.set().and_then(|set| set.master) else { return Ok(()) };
        let last = self.presence.last(SET, master.number, now_ms);
        let ahead_ms = last.and_then(|(_, beat)| beat.clock_ahead_ms).unwrap_or(0);
        let has_others = before.in_sync.iter().any(|(number, member)| {
            *number != master.number
                && before.replicas.get(number).is_some_and(|r| r.id == member.id)
        });
        // Its clock may have gone wrong after it was named.
        let was_named = before.election.as_ref().is_some_and(|e| e.wanted == Some(master.number));
        match ahead_ms > WRONG_CLOCK_MS / 2 && has_others && !was_named {
            true => Err(format!("{master:?} is elected with a clock that is {ahead_ms} ms ahead")),
            false => Ok(()),
        }
    }

    /// What brokers are told.
    pub(super) fn entry(&self) -> Option<Entry> {
        let set = self.set()?;
        let known = |(number, replica): (&u32, &ringmq_rules::set::Replica)| {
            let member = set.in_sync.get(number).map(|member| member.id);
            Known {
                replica: *number,
                id: replica.id,
                address: replica.address.clone(),
                in_sync: member == Some(replica.id),
                other_disk: member.is_some_and(|id| id != replica.id),
                votes: replica.votes,
            }
        };
        let election = set.election.as_ref();
        Some(Entry {
            group: self.table.group,
            change: self.change(),
            epoch: set.epoch,
            version: set.version,
            master: set.master.map_or(0, |master| master.number),
            master_run: set.master.map_or(0, |master| master.run),
            loss_accepted: set.loss_accepted,
            loss_epoch: set.loss_epoch,
            electing: election.map_or(0, |election| election.epoch),
            everyone: election.is_some_and(|election| election.accept_loss),
            is_disputed: !set.rivals.is_empty(),
            replicas: set.replicas.iter().map(known).collect(),
        })
    }
}
