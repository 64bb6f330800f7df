//! Compares the log of each master with the one that is [known](KnownLogs) under its name.
//!
//! A master with another log, as after a start without its disk, is *unconfirmed*: what it stores is
//! gone when the right disk returns. A broker reads the known logs before it registers, and does not
//! register with another log: it only says in its heartbeats that it runs. So a registered master is
//! unconfirmed only if it was told too late, or was elected.
//!
//! Invariants:
//! - the standing of every connected master follows from the known logs, after each change of either;
//! - only an operator or a retirement frees a name;
//! - every registered broker is told of each change, and tells name servers that have missed it.

use super::{ClockReading, NamesrvRequestError, NamesrvService, reject};
use crate::route::{LogStanding, RegisteredBroker, SessionId};
use ringmq_schema::error::Status;
use ringmq_schema::known_logs::{KnownLog, KnownLogs, log_of_data_dir};
use std::collections::BTreeSet;

/// A name server's known logs.
#[derive(Debug, Default)]
pub(super) struct BrokerLogs {
    pub(super) known: KnownLogs,
    /// How often `known` has changed.
    pub(super) change_count: u64,
    /// `change_count` when the brokers were last told.
    announced_change_count: u64,
    /// The brokers that are yet to be told of a change.
    pub(super) untold: BTreeSet<SessionId>,
}

impl BrokerLogs {
    /// Records that a master with this log is connected.
    fn observe(&mut self, name: &str, log: u64, now: ClockReading) -> LogStanding {
        self.change_count += u64::from(self.known.observe(name, log, now.wall_ms));
        let Some(known) = self.known.get(name) else { return LogStanding::Known };
        match known {
            _ if known.log != log => LogStanding::Unconfirmed,
            KnownLog { other_log: 0, .. } => LogStanding::Known,
            _ => LogStanding::Returned,
        }
    }

    /// Makes `log` the only one of a known name; 0 frees the name.
    pub(super) fn decide(&mut self, name: &str, log: u64, now: ClockReading) {
        let Some(known) = self.known.get(name) else { return };
        let seen_ms = now.wall_ms.unsigned_abs();
        let decided_ms = seen_ms.max(known.decided_ms.saturating_add(1));
        let decision = KnownLog { log, decided_ms, seen_ms, other_log: 0 };
        self.change_count += u64::from(self.known.merge(name, decision));
    }
}

impl NamesrvService {
    /// Adds what a broker has stored, and updates the standing of the masters that it names.
    pub(super) fn merge_known_logs(&mut self, theirs: &KnownLogs, now: ClockReading) {
        if self.logs.known.merge_all(theirs) {
            self.logs.change_count += 1;
            for (name, _) in theirs.iter() {
                self.review_master_log(name, now);
                let is_free = self.logs.known.get(name).is_some_and(|known| known.log == 0);
                // It was forgotten while this name server was unreachable.
                if is_free && self.masterless_sets.remembered().contains_key(name) {
                    self.free_name(name, now);
                }
            }
        }
    }

    /// Wakes the connections of all brokers if the known logs have changed.
    pub(super) fn announce_changed_logs(&mut self) {
        if self.logs.announced_change_count != self.logs.change_count {
            self.logs.announced_change_count = self.logs.change_count;
            self.logs.untold = self.table.brokers().map(|(_, session)| session).collect();
            self.sessions_to_wake.extend(&self.logs.untold);
        }
    }

    /// Updates the standing of the connected master with this name, and its routes.
    pub(super) fn review_master_log(&mut self, name: &str, now: ClockReading) {
        let Some(log) = self.connected_master_log(name) else { return };
        let standing = self.logs.observe(name, log, now);
        let Some(changed) = self.table.set_log_standing(name, standing) else { return };
        if standing == LogStanding::Unconfirmed {
            tracing::warn!(
                broker = name,
                "a broker has another data directory than before: it is not offered for writes"
            );
        }
        self.notify_subscribers(&changed);
    }

    /// Records whether the master of this session runs, but does not register because of its log.
    pub(super) fn review_unregistered_master(
        &mut self,
        session: SessionId,
        master: Option<RegisteredBroker>,
    ) {
        // The master may not have learned yet that its name was freed.
        let is_taken = |it: &RegisteredBroker| {
            self.logs.known.get(&it.name).is_some_and(|known| known.log != 0)
        };
        match master.filter(is_taken) {
            Some(master) => self.masterless_sets.unconfirmed.insert(session, master),
            None => self.masterless_sets.unconfirmed.remove(&session),
        };
    }

    /// If an unconfirmed master runs in place of this offline broker, returns how many topics it is
    /// missing, as far as they are known here.
    pub(super) fn topics_lost_by_unconfirmed(&self, offline: &RegisteredBroker) -> Option<u32> {
        let is_replaced =
            offline.id == 0 && self.masterless_sets.unconfirmed_master(&offline.name).is_some();
        is_replaced.then(|| self.table.offline_user_topic_count(&offline.name) as u32)
    }

    /// Makes the log of a connected master the known one, at an operator's request.
    pub(super) fn confirm_master_log(
        &mut self,
        name: &str,
        now: ClockReading,
    ) -> Result<(), NamesrvRequestError> {
        let Some(log) = self.connected_master_log(name) else {
            return reject(Status::NotFound, format!("no master of {name} is connected"));
        };
        self.logs.decide(name, log, now);
        self.review_master_log(name, now);
        tracing::info!(broker = name, "a broker's data directory was confirmed on request");
        Ok(())
    }

    fn connected_master_log(&self, name: &str) -> Option<u64> {
        let (_, master) = self.table.online_broker(name, 0)?;
        log_of_data_dir(master.data_dir_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> ClockReading {
        ClockReading { mono_ms: ms, wall_ms: 1_000 }
    }

    #[test]
    fn another_log_stays_unconfirmed_however_long_it_runs() {
        let mut logs = BrokerLogs::default();
        assert_eq!(logs.observe("b", 7, at(0)), LogStanding::Known);
        assert_eq!(logs.observe("b", 8, at(1)), LogStanding::Unconfirmed);
        assert_eq!(logs.observe("b", 8, at(u64::MAX)), LogStanding::Unconfirmed);
        assert_eq!(logs.observe("b", 7, at(u64::MAX)), LogStanding::Returned);
    }

    #[test]
    fn a_name_that_was_forgotten_takes_any_log() {
        let mut logs = BrokerLogs::default();
        logs.observe("b", 7, at(0));
        logs.decide("b", 0, at(1));
        assert_eq!(logs.observe("b", 8, at(2)), LogStanding::Known);
    }
}
