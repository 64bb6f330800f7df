//! Constants that clients and brokers share for the message traces in
//! [`TRACE_TOPIC`](crate::names::TRACE_TOPIC).

/// Queues per broker of the trace topic, which a client creates for its first trace.
pub const QUEUES: u32 = 4;
/// Size retention of the trace topic on each broker.
pub const RETENTION_BYTES: u64 = 1 << 30;
/// Property with the queue of the message, as `topic/broker/number`.
pub const QUEUE_PROPERTY: &str = "queue";
/// Property with the name of the producer, or with the consumer group.
pub const NAME_PROPERTY: &str = "name";
/// Tags of the traces about sends. All others are about deliveries.
pub const SEND_TAGS: [&str; 3] = ["stored", "one-way", "not-sent"];
