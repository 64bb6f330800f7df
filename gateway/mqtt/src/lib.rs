//! MQTT 3.1, 3.1.1 and 5. Devices publish and subscribe, and meet services on the same topics.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `service.rs` | what the gateway's server calls |
//! | `framing.rs`, `wire.rs`, `packet.rs` | bytes, and the packets in them |
//! | `session.rs` | one client as a state machine, without I/O |
//! | `connection.rs`, `websocket.rs` | its sockets, and its requests to the cluster |
//! | `topic_names.rs`, `topic_mapping.rs` | names of topics and filters, and which RingMQ topic they belong to |
//! | `admission.rs`, `permissions.rs` | which session a client has, and what it may do |
//! | `session_store.rs`, `session_writer.rs`, `session_record.rs` | sessions that outlive the connection, and the gateway |
//! | `client_ids/` | which connection has a client id, among all gateways, and wills |
//! | `qos2.rs` | QoS 2 across reconnects |
//! | `messages.rs`, `publishing.rs` | messages in both directions, and how they are stored |
//! | `state.rs`, `mailbox.rs`, `readers.rs` | who gets which message, and what waits for whom |
//! | `subscriptions.rs`, `start.rs` | a client's subscriptions, and where each begins |
//! | `index.rs` | where the messages are that a session has missed |
//! | `shared.rs` | subscriptions that several clients share |
//! | `retained.rs`, `retained_writes.rs`, `corrections.rs` | how retained messages are served, and how they change |
//! | `stub_cluster.rs` | a cluster that responds at once, for the fuzz target and tests |
//!
//! What has to outlive a gateway is in compacted topics that all gateways read.
//! `docs/clients/mqtt.md` says what works.
//!
//! Rules map an MQTT topic to a RingMQ topic and a tag, and back. One reader for each topic hands
//! messages to all clients, and a client that is too slow for it reads the log by itself.
//! Persistent sessions are records of a compacted topic: the newest record that claims a session
//! says which gateway has it. Each connection has a record too, with its will. So a client id is
//! unique among all gateways, and they publish the wills of a gateway that died.

mod admission;
mod client_ids;
mod connection;
mod corrections;
mod framing;
pub mod fuzzing;
mod index;
mod mailbox;
mod messages;
mod packet;
mod permissions;
mod publishing;
mod qos2;
mod readers;
mod retained;
mod retained_writes;
mod service;
mod session;
mod session_record;
mod session_store;
mod session_writer;
mod shared;
mod start;
mod state;
mod stub_cluster;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topic_mapping;
mod topic_names;
mod websocket;
mod wire;

pub use service::{close, serve, spawn_background_tasks};
pub use state::MqttGateway;
