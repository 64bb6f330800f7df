//! RocketMQ's two protocols. `docs/clients/rocketmq.md` says what works.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `service.rs` | what the gateway's server calls |
//! | `codec/` | the remoting protocol as bytes and texts, without I/O |
//! | `remoting/`, `grpc/` | connections of each protocol, and what their clients ask |
//! | `state.rs` | what all connections share |
//! | `register.rs`, `ports.rs`, `layout.rs` | how clients find the gateway, a port for each broker, and the brokers that a route lists |
//! | `signatures.rs`, `clients.rs` | who signed a request, and who is connected |
//! | `sharing.rs`, `commits.rs` | groups that assign queues: who gets which, and where they stand |
//! | `filters.rs`, `recall.rs`, `transactions.rs` | filters, delayed messages that are taken back, and check-backs |

mod clients;
#[allow(missing_docs)] // It is public only for the mirror, and has the names of RocketMQ.
pub mod codec;
mod commits;
mod filters;
pub mod fuzzing;
mod grpc;
mod layout;
mod ports;
mod recall;
mod register;
mod remoting;
mod service;
mod sharing;
mod signatures;
mod state;
mod transactions;

pub use ports::Listening;
pub use service::{expire, keep_registered, open, serve_grpc, serve_remoting};
pub use state::RocketMq;
use state::queue;
