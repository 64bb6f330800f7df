//! For applications that act for other clients, such as protocol gateways and proxies.
//!
//! - [`Client::group_access`](crate::Client::group_access) reads, commits and acknowledges for a
//!   consumer group without joining it.
//! - [`Client::register`](crate::Client::register) shows a client of the gateway to operators.
//!
//! The crate's root exports the same types.
//!
//! ```no_run
//! use ringmq::gateway::GroupAccess;
//!
//! # async fn example(billing: GroupAccess, queue: ringmq::Queue) -> ringmq::Result<()> {
//! // A consumer behind the gateway has processed the offsets below 42.
//! billing.commit(&queue, 42).await?;
//! # Ok(()) }
//! ```

mod checks;
mod internal;

#[doc(inline)]
pub use crate::consumer::{Companions, GroupAccess, Sharers};
#[doc(inline)]
pub use crate::registration::{ClientInfo, RegisteredClient};

// The rest is for RingMQ's own gateway, and may change in any release.
#[doc(hidden)]
pub use crate::admin::metrics::{MetricSample, MetricsScrape};
#[doc(hidden)]
pub use crate::admin::restore::{QueueRestore, TopicRestore, send_restore_run};
#[doc(hidden)]
pub use crate::admin::{ChangedUsers, SELECT_CLUSTER_OPERATION};
#[doc(hidden)]
pub use crate::consumer::foreign::{
    Fetched, Foreign, Holder, PopBacklog, Return, has_moves, nack, pop_backlog, retry_after,
    start_group, stored_topic,
};
#[doc(hidden)]
pub use crate::fence::Fence;
#[doc(hidden)]
pub use crate::producer::forward::{
    BuiltRecords, flush_forwarded, forward, send_batch_in_turn, send_in_turn, try_result,
};
#[doc(hidden)]
pub use crate::request::slot::{ReplySlot, send_reply};
#[doc(hidden)]
pub use crate::wakeups::{IdleTimer, WakeFilter};
#[doc(hidden)]
pub use checks::{
    check_limits, check_send, has_message_group, may_share_batch, with_default_properties,
};
#[doc(hidden)]
pub use internal::{COMPRESSED_BYTES_MIN, ID_PROPERTY, needs_id_property};
#[doc(hidden)]
pub use internal::{
    acting_for_mqtt, any_type, begin_last_attempt, binds_by, by_name, changed_users, checks,
    clock_ahead_ms, commit_all, create_subscription_group, delayed_half, drain, end_transaction,
    estimated_bytes, fenced, group_ids, is_owned_by_members, is_suspect, known_queues, lenient,
    online_and_offline_brokers, ordered_topics, ping, placed_by, pull_limited, raise,
    receive_with_suspects, relaying, routed_topic_id, shutdown, silent_brokers, stored_record,
    topic_id, topic_ids, unattended, without_env_user,
};
#[doc(hidden)]
pub use internal::{keeps_unread, lag_in_topic, most_shards_on_one_broker, without_group_creation};
