//! Arguments of `ringmq topic`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use ringmq::{MessageType, Permission};
use ringmq_inspect::record_format::RecordFormat;

use super::{FlushArg, ObjectStoreAuthArgs};
use crate::values::{self, QueuePositionArg};

/// `topic`.
#[derive(Debug, Subcommand)]
pub enum TopicVerb {
    /// Create a topic
    Create(TopicCreateOrAlterArgs),
    /// List topics
    Ls {
        /// List only names that begin with this
        #[arg(default_value = "")]
        prefix: String,
        /// Include system, retry and dead-letter topics
        #[arg(short, long, short_alias = 'i', alias = "internal")]
        all: bool,
    },
    /// Show a topic's settings, and the offsets, messages and size of each queue
    Describe {
        /// The topic
        topic: String,
    },
    /// Change a topic's settings; omitted settings are unchanged
    ///
    /// For a group's dead-letter topic (%DLQ%GROUP), only the retention can change.
    ///
    /// Added queues get no message groups. Sends of the message groups of removed queues fail,
    /// until you raise the count again. A fixed topic gets more queues with `topic grow`.
    #[command(
        mut_args(super::strip_default_from_help),
        // An existing topic cannot get it.
        mut_arg("latest_per_key", |arg| arg.hide(true))
    )]
    Alter(TopicCreateOrAlterArgs),
    /// Multiply the queues of a fixed topic
    ///
    /// Message groups change their queues, so the topic must be read-only and fully consumed.
    /// Compacted and priority topics cannot grow.
    Grow {
        /// The topic
        topic: String,
        /// Multiply the number of queues by this
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..))]
        factor: u32,
        /// Instead of a factor: the number of queues on all brokers together, a multiple of the
        /// present one
        #[arg(long, value_name = "N", conflicts_with = "factor")]
        to: Option<u32>,
    },
    /// Show which broker has which queues
    Route {
        /// The topic
        topic: String,
    },
    /// Delete a topic and its messages
    Rm {
        /// The topic
        topic: String,
        /// Offline brokers free the messages when they return, instead of keeping them in their trash
        #[arg(long)]
        no_trash: bool,
    },
    /// Bring a deleted topic back from the trash or from backups
    ///
    /// The topic gets its settings, its messages with their offsets, its delayed messages, and the
    /// offsets of its groups. The command changes nothing if the topic exists and its queues have
    /// got messages. If it is interrupted, repeat it. It needs an administrator.
    Restore(TopicRestoreArgs),
    /// Remove all messages of a topic, and keep its settings and offsets
    ///
    /// Groups skip what they had not consumed. Pending delayed messages and open transactions are
    /// still delivered, and retained MQTT messages stay. A compacted topic cannot be purged.
    Purge {
        /// The topic
        topic: String,
    },
    /// Show each queue's offsets, number of messages, and time since the last one
    Stats {
        /// The topic
        topic: String,
    },
    /// Send lines, a whole file, exported JSON or generated messages
    Produce(TopicProduceArgs),
    /// Print the messages of a topic; with --follow, new ones too
    Consume(TopicConsumeArgs),
    /// Send a message and print the reply of a consumer
    ///
    /// `topic consume TOPIC --follow --reply TEXT` is such a consumer. --timeout limits the wait.
    Request(TopicRequestArgs),
}

/// `topic request`.
#[derive(Debug, Args)]
pub struct TopicRequestArgs {
    /// The topic
    pub topic: String,
    /// Body of the message
    pub body: String,
    /// Property of the message; may be repeated
    #[arg(short = 'p', long = "property", value_name = "KEY=VALUE", value_parser = values::property)]
    pub properties: Vec<(String, String)>,
    /// Tag of the message
    #[arg(long)]
    pub tag: Option<String>,
}

/// A topic and its settings.
#[derive(Debug, Args)]
pub struct TopicCreateOrAlterArgs {
    /// The topic
    pub topic: String,
    /// The settings.
    #[command(flatten)]
    pub settings: TopicSettingsArgs,
}

