//! Findings on consumer groups: lag, failures, messages that expire unread, and dead letters.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, FindingKind, age, pluralize};
use crate::cluster::{ClusterSnapshot, UnreadExpiry};
use crate::text::{rough_duration, shell_quote};
use crate::thresholds::{DEAD_LETTER_WARNING_WINDOW, GROUP_LAG};
use std::collections::{BTreeMap, HashSet};

pub(super) fn check_consumer_groups(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    check_unread_expiries(cluster, findings);
    let at_least = if cluster.offline_masters().is_empty() { "" } else { "at least " };
    for group in &cluster.groups {
        let advice = || format!("`ringmq group describe {}`", shell_quote(&group.name));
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

/// Reports groups in every state: one that has had no consumer for days is the one that loses most.
fn check_unread_expiries(cluster: &ClusterSnapshot, findings: &mut Vec<Finding>) {
    let reports = cluster.health.probes.iter().filter_map(|probe| probe.report.as_ref().ok());
    let reported = reports.flat_map(|it| &it.unread_expiries).map(|(group, it)| (&**group, it));
    let computed = cluster.groups.iter().filter_map(|it| Some((&*it.name, it.expiry.as_ref()?)));
    let mut totals: BTreeMap<(&str, &str), UnreadExpiry> = BTreeMap::new();
    for (group, it) in reported.chain(computed) {
        let total = totals.entry((group, &it.topic)).or_default();
        total.expired = total.expired.saturating_add(it.expired);
        total.time_left = total.time_left.into_iter().chain(it.time_left).min();
    }
    for ((group, topic), UnreadExpiry { time_left, expired, .. }) in totals {
        let loser = if group.is_empty() { "its first group" } else { "this group" };
        let (urgency, text) = match time_left.filter(|left| !left.is_zero()) {
            _ if expired > 0 => {
                let messages = pluralize(expired, "unread message");
                (Critical, format!("{loser} has lost {messages} to the retention of {topic}"))
            }
            Some(left) => {
                let left = rough_duration(left);
                (Warning, format!("{loser} loses unread messages of {topic} in {left}"))
            }
            None => (Critical, format!("{loser} is about to lose unread messages of {topic}")),
        };
        if group.is_empty() {
            let advice = format!(
                "start a consumer group of this topic, or free disk space. If no group will read \
                 it, run `ringmq topic alter {} --retention 72h`",
                shell_quote(topic)
            );
            findings.push(Finding::new(FindingKind::UnreadExpire, urgency, topic, text, advice));
            continue;
        }
        let advice = format!(
            "`ringmq group describe {}` says why it is behind. Lengthen the retention or free disk \
             space, or delete the group if it is abandoned",
            shell_quote(group)
        );
        findings.push(Finding::new(FindingKind::UnreadExpire, urgency, group, text, advice));
    }
}
