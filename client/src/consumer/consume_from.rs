//! Where a group starts to consume.

use crate::clock;
use std::time::{Instant, SystemTime};

/// Where a group starts in a queue for which it never committed an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ConsumeFrom {
    /// At the first message that is still stored.
    #[default]
    First,
    /// After the last message that is stored when the group is declared with
    /// [`Admin::create_group`](crate::Admin::create_group), or else when its first consumer of the
    /// topic is built. The group gets every later message, also from queues and brokers that the
    /// topic gets later.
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
