//! What happens to a set with a controller, and not to others.

use super::super::World;
use super::disk_id;
use super::outage::is_governed;
use crate::Verdict;
use ringmq_core::elect::Next;
use ringmq_rules::set::Command;

impl World {
    /// A fault between brokers and controller. Returns false if there is none, or it is none of these.
    pub(in super::super) fn troubles_elections(&mut self) -> Verdict<bool> {
        if self.elections.is_none() || !self.random.percent(40) {
            return Ok(false);
        }
        let (master, controller) = (self.master, self.brokers.len());
        let us = *self.random.pick(&[100_000, 1_000_000, 4_000_000]);
        let until_us = self.now_us + self.random.below(us);
        let slaves: Vec<usize> = (0..controller).filter(|broker| *broker != master).collect();
        let (mut cuts, mut what) = (Vec::new(), "the master is cut off from");
        let kind = self.random.below(12);
        if matches!(kind, 0 | 1) {
            cuts.extend(slaves.iter().map(|slave| (master, *slave)));
        }
        if matches!(kind, 1 | 2) {
            cuts.push((master, controller));
        }
        match kind {
            3 => {
                what = "one way is cut";
                let broker = self.random.index(controller);
                let way = *self.random.pick(&[(broker, controller), (controller, broker)]);
                self.cuts.insert(way, until_us);
            }
            4 | 5 => {
                what = "the controller is out of reach";
                if let Some(elections) = &mut self.elections {
                    elections.register.out_until_us = until_us;
                    elections.register.turns_over();
                }
            }
            6 => {
                what = "an operator wants another master";
                if self.random.percent(50) {
                    self.deafens(master);
                }
                let set = self.elections.as_ref().and_then(|elections| elections.register.set());
                if let Some(set) = set {
                    let (epoch, version) = (set.epoch, set.version);
                    let (to, accept_loss) = (None, false);
                    self.gives(master, Command::FailOver { epoch, version, to, accept_loss })?;
                }
            }
            7 if self.random.percent(50) => {
                self.name_servers_are_wiped();
                return Ok(false);
            }
            7 => return Ok(false),
            8 | 9 => {
                self.takes_snapshot();
                return Ok(false);
            }
            10 if self.random.percent(50) => return self.everything_restarts().map(|()| true),
            10 | 11 => {
                self.becomes_unfit(until_us + us);
                return Ok(false);
            }
            _ => {}
        }
        for (one, other) in &cuts {
            self.cuts.insert((*one, *other), until_us);
            self.cuts.insert((*other, *one), until_us);
        }
        self.trace(|| format!("{what} {cuts:?} until {until_us}"));
        Ok(true)
    }

    /// An operator names the next master. Returns false if there is no controller.
    pub(in super::super) fn fails_over_to(&mut self, broker: usize) -> Verdict<bool> {
        let Some(elections) = &self.elections else { return Ok(false) };
        if let Some(set) = elections.register.set() {
            let (epoch, version, to) = (set.epoch, set.version, Some(broker as u32));
            self.gives(self.master, Command::FailOver { epoch, version, to, accept_loss: false })?;
        }
        Ok(true)
    }

    /// The in-sync set has changed. The master may not hear of it, nor of its slaves.
    pub(super) fn hides_change(&mut self, master: usize) {
        if self.troubles() && self.random.once_in(8) {
            self.deafens(master);
        }
    }

    /// Nothing gets to a broker for a while. What was sent arrives later.
    fn deafens(&mut self, broker: usize) {
        for other in (0..=self.brokers.len()).filter(|other| *other != broker) {
            let until_us = self.now_us + self.random.below(3_000_000);
            self.cuts.insert((other, broker), until_us);
            self.trace(|| format!("nothing gets from {other} to {broker} until {until_us}"));
        }
    }

    /// A broker that is down starts again, when it may.
    pub(in super::super) fn returns_to_set(&mut self, broker: usize) -> Verdict {
        let Some(elections) = &self.elections else { return Ok(()) };
        let agent = &elections.agents[broker];
        if agent.past.returns_us > self.now_us {
            self.events.at(agent.past.returns_us, super::Event::Return { broker });
            return Ok(());
        }
        if let (true, Some(Next::Leads(_, from_us))) = (agent.restarts, &agent.next) {
            let from_us = self.brokers[broker].world_us(*from_us);
            if from_us > self.now_us {
                self.events.at(from_us, super::Event::Return { broker });
                return Ok(());
            }
        } else if !agent.restarts && self.may_lose_disk(broker) {
            self.changes_disk(broker);
        }
        self.open(broker)
    }

    /// Whether another replica that can be elected has everything, whatever happens to this disk.
    pub(super) fn may_lose_disk(&mut self, broker: usize) -> bool {
        let others = self.counted(broker).unwrap_or_default();
        let Some(elections) = &self.elections else { return false };
        let changes = |text: &super::post::Text| {
            matches!(text, super::post::Text::Give(Command::Change { .. }))
        };
        // Who replaces a disk waits for the end of an election: this broker may become the only one in sync.
        let is_electing = elections.register.set().is_some_and(|set| set.election.is_some());
        let is_changing = elections.letters.values().any(|letter| changes(&letter.text));
        !others.is_empty() && !is_electing && !is_changing
    }

    /// Whether the older copy of a disk may take its place.
    pub(in super::super) fn may_restore(&self, broker: usize) -> bool {
        self.elections.is_none() || self.brokers[broker].older.as_ref().is_some_and(is_governed)
    }

    /// Whether a broker has less than it once had, and has not caught up since.
    pub(in super::super) fn lacks_its_end(&self, broker: usize) -> bool {
        self.elections.as_ref().is_some_and(|all| all.agents[broker].past.has_old_disk)
    }

    /// The disk of a broker is an old copy, or empty.
    pub(in super::super) fn has_old_disk(&mut self, broker: usize) {
        if let Some(elections) = &mut self.elections {
            elections.agents[broker].past.has_old_disk = true;
            elections.led.promised.remove(&broker);
            let id = disk_id(&self.brokers[broker]);
            self.trace(|| format!("broker {broker} has disk {id:016x}"));
        }
    }
}
