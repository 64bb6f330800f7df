//! RocketMQ's remoting protocol.
//!
//! | | |
//! |---|---|
//! | `connection.rs` | one connection: frames in, responses out, limits |
//! | `proxy_protocol.rs` | the address of a client that a name server passes on |
//! | `handlers/` | what clients ask, one module for each subject |
//! | `locks.rs`, `resets.rs` | queues of orderly consumers; groups that were reset while their consumers run |
//! | `kv_config.rs` | settings of RocketMQ's tools that brokers keep |

pub(super) mod connection;
mod handlers;
pub(super) mod kv_config;
pub(super) mod locks;
mod proxy_protocol;
pub(super) mod resets;

pub(crate) use connection::serve;
