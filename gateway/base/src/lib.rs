//! What every protocol of the gateway builds on. It knows none of them.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! | | |
//! |---|---|
//! | `config/` | the settings of all protocols |
//! | `cluster.rs` | the client of the cluster, and the signal to stop |
//! | `users.rs`, `passwords.rs` | authentication, and how a client's requests reach brokers with its user's permissions |
//! | `accounts.rs`, `login.rs` | the users of the cluster; a connection that ends with its user, and its quotas |
//! | `owners.rs` | charges users for what a gateway stores for them, and detects deleted owners |
//! | `socket.rs`, `tls.rs` | how connections are read and written; the certificate that clients see |
//! | `proxies.rs` | the address of a client behind a proxy |
//! | `budget.rs`, `consumer_shares.rs` | the memory of requests and the connections of consumers, with a share for each user |
//! | `compacted.rs`, `table_locations.rs` | what must outlive a gateway, as compacted topics that all gateways read; their brokers |
//! | `kv_config.rs` | a few values that all brokers have |
//! | `receivers.rs` | consumers of the cluster, for clients that ask for messages and not for queues |
//! | `invisible.rs`, `drops.rs` | renewal of invisible time; the one place where a message is dropped |
//! | `stalls.rs` | large jobs off the async runtime, and how long tasks hold its threads |
//! | `expressions.rs` | names in the SQL expressions of other systems |
//! | `time.rs` | times in milliseconds since 1970 |
//! | `listing.rs`, `metrics.rs`, `readiness.rs` | what operators see: clients, metrics and health |

#![allow(missing_docs)] // Items are public only for the protocols: a name often says enough.

pub mod accounts;
pub mod budget;
mod cluster;
pub mod compacted;
mod config;
pub mod consumer_shares;
pub mod drops;
pub mod expressions;
pub mod invisible;
pub mod key_changes;
pub mod kv_config;
pub mod listing;
pub mod login;
pub mod metrics;
pub mod owners;
pub mod passwords;
pub mod prefetch;
pub mod proxies;
pub mod readiness;
pub mod receivers;
pub mod seek;
pub mod socket;
pub mod stalls;
pub mod table_locations;
pub mod time;
pub mod tls;
pub mod users;

pub use cluster::{GATEWAY_NAME, GatewayBase, GatewaySecrets, unsafe_gateway_settings};
pub use config::{AdvertisedAddress, Config, DelayLevels, MqttOrder};
