//! A slave's side of the replication protocol: its requests to the master, and the handling of the
//! responses.

use crate::follow::{MasterLinkState, MasterProgress, SlaveShard};
use crate::format::DataFormat;
use crate::interface::{Action, Outbox};
use crate::log::epochs::EpochHistory;
use crate::log::replica_page::{PendingTruncation, ROSTER_MAX, UNKNOWN_REPLICA};
use crate::position::LogPosition;
use crate::replicate::learners::LEARNER_REPLICA_NUMBER;
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Vector, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsAnswer, ReplicateEpochsArgs, ReplicateFetch,
    ReplicateFetchAnswer, ReplicateFetchArgs, Retention,
};

/// Responses that the master may send ahead of their acknowledgement. Each has up to 1 MiB, and
/// recovery searches this much for a torn tail.
pub(super) const CREDITS: usize = 8;
/// A learner's credits must cover a long round trip. Responses have whole units and may be half
/// full, and these still allow 80 MiB/s at 100 ms.
const LEARNER_CREDITS: usize = 16;

impl SlaveShard {
    pub(super) fn credits(&self) -> usize {
        if self.learner.is_some() { LEARNER_CREDITS } else { CREDITS }
    }

    fn send_to_master<T>(
        &mut self,
        opcode: Opcode,
        out: &mut Outbox,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.correlation += 1;
        let start = out.response_heads.len();
        let shard = self.config.shard;
        self.frames.request(&mut out.response_heads, opcode, shard, self.correlation, &[], build);
        out.actions.push(Action::ToMaster { head: start..out.response_heads.len() });
    }

    /// Sends `ReplicateEpochs`, with this log's epochs and end.
    pub(super) fn send_handshake(&mut self, out: &mut Outbox) {
        if self.link == MasterLinkState::Truncating || self.stopping || self.failed.is_some() {
            return;
        }
        self.link = MasterLinkState::Handshaking;
        self.master.last_heard_us = self.now.mono_us;
        self.lease.begin_connection();
        self.transit.begin_connection();
        self.writes.clear_send_times();
        let mut epochs = self.page.page.epochs.clone();
        epochs.truncate(self.received_end);
        let epochs: Vec<_> = epochs.to_wire().collect();
        let log_id = self.config.log_id;
        let replica_id = self.page.page.replica_id;
        let learner = self.learner.is_some();
        let replica =
            if learner { LEARNER_REPLICA_NUMBER } else { self.config.replication.replica_number };
        let end = self.received_end.0;
        let address = self.config.replication.address.clone();
        let [time_ms, bytes, tombstones_ms] = self.config.replication.retention.0;
        let overrides = self.config.replication.replica_set_settings.overrides_checksum();
        self.send_to_master(Opcode::ReplicateEpochs, out, |fbb| {
            let epochs = Some(fbb.create_vector(&epochs));
            let address = Some(fbb.create_string(&address));
            let args = ReplicateEpochsArgs {
                log_id,
                replica,
                replica_id,
                epochs,
                end,
                address,
                format: DataFormat::NEWEST.0,
                retention: Some(&Retention::new(time_ms, bytes, tombstones_ms)),
                overrides,
                learner,
            };
            ReplicateEpochs::create(fbb, &args)
        });
    }

    pub(super) fn on_disconnected(&mut self) {
        self.may_truncate_in_place = false;
        if self.link != MasterLinkState::Truncating {
            self.link = MasterLinkState::Disconnected;
        }
    }

    pub(super) fn ack_and_request_more(&mut self, sent_us: u64, write_us: u64, out: &mut Outbox) {
        if self.link == MasterLinkState::Replicating && !self.stopping {
            let flushed = self.writes.flushed();
            assert!(flushed <= self.received_end, "a slave reports only what is durable");
            self.lease.record_ack(self.now.mono_us);
            let under_pressure = self.metrics.host.is_low_on_disk();
            let args = ReplicateFetchArgs {
                flushed: flushed.0,
                sent_us,
                under_pressure,
                write_us: u32::try_from(write_us).unwrap_or(u32::MAX),
                wall_ms: self.now.wall_ms,
            };
            self.send_to_master(Opcode::ReplicateFetch, out, |fbb| {
                ReplicateFetch::create(fbb, &args)
            });
        }
    }

