//! The commands of `ringmq` that are clients of a cluster: one file per noun, and one each for large
//! verbs such as `topic produce`.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! It links no server, so editing a server does not recompile it.

#![forbid(unsafe_code)]

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

pub mod apply;
mod bundle;
mod canary;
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
mod fixed_topics;
mod function;
mod group;
mod grow;
pub mod host_check;
mod lines;
mod message;
pub mod nouns;
mod offline;
pub mod password;
mod pop;
mod produce;
mod purge;
mod queues;
mod request;
pub mod restore;
mod stdout;
mod timer;
mod top;
mod topic;
mod trace;
mod transaction;
mod trash;
mod unstarted_backlog;
mod user;

use connection::{
    CLOSE_TIMEOUT, close_client, connect_name_servers, connect_with_message_trace, with_wait_notice,
};
pub use connection::{
    NameServerTarget, block_on_command, connect, connect_admin, resolve_name_servers, resolve_tls,
};
