//! The names of the source's system topics and groups.

use super::ledger;
use ringmq_schema::names::{GATEWAY_TOPIC, KV_CONFIG_PREFIX, RETRY_PREFIX, owning_group};

/// Has a queue for each delay level.
pub(super) const DELAY_LEVELS_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
/// Has the messages with a delivery time, and the records of POP until they are due.
pub(super) const TIMER_TOPIC: &str = "rmq_sys_wheel_timer";
/// Gets the records of POP when they are due. The cluster's name follows.
pub(super) const REVIVE_TOPIC: &str = "rmq_sys_REVIVE_LOG_";
pub(super) const REVIVE_GROUP: &str = "CID_RMQ_SYS_REVIVE_GROUP";
/// Half messages, their commits and rollbacks, and the group that checks back.
pub(super) const HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
pub(super) const OP_HALF_TOPIC: &str = "RMQ_SYS_TRANS_OP_HALF_TOPIC";
pub(super) const TRANSACTION_GROUP: &str = "CID_RMQ_SYS_TRANS";
/// Half messages for which no check-back got a result.
pub(super) const DISCARDED_TOPIC: &str = "TRANS_CHECK_MAX_TIME_TOPIC";
/// Every Java client registers this producer group, even if it only consumes.
pub(super) const CLIENT_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

const INTERNAL_TOPICS: [&str; 10] = [
    DELAY_LEVELS_TOPIC,
    TIMER_TOPIC,
    HALF_TOPIC,
    OP_HALF_TOPIC,
    "OFFSET_MOVED_EVENT",
    "SELF_TEST_TOPIC",
    "DefaultHeartBeatSyncerTopic",
    "CHECKPOINT_TOPIC",
    // The source can be a cluster of RingMQ.
    GATEWAY_TOPIC,
    ledger::LEDGER_TOPIC,
];
const INTERNAL_TOPIC_PREFIXES: [&str; 2] = [REVIVE_TOPIC, "rmq_sys_SYNC_BROKER_MEMBER_"];
/// Retries and dead letters begin with `%`, and are copied with their groups.
const SYSTEM_TOPIC_PREFIXES: [&str; 4] = ["%", "RMQ_SYS_", "rmq_sys_", "$"];
const SYSTEM_GROUPS: [&str; 4] = [
    "TOOLS_CONSUMER",
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    "CID_DefaultHeartBeatSyncerTopic",
];
const SYSTEM_GROUP_PREFIXES: [&str; 4] =
    ["CID_ONSAPI_", "CID_ONS-HTTP-PROXY", "CID_RMQ_SYS_", KV_CONFIG_PREFIX];

/// Whether a topic has only a broker's own records, or is a stage that the check reads by itself.
pub(super) fn is_internal(topic: &str, cluster: &str) -> bool {
    INTERNAL_TOPICS.contains(&topic)
        || INTERNAL_TOPIC_PREFIXES.iter().any(|prefix| topic.starts_with(prefix))
        || topic.strip_suffix("_REPLY_TOPIC") == Some(cluster)
}

/// Whether a topic is copied only if it is named.
pub(super) fn is_system_topic(topic: &str, cluster: &str) -> bool {
    is_internal(topic, cluster)
        || ["TBW102", DISCARDED_TOPIC].contains(&topic)
        || SYSTEM_TOPIC_PREFIXES.iter().any(|prefix| topic.starts_with(prefix))
}

pub(super) fn is_system_group(group: &str) -> bool {
    SYSTEM_GROUPS.contains(&group)
        || SYSTEM_GROUP_PREFIXES.iter().any(|prefix| group.starts_with(prefix))
}

/// The groups to which a retry or dead-letter topic may belong. In a retry topic of POP, a topic follows the group.
pub(super) fn possible_owning_groups(topic: &str) -> impl Iterator<Item = &str> {
    let name = topic.strip_prefix(RETRY_PREFIX).unwrap_or_default();
    name.match_indices(['_', '+']).map(move |(at, _)| &name[..at]).chain(owning_group(topic))
}