/// Settings of a topic. Without an option, a new topic gets the default and an existing one keeps
/// its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct TopicSettingsArgs {
    /// Number of queues on each broker [default: 8, or 10 with --type priority]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub queues: Option<u32>,
    /// Number of queues that can be read, if more than --queues, as while a topic shrinks
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub read_queues: Option<u32>,
    /// Type of messages that the topic accepts [default: normal]
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    pub kind: Option<MessageTypeArg>,
    /// Whether the topic can be read and written [default: read-write]
    #[arg(long, value_enum)]
    pub permission: Option<PermissionArg>,
    /// Retention time, as in 72h; `broker` means the broker's setting [default: broker]
    #[arg(long, value_parser = values::retention)]
    pub retention: Option<Duration>,
    /// Retention size, as in 10GiB [default: the broker's setting]
    #[arg(long, value_parser = values::byte_count)]
    pub retention_bytes: Option<u64>,
    /// Acknowledge messages once they are durable (sync) or before they are flushed (async)
    /// [default: the broker's setting]
    #[arg(long, value_enum)]
    pub flush: Option<FlushArg>,
    /// Most messages a second that each broker accepts for the topic; 0 means no limit [default: 0]
    #[arg(long, value_name = "MESSAGES")]
    pub max_send_rate: Option<u32>,
    /// Most messages a second that each broker delivers from the topic, to all consumers together; 0
    /// means no limit [default: 0]
    #[arg(long, value_name = "MESSAGES")]
    pub max_consume_rate: Option<u32>,
    /// Make it a compacted topic: keep the latest message of each key forever
    #[arg(long)]
    pub latest_per_key: bool,
    /// Keep each message group and key in its queue when brokers are added, drained or offline;
    /// cannot be undone. New FIFO and compacted topics are fixed without it
    #[arg(long)]
    pub fixed: bool,
    /// Only on this broker; may be repeated [default: all brokers]
    #[arg(long = "broker", value_name = "BROKER")]
    pub brokers: Vec<String>,
}

/// Types of messages that a topic takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MessageTypeArg {
    /// Messages of every type
    Unspecified,
    /// Ordinary messages
    Normal,
    /// Messages with a message group, in order
    Fifo,
    /// Messages with a delivery time
    Delay,
    /// Transactional messages
    Transaction,
    /// Ordinary messages, in one queue for each priority; simple consumers get the highest first
    Priority,
}

impl From<MessageTypeArg> for MessageType {
    fn from(kind: MessageTypeArg) -> MessageType {
        match kind {
            MessageTypeArg::Unspecified => MessageType::Unspecified,
            MessageTypeArg::Normal => MessageType::Normal,
            MessageTypeArg::Fifo => MessageType::Fifo,
            MessageTypeArg::Delay => MessageType::Delay,
            MessageTypeArg::Transaction => MessageType::Transaction,
            MessageTypeArg::Priority => MessageType::Priority,
        }
    }
}

/// Whether a topic can be read and written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PermissionArg {
    /// Neither read nor write
    None,
    /// Read only, to drain the topic
    Read,
    /// Write only
    Write,
    /// Read and write
    ReadWrite,
}

impl From<PermissionArg> for Permission {
    fn from(permission: PermissionArg) -> Permission {
        match permission {
            PermissionArg::None => Permission::None,
            PermissionArg::Read => Permission::Read,
            PermissionArg::Write => Permission::Write,
            PermissionArg::ReadWrite => Permission::ReadWrite,
        }
    }
}

/// How `topic produce` divides its input into messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    /// Each line is a message
    Lines,
    /// The whole input is one message, byte for byte
    Whole,
    /// Each line is a message in JSON, as `topic consume -o json` and `dlq export` write it
    Json,
}

/// `topic produce`.
#[derive(Debug, Args)]
pub struct TopicProduceArgs {
    /// The topic
    pub topic: String,
    /// Read this file instead of stdin
    #[arg(long, value_name = "PATH", conflicts_with_all = ["count", "size"])]
    pub file: Option<PathBuf>,
    /// How the input is divided into messages
    #[arg(long, value_enum, default_value_t = InputFormat::Lines, value_name = "FORM", conflicts_with = "count")]
    pub input: InputFormat,
    /// Each line is a key, this separator, and the body; \t is a tab
    #[arg(short = 'K', long, value_name = "TEXT", value_parser = values::separator, conflicts_with = "count")]
    pub key_separator: Option<String>,
    /// Skip empty lines, instead of sending empty messages
    #[arg(long, conflicts_with = "count")]
    pub skip_empty: bool,
    /// Allow empty messages, which delete their key from a compacted topic
    #[arg(short = 'Z', long, alias = "tombstones")]
    pub tombstone: bool,
    /// Write lines that are not stored, and the unread rest of the input, to this new file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["count", "size"])]
    pub failed: Option<PathBuf>,
    /// Keep the byte-order mark and the carriage returns of text that was saved on Windows
    #[arg(long, conflicts_with_all = ["count", "size"])]
    pub raw: bool,
    /// Send this many generated messages instead of reading lines
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Size of each generated message [default: 1KiB]
    #[arg(long, value_name = "BYTES", requires = "count", value_parser = values::byte_count)]
    pub size: Option<u64>,
    /// Property of every message; may be repeated
    #[arg(short = 'p', long = "property", value_name = "KEY=VALUE", value_parser = values::property)]
    pub properties: Vec<(String, String)>,
    /// Tag of every message
    #[arg(long)]
    pub tag: Option<String>,
    /// Key of every message, for lookups; may be repeated. For order, use --group
    #[arg(short = 'k', long = "key", value_name = "KEY")]
    pub keys: Vec<String>,
    /// Message group of every message: all go to one queue, in order
    #[arg(long)]
    pub group: Option<String>,
    /// Acknowledge messages once they are durable (sync) or before they are flushed (async)
    /// [default: the topic's setting]
    #[arg(long, value_enum)]
    pub flush: Option<FlushArg>,
    /// Deliver each message this long after it is sent, as in 90s or 7d; `timer ls` lists the
    /// waiting ones
    #[arg(long, value_parser = values::duration, value_name = "TIME", allow_hyphen_values = true)]
    pub delay: Option<std::time::Duration>,
    /// Priority of every message in a priority topic, from 0 (the lowest) on
    #[arg(long)]
    pub priority: Option<u32>,
    /// Trace every message, for `message trace`
    #[arg(long)]
    pub trace: bool,
}

