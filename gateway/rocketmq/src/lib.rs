//! RocketMQ's two protocols. `docs/clients/rocketmq.md` says what works.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `service.rs` | what the gateway's server calls |
//! | `codec/` | the remoting protocol as bytes and texts, without I/O |
//! | `remoting/`, `grpc/` | connections of each protocol, and their request handlers |
//! | `state.rs` | what all connections share |
//! | `register.rs`, `ports.rs`, `layout.rs` | how clients find the gateway, a port for each broker, and the brokers that a route lists |
//! | `authentication.rs`, `clients.rs` | who signed a request, and who is connected |
//! | `group_sync.rs`, `commits.rs` | groups that assign queues: their rebalancing and committed offsets |
//! | `filters.rs`, `recall.rs`, `transactions.rs` | filters, recall of delayed messages, and check-backs |

mod authentication;
mod clients;
#[allow(missing_docs)] // It is public only for the mirror, and has the names of RocketMQ.
pub mod codec;
mod commits;
mod filters;
pub mod fuzzing;
mod group_sync;
mod grpc;
mod layout;
mod ports;
mod recall;
mod register;
mod remoting;
mod service;
mod state;
mod transactions;

pub use ports::BrokerListener;
pub use service::{expire, keep_registered, open, serve_grpc, serve_remoting};
pub use state::RocketMqGateway;
use state::queue;
