//! Findings on canary groups: those without consumers, and commands that were interrupted.

use super::Urgency::{Note, Warning};
use super::{Finding, FindingKind};
use crate::cluster::ClusterSnapshot;
use crate::text::shell_quote;
use ringmq::{Canary, CanaryState};

pub(super) fn check_canaries(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    for canary in cluster.canaries.iter().flatten() {
        findings.extend(check_unfinished(canary));
        findings.extend(check_consumers(cluster, canary));
    }
}

fn check_unfinished(canary: &Canary) -> Option<Finding> {
    let (verb, effect) = match canary.state {
        CanaryState::Starting => ("start", ", so both groups get the selected messages"),
        CanaryState::Stopping => ("stop", ", so both groups get the selected messages"),
        CanaryState::Removing => ("rm", ""),
        _ => return None,
    };
    let command = format!("`ringmq canary {verb} {}`", shell_quote(&canary.group));
    let text = format!("this canary is still {}{effect}", canary.state);
    let advice = format!("repeat {command}, unless it is running");
    Some(Finding::new(FindingKind::CanaryUnfinished, Warning, &canary.canary_group, text, advice))
}

fn check_consumers(cluster: &ClusterSnapshot, canary: &Canary) -> Option<Finding> {
    let subscribed = cluster.group(&canary.canary_group).map(|it| &it.consumer_filters_by_topic);
    let is_unread = |topic: &&String| subscribed.is_none_or(|all| !all.contains_key(*topic));
    let topic = canary.topics.iter().find(is_unread).filter(|_| cluster.are_clients_known)?;
    let group = shell_quote(&canary.group);
    let (urgency, effect, advice) = match canary.state {
        CanaryState::Removing => return None,
        CanaryState::Created => (Note, "", format!("start one, or run `ringmq canary rm {group}`")),
        CanaryState::Stopped => (Note, "", format!("`ringmq canary rm {group}` removes it")),
        _ => (
            Warning,
            ", so its messages wait",
            format!("start one, or run `ringmq canary stop {group} --return`"),
        ),
    };
    let Canary { group, canary_group, state, .. } = canary;
    let text = format!("this {state} canary of {group} has no consumer of {topic}{effect}");
    Some(Finding::new(FindingKind::CanaryWithoutConsumers, urgency, canary_group, text, advice))
}