/// `topic consume`.
#[derive(Debug, Args)]
pub struct TopicConsumeArgs {
    /// The topic
    pub topic: String,
    /// Format of each message: %t topic, %q queue, %o offset, %k keys, %v body, ...
    #[arg(
        short,
        long,
        default_value = "%v\\n",
        value_parser = RecordFormat::parse,
        long_help = format!("Format of each message: {}", ringmq_inspect::record_format::PLACEHOLDERS)
    )]
    pub format: RecordFormat,
    /// Where to start: first, last, -10m, 2026-01-31T12:00:00Z or an offset [default: first; with
    /// --follow, last]
    #[arg(long, value_parser = values::queue_position, allow_hyphen_values = true)]
    pub from: Option<QueuePositionArg>,
    /// Print only the newest N messages of the topic that match the filter, the oldest of them
    /// first
    #[arg(
        long,
        alias = "tail",
        value_name = "N",
        conflicts_with_all = ["from", "group", "count", "reply"]
    )]
    pub last: Option<u64>,
    /// Stop before this time or offset: -10m, 2026-01-31T12:00:00Z or an offset
    #[arg(
        long,
        value_parser = values::queue_position,
        allow_hyphen_values = true,
        conflicts_with = "follow"
    )]
    pub until: Option<QueuePositionArg>,
    /// Read only this queue; may be repeated
    #[arg(long = "queue", value_name = "N", value_delimiter = ',', conflicts_with = "group")]
    pub queues: Vec<u32>,
    /// Read only the queues of this broker
    #[arg(long, value_name = "NAME", conflicts_with = "group")]
    pub broker: Option<String>,
    /// Keep printing new messages until interrupted
    #[arg(long)]
    pub follow: bool,
    /// Read as a member of this group and commit what is printed; without this option, no group is
    /// affected
    #[arg(short, long)]
    pub group: Option<String>,
    /// Print only messages with these tags, as in "paid || refunded"; with --group, the others
    /// count as consumed
    #[arg(long, alias = "tag", default_value = "*")]
    pub tags: String,
    /// Print only messages whose properties match, as in "region = 'eu' AND amount > 100"; with
    /// --group, the others count as consumed
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "tags")]
    pub sql: Option<String>,
    /// Stop after this many messages
    #[arg(short = 'n', long, short_alias = 'c', alias = "num", value_name = "N")]
    pub count: Option<u64>,
    /// Reply with this text to each message whose producer waits for a reply, as `topic request`
    /// does
    #[arg(long, value_name = "TEXT")]
    pub reply: Option<String>,
    /// Trace every delivery, for `message trace`
    #[arg(long)]
    pub trace: bool,
}

/// `topic restore`.
#[derive(Debug, Args)]
pub struct TopicRestoreArgs {
    /// The topic
    #[arg(required_unless_present = "all_topics")]
    pub topic: Option<String>,
    /// With --append: all topics that the backups have
    #[arg(long, requires = "append", conflicts_with = "topic")]
    pub all_topics: bool,
    /// Instead of the trash: a copy of a broker's data directory, or the URL of its backup; once for each broker
    #[arg(long, value_name = "DIR|URL")]
    pub from: Vec<PathBuf>,
    /// Only from the trash of this broker
    #[arg(long, value_name = "NAME", conflicts_with = "from")]
    pub broker: Option<String>,
    /// For a URL: the newest restore point at or before this time: -10m or 2026-01-31T12:00:00Z
    #[arg(long, value_parser = values::time, allow_hyphen_values = true, value_name = "TIME", requires = "from")]
    pub at: Option<QueuePositionArg>,
    /// For a URL: where the restore point is kept while the command runs [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "from")]
    pub download_dir: Option<PathBuf>,
    /// Add the messages to those that the topic has, with new offsets, so that groups consume them
    #[arg(long, requires = "from")]
    pub append: bool,
    /// Leave out queues without a source, corrupt messages, and those of open transactions
    #[arg(long)]
    pub accept_loss: bool,
    /// For a URL.
    #[command(flatten)]
    pub access: ObjectStoreAuthArgs,
}
