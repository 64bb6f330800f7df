//! What a slave asks its master, and what it does with the answers.

use crate::follow::{Follower, Heard, Link};
use crate::format::Format;
use crate::log::epochs::Epochs;
use crate::log::replica_page::Task;
use crate::position::LogPosition;
use crate::seam::{Action, Memory, Outbox};
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsArgs, ReplicateFetch,
    ReplicateFetchAnswer, ReplicateFetchArgs, Retention,
};

/// Answers that the master may send ahead of their acknowledgement. Each has up to 1 MiB, and
/// recovery wipes this much of a torn tail.
pub(super) const CREDITS: usize = 8;

impl<M: Memory> Follower<M> {
    fn request<T>(
        &mut self,
        opcode: Opcode,
        out: &mut Outbox<M::Block>,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.correlation += 1;
        let (start, shard) = (out.heads.len(), self.config.shard);
        self.frames.request(&mut out.heads, opcode, shard, self.correlation, &[], build);
        out.actions.push(Action::ToMaster { head: start..out.heads.len() });
    }

    /// Tells the master what is here.
    pub(super) fn greet(&mut self, out: &mut Outbox<M::Block>) {
        if self.link == Link::Cuts || self.stopping || self.failed.is_some() {
            return;
        }
        self.link = Link::Asked;
        self.heard.at_us = self.now.mono_us;
        self.writes.forget_askers();
        let mut epochs = self.page.page.epochs.clone();
        epochs.cut(self.next);
        let epochs: Vec<_> = epochs.sent().collect();
        let (log_id, replica_id) = (self.config.log_id, self.page.page.replica_id);
        let (replica, end) = (self.config.replication.replica, self.next.0);
        let address = self.config.replication.address.clone();
        let [time_ms, bytes, tombstones_ms] = self.config.replication.retention.0;
        let overrides = self.config.replication.settings.checksum();
        self.request(Opcode::ReplicateEpochs, out, |fbb| {
            let epochs = Some(fbb.create_vector(&epochs));
            let address = Some(fbb.create_string(&address));
            let args = ReplicateEpochsArgs {
                log_id,
                replica,
                replica_id,
                epochs,
                end,
                address,
                format: Format::NEWEST.0,
                retention: Some(&Retention::new(time_ms, bytes, tombstones_ms)),
                overrides,
            };
            ReplicateEpochs::create(fbb, &args)
        });
    }

    pub(super) fn unlinked(&mut self) {
        if self.link != Link::Cuts {
            self.link = Link::Away;
        }
    }

    pub(super) fn ask_for_more(&mut self, sent_us: u64, out: &mut Outbox<M::Block>) {
        if self.link == Link::Copies && !self.stopping {
            let flushed = self.writes.flushed();
            assert!(flushed <= self.next, "a slave reports only what is durable");
            self.acknowledged_us = self.now.mono_us;
            let under_pressure = self.figures.host.is_under_pressure();
            let args = ReplicateFetchArgs { flushed: flushed.0, sent_us, under_pressure };
            self.request(Opcode::ReplicateFetch, out, |fbb| ReplicateFetch::create(fbb, &args));
        }
    }

    /// Takes an answer. If something is wrong with it, the connection begins anew.
    pub(super) fn hear(&mut self, frame: &Frame<'_>, out: &mut Outbox<M::Block>) {
        self.heard.at_us = self.now.mono_us;
        let taken = match (self.link, frame.header.opcode()) {
            _ if frame.header.status() != Status::Ok => Err(refusal(frame)),
            (Link::Asked, Some(Opcode::ReplicateEpochs)) => self.begin(frame, out),
            (Link::Copies, Some(Opcode::ReplicateFetch)) => self.copy(frame, out),
            _ => Ok(()),
        };
        if let Err(why) = taken {
            self.unlinked();
            out.actions.push(Action::Unlink { why });
        }
    }

