//! Baselines that RingMQ is compared with: minimal code that does the same work.

pub mod echo;
pub mod log;
pub mod sender;
pub mod sendfile;
pub mod server;
pub mod stream;
pub mod thread;
