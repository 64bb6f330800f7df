//! AMQP 1.0, as clients of JMS speak it: Apache Qpid JMS works unmodified.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `service.rs` | what the gateway's server calls |
//! | `frame.rs` | where frames begin and end |
//! | `codec.rs`, `guard.rs` | bytes and values: the guard checks, `serde_amqp` translates |
//! | `value.rs`, `performative.rs`, `outcome.rs` | what the gateway needs of the crates' types |
//! | `peer.rs`, `session.rs`, `link.rs` | one client as a state machine, without I/O |
//! | `client.rs` | its sockets, and what it asks of the cluster |
//! | `terminus.rs`, `links.rs` | names of queues and topics, and what they lead to |
//! | `sections.rs`, `properties.rs`, `messages.rs` | messages in both directions |
//! | `selectors.rs` | JMS selectors as filters of brokers |
//! | `subscriptions.rs`, `temporary.rs` | subscriptions that have a name; temporary queues and topics |
//! | `charges.rs` | what users store in temporary destinations |
//! | `sources.rs`, `feeder.rs`, `unsettled.rs`, `outgoing.rs` | messages for a client, and what becomes of them |
//! | `expiry.rs` | expired messages that match no selector |
//! | `coordinator.rs`, `transactions.rs`, `decisions.rs` | transactions, and how they ended |
//! | `state.rs` | what all connections share |
//! | `conversation.rs` | a cluster that answers at once, for the fuzz target and tests |
//!
//! `docs/clients/jms.md` says what works.
//!
//! A link leads to a topic, or to a source (`sources.rs`) from which a feeder takes as many messages
//! as the client has credit for. Queues and named subscriptions are consumer groups that pop. The
//! messages of a client stay invisible to others for as long as it is connected. A transaction is
//! committed by one record, which any gateway can carry out.

mod charges;
mod client;
mod codec;
mod conversation;
mod coordinator;
mod decisions;
mod expiry;
mod feeder;
mod frame;
pub mod fuzzing;
mod guard;
mod link;
mod links;
mod messages;
mod outcome;
mod outgoing;
mod peer;
mod performative;
mod properties;
mod refusal;
mod sections;
mod selectors;
mod service;
mod session;
mod sources;
mod state;
mod subscriptions;
mod temporary;
mod terminus;
#[cfg(test)]
mod tests;
mod transactions;
mod unsettled;
mod value;

pub use service::{close, serve, spawn, take_over};
pub use state::Amqp;
