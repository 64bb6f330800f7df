//! Lets queues jump over the offsets that lost messages may have had (promise: offset-jump).
//! Messages are therefore counted with `OffsetJumps`, never by subtracting offsets.
//!
//! Invariants:
//! - the record of a loss follows the jumps of all known queues, so a crash before it repeats them;
//! - a queue that this log did not have at the loss jumps when it opens, if its topic is older than
//!   the loss: the lost part of the log may have had it;
//! - after a loss, no message is accepted until the shard has caught up with the other brokers once:
//!   the lost part may have given a queue away.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::peer::QueueId;
use crate::state::snapshot::{LogLoss, SnapshotSlice};
use crate::state::tombstones::stamp_ms;
use crate::state::trash::PART_ROWS_MAX;
use ringmq_schema::jumps::{offset_after_loss, unused_offset_at};
use ringmq_schema::record::RecordKind;
use std::ops::Range;

type QueueJump = (QueueId, Range<u64>);

impl ShardContext {
    /// Lets all queues jump if the log may have lost its end since the last epoch. Otherwise it
    /// completes the jumps of an earlier loss.
    pub(crate) fn jump_at_start_of_epoch(&mut self, out: &mut Outbox) {
        let known = self.state.last_loss.unwrap_or_default();
        let elected = self.config.replication.elected.as_ref();
        let is_forced = elected.is_some_and(|it| it.loss_epoch > known.epoch);
        let is_new_loss = self.config.is_restored || is_forced;
        if is_new_loss && self.is_finalized() {
            self.jump_after_loss(out);
        } else {
            self.jump_late_queues(None, out);
        }
    }

    /// Treats the log that this one has replaced as its lost end, once.
    pub(crate) fn jump_over_lost_log(&mut self, out: &mut Outbox) {
        let can_write = self.log.failure().is_none() && !self.stopping;
        if self.state.last_loss.is_none() && can_write && self.is_finalized() {
            self.jump_after_loss(out);
            self.catch_up.is_serving = false;
            self.log.group_commit(self.now, out);
        }
    }

    fn jump_after_loss(&mut self, out: &mut Outbox) {
        let known = self.state.last_loss.unwrap_or_default();
        let at_ms = self.now.wall_ms;
        let topics = self.state.registry.topics();
        let queues = topics.flat_map(|it| self.queues_that_may_jump(it.id));
        let jumps = queues.map(|(id, end)| (id, end..offset_after_loss(end, at_ms)));
        self.record_jumps(&Vec::from_iter(jumps), out);
        let epoch = self.log.epoch();
        self.record_loss(LogLoss { at_ms: at_ms.max(known.at_ms), epoch, awaits_peers: true }, out);
    }

    fn record_loss(&mut self, loss: LogLoss, out: &mut Outbox) {
        self.state.last_loss = Some(loss);
        self.append_jump_slice(&SnapshotSlice::loss(loss), out);
    }

    /// Whether the shard may have missed a move in the part of its log that it has lost.
    pub(crate) fn awaits_peers_after_loss(&self) -> bool {
        self.state.last_loss.is_some_and(|it| it.awaits_peers) && !self.is_caught_up()
    }

    /// Records that the shard has caught up since its last loss, if it has just done so.
    pub(crate) fn end_wait_after_loss(&mut self, out: &mut Outbox) {
        if let Some(loss) = self.state.last_loss.filter(|it| it.awaits_peers)
            && self.is_caught_up()
            && self.check_can_write().is_ok()
        {
            self.record_loss(LogLoss { awaits_peers: false, ..loss }, out);
            self.log.group_commit(self.now, out);
        }
    }

    /// Lets the queues jump that have opened since the last loss, in one topic or in all.
    pub(crate) fn jump_late_queues(&mut self, topic: Option<u32>, out: &mut Outbox) {
        let Some(LogLoss { at_ms, epoch, .. }) = self.state.last_loss else { return };
        let unused = unused_offset_at(at_ms);
        let registry = &self.state.registry;
        let topics = match topic {
            Some(id) => Vec::from_iter(registry.topic(id)),
            None => registry.topics().collect(),
        };
        let topics = topics.into_iter().filter(|it| stamp_ms(it.origin.created_stamp) <= at_ms);
        let queues = topics.flat_map(|it| self.queues_that_may_jump(it.id));
        let late = queues.filter(|(id, end)| *end < unused && !self.has_arrived_since(*id, epoch));
        let jumps = Vec::from_iter(late.map(|(id, end)| (id, end..unused)));
        if self.is_finalized() && self.log.failure().is_none() {
            self.record_jumps(&jumps, out);
        }
    }

    /// The queues of a topic in which this shard may give offsets, each with its end.
    fn queues_that_may_jump(&self, topic: u32) -> impl Iterator<Item = (QueueId, u64)> {
        let settings = self.state.registry.topic(topic).map(|it| &it.settings);
        let count = settings.map_or(0, |it| it.read_queues.max(it.write_queues));
        let moves = self.state.registry.moves(topic);
        // A queue that is frozen for a move opens again if the move is cancelled.
        let stays = move |number: &u32| {
            moves.is_none_or(|moves| {
                !moves.is_closed(*number)
                    || moves.move_by_queue(*number).is_some_and(|it| it.is_cancellable())
            })
        };
        let ids = (0..count).filter(stays).map(move |queue| QueueId { topic, queue });
        ids.filter(|id| self.check_queue_shard(*id).is_ok()).filter_map(|id| {
            match self.state.queues.get(id) {
                None => Some((id, 0)),
                // A jump would show the messages that are not durable yet.
                Some(queue) => (queue.visible_end == queue.next).then_some((id, queue.next)),
            }
        })
    }

    /// Whether the move that has brought a queue here began in this epoch or later. An earlier one
    /// may have ended in the lost part of the log.
    fn has_arrived_since(&self, id: QueueId, epoch: u32) -> bool {
        let moves = self.state.registry.moves(id.topic);
        let arrived = moves.and_then(|it| it.arrived_by.get(&id.queue));
        let progress = arrived.and_then(|it| self.state.sequences.import_progress(id, it.id));
        progress.is_some_and(|it| it.first_epoch >= epoch)
    }

    /// Lets each queue jump from its end, and logs that.
    pub(crate) fn record_jumps(&mut self, jumps: &[QueueJump], out: &mut Outbox) {
        for part in jumps.chunks(PART_ROWS_MAX) {
            let mut slice = SnapshotSlice::jumps();
            for (id, jump) in part {
                let slot = self.state.queues.slot_or_new(*id);
                let queue = self.state.queues.at_mut(slot);
                assert_eq!(queue.next, jump.start, "a queue jumps from its end");
                queue.add_jump(jump.clone());
                slice.add_jump(*id, jump);
            }
            self.append_jump_slice(&slice, out);
        }
    }

    fn append_jump_slice(&mut self, slice: &SnapshotSlice, out: &mut Outbox) {
        self.log.append_state(RecordKind::Snapshot, slice.payload(), true, self.now, out);
    }
}
