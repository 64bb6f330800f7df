//! Consumers.
//!
//! A consumer holds queues, which the brokers assign to a member of a group, or which the user
//! names. It keeps a long poll at every shard that has one of these queues, and hands the records
//! to a listener or to polls. A simple consumer holds no queues: it pops individual messages.

mod access;
mod assignment;
mod broker_restarts;
mod budget;
mod client_rebalance;
mod feed;
mod fetch;
mod fetch_path;
pub(crate) mod foreign;
mod group_start;
mod growth_gate;
mod lanes;
mod lease;
mod listener;
mod listener_error;
mod local_offsets;
mod manual_assignment;
mod missed;
mod offsets;
mod polls;
mod progress;
mod pull;
mod push;
mod queue_buffer;
mod queue_callbacks;
mod reader;
mod relocate;
mod retry;
mod running_calls;
mod shutdown;
mod simple;
mod slaves;
mod start;
mod suspects;
mod unflushed;

pub use access::GroupAccess;
pub use client_rebalance::{Companions, Sharers};
pub(crate) use growth_gate::OPEN_CHILD_LEASE;
#[cfg(feature = "blocking")]
pub(crate) use listener::with_listener_context;
pub use listener_error::ListenerError;
pub use missed::{Missed, MissedCause};
pub use pull::{PullConsumer, PullConsumerBuilder};
pub use push::{PushConsumer, PushConsumerBuilder};
pub use simple::{Messages, ReceiptHandle, Received, SimpleConsumer, SimpleConsumerBuilder};

use crate::client::Client;
use crate::clock;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// Where a group starts in a queue for which it never committed an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConsumeFrom {
    /// At the first message that is still stored.
    First,
    /// After the last message that is stored when the group's first consumer of the topic is built.
    /// The group gets every later message, also from queues and brokers that the topic gets later.
    #[default]
    Last,
    /// At the first message stored at or after this time, by the clock of the queue's broker.
    Time(SystemTime),
}

impl ConsumeFrom {
    /// At the first message stored since this moment, by the clock of each broker: a minute before
    /// `Instant::now()` is a minute ago everywhere, even if the clocks differ.
    pub fn since(moment: Instant) -> ConsumeFrom {
        ConsumeFrom::Time(clock::encode_instant_as_time(moment))
    }
}

impl Client {
    /// Returns the builder of a consumer that calls a listener for each message, as a member of
    /// this group.
    pub fn push_consumer(&self, group: impl Into<String>) -> PushConsumerBuilder {
        PushConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns the builder of a consumer that you poll for messages. It commits its position for
    /// this group. With an empty name it reads without a group: you assign topics or queues, it
    /// commits nothing, and it leaves nothing behind on the brokers.
    pub fn pull_consumer(&self, group: impl Into<String>) -> PullConsumerBuilder {
        PullConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns the builder of a consumer that receives messages one by one, each with its own
    /// acknowledgement, as a member of this group.
    pub fn simple_consumer(&self, group: impl Into<String>) -> SimpleConsumerBuilder {
        SimpleConsumerBuilder::new(self.clone(), group.into())
    }

    /// Returns a handle that reads and commits for a group without being its member. Gateways need
    /// this, whose own clients share the queues of a group among themselves.
    pub fn group_access(&self, group: impl Into<Arc<str>>) -> GroupAccess {
        GroupAccess::new(self.clone(), group.into())
    }
}
