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
//! - [`duties`]: when elections begin and end.

#![forbid(unsafe_code)]

pub mod decide;
pub mod duties;
pub mod liveness;
pub mod set;
pub mod table;
