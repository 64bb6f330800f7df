//! Arguments of `ringmq group`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use ringmq_inspect::record_format::RecordFormat;

use crate::values::{self, QueuePositionArg};

/// `group`.
#[derive(Debug, Subcommand)]
pub enum GroupVerb {
    /// List groups
    Ls {
        /// List only names that begin with this
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Create a group; consumers also create a group that does not exist
    Create(GroupSettingsArgs),
    /// Change a group's settings; omitted settings are unchanged
    #[command(mut_args(super::strip_default_from_help))]
    Alter(GroupSettingsArgs),
    /// Show a group's settings
    Settings {
        /// The group
        group: String,
    },
    /// Show a group's lag on each queue, in messages and in time
    Describe {
        /// The group
        group: String,
        /// With an SQL filter, examine at most this many messages per queue [default: 10 million]
        #[arg(long, value_name = "N")]
        at_most: Option<u64>,
        /// Explain the lag if the oldest unconsumed message is older than this
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = values::duration)]
        late_after: Duration,
    },
    /// Pop messages one by one, as an additional member of the group
    Pop(GroupPopArgs),
    /// Show a group's members, with their subscriptions and queues
    Members {
        /// The group
        group: String,
    },
    /// Reset a group's offsets, on one topic or on all topics that it consumes
    Reset(GroupResetArgs),
    /// Delete a group's offsets in a topic that it no longer consumes
    OffsetDelete {
        /// The group
        group: String,
        /// The topic
        #[arg(short, long)]
        topic: String,
    },
    /// Delete a group, its offsets and its pending retries
    Rm {
        /// The group
        group: String,
    },
}

/// `group create` and `group alter`.
#[derive(Debug, Args)]
pub struct GroupSettingsArgs {
    /// The group
    pub group: String,
    /// Whether members receive messages [default: on]
    #[arg(long, value_enum)]
    pub consume: Option<ConsumeSwitch>,
    /// Most messages a second that each broker delivers to the group; 0 means no limit [default: 0]
    #[arg(long, value_name = "MESSAGES")]
    pub max_consume_rate: Option<u32>,
    /// After this many failed attempts, a message becomes a dead letter; `default` unsets it [default:
    /// 16, and no limit for ordered delivery]
    #[arg(long, value_parser = values::max_attempts)]
    pub max_attempts: Option<u16>,
    /// Whether simple consumers and RocketMQ's gRPC consumers get the messages of a queue one at a time
    /// [default: off]
    #[arg(long, value_enum)]
    pub orderly: Option<OrderlySwitch>,
    /// Minimum invisible time for simple consumers, 1s to 12h [default: 10s]
    #[arg(long, value_parser = values::duration, value_name = "TIME")]
    pub shortest_invisible: Option<Duration>,
    /// Retry backoff after each failed attempt, as in 10s,30s,1m; the last one repeats [default:
    /// 10s,30s,1m,...,2h]
    #[arg(long, value_parser = values::duration, value_delimiter = ',', value_name = "TIMES")]
    pub retry_pauses: Vec<Duration>,
    /// Initial backoff, for exponential backoff
    #[arg(long, value_parser = values::duration, conflicts_with = "retry_pauses", requires = "retry_longest")]
    pub retry_first: Option<Duration>,
    /// Backoff multiplier, in percent: 200 doubles it
    #[arg(long, default_value = "200", value_name = "PERCENT", requires = "retry_first")]
    pub retry_factor: u32,
    /// Maximum backoff
    #[arg(long, value_parser = values::duration, requires = "retry_first")]
    pub retry_longest: Option<Duration>,
}

/// Whether a group consumes each queue in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OrderlySwitch {
    /// All topics are consumed in order
    On,
    /// Only FIFO topics are consumed in order
    Off,
}

/// Whether members of a group receive messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ConsumeSwitch {
    /// Members receive messages
    On,
    /// Members receive nothing, and can still commit
    Off,
}

/// `group pop`.
#[derive(Debug, Args)]
pub struct GroupPopArgs {
    /// The group; it is created if it does not exist
    pub group: String,
    /// The topic
    #[arg(short, long)]
    pub topic: String,
    /// Stop after this many messages
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1)]
    pub count: u64,
    /// Invisible time, after which unacknowledged messages are redelivered; 10s to 12h, or less if
    /// the group's --shortest-invisible allows it
    #[arg(long, value_name = "TIME", value_parser = values::duration, default_value = "30s")]
    pub invisible: Duration,
    /// Wait this long for the first message
    #[arg(long, value_name = "TIME", value_parser = values::duration, default_value = "1s")]
    pub wait: Duration,
    /// Acknowledge the printed messages, so that the group does not get them again
    #[arg(long)]
    pub ack: bool,
    /// Where a new group starts: first, last, -10m or 2026-01-31T12:00:00Z [default: first]
    #[arg(long, value_parser = values::queue_position, allow_hyphen_values = true)]
    pub from: Option<QueuePositionArg>,
    /// Receive only messages with these tags, as in "paid || refunded"; the others count as
    /// consumed
    #[arg(long, alias = "tag", default_value = "*")]
    pub tags: String,
    /// Receive only messages whose properties match, as in "region = 'eu' AND amount > 100"; the
    /// others count as consumed
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "tags")]
    pub sql: Option<String>,
    /// Leave messages that do not match the filter to members with other filters, instead of
    /// counting them as consumed
    #[arg(long)]
    pub keep_unwanted: bool,
    /// Format of each message: %t topic, %q queue, %o offset, %a attempt, %v body, ...
    #[arg(
        short,
        long,
        default_value = "%v\\n",
        value_parser = RecordFormat::parse,
        long_help = format!("Format of each message: {}", ringmq_inspect::record_format::PLACEHOLDERS)
    )]
    pub format: RecordFormat,
}

/// `group reset`.
#[derive(Debug, Args)]
pub struct GroupResetArgs {
    /// The group
    pub group: String,
    /// The topic [default: all topics of the group except its retry topic]
    #[arg(short, long)]
    pub topic: Option<String>,
    /// The new position: first, last, -10m, 2026-01-31T12:00:00Z or an offset
    #[arg(long, value_parser = values::queue_position, allow_hyphen_values = true)]
    pub to: QueuePositionArg,
    /// Only this queue; may be repeated
    #[arg(long = "queue", value_name = "N", requires = "topic")]
    pub queues: Vec<u32>,
    /// Only on this broker
    #[arg(long, value_name = "NAME", requires = "topic")]
    pub broker: Option<String>,
    /// Show what would happen in each queue, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}
