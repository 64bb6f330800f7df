//! Findings on the settings of topics, and on the brokers' defaults for them.

use super::{Finding, FindingKind, Urgency, age};
use crate::cluster::{ClusterSnapshot, TopicRow};
use crate::text::shell_quote;
use std::time::Duration;

/// A queue that moves, or a message that is sent to another broker, is deleted earlier there.
pub(super) fn check_default_retention(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let limit = |time: Duration| if time.is_zero() { Duration::MAX } else { time };
    let known = || cluster.brokers.iter().filter_map(|it| Some((limit(it.retention?), &it.name)));
    let Some((longest, other)) = known().max() else { return };
    let (kept, value) = match longest {
        Duration::MAX => ("without a limit".to_owned(), "0s"),
        _ => (format!("for {}", age(longest)), "TIME"),
    };
    let uses_default = |topic: &TopicRow| topic.retention.is_none() || topic.retention_differs;
    for (time, broker) in
        known().filter(|it| it.0 < longest && cluster.topics.iter().any(uses_default))
    {
        let text = format!(
            "it deletes messages after {} by default, and {other} keeps them {kept}",
            age(time)
        );
        let advice = format!(
            "`ringmq config set --cluster retention={value}` sets the default of all brokers, and names overrides that differ"
        );
        findings.push(Finding::new(
            FindingKind::RetentionDiffers,
            Urgency::Warning,
            broker,
            text,
            advice,
        ));
    }
}

pub(super) fn check_compaction_mismatch(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for topic in cluster.topics.iter().filter(|topic| topic.compaction_differs) {
        let text =
            "the topic is compacted on some brokers only: one kept it from before a deletion";
        let advice =
            "export its messages, delete it while all brokers are online, and create it again";
        findings.push(Finding::new(
            FindingKind::CompactionDiffers,
            Urgency::Warning,
            &topic.name,
            text,
            advice,
        ));
    }
}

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
