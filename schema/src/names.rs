//! Rules for the names of topics and groups.
//!
//! Names are checked before they reach a table or the disk.

use crate::limits::{GROUP_NAME_BYTES_MAX, TOPIC_NAME_BYTES_MAX};

/// Prefix of a group's retry topic.
pub const RETRY_PREFIX: &str = "%RETRY%";
/// Prefix of a group's dead-letter topic.
pub const DEAD_LETTER_PREFIX: &str = "%DLQ%";
/// Prefix of system topics.
pub const SYSTEM_PREFIX: &str = "RMQ_SYS_";
/// Prefix of the memberless groups that store RocketMQ's KV config. Each keeps one key and value as
/// its note, so entries are stored and propagated to all brokers like groups. Group lists omit them
/// unless this prefix is requested.
pub const KV_CONFIG_PREFIX: &str = "RMQ_SYS_PAIR_";
/// Topic for messages of transactions that were never committed or rolled back, as RocketMQ names
/// it.
pub const ABANDONED_TRANSACTIONS_TOPIC: &str = "RMQ_SYS_TRANS_CHECK_MAX_TIME_TOPIC";
/// Topic for clients' message traces, as RocketMQ names it.
pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

/// Topics in which gateways keep their shared state: only servers of the cluster read and write
/// them. Without access control, every client can.
pub const SERVER_TOPICS: [&str; 5] =
    [MQTT_SESSION_TOPIC, MQTT_RETAINED_TOPIC, GATEWAY_TOPIC, AMQP_REPLY_TOPIC, AMQP_COMMIT_TOPIC];
/// Sessions of MQTT clients, by client id.
pub const MQTT_SESSION_TOPIC: &str = "RMQ_SYS_MQTT_SESSION";
/// Retained messages of MQTT, by MQTT topic.
pub const MQTT_RETAINED_TOPIC: &str = "RMQ_SYS_MQTT_RETAINED";
/// Running gateways, and the MQTT clients connected to each.
pub const GATEWAY_TOPIC: &str = "RMQ_SYS_GATEWAY";
/// Messages for temporary queues of AMQP clients.
pub const AMQP_REPLY_TOPIC: &str = "RMQ_SYS_AMQP_REPLY";
/// Outcomes of AMQP transactions, by transaction.
pub const AMQP_COMMIT_TOPIC: &str = "RMQ_SYS_AMQP_COMMIT";

/// Why a topic or group name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty.
    #[error("the {0} name is empty")]
    Empty(&'static str),
    /// The name is too long.
    #[error("the {kind} name has {bytes} characters; at most {max} are allowed")]
    TooLong {
        /// "topic" or "group".
        kind: &'static str,
        /// Length of the name.
        bytes: usize,
        /// The maximum length.
        max: usize,
    },
    /// The name has a character that is not allowed.
    #[error(
        "the {kind} name {name:?} has the character {character:?}; only letters, digits and % | - _ are allowed"
    )]
    Character {
        /// "topic" or "group".
        kind: &'static str,
        /// The name.
        name: String,
        /// The first character that is not allowed.
        character: char,
    },
    /// The name is reserved for the system.
    #[error(
        "the {kind} name {name:?} is reserved: names that start with {RETRY_PREFIX}, {DEAD_LETTER_PREFIX} or {SYSTEM_PREFIX} belong to the system"
    )]
    Reserved {
        /// "topic" or "group".
        kind: &'static str,
        /// The name.
        name: String,
    },
}

/// Checks the name of a cluster, a broker or a rack. `Err` says what is allowed.
pub fn check_server_label(name: &str, bytes_max: usize) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=bytes_max).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!("{name:?}: 1 to {bytes_max} letters, digits, - _ and . are allowed"))
}

/// Checks the name of a topic. Reserved names pass (see [`is_reserved`]).
pub fn check_topic(name: &str) -> Result<(), NameError> {
    check_name("topic", name, TOPIC_NAME_BYTES_MAX)
}

/// Checks the name of a group. Rejects reserved names, because a group must not have the name of
/// another group's retry or dead-letter topic. Only those with [`KV_CONFIG_PREFIX`] pass.
pub fn check_group(name: &str) -> Result<(), NameError> {
    check_name("group", name, GROUP_NAME_BYTES_MAX)?;
    if is_reserved(name) && !name.starts_with(KV_CONFIG_PREFIX) {
        return Err(NameError::Reserved { kind: "group", name: name.to_owned() });
    }
    Ok(())
}

/// Checks the name of a topic that a client creates. Of the reserved names, [`TRACE_TOPIC`] passes,
/// because clients create and write this topic, and users choose its settings. [`SERVER_TOPICS`] pass,
/// because gateways are clients.
pub fn check_new_topic(name: &str) -> Result<(), NameError> {
    check_topic(name)?;
    if is_reserved(name) && name != TRACE_TOPIC && !is_server_topic(name) {
        return Err(NameError::Reserved { kind: "topic", name: name.to_owned() });
    }
    Ok(())
}

