//! What gateways need to give the clients of other systems the behaviour that they know.
//!
//! This is internal to RingMQ and may change in any release.

pub use crate::consumer::foreign::{Fetched, Foreign, Holder, Return};
pub use crate::request::slot::{ReplySlot, send_reply};

use crate::{
    Message, ProducerBuilder, Received, Record, Result, SimpleConsumer, SimpleConsumerBuilder,
};
use std::sync::Arc;

/// Lets a message have as many keys and properties as RocketMQ's clients send.
pub fn lenient(message: Message) -> Message {
    Message { lenient: true, ..message }
}

/// Lets a producer send any kind of message to a topic of any type, as RocketMQ's brokers do.
pub fn any_type(producer: ProducerBuilder, any_type: bool) -> ProducerBuilder {
    producer.any_type(any_type)
}

/// The topics that this producer creates are fixed, and have this many queues on one broker.
pub fn ordered_topics(producer: ProducerBuilder, queues: u32) -> ProducerBuilder {
    producer.new_queues(crate::admin::NewQueues::OnOneBroker(queues))
}

/// Chooses the queue of a message by this text instead of its message group, except in FIFO and
/// compacted topics.
pub fn placed_by(message: Message, text: impl Into<Arc<str>>) -> Message {
    Message { placed_by: Some(text.into()), ..message }
}

/// Messages with the same value of this property stay with the consumer that got the first of them.
pub fn binds_by(consumer: SimpleConsumerBuilder, property: &'static str) -> SimpleConsumerBuilder {
    consumer.binds_by(property)
}

/// Receives without waiting for new messages. Unlike [`SimpleConsumer::receive`] it waits for slow
/// brokers, so an empty result means that none was stored.
pub async fn drain(consumer: &SimpleConsumer, max: usize) -> Result<Vec<Received>> {
    consumer.drain(max).await
}

/// How often the broker has asked for the transaction of this half message, up to 255.
pub fn checks(half: &Record) -> u8 {
    half.checks
}
