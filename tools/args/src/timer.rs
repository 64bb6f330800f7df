//! Arguments of `ringmq timer`.

use clap::{Args, Subcommand};
use ringmq::RecallHandle;

use crate::values;

/// `timer`.
#[derive(Debug, Subcommand)]
pub enum TimerVerb {
    /// List pending delayed messages, in order of delivery time
    Ls(TimerListArgs),
    /// Recall delayed messages before they are delivered
    Recall(TimerRecallArgs),
}

/// `timer ls`.
#[derive(Debug, Args)]
pub struct TimerListArgs {
    /// List only messages of this topic
    #[arg(long)]
    pub topic: Option<String>,
    /// Maximum number of messages to show, the earliest due
    #[arg(long, default_value = "100", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub max: u32,
}

/// `timer recall`.
#[derive(Debug, Args)]
pub struct TimerRecallArgs {
    /// Handle of a message, from `timer ls` or from the receipt of the send
    #[arg(required = true, value_name = "HANDLE", value_parser = values::recall_handle)]
    pub handles: Vec<RecallHandle>,
}
