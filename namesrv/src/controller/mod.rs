//! The controller, which elects the master of each replica set. Three name servers agree on it.
//!
//! [`ringmq_rules`] decides, without I/O. This module is the Raft group around it:
//!
//! - [`store`]: the Raft log and its snapshot on disk. [`types`]: what the Raft library needs;
//! - [`node`]: the running controller. `health`: whether it commits. `restore`: a lost snapshot;
//! - `campaign`: when a name server stands for election. `disk_probe`: how slow its disk is;
//! - `round_trips`: how slow its network is. `heartbeat`: the leader's lease on such a network;
//! - `reachability`: when a leader that cannot be called resigns. `unheard_slaves`: whom others hear;
//! - `copied_directory`: a name server that starts on a copy of its data directory;
//! - `duplicates`: equal proposals take turns;
//! - `membership`: how name servers form the quorum. `peers`: their RPCs, sent over a `link`;
//! - `encoding`: the formats of disk and wire. `snapshot_transfer`: snapshots in chunks;
//! - `requests`: the requests of brokers and operators. `admission`: which brokers may register.

pub(crate) mod admission;
mod campaign;
mod copied_directory;
mod disk_probe;
mod duplicates;
mod encoding;
mod health;
mod heartbeat;
mod link;
mod membership;
pub mod node;
mod peers;
mod reachability;
pub(crate) mod requests;
mod restore;
mod round_trips;
mod snapshot_transfer;
pub mod store;
pub mod types;
mod unheard_slaves;
