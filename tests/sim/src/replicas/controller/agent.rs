//! A broker's client of the controller. [`ElectionParticipant`] decides what to send; this module decides
//! when, and retries.

use super::network::ControllerPayload;
use super::planted::AgentFaultState;
use ringmq_core::config::{ElectedEpoch, InSyncSet};
use ringmq_core::election::{
    ControllerRegistration, ElectionParticipant, InSyncChange, LocalReplica, RestartRole,
};
use ringmq_core::replicate::view::ShardReplicationView;
use ringmq_rules::liveness::ReplicaHeartbeat;
use ringmq_rules::replica_set::{
    ControllerCommand, ElectionPromise, ReplicaRegistration, ShardLogEnd,
};
use std::sync::Arc;

/// Interval of heartbeats, and of retries of requests that had no effect.
const RESEND_INTERVAL_US: u64 = 200_000;

/// The controller's decisions as last passed to a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ShardDirectives {
    pub(super) promised_epoch: u32,
    pub(super) may_lose: bool,
    pub(super) in_sync: Option<Arc<InSyncSet>>,
    pub(super) roster: Vec<u32>,
}

/// Schedules one broker's registrations, heartbeats and promises to the controller.
pub(super) struct ControllerAgent {
    pub(super) participant: ElectionParticipant,
    /// The master that a slave replicates from.
    pub(super) master: Option<usize>,
    pub(super) directives: Option<ShardDirectives>,
    /// The role in which the broker is to restart.
    pub(super) next_role: Option<RestartRole>,
    /// The broker stopped in order to restart within the same process.
    pub(super) restarts_in_process: bool,
    pub(super) history: AgentFaultState,
    /// The last change counter seen from its shard.
    pub(super) seen_view_version: u64,
    /// How far its clock is ahead of the name servers'.
    pub(super) clock_ahead_ms: i64,
    /// The state that the broker has registered. `None`: it must register.
    registered_standing: Option<ControllerRegistration>,
    /// The controller has accepted the registration.
    is_registered: bool,
    not_before_us: u64,
    last_heartbeat_us: Option<u64>,
    last_in_sync_request: Option<(InSyncChange, u64)>,
    last_promise_sent: Option<(u32, u64)>,
}

impl Default for ControllerAgent {
    fn default() -> ControllerAgent {
        ControllerAgent::new(LocalReplica::default(), 0, None, AgentFaultState::default())
    }
}

fn is_send_due<T: PartialEq>(last: &Option<(T, u64)>, request: &T, now_us: u64) -> bool {
    last.as_ref().is_none_or(|(requested, at_us)| {
        requested != request || now_us >= at_us + RESEND_INTERVAL_US
    })
}

impl ControllerAgent {
    pub(super) fn new(
        me: LocalReplica,
        lease_ms: u64,
        elected: Option<&ElectedEpoch>,
        history: AgentFaultState,
    ) -> ControllerAgent {
        ControllerAgent {
            participant: ElectionParticipant::new(me, lease_ms, elected),
            master: None,
            directives: None,
            next_role: None,
            restarts_in_process: false,
            history,
            seen_view_version: 0,
            clock_ahead_ms: 0,
            registered_standing: None,
            is_registered: false,
            not_before_us: 0,
            last_heartbeat_us: None,
            last_in_sync_request: None,
            last_promise_sent: None,
        }
    }

    /// Takes the election that the broker has won, unless it crashed since.
    pub(super) fn take_won_election(&mut self) -> Option<ElectedEpoch> {
        match self.next_role.take() {
            Some(RestartRole::Master(elected, _)) if self.restarts_in_process => Some(elected),
            _ => None,
        }
    }

    /// Schedules a new registration, after a rejection or a broken connection to the name servers.
    pub(super) fn reset_registration(&mut self, now_us: u64) {
        (self.registered_standing, self.is_registered) = (None, false);
        self.not_before_us = now_us + RESEND_INTERVAL_US;
        (self.last_in_sync_request, self.last_promise_sent) = (None, None);
    }

    /// Makes the name servers unreachable until `back_us`, even across restarts of the broker.
    pub(super) fn disconnect_until(&mut self, back_us: u64) {
        self.reset_registration(0);
        self.history.unreachable_until_us = back_us;
    }

    /// Records that the controller has accepted the registration. Returns whether it already had.
    pub(super) fn mark_registered(&mut self) -> bool {
        std::mem::replace(&mut self.is_registered, true)
    }