/// Checks the name of a topic whose settings a user changes. The retry and dead-letter topics of
/// groups pass, because their retention can be changed.
pub fn check_altered_topic(name: &str) -> Result<(), NameError> {
    if owning_group(name).is_some() { check_topic(name) } else { check_new_topic(name) }
}

/// Checks the name of a topic that an application uses for its own messages: as
/// [`check_new_topic`], without [`SERVER_TOPICS`].
pub fn check_application_topic(name: &str) -> Result<(), NameError> {
    if is_server_topic(name) {
        return Err(NameError::Reserved { kind: "topic", name: name.to_owned() });
    }
    check_new_topic(name)
}

/// Returns whether this is one of [`SERVER_TOPICS`].
pub fn is_server_topic(name: &str) -> bool {
    name.starts_with(SYSTEM_PREFIX) && SERVER_TOPICS.contains(&name)
}

/// Returns the group that has this retry or dead-letter topic.
pub fn owning_group(topic: &str) -> Option<&str> {
    topic.strip_prefix(RETRY_PREFIX).or_else(|| topic.strip_prefix(DEAD_LETTER_PREFIX))
}

/// Returns the name of a group's retry topic.
pub fn retry_topic(group: &str) -> String {
    format!("{RETRY_PREFIX}{group}")
}

/// Returns the name of a group's dead-letter topic.
pub fn dead_letter_topic(group: &str) -> String {
    format!("{DEAD_LETTER_PREFIX}{group}")
}

/// Returns whether a name is reserved for the system.
pub fn is_reserved(name: &str) -> bool {
    [RETRY_PREFIX, DEAD_LETTER_PREFIX, SYSTEM_PREFIX].iter().any(|p| name.starts_with(p))
}

fn check_name(kind: &'static str, name: &str, max: usize) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty(kind));
    }
    // Characters are checked first: for non-ASCII names, an error about the length in bytes would
    // be confusing.
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '%' | '|' | '-' | '_');
    if let Some(character) = name.chars().find(|c| !allowed(*c)) {
        let name = name.chars().take(max).collect();
        return Err(NameError::Character { kind, name, character });
    }
    if name.len() > max {
        return Err(NameError::TooLong { kind, bytes: name.len(), max });
    }
    Ok(())
}

/// Whether only brokers write to a topic, each shard to a queue of its own.
pub fn has_one_queue_per_shard(topic: &str) -> bool {
    owning_group(topic).is_some() || topic == ABANDONED_TRANSACTIONS_TOPIC
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_names() {
        assert!(check_topic(&"a".repeat(127)).is_ok());
        assert!(matches!(check_topic(&"a".repeat(128)), Err(NameError::TooLong { max: 127, .. })));
        assert!(check_group(&"g".repeat(120)).is_ok());
        assert!(check_group(&"g".repeat(121)).is_err());
        assert!(matches!(check_group("RMQ_SYS_g"), Err(NameError::Reserved { kind: "group", .. })));
        assert!(
            check_group("RMQ_SYS_PAIR_1f").is_ok() && check_new_topic("RMQ_SYS_PAIR_1f").is_err()
        );
        assert_eq!(check_topic(""), Err(NameError::Empty("topic")));
        for bad in ["a b", "a/b", "ä", "a.b", "a\0"] {
            assert!(matches!(check_topic(bad), Err(NameError::Character { .. })), "{bad:?}");
        }
        assert!(check_topic("%RETRY%g|x-_9").is_ok());
        for own in ["%DLQ%g", "%RETRY%g"] {
            assert!(matches!(check_new_topic(own), Err(NameError::Reserved { .. })));
            assert_eq!((check_altered_topic(own), owning_group(own)), (Ok(()), Some("g")));
        }
        assert!(matches!(check_altered_topic("RMQ_SYS_t"), Err(NameError::Reserved { .. })));
        assert_eq!(
            (check_new_topic(TRACE_TOPIC), check_altered_topic(TRACE_TOPIC)),
            (Ok(()), Ok(()))
        );
        for name in SERVER_TOPICS {
            assert_eq!((check_new_topic(name), check_altered_topic(name)), (Ok(()), Ok(())));
            assert!(
                is_reserved(name)
                    && matches!(check_application_topic(name), Err(NameError::Reserved { .. }))
            );
        }
        assert!(
            !is_server_topic("RMQ_SYS_MQTT_SESSIONS")
                && check_application_topic(TRACE_TOPIC).is_ok()
        );
        assert!(check_new_topic(ABANDONED_TRANSACTIONS_TOPIC).is_err() && is_reserved(TRACE_TOPIC));
        assert!(check_altered_topic("%DLQ%a b").is_err() && check_altered_topic("t").is_ok());
    }
}
