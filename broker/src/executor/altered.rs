//! Names the settings that a request changes, with their old and new values, for the audit log.

use crate::config::{Bytes, Value as _};
use ringmq_access::user::{Limits, Quotas};
use ringmq_core::peer::{GroupSettings, RetryPauses, TopicSettings};
use ringmq_schema::admin::MessageType;
use ringmq_schema::produce::Flush;
use std::time::Duration;

/// Stands for a request that asks for what is already set.
const NOTHING: &str = "no setting changes";

/// Compares a topic with what it becomes.
pub(super) fn of_topic([old, new]: &[TopicSettings; 2]) -> String {
    let mut all = differences(topic(old), topic(new));
    if new.closes_from != 0 && new.closes_from != old.closes_from {
        all.push(format!("queues from {} on close when they are empty", new.closes_from));
    }
    joined(&all)
}

/// Compares a group with what it becomes.
pub(super) fn of_group([old, new]: &[GroupSettings; 2]) -> String {
    let mut all = differences(group(old), group(new));
    if old.note != new.note {
        all.push("new note".to_owned());
    }
    joined(&all)
}

/// Compares a user's quotas with what they become.
pub(super) fn of_quotas(old: Quotas, new: Quotas) -> Vec<String> {
    let shown = |quotas: Quotas| {
        let rate = |bytes| format!("{}/s", Bytes(bytes).show());
        [
            ("connections", unless_zero(quotas.connections.into(), |n| n.to_string(), "unlimited")),
            ("bytes in", unless_zero(quotas.bytes_in, rate, "unlimited")),
            ("bytes out", unless_zero(quotas.bytes_out, rate, "unlimited")),
        ]
    };
    differences(shown(old), shown(new))
}

pub(super) fn of_limits(old: Limits, new: Limits) -> Vec<String> {
    let shown = |limits: Limits| {
        let count = |most| unless_zero(most, |n| n.to_string(), "unlimited");
        [
            ("topics", count(limits.topics.into())),
            ("groups", count(limits.groups.into())),
            ("stored bytes", unless_zero(limits.stored_bytes, |n| Bytes(n).show(), "unlimited")),
            ("delayed messages", count(limits.delayed)),
        ]
    };
    differences(shown(old), shown(new))
}

fn topic(settings: &TopicSettings) -> [(&'static str, String); 11] {
    let permission = match settings.permission {
        6 => "read and write",
        4 => "read only",
        2 => "write only",
        _ => "none",
    };
    let name = |variant: Option<&str>| variant.unwrap_or("?").to_ascii_lowercase();
    let size = |bytes| Bytes(bytes).show();
    [
        ("read queues", settings.read_queues.to_string()),
        ("write queues", settings.write_queues.to_string()),
        ("permission", permission.to_owned()),
        ("message type", name(MessageType(settings.message_type).variant_name())),
        ("retention", unless_zero(settings.retention_ms, time, "default")),
        ("retention size", unless_zero(settings.retention_bytes, size, "default")),
        ("flush", name(Flush(settings.flush).variant_name())),
        ("compacted", yes(settings.latest_per_key)),
        ("fixed", settings.layout.as_ref().map_or_else(|| yes(false), ToString::to_string)),
        ("max send rate", rate(settings.send_rate)),
        ("max consume rate", rate(settings.consume_rate)),
    ]
}

fn group(settings: &GroupSettings) -> [(&'static str, String); 6] {
    let backoff = match &settings.retry {
        RetryPauses::Default => "default".to_owned(),
        RetryPauses::List(delays) => delays.iter().copied().map(time).collect::<Vec<_>>().join(","),
        RetryPauses::Growing { first_ms, factor_percent, longest_ms } => {
            let factor = f64::from(*factor_percent) / 100.0;
            format!("{} times {factor} up to {}", time(*first_ms), time(*longest_ms))
        }
    };
    [
        ("consumption enabled", yes(settings.consume_enabled)),
        ("max attempts", settings.max_attempts.to_string()),
        ("backoff", backoff),
        ("orderly", yes(settings.orderly)),
        ("shortest invisible time", time(settings.shortest_invisible_ms.into())),
        ("max consume rate", rate(settings.consume_rate)),
    ]
}

fn rate(messages: u32) -> String {
    unless_zero(messages.into(), |messages| format!("{messages}/s"), "unlimited")
}

fn differences<const N: usize>(old: [(&str, String); N], new: [(&str, String); N]) -> Vec<String> {
    let changed = old.into_iter().zip(new).filter(|(old, new)| old != new);
    changed.map(|((name, old), (_, new))| format!("{name}: {old} -> {new}")).collect()
}

fn joined(changes: &[String]) -> String {
    if changes.is_empty() { NOTHING.to_owned() } else { changes.join("; ") }
}

fn unless_zero(value: u64, show: impl Fn(u64) -> String, zero: &str) -> String {
    if value == 0 { zero.to_owned() } else { show(value) }
}

fn time(ms: u64) -> String {
    Duration::from_millis(ms).show()
}

fn yes(is_so: bool) -> String {
    if is_so { "yes" } else { "no" }.to_owned()
}
