//! Code that the servers share: [settings](mod@settings) in layers, the [start](program),
//! [certificates](tls), the [key](cluster_key) by which servers authenticate each other and their
//! [connections](connection), [who may reach](exposure) a server, the [HTTP port](http) for metrics
//! and health, and systemd notifications.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.

mod bounded_listener;
pub mod cluster_key;
pub mod connection;
mod exposition;
pub mod exposure;
mod file_modes;
pub mod http;
mod logging;
mod metrics_token;
pub mod program;
pub mod settings;
mod systemd;
pub mod tls;

pub use bounded_listener::BoundedListener;
pub use exposition::to_prometheus_text;
pub use file_modes::keep_new_files_private;
pub use logging::start_logging;
pub use metrics_token::MetricsToken;
pub use systemd::SystemdNotifier;
