//! The numbers of the fields of topics, groups and users. A request uses them to list the fields
//! that it sets, and the key of an [entry](crate::entries) begins with one. They are on disk, and
//! never change.

/// A set of fields: bit `n` stands for the field with the number `n`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FieldSet(pub u16);

impl FieldSet {
    /// Whether the field is in the set.
    pub fn has(self, field: u8) -> bool {
        self.0 >> field & 1 != 0
    }

    /// Adds a field.
    pub fn add(&mut self, field: u8) {
        self.0 |= 1 << field;
    }

    /// The set with or without a field.
    #[must_use]
    pub fn with(self, field: u8, is_in: bool) -> FieldSet {
        FieldSet(self.0 & !(1 << field) | u16::from(is_in) << field)
    }

    /// Whether `other` has all fields of this set.
    pub fn is_subset(self, other: FieldSet) -> bool {
        self.0 & !other.0 == 0
    }
}

/// Fields of `admin.Topic`.
pub mod topic {
    /// `write_queues`. As a key: the numbers of read and write queues together.
    pub const QUEUES: u8 = 0;
    /// `permission`.
    pub const PERMISSION: u8 = 1;
    /// `message_type`.
    pub const MESSAGE_TYPE: u8 = 2;
    /// `retention_ms`.
    pub const RETENTION: u8 = 3;
    /// `retention_bytes`.
    pub const RETENTION_BYTES: u8 = 4;
    /// `flush`.
    pub const FLUSH: u8 = 5;
    /// `max_send_rate`.
    pub const SEND_RATE: u8 = 6;
    /// `max_consume_rate`.
    pub const CONSUME_RATE: u8 = 7;
    /// Only in requests: `read_queues` and `closes_from`.
    pub const READ_QUEUES: u8 = 8;
    /// Only in requests: the read queues follow the write queues. Surplus ones close when they are empty.
    pub const RESIZE: u8 = 9;
    /// All fields of a topic.
    pub const ALL: super::FieldSet = super::FieldSet((1 << 10) - 1);
}

/// Fields of `admin.GroupSettings`.
pub mod group {
    /// `consume_enabled`.
    pub const CONSUME_ENABLED: u8 = 0;
    /// `max_attempts`.
    pub const MAX_ATTEMPTS: u8 = 1;
    /// The four fields of the backoff.
    pub const RETRY: u8 = 2;
    /// `note`.
    pub const NOTE: u8 = 3;
    /// `shortest_invisible_ms`.
    pub const SHORTEST_INVISIBLE: u8 = 4;
    /// `max_consume_rate`.
    pub const CONSUME_RATE: u8 = 5;
    /// `orderly`.
    pub const ORDERLY: u8 = 6;
    /// All fields of a group.
    pub const ALL: super::FieldSet = super::FieldSet((1 << 7) - 1);
}

/// Fields of `access.User`.
pub mod user {
    /// `administrator`.
    pub const ADMINISTRATOR: u8 = 0;
    /// `quotas.connections`.
    pub const CONNECTIONS: u8 = 1;
    /// `quotas.bytes_in`.
    pub const BYTES_IN: u8 = 2;
    /// `quotas.bytes_out`.
    pub const BYTES_OUT: u8 = 3;
    /// `limits.topics`.
    pub const TOPICS: u8 = 4;
    /// `limits.groups`.
    pub const GROUPS: u8 = 5;
    /// `limits.stored_bytes`.
    pub const STORED_BYTES: u8 = 6;
    /// `limits.delayed`.
    pub const DELAYED: u8 = 7;
    /// In a request: the whole list of ACL rules. As a key: one rule.
    pub const RULES: u8 = 8;
    /// Only as a key: `keys`.
    pub const PASSWORD: u8 = 9;
    /// Only as a key: one access key.
    pub const ACCESS_KEY: u8 = 10;
    /// Only as a key: `created`, unless it is 0.
    pub const CREATED: u8 = 11;
    /// All fields of a user that a request can set.
    pub const ALL: super::FieldSet = super::FieldSet((1 << 9) - 1);
}
