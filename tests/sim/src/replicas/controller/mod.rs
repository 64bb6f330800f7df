//! Sets with a controller: name servers elect their masters.
//!
//! | part | what it is |
//! |---|---|
//! | `register` | the controller of the name servers. It is sometimes out of reach |
//! | `agent` | a broker towards it: what it asks for, and what follows from the answers |
//! | `post` | requests and answers, on their way |
//! | `leads` | who led when, and whether two ever answered at the same time |
//! | `outage` | a restart of everything, snapshots of disks, full disks and wrong clocks |
//! | `planted` | faults that the judge must find |
//! | `trouble` | cuts between brokers and controller, lost disks, operators |
//!
//! The rules of both sides are those of the product: `ringmq_rules` and
//! `ringmq_core::elect`. What is between them is written anew here.

mod agent;
mod leads;
mod outage;
mod planted;
mod post;
mod register;
mod trouble;

use super::World;
use super::broker::Broker;
use super::events::{Event, Happens};
use super::planted::Bug;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::{Verdict, violation};
use agent::{Agent, Orders};
use leads::Led;
use outage::WRONG_CLOCK_MS;
use post::Letter;
use register::Register;
use ringmq_core::elect::{Me, Next, Wish};
use ringmq_core::replicate::page::Page;
use ringmq_core::seam::{BLOCK_BYTES, Input};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How often the controller looks for something to do, and a broker for something to say.
const LOOK_US: u64 = 50_000;

/// See the module.
pub(super) struct Elections {
    register: Register,
    agents: Vec<Agent>,
    letters: BTreeMap<u64, Letter>,
    next_letter: u64,
    /// The last change that all brokers were told.
    told: u64,
    led: Led,
}

impl Elections {
    pub(super) fn new(brokers: usize, silence_ms: u64) -> Elections {
        Elections {
            register: Register::new(silence_ms),
            agents: (0..brokers).map(|_| Agent::default()).collect(),
            letters: BTreeMap::new(),
            next_letter: 0,
            told: 0,
            led: Led::default(),
        }
    }

    /// Elections that ended with a master.
    pub(super) fn count(&self) -> u64 {
        self.register.table.elections
    }
}

/// The replica page of a disk.
fn page_of(disk: &Disk) -> Option<Page> {
    let pages = disk.page().chunks(BLOCK_BYTES).filter_map(Page::read);
    pages.max_by_key(|(_, counter)| *counter).map(|(page, _)| page)
}

/// Identity of the disk that a broker has now.
fn disk_id(broker: &Broker) -> u64 {
    page_of(&broker.disk).map_or(broker.config.replication.replica_id, |page| page.replica_id)
}

impl World {
    /// A broker starts: whether it follows. It may have been elected.
    pub(super) fn begins(&mut self, broker: usize) -> bool {
        let Some(elections) = &mut self.elections else { return broker != self.master };
        let number = self.random.number() | 1;
        let one = &mut self.brokers[broker];
        let page = page_of(&one.disk);
        let agent = &mut elections.agents[broker];
        let elected = agent.take_election();
        let Me { mut run, mut claims, is_confirmed, .. } = agent.candidate.me();
        if elected.is_none() {
            run = number;
        }
        if !agent.restarts {
            // Its settings make broker 0 a master, also when it has led nothing yet.
            claims = broker == 0 || page.as_ref().is_some_and(|page| page.leads);
        }
        let is_known = elections.register.set().is_some();
        let is_slave = match page {
            // One that lost its disk finds the set at the name servers.
            None => broker != 0 || is_known && one.disk.segments().is_empty(),
            Some(page) => page.is_governed || !page.leads,
        };
        let follows = elected.is_none() && (agent.restarts || is_slave);
        let is_confirmed = is_confirmed && agent.restarts;
        let me = Me { replica: broker as u32, run, claims, leads: !follows, is_confirmed };
        let lease_ms = self.plan.config.replication.lease_ms;
        let past = std::mem::take(&mut agent.past);
        *agent = Agent::new(me, lease_ms, elected.as_ref(), past);
        one.config.replication.elected = elected;
        follows
    }

