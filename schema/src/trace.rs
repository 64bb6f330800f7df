//! What clients and brokers agree on about the reports in [`TRACE_TOPIC`](crate::names::TRACE_TOPIC).

/// Queues on each broker of the topic that a client creates for its first report.
pub const QUEUES: u32 = 4;
/// Each broker deletes the reports of that topic beyond this many bytes.
pub const RETENTION_BYTES: u64 = 1 << 30;
/// Property with the queue of the message, as `topic/broker/number`.
pub const QUEUE: &str = "queue";
/// Property with the name of the producer, or with the consumer group.
pub const NAME: &str = "name";
/// Tags of the reports about sends. All others are about deliveries.
pub const SEND_TAGS: [&str; 3] = ["stored", "one-way", "not-sent"];
