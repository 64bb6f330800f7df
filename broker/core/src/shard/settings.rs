//! A master's home shard writes the settings of its replica set into the log.
//!
//! The record is written:
//! - when an operator changes a setting;
//! - when a failover would change what is in force: a slave or a learner has other overrides than the
//!   master, or a slave's configuration retains less;
//! - when the runtime knows newer settings than the log, which was corrupt or only partly replicated.

use crate::interface::Outbox;
use crate::peer::{DefinitionOrigin, RegistryOp};
use crate::request::{ReplyTo, RequestResult, push_frame, request_error};
use crate::settings::{ReplicaSetSettings, SettingOverridesRequest};
use crate::shard::Shard;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;

impl Shard {
    /// The settings of the replica set that the log has, if any.
    pub fn replica_set_settings(&self) -> Option<Arc<ReplicaSetSettings>> {
        self.cx.state.registry.replica_set_settings().cloned()
    }

    /// Handles an operator's request to change setting overrides.
    pub(super) fn change_settings(&mut self, change: SettingOverridesRequest, out: &mut Outbox) {
        let SettingOverridesRequest { connection, correlation, .. } = change;
        let opcode = Opcode::ChangeConfig.code();
        let one_way = change.success_frame.is_empty();
        let reply_to = ReplyTo { connection, correlation, opcode, one_way };
        let mut next = self.cx.newest_settings().clone();
        for (name, value) in change.overrides {
            next.change(name, value, |known| self.cx.change_stamp(0, known));
        }
        if let Err(rejection) = self.check_can_change_settings() {
            return self.cx.reject(reply_to, &rejection, out);
        }
        if change.dry_run {
            return push_frame(reply_to.connection, &change.success_frame, out);
        }
        self.write_settings(next, Some(reply_to), out);
        self.changes.set_response(change.success_frame);
    }

    /// Refreshes the slave status and compares settings, since a slave may have connected.
    pub(super) fn handle_slaves_changed(&mut self, out: &mut Outbox) {
        self.refresh_slave_status();
        self.needs_settings_check = self.changes.home.is_some();
        self.reconcile_settings(out);
    }

    /// Copies the status of the slaves into the context.
    pub(super) fn refresh_slave_status(&mut self) {
        self.cx.repairs.has_replicas = self.replicas.was_ever_replicated();
        let is_replica_missing =
            self.replicas.may_have_offline_replica(&self.cx.config.replication, self.cx.now);
        self.cx.repairs.set_replica_offline(is_replica_missing, self.cx.now);
    }

    /// Writes the settings if a failover would change them. If it cannot, the next tick tries again.
    pub(super) fn reconcile_settings(&mut self, out: &mut Outbox) {
        if !self.needs_settings_check || self.check_can_change_settings().is_err() {
            return;
        }
        self.needs_settings_check = false;
        let newest = self.cx.newest_settings();
        let local = &self.cx.config.replication;
        let logged = self.cx.state.registry.staged_settings().map_or(0, |logged| logged.version);
        let mut next = newest.clone();
        let mut is_needed = newest.version > logged;
        let mut retains_longer = next.retention_by_master.contains_key(&local.replica_number);
        for (replica, retention, overrides) in self.replicas.slaves_settings() {
            // A former master whose configured retention was shortened no longer holds back
            // deletion.
            if let Some(promised) = next.retention_by_master.get_mut(&replica) {
                *promised = promised.min_each(retention);
            }
            retains_longer |= local.retention.min_each(retention) != local.retention;
            is_needed |= logged == 0 && overrides != newest.overrides_checksum();
        }
        is_needed |=
            logged == 0 && self.replicas.has_learner_without_overrides(newest.overrides_checksum());
        if retains_longer {
            next.retention_by_master.insert(local.replica_number, local.retention);
        }
        if is_needed || next != *newest {
            self.write_settings(next, None, out);
        }
    }

    fn check_can_change_settings(&self) -> RequestResult {
        let cx = &self.cx;
        if cx.stopping || self.replicas.write_obstacle(cx).is_some() {
            let text =
                "this master is stopping or handing over, or has lost contact with its slaves";
            return Err(request_error(Status::NotReady, text).with_retry_after_ms(100));
        }
        self.changes.check_can_change_on_full_disk(cx)
    }

    fn write_settings(
        &mut self,
        mut next: ReplicaSetSettings,
        reply_to: Option<ReplyTo>,
        out: &mut Outbox,
    ) {
        next.version = next.version.saturating_add(1);
        let change = RegistryOp::ReplicaSetSettings(Arc::new(next));
        self.changes.submit_change(
            &mut self.cx,
            DefinitionOrigin::default(),
            change,
            reply_to,
            out,
        );
        self.cx.log.group_commit(self.cx.now, out);
    }
}
