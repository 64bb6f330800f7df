//! Findings on the settings of topics.

use super::{Finding, Kind, Urgency};
use crate::cluster::Snapshot;
use crate::text::quoted;

pub(super) fn check(cluster: &Snapshot, found: &mut Vec<Finding>) {
    for topic in cluster.topics.iter().filter(|topic| topic.retention_differs) {
        let text = "the retention of this topic differs between brokers";
        let name = quoted(&topic.name);
        let advice = format!("`ringmq topic alter {name} --retention TIME` sets it on all");
        // Only a note, because `--broker` may have asked for it.
        found.push(Finding::new(Kind::RetentionDiffers, Urgency::Note, &topic.name, text, advice));
    }
}
