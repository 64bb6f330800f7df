//! RocketMQ's two protocols. `docs/clients/rocketmq.md` says what works.
//!
//! | | |
//! |---|---|
//! | `codec/` | the remoting protocol as bytes and texts, without I/O |
//! | `remoting/`, `grpc/` | connections of each protocol, and what their clients ask |
//! | `mirror/` | copies topics from a RocketMQ cluster |
//! | `state.rs` | what all connections share |
//! | `register.rs`, `ports.rs`, `layout.rs` | how clients find the gateway, a port for each broker, and the brokers that a route lists |
//! | `signatures.rs`, `clients.rs` | who signed a request, and who is connected |
//! | `sharing.rs`, `commits.rs` | groups that assign queues: who gets which, and where they stand |
//! | `receivers.rs` | consumers of the cluster, for clients that ask for messages and not for queues |
//! | `filters.rs`, `recall.rs`, `transactions.rs` | filters, delayed messages that are taken back, and check-backs |

mod clients;
pub(crate) mod codec;
mod commits;
mod filters;
pub(crate) mod grpc;
mod layout;
pub mod mirror;
mod ports;
mod recall;
mod receivers;
pub(crate) mod register;
pub(crate) mod remoting;
mod sharing;
mod signatures;
mod state;
mod transactions;

pub(crate) use ports::Listening;
pub(crate) use state::RocketMq;
use state::queue;
