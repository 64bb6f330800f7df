//! Authentication and authorization of a cluster's users. Without I/O.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! - [`rule`]: actions, resources and ACL rules, and their evaluation;
//! - [`mqtt`]: ACL rules for MQTT topics;
//! - [`user`]: the user record, and how it is stored and sent;
//! - [`edit`], [`definition`]: changes to a user, and how they merge;
//! - [`authorization`]: authorization of requests, for every opcode;
//! - [`certificates`]: maps client certificates to users;
//! - [`permission_cache`]: a cache of a user's granted permissions;
//! - [`scram`]: the messages and proofs of SCRAM-SHA-256, for both sides;
//! - [`impersonation`]: users on whose behalf a server sends requests on a connection;
//! - [`handshake`]: the client side of authentication;
//! - [`signing`]: access keys, with which clients of RocketMQ sign requests;
//! - [`quotas`]: connection and bandwidth quotas of users;
//! - [`authenticator`]: the server side of authentication, and its limit on failures.
//!
//! Brokers, name servers and clients use the same code, so they cannot disagree.
//!
//! A user is stored and propagated like a topic (`state/accounts.rs` in the core), and merges per
//! field. The executor of a connection checks the password (`executor/access.rs` in the broker).
//! The shard that serves a request authorizes it before any handler sees it (`users/authorization.rs`),
//! because it knows the names behind the ids, and it caches the decision until the user changes.
//! Name servers learn users from brokers. All connections of a user to a broker share the counters
//! of its quotas (`quotas.rs`). A gateway is a server of the cluster and names the user of each
//! request; it follows the users of a broker to know who its clients are
//! (`gateway/base/src/accounts.rs`).

pub mod authenticator;
pub mod authorization;
pub mod certificates;
pub mod definition;
pub mod edit;
pub mod handshake;
pub mod impersonation;
pub mod mqtt;
pub mod permission_cache;
pub mod quotas;
pub mod rates;
pub mod rule;
pub mod scram;
pub mod signing;
pub mod user;

pub use authorization::{AccessError, Caller, ForwardedBy, ResourceNames};
pub use certificates::CertificateMapping;
pub use definition::UserDefinition;
pub use edit::UserEdit;
pub use permission_cache::PermissionCache;
pub use rule::{AclResource, AclRule, Action, ActionSet, IpNetwork, ResourcePattern};
pub use signing::AccessKey;
pub use user::{User, UserError, UserLimits, UserQuotas};

/// The user as which servers of the cluster authenticate. Its password is the cluster key.
pub const SERVER_USER: &str = "$server";
