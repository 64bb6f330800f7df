//! Every loss is reported.
//!
//! A command that deletes, restores, salvages or promotes announces its own loss. Any other exception
//! excuses a missing message only if `ringmq doctor` has a finding for it.

use super::MessageModel;
use crate::driver::ClusterObservation;
use crate::oracle::knowledge::BrokerKnowledge;
use crate::oracle::{HistoryViolation, HistoryViolationKind, violation_for};
use ringmq_test_support::safety::SafetyException;

/// Each exception, and the kinds of finding that report it.
const REPORTS: [(SafetyException, &[&str]); 4] = [
    (SafetyException::AsyncFailover, &["messages_truncated"]),
    (SafetyException::RestoredMove, &["messages_lost", "trash_conflict"]),
    (SafetyException::MissedDeletion, &["messages_trashed", "trash_conflict"]),
    (SafetyException::StaleRetention, &["retention_differs"]),
];

impl MessageModel {
    pub(in crate::oracle) fn check_reports(
        &self,
        observation: &ClusterObservation,
        knowledge: &BrokerKnowledge,
    ) -> Vec<HistoryViolation> {
        let Some(findings) = &observation.findings else { return Vec::new() };
        let silent = REPORTS.into_iter().filter(|(exception, kinds)| {
            // A broker that has applied a stale retention and has caught up since only logs it.
            let lasts = *exception != SafetyException::StaleRetention
                || self.default_retention.differs(knowledge);
            lasts && !kinds.iter().any(|kind| findings.contains(*kind))
        });
        let unreported = silent.filter_map(|(exception, _)| {
            let lost = self.sent.iter().filter(|(number, message)| {
                // The loss of the receiver's disk is announced, and may have taken the last trace.
                message.intact_receiver.is_some()
                    && message.expected.excuse() == Some(exception)
                    && !observation.readable.contains(number)
                    && !observation.delayed_or_half.contains(number)
            });
            violation_for(HistoryViolationKind::Unreported, exception.name(), lost.map(|it| *it.0))
        });
        unreported.collect()
    }
}
