//! A broker towards the controller. What it wants to say is in [`Candidate`]; here is when it says
//! it, and that it does so again.

use super::planted::Past;
use super::post::Text;
use ringmq_core::config::{Elected, InSync};
use ringmq_core::elect::{Candidate, Change, Me, Next, Standing};
use ringmq_core::replicate::view::View;
use ringmq_rules::liveness::Beat;
use ringmq_rules::set::{Command, Promise, Registration, ShardEnd};
use std::sync::Arc;

/// A request without an effect is repeated after this time, and a sign of life is due.
const REPEAT_US: u64 = 200_000;

/// What a shard was told last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Orders {
    pub(super) promise: u32,
    pub(super) may_lose: bool,
    pub(super) in_sync: Option<Arc<InSync>>,
    pub(super) roster: Vec<u32>,
}

/// See the module.
pub(super) struct Agent {
    pub(super) candidate: Candidate,
    /// Whom a slave follows.
    pub(super) master: Option<usize>,
    pub(super) orders: Option<Orders>,
    /// How it starts again.
    pub(super) next: Option<Next>,
    /// It ended for that, and is the same process.
    pub(super) restarts: bool,
    pub(super) past: Past,
    /// Number of the last news of its shard.
    pub(super) news: u64,
    /// How far its clock is ahead of the name servers'.
    pub(super) clock_ahead_ms: i64,
    /// What it has registered with. `None`: it has to.
    registered: Option<Standing>,
    /// The controller has accepted that.
    is_known: bool,
    not_before_us: u64,
    reported_us: Option<u64>,
    changed: Option<(Change, u64)>,
    promised: Option<(u32, u64)>,
}

impl Default for Agent {
    fn default() -> Agent {
        let me = Me { replica: 0, run: 0, claims: false, leads: false, is_confirmed: false };
        Agent::new(me, 0, None, Past::default())
    }
}

fn is_due<T: PartialEq>(last: &Option<(T, u64)>, what: &T, now_us: u64) -> bool {
    last.as_ref().is_none_or(|(asked, at_us)| asked != what || now_us >= at_us + REPEAT_US)
}

impl Agent {
    pub(super) fn new(me: Me, lease_ms: u64, elected: Option<&Elected>, past: Past) -> Agent {
        Agent {
            candidate: Candidate::new(me, lease_ms, elected),
            master: None,
            orders: None,
            next: None,
            restarts: false,
            past,
            news: 0,
            clock_ahead_ms: 0,
            registered: None,
            is_known: false,
            not_before_us: 0,
            reported_us: None,
            changed: None,
            promised: None,
        }
    }

    /// What it was elected for, unless it died meanwhile.
    pub(super) fn take_election(&mut self) -> Option<Elected> {
        match self.next.take() {
            Some(Next::Leads(elected, _)) if self.restarts => Some(elected),
            _ => None,
        }
    }

    /// Its connection to the name servers broke, or it is refused. It registers again.
    pub(super) fn registers_again(&mut self, now_us: u64) {
        (self.registered, self.is_known) = (None, false);
        self.not_before_us = now_us + REPEAT_US;
        (self.changed, self.promised) = (None, None);
    }

    /// No name server answers before this time, even if the broker restarts.
    pub(super) fn loses_name_servers(&mut self, back_us: u64) {
        self.registers_again(0);
        self.past.unheard_until_us = back_us;
    }

    /// The controller answered with an entry. Returns whether it had done so before.
    pub(super) fn is_accepted(&mut self) -> bool {
        std::mem::replace(&mut self.is_known, true)
    }

    /// Whether it waits for news of the set.
    pub(super) fn is_known(&self) -> bool {
        self.is_known
    }

    /// Everything that is due.
    pub(super) fn requests(&mut self, views: &[View; 1], now_us: u64) -> Vec<Text> {
        let (candidate, [view]) = (&self.candidate, views);
        let mut texts = Vec::new();
        if now_us < self.not_before_us.max(self.past.unheard_until_us) {
            return texts;
        }
        let (me, id, leads) = (candidate.me(), view.replica_id, candidate.leads(views));
        if let Some(standing) = candidate.registration(views, self.registered) {
            self.registered = Some(standing);
            texts.push(Text::Give(Command::Register(Registration {
                number: me.replica,
                id,
                run: me.run,
                address: me.replica.to_string(),
                cluster: String::new(),
                log_epoch: view.epoch,
                begun: view.epoch,
                seen: view.epoch.max(view.promised),
                votes: true,
                claims: me.claims,
                leads: standing.leads,
                roster: candidate.roster(views).iter().copied().collect(),
            })));
            return texts;
        }
        if !self.is_known {
            return texts;
        }
        // A master that may not answer is no better than a silent one.
        let reports = self.reported_us.is_none_or(|at_us| now_us >= at_us + REPEAT_US);
        if reports && !view.lacks_lease {
            self.reported_us = Some(now_us);
            let beat = Beat {
                id,
                run: me.run,
                ends: vec![view.end],
                leads,
                alone: false,
                watermarks: if leads > 0 { vec![view.watermark] } else { Vec::new() },
                reached: if leads > 0 { candidate.reached(views) } else { Vec::new() },
                clock_ahead_ms: Some(self.clock_ahead_ms),
                is_full: view.is_full,
                lacks_master: view.lacks_master,
            };
            texts.push(Text::Report(beat));
        }
        if let Some(change) = candidate.asked_change().filter(|c| is_due(&self.changed, c, now_us))
        {
            self.changed = Some((change, now_us));
            let Change { epoch, version, replica: number, id, add } = change;
            texts.push(Text::Give(Command::Change { epoch, version, number, id, add }));
        }
        if let Some(epoch) = candidate.promised(views).filter(|e| is_due(&self.promised, e, now_us))
        {
            self.promised = Some((epoch, now_us));
            let promise = Promise {
                id,
                log_epoch: view.epoch,
                length: view.end,
                damaged: view.is_damaged,
                crashed: view.has_crashed,
                outdated: false,
                restarted: !me.is_confirmed,
                shards: vec![ShardEnd {
                    epoch: view.epoch,
                    end: view.end,
                    watermark: view.watermark,
                }],
            };
            texts.push(Text::Give(Command::Promise { epoch, number: me.replica, promise }));
        }
        texts
    }

    /// A master that ends says so: another broker may lead at once.
    pub(super) fn steps_down(&self, views: &[View; 1]) -> Option<Text> {
        let (entry, number) = (self.candidate.entry(), self.candidate.me().replica);
        let leads = self.is_known && entry.epoch > 0 && self.candidate.leads(views) == entry.epoch;
        let (epoch, version) = (entry.epoch, entry.version);
        leads.then_some(Text::Give(Command::Call {
            epoch,
            version,
            leaving: Some(number),
            is_cut_off: false,
            forbids_loss: false,
        }))
    }
}