    /// A broker was opened.
    pub(super) fn begins_to_speak(&mut self, broker: usize) {
        if self.elections.is_some() {
            self.later(broker, LOOK_US, Happens::Speaks { is_beat: true });
        }
    }

    /// A broker did something. The controller may have to hear of it at once.
    pub(super) fn has_news(&mut self, broker: usize) {
        let Some(elections) = &mut self.elections else { return };
        let Some(core) = &self.brokers[broker].core else { return };
        let agent = &mut elections.agents[broker];
        if std::mem::replace(&mut agent.news, core.news()) != core.news() {
            self.later(broker, 1_000, Happens::Speaks { is_beat: false });
        }
    }

    /// A broker does what the controller decided, and sends what is due.
    pub(super) fn speaks(&mut self, broker: usize, is_beat: bool) -> Verdict {
        if is_beat {
            self.later(broker, LOOK_US, Happens::Speaks { is_beat });
        }
        let now_us = self.now_us;
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let clock_ms = self.brokers[broker].now(now_us).wall_ms - Clock::new().now().wall_ms;
        let Some(core) = &self.brokers[broker].core else { return Ok(()) };
        let mut views = [core.view()];
        if !views[0].is_open {
            return Ok(());
        }
        let agent = &mut elections.agents[broker];
        agent.shows(&self.planted, &mut views[0]);
        views[0].is_full |= now_us < agent.past.full_until_us;
        let error_ms = if now_us < agent.past.ahead_until_us { WRONG_CLOCK_MS } else { 0 };
        agent.clock_ahead_ms = clock_ms - (now_us / 1000) as i64 + error_ms;
        let wish = agent.candidate.wish(&views);
        agent.mistakes(&self.planted);
        for mut text in agent.requests(&views, now_us) {
            planted::says(&self.planted, &mut text);
            self.posts(broker, text);
        }
        self.obeys(broker, wish)
    }

    fn obeys(&mut self, broker: usize, wish: Wish) -> Verdict {
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let agent = &mut elections.agents[broker];
        if wish == Wish::default() {
            return Ok(());
        }
        let Wish { promise, may_lose, master, in_sync, next, roster } = wish;
        let is_slave = in_sync.is_none() && next != Some(Next::Follows);
        if is_slave && next.is_none() {
            agent.master = master.and_then(|master| master.parse().ok());
        }
        if let Some(next) = next.filter(|_| agent.next.is_none()) {
            self.later(broker, 2_000, Happens::Stops);
            self.trace(|| format!("broker {broker} is to start again: {next:?}"));
            let Some(elections) = &mut self.elections else { return Ok(()) };
            elections.agents[broker].next = Some(next);
        }
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let agent = &mut elections.agents[broker];
        let in_sync = in_sync.map(|told| Arc::new(agent.tells(&self.planted, told)));
        let orders = Orders { promise, may_lose, in_sync, roster };
        if agent.orders.as_ref() == Some(&orders) {
            return Ok(());
        }
        agent.orders = Some(orders.clone());
        if !orders.roster.is_empty() {
            self.feed(broker, Input::Roster(&orders.roster))?;
        }
        match orders.in_sync {
            Some(in_sync) => self.feed(broker, Input::InSync(in_sync)),
            None if self.planted.is(Bug::PromiseIsIgnored) => Ok(()),
            None => self.feed(broker, Input::Promise { epoch: promise, may_lose }),
        }
    }

    /// A broker has ended in order. `reopens`: it begins to cut its log.
    pub(super) fn leaves(&mut self, broker: usize, reopens: bool) {
        let Some(elections) = &mut self.elections else { return };
        let agent = &mut elections.agents[broker];
        if reopens {
            // What was begun with the log comes first.
            agent.next = None;
        }
        agent.restarts = reopens || agent.next.is_some();
        let Some(core) = &self.brokers[broker].core else { return };
        if let Some(text) = agent.steps_down(&[core.view()]) {
            self.posts(broker, text);
        }
    }

