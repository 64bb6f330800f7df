//! What every protocol builds on. It knows none of them.
//!
//! | | |
//! |---|---|
//! | `cluster.rs` | the client of the cluster, and the signal to stop |
//! | `users.rs`, `passwords.rs` | who a client is, and how its requests get to brokers with the rights of that user |
//! | `accounts.rs`, `login.rs` | the users of the cluster; a connection that ends with its user, and its quotas |
//! | `socket.rs`, `tls.rs` | how connections are read and written; the certificate that clients see |
//! | `compacted.rs`, `homes.rs` | what must outlive a gateway, as compacted topics that all gateways read; their brokers |
//! | `kv_config.rs` | a few values that all brokers have |
//! | `invisible.rs`, `corrupt.rs` | messages that are with a client, and those that cannot be read |
//! | `stalls.rs` | large work beside the runtime, and how long tasks hold its threads |
//! | `expressions.rs` | names in the SQL expressions of other systems |
//! | `time.rs` | times in milliseconds since 1970 |
//! | `listing.rs`, `metrics.rs`, `readiness.rs` | what operators see: clients, metrics and health |

pub(crate) mod accounts;
mod cluster;
pub mod compacted;
pub(crate) mod corrupt;
pub(crate) mod expressions;
pub mod homes;
pub(crate) mod invisible;
pub(crate) mod kv_config;
pub(crate) mod listing;
pub(crate) mod login;
pub(crate) mod metrics;
pub(crate) mod passwords;
pub(crate) mod readiness;
pub(crate) mod seek;
pub(crate) mod socket;
pub(crate) mod stalls;
pub(crate) mod time;
pub(crate) mod tls;
pub(crate) mod users;

pub(crate) use cluster::{Base, NAME, Secrets};
