//! Names the settings that a request changes, with their old and new values, for the audit log.

use crate::config::{ByteSize, SettingValue as _};
use ringmq_access::user::{UserLimits, UserQuotas};
use ringmq_core::peer::{GroupSettings, RetryBackoff, TopicSettings};
use ringmq_schema::admin::MessageType;
use ringmq_schema::produce::Flush;
use std::time::Duration;

/// Audit text for a request that changes nothing.
const NO_CHANGES: &str = "no setting changes";

/// Describes the differences between a topic's old and new settings.
pub(super) fn diff_topic([old, new]: &[TopicSettings; 2]) -> String {
    let mut changes = differences(topic_fields(old), topic_fields(new));
    if new.first_closing_queue != 0 && new.first_closing_queue != old.first_closing_queue {
        changes
            .push(format!("queues from {} on close when they are empty", new.first_closing_queue));
    }
    join_changes(&changes)
}

/// Describes the differences between a consumer group's old and new settings.
pub(super) fn diff_group([old, new]: &[GroupSettings; 2]) -> String {
    let mut changes = differences(group_fields(old), group_fields(new));
    if old.note != new.note {
        changes.push("new note".to_owned());
    }
    join_changes(&changes)
}

/// Describes the differences between a user's old and new quotas.
pub(super) fn diff_quotas(old: UserQuotas, new: UserQuotas) -> Vec<String> {
    let fields = |quotas: UserQuotas| {
        let rate = |bytes| format!("{}/s", ByteSize(bytes).show());
        [
            (
                "connections",
                format_nonzero(quotas.connections.into(), |n| n.to_string(), "unlimited"),
            ),
            ("bytes in", format_nonzero(quotas.bytes_in, rate, "unlimited")),
            ("bytes out", format_nonzero(quotas.bytes_out, rate, "unlimited")),
        ]
    };
    differences(fields(old), fields(new))
}

pub(super) fn diff_limits(old: UserLimits, new: UserLimits) -> Vec<String> {
    let fields = |limits: UserLimits| {
        let count = |max| format_nonzero(max, |n| n.to_string(), "unlimited");
        [
            ("topics", count(limits.topics.into())),
            ("groups", count(limits.groups.into())),
            (
                "stored bytes",
                format_nonzero(limits.stored_bytes, |n| ByteSize(n).show(), "unlimited"),
            ),
            ("delayed messages", count(limits.delayed_messages)),
        ]
    };
    differences(fields(old), fields(new))
}

fn topic_fields(settings: &TopicSettings) -> [(&'static str, String); 11] {
    let permission = match settings.permission {
        6 => "read and write",
        4 => "read only",
        2 => "write only",
        _ => "none",
    };
    let name = |variant: Option<&str>| variant.unwrap_or("?").to_ascii_lowercase();
    let size = |bytes| ByteSize(bytes).show();
    [
        ("read queues", settings.read_queues.to_string()),
        ("write queues", settings.write_queues.to_string()),
        ("permission", permission.to_owned()),
        ("message type", name(MessageType(settings.message_type).variant_name())),
        ("retention", format_nonzero(settings.retention_ms, format_duration, "default")),
        ("retention size", format_nonzero(settings.retention_bytes, size, "default")),
        ("flush", name(Flush(settings.flush).variant_name())),
        ("compacted", yes_no(settings.latest_per_key)),
        ("fixed", settings.layout.as_ref().map_or_else(|| yes_no(false), ToString::to_string)),
        ("max send rate", format_rate(settings.send_rate)),
        ("max consume rate", format_rate(settings.consume_rate)),
    ]
}

fn group_fields(settings: &GroupSettings) -> [(&'static str, String); 6] {
    let backoff = match &settings.retry {
        RetryBackoff::Default => "default".to_owned(),
        RetryBackoff::List(delays) => {
            delays.iter().copied().map(format_duration).collect::<Vec<_>>().join(",")
        }
        RetryBackoff::Exponential { first_ms, factor_percent, max_ms: longest_ms } => {
            let factor = f64::from(*factor_percent) / 100.0;
            format!(
                "{} times {factor} up to {}",
                format_duration(*first_ms),
                format_duration(*longest_ms)
            )
        }
    };
    [
        ("consumption enabled", yes_no(settings.consume_enabled)),
        (
            "max attempts",
            settings.max_attempts.to_string() + if settings.limits_ordered { " (set)" } else { "" },
        ),
        ("backoff", backoff),
        ("orderly", yes_no(settings.orderly)),
        ("shortest invisible time", format_duration(settings.shortest_invisible_ms.into())),
        ("max consume rate", format_rate(settings.consume_rate)),
    ]
}

fn format_rate(messages: u32) -> String {
    format_nonzero(messages.into(), |messages| format!("{messages}/s"), "unlimited")
}

fn differences<const N: usize>(old: [(&str, String); N], new: [(&str, String); N]) -> Vec<String> {
    let changed = old.into_iter().zip(new).filter(|(old, new)| old != new);
    changed.map(|((name, old), (_, new))| format!("{name}: {old} -> {new}")).collect()
}

fn join_changes(changes: &[String]) -> String {
    if changes.is_empty() { NO_CHANGES.to_owned() } else { changes.join("; ") }
}

fn format_nonzero(value: u64, show: impl Fn(u64) -> String, zero: &str) -> String {
    if value == 0 { zero.to_owned() } else { show(value) }
}

fn format_duration(ms: u64) -> String {
    Duration::from_millis(ms).show()
}

fn yes_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}
