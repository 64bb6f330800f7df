//! What name servers and brokers say, joined.
//!
//! Invariant: a broker that does not respond keeps its last metrics, and does not hold up the others.

mod disk;
mod groups;
mod rate;
mod round;
mod upkeep;

pub use groups::{Expiry, GroupRow, QueueRow, State};
pub(crate) use groups::{GroupRows, add_clients};
pub use round::{BrokerRow, Looker, Sees, ShardRow, Snapshot, TopicRow};
pub use upkeep::{Upkeep, clocks};
