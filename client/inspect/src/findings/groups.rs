//! Findings on consumer groups: lag, failures, messages that expire unread, and dead letters.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, FindingKind, age, pluralize};
use crate::cluster::{ClusterSnapshot, GroupLagState};
use crate::text::{format_duration_setting, rough_duration, shell_quote};
use crate::thresholds::{DEAD_LETTER_WARNING_WINDOW, GROUP_LAG};
use std::collections::HashSet;

pub(super) fn check_consumer_groups(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let at_least = if cluster.offline_masters().is_empty() { "" } else { "at least " };
    for group in &cluster.groups {
        let advice = || format!("`ringmq group describe {}`", shell_quote(&group.name));
        if let Some(expiry) = group.expiry.as_ref().filter(|_| group.state != GroupLagState::Unused)
        {
            let (urgency, when) = match expiry.time_left.is_zero() {
                true => (Critical, String::new()),
                false => (Warning, format!(" in {}", rough_duration(expiry.time_left))),
            };
            let topic = &expiry.topic;
            let retention = format_duration_setting(expiry.retention);
            let oldest = age(expiry.oldest);
            let text = format!(
                "this group loses unread messages{when}: {topic} keeps them for {retention}, and the \
                 oldest is {oldest} old"
            );
            findings.push(Finding::new(
                FindingKind::UnreadExpire,
                urgency,
                &group.name,
                text,
                advice(),
            ));
        }
        if group.is_failing() {
            let text = format!(
                "this group is failing: {} of its last {} failed",
                group.recent_failures,
                pluralize(group.recent_attempts, "attempt")
            );
            findings.push(Finding::new(
                FindingKind::GroupFailing,
                Warning,
                &group.name,
                text,
                advice(),
            ));
        }
        if let Some(cause) = crate::cause::check_unmatched_backlog(group) {
            let text = format!("this group {}", cause.summary);
            findings.push(Finding::new(
                FindingKind::GroupBlocked,
                Warning,
                &group.name,
                text,
                cause.detail,
            ));
        }
        if group.oldest > GROUP_LAG {
            let messages = pluralize(group.waiting, "message");
            let waits = age(group.oldest);
            let cause = group.cause.as_ref().map_or_else(String::new, |cause| format!(". {cause}"));
            let text = format!(
                "this group is lagging: {at_least}{messages} wait, the oldest for {waits}{cause}"
            );
            findings.push(Finding::new(
                FindingKind::GroupLag,
                Warning,
                &group.name,
                text,
                advice(),
            ));
        }
    }
    let existing: HashSet<&str> = cluster.groups.iter().map(|group| &*group.name).collect();
    for (group, dlq) in cluster.dead_letters_by_group.iter().filter(|(_, dlq)| dlq.count > 0) {
        let ago = dlq.last_at.map(|at| at.elapsed().unwrap_or_default());
        let last = ago.map_or_else(String::new, |ago| format!(", the last {} ago", age(ago)));
        let text = format!("{at_least}{}{last}", pluralize(dlq.count, "dead letter"));
        let name = shell_quote(group);
        let remedy = match existing.contains(group.as_str()) || !at_least.is_empty() {
            true => format!("`ringmq dlq retry {name} --all` redelivers them"),
            false => format!("if the group is deleted, `ringmq dlq rm {name} --all` discards them"),
        };
        let advice = format!("`ringmq dlq show {name}` says why, and {remedy}");
        let urgency =
            if ago.is_none_or(|ago| ago < DEAD_LETTER_WARNING_WINDOW) { Warning } else { Note };
        findings.push(Finding::new(FindingKind::DeadLetters, urgency, group, text, advice));
    }
}
