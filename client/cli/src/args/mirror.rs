//! `mirror`.

use clap::Args;

/// `mirror`.
#[derive(Debug, Args)]
pub struct Mirror {
    /// Name servers of the RocketMQ cluster: host:port, separated by `;`
    pub from: String,
    /// Topic to copy; may be repeated [default: all except RocketMQ's system topics]
    #[arg(long = "topic", value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// Exit after copying all messages that exist at the start
    #[arg(long)]
    pub until_end: bool,
    /// Skip messages that exceed the limits of this cluster, and report each one
    #[arg(long)]
    pub skip_invalid: bool,
}
