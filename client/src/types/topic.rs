//! The settings with which a topic is created or changed.

use ringmq_schema::field_ids::{FieldSet, topic as field};
use std::fmt;
use std::time::Duration;

/// When a broker acknowledges a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Flush {
    /// As the topic is set, or as the broker is set if the topic has no setting of its own.
    #[default]
    Default,
    /// When the message survives a power loss.
    Sync,
    /// Before the message is flushed to disk. It survives a crash of the broker, but a power loss
    /// may take the last 500 ms.
    Async,
}

impl Flush {
    pub(crate) fn code(self) -> u8 {
        match self {
            Flush::Default => 0,
            Flush::Sync => 1,
            Flush::Async => 2,
        }
    }

    pub(crate) fn from_code(code: u8) -> Flush {
        match code {
            1 => Flush::Sync,
            2 => Flush::Async,
            _ => Flush::Default,
        }
    }
}

/// Type of the messages that a topic accepts. The broker rejects others with an error of kind
/// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum MessageType {
    /// Messages of every type.
    Unspecified,
    /// Messages without a delivery time. They may have a message group.
    #[default]
    Normal,
    /// Messages with a message group, and without a delivery time.
    Fifo,
    /// Messages with a delivery time; see
    /// [`Message::deliver_after`](crate::Message::deliver_after).
    Delay,
    /// Messages of transactions, without a delivery time.
    Transaction,
    /// Messages without a delivery time, in one queue for each [priority](crate::Message::priority).
    /// Simple consumers get those with the highest priority first.
    Priority,
}

impl MessageType {
    pub(crate) fn from_code(code: u8) -> MessageType {
        match code {
            1 => MessageType::Normal,
            2 => MessageType::Fifo,
            3 => MessageType::Delay,
            4 => MessageType::Transaction,
            5 => MessageType::Priority,
            _ => MessageType::Unspecified,
        }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            MessageType::Unspecified => 0,
            MessageType::Normal => 1,
            MessageType::Fifo => 2,
            MessageType::Delay => 3,
            MessageType::Transaction => 4,
            MessageType::Priority => 5,
        }
    }
}

impl fmt::Display for MessageType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MessageType::Unspecified => "unspecified",
            MessageType::Normal => "normal",
            MessageType::Fifo => "fifo",
            MessageType::Delay => "delay",
            MessageType::Transaction => "transaction",
            MessageType::Priority => "priority",
        })
    }
}

/// Permissions of clients on a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Permission {
    /// Neither read nor write.
    None,
    /// Write only.
    Write,
    /// Read only.
    Read,
    /// Read and write.
    #[default]
    ReadWrite,
}

impl Permission {
    pub(crate) fn from_code(code: u8) -> Permission {
        match (code & 4 != 0, code & 2 != 0) {
            (true, true) => Permission::ReadWrite,
            (true, false) => Permission::Read,
            (false, true) => Permission::Write,
            (false, false) => Permission::None,
        }
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            Permission::None => 0,
            Permission::Write => 2,
            Permission::Read => 4,
            Permission::ReadWrite => 6,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Permission::None => "-",
            Permission::Write => "W",
            Permission::Read => "R",
            Permission::ReadWrite => "RW",
        })
    }
}

/// Settings of a topic. Those whose method you call are *named*: see
/// [`update_topic`](crate::Admin::update_topic).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct TopicSpec {
    pub(crate) name: String,
    pub(crate) read_queues: u32,
    pub(crate) write_queues: u32,
    pub(crate) permission: Permission,
    pub(crate) message_type: MessageType,
    pub(crate) retention: Option<Duration>,
    pub(crate) retention_bytes: u64,
    pub(crate) flush: Flush,
    pub(crate) first_closed_queue: u32,
    pub(crate) latest_per_key: bool,
    pub(crate) max_send_rate: Option<u32>,
    pub(crate) max_consume_rate: Option<u32>,
    pub(crate) brokers: Vec<String>,
    pub(crate) explicit_fields: FieldSet,
}

impl TopicSpec {
    /// A topic with 8 queues on every broker.
    pub fn new(name: impl Into<String>) -> TopicSpec {
        TopicSpec {
            name: name.into(),
            read_queues: ringmq_schema::limits::QUEUES_DEFAULT,
            write_queues: ringmq_schema::limits::QUEUES_DEFAULT,
            permission: Permission::default(),
            message_type: MessageType::default(),
            retention: None,
            retention_bytes: 0,
            flush: Flush::Default,
            first_closed_queue: 0,
            latest_per_key: false,
            max_send_rate: None,
            max_consume_rate: None,
            brokers: Vec::new(),
            explicit_fields: FieldSet::default(),
        }
    }

