//! AMQP 1.0, for JMS clients: Apache Qpid JMS works unmodified.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `service.rs` | what the gateway's server calls |
//! | `frame.rs` | framing |
//! | `codec.rs`, `guard.rs` | bytes and values: the guard checks, `serde_amqp` translates |
//! | `value.rs`, `performative.rs`, `outcome.rs` | what the gateway needs of the crates' types |
//! | `peer.rs`, `session.rs`, `link.rs` | one client as a state machine, without I/O |
//! | `client.rs` | its sockets, and its requests to the cluster |
//! | `terminus.rs`, `attach.rs` | names of queues and topics, and how links attach to them |
//! | `sections.rs`, `properties.rs`, `messages.rs` | messages in both directions |
//! | `selectors.rs` | JMS selectors as filters of brokers |
//! | `subscriptions.rs`, `temporary.rs` | named subscriptions; temporary queues and topics |
//! | `charges.rs` | storage quotas for temporary destinations |
//! | `sources.rs`, `feeder.rs`, `unsettled.rs`, `outgoing.rs` | delivery to a client, and settlement |
//! | `queue_groups.rs` | the group of a queue that has had no consumer |
//! | `expiry.rs` | expired messages that match no selector |
//! | `coordinator.rs`, `transactions.rs`, `decisions.rs` | transactions, and their commit records |
//! | `state.rs` | what all connections share |
//! | `stub_cluster.rs` | a cluster that responds at once, for the fuzz target and tests |
//!
//! `docs/clients/jms.md` says what works.
//!
//! A link is attached to a topic, or to a source (`sources.rs`) from which a feeder takes as many
//! messages as the client has credit for. Queues and named subscriptions are consumer groups that
//! pop. The messages of a client stay invisible to others for as long as it is connected. A
//! transaction is committed by one record, which any gateway can apply.

mod attach;
mod charges;
mod client;
mod codec;
mod coordinator;
mod decisions;
mod error;
mod expiry;
mod feeder;
mod frame;
pub mod fuzzing;
mod guard;
mod link;
mod messages;
mod outcome;
mod outgoing;
mod peer;
mod performative;
mod properties;
mod queue_groups;
mod sections;
mod selectors;
mod service;
mod session;
mod sources;
mod state;
mod stub_cluster;
mod subscriptions;
mod temporary;
mod terminus;
#[cfg(test)]
mod tests;
mod transactions;
mod unsettled;
mod value;

pub use service::{close, serve, spawn_quota_ledger_task, take_over_transactions};
pub use state::AmqpState;