    /// Whether the broker is registered, and so receives updates of its replica set.
    pub(super) fn is_registered(&self) -> bool {
        self.is_registered
    }

    pub(super) fn due_requests(
        &mut self,
        views: &[ShardReplicationView; 1],
        now_us: u64,
    ) -> Vec<ControllerPayload> {
        let candidate = &self.participant;
        let [view] = views;
        let mut payloads = Vec::new();
        if now_us < self.not_before_us.max(self.history.unreachable_until_us) {
            return payloads;
        }
        let me = candidate.local_replica();
        let id = view.replica_id;
        let leads = candidate.master_epoch(views);
        if let Some(standing) = candidate.registration_to_send(views, self.registered_standing) {
            self.registered_standing = Some(standing);
            payloads.push(ControllerPayload::Command(ControllerCommand::Register(
                ReplicaRegistration {
                    number: me.replica_number,
                    id,
                    run: me.incarnation,
                    address: me.replica_number.to_string(),
                    cluster: String::new(),
                    log_epoch: view.epoch,
                    begun: view.epoch,
                    seen: view.epoch.max(view.promised_epoch),
                    votes: true,
                    claims: me.is_configured_master,
                    leads: standing.master_epoch,
                    roster: candidate.replicas_controller_awaits(views).iter().copied().collect(),
                },
            )));
            return payloads;
        }
        if !self.is_registered {
            return payloads;
        }
        if self.last_heartbeat_us.is_none_or(|at_us| now_us >= at_us + RESEND_INTERVAL_US) {
            self.last_heartbeat_us = Some(now_us);
            let heartbeat = ReplicaHeartbeat {
                data_dir_id: id,
                incarnation: me.incarnation,
                log_end_by_shard: vec![view.log_end],
                master_epoch: leads,
                began_without_controller: false,
                watermarks: if leads > 0 { vec![view.watermark] } else { Vec::new() },
                members_with_epoch_start: if leads > 0 {
                    candidate.replicas_caught_up_to_epoch(views)
                } else {
                    Vec::new()
                },
                clock_ahead_ms: Some(self.clock_ahead_ms),
                is_disk_full: view.is_disk_full,
                is_disk_slow: view.is_disk_slow,
                master_unreachable: view.is_master_silent,
                can_hand_over: leads > 0,
            };
            payloads.push(ControllerPayload::Heartbeat(heartbeat));
        }
        if let Some(change) = candidate
            .in_sync_change_to_request()
            .filter(|c| is_send_due(&self.last_in_sync_request, c, now_us))
        {
            self.last_in_sync_request = Some((change, now_us));
            let InSyncChange {
                epoch,
                version,
                replica_number: number,
                disk_id: id,
                is_joining: add,
            } = change;
            payloads.push(ControllerPayload::Command(ControllerCommand::Change {
                epoch,
                version,
                number,
                id,
                add,
            }));
        }
        if let Some(epoch) = candidate
            .promised_epoch(views)
            .filter(|e| is_send_due(&self.last_promise_sent, e, now_us))
        {
            self.last_promise_sent = Some((epoch, now_us));
            let promise = ElectionPromise {
                id,
                log_epoch: view.epoch,
                length: view.log_end,
                damaged: view.is_corrupt,
                crashed: view.has_crashed,
                outdated: false,
                restarted: !me.has_had_complete_log,
                shards: vec![ShardLogEnd {
                    epoch: view.epoch,
                    end: view.log_end,
                    watermark: view.watermark,
                }],
            };
            payloads.push(ControllerPayload::Command(ControllerCommand::Promise {
                epoch,
                number: me.replica_number,
                promise,
            }));
        }
        payloads
    }

    /// The requests with which a stopping master resigns, so that another can be elected at once.
    pub(super) fn step_down_requests(
        &self,
        views: &[ShardReplicationView; 1],
        successor: Option<u32>,
    ) -> Vec<ControllerPayload> {
        let entry = self.participant.entry();
        let leaving = Some(self.participant.local_replica().replica_number);
        let (epoch, version) = (entry.epoch, entry.in_sync_version);
        let leads =
            self.is_registered && epoch > 0 && self.participant.master_epoch(views) == epoch;
        let name =
            |to| ControllerCommand::FailOver { epoch, version, to: Some(to), accept_loss: false };
        let call = ControllerCommand::Call {
            epoch,
            version,
            leaving,
            is_cut_off: false,
            forbids_loss: false,
        };
        let commands = successor.map(name).into_iter().chain([call]);
        commands.filter(|_| leads).map(ControllerPayload::Command).collect()
    }
}
