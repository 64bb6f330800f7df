//! `mirror`.

use clap::Args;

/// `mirror`.
#[derive(Debug, Args)]
pub struct Mirror {
    /// Name servers of the RocketMQ cluster: host:port, separated by `;`
    pub from: String,
    /// Topic to copy; may be repeated. Without it: all, but those that RocketMQ keeps for itself
    #[arg(long = "topic", value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// End when everything is copied that is there at the start
    #[arg(long)]
    pub until_end: bool,
    /// Leave out messages that are beyond the limits of this cluster, and name each
    #[arg(long)]
    pub skip_invalid: bool,
}
