//! Faults, and what operators do: they stop a master in order, or replace one that died.

use super::World;
use super::events::{Event, Happens};
use super::planted::Bug;
use crate::Verdict;
use crate::disk::{Disk, Op};
use ringmq_core::seam::Input;

impl World {
    /// One fault, and the next one later.
    pub(super) fn trouble(&mut self) -> Verdict {
        self.check_logs()?;
        if !self.troubles() {
            return Ok(());
        }
        let at_us = self.now_us + self.random.between(1, 2 * self.plan.trouble_every_us);
        self.events.at(at_us, Event::Trouble);
        self.rots()?;
        if self.troubles_elections()? {
            return Ok(());
        }
        let broker = self.random.index(self.brokers.len());
        let is_up = self.brokers[broker].core.is_some();
        let now_us = self.now_us;
        match self.random.below(11) {
            0 if is_up => {
                let kind = self.crash_kind();
                self.trace(|| format!("broker {broker} dies: {kind:?}"));
                return self.went_down(broker, kind);
            }
            1 if is_up => {
                let actions = self.random.below(200);
                self.brokers[broker].dies_in = Some(actions);
            }
            2 if is_up => {
                self.trace(|| format!("broker {broker} is told to stop"));
                self.later(broker, 1, Happens::Stops);
            }
            3 if is_up => {
                let us = *self.random.pick(&[10_000, 500_000, 3_000_000]);
                self.brokers[broker].paused_until_us = now_us + self.random.below(us);
                self.trace(|| format!("broker {broker} is paused"));
            }
            4 if self.random.percent(20) => {
                self.trace(|| "all brokers lose power".to_owned());
                for broker in 0..self.brokers.len() {
                    if self.brokers[broker].core.is_some() {
                        self.went_down(broker, crate::disk::CrashKind::PowerLoss)?;
                    }
                }
            }
            // It writes on by itself, and dies before anybody takes notice.
            10 if self.brokers[self.master].leads() => {
                self.trace(|| "the master is cut off, and dies soon".to_owned());
                for other in 0..self.brokers.len() {
                    self.cuts.insert((self.master, other), now_us + 1_000_000);
                    self.cuts.insert((other, self.master), now_us + 1_000_000);
                }
                let actions = self.random.below(400);
                self.brokers[self.master].dies_in = Some(actions);
            }
            // Delayed messages would come after the end of the run.
            5 if self.rot.is_on() => {}
            5 => self.brokers[broker].jump(self.random.between(0, 20_000) as i64 - 10_000),
            6 => {
                let links: Vec<u64> = self.links.keys().copied().collect();
                if !links.is_empty() {
                    let link = *self.random.pick(&links);
                    self.trace(|| format!("link {link} breaks"));
                    self.close_link(link, false);
                }
            }
            _ => {
                let other = self.random.index(self.brokers.len());
                let us = *self.random.pick(&[10_000, 500_000, 3_000_000]);
                let until_us = now_us + self.random.below(us);
                self.trace(|| format!("nothing gets from {broker} to {other} until {until_us}"));
                self.cuts.insert((broker, other), until_us);
            }
        }
        Ok(())
    }

    /// Some masters that are to die fail a write first, which their slaves may have. Returns whether
    /// this operation has failed.
    pub(super) fn fails_write(&mut self, broker: usize, number: u64) -> Verdict<bool> {
        let one = &mut self.brokers[broker];
        let Op::Write { write, .. } = *one.disk.op(number) else { return Ok(false) };
        if !one.leads() || one.dies_in.is_none() || !one.life.is_multiple_of(3) {
            return Ok(false);
        }
        one.has_failed = true;
        let (_, error) = one.disk.fail(number);
        self.trace(|| format!("a write of broker {broker} fails"));
        self.later(broker, 500_000, Happens::Killed);
        self.feed(broker, Input::Written { write, result: Err(error) })?;
        Ok(true)
    }

    /// A broker that is down starts again, perhaps in another role.
    pub(super) fn returns(&mut self, broker: usize) -> Verdict {
        if self.brokers[broker].core.is_some() {
            return Ok(());
        }
        if self.elections.is_some() {
            return self.returns_to_set(broker);
        }
        let heir = self.rot.heir.take_if(|heir| broker == self.master && self.fit.contains(heir));
        if broker == self.master
            && !self.fit.is_empty()
            && (heir.is_some() || self.random.percent(50))
        {
            let next = heir.unwrap_or_else(|| *self.random.pick(&self.fit));
            self.trace(|| format!("broker {next} is promoted instead of {broker}"));
            self.master = next;
            self.fit.clear();
            if self.brokers[next].core.is_some() {
                // The old master comes back first, or later.
                self.later(next, 1_000, Happens::Stops);
            }
        }
        if broker != self.master {
            self.changes_disk(broker);
        }
        self.open(broker)?;
        // A master may die again before it has served anybody. Its members may still lead.
        let (percent, most) = self.planted.dies_again();
        if broker == self.master && self.troubles() && self.random.percent(percent) {
            let actions = self.random.below(most);
            self.brokers[broker].dies_in = Some(actions);
        }
        Ok(())
    }

    /// A slave gets an empty disk, or an older copy of its own.
    pub(super) fn changes_disk(&mut self, broker: usize) {
        // Where something rots, the other disks have the only copies.
        let percent = if self.troubles() && !self.rot.is_on() { 10 } else { 0 };
        let one = &mut self.brokers[broker];
        if self.random.percent(percent) {
            let empty = Disk::new(self.plan.device, self.random.fork());
            one.taken = Some(std::mem::replace(&mut one.disk, empty));
            if !self.planted.is(Bug::EmptyIsElected) {
                one.config.replication.replica_id = self.random.number() | 1;
            }
            self.loses_disk(broker);
            self.trace(|| format!("broker {broker} has an empty disk"));
        } else if self.random.percent(percent)
            && self.may_restore(broker)
            && let Some(older) = self.brokers[broker].older.take()
        {
            let one = &mut self.brokers[broker];
            one.taken = Some(std::mem::replace(&mut one.disk, older));
            self.loses_disk(broker);
            self.trace(|| format!("broker {broker} has an older copy of its disk"));
        } else if self.random.percent(30) {
            self.brokers[broker].older = Some(self.brokers[broker].disk.clone());
        }
    }

    /// It may not lead before a master knows what it has.
    pub(super) fn loses_disk(&mut self, broker: usize) {
        if !self.planted.is(Bug::EmptyIsPromoted) {
            self.fit.retain(|fit| *fit != broker);
        }
        self.brokers[broker].is_replaced = true;
        self.brokers[broker].config.replication.settings = Default::default();
        // What it alone had as a master is gone with that disk.
        if self.elections.is_some() && self.served_by == broker {
            self.served_by = self.brokers.len();
        }
        self.has_old_disk(broker);
    }
}
