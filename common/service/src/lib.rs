//! Code that broker and name server share: [settings] in layers, [certificates](tls), the
//! [key](cluster_key) by which servers know each other, who may reach a server, a bounded HTTP listener,
//! metrics in the format that the client asks for, and what systemd hears.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.

mod bounded;
pub mod cluster_key;
pub mod connection;
mod exposition;
pub mod exposure;
mod logging;
pub mod settings;
mod supervisor;
pub mod tls;

pub use bounded::Bounded;
pub use exposition::{plain, respond};
pub use logging::start_logging;
pub use supervisor::Supervisor;
