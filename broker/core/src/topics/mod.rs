//! Topics, and their changes by requests, other shards and other brokers.
//!
//! A change of a topic or group goes to the home shard, which makes it durable and gives it the
//! next version. Every other shard writes it into its own log before using it. The change is
//! acknowledged when all shards have it. A shard that missed one gets it again at the next start.

pub(crate) mod admin;
pub(crate) mod changes;
mod closing;
mod cluster_settings;
pub(crate) mod definitions;
pub(crate) mod deletions;
mod fields;
mod fixed;
pub(crate) mod purge;
pub(crate) mod storage_stats;
pub(crate) mod trash;
