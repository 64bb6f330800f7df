//! The broker's side of the controller protocol, on the connection to each name server.
//!
//! This broker's election state is in [`ElectionParticipant`], which all connections share. Every request may
//! be sent on several of them: duplicates have no effect.

use super::session::NamesrvSession;
use super::{ControlPlaneConfig, ControlPlaneState};
use ringmq_core::election::{
    ControllerRegistration, ElectionParticipant, InSyncChange, ReplicaSetEntry, Succession,
};
use ringmq_core::replicate::view::ShardReplicationView;
use ringmq_schema::connection::Refusal;
use ringmq_schema::controller::{
    ChangeInSync, ChangeInSyncArgs, FailOver, FailOverArgs, HandOver, PromiseEpoch,
    PromiseEpochArgs, RegisterReplica, RegisterReplicaArgs, ReportReplica, ReportReplicaArgs,
    SetEntry, ShardLog, StepDown, StepDownArgs, WatchSet, WatchSetArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between heartbeats to the controller, and between resends of a request that had no
/// effect.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// Backoff after a rejected registration.
const REGISTER_BACKOFF: Duration = Duration::from_secs(1);
/// Long-poll timeout for changes of the replica set.
const WATCH_TIMEOUT_MS: u32 = 10_000;

/// Tracks the requests sent to the controller on one connection.
#[derive(Debug, Default)]
pub(super) struct ControllerSession {
    /// The name server has no controller.
    has_no_controller: bool,
    registered: Option<ControllerRegistration>,
    /// The registration got a response; `is_accepted` says whether it succeeded.
    has_register_response: bool,
    is_accepted: bool,
    retry_at: Option<Instant>,
    is_watching: bool,
    /// Number of the newest replica set change seen on this connection.
    seen_change: u64,
    reported_at: Option<Instant>,
    /// The reads that recovery had completed at the last heartbeat.
    reported_recovery_reads: u64,
    last_change: Option<(InSyncChange, Instant)>,
    last_promise: Option<(u32, Instant)>,
    last_step_down: Option<(u64, Instant)>,
}

fn is_new_or_resend_due<T: PartialEq>(
    last: &Option<(T, Instant)>,
    request: &T,
    now: Instant,
) -> bool {
    last.as_ref().is_none_or(|(sent, at)| sent != request || now >= *at + RESEND_INTERVAL)
}

impl ControllerSession {
    /// Whether a controller has accepted this broker, and so expects heartbeats.
    pub(super) fn is_active(&self) -> bool {
        self.is_accepted && !self.has_no_controller
    }

    /// Whether the controller may still report that another broker is the master, in which case the
    /// name server would reject this one.
    pub(super) fn awaits_register_response(&self) -> bool {
        !self.has_no_controller && !self.has_register_response
    }

    /// Appends a heartbeat of an elected broker whose shards are not open yet, if their recovery
    /// has read something since the last one. Its successor would need as long, unless the disk
    /// hangs. The controller still has the registration that this incarnation made as a slave.
    pub(super) fn append_recovery_heartbeat(
        &mut self,
        config: &ControlPlaneConfig,
        shared: &ControlPlaneState,
        session: &mut NamesrvSession,
        out: &mut Vec<u8>,
    ) {
        let now = Instant::now();
        let Some((id, reads)) = shared.recovery_progress() else { return };
        let is_due = self.reported_at.is_none_or(|at| now >= at + RESEND_INTERVAL);
        let has_progressed = reads > self.reported_recovery_reads;
        if config.elected.is_none() || self.has_no_controller || !is_due || !has_progressed {
            return;
        }
        (self.reported_at, self.reported_recovery_reads) = (Some(now), reads);
        let shards = vec![ShardLog::new(0, 0); usize::from(config.shards)];
        session.request(out, Opcode::ReportReplica, |fbb| {
            let args = ReportReplicaArgs {
                set: Some(fbb.create_string(&config.broker)),
                replica: config.identity.replica_number,
                id,
                run: config.identity.incarnation,
                shards: Some(fbb.create_vector(&shards)),
                wall_ms: super::wall_ms(),
                ..ReportReplicaArgs::default()
            };
            ReportReplica::create(fbb, &args)
        });
    }

    /// Appends all controller requests that are due to `out`.
    pub(super) fn append_due_requests(
        &mut self,
        config: &ControlPlaneConfig,
        shared: &ControlPlaneState,
        candidate: &ElectionParticipant,
        views: &[ShardReplicationView],
        session: &mut NamesrvSession,
        out: &mut Vec<u8>,
    ) {
        let now = Instant::now();
        if self.has_no_controller || self.retry_at.is_some_and(|retry| now < retry) {
            return;
        }
        if std::mem::take(&mut self.reported_recovery_reads) > 0 {
            // The first heartbeat as the master does not wait for the interval.
            self.reported_at = None;
        }
        let me = candidate.local_replica();
        let set = &config.broker;
        let address = &config.advertise;
        let id = views.first().map_or(0, |view| view.replica_id);
        let shards: Vec<_> =
            views.iter().map(|view| ShardLog::new(view.log_end, view.epoch)).collect();
        let watermarks: Vec<_> = views.iter().map(|view| view.watermark).collect();
        let leads = candidate.master_epoch(views);
        if let Some(standing) = candidate.registration_to_send(views, self.registered) {
            self.registered = Some(standing);
            self.retry_at = None;
            return session.request(out, Opcode::RegisterReplica, |fbb| {
                let set = fbb.create_string(set);
                let address = fbb.create_string(address);
                let args = RegisterReplicaArgs {
                    set: Some(set),
                    replica: me.replica_number,
                    id,
                    run: me.incarnation,
                    address: Some(address),
                    cluster: Some(fbb.create_string(&config.cluster)),
                    shards: Some(fbb.create_vector(&shards)),
                    promised: standing.promised_epoch,
                    leads: standing.master_epoch,
                    claims: me.is_configured_master,
                    votes: true,
                    roster: Some(fbb.create_vector(candidate.replicas_controller_awaits(views))),
                };
                RegisterReplica::create(fbb, &args)
            });
        }
        if !self.is_accepted {
            return;
        }
        if !self.is_watching {
            self.is_watching = true;
            session.request(out, Opcode::WatchSet, |fbb| {
                let set = Some(fbb.create_string(set));
                WatchSet::create(
                    fbb,
                    &WatchSetArgs { set, after: self.seen_change, wait_ms: WATCH_TIMEOUT_MS },
                )
            });
        }
        // A master without its lease sends heartbeats too, or the slave that it waits for would
        // replace it.
        if self.reported_at.is_none_or(|at| now >= at + RESEND_INTERVAL) {
            self.reported_at = Some(now);
            let reached =
                if leads > 0 { candidate.replicas_caught_up_to_epoch(views) } else { Vec::new() };
            let watermarks = if leads > 0 { &watermarks[..] } else { &[] };
            session.request(out, Opcode::ReportReplica, |fbb| {
                let args = ReportReplicaArgs {
                    set: Some(fbb.create_string(set)),
                    replica: me.replica_number,
                    id,
                    run: me.incarnation,
                    shards: Some(fbb.create_vector(&shards)),
                    leads,
                    alone: candidate.is_self_appointed(views),
                    watermarks: Some(fbb.create_vector(watermarks)),
                    reached: Some(fbb.create_vector(&reached)),
                    wall_ms: super::wall_ms(),
                    full: views.iter().any(|view| view.is_disk_full),
                    lacks_master: views.iter().any(|view| view.is_master_silent),
                    hands_over: leads > 0,
                    slow: views.iter().any(|view| view.is_disk_slow),
                };
                ReportReplica::create(fbb, &args)
            });
        }
        if let Some(change) = candidate
            .in_sync_change_to_request()
            .filter(|c| is_new_or_resend_due(&self.last_change, c, now))
        {
            self.last_change = Some((change, now));
            let InSyncChange {
                epoch,
                version,
                replica_number: replica,
                disk_id: id,
                is_joining: add,
            } = change;
            session.request(out, Opcode::ChangeInSync, |fbb| {
                let set = Some(fbb.create_string(set));
                let min_in_sync = views.first().map_or(0, |view| view.min_in_sync);
                let args = ChangeInSyncArgs { set, epoch, version, replica, id, add, min_in_sync };
                ChangeInSync::create(fbb, &args)
            });
        }
        let change = candidate.entry().revision;
        // The election need not wait while this master writes its indexes and drops its tables.
        let has_resigned =
            views.iter().all(|view| view.has_resigned) && shared.pending_role().is_none();
        let has_stopped = (has_resigned || shared.is_stepping_down())
            && candidate.succession() == Succession::Possible;
        if (has_stopped || candidate.wants_failover(views))
            && is_new_or_resend_due(&self.last_step_down, &change, now)
        {
            self.last_step_down = Some((change, now));
            self.step_down(config, candidate, views, shared.successor(), session, out);
        }
        if let Some(epoch) = candidate
            .promised_epoch(views)
            .filter(|e| is_new_or_resend_due(&self.last_promise, e, now))
        {
            self.last_promise = Some((epoch, now));
            let crashed = views.iter().any(|view| view.has_crashed);
            session.request(out, Opcode::PromiseEpoch, |fbb| {
                let args = PromiseEpochArgs {
                    set: Some(fbb.create_string(set)),
                    epoch,
                    replica: me.replica_number,
                    id,
                    shards: Some(fbb.create_vector(&shards)),
                    damaged: views.iter().any(|view| view.is_corrupt),
                    crashed,
                    restarted: !me.has_had_complete_log,
                    watermarks: Some(fbb.create_vector(&watermarks)),
                };
                PromiseEpoch::create(fbb, &args)
            });
        }
    }

    /// Appends a `StepDown` for a master that has stopped or cannot write, so that another broker can be
    /// elected at once: `successor`, or the best one.
    fn step_down(
        &self,
        config: &ControlPlaneConfig,
        candidate: &ElectionParticipant,
        views: &[ShardReplicationView],
        successor: Option<u32>,
        session: &mut NamesrvSession,
        out: &mut Vec<u8>,
    ) {
        let entry = candidate.entry();
        if self.is_active() && entry.epoch > 0 && candidate.master_epoch(views) == entry.epoch {
            if let Some(successor) = successor {
                session.request(out, Opcode::FailOver, |fbb| {
                    let set = Some(fbb.create_string(&config.broker));
                    let (to, epoch) = (successor.into(), entry.epoch);
                    FailOver::create(fbb, &FailOverArgs { set, to, epoch, accept_loss: false })
                });
            }
            session.request(out, Opcode::StepDown, |fbb| {
                let set = Some(fbb.create_string(&config.broker));
                let epoch = entry.epoch;
                let version = entry.in_sync_version;
                let replica = candidate.local_replica().replica_number;
                StepDown::create(fbb, &StepDownArgs { set, epoch, version, replica })
            });
        }
    }

    /// Handles a controller response. Returns the replica set entry in it, if any.
    pub(super) fn handle_response(
        &mut self,
        opcode: Opcode,
        frame: &Frame<'_>,
        shared: &ControlPlaneState,
    ) -> Option<ReplicaSetEntry> {
        let status = frame.header.status();
        if opcode == Opcode::RegisterReplica {
            self.has_register_response = true;
            shared.set_lacks_controller(status == Status::Unsupported);
        }
        if opcode == Opcode::WatchSet {
            self.is_watching = false;
        }
        if status == Status::Ok {
            if opcode == Opcode::ReportReplica {
                if !frame.table.is_empty() {
                    let request = frame::read_table::<HandOver<'_>>(frame.table).ok()?;
                    shared.request_handover(u32::try_from(request.to()).ok());
                }
                return None;
            }
            let entry = ReplicaSetEntry::decode(
                &frame::read_large_table::<SetEntry<'_>>(frame.table).ok()?,
            );
            self.seen_change = self.seen_change.max(entry.revision);
            self.is_accepted = true;
            return Some(entry);
        }
        let rejection = frame::read_table::<Refusal<'_>>(frame.table).ok();
        let reason =
            rejection.and_then(|rejection| rejection.message()).unwrap_or("no reason given");
        match (status, opcode) {
            (Status::Unsupported, _) => self.has_no_controller = true,
            (_, Opcode::RegisterReplica) => {
                let is_unexpected = !matches!(status, Status::NotReady | Status::EpochMismatch);
                if is_unexpected && self.retry_at.is_none() {
                    tracing::warn!("the controller rejected this broker: {reason}");
                }
                self.retry_at = Some(
                    Instant::now() + if is_unexpected { REGISTER_BACKOFF } else { RESEND_INTERVAL },
                );
                self.registered = None;
            }
            (Status::NotFound, Opcode::ReportReplica | Opcode::WatchSet) => {
                (self.registered, self.is_accepted) = (None, false);
            }
            // The next replica set entry brings the current state.
            _ => {
                tracing::debug!(opcode = opcode.name(), %status, why = reason, "the controller refused")
            }
        }
        None
    }
}

/// Whether a response with this opcode comes from the controller.
pub(super) fn is_controller_opcode(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::RegisterReplica
            | Opcode::ReportReplica
            | Opcode::ChangeInSync
            | Opcode::StepDown
            | Opcode::WatchSet
            | Opcode::PromiseEpoch
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_core::config::{ElectedEpoch, InSyncSet};
    use std::sync::atomic::Ordering;

    #[test]
    fn an_elected_broker_sends_heartbeats_only_while_its_recovery_reads() {
        let in_sync = InSyncSet::default();
        let elected = Some(ElectedEpoch { epoch: 2, loss_epoch: 0, in_sync, is_alone: false });
        let config = ControlPlaneConfig { elected, ..ControlPlaneConfig::sample() };
        let shared = ControlPlaneState::new(config.shards);
        let mut session = NamesrvSession::begin(&config, &mut Vec::new());
        let mut controller = ControllerSession::default();
        let mut next_heartbeat = |config: &ControlPlaneConfig| {
            let mut out = Vec::new();
            controller.reported_at = None;
            controller.append_recovery_heartbeat(config, &shared, &mut session, &mut out);
            let sent = frame::parse(&out, u32::MAX).unwrap()?;
            let report = frame::read_table::<ReportReplica<'_>>(sent.table).unwrap();
            Some((report.id(), report.run(), report.leads()))
        };
        let reads = shared.begin_recovery(7);
        assert_eq!(next_heartbeat(&config), None);
        for _ in 0..2 {
            reads.fetch_add(1, Ordering::Release);
            assert_eq!(next_heartbeat(&ControlPlaneConfig::sample()), None, "it is not elected");
            assert_eq!(next_heartbeat(&config), Some((7, 1, 0)));
            assert_eq!(next_heartbeat(&config), None, "the disk hangs");
        }
        shared.mark_recovery_waiting();
        reads.fetch_add(1, Ordering::Release);
        assert_eq!(next_heartbeat(&config), None, "another replica may not have to wait");
    }
}
