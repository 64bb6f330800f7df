//! The protocol of RingMQ: frames, records, opcodes, errors, limits, and placement.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! This crate has everything that two processes, or a process and its disk, must agree on, and
//! nothing else: no I/O, no runtime, no clock. `PROTOCOL.md` beside it describes every byte.
//!
//! - [`frame`]: the frame and its only parser;
//! - [`hello`]: the version of the protocol, and the oldest release that this one works with;
//! - [`record`]: the header of a stored message, and control records;
//! - [`opcode`]: the requests, the permission that each needs, and where each is served;
//! - [`error`]: status codes, and how a client may retry after them;
//! - [`limits`]: every number a peer must respect;
//! - [`placement`]: the shard of each queue and group;
//! - [`layout`] and [`growth`]: the queues of a fixed topic, and how it has grown;
//! - [`places`]: which brokers host moved queues;
//! - [`entries`], [`field_ids`]: how topics, groups and users merge per field, and the numbers of the fields;
//! - [`names`]: rules for the names of topics and groups;
//! - [`stored_id`]: message ids made of shard and log position;
//! - [`build`]: reusable builders of frames and records;
//! - [`fields`]: single fields of a message that was verified;
//! - [`tables`]: fast reading and writing of the tables that come with every message.

pub mod build;
pub mod checksum;
pub mod entries;
pub mod error;
pub mod field_ids;
pub mod fields;
pub mod frame;
pub mod growth;
pub mod hello;
pub mod jumps;
pub mod known_logs;
pub mod layout;
pub mod limits;
mod message_table;
pub mod move_terms;
pub mod names;
pub mod opcode;
pub mod ordering_layout;
pub mod placement;
pub mod places;
pub mod priority;
pub mod record;
pub mod split;
pub mod stored_id;
pub mod tables;
pub mod trace;

/// Generated from `fbs/*.fbs` by `cargo xtask codegen`.
#[allow(
    missing_docs,
    unsafe_code,
    unused_imports,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    mismatched_lifetime_syntaxes,
    rustdoc::all
)]
#[rustfmt::skip]
mod generated {
    pub mod access_generated;
    pub mod admin_generated;
    pub mod client_generated;
    pub mod connection_generated;
    pub mod consume_generated;
    pub mod controller_generated;
    pub mod function_generated;
    pub mod message_generated;
    pub mod moves_generated;
    pub mod pop_generated;
    pub mod produce_generated;
    pub mod replicate_generated;
    pub mod reply_generated;
    pub mod retry_generated;
    pub mod route_generated;
    pub mod timer_generated;
    pub mod transaction_generated;
}

pub use generated::access_generated::access;
pub use generated::admin_generated::admin;
pub use generated::client_generated::client;
pub use generated::connection_generated::connection;
pub use generated::consume_generated::consume;
pub use generated::controller_generated::controller;
pub use generated::function_generated::function;
pub use generated::message_generated::message;
pub use generated::moves_generated::moves;
pub use generated::pop_generated::pop;
pub use generated::produce_generated::produce;
pub use generated::replicate_generated::replicate;
pub use generated::reply_generated::reply;
pub use generated::retry_generated::retry;
pub use generated::route_generated::route;
pub use generated::timer_generated::timer;
pub use generated::transaction_generated::transaction;

pub use flatbuffers;
pub use zerocopy;
