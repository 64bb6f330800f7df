//! A master's home shard writes the settings of its replica set into the log.
//!
//! Their record needs [`Format::OF_0_3`]. So that an upgrade can be rolled back, it is only written:
//! - when an operator changes a setting;
//! - when a failover would change what is in force: a slave has other overrides than the master, or
//!   its configuration retains less;
//! - when the runtime knows newer settings than the log, which was corrupt or only partly replicated.

use crate::format::Format;
use crate::peer::{Change, Origin};
use crate::request::{Handled, Refuse, ReplyTo, push_frame, refuse};
use crate::seam::{Memory, Outbox};
use crate::settings::{SettingsChange, SharedSettings};
use crate::shard::Shard;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;

impl<M: Memory> Shard<M> {
    /// The settings of the replica set that the log has, if any.
    pub fn shared_settings(&self) -> Option<Arc<SharedSettings>> {
        self.cx.state.registry.settings().cloned()
    }

    /// An operator changes overrides.
    pub(super) fn change_settings(&mut self, change: SettingsChange, out: &mut Outbox<M::Block>) {
        let SettingsChange { connection, correlation, .. } = change;
        let (opcode, one_way) = (Opcode::ChangeConfig.code(), change.response.is_empty());
        let asker = ReplyTo { connection, correlation, opcode, one_way };
        if let Err(refused) = self.check_settings_change() {
            return self.cx.refuse(asker, &refused, out);
        }
        if change.dry_run {
            return push_frame(asker.connection, &change.response, out);
        }
        let mut next = self.newest_settings().clone();
        for (name, value) in change.overrides {
            match value {
                Some(value) => next.overrides.insert(name, value),
                None => next.overrides.remove(&name),
            };
        }
        self.write_settings(next, Some(asker), out);
        self.changes.respond_with(change.response);
    }

    /// A slave may have come.
    pub(super) fn slaves_changed(&mut self, out: &mut Outbox<M::Block>) {
        self.note_slaves();
        self.settings_are_due = self.changes.home.is_some();
        self.compare_settings(out);
    }

    /// Tells the context which slaves there are.
    pub(super) fn note_slaves(&mut self) {
        self.cx.oldest_slave = self.replicas.oldest_slave();
        self.cx.repairs.has_replicas = self.replicas.is_in_set();
        let lacks = self.replicas.lacks_replica(&self.cx.config.replication, self.cx.now);
        self.cx.repairs.set_lacks_replica(lacks, self.cx.now);
    }

    /// Writes the settings if a failover would change them. If it cannot, the next tick tries again.
    pub(super) fn compare_settings(&mut self, out: &mut Outbox<M::Block>) {
        if !self.settings_are_due || self.check_settings_change().is_err() {
            return;
        }
        self.settings_are_due = false;
        let (newest, me) = (self.newest_settings(), &self.cx.config.replication);
        let logged = self.cx.state.registry.staged_settings().map_or(0, |logged| logged.number);
        let (mut next, mut is_needed) = (newest.clone(), newest.number > logged);
        let mut is_outlasting = next.masters.contains_key(&me.replica);
        for (replica, retention, overrides) in self.replicas.slaves_settings() {
            // An earlier master whose configuration was shortened no longer holds anything back.
            if let Some(promised) = next.masters.get_mut(&replica) {
                *promised = promised.least(retention);
            }
            is_outlasting |= me.retention.least(retention) != me.retention;
            is_needed |= logged == 0 && overrides != newest.checksum();
        }
        if is_outlasting {
            next.masters.insert(me.replica, me.retention);
        }
        if is_needed || next != *newest {
            self.write_settings(next, None, out);
        }
    }

    fn check_settings_change(&self) -> Handled {
        let cx = &self.cx;
        if cx.stopping || !self.replicas.has_lease(&cx.config.replication, cx.now) {
            let text = "this master is stopping, or has lost contact with its slaves";
            return Err(Refuse { retry_after_ms: 100, ..refuse(Status::NotReady, text) });
        }
        self.changes.check_home_for_relief(cx)?;
        cx.check_format(Format::OF_0_3)
    }

    /// What the next record builds on: the last one, or what the runtime knows if that is newer.
    fn newest_settings(&self) -> &SharedSettings {
        let known = &self.cx.config.replication.settings;
        let logged = self.cx.state.registry.staged_settings();
        logged.filter(|logged| logged.number >= known.number).unwrap_or(known)
    }

    fn write_settings(
        &mut self,
        mut next: SharedSettings,
        asker: Option<ReplyTo>,
        out: &mut Outbox<M::Block>,
    ) {
        next.number = next.number.saturating_add(1);
        let change = Change::Settings(Arc::new(next));
        self.changes.change(&mut self.cx, Origin::default(), change, asker, out);
        self.cx.log.pump(self.cx.now, out);
    }
}
