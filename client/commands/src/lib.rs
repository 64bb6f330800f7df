//! The commands of `ringmq` that are clients of a cluster: one file per noun, and one each for large
//! verbs such as `topic produce`.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It links no server, so an edit of one does not compile it again.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

mod away;
mod bundle;
mod clients;
mod cluster;
mod config;
mod connection;
mod consume;
mod context;
pub mod contexts;
mod controller;
mod dlq;
mod doctor;
mod failover;
mod fixed;
mod function;
mod group;
mod grow;
pub mod host_check;
mod left;
mod lines;
mod message;
pub mod nouns;
pub mod password;
mod pop;
mod produce;
mod purge;
mod queues;
mod request;
mod stdout;
mod timer;
mod top;
mod topic;
mod trace;
mod transaction;
mod trash;
mod user;

use connection::{CLOSE_LIMIT, close, connect_tracing, patiently, reach};
pub use connection::{Cluster, admin, connect, servers_of, tls_of, with_client};
