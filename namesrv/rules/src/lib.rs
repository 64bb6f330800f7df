//! The controller's rules: which broker of a replica set is its master.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It has no I/O, no clock and no random order (`clippy.toml` forbids them), so the simulation runs
//! the same code as a name server.
//!
//! - [`replica_set`]: what is known of a replica set, and the commands. [`transitions`]: what each command does;
//! - [`table`]: all replica sets;
//! - [`liveness`]: the last heartbeat of each replica;
//! - [`scheduler`]: when elections begin and end. [`candidates`]: who wins;
//! - [`handover`]: when a running master is replaced.
//!
//! Name servers of different releases apply the same commands to their tables, and must elect the
//! same master. So [`transitions`] keeps its outcomes, and the leader alone applies newer rules, by the
//! commands that it proposes.

#![forbid(unsafe_code)]

pub mod candidates;
pub mod handover;
pub mod liveness;
pub mod replica_set;
pub mod scheduler;
pub mod table;
pub mod transitions;
