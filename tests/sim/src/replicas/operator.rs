//! An operator who changes settings and the offsets of a consumer group, in every third run. The
//! replicas of such a run differ in their retention.
//!
//! Both are derived from the log, and each change has a higher value than the one before. So:
//! - a master never shows less than was acknowledged, nor more than was sent;
//! - at the end all replicas have the same settings, with the master's retention if a slave's is shorter.

use super::ReplicaSimulation;
use super::clients::{FIRST_CLIENT_CONNECTION, READER};
use super::planted::ReplicationBug;
use crate::protocol::{OffsetCommit, ParsedResponse, QueueKey, RequestIntent, SimRequest};
use crate::{CheckResult, violation};
use ringmq_core::interface::Input;
use ringmq_core::settings::{ReplicaSetSettings, SettingOverridesRequest};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The override that is changed. Its value counts the changes.
const SETTING: &str = "retention";
/// The operator acts in one of this many steps.
const ACT_ONE_IN: u64 = 10;

/// The highest acknowledged and the highest sent value of a quantity that only rises.
#[derive(Debug, Clone, Copy, Default)]
struct AckedToSentRange {
    acknowledged: Option<u64>,
    sent: Option<u64>,
}

impl AckedToSentRange {
    fn allows(self, reported: Option<u64>) -> bool {
        (self.acknowledged..=self.sent).contains(&reported)
    }
}

/// The offsets and the setting that the operator has changed so far.
#[derive(Debug, Default)]
pub(super) struct SimOperator {
    pub(super) group: Option<u32>,
    /// The offsets that were acknowledged, each with the master's time.
    pub(super) acked_offsets: Vec<(i64, OffsetCommit)>,
    offsets: BTreeMap<QueueKey, AckedToSentRange>,
    setting: AckedToSentRange,
}

impl ReplicaSimulation {
    /// The operator's client index, if the run has one.
    pub(super) fn operator_client(&self) -> Option<usize> {
        self.operator.as_ref().map(|_| self.clients.len() - 1)
    }

    /// The operator's next request. One with [`RequestIntent::Unchecked`] stands for a change of
    /// settings.
    pub(super) fn next_operator_request(&mut self) -> Option<SimRequest> {
        if !self.random.once_in(ACT_ONE_IN) {
            return None;
        }
        let mut queues = self.queues();
        queues.retain(|queue| !self.has_retention_limit(*queue));
        let operator = self.operator.as_mut()?;
        if queues.is_empty() {
            return None;
        }
        let Some(group) = operator.group else {
            return Some(self.requests.create_group("readers", 1));
        };
        match self.random.below(8) {
            0 if self.is_producing => {
                operator.setting.sent = Some(operator.setting.sent.map_or(1, |sent| sent + 1));
                Some(self.requests.query_shard(0))
            }
            1..=3 if self.is_producing => {
                let queue = *self.random.pick(&queues);
                let bounds = operator.offsets.entry(queue).or_default();
                bounds.sent = bounds.sent.max(self.clients[READER].offsets.get(&queue).copied());
                let entry = OffsetCommit { queue, offset: bounds.sent?, generation: 0 };
                Some(self.requests.reset_offset(0, group, entry))
            }
            _ => Some(self.requests.query_offsets(0, group, queues)),
        }
    }

    /// Passes the operator's change of settings to a master, as its runtime would.
    pub(super) fn deliver_settings_change(
        &mut self,
        broker: usize,
        correlation: u64,
    ) -> CheckResult {
        let Some((operator, client)) = self.operator.as_ref().zip(self.operator_client()) else {
            return Ok(());
        };
        let mut response = Vec::new();
        FrameBuilder::new().empty_response(&mut response, Opcode::ChangeConfig.code(), correlation);
        let value = operator.setting.sent.map(|sent| sent.to_string());
        let connection = FIRST_CLIENT_CONNECTION + client as u64;
        let overrides = vec![(SETTING.into(), value)];
        let change = SettingOverridesRequest {
            connection,
            correlation,
            overrides,
            dry_run: false,
            success_frame: response,
        };
        self.process_input(broker, Input::ChangeSettings(Box::new(change)))
    }

    /// Checks and records the master's response to the operator.
    pub(super) fn handle_operator_response(
        &mut self,
        master: usize,
        intent: RequestIntent,
        response: ParsedResponse,
    ) -> CheckResult {
        let in_force = &self.brokers[master].config.replication.replica_set_settings;
        let in_force = in_force.overrides.get(SETTING).and_then(|value| value.parse().ok());
        let now_ms = self.brokers[master].now(self.now_us).wall_ms;
        let Some(operator) = &mut self.operator else { return Ok(()) };
        match (intent, response) {
            (_, ParsedResponse::GroupId(group)) => operator.group = Some(group),
            (_, ParsedResponse::Rejected { status: Status::UnknownGroup, .. }) => {
                return violation(format!("broker {master} does not know the operator's group"));
            }
            (RequestIntent::Unchecked, ParsedResponse::Done) => {
                operator.setting.acknowledged = operator.setting.sent
            }
            (RequestIntent::ResetOffset { entry, .. }, ParsedResponse::Committed(all))
                if all[0].1 == Status::Ok =>
            {
                operator.offsets.entry(entry.queue).or_default().acknowledged = Some(entry.offset);
                operator.acked_offsets.push((now_ms, entry));
            }
            (_, ParsedResponse::Offsets(all)) => {
                for reported in all.iter().filter(|reported| reported.status == Status::Ok) {
                    let bounds = operator.offsets.get(&reported.queue).copied().unwrap_or_default();
                    if !bounds.allows(u64::try_from(reported.committed).ok()) {
                        return violation(format!(
                            "broker {master} shows {reported:?} for {bounds:?}"
                        ));
                    }
                }
                if !operator.setting.allows(in_force) {
                    let bounds = operator.setting;
                    return violation(format!(
                        "broker {master} leads with the setting {in_force:?} for {bounds:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies and stores the replica set's settings on a broker, as its runtime would.
    pub(super) fn apply_settings(
        &mut self,
        broker: usize,
        settings: Arc<ReplicaSetSettings>,
    ) -> CheckResult {
        let one = &mut self.brokers[broker];
        if self.planted.is(ReplicationBug::SettingsStayLocal)
            && !(one.is_master() && one.has_served_as_master)
        {
            return Ok(());
        }
        one.config.replication.replica_set_settings = settings;
        let config = Box::new(one.config.clone());
        self.process_input(broker, Input::Settings(config))
    }

    /// Describes a replica whose settings have not yet converged.
    pub(super) fn first_stale_settings(&self) -> Option<String> {
        self.operator.as_ref()?;
        let master = &self.brokers[self.master].config.replication;
        let is_promised =
            master.replica_set_settings.retention_by_master.get(&master.replica_number)
                == Some(&master.retention);
        self.brokers.iter().map(|broker| &broker.config.replication).find_map(|own| {
            let is_behind = own.replica_set_settings != master.replica_set_settings
                || own.retention.0[0] < master.retention.0[0] && !is_promised;
            let replica = own.replica_number;
            let settings = &own.replica_set_settings;
            is_behind.then(|| format!("replica {replica} has {settings:?}: {master:?}"))
        })
    }
}
