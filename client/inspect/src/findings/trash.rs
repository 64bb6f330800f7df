//! Findings on messages in the trash of masters. Those of finished moves need no attention.

use super::Urgency::{Critical, Note};
use super::{Finding, FindingKind, pluralize};
use crate::cluster::ClusterHealth;
use crate::text::shell_quote;

pub(super) fn check_trashed_messages(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for probe in health.probes.iter().filter(|probe| probe.status.broker_id == 0) {
        let Ok(report) = &probe.report else { continue };
        let conflict = "that may exist nowhere else: its log conflicted with the metadata \
                        of other brokers, they may be newer than the deletion of their topic, or \
                        the host of a moved queue is missing them, as after a restore";
        let deleted = "of topics that were deleted while it was offline, or after its backup";
        for (kind, urgency, messages, reason) in [
            (FindingKind::TrashConflict, Critical, report.trashed_conflicts, conflict),
            (FindingKind::MessagesTrashed, Note, report.trashed_deletions, deleted),
        ] {
            if messages == 0 {
                continue;
            }
            let text = format!("its trash holds {} {reason}", pluralize(messages, "message"));
            let advice = format!(
                "`ringmq trash ls` lists them, `ringmq topic restore TOPIC` brings a deleted topic back, \
                 `ringmq log trash {} --export TOPIC` on its host exports them, and `ringmq trash rm TOPIC` frees them; see docs/operating/restore.md#the-trash",
                shell_quote(&report.data_dir)
            );
            findings.push(Finding::new(kind, urgency, &probe.status.broker, text, advice));
        }
        if report.lost_messages > 0 {
            let text = format!(
                "it is missing at least {} of moved or restored queues, which consumers skip",
                pluralize(report.lost_messages, "message")
            );
            let advice = "`ringmq trash ls` names the topics. Recover the messages from the trash or \
                          the data directory of the broker that had them; `ringmq trash rm TOPIC \
                          --broker NAME` ends this report; see docs/operating/moves.md";
            let broker = &probe.status.broker;
            findings.push(Finding::new(FindingKind::MessagesLost, Critical, broker, text, advice));
        }
    }
}
