//! RocketMQ's gRPC protocol, version 2.
//!
//! Its clients know nothing of queues and offsets: they ask for a message and acknowledge it. So a
//! consumer here is a simple consumer of RingMQ, which all clients of a group share.
//!
//! | | |
//! |---|---|
//! | `generated/` | the interface, made from `proto/` |
//! | `service.rs` | the requests of clients, and the client that sent each |
//! | `message.rs` | messages in both directions, without I/O |
//! | `listen.rs`, `request_body.rs` | connections, and the limit on their request bytes in flight |

mod error;
mod leases;
mod listen;
mod message;
mod receive;
mod request_body;
mod routes;
mod send;
mod service;
mod telemetry;
#[cfg(test)]
mod tests;

/// The interface. It is made by `cargo xtask codegen`.
#[allow(clippy::all, clippy::unwrap_used, missing_docs, unreachable_pub)]
#[rustfmt::skip]
#[path = "generated/apache.rocketmq.v2.rs"]
mod wire;

pub(crate) use leases::PushConsumerLeases;
pub(crate) use listen::serve;
pub(crate) use message::decode;
pub(crate) use telemetry::TelemetrySender;
