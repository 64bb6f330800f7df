//! Lets unmodified clients of RocketMQ, MQTT and JMS use a RingMQ cluster.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! A gateway stands between: it speaks RocketMQ's two protocols, MQTT and AMQP 1.0 with those clients, and
//! is an ordinary client of the brokers. It keeps nothing on disk, so any number of them can run, and one
//! can be replaced at any time. `docs/clients/rocketmq.md`, `docs/clients/mqtt.md` and `docs/clients/jms.md` say what works.
//!
//! | in `src/` | |
//! |---|---|
//! | `remoting/` | the remoting protocol as bytes and texts, without I/O |
//! | `requests/` | what its clients ask, one module for each subject |
//! | `connection.rs` | one connection: frames in, answers out, limits |
//! | `tls.rs` | the certificate that clients of all protocols see |
//! | `grpc/` | the gRPC protocol |
//! | `mqtt/` | MQTT |
//! | `amqp/` | AMQP 1.0, for JMS |
//! | `sockets.rs` | how connections of both are read and written |
//! | `clients.rs`, `locks.rs` | who is connected, and who has locked which queue |
//! | `layout.rs` | the brokers that routes of both RocketMQ protocols list |
//! | `listing.rs` | what operators see of clients with MQTT and JMS |
//! | `sharing.rs` | groups that have members, too: who gets which queue |
//! | `senders.rs`, `agents.rs` | who signed a request, and how it gets to brokers with the rights of that user |
//! | `mirror/` | copies topics from a RocketMQ cluster |
//! | `receivers.rs` | consumers of the cluster, for clients that ask for messages and not for queues |
//! | `resets.rs` | groups that were moved while their consumers run |
//! | `expressions.rs` | names in SQL expressions of RocketMQ and JMS |
//! | `pairs.rs` | settings of RocketMQ's tools that brokers keep |
//! | `tables.rs` | what must outlive a gateway, as topics that all gateways read |
//! | `gateway/` | what all connections share |
//! | `metrics.rs` | figures of the gateway, and the listener for them |

mod agents;
mod amqp;
mod clients;
mod config;
mod connection;
mod corrupt;
mod expressions;
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod grpc;
mod layout;
mod listing;
mod locks;
mod metrics;
pub mod mirror;
mod mqtt;
mod pairs;
pub mod program;
mod receivers;
mod register;
mod relayed;
mod remoting;
mod requests;
mod resets;
mod senders;
mod server;
mod sharing;
mod sockets;
#[doc(hidden)]
pub mod tables;
mod tls;
mod transactions;

pub use config::Config;
pub use metrics::{METRICS, Metric};
pub use server::{Running, run, start};
