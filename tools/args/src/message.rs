//! Arguments of `ringmq message`.

use clap::{Args, Subcommand};
use ringmq::MessageRef;
use ringmq_inspect::record_format::RecordFormat;

use crate::values::{self, QueuePositionArg};

/// `message`.
#[derive(Debug, Subcommand)]
pub enum MessageVerb {
    /// Show one message
    Get(MessageGetArgs),
    /// Show the trace of a message: when it was sent, stored and delivered, and with which result
    #[command(after_help = "Clients trace messages only if tracing is on: \
                      ClientBuilder::trace(0.01) in an application,
\
                      or --trace for `topic produce` and `topic consume`.")]
    Trace {
        /// Id of the message, or its stored id as in broker-a/0003-00000000000a1b2c
        #[arg(value_parser = values::message_id)]
        id: MessageRef,
    },
    /// Show a topic's messages with a certain key, the newest first
    Find(MessageFindArgs),
    /// Resend a message to its original topic, with the same id
    Resend {
        /// Id of the message, or its stored id as in broker-a/0003-00000000000a1b2c
        #[arg(value_parser = values::message_id)]
        id: MessageRef,
    },
    /// Print the messages of one queue in order; no group is affected
    Print(MessagePrintArgs),
}

/// `message print`.
#[derive(Debug, Args)]
pub struct MessagePrintArgs {
    /// The topic
    #[arg(short, long)]
    pub topic: String,
    /// The queue
    #[arg(long, value_name = "N")]
    pub queue: u32,
    /// The broker, if several have this queue
    #[arg(long, value_name = "NAME")]
    pub broker: Option<String>,
    /// Where to start: first, last, -10m, 2026-01-31T12:00:00Z or an offset
    #[arg(long, default_value = "first", value_parser = values::queue_position, allow_hyphen_values = true)]
    pub from: QueuePositionArg,
    /// Print at most this many messages
    #[arg(short = 'n', long, default_value = "32", value_name = "N")]
    pub count: u64,
    /// Format of each message, as for `topic consume` [default: a table]
    #[arg(short, long, value_parser = RecordFormat::parse)]
    pub format: Option<RecordFormat>,
}

/// `message get`.
#[derive(Debug, Args)]
pub struct MessageGetArgs {
    /// Id of the message, or its stored id as in broker-a/0003-00000000000a1b2c
    #[arg(value_parser = values::message_id)]
    pub id: MessageRef,
    /// Look only for messages of this topic, on the brokers that have it
    #[arg(short, long)]
    pub topic: Option<String>,
    /// Format, as for `topic consume` [default: everything about the message]
    #[arg(short, long, value_parser = RecordFormat::parse)]
    pub format: Option<RecordFormat>,
}

/// `message find`.
#[derive(Debug, Args)]
pub struct MessageFindArgs {
    /// The topic
    #[arg(short, long)]
    pub topic: String,
    /// One of the keys of the message
    #[arg(short, long)]
    pub key: String,
    /// Only messages stored at or after this time: -10m or 2026-01-31T12:00:00Z
    #[arg(long, value_parser = values::time, allow_hyphen_values = true, value_name = "TIME")]
    pub from: Option<QueuePositionArg>,
    /// Only messages stored before this time
    #[arg(long, value_parser = values::time, allow_hyphen_values = true, value_name = "TIME")]
    pub until: Option<QueuePositionArg>,
    /// Maximum number of messages to show, the newest ones
    #[arg(long, default_value = "32", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub max: u32,
    /// Format of each message, as for `topic consume` [default: a table]
    #[arg(short, long, value_parser = RecordFormat::parse)]
    pub format: Option<RecordFormat>,
}
