//! Plain values that all layers of the client share.
//!
//! Invariant: this folder imports nothing else of the crate, not even the error type, which contains
//! a [`SendReceipt`]. Parsing can fail, so it is in `identity`.

mod broker;
mod ids;
mod queue;
mod recall_handle;
mod receipt;
mod reply_address;
mod topic;

pub use broker::BrokerStatus;
pub(crate) use ids::ID_PROPERTY;
pub use ids::{MessageId, StoredMessageId};
pub use queue::Queue;
pub use recall_handle::RecallHandle;
pub use receipt::{SendReceipt, SendStatus};
pub(crate) use reply_address::ReplyAddress;
pub(crate) use ringmq_units::{from_unix_ms, unix_ms};
pub(crate) use topic::AutoCreateQueues;
pub use topic::{Flush, MessageType, Permission, TopicSpec};
