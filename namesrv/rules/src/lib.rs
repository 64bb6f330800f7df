//! The controller's rules: which broker of a replica set is its master.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It has no I/O, no clock and no random order (`clippy.toml` refuses them), so the simulation runs
//! the same code as a name server.
//!
//! - [`set`]: what is known of a replica set, and the commands. [`decide`]: what each command does;
//! - [`table`]: all replica sets;
//! - [`liveness`]: the last heartbeat of each replica;
//! - [`duties`]: when elections begin and end. [`candidates`]: who wins;
//! - [`handover`]: when a master that is cut off from its slaves is replaced.
//!
//! Name servers of different releases apply the same commands to their tables, and must elect the same
//! master. So [`decide`] keeps its outcomes, and the leader alone applies newer rules, by the commands
//! that it gives.

#![forbid(unsafe_code)]

pub mod candidates;
pub mod decide;
pub mod duties;
pub mod handover;
pub mod liveness;
pub mod set;
pub mod table;