    /// A broker died.
    pub(super) fn forgets_orders(&mut self, broker: usize) {
        if let Some(elections) = &mut self.elections {
            let agent = &mut elections.agents[broker];
            if !agent.restarts {
                agent.next = None;
            }
        }
    }

    /// The name servers do what is due.
    pub(super) fn looks(&mut self) -> Verdict {
        self.events.at(self.now_us + LOOK_US, Event::Looks);
        let (now_us, troubles) = (self.now_us, self.troubles());
        let Some(elections) = &mut self.elections else { return Ok(()) };
        if troubles && elections.register.is_out(now_us) {
            return Ok(());
        }
        if let Err(wrong) = elections.register.look(now_us / 1000) {
            return violation(wrong);
        }
        self.tells_all();
        Ok(())
    }

    /// Whether the master that a slave follows is still the one that leads.
    pub(super) fn follows_leader(&self, slave: usize) -> bool {
        self.elections.as_ref().is_none_or(|all| all.agents[slave].past.copied == Some(self.master))
    }

    /// A slave connects to a master.
    pub(super) fn notes_link(&mut self, slave: usize, master: usize) {
        if let Some(elections) = &mut self.elections {
            elections.agents[slave].past.copied = Some(master);
        }
    }

    /// Whom a slave copies from; itself: it does not know.
    pub(super) fn master_of(&mut self, slave: usize) -> usize {
        let Some(elections) = &self.elections else { return self.master };
        let agent = &elections.agents[slave];
        if agent.candidate.entry().change > 0 {
            return agent.master.unwrap_or(slave);
        }
        // The name servers may list a master that was replaced.
        let listed: Vec<usize> =
            (0..self.brokers.len()).filter(|n| self.brokers[*n].leads()).collect();
        if listed.is_empty() { slave } else { *self.random.pick(&listed) }
    }

    /// Which broker a client talks to. It learns late that another one leads.
    pub(super) fn server_of(&mut self, client: usize) -> usize {
        if self.elections.is_none() {
            return self.master;
        }
        let one = &self.clients[client];
        let stays = !one.waiting.is_empty() || self.random.percent(90);
        if !self.brokers[one.at].leads() || !stays {
            self.clients[client].at = self.master;
        }
        self.clients[client].at
    }

    /// The members that the controller counts and that may lead, without this one.
    pub(super) fn counted(&mut self, master: usize) -> Option<Vec<usize>> {
        self.elections.as_ref()?;
        self.sees_old_disks();
        let elections = self.elections.as_ref()?;
        let set = elections.register.set()?;
        // A controller that has lost its entries lists all replicas, in sync or not.
        if set.election.as_ref().is_some_and(|election| election.is_recovery) {
            return Some(Vec::new());
        }
        let can_lead = |number: usize, id: u64| {
            let has_all = !elections.agents[number].past.has_old_disk;
            number != master && has_all && disk_id(&self.brokers[number]) == id
        };
        let members = set.in_sync.iter().map(|(number, member)| (*number as usize, member.id));
        Some(members.filter(|(n, id)| can_lead(*n, *id)).map(|(n, _)| n).collect())
    }

    /// A replica with an old copy of its disk has everything again when it has caught up.
    fn sees_old_disks(&mut self) {
        let Some(elections) = &mut self.elections else { return };
        let leader = &self.brokers[self.master];
        let Some(leads) = leader.core.as_ref().filter(|_| leader.leads()) else { return };
        let watermark = leads.figures().watermark;
        for (agent, broker) in elections.agents.iter_mut().zip(&self.brokers) {
            let has_all = broker.core.as_ref().is_some_and(|core| {
                let figures = core.figures();
                !figures.is_in_doubt && figures.flushed >= watermark
            });
            agent.past.has_old_disk &= broker.is_replaced || !has_all;
        }
    }
}
