//! Network input and output of connections. This module does not depend on executors.
//!
//! Invariants:
//! - a client can only lose its own connection, whatever it sends;
//! - what a connection may hold is bounded: the unfinished frame, requests in flight, and bytes to
//!   be sent.

pub(crate) mod connection;
pub(crate) mod listen;
pub(crate) mod output;
pub(crate) mod partial;
pub(crate) mod read_stall;
pub(crate) mod tls_io;
pub(crate) mod transfer;
