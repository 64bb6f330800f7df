//! Requests about single queues, which consumers and administration share. They keep no state.

mod following;
mod offsets;
mod pull;

pub(crate) use following::{BrokerShard, CLOSED_PAUSE, Located, is_closed};
pub use offsets::SeekTo;
pub(crate) use offsets::{AT_FIRST, AT_LAST};
pub(crate) use pull::Pull;
pub use pull::Pulled;
