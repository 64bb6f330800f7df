//! Findings on the settings of topics.

use super::{Finding, FindingKind, Urgency};
use crate::cluster::ClusterSnapshot;
use crate::text::shell_quote;

pub(super) fn check_retention_mismatch(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for topic in cluster.topics.iter().filter(|topic| topic.retention_differs) {
        let text = "the retention of this topic differs between brokers";
        let name = shell_quote(&topic.name);
        let advice = format!("`ringmq topic alter {name} --retention TIME` sets it on all");
        // Only a note, because the difference may have been set on purpose with `--broker`.
        findings.push(Finding::new(
            FindingKind::RetentionDiffers,
            Urgency::Note,
            &topic.name,
            text,
            advice,
        ));
    }
}
