//! Status codes of responses, and how a client may retry after each.
//!
//! The `status` of a frame is one of these. 0 is success. All others come with a `Refusal` table,
//! which has a human-readable message.

/// How a client may retry a rejected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The same request will be rejected again.
    Never,
    /// The same request may succeed on this server after a backoff.
    Here,
    /// Another broker may accept the request immediately; this one after a backoff.
    Elsewhere,
    /// The request may succeed after the client has refreshed its route or assignment.
    AfterRefresh,
}

macro_rules! status {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $retry:ident;)*) => {
        /// Status code of a response.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u16)]
        #[non_exhaustive]
        pub enum Status { $($(#[$doc])* $name = $code,)* }

        impl Status {
            /// Every status, in the order of the codes.
            pub const ALL: &'static [Status] = &[$(Status::$name,)*];

            /// Returns the status with this code. Unknown codes, of a newer peer, are `Internal`.
            pub fn from_code(code: u16) -> Status {
                match code { $($code => Status::$name,)* _ => Status::Internal }
            }

            /// Returns the name as in the documentation.
            pub fn name(self) -> &'static str {
                match self { $(Status::$name => stringify!($name),)* }
            }

            /// Returns how a client may retry.
            pub fn retry(self) -> Retry {
                match self { $(Status::$name => Retry::$retry,)* }
            }
        }
    };
}

status! {
    /// The request succeeded.
    Ok = 0, Never;
    // 1..: the request itself.
    /// The frame cannot be read: magic, version, checksum or lengths are wrong. The connection
    /// closes.
    BadFrame = 1, Never;
    /// The frame is longer than the server allows. The connection closes.
    FrameTooLarge = 2, Never;
    /// The table is malformed, or a field is missing or out of range.
    BadRequest = 3, Never;
    /// There is no such opcode.
    UnknownOpcode = 4, Never;
    /// The opcode is known, but this server does not serve it in this version or role.
    Unsupported = 5, Never;
    /// Client and server have no protocol version in common.
    VersionMismatch = 6, Never;
    /// A request came before `Hello`.
    HelloRequired = 7, Never;
    /// The request belongs to another shard, named in the error response.
    WrongShard = 8, AfterRefresh;
    // 20..: authentication and permissions.
    /// Authentication is needed or failed.
    Unauthenticated = 20, Never;
    /// The user may not do this.
    Denied = 21, Never;
    // 30..: topics, queues, groups.
    /// The name is invalid.
    BadName = 30, Never;
    /// This broker has no topic with that name or id.
    UnknownTopic = 31, AfterRefresh;
    /// The topic has no queue with that number on this broker.
    UnknownQueue = 32, AfterRefresh;
    /// This broker has no group with that name or id.
    UnknownGroup = 33, AfterRefresh;
    /// A topic with that name exists with other settings.
    TopicExists = 34, Never;
    /// The topic accepts no messages: its permission forbids writes, or the broker is drained.
    NotWritable = 35, Elsewhere;
    /// The topic cannot be read: its permission forbids reads, or the group's consumption is
    /// switched off.
    NotReadable = 36, Never;
    /// A limit on topics, queues, groups or members is reached.
    TooMany = 37, Never;
    /// The topic accepts messages of another type.
    WrongMessageType = 38, Never;
    /// A group with that name exists with other settings.
    GroupExists = 39, Never;
    // 50..: messages.
    /// The body, the properties or the batch are larger than allowed.
    MessageTooLarge = 50, Never;
    /// A record in the batch is malformed.
    BadRecord = 51, Never;
    /// A record's payload does not match the checksum in its header.
    BadChecksum = 52, Here;
    /// A batch of an idempotent producer is older than the deduplication window: it may already be
    /// stored.
    OutOfSequence = 53, Never;
    // 60..: state of the broker.
    /// The server is overloaded, or the request waited too long. The error response says when to
    /// retry.
    Busy = 60, Elsewhere;
    /// The disk has too little free space. Messages are rejected until there is more.
    DiskFull = 61, Elsewhere;
    /// The shard stopped writing after a disk error.
    ShardFailed = 62, Elsewhere;
    /// The broker is starting or stopping.
    NotReady = 63, Elsewhere;
    /// This broker is a slave.
    NotMaster = 64, AfterRefresh;
    /// The connection has reached its limit of requests in flight.
    TooManyInFlight = 65, Here;
    /// The broker has reached its limit of connections.
    TooManyConnections = 66, Elsewhere;
    // 70..: stored, but not flushed or replicated as requested.
    /// The message is stored, but was not confirmed to be durable in time.
    FlushDiskTimeout = 70, Never;
    /// The message is stored, but no slave confirmed it in time.
    FlushSlaveTimeout = 71, Never;
    /// The message is stored, but there is no slave to replicate it.
    SlaveNotAvailable = 72, Never;
    // 80..: consuming.
    /// The offset is outside of the stored messages. The error response names the bounds.
    OffsetOutOfRange = 80, Never;
    /// Another member owns the queue, or the generation is outdated.
    Fenced = 81, AfterRefresh;
    /// Members of the group have different subscriptions.
    SubscriptionMismatch = 82, Never;
    /// The filter expression cannot be parsed.
    BadFilter = 83, Never;
    /// The receipt handle is outdated or belongs to another message.
    BadReceipt = 84, Never;
    /// The range is corrupt on disk.
    Corrupt = 85, Never;
    /// Reading the range from disk failed.
    ReadFailed = 86, Here;
    /// The broker does not know the member, which must join first.
    UnknownMember = 87, AfterRefresh;
    /// The group's offset in this queue was reset, and the consumer has not yet resumed from it.
    WasReset = 88, Never;
    // 90..
    /// Nothing has that id.
    NotFound = 90, Never;
    /// The epoch or position of a replica does not match.
    EpochMismatch = 91, Never;
    /// A bug in the server. The message says where.
    Internal = 99, Here;
}

impl Status {
    /// Returns the code on the wire.
    pub fn code(self) -> u16 {
        self as u16
    }

    /// Whether the same request may succeed later, here or elsewhere.
    pub fn is_retryable(self) -> bool {
        self.retry() != Retry::Never
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_unique_and_round_trip() {
        for pair in Status::ALL.windows(2) {
            assert!(pair[0].code() < pair[1].code(), "{} before {}", pair[0], pair[1]);
        }
        for status in Status::ALL {
            assert_eq!(Status::from_code(status.code()), *status);
        }
        assert_eq!(Status::from_code(60_000), Status::Internal);
    }
}
