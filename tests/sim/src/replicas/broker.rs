//! One replica: its disk, its clock, and the shard while it is open.

use super::World;
use super::events::{Event, Happens};
use super::planted::Bug;
use crate::clock::Clock;
use crate::disk::{CrashKind, Disk};
use crate::memory::{SimBlock, SimMemory};
use crate::random::Random;
use crate::world::recovery::Files;
use crate::{Verdict, violation};
use ringmq_core::Replica;
use ringmq_core::config::ShardConfig;
use ringmq_core::seam::{Input, Now, Outbox};

/// What a clock shows when it is started, us.
const CLOCK_BEGINS_US: u64 = 1_000_000;

/// See the module.
pub(super) struct Broker {
    pub(super) core: Option<Replica<SimMemory>>,
    pub(super) disk: Disk,
    /// Its disk as it was some time ago.
    pub(super) older: Option<Disk>,
    /// The disk that an operator took away last.
    pub(super) taken: Option<Disk>,
    pub(super) config: ShardConfig,
    pub(super) out: Outbox<SimBlock>,
    /// Another one at each start.
    pub(super) life: u64,
    pub(super) tick_us: Option<u64>,
    pub(super) turn: bool,
    /// It does nothing before this time.
    pub(super) paused_until_us: u64,
    /// The connection to its master.
    pub(super) link: Option<u64>,
    /// Where its log ended when it started.
    pub(super) began: u64,
    /// Whether it was ready as a master in this life.
    pub(super) served: bool,
    /// Whether the power failed since it last served.
    pub(super) lost_power: bool,
    /// It lost its disk, and its master does not know.
    pub(super) is_replaced: bool,
    /// After this many actions it dies.
    pub(super) dies_in: Option<u64>,
    /// A write has failed in this life.
    pub(super) has_failed: bool,
    /// Highest position of a message that it has acknowledged in this life.
    pub(super) acknowledged: u64,
    clock: Clock,
    /// How fast its clock runs, in thousandths.
    rate: u64,
}

impl Broker {
    /// One with an empty disk.
    pub(super) fn new(config: ShardConfig, disk: Disk, random: &mut Random) -> Broker {
        Broker {
            core: None,
            disk,
            older: None,
            taken: None,
            config,
            out: Outbox::default(),
            life: 0,
            tick_us: None,
            turn: false,
            paused_until_us: 0,
            link: None,
            began: 0,
            served: false,
            lost_power: false,
            is_replaced: false,
            dies_in: None,
            has_failed: false,
            acknowledged: 0,
            clock: Clock::new(),
            rate: random.between(950, 1050),
        }
    }

    /// The time that it sees.
    pub(super) fn now(&mut self, world_us: u64) -> Now {
        self.clock.advance(CLOCK_BEGINS_US + world_us * self.rate / 1000);
        self.clock.now()
    }

    /// When its clock will show this.
    pub(super) fn world_us(&self, own_us: u64) -> u64 {
        own_us.saturating_sub(CLOCK_BEGINS_US).saturating_mul(1000) / self.rate + 1
    }

    /// Its clock differs from any other by less than a twentieth, as leases require.
    pub(super) fn keeps_time(&mut self) {
        self.rate = 976 + (self.rate - 950) * 48 / 100;
    }

    /// Its wall clock is set.
    pub(super) fn jump(&mut self, ms: i64) {
        self.clock.jump(ms);
    }

    /// Whether it is open and leads.
    pub(super) fn leads(&self) -> bool {
        matches!(self.core, Some(Replica::Leads(_)))
    }
}

impl World {
    /// A broker starts, as master if it is to lead. The machine may fail meanwhile.
    pub(super) fn open(&mut self, broker: usize) -> Verdict {
        let follows = self.begins(broker);
        let forgets = self.planted.may_forget(broker);
        let fails = self.troubles() && (forgets || self.random.percent(15));
        let calls = fails.then(|| self.random.below(40));
        let epoch_id = self.random.number() | 1;
        self.lives += 1;
        let (life, now_us) = (self.lives, self.now_us);
        let mut others = self.other_replicas(broker, follows);
        let one = &mut self.brokers[broker];
        one.life = life;
        one.config.replication.epoch_id = epoch_id;
        self.planted.sets(&mut one.config.replication);
        let now = one.now(now_us);
        let before = follows.then(|| one.disk.clone());
        let mut files = Files::new(&mut one.disk, calls);
        let opened = Replica::open(
            one.config.clone(),
            follows,
            SimMemory,
            (&mut files, &mut others),
            now,
            &mut one.out,
        );
        let (failed, wrong) = (files.failed || others.is_waiting, files.wrong.take());
        self.rot.repaired_at_start += others.repaired;
        if let Some(wrong) = wrong {
            return violation(format!("broker {broker} writes while it starts: {wrong}"));
        }
        if failed {
            self.trace(|| format!("broker {broker} dies while it starts"));
            let kind = self.crash_kind();
            self.went_down(broker, kind)?;
            let Some(mut before) = before else { return Ok(()) };
            self.planted.forgets(broker, [&mut before, &mut self.brokers[broker].disk]);
            // A power failure takes more than a cut.
            return match kind {
                CrashKind::Kill => self.check_half_cut(broker, &before),
                CrashKind::PowerLoss => Ok(()),
            };
        }
        self.planted.remembers(broker);
        let core = match opened {
            Ok(core) => core,
            Err(error) => return violation(format!("broker {broker} does not start: {error}")),
        };
        // The planted bug is to be found by what follows from it.
        let mut damage = core.damage().iter().filter(|_| !self.planted.is(Bug::LeadsUnrepaired));
        if let Some(range) = damage.find(|range| !self.judge.is_gone_for_good(range.from)) {
            return violation(format!(
                "broker {broker} starts with damage that no other disk has: {range:?}"
            ));
        }
        let figures = core.figures();
        self.trace(|| {
            let role = if follows { "slave" } else { "master" };
            format!("broker {broker} starts as {role}, log ends at {}", figures.flushed)
        });
        self.brokers[broker].began = figures.flushed;
        let known = &self.brokers[broker].config.replication.settings;
        let logged = core.shared_settings().filter(|logged| logged.number >= known.number);
        self.brokers[broker].core = Some(core);
        match before {
            Some(before) => {
                if self.planted.is(Bug::RingOutlivesCut) {
                    self.brokers[broker].disk.take_ring_of(&before);
                }
                self.check_start(broker, &before)?;
                if self.elections.is_some() && figures.cut_bytes > 0 && self.served_by == broker {
                    // Another one was elected, and it has the log of that one now.
                    self.served_by = self.brokers.len();
                }
                self.later(broker, 1_000, Happens::Connect);
            }
            // With a controller, another master may still lead.
            None if self.elections.is_some() => {}
            None => self.leads_now(broker)?,
        }
        self.begins_to_speak(broker);
        self.carry_out_all(broker)?;
        logged.map_or(Ok(()), |settings| self.adopts(broker, settings))?;
        self.arm(broker);
        Ok(())
    }

