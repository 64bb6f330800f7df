//! Finds out before a send whether it would be rejected, for gateways that cannot take a send back.
//!
//! This is internal to RingMQ and may change in any release.

use crate::boxed::BoxFuture;
use crate::error::{Error, ErrorKind, Result};
use crate::producer::has_writable_queue;
use crate::{Flush, Message, Producer};
use ringmq_schema::admin::MessageType;
use ringmq_schema::build;
use ringmq_schema::error::Status;

/// Checks a message against the limits of the protocol.
pub fn check_limits(message: &Message) -> Result<()> {
    let checked = message.with_spec([0; 16], 0, Flush::Default, build::check_limits);
    checked.map(drop).map_err(|error| Error::invalid("send", error).on(message.topic()))
}

/// Checks the limits, and what the route says: the topic exists or is created, is writable, and has
/// a type that accepts the message.
pub fn check_send<'a>(producer: &'a Producer, message: &'a Message) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        check_limits(message)?;
        let topic = message.topic();
        let route = producer.route_for_send(topic).await?;
        if !has_writable_queue(&route) {
            let text =
                "no queue accepts messages: the topic is read-only, or its brokers are drained";
            return Err(Error::new(ErrorKind::Busy, "send", text).on(topic));
        }
        let is_of = |kind: MessageType| {
            route.brokers.iter().chain(&route.away).all(|on| on.message_type == kind.0)
        };
        let text = if is_of(MessageType::Fifo) && !has_message_group(message) {
            "the topic is of type fifo: its messages need a message group"
        } else if is_of(MessageType::Delay) && message.deliver_ms == 0 {
            "the topic is of type delay: its messages need a delivery time"
        } else {
            return Ok(());
        };
        let mut error = Error::from_status("send", Status::WrongMessageType).on(topic);
        error.set_message(text);
        Err(error)
    })
}

/// Whether a message has what a FIFO topic requires.
pub fn has_message_group(message: &Message) -> bool {
    message.group.as_ref().is_some_and(|group| !group.is_empty())
}

/// Whether two messages of one topic have the same message group, or else first key, and priority.
/// One batch can then have both, and puts each into its queue.
pub fn may_share_batch(first: &Message, second: &Message) -> bool {
    let has_same_key = || !first.keys.is_empty() && first.keys.first() == second.keys.first();
    first.group == second.group
        && (first.group.is_some() || has_same_key())
        && first.given_priority() == second.given_priority()
}

/// Adds properties, unless the message has the first of them, or they would exceed its limits.
pub fn with_default_properties(mut message: Message, defaults: &[(&str, String)]) -> Message {
    let count = message.properties.len();
    for (index, (name, value)) in defaults.iter().enumerate() {
        match message.properties.iter().any(|(own, _)| own == name) {
            true if index == 0 => return message,
            true => {}
            false => message.properties.push(((*name).to_owned(), value.clone())),
        }
    }
    if message.properties.len() > count && check_limits(&message).is_err() {
        message.properties.truncate(count);
    }
    message
}
