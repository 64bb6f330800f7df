//! Figures and state that a shard reports about itself.

use crate::config::{Figures, Host};
use crate::context::checks::lacks_disk;
use crate::groups::lag::GroupLag;
use crate::replicate::view::View;
use crate::report::Report;
use crate::request::{Handled, ReplyTo};
use crate::seam::{Memory, Outbox};
use crate::shard::Shard;
use std::sync::Arc;

impl<M: Memory> Shard<M> {
    /// Sets what the runtime knows.
    pub fn set_host(&mut self, host: Host) {
        self.cx.figures.host = host;
    }

    /// What those have to know who speak with a controller.
    pub fn view(&self) -> View {
        self.replicas.view(&self.cx)
    }

    /// Changes when the controller must hear at once what has changed.
    pub fn news(&self) -> u64 {
        self.replicas.news(&self.cx)
    }

    fn left_to_consume(&self) -> u64 {
        self.lags.left_to_consume(&self.cx) + self.cx.state.delayed.all()
    }

    /// Whether the shard is drained and has nothing left to consume.
    pub fn is_emptied(&self) -> bool {
        self.cx.state.registry.is_drained() && self.left_to_consume() == 0
    }

    /// Returns the shard's figures since it was opened.
    pub fn figures(&self) -> Figures {
        let log = self.cx.log.figures;
        let slaves = self.replicas.states(&self.cx);
        let totals = self.changes.home.as_ref().map(|_| self.moves.totals(&self.cx.state.registry));
        let (moves, moves_failing, move_left_bytes) = totals.unwrap_or_default();
        let mut figures = Figures {
            moves,
            moves_failing,
            trashed: self.cx.trashed(),
            move_left_bytes,
            is_in_set: self.replicas.is_in_set(),
            watermark: self.cx.log.watermark(),
            slaves: slaves.len() as u32,
            in_sync: 1 + slaves.iter().filter(|slave| slave.is_member).count() as u32,
            replica_lag_bytes: slaves.iter().map(|slave| slave.behind_bytes).max().unwrap_or(0),
            replica_lag_ms: slaves.iter().map(|slave| slave.behind_ms).max().unwrap_or(0),
            drained: self.cx.state.registry.is_drained(),
            ignores_peers: self.cx.ignores_peers(None),
            behind: self.left_to_consume(),
            dead_letters_unhandled: self.lags.letters(),
            epoch: self.cx.log.epoch(),
            appended: self.cx.log.appended(),
            written: self.cx.log.written(),
            flushed: self.cx.log.flushed(),
            units: log.units,
            unit_bytes: log.unit_bytes,
            padding_bytes: log.padding_bytes,
            log_bytes: self.cx.log.bytes().saturating_sub(self.cx.state.holes.bytes()),
            syncs: log.syncs,
            staged_bytes: log.staged_bytes,
            queues: self.cx.state.queues.len() as u64,
            topics: self.cx.state.registry.topics().len() as u64,
            active_groups: self.groups.groups.values().filter(|g| !g.members.is_empty()).count()
                as u64,
            waiting_fetches: self.fetches.len() as u64,
            tail_bytes: self.cx.log.tail.bytes() as u64,
            transactions_open: self.cx.state.transactions.open_len() as u64,
            latest_keys: self.cx.state.latest.len() as u64,
            timers_pending: self.cx.state.delayed.all(),
            timers_stored: self.timers.stored(&self.cx),
            waiting_pops: self.poppers.len() as u64,
            popped_in_flight: (self.cx.state.pops.in_flight() - self.cx.state.pops.left()) as u64,
            stored_weaker: self.cx.waiting.weaker(),
            clients: self.clients.len() as u64,
            inboxes: self.replies.inboxes() as u64,
            waiting_replies: self.replies.waiting() as u64,
            ..self.cx.figures
        };
        self.scrubber.add_to(&mut figures);
        figures
    }

    pub(super) fn query_shard(&mut self, asker: ReplyTo, out: &mut Outbox<M::Block>) -> Handled {
        let now = self.cx.now;
        let figures = self.figures();
        let report = Report {
            shard: self.cx.config.shard,
            figures,
            uptime_ms: now.mono_us.saturating_sub(self.cx.opened.mono_us) / 1000,
            failed: self.cx.log.failed().map(str::to_owned),
            refuses: self.refuses_messages(),
            slaves: self.replicas.states(&self.cx),
        };
        self.cx.answer(asker, out, |fbb| report.build(fbb));
        Ok(())
    }

    /// How far groups are behind, from the last complete round.
    pub fn lags(&self) -> Arc<[GroupLag]> {
        self.lags.latest()
    }

    /// Returns why the shard refuses all messages although it can write, or `None`.
    pub fn refuses_messages(&self) -> Option<String> {
        if self.cx.log.failed().is_some() {
            return None;
        }
        let has_lease = self.replicas.has_lease(&self.cx.config.replication, self.cx.now);
        let lacks_slaves = || {
            "it is waiting for its slaves until the controller removes them from the in-sync set, \
             which requires a majority of the name servers"
                .to_owned()
        };
        lacks_disk(&self.cx, 1).or_else(|| (!has_lease).then(lacks_slaves))
    }
}
