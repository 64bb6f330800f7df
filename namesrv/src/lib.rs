//! The RingMQ name server. Brokers register here, and clients and brokers ask here which broker has
//! a topic.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Routes are in memory and come from the brokers' registrations and heartbeats. Running clients and
//! brokers continue without name servers. One file, `cluster_file`, has the brokers, their logs and
//! the users.
//!
//! With `--controller`, name servers also elect the masters of replica sets: see [`controller`].
//! Only then do they talk to each other.
//!
//! - [`route`]: the table of brokers and topics. [`liveness`]: the brokers' last heartbeats.
//!   [`subscribe`]: which connection wants which topics. All are plain data without I/O;
//! - [`service`]: turns requests into responses, using these three;
//! - `gateways`: proxies clients of other protocols to a gateway;
//! - [`server`]: the tokio thread around it. [`config`]: its settings.

#![forbid(unsafe_code)]

mod cluster_file;
pub mod config;
mod connection;
pub mod controller;
mod gateways;
mod http;
pub mod liveness;
pub mod program;
pub mod route;
pub mod server;
pub mod service;
mod shared;
pub mod subscribe;
mod unregistered_sets;
mod users;
pub mod wire;

pub use config::NamesrvConfig;
pub use server::{NameServer, NameServerHandle};