    /// Something happens to this life of a broker within `us`.
    pub(super) fn later(&mut self, broker: usize, us: u64, what: Happens) {
        let at_us = self.now_us + self.random.between(1, us.max(1));
        self.at(broker, at_us, what);
    }

    pub(super) fn at(&mut self, broker: usize, at_us: u64, what: Happens) {
        let life = self.brokers[broker].life;
        self.events.at(at_us, Event::Broker { broker, life, what });
    }

    pub(super) fn crash_kind(&mut self) -> CrashKind {
        *self.random.pick(&[CrashKind::Kill, CrashKind::PowerLoss])
    }

    /// One step of a broker, and what follows from it.
    pub(super) fn feed(&mut self, broker: usize, input: Input<'_, SimBlock>) -> Verdict {
        let (now_us, is_tick) = (self.now_us, matches!(input, Input::Tick));
        let one = &mut self.brokers[broker];
        let now = one.now(now_us);
        let Some(core) = one.core.as_mut() else { return Ok(()) };
        core.handle(now, input, &mut one.out);
        if let Some(reason) = core.failure().filter(|_| !one.has_failed) {
            return violation(format!("broker {broker} stopped writing on its own: {reason}"));
        }
        let stalled = match core {
            Replica::Follows(slave) if is_tick => slave.stalled(),
            _ => Vec::new(),
        };
        if !stalled.is_empty() {
            return violation(format!("slave {broker} forgot a reader: {stalled:?}"));
        }
        if !one.served && core.is_ready() {
            one.served = true;
            if self.brokers[broker].leads() {
                self.leads_late(broker)?;
            }
            self.check_members(broker)?;
        }
        self.carry_out_all(broker)?;
        self.has_news(broker);
        self.arm(broker);
        Ok(())
    }

    pub(super) fn arm(&mut self, broker: usize) {
        let now_us = self.now_us;
        let late_us = *self.random.pick(&[20, 20, 1000]);
        let late_us = self.random.below(late_us);
        let one = &mut self.brokers[broker];
        let Some(core) = &one.core else { return };
        let wake_us = core.next_wake().map_or(u64::MAX, |own_us| one.world_us(own_us));
        let wanted = wake_us.min(now_us + 900_000);
        let at_us = wanted.max(now_us + 1) + late_us;
        if one.tick_us.is_none_or(|armed| wanted < armed.saturating_sub(1000)) {
            one.tick_us = Some(at_us);
            self.at(broker, at_us, Happens::Tick { at_us });
        }
    }

    /// A broker is down, and will be back.
    pub(super) fn went_down(&mut self, broker: usize, kind: CrashKind) -> Verdict {
        self.brokers[broker].lost_power |= kind == CrashKind::PowerLoss;
        if self.brokers[broker].leads() {
            self.master_ended(broker)?;
            let written = self.brokers[broker].core.as_ref().map_or(0, |it| it.figures().written);
            let mut slaves = self.brokers.iter().filter_map(|it| it.link.and(it.core.as_ref()));
            let is_overtaken = slaves.any(|slave| slave.figures().flushed > written);
            self.overtaken[usize::from(self.elections.is_some())] += u64::from(is_overtaken);
        }
        let one = &mut self.brokers[broker];
        one.core = None;
        one.has_failed = false;
        one.acknowledged = 0;
        one.out = Outbox::default();
        one.disk.crash(kind);
        (one.life, one.tick_us, one.turn, one.link) = (0, None, false, None);
        (one.served, one.dies_in, one.paused_until_us) = (false, None, 0);
        self.close_links_of(broker);
        self.clients_lose(broker);
        self.forgets_orders(broker);
        let pause_us = *self.random.pick(&[1_000, 100_000, 2_000_000]);
        let at_us = self.now_us + self.random.between(1, pause_us);
        self.events.at(at_us, Event::Return { broker });
        Ok(())
    }
}
