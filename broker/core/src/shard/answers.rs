//! Runs the steps that wait for the log to reach a position.

use crate::context::waiting::{Reached, Then, Waits};
use crate::peer::PeerMessage;
use crate::request::{Refuse, push_answer};
use crate::seam::{Memory, Outbox};
use crate::shard::Shard;

impl<M: Memory> Shard<M> {
    /// Runs every step whose records are staged, or durable if the step needs that.
    pub(super) fn answer_waiting(&mut self, out: &mut Outbox<M::Block>) {
        if self.cx.log.failed().is_some() {
            return;
        }
        let reached = self.reached();
        while let Some(then) = self.cx.waiting.next(&reached, out) {
            match then {
                Then::Answer(asker, bytes) => {
                    let start = out.heads.len();
                    out.heads.extend_from_slice(&bytes);
                    push_answer(asker.connection, start, out);
                }
                Then::Popped(number) => self.poppers.popped(&mut self.cx, number, out),
                Then::Registry { version } => self.apply_change(version, out),
                Then::WholeRegistry(whole) => self.restore_registry(&whole, out),
                Then::Assigned { to, ownership, accepted } => {
                    let message = PeerMessage::Assigned { ownership, accepted };
                    self.cx.send(to, message, out);
                }
                Then::QueuesEnded(debt) => self.cx.report_ends(debt, out),
                Then::GroupBegan(group) => self.groups.group_began(&mut self.cx, group, out),
                Then::Trashed(number) => self.cx.report_deletion(number, false, out),
                Then::Epoch => self.epoch_began(out),
                Then::Hole(base) => self.upkeep.punch(&mut self.cx, base, out),
                Then::Snapshot { begin } => self.upkeep.snapshot_ended(&mut self.cx, begin, out),
            }
        }
    }

    /// Up to where answers are due. A `sync_master` waits for its slaves with every message.
    fn reached(&self) -> Reached {
        let (log, settings) = (&self.cx.log, &self.cx.config.replication);
        let staged = log.staged();
        let watermark = log.watermark();
        let status = self.replicas.status(settings);
        // Without a lease, another master may have been elected that lacks these messages.
        match settings.waits || !self.replicas.has_lease(settings, self.cx.now) {
            true => {
                let taken = staged.min(self.replicas.limit(&self.cx).0);
                Reached { taken, acknowledged: watermark, watermark, status }
            }
            false => Reached { taken: staged, acknowledged: log.flushed(), watermark, status },
        }
    }

    /// The shard failed: every request that waits for the log is refused, none is acknowledged.
    pub(super) fn refuse_waiting(&mut self, out: &mut Outbox<M::Block>) {
        let waiting = std::mem::take(&mut self.cx.waiting);
        let Err(refused) = self.cx.check_writing() else { return };
        // Its record may have reached the disk or a slave.
        let message = format!("the request may be stored, but {}", refused.message);
        let unknown = Refuse { message, maybe_stored: true, ..refused };
        for waits in waiting.give_up() {
            match waits {
                Waits::Request(asker) => self.cx.refuse(asker, &unknown, out),
                Waits::Popped(number) => {
                    self.poppers.refuse_popped(&mut self.cx, number, &refused, out);
                }
            }
        }
    }
}
