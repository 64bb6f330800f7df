//! RocketMQ's remoting protocol.
//!
//! | | |
//! |---|---|
//! | `connection.rs` | one connection: frames in, responses out, limits |
//! | `handlers/` | request handlers, one module for each subject |
//! | `locks.rs`, `pending_commits.rs` | caches of locks and commits |
//! | `consumer_state.rs` | what a connection's requests have shown about its consumers |
//! | `commit_order.rs` | which requests of a connection wait for its commits |
//! | `send_order.rs`, `short_sends.rs` | the order of sends on the general path, and the task of the short ones |
//! | `samples.rs` | counter samples from admin tools' queries, for rates |

mod commit_order;
pub(super) mod connection;
mod consumer_state;
mod handlers;
pub(super) mod locks;
pub(super) mod pending_commits;
pub(super) mod samples;
mod send_order;
mod short_sends;

pub(crate) use connection::serve;
