//! Maps by queue as RocketMQ writes them: the queue itself is the key. That is not valid JSON, but
//! all its tools read it, and older ones read nothing else.

use ringmq::Queue;
use serde_json::{Value, json};
use std::fmt::Display;

/// A queue as an object.
pub(crate) fn queue_json(queue: &Queue) -> Value {
    json!({ "brokerName": &*queue.broker, "queueId": queue.id, "topic": &*queue.topic })
}

/// Formats a map whose keys are queues. The values are JSON.
pub(crate) fn format_queue_keyed_map<'a>(
    entries: impl IntoIterator<Item = (&'a Queue, impl Display)>,
) -> String {
    let entries = entries.into_iter().map(|(key, value)| format!("{}:{value}", queue_json(key)));
    format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
}

/// Extracts the map `name` from a client's response that has no other member.
pub(crate) fn extract_sole_map<'a>(body: &'a str, name: &str) -> Option<&'a str> {
    let table = body.trim().strip_prefix(&format!("{{\"{name}\":"))?;
    table.strip_suffix('}').filter(|table| table.starts_with('{'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_the_key_of_a_table_as_rocketmq_writes_it() {
        let queues = [Queue::new("T", "broker-a", 0), Queue::new("T", "broker-a", 1)];
        let table =
            format_queue_keyed_map(queues.iter().zip([json!({ "maxOffset": 5 }), json!(7)]));
        assert_eq!(
            table,
            r#"{{"brokerName":"broker-a","queueId":0,"topic":"T"}:{"maxOffset":5},{"brokerName":"broker-a","queueId":1,"topic":"T"}:7}"#
        );
        assert_eq!(format_queue_keyed_map(std::iter::empty::<(&Queue, u8)>()), "{}");
        let response = format!(r#"{{"messageQueueTable":{table}}}"#);
        assert_eq!(extract_sole_map(&response, "messageQueueTable"), Some(&*table));
        for other in ["", "{}", r#"{"messageQueueTable":1}"#, r#"{"other":{}}"#] {
            assert_eq!(extract_sole_map(other, "messageQueueTable"), None, "{other}");
        }
    }
}
