//! Settings of topics and groups as RocketMQ and its tools write them.

use ringmq::{GroupSettings, GroupSpec, MessageType, RetryPauses};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Attribute with the type of a topic's messages.
pub const MESSAGE_TYPE: &str = "message.type";

/// The error for anything about lite topics.
pub(crate) const NO_LITE_TOPICS: &str = "RingMQ does not support lite topics";

/// Reads the value of [`MESSAGE_TYPE`].
pub fn message_type(name: &str) -> Result<MessageType, String> {
    Ok(match &*name.to_uppercase() {
        "NORMAL" => MessageType::Normal,
        "FIFO" => MessageType::Fifo,
        "DELAY" => MessageType::Delay,
        "TRANSACTION" => MessageType::Transaction,
        "PRIORITY" => MessageType::Priority,
        "MIXED" | "UNSPECIFIED" => MessageType::Unspecified,
        "LITE" => return Err(format!("{NO_LITE_TOPICS} (message type LITE)")),
        other => {
            return Err(format!(
                "topics have no messages of type {other}; there are NORMAL, FIFO, DELAY, TRANSACTION, \
                 PRIORITY and MIXED"
            ));
        }
    })
}

/// Checks an attribute of a topic, whose key may begin with `+` to set it, or with `-` to remove it.
pub(crate) fn check_topic_attribute(key: &str, value: &str) -> Result<(), String> {
    let flag = match (key.trim_start_matches('+'), value) {
        _ if key.starts_with('-') => return Ok(()),
        (MESSAGE_TYPE | "queue.type", _)
        | ("cleanup.policy", "DELETE")
        | ("reserve.time", "-1") => return Ok(()),
        ("cleanup.policy", _) => "--latest-per-key",
        ("reserve.time", _) => "--retention",
        _ => return Err(unsupported_attribute(key)),
    };
    Err(format!("{}: use `ringmq topic create {flag}`", unsupported_attribute(key)))
}

fn unsupported_attribute(key: &str) -> String {
    match key.trim_start_matches('+') {
        key if key.starts_with("lite.") => format!("{NO_LITE_TOPICS} (attribute {key:.80})"),
        key => format!("the attribute {key:.80} is not supported"),
    }
}

/// RocketMQ's configuration of a consumer group. `fields.toml` says what becomes of its other
/// settings.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SubscriptionGroupConfig {
    pub group_name: String,
    #[serde(default)]
    consume_enable: Option<bool>,
    #[serde(default)]
    consume_message_orderly: Option<bool>,
    #[serde(default)]
    retry_max_times: Option<i32>,
    #[serde(default)]
    group_retry_policy: Option<GroupRetryPolicy>,
    #[serde(default)]
    retry_queue_nums: Option<i32>,
    #[serde(default)]
    attributes: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct GroupRetryPolicy {
    r#type: Option<String>,
    customized_retry_policy: Option<CustomizedRetryPolicy>,
    exponential_retry_policy: Option<ExponentialRetryPolicy>,
}

#[derive(Debug, Deserialize)]
struct CustomizedRetryPolicy {
    next: Vec<u64>,
}

#[derive(Debug, Deserialize)]
struct ExponentialRetryPolicy {
    initial: u64,
    max: u64,
    multiplier: u32,
}

impl SubscriptionGroupConfig {
    /// Rejects settings that would change delivery in a way that RingMQ does not support.
    pub fn check(&self) -> Result<(), String> {
        if self.retry_queue_nums.is_some_and(|queues| queues <= 0) {
            return Err(
                "retryQueueNums is at least 1: for no retries, set retryMaxTimes to 0".into()
            );
        }
        let mut added = self.attributes.iter().flatten().filter(|(key, _)| !key.starts_with('-'));
        added.next().map_or(Ok(()), |(key, _)| Err(unsupported_attribute(key)))
    }

    /// Overrides `settings` with the fields that this configuration has.
    pub fn apply_to(&self, mut settings: GroupSettings) -> GroupSettings {
        settings.consume_enabled = self.consume_enable.unwrap_or(settings.consume_enabled);
        settings.orderly = self.consume_message_orderly.unwrap_or(settings.orderly);
        settings.max_attempts = self.max_attempts().unwrap_or(settings.max_attempts);
        settings.retry = self.backoff().unwrap_or(settings.retry);
        settings
    }

    /// A group spec with only the fields that this configuration has.
    pub fn spec(&self) -> GroupSpec {
        let spec = GroupSpec::new(&*self.group_name);
        let spec = self.consume_enable.into_iter().fold(spec, GroupSpec::consume_enabled);
        let spec = self.consume_message_orderly.into_iter().fold(spec, GroupSpec::orderly);
        let spec = self.max_attempts().into_iter().fold(spec, GroupSpec::max_attempts);
        self.backoff().into_iter().fold(spec, GroupSpec::retry)
    }

    fn max_attempts(&self) -> Option<u16> {
        // The first attempt does not count as a retry. Below 0 there is no limit.
        let retries = u16::try_from(self.retry_max_times?);
        Some(retries.map_or(u16::MAX, |retries| retries.saturating_add(1)))
    }

    fn backoff(&self) -> Option<RetryPauses> {
        let ms = Duration::from_millis;
        let policy = self.group_retry_policy.as_ref()?;
        // RocketMQ keeps both policies, and the type chooses.
        let is_chosen = |name: &str| policy.r#type.as_deref().is_none_or(|chosen| chosen == name);
        if let Some(listed) = &policy.customized_retry_policy
            && is_chosen("CUSTOMIZED")
        {
            return Some(RetryPauses::List(listed.next.iter().copied().map(ms).collect()));
        }
        policy.exponential_retry_policy.as_ref().filter(|_| is_chosen("EXPONENTIAL")).map(
            |growing| RetryPauses::Growing {
                first: ms(growing.initial),
                factor_percent: growing.multiplier.saturating_mul(100),
                longest: ms(growing.max),
            },
        )
    }
}
