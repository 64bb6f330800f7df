//! What name servers and brokers say, joined.
//!
//! Invariants:
//! - what a server does not say is unknown, never empty or zero;
//! - a broker that does not respond keeps its last metrics, and does not hold up the others;
//! - time and memory grow linearly with the number of topics, groups and queues.

mod dead_letters;
mod disk;
mod groups;
mod health;
mod rate;
mod response;
mod rights;
mod roster;
mod round;
mod snapshot;
pub(crate) mod unread;
mod upkeep;

pub use dead_letters::DeadLetters;
pub use disk::fullest;
pub use groups::{Expiry, GroupRow, QueueRow, State};
pub(crate) use groups::{GroupRows, add_clients};
pub use health::{Health, Probe, Replication};
pub use response::{NoResponse, Response};
pub use rights::Sees;
pub use roster::{Offline, Roster};
pub use round::{Looker, Purpose};
pub use snapshot::{BrokerRow, ShardRow, Snapshot, TopicRow};
pub use upkeep::{Upkeep, release_of};