    /// Handles a response of the master. An error closes the connection.
    pub(super) fn handle_master_response(&mut self, frame: &Frame<'_>, out: &mut Outbox) {
        self.master.last_heard_us = self.now.mono_us;
        let result = match (self.link, frame.header.opcode()) {
            _ if frame.header.status() != Status::Ok => Err(rejection_reason(frame)),
            (MasterLinkState::Handshaking, Some(Opcode::ReplicateEpochs)) => {
                self.handle_handshake_response(frame, out)
            }
            (MasterLinkState::Replicating, Some(Opcode::ReplicateFetch)) => {
                self.handle_fetch_response(frame, out)
            }
            _ => Ok(()),
        };
        if let Err(reason) = result {
            self.on_disconnected();
            out.actions.push(Action::DisconnectMaster { reason });
        }
    }

    /// Handles the handshake response, which says where replication resumes. Truncates the log if
    /// it has diverged.
    fn handle_handshake_response(
        &mut self,
        frame: &Frame<'_>,
        out: &mut Outbox,
    ) -> Result<(), String> {
        let response = frame::read_table::<ReplicateEpochsAnswer<'_>>(frame.table)
            .map_err(|error| format!("its response is malformed: {error}"))?;
        let epochs = EpochHistory::from_wire(response.epochs().iter().flatten().copied());
        self.reject_stale_master(&epochs)?;
        if let Some(learner) = &mut self.learner {
            learner.forget_pending();
        }
        let from = LogPosition(response.from());
        let end = self.received_end;
        // What was acknowledged last is above the watermark. And a shard that has nothing more than the backup
        // is needed as a whole, if this replica is promoted for another one that has.
        let is_restored = self.page.page.sync_replication
            && epochs.is_restored_from_backup(&self.page.page.epochs);
        // A log that has lost its page has lost its watermark too: all of it may have been acknowledged.
        let is_pageless = self.page.page.epochs.last().is_none();
        let watermark = if is_pageless { end } else { self.watermark().min(end) };
        // A log without a segment has nothing to remove.
        let is_empty = self.segments.is_empty();
        if !is_empty && (response.anew() || from < end) {
            let mut shared = if response.anew() { LogPosition(response.end()) } else { from };
            // Its units still have the numbers of their epochs. A master that has less must not
            // seem to have it all once its own log has grown.
            if is_pageless && let Some(later) = epochs.after(self.epoch) {
                shared = shared.min(later.start);
            }
            let loss_reason = match is_restored {
                true => "it was restored from a backup, and may lack messages".to_owned(),
                false => format!(
                    "it has the log up to {shared} only, but messages were acknowledged up to {watermark}"
                ),
            };
            let is_loss = is_restored || shared < watermark;
            self.check_learner_may_truncate(&epochs, is_loss.then_some(&loss_reason))?;
            if is_loss && !self.promises.accepts_data_loss {
                let set = &self.config.broker;
                let replica = self.config.replication.replica_number;
                // Promoting a snapshot would discard all that the replica set has acknowledged since.
                if is_pageless {
                    return Err(format!(
                        "{loss_reason}. This replica may have their last copy, and keeps it. Its log \
                         has never had a slave, so it may be an old snapshot that lacks the messages \
                         of the current master. Move its data directory aside, and start it empty. \
                         `ringmq log dump` reads the old directory"
                    ));
                }
                return Err(format!(
                    "{loss_reason}. This replica may have their last copy, and keeps it unless the \
                     controller says that an operator accepted their loss. To serve them, and \
                     discard what the current master has stored since, run `ringmq cluster \
                     failover {set} --to {replica} --accept-loss`, or, if there is no \
                     controller, stop that master and run `ringmq cluster promote {set} --number \
                     {replica} --force`"
                ));
            }
            // A backup has no epochs, so it is replicated from the start. What the master has of it is
            // not lost, and only messages above the watermark are saved and reported.
            let common = shared.min(end);
            let epoch = epochs.at(LogPosition(common.0.saturating_sub(1))).map(|it| it.key());
            if is_pageless && epoch.is_some() && epoch == self.recovered_epoch {
                self.page.page.watermark = self.page.page.watermark.max(common);
            }
            self.schedule_truncation(
                if response.anew() {
                    PendingTruncation::Resync(from.0)
                } else {
                    PendingTruncation::Truncate(from.0)
                },
                out,
            );
            if is_loss {
                return Err(format!(
                    "{loss_reason}. An operator accepted their loss: they are discarded"
                ));
            }
            return Ok(());
        }
        if from != end && !is_empty {
            return Err(format!("it would send from {from} on, and this log ends at {end}"));
        }
        if self.has_torn_tail {
            self.schedule_truncation(PendingTruncation::Truncate(end.0), out);
            return Ok(());
        }
        if is_empty {
            self.received_end = from;
            self.writes.begin_at(from);
        }
        if !self.has_caught_up() {
            self.catch_up_to = Some(LogPosition(response.end()));
        }
        let has_new_replicas = self.expect_replicas(response.replicas());
        let page = &mut self.page.page;
        // What this disk has lost comes from this master, which may have another log there.
        page.watermark = page.watermark.min(end);
        self.master.watermark = self.master.watermark.min(end);
        // As a master, this replica must not acknowledge alone, whatever the role of this one.
        let is_first_master = page.expected_replicas.is_empty() && self.learner.is_none();
        page.expected_replicas.extend(is_first_master.then_some(UNKNOWN_REPLICA));
        if page.epochs == epochs
            && !is_first_master
            && !has_new_replicas
            && page.sync_replication == response.waits()
            && !self.page_in_flight
        {
            self.start_replicating(out);
        } else {
            (page.epochs, page.sync_replication) = (epochs, response.waits());
            self.link = MasterLinkState::StoringEpochs;
            self.write_replica_page(out);
        }
        Ok(())
    }

