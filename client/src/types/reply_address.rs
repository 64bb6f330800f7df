//! The address to which a consumer sends its reply.

use ringmq_schema::build::ReplyTarget;
use std::sync::Arc;

/// Where a reply goes: it is part of the request and of its reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplyAddress {
    /// `broker/shard/name`.
    pub(crate) inbox: Arc<str>,
    pub(crate) correlation: String,
}

impl ReplyAddress {
    pub(crate) fn new(inbox: &str, correlation: &str) -> ReplyAddress {
        ReplyAddress { inbox: inbox.into(), correlation: correlation.to_owned() }
    }

    pub(crate) fn as_reply_to(&self) -> ReplyTarget<'_> {
        ReplyTarget { inbox: &self.inbox, correlation: &self.correlation }
    }
}
