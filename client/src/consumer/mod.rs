//! Consumers.
//!
//! A consumer holds queues, which the brokers assign to a member of a group, or which the user
//! names. It keeps a long poll at every shard that has one of these queues, and hands the records
//! to a listener or to polls. A simple consumer holds no queues: it asks for messages one by one.

mod access;
mod assigned;
mod assignment;
mod begin;
mod budget;
mod ending;
mod explicit;
mod feed;
mod fetch;
pub(crate) mod following;
pub(crate) mod foreign;
pub(crate) mod held;
mod lanes;
mod lease;
mod listener;
mod local;
mod missed;
mod offsets;
mod polls;
mod pull;
mod push;
mod reader;
mod retry;
mod running;
mod runs;
mod sharing;
mod simple;
mod slaves;
mod start;

pub use access::GroupAccess;
pub(crate) use explicit::Pull;
pub use explicit::Pulled;
#[cfg(feature = "blocking")]
pub(crate) use listener::in_this_call;
pub use missed::{Missed, MissedCause};
pub(crate) use offsets::Asker;
use offsets::{AT_FIRST, AT_LAST};
pub use pull::{PullConsumer, PullConsumerBuilder};
pub use push::{PushConsumer, PushConsumerBuilder};
pub use sharing::{Companions, Sharers};
pub use simple::{Messages, ReceiptHandle, Received, SimpleConsumer, SimpleConsumerBuilder};

use crate::clock;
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
        ConsumeFrom::Time(clock::time_of_moment(moment))
    }
}

/// A position in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTo {
    /// The first message that is still stored.
    First,
    /// After the last message.
    Last,
    /// The first message stored at or after this time, by the clock of the queue's broker.
    Time(SystemTime),
    /// This offset.
    Offset(u64),
}

impl SeekTo {
    /// The first message stored since this moment, by the clock of each broker: a minute before
    /// `Instant::now()` is a minute ago everywhere, even if the clocks differ.
    pub fn since(moment: Instant) -> SeekTo {
        SeekTo::Time(clock::time_of_moment(moment))
    }

    /// The offset, or the `at_ms` to search for it.
    pub(crate) fn known(self) -> Result<u64, i64> {
        match self {
            SeekTo::Offset(offset) => Ok(offset),
            SeekTo::First => Err(AT_FIRST),
            SeekTo::Last => Err(AT_LAST),
            SeekTo::Time(at) => Err(clock::ms_or_moment(at)),
        }
    }
}
