//! Requests of brokers: registration, topic changes and heartbeats.

use super::{
    ClockReading, NamesrvRequestError, NamesrvService, PeerSession, decode_large_table, reject,
};
use crate::controller::admission::{cluster_mismatch_error, cluster_of};
use crate::controller::node::Controller;
use crate::route::{LogStanding, RegisteredBroker, RouteUpdateResult, SessionId};
use crate::wire;
use ringmq_schema::error::Status;
use ringmq_schema::frame::Frame;
use ringmq_schema::hello;
use ringmq_schema::known_logs::KnownLogs;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{BrokerChanges, BrokerHeartbeat, RegisterBroker};
use std::sync::Arc;

/// A broker that was seen within this time, three heartbeats, keeps its name.
const NAME_HOLD_MS: u64 = 3_000;

impl NamesrvService {
    pub(super) fn handle_register(
        &mut self,
        peer: &PeerSession,
        frame: &Frame<'_>,
        now: ClockReading,
    ) -> Result<RouteUpdateResult, NamesrvRequestError> {
        let PeerSession { session, may_register, .. } = *peer;
        let table = decode_large_table::<RegisterBroker>(frame, Opcode::RegisterBroker)?;
        let broker =
            wire::decode_broker(&table).or_else(|reason| reject(Status::BadRequest, reason))?;
        if !may_register {
            let broker = format!("broker {} at {}", broker.name, broker.address);
            let message = hello::too_old_message(broker);
            tracing::warn!(session, "a registration is refused: {message}");
            return reject(Status::Unsupported, message);
        }
        let topics = wire::decode_topics(table.topics())
            .or_else(|reason| reject(Status::BadRequest, reason))?;
        self.check_replica_set_cluster(&broker)?;
        self.check_name_not_taken(session, &broker, now)?;
        self.merge_known_logs(&KnownLogs::read(table.logs()), now);
        let name = broker.name.clone();
        let id = broker.id;
        let count = topics.len();
        let master = (id == 0).then(|| broker.clone());
        let outcome =
            self.table.register(session, broker, table.version(), table.hash(), topics)?;
        if let Some(master) = master {
            self.users.drop_orphaned().into_iter().for_each(|it| self.subscriptions.remove(it));
            self.masterless_sets.mark_registered(&master, self.config.brokers_max);
        }
        self.masterless_sets.unconfirmed.remove(&session);
        let changed = outcome.changed_topics.len();
        tracing::info!(session, broker = name, id, topics = count, changed, "registration");
        Ok(outcome)
    }

    /// Removes the session's broker, which will not return. Returns the topics whose route changed.
    pub(super) fn remove_permanently(
        &mut self,
        session: SessionId,
        now: ClockReading,
    ) -> Vec<Arc<str>> {
        let master = self.table.broker(session).filter(|it| it.id == 0);
        let master = master.map(|it| (it.name.clone(), it.log_standing));
        let changed = self.table.remove_permanently(session);
        match master {
            Some((name, LogStanding::Known)) => _ = self.free_name(&name, now),
            // The name stays taken, so that the other log is reported until an operator decides.
            Some((name, LogStanding::Returned)) => {
                let controller = self.controller.as_deref();
                self.masterless_sets.stop_waiting_for(&name, &self.table, controller);
            }
            // A master with another log cannot tell what is left in the known one.
            Some((_, LogStanding::Unconfirmed)) | None => {}
        }
        changed
    }

    /// If two brokers were started under one name, they would take it from each other for ever. So
    /// the first keeps it. A broker that was restarted (same address) or whose connection broke
    /// (same instance) is the same broker. One that was elected takes the name of its predecessor.
    fn check_name_not_taken(
        &self,
        session: SessionId,
        broker: &RegisteredBroker,
        now: ClockReading,
    ) -> Result<(), NamesrvRequestError> {
        let Some((holder, held)) = self.table.online_broker(&broker.name, broker.id) else {
            return Ok(());
        };
        let idle_ms = self.liveness.idle_ms(holder, now.mono_ms).unwrap_or(u64::MAX);
        let same = holder == session
            || held.incarnation == broker.incarnation
            || held.address == broker.address;
        let is_elected = |controller: &Arc<Controller>| {
            controller.is_elected_master(&broker.name, &broker.address)
        };
        if same || idle_ms > NAME_HOLD_MS || self.controller.as_ref().is_some_and(is_elected) {
            return Ok(());
        }
        let name = &broker.name;
        let id = broker.id;
        let address = &held.address;
        let message = format!(
            "broker {name} (id {id}) already runs at {address}: give the one at {} another name",
            broker.address
        );
        reject(Status::Denied, message)
    }

    /// Rejects a broker whose name is that of a replica set in another cluster. The controller
    /// knows the cluster of a replica set. Without it the master decides, so that no slave can keep
    /// a master out.
    fn check_replica_set_cluster(
        &self,
        broker: &RegisteredBroker,
    ) -> Result<(), NamesrvRequestError> {
        let RegisteredBroker { name, cluster, address, .. } = broker;
        let by_controller = self.controller.as_ref().and_then(|controller| {
            controller.with_table(|table| cluster_of(&table.sets.get(name)?.set).map(str::to_owned))
        });
        let by_master = || Some(self.table.master(name).filter(|_| broker.id > 0)?.cluster.clone());
        match by_controller.or_else(by_master).filter(|set_cluster| set_cluster != cluster) {
            Some(set_cluster) => {
                reject(Status::Denied, cluster_mismatch_error(name, &set_cluster, address, cluster))
            }
            None => Ok(()),
        }
    }

    pub(super) fn handle_changes(
        &mut self,
        session: SessionId,
        frame: &Frame<'_>,
    ) -> Result<RouteUpdateResult, NamesrvRequestError> {
        let table = decode_large_table::<BrokerChanges>(frame, Opcode::BrokerChanges)?;
        let topics = wire::decode_topics(table.topics())
            .or_else(|reason| reject(Status::BadRequest, reason))?;
        let from = table.from_version();
        Ok(self.table.apply_changes(session, from, table.version(), table.hash(), topics)?)
    }

    pub(super) fn handle_heartbeat(
        &mut self,
        session: SessionId,
        frame: &Frame<'_>,
        now: ClockReading,
    ) -> Result<RouteUpdateResult, NamesrvRequestError> {
        let table = decode_large_table::<BrokerHeartbeat>(frame, Opcode::BrokerHeartbeat)?;
        self.merge_known_logs(&KnownLogs::read(table.logs()), now);
        let unconfirmed = table.unconfirmed().map(|it| wire::decode_broker(&it)).transpose();
        let unconfirmed = unconfirmed.or_else(|reason| reject(Status::BadRequest, reason))?;
        self.review_unregistered_master(session, unconfirmed);
        if let Some(waiting) = table.waiting() {
            self.masterless_sets.note_wait(waiting.broker(), waiting.reason(), now.mono_ms);
        }
        // A broker of the wrong cluster may have registered before the replica set's own brokers.
        if let Some(Err(error)) =
            self.table.broker(session).map(|own| self.check_replica_set_cluster(own))
        {
            self.liveness.remove(session);
            let changed = self.table.remove_permanently(session);
            self.notify_subscribers(&changed);
            return Err(error);
        }
        let need_full =
            self.table.needs_full_registration(session, table.version(), table.hash())?;
        Ok(RouteUpdateResult { changed_topics: Vec::new(), needs_full_registration: need_full })
    }
}
