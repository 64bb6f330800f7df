//! How many in-sync replicas a master needs to acknowledge a message.
//!
//! Invariants:
//! - promise: two-copies. A master without a `role` needs `min_in_sync` replicas as long as its
//!   replica page expects another one, and otherwise only itself;
//! - a slave is expected once it has been in sync, so its initial sync holds up nothing;
//! - with a controller, it is expected durably before the controller is asked to add it: the
//!   response may never come;
//! - slaves are told of the expected replicas, so a promoted one expects the same;
//! - only an operator ends that: a replica that is offline stays expected.

use super::MasterReplication;
use super::slave::SlaveSyncState;
use crate::config::{ReplicationConfig, ReplicationMode, ShardConfig};
use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::log::replica_page::{ROSTER_MAX, ReplicaPage, UNKNOWN_REPLICA};
use crate::request::{ReplyTo, RequestResult, parse_table, request_error};
use ringmq_schema::admin::{ForgetPeerAnswer, ForgetPeerAnswerArgs};
use ringmq_schema::controller::ForgetReplica;
use ringmq_schema::error::Status;
use ringmq_schema::produce::SendStatus;

/// Whether a master with this page needs `min_in_sync` replicas.
#[inline]
pub(crate) fn has_minimum(page: &ReplicaPage, settings: &ReplicationConfig) -> bool {
    let expects_replica = !page.expected_replicas.is_empty();
    match settings.mode {
        ReplicationMode::Auto => expects_replica,
        ReplicationMode::Sync => expects_replica || !is_alone(settings),
        ReplicationMode::Async => false,
    }
}

fn is_alone(settings: &ReplicationConfig) -> bool {
    settings.elected.as_ref().is_some_and(|elected| elected.is_alone)
}

/// Decides which replicas a master expects in its new epoch. The page is still that of its last role.
pub(crate) fn reset_expected_replicas(page: &mut ReplicaPage, settings: &ReplicationConfig) {
    let mut others = page.replica_numbers.clone();
    others.retain(|number| *number != settings.replica_number);
    // A slave has seen neither which replicas were in sync, nor which were forgotten.
    let takes_roster = !page.is_master && page.has_controller && !others.is_empty();
    if is_alone(settings) {
        page.expected_replicas.clear();
    } else if takes_roster && !page.expected_replicas.is_empty() {
        page.expected_replicas = others;
    }
}

impl MasterReplication {
    /// Whether this master needs `min_in_sync` replicas.
    #[inline]
    pub(crate) fn has_minimum(&self, settings: &ReplicationConfig) -> bool {
        has_minimum(self.replica_page.get(), settings) && self.joining_first_slave.is_none()
    }

    /// The in-sync replicas that `SendOk` needs at present, the master included.
    pub(crate) fn min_in_sync(&self, settings: &ReplicationConfig) -> u32 {
        if self.has_minimum(settings) { settings.min_in_sync } else { 1 }
    }

    #[inline]
    pub(super) fn is_under_replicated(&self, settings: &ReplicationConfig) -> bool {
        self.has_minimum(settings) && self.in_sync_count() < settings.min_in_sync
    }

    /// The send status for messages that all in-sync replicas have.
    pub(crate) fn send_status(&self, settings: &ReplicationConfig) -> SendStatus {
        match self.is_under_replicated(settings) {
            true => SendStatus::SlaveNotAvailable,
            false => SendStatus::SendOk,
        }
    }

    /// Rejects messages that would be under-replicated, unless the settings allow them.
    #[inline(always)] // Each send passes here, and without slaves only looks at two fields.
    pub(crate) fn check_min_in_sync(&self, config: &ShardConfig) -> RequestResult {
        if self.has_minimum(&config.replication) {
            self.reject_below_minimum(config)
        } else {
            Ok(())
        }
    }

    #[inline(never)]
    fn reject_below_minimum(&self, config: &ShardConfig) -> RequestResult {
        let settings = &config.replication;
        if !settings.rejects_below_min || !self.is_under_replicated(settings) {
            return Ok(());
        }
        let set = &config.broker;
        let expected = self.replica_page.get().expected_replicas.iter();
        let missing = expected.filter(|it| **it != UNKNOWN_REPLICA && !self.is_in_sync(**it));
        let missing = Vec::from_iter(missing.map(u32::to_string)).join(", ");
        let missing = if missing.is_empty() { missing } else { format!(" (N is {missing})") };
        let without_slaves = match settings.mode {
            ReplicationMode::Auto => {
                format!("run `ringmq cluster forget {set} --number N` for each{missing}")
            }
            _ => "remove `role = \"sync_master\"`".to_owned(),
        };
        // `ringmq cluster failover` looks for the setting's name.
        let text = format!(
            "replica set {set} has {} of the {} in-sync replicas that `min_in_sync` requires, so \
             nothing is stored. Start its other replicas. If none will return, {without_slaves}. \
             With `min_in_sync = 1`, a single copy is enough",
            self.in_sync_count(),
            settings.min_in_sync
        );
        Err(request_error(Status::NotReady, text).with_retry_after_ms(100))
    }

