//! Users of a cluster: how they prove who they are, and what they may do. Without I/O.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! - [`rule`]: actions, resources and rules, and the decision about one action;
//! - [`mqtt`]: rules for MQTT topics;
//! - [`user`]: what servers know of a user, and how it is stored and sent;
//! - [`edit`], [`definition`]: what a request changes of a user, and how changes merge;
//! - [`gate`]: what each request touches, for every opcode;
//! - [`certificates`]: whom a client certificate stands for;
//! - [`decisions`]: what a user was found to be allowed;
//! - [`scram`]: the messages and proofs of SCRAM-SHA-256, for both sides;
//! - [`acting`]: users for whom a server acts on a connection;
//! - [`exchange`]: an authentication as a client sends it;
//! - [`signing`]: access keys, with which clients of RocketMQ sign requests;
//! - [`quotas`]: what a user takes of a server;
//! - [`guard`]: an authentication as a server takes it, and its limit on failures.
//!
//! Brokers, name servers and clients use the same code, so they cannot disagree.
//!
//! A user is stored and spread like a topic (`state/accounts.rs` in the core), and merges
//! per field. The executor of a connection checks the password (`executor/access.rs` in the
//! broker). The shard that serves a request authorizes it before any subject sees it
//! (`users/caller.rs`), because it knows the names behind the ids, and it caches the decision until
//! the user changes. Name servers learn users from brokers. All connections of a user to a broker
//! share the counters of its quotas (`quotas.rs`). A gateway is a server of the cluster and names
//! the user of each request; it follows the users of a broker to know who its clients are
//! (`gateway/base/src/accounts.rs`).

pub mod acting;
pub mod certificates;
pub mod decisions;
pub mod definition;
pub mod edit;
pub mod exchange;
pub mod gate;
pub mod guard;
pub mod mqtt;
pub mod quotas;
pub mod rates;
pub mod rule;
pub mod scram;
pub mod signing;
pub mod user;

pub use certificates::Certificates;
pub use decisions::Decisions;
pub use definition::UserDefinition;
pub use edit::UserEdit;
pub use gate::{Caller, Names, Refused, Via};
pub use rule::{Action, Actions, Network, Resource, Rule, Subject};
pub use signing::AccessKey;
pub use user::{BadUser, Limits, Quotas, User};

/// The user as which servers of the cluster authenticate. Its password is the cluster key.
pub const SERVER: &str = "$server";
