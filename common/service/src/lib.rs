//! Code that the servers share: [settings](mod@settings) in layers, the [start](program),
//! [certificates](tls), the [key](cluster_key) by which servers know each other and their
//! [connections](connection), [who may reach](exposure) a server, the [HTTP port](http) for metrics and
//! health, and what systemd hears.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.

mod bounded;
pub mod cluster_key;
pub mod connection;
mod exposition;
pub mod exposure;
pub mod http;
mod logging;
mod metrics_token;
pub mod program;
pub mod settings;
mod supervisor;
pub mod tls;

pub use bounded::Bounded;
pub use exposition::plain;
pub use logging::start_logging;
pub use metrics_token::MetricsToken;
pub use supervisor::Supervisor;
