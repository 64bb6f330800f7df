//! TLS 1.3 of RingMQ's clients and servers.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! [`files`] reads certificates and keys. A [`TlsConnector`] opens connections to servers. A
//! [`TlsSession`] encrypts one connection, whatever its socket is. A [`MaybeTlsStream`] is a socket of tokio
//! with or without one, and a [`BlockingStream`] one of the standard library. [`explain_error`] says what
//! a failure means.
//!
//! Invariant: a server's certificate is always checked against the host that was dialled. Nothing
//! switches this off.
//!
//! Executors, the servers on tokio and the client each use a session with their own sockets. In a
//! broker, `net/connection.rs` chooses between plain and encrypted bytes, and nothing above it
//! knows. A connection that moves to another executor takes its session along. Responses that would
//! be sent from file to socket are read into memory instead (`executor/reads.rs`).

#![forbid(unsafe_code)]

mod blocking;
mod chain;
mod connector;
mod diagnosis;
pub mod files;
mod pem;
mod session;
mod stream;

pub use blocking::BlockingStream;
pub use connector::{TlsConnector, host_of};
pub use diagnosis::{IS_A_CA, TLS_ONLY, explain_error};
pub use rustls;
pub use session::TlsSession;
pub use stream::{MaybeTlsStream, NonBlockingWriter};

use rustls::crypto::CryptoProvider;
use std::sync::Arc;

/// The supported TLS versions.
pub const VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// Returns the crypto provider for rustls.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    // The other provider has post-quantum key exchange, but needs cmake.
    #[allow(deprecated)]
    Arc::new(rustls::crypto::ring::default_provider())
}