    /// Takes over the replicas that the master names, for a promotion. Returns whether the replica
    /// page has changed.
    fn expect_replicas(&mut self, named: Option<Vector<'_, u32>>) -> bool {
        let Some(named) = named.filter(|_| self.learner.is_none()) else { return false };
        let own = self.config.replication.replica_number;
        let others = Vec::from_iter(named.iter().filter(|it| *it != own).take(ROSTER_MAX));
        let has_changed = !others.is_empty() && others != self.page.page.expected_replicas;
        if has_changed {
            self.page.page.expected_replicas = others;
        }
        has_changed
    }

    /// Records a truncation in the replica page. Once that is durable, it is carried out in place, or
    /// when the shard is reopened.
    pub(super) fn schedule_truncation(&mut self, task: PendingTruncation, out: &mut Outbox) {
        (self.page.page.truncation, self.link) = (task, MasterLinkState::Truncating);
        self.may_truncate_in_place = true;
        self.truncate_learner_checkpoint(task);
        self.write_replica_page(out);
    }

    pub(super) fn start_replicating(&mut self, out: &mut Outbox) {
        self.link = MasterLinkState::Replicating;
        // What came on an earlier connection may still wait for the disk, and is in memory.
        for _ in self.writes.len()..self.credits() {
            self.ack_and_request_more(0, 0, out);
        }
    }

    fn handle_fetch_response(&mut self, frame: &Frame<'_>, out: &mut Outbox) -> Result<(), String> {
        let response = frame::read_table::<ReplicateFetchAnswer<'_>>(frame.table)
            .map_err(|error| format!("its response is malformed: {error}"))?;
        self.transit.record_response(response.sent_us(), self.now.mono_us);
        if response.resigns() {
            self.lease.record_resignation();
        }
        if self.expect_replicas(response.replicas()) {
            self.write_replica_page(out);
        }
        self.apply_master_metadata(&response, out)?;
        self.readers.set_functions_confirmed_from(LogPosition(response.functions_from()));
        self.append_response(&response, frame.records, out)?;
        // A new master does not know the watermark yet.
        let end = LogPosition(response.end());
        let watermark = LogPosition(response.watermark()).max(self.master.watermark);
        let first = Some(LogPosition(response.first()));
        self.master = MasterProgress { end, watermark, log_start: first, ..self.master };
        self.served_us = self.now.mono_us;
        if let Some(learner) = &mut self.learner {
            learner.record_response(&response, self.now);
        }
        self.readers.set_master_end(end);
        let has_retired = self.segments.front().is_some_and(|first| first.base < response.first());
        if has_retired && self.master_start.is_none() {
            self.master_start = Some((end, LogPosition(response.first())));
        }
        self.responses_since_confirmed += 1;
        // Older responses may have waited in the socket while this slave was paused. A master that
        // resigns sends no later ones, and from the second on, their delay shows whether they are old.
        let needed = if response.resigns() { 1 } else { 2 * self.credits() };
        if self.is_in_doubt && self.responses_since_confirmed > needed {
            self.doubt_ends_at.get_or_insert(end);
        }
        self.ack_durable_to_master(out);
        if self.writes.flushed() >= end {
            self.caught_up_us = self.now.mono_us;
        }
        Ok(())
    }
}

fn rejection_reason(frame: &Frame<'_>) -> String {
    let refusal = frame::read_table::<Refusal<'_>>(frame.table).ok();
    let message = refusal.and_then(|refusal| refusal.message()).unwrap_or("no reason given");
    format!("it rejected the request: {message}")
}
