//! Requests about single queues, which consumers and administration share. They keep no state.

mod finished;
mod following;
mod offsets;
mod pull;

pub(crate) use finished::FinishedOffsets;
pub(crate) use following::{BrokerShard, MOVE_BACKOFF, QueueLocation, may_be_moving};
pub use offsets::SeekTo;
pub(crate) use offsets::{AT_FIRST, AT_LAST};
pub(crate) use pull::PullRequest;
pub use pull::Pulled;