    /// Reduces the topic to this many queues on each broker. The other queues accept no more
    /// messages, so sends of their message groups fail. They can be read until their messages have expired.
    pub fn shrink_to(mut self, queues: u32) -> TopicSpec {
        self.write_queues = queues;
        self.first_closed_queue = queues;
        self.explicit_fields.add(field::RESIZE);
        self
    }

    /// Number of queues on each broker.
    pub fn queues(mut self, queues: u32) -> TopicSpec {
        self.read_queues = queues;
        self.write_queues = queues;
        self.explicit_fields.add(field::RESIZE);
        self
    }

    /// Number of readable queues on each broker.
    pub fn read_queues(mut self, queues: u32) -> TopicSpec {
        self.read_queues = queues;
        self.mark_queue_count_explicit(field::READ_QUEUES)
    }

    /// Number of queues on each broker that accept messages.
    pub fn write_queues(mut self, queues: u32) -> TopicSpec {
        self.write_queues = queues;
        self.mark_queue_count_explicit(field::QUEUES)
    }

    /// Marks a queue count as named. After [`TopicSpec::queues`], a single count makes both counts
    /// exact.
    fn mark_queue_count_explicit(mut self, count_field: u8) -> TopicSpec {
        if self.explicit_fields.has(field::RESIZE) && self.first_closed_queue == 0 {
            self.explicit_fields = self.explicit_fields.with(field::RESIZE, false);
            self.explicit_fields.add(field::QUEUES);
            self.explicit_fields.add(field::READ_QUEUES);
        }
        self.explicit_fields.add(count_field);
        self
    }

    /// Permissions of clients.
    pub fn permission(mut self, permission: Permission) -> TopicSpec {
        self.permission = permission;
        self.explicit_fields.add(field::PERMISSION);
        self
    }

    /// Type of the messages that the topic accepts.
    pub fn message_type(mut self, message_type: MessageType) -> TopicSpec {
        self.message_type = message_type;
        self.explicit_fields.add(field::MESSAGE_TYPE);
        self
    }

    /// How long messages are kept. Default, or zero: the broker's setting.
    pub fn retention(mut self, retention: Duration) -> TopicSpec {
        self.retention = Some(retention);
        self.explicit_fields.add(field::RETENTION);
        self
    }

    /// How many bytes of messages are kept. Default: the broker's setting.
    pub fn retention_bytes(mut self, bytes: u64) -> TopicSpec {
        self.retention_bytes = bytes;
        self.explicit_fields.add(field::RETENTION_BYTES);
        self
    }

    /// The flush mode of messages that have no [`flush`](crate::Message::flush) of their own.
    /// Default: the broker's setting.
    pub fn flush(mut self, flush: Flush) -> TopicSpec {
        self.flush = flush;
        self.explicit_fields.add(field::FLUSH);
        self
    }

    /// Makes this a compacted topic, which keeps the newest message of each key indefinitely: a
    /// consumer that reads it from the beginning gets the newest message of every key. A message's
    /// key is its first [`key`](crate::Message::key), and a message without a key is rejected. A
    /// message with an empty body is a tombstone, which deletes its key.
    ///
    /// All messages of a key are in one queue, unless the application names a queue or a
    /// [`Message::group`](crate::Message::group). [`alter_topic`](crate::Admin::alter_topic) cannot
    /// change this setting.
    pub fn latest_per_key(mut self) -> TopicSpec {
        self.latest_per_key = true;
        self
    }

    /// Maximum messages per second that each broker accepts for the topic; 0 removes the limit.
    /// Beyond it, sends wait until their timeout. Default: an existing topic keeps its limit.
    pub fn max_send_rate(mut self, messages: u32) -> TopicSpec {
        self.max_send_rate = Some(messages);
        self
    }

    /// Maximum messages per second that each broker delivers from the topic, to all consumers
    /// together; 0 removes the limit. Default: an existing topic keeps its limit.
    pub fn max_consume_rate(mut self, messages: u32) -> TopicSpec {
        self.max_consume_rate = Some(messages);
        self
    }

    /// Places the topic only on this broker, and on others that you name like this.
    pub fn on_broker(mut self, broker: impl Into<String>) -> TopicSpec {
        self.brokers.push(broker.into());
        self
    }
}

/// Number and placement of the queues of a topic that is created automatically by a send.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AutoCreateQueues {
    OnEachBroker(u32),
    /// All queues are on one broker, and the topic is fixed.
    OnOneBroker(u32),
}
