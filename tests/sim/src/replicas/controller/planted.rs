//! Faults planted between brokers and controller: in what a shard shows, in what it is told, and in
//! what the controller says.

use super::super::planted::{Bug, Planted};
use super::agent::Agent;
use super::post::Text;
use ringmq_core::config::InSync;
use ringmq_core::elect::Entry;
use ringmq_core::replicate::view::View;
use ringmq_rules::set::Command;

/// What a broker remembers across its starts, for the faults and for the judge.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// It has an old copy of its disk, and did not catch up yet.
    pub(super) has_old_disk: bool,
    /// After a restart of everything it stays down until then.
    pub(super) returns_us: u64,
    /// The name servers are new, and do not answer before this time.
    pub(super) unheard_until_us: u64,
    /// Until then it reports a full disk, and a clock that is days ahead.
    pub(super) full_until_us: u64,
    pub(super) ahead_until_us: u64,
    /// The master that it connected to last.
    pub(super) copied: Option<usize>,
    /// The longest log that it had, and its epoch.
    shown: (u64, u32),
    /// Entries that it got.
    entries: Vec<Entry>,
}

/// What a broker tells the controller.
pub(super) fn says(planted: &Planted, text: &mut Text) {
    match text {
        Text::Give(Command::Promise { promise, .. }) if planted.is(Bug::RestartIsUnnoticed) => {
            promise.restarted = false;
        }
        Text::Give(Command::Register(broker)) if planted.is(Bug::RosterIsForgotten) => {
            broker.roster.clear();
        }
        _ => {}
    }
}

impl Agent {
    /// What a shard shows.
    pub(super) fn shows(&mut self, planted: &Planted, view: &mut View) {
        let electing = self.candidate.entry().electing;
        if planted.is(Bug::PromiseIsIgnored) && electing > 0 && !view.leads {
            (view.promised, view.is_quiet) = (electing.max(view.promised), true);
        }
        if planted.is(Bug::EmptyIsElected) && !view.leads {
            let shown = &mut self.past.shown;
            *shown = (shown.0.max(view.end), shown.1.max(view.epoch));
            (view.end, view.epoch) = *shown;
        }
    }

    /// Whom a master is to wait for.
    pub(super) fn tells(&self, planted: &Planted, mut told: InSync) -> InSync {
        let asked = self.candidate.asked_change();
        if planted.is(Bug::GrowsAtController) {
            told.members.retain(|member| member.is_approved);
        }
        if planted.is(Bug::ShrinksTooEarly)
            && let Some(leaves) = asked.filter(|change| !change.add)
        {
            told.members.retain(|member| member.replica != leaves.replica);
        }
        told
    }

    /// An entry came. Perhaps an earlier one comes again, and is taken for the answer.
    pub(super) fn learns(&mut self, planted: &Planted, entry: Entry) {
        if planted.is(Bug::OldApprovalCounts) {
            self.past.entries.push(entry.clone());
        }
        self.candidate.learn(entry);
    }

    /// See [`Agent::learns`].
    pub(super) fn mistakes(&mut self, planted: &Planted) {
        let Some(asked) = self.candidate.asked_change().filter(|change| !change.add) else {
            return;
        };
        let is_without = |entry: &&Entry| {
            let mut replicas = entry.replicas.iter();
            let counts = replicas.any(|known| known.replica == asked.replica && known.in_sync);
            entry.epoch == asked.epoch && entry.electing == 0 && !counts
        };
        if planted.is(Bug::OldApprovalCounts)
            && let Some(old) = self.past.entries.iter().rev().find(is_without)
        {
            let change = self.candidate.entry().change;
            self.candidate.learn(Entry { change, ..old.clone() });
        }
    }
}
