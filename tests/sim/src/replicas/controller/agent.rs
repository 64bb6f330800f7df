//! A broker's client of the controller. [`ElectionParticipant`] decides what to send; this module decides
//! when, and retries.

use super::network::ControllerPayload;
use super::planted::AgentHistory;
use ringmq_core::config::{ElectedEpoch, InSyncSet};
use ringmq_core::election::{
    ElectionParticipant, InSyncChange, LocalReplica, NextRole, ReplicaStanding,
};
use ringmq_core::replicate::view::ShardView;
use ringmq_rules::liveness::ReplicaHeartbeat;
use ringmq_rules::replica_set::{
    ControllerCommand, ElectionPromise, ReplicaRegistration, ShardEnd,
};
use std::sync::Arc;

/// Interval of heartbeats, and of retries of requests that had no effect.
const RESEND_INTERVAL_US: u64 = 200_000;

/// The controller's decisions as last passed to a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ShardDirectives {
    pub(super) promise: u32,
    pub(super) may_lose: bool,
    pub(super) in_sync: Option<Arc<InSyncSet>>,
    pub(super) roster: Vec<u32>,
}

/// Schedules one broker's registrations, heartbeats and promises to the controller.
pub(super) struct ControllerAgent {
    pub(super) candidate: ElectionParticipant,
    /// The master that a slave replicates from.
    pub(super) master: Option<usize>,
    pub(super) directives: Option<ShardDirectives>,
    /// The role in which the broker is to restart.
    pub(super) next_role: Option<NextRole>,
    /// The broker stopped in order to restart within the same process.
    pub(super) restarts: bool,
    pub(super) history: AgentHistory,
    /// The last change counter seen from its shard.
    pub(super) seen_change: u64,
    /// How far its clock is ahead of the name servers'.
    pub(super) clock_ahead_ms: i64,
    /// The state that the broker has registered. `None`: it must register.
    registered: Option<ReplicaStanding>,
    /// The controller has accepted the registration.
    is_registered: bool,
    not_before_us: u64,
    reported_us: Option<u64>,
    changed: Option<(InSyncChange, u64)>,
    promised: Option<(u32, u64)>,
}

impl Default for ControllerAgent {
    fn default() -> ControllerAgent {
        let me = LocalReplica {
            replica: 0,
            incarnation: 0,
            claims_master: false,
            is_master: false,
            is_confirmed: false,
        };
        ControllerAgent::new(me, 0, None, AgentHistory::default())
    }
}

fn is_due<T: PartialEq>(last: &Option<(T, u64)>, request: &T, now_us: u64) -> bool {
    last.as_ref().is_none_or(|(requested, at_us)| {
        requested != request || now_us >= at_us + RESEND_INTERVAL_US
    })
}

impl ControllerAgent {
    pub(super) fn new(
        me: LocalReplica,
        lease_ms: u64,
        elected: Option<&ElectedEpoch>,
        history: AgentHistory,
    ) -> ControllerAgent {
        ControllerAgent {
            candidate: ElectionParticipant::new(me, lease_ms, elected),
            master: None,
            directives: None,
            next_role: None,
            restarts: false,
            history,
            seen_change: 0,
            clock_ahead_ms: 0,
            registered: None,
            is_registered: false,
            not_before_us: 0,
            reported_us: None,
            changed: None,
            promised: None,
        }
    }

    /// Takes the election that the broker has won, unless it crashed since.
    pub(super) fn take_election(&mut self) -> Option<ElectedEpoch> {
        match self.next_role.take() {
            Some(NextRole::Master(elected, _)) if self.restarts => Some(elected),
            _ => None,
        }
    }

    /// Schedules a new registration, after a rejection or a broken connection to the name servers.
    pub(super) fn reset_registration(&mut self, now_us: u64) {
        (self.registered, self.is_registered) = (None, false);
        self.not_before_us = now_us + RESEND_INTERVAL_US;
        (self.changed, self.promised) = (None, None);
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
        views: &[ShardView; 1],
        now_us: u64,
    ) -> Vec<ControllerPayload> {
        let candidate = &self.candidate;
        let [view] = views;
        let mut payloads = Vec::new();
        if now_us < self.not_before_us.max(self.history.unreachable_until_us) {
            return payloads;
        }
        let me = candidate.local_replica();
        let id = view.replica_id;
        let leads = candidate.master_epoch(views);
        if let Some(standing) = candidate.registration(views, self.registered) {
            self.registered = Some(standing);
            payloads.push(ControllerPayload::Give(ControllerCommand::Register(
                ReplicaRegistration {
                    number: me.replica,
                    id,
                    run: me.incarnation,
                    address: me.replica.to_string(),
                    cluster: String::new(),
                    log_epoch: view.epoch,
                    begun: view.epoch,
                    seen: view.epoch.max(view.promised_epoch),
                    votes: true,
                    claims: me.claims_master,
                    leads: standing.master_epoch,
                    roster: candidate.roster(views).iter().copied().collect(),
                },
            )));
            return payloads;
        }
        if !self.is_registered {
            return payloads;
        }
        // A master without a lease cannot serve, so it sends no heartbeat.
        let reports = self.reported_us.is_none_or(|at_us| now_us >= at_us + RESEND_INTERVAL_US);
        if reports && !view.is_lease_expired {
            self.reported_us = Some(now_us);
            let heartbeat = ReplicaHeartbeat {
                id,
                incarnation: me.incarnation,
                ends: vec![view.end],
                master_epoch: leads,
                alone: false,
                watermarks: if leads > 0 { vec![view.watermark] } else { Vec::new() },
                reached: if leads > 0 { candidate.members_in_epoch(views) } else { Vec::new() },
                clock_ahead_ms: Some(self.clock_ahead_ms),
                is_full: view.is_full,
                master_unreachable: view.is_master_silent,
            };
            payloads.push(ControllerPayload::Report(heartbeat));
        }
        if let Some(change) =
            candidate.requested_change().filter(|c| is_due(&self.changed, c, now_us))
        {
            self.changed = Some((change, now_us));
            let InSyncChange { epoch, version, replica: number, id, add } = change;
            payloads.push(ControllerPayload::Give(ControllerCommand::Change {
                epoch,
                version,
                number,
                id,
                add,
            }));
        }
        if let Some(epoch) =
            candidate.promised_epoch(views).filter(|e| is_due(&self.promised, e, now_us))
        {
            self.promised = Some((epoch, now_us));
            let promise = ElectionPromise {
                id,
                log_epoch: view.epoch,
                length: view.end,
                damaged: view.is_corrupt,
                crashed: view.has_crashed,
                outdated: false,
                restarted: !me.is_confirmed,
                shards: vec![ShardEnd {
                    epoch: view.epoch,
                    end: view.end,
                    watermark: view.watermark,
                }],
            };
            payloads.push(ControllerPayload::Give(ControllerCommand::Promise {
                epoch,
                number: me.replica,
                promise,
            }));
        }
        payloads
    }

    /// The request with which a stopping master resigns, so that another can be elected at once.
    pub(super) fn step_down_request(&self, views: &[ShardView; 1]) -> Option<ControllerPayload> {
        let entry = self.candidate.entry();
        let number = self.candidate.local_replica().replica;
        let leads = self.is_registered
            && entry.epoch > 0
            && self.candidate.master_epoch(views) == entry.epoch;
        let epoch = entry.epoch;
        let version = entry.version;
        leads.then_some(ControllerPayload::Give(ControllerCommand::Call {
            epoch,
            version,
            leaving: Some(number),
            is_cut_off: false,
            forbids_loss: false,
        }))
    }
}
