//! Compares the log of each master with the one that is [known](KnownLogs) under its name.
//!
//! A master with another log, as after a start without its disk, is *unconfirmed*: what it stores is
//! gone when the right disk returns. A broker reads the known logs before it registers, and does not
//! register with another log. So only one that was told too late, or was elected, is unconfirmed.
//!
//! Invariants:
//! - the standing of every connected master follows from the known logs, after each change of either;
//! - only an operator or a retirement frees a name;
//! - every registered broker is told of each change, and tells name servers that have missed it.

use super::{ClockReading, NamesrvRequestError, NamesrvService, reject};
use crate::route::{LogStanding, SessionId};
use ringmq_schema::error::Status;
use ringmq_schema::known_logs::{KnownLog, KnownLogs, log_of_data_dir};
use std::collections::BTreeSet;

/// A name server's known logs.
#[derive(Debug, Default)]
pub(super) struct BrokerLogs {
    pub(super) known: KnownLogs,
    /// Whether `known` has changed during this request.
    has_changed: bool,
    /// The brokers that are yet to be told of a change.
    pub(super) untold: BTreeSet<SessionId>,
}

impl BrokerLogs {
    /// Records that a master with this log is connected.
    fn observe(&mut self, name: &str, log: u64, now: ClockReading) -> LogStanding {
        self.has_changed |= self.known.observe(name, log, now.wall_ms);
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
        self.has_changed |=
            self.known.merge(name, KnownLog { log, decided_ms, seen_ms, other_log: 0 });
    }
}

impl NamesrvService {
    /// Adds what a broker has stored, and updates the standing of the masters that it names.
    pub(super) fn merge_known_logs(&mut self, theirs: &KnownLogs, now: ClockReading) {
        if self.logs.known.merge_all(theirs) {
            self.logs.has_changed = true;
            for (name, _) in theirs.iter() {
                self.review_master_log(name, now);
                let is_free = self.logs.known.get(name).is_some_and(|known| known.log == 0);
                // It was forgotten while this name server was unreachable.
                if is_free && self.masterless_sets.remembered.contains_key(name) {
                    self.forget_offline(name, 0);
                }
            }
        }
    }

    /// Wakes the connections of all brokers if the known logs have changed.
    pub(super) fn announce_changed_logs(&mut self) {
        if std::mem::take(&mut self.logs.has_changed) {
            self.has_unstored_changes = true;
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