    /// The master says from where on it sends.
    fn begin(&mut self, frame: &Frame<'_>, out: &mut Outbox<M::Block>) -> Result<(), String> {
        let answer = frame::read_table::<ReplicateEpochsAnswer<'_>>(frame.table)
            .map_err(|error| format!("its response is malformed: {error}"))?;
        let epochs = Epochs::read(answer.epochs().iter().flatten().copied());
        self.check_epoch(&epochs)?;
        let (from, end) = (LogPosition(answer.from()), self.next);
        // What was acknowledged last is above the watermark. And a shard that has nothing more than the backup
        // is needed as a whole, if this replica is promoted for another one that has.
        let is_restored = self.page.page.waits && epochs.is_restored(&self.page.page.epochs);
        // A log that has lost its page has lost its watermark too: all of it may have been acknowledged.
        let is_pageless = self.page.page.epochs.last().is_none();
        let watermark = if is_pageless { end } else { self.watermark().min(end) };
        // A log without a segment has nothing to remove.
        let is_empty = self.segments.is_empty();
        if !is_empty && (answer.anew() || from < end) {
            let mut shared = if answer.anew() { LogPosition(answer.end()) } else { from };
            // Its units still have the numbers of their epochs. A master that has less must not
            // seem to have it all once its own log has grown.
            if is_pageless && let Some(later) = epochs.after(self.epoch) {
                shared = shared.min(later.start);
            }
            let lacks = match is_restored {
                true => "it was restored from a backup, and may lack messages".to_owned(),
                false => format!(
                    "it has the log up to {shared} only, but messages were acknowledged up to {watermark}"
                ),
            };
            let is_loss = is_restored || shared < watermark;
            if is_loss && !self.promises.may_lose {
                let (set, replica) = (&self.config.broker, self.config.replication.replica);
                return Err(format!(
                    "{lacks}. This replica may have their last copy, and keeps it unless the \
                     controller says that an operator accepted their loss. To serve them, and \
                     discard what the current master has stored since, run `ringmq cluster \
                     failover {set} --to {replica} --accept-loss`, or, if there is no \
                     controller, stop that master and run `ringmq cluster promote {set} --number \
                     {replica} --force`"
                ));
            }
            self.truncate(if answer.anew() { Task::Anew(from.0) } else { Task::Cut(from.0) }, out);
            if is_loss {
                return Err(format!(
                    "{lacks}. An operator accepted their loss: they are discarded"
                ));
            }
            return Ok(());
        }
        if from != end && !is_empty {
            return Err(format!("it would send from {from} on, and this log ends at {end}"));
        }
        if self.has_torn_tail {
            self.truncate(Task::Cut(end.0), out);
            return Ok(());
        }
        if is_empty {
            self.next = from;
            self.writes.begin_at(from);
        }
        if !self.has_caught_up() {
            self.catch_up_to = Some(LogPosition(answer.end()));
        }
        let page = &mut self.page.page;
        // What this disk has lost comes from this master, which may have another log there.
        page.watermark = page.watermark.min(end);
        self.heard.watermark = self.heard.watermark.min(end);
        if page.epochs == epochs && page.waits == answer.waits() && !self.page_under_way {
            self.begin_copying(out);
        } else {
            (page.epochs, page.waits) = (epochs, answer.waits());
            self.link = Link::Prepares;
            self.store_page(out);
        }
        Ok(())
    }

    /// The shard opens again when the page has the task, and carries it out then.
    pub(super) fn truncate(&mut self, task: Task, out: &mut Outbox<M::Block>) {
        (self.page.page.task, self.link) = (task, Link::Cuts);
        self.store_page(out);
    }

    pub(super) fn begin_copying(&mut self, out: &mut Outbox<M::Block>) {
        self.link = Link::Copies;
        // What came on an earlier connection may still wait for the disk, and is in memory.
        for _ in self.writes.len()..CREDITS {
            self.ask_for_more(0, out);
        }
    }

    fn copy(&mut self, frame: &Frame<'_>, out: &mut Outbox<M::Block>) -> Result<(), String> {
        let answer = frame::read_table::<ReplicateFetchAnswer<'_>>(frame.table)
            .map_err(|error| format!("its response is malformed: {error}"))?;
        self.hear_news(&answer, out)?;
        self.readers.call_functions_from(LogPosition(answer.functions_from()));
        self.take(&answer, frame.run, out)?;
        // A new master does not know it yet.
        let (end, watermark) =
            (LogPosition(answer.end()), LogPosition(answer.watermark()).max(self.heard.watermark));
        let first = Some(LogPosition(answer.first()));
        self.heard = Heard { end, watermark, first, ..self.heard };
        self.served_us = self.now.mono_us;
        self.readers.hear_end(end);
        let has_gone = self.segments.front().is_some_and(|first| first.base < answer.first());
        if has_gone && self.first.is_none() {
            self.first = Some((end, LogPosition(answer.first())));
        }
        self.answers += 1;
        // Older answers may have waited in the socket while this slave was paused.
        if self.is_in_doubt && self.answers > 2 * CREDITS {
            self.sure_from.get_or_insert(end);
        }
        self.acknowledge(out);
        if self.writes.flushed() >= end {
            self.whole_us = self.now.mono_us;
        }
        Ok(())
    }
}

fn refusal(frame: &Frame<'_>) -> String {
    let refusal = frame::read_table::<Refusal<'_>>(frame.table).ok();
    let message = refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given");
    format!("it rejected the request: {message}")
}