    /// Whether a slave counts for `min_in_sync`.
    pub(super) fn is_in_sync(&self, replica: u32) -> bool {
        match &self.controller_in_sync_set {
            Some(members) => members.is_approved(replica),
            None => {
                self.slaves.get(&replica).is_some_and(|it| it.sync_state == SlaveSyncState::InSync)
            }
        }
    }

    fn is_joining(&self, replica: u32) -> bool {
        self.controller_in_sync_set.as_ref().is_some_and(|members| members.is_joining(replica))
    }

    /// The replicas that a slave must expect if it is promoted, and that slave. A controller tells
    /// the slaves itself.
    pub(super) fn replicas_for_slaves(&self, cx: &ShardContext) -> Option<Vec<u32>> {
        let own = cx.config.replication.replica_number;
        let expected = self.replica_page.get().expected_replicas.iter().copied();
        let all = std::iter::once(own).chain(expected.filter(|it| *it != UNKNOWN_REPLICA));
        self.controller_in_sync_set.is_none().then(|| all.collect())
    }

    fn announce_expected_replicas(&mut self, cx: &ShardContext) {
        let replicas = self.replicas_for_slaves(cx);
        self.slaves.values_mut().for_each(|slave| slave.replicas_to_send.clone_from(&replicas));
    }

    /// Adds the in-sync slaves to the expected replicas. With a controller these are all members,
    /// also those that are offline or joining.
    pub(super) fn expect_in_sync_slaves(&mut self, cx: &ShardContext, out: &mut Outbox) {
        self.joining_first_slave = self.joining_first_slave.filter(|it| self.is_joining(*it));
        while let Some(new) = self.next_slave_to_expect() {
            self.expect_slave(cx, new, out);
        }
    }

    fn next_slave_to_expect(&self) -> Option<u32> {
        let expected = &self.replica_page.get().expected_replicas;
        let is_new = |number: &u32| *number != UNKNOWN_REPLICA && !expected.contains(number);
        let new = match &self.controller_in_sync_set {
            Some(members) => members.replica_numbers().find(is_new),
            None => self.slaves.keys().copied().find(|it| is_new(it) && self.is_in_sync(*it)),
        };
        new.filter(|_| expected.len() < ROSTER_MAX)
    }

    fn expect_slave(&mut self, cx: &ShardContext, new: u32, out: &mut Outbox) {
        if !has_minimum(self.replica_page.get(), &cx.config.replication) && self.is_joining(new) {
            self.joining_first_slave = Some(new);
        }
        let expected = &mut self.replica_page.get_mut().expected_replicas;
        expected.retain(|number| *number != UNKNOWN_REPLICA);
        expected.push(new);
        self.announce_expected_replicas(cx);
        // In the other modes no acknowledgement depends on it, and it is written with the watermark.
        if cx.config.replication.mode == ReplicationMode::Auto {
            self.store_replica_page(cx, out);
        }
    }

    /// Serves `ForgetSlave`. The response does not wait for the page: after a crash, the replica is
    /// merely expected again.
    pub(crate) fn forget_slave(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let number = parse_table::<ForgetReplica<'_>>(table)?.replica();
        let set = &cx.config.broker;
        let Ok(number) = u32::try_from(number) else {
            let text = format!("{number} is not a valid replica number");
            return Err(request_error(Status::BadRequest, text));
        };
        if self.is_in_sync(number) || self.is_joining(number) {
            let text = format!("replica {number} of {set} is in sync: stop it first");
            return Err(request_error(Status::BadRequest, text));
        }
        let is_other = number != cx.config.replication.replica_number;
        let expected = &mut self.replica_page.get_mut().expected_replicas;
        let before = expected.len();
        expected.retain(|it| !is_other || *it != number && *it != UNKNOWN_REPLICA);
        let was_known = expected.len() < before;
        if was_known {
            self.announce_expected_replicas(cx);
            self.store_replica_page(cx, out);
        }
        cx.respond(reply_to, out, |fbb| {
            ForgetPeerAnswer::create(fbb, &ForgetPeerAnswerArgs { was_known })
        });
        Ok(())
    }
}
