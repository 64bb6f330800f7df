//! Joins the responses of name servers and brokers into one view of the cluster.
//!
//! Invariants:
//! - what a server does not report is unknown, never empty or zero;
//! - a broker that does not respond keeps its last metrics, and does not hold up the others;
//! - time and memory grow linearly with the number of topics, groups and queues.

mod dead_letters;
mod disk;
mod groups;
mod health;
mod inspector;
mod learners;
mod permissions;
mod rate;
mod report_summary;
mod response;
mod roster;
mod snapshot;
pub(crate) mod unread;

pub use dead_letters::DeadLetterStats;
pub use disk::shard_with_fullest_disk;
pub use groups::{GroupLagState, GroupQueueRow, GroupRow, UnreadExpiry};
pub(crate) use groups::{GroupTracker, add_clients};
pub use health::{BrokerProbe, ClusterHealth, ReplicaSyncState};
pub use inspector::{ClusterInspector, InspectionMode};
pub use learners::LearnerSummary;
pub use permissions::ViewPermissions;
pub use report_summary::BrokerReportSummary;
pub use response::{QueryFailure, QueryResult};
pub use roster::{BrokerRoster, OfflineBroker};
pub use snapshot::{BrokerRow, ClusterSnapshot, ShardRow, TopicRow};
