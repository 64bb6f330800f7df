//! Consumers.
//!
//! A consumer holds queues, which the brokers assign to a member of a group, or which the user
//! names. It keeps a long poll at every shard that has one of these queues, and hands the records
//! to a listener or to polls. A simple consumer holds no queues: it pops individual messages.

mod access;
mod assignment;
mod broker_restarts;
mod budget;
mod child_queues;
mod client_rebalance;
mod consume_from;
mod feed;
mod fetch;
mod fetch_path;
mod fetch_request;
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
mod queue_assignment;
mod queue_buffer;
mod queue_callbacks;
mod reader;
mod relocate;
mod retry;
mod running_calls;
mod shutdown;
mod simple;
mod slave_hints;
mod slaves;
mod start;
mod suspect_calls;
mod suspects;
mod unflushed;

pub use access::GroupAccess;
pub use client_rebalance::{Companions, Sharers};
pub use consume_from::ConsumeFrom;
pub(crate) use growth_gate::OPEN_CHILD_LEASE;
#[cfg(feature = "blocking")]
pub(crate) use listener::with_listener_context;
pub use listener_error::ListenerError;
pub use missed::{Missed, MissedCause};
pub use pull::{PullConsumer, PullConsumerBuilder};
pub use push::{PushConsumer, PushConsumerBuilder};
pub use simple::{Messages, ReceiptHandle, Received, SimpleConsumer, SimpleConsumerBuilder};

use crate::client::Client;
use std::sync::Arc;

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
