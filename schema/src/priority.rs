//! Message priority. In a priority topic, a queue is a priority: its number, with 0 as the lowest.

/// The property with a message's priority, as RocketMQ names it.
pub const PROPERTY: &str = "_SYS_MSG_PRIORITY_";
/// The property in which a gateway stores the priority of a JMS or AMQP message.
pub const JMS_PROPERTY: &str = "JMSPriority";

/// The priority of a message, whose properties `value_of` looks up. A value that is negative or no number
/// counts as none, as in RocketMQ.
pub fn from_properties<'a>(value_of: impl Fn(&str) -> Option<&'a str>) -> Option<u32> {
    [PROPERTY, JMS_PROPERTY].into_iter().find_map(|name| value_of(name)?.parse().ok())
}

/// The queue for a priority on a broker with this many queues. The last one takes all higher priorities.
pub fn queue_for_priority(priority: u32, queues: u32) -> u32 {
    priority.min(queues.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_non_negative_number_is_a_priority() {
        let read = |own, jms| from_properties(|name| if name == PROPERTY { own } else { jms });
        assert_eq!(read(Some("7"), Some("4")), Some(7));
        assert_eq!(read(Some("-1"), Some("4")), Some(4));
        assert_eq!((read(Some("high"), None), read(None, None)), (None, None));
        assert_eq!(
            [
                queue_for_priority(0, 4),
                queue_for_priority(3, 4),
                queue_for_priority(9, 4),
                queue_for_priority(9, 0)
            ],
            [0, 3, 3, 0]
        );
    }
}
