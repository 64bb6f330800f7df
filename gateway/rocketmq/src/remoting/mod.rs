//! RocketMQ's remoting protocol.
//!
//! | | |
//! |---|---|
//! | `connection.rs` | one connection: frames in, responses out, limits |
//! | `proxy_protocol.rs` | the address of a client that a name server passes on |
//! | `handlers/` | what clients ask, one module for each subject |
//! | `locks.rs`, `resets.rs` | caches of locks and commits; with brokers of 0.2.0, the locks and resets themselves |
//! | `consuming.rs` | what a connection's requests have shown about its consumers |
//! | `order.rs` | which requests of a connection wait for its commits |
//! | `send_order.rs`, `sends.rs` | the order of sends on the general path, and the task of the short ones |
//! | `samples.rs` | counters at the times when tools asked, for rates |

pub(super) mod connection;
mod consuming;
mod handlers;
pub(super) mod locks;
mod order;
mod proxy_protocol;
pub(super) mod resets;
pub(super) mod samples;
mod send_order;
mod sends;

pub(crate) use connection::serve;
