//! RingMQ beside other brokers: the parts of the subject `peers` that need no server.

#[cfg(target_os = "linux")]
pub mod durability;
pub mod protocol;

/// The name of the subject.
pub const SUBJECT: &str = "peers";
/// The unit of rows that compare latencies with a peer's.
pub const LATENCY: &str = "us";
/// The unit of rows that compare throughput with a peer's.
pub const THROUGHPUT: &str = "messages/s";
