//! Which messages a topic accepts, by its type.
//!
//! A message has the type that RocketMQ 5 gives it (`TopicMessageType.parseFromMessageProperty`):
//! transaction, or else delayed, or else FIFO, or else normal. RocketMQ's proxy
//! (`DefaultTopicMessageTypeValidator`) accepts only messages of the topic's own type, and every
//! message for MIXED, which is unspecified here. One rule is wider here: a normal topic also
//! accepts messages with a message group.
//!
//! | type | takes |
//! |---|---|
//! | unspecified | every message |
//! | normal | those without a delivery time; a message group only chooses their queue |
//! | fifo | those with a message group and without a delivery time |
//! | delay | those with a delivery time, also one that has passed |
//! | priority | as normal; producers choose the queue by a message's priority |
//! | transaction | half messages, and those without a delivery time |
//!
//! Messages that the broker itself sends to a group's own topics are not checked, nor are those of
//! RocketMQ's remoting clients (`Produce.any_type`): RocketMQ's brokers check no types.

use crate::peer::TopicSettings;
use crate::produce::check_payloads;
use crate::request::{RequestResult, request_error};
use crate::timers::schedule::BatchDelaySummary;
use ringmq_schema::admin::MessageType;
use ringmq_schema::error::Status;
use ringmq_schema::record;

/// Checks that a batch, which is valid otherwise, fits the type of its topic.
pub(super) fn check_message_type(
    settings: &TopicSettings,
    delays: &BatchDelaySummary,
    batch: &[u8],
) -> RequestResult {
    let topic_type = MessageType(settings.message_type);
    if topic_type == MessageType::Unspecified {
        return Ok(());
    }
    if delays.is_half() && topic_type != MessageType::Transaction {
        let text = format!(
            "topic {} does not accept transactional messages: use a topic of type transaction or \
             unspecified",
            settings.name
        );
        return Err(request_error(Status::WrongMessageType, text));
    }
    let kind = match topic_type {
        MessageType::Delay if delays.immediate_count() > 0 => {
            let text = format!(
                "topic {} is of type delay: its messages need a delivery time",
                settings.name
            );
            return Err(request_error(Status::WrongMessageType, text));
        }
        MessageType::Delay => return Ok(()),
        MessageType::Normal => "normal",
        MessageType::Fifo => "fifo",
        MessageType::Priority => "priority",
        _ => "transaction",
    };
    if delays.delayed_count() > 0 {
        let text = format!(
            "topic {} is of type {kind}: its messages cannot be delayed. Use a topic of type delay \
             or unspecified",
            settings.name
        );
        return Err(request_error(Status::WrongMessageType, text));
    }
    let is_fifo = MessageType(settings.message_type) == MessageType::Fifo;
    if is_fifo && let Some(number) = first_without_message_group(batch) {
        // A record that was corrupted in transit may seem to have no group.
        check_payloads(batch)?;
        let text = format!(
            "topic {} is of type fifo: its messages need a message group, and record {number} of the batch \
             has none",
            settings.name
        );
        return Err(request_error(Status::WrongMessageType, text));
    }
    Ok(())
}

/// Index of the first message that has no message group or cannot be parsed.
fn first_without_message_group(batch: &[u8]) -> Option<usize> {
    record::records(batch).flatten().position(|found| {
        let message = found.message().ok();
        message.and_then(|message| message.group()).is_none_or(str::is_empty)
    })
}
