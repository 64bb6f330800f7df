//! Findings on consumer groups: lag, failures, messages that expire unread, and dead letters.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, Kind, age, count};
use crate::cluster::{Snapshot, State};
use crate::text::{about, quoted, span};
use crate::thresholds::{DEAD_LETTERS_NEW, GROUP_LAG};
use std::collections::HashSet;

pub(super) fn check(cluster: &Snapshot, found: &mut Vec<Finding>) {
    let at_least = if cluster.away().is_empty() { "" } else { "at least " };
    for group in &cluster.groups {
        let advice = || format!("`ringmq group describe {}`", quoted(&group.name));
        if let Some(expiry) = group.expiry.as_ref().filter(|_| group.state != State::Forgotten) {
            let (urgency, when) = match expiry.left.is_zero() {
                true => (Critical, String::new()),
                false => (Warning, format!(" in {}", about(expiry.left))),
            };
            let (topic, kept, oldest) = (&expiry.topic, span(expiry.kept), age(expiry.oldest));
            let text = format!(
                "this group loses unread messages{when}: {topic} keeps them for {kept}, and the \
                 oldest is {oldest} old"
            );
            found.push(Finding::new(Kind::UnreadExpire, urgency, &group.name, text, advice()));
        }
        if group.is_failing() {
            let text = format!(
                "this group is failing: {} of its last {} failed",
                group.recent_failures,
                count(group.recent_attempts, "attempt")
            );
            found.push(Finding::new(Kind::GroupFailing, Warning, &group.name, text, advice()));
        }
        if let Some(cause) = crate::cause::blocked(group) {
            let text = format!("this group {}", cause.summary);
            found.push(Finding::new(Kind::GroupBlocked, Warning, &group.name, text, cause.detail));
        }
        if group.oldest > GROUP_LAG {
            let (messages, waits) = (count(group.waiting, "message"), age(group.oldest));
            let cause = group.cause.as_ref().map_or_else(String::new, |why| format!(". {why}"));
            let text = format!(
                "this group is lagging: {at_least}{messages} wait, the oldest for {waits}{cause}"
            );
            found.push(Finding::new(Kind::GroupLag, Warning, &group.name, text, advice()));
        }
    }
    let existing: HashSet<&str> = cluster.groups.iter().map(|group| &*group.name).collect();
    for (group, letters) in cluster.letters.iter().filter(|(_, letters)| letters.count > 0) {
        let ago = letters.last_at.map(|at| at.elapsed().unwrap_or_default());
        let last = ago.map_or_else(String::new, |ago| format!(", the last {} ago", age(ago)));
        let text = format!("{at_least}{}{last}", count(letters.count, "dead letter"));
        let name = quoted(group);
        let remedy = match existing.contains(group.as_str()) || !at_least.is_empty() {
            true => format!("`ringmq dlq retry {name} --all` redelivers them"),
            false => format!("if the group is deleted, `ringmq dlq rm {name} --all` discards them"),
        };
        let advice = format!("`ringmq dlq show {name}` says why, and {remedy}");
        let urgency = if ago.is_none_or(|ago| ago < DEAD_LETTERS_NEW) { Warning } else { Note };
        found.push(Finding::new(Kind::DeadLetters, urgency, group, text, advice));
    }
}
