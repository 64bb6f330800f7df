//! `dlq`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use ringmq::MessageId;
use std::convert::Infallible;

/// `dlq`.
#[derive(Debug, Subcommand)]
pub enum DlqVerb {
    /// List the groups that have dead letters, with their counts
    Ls,
    /// Show a group's dead letters: where each came from, its attempts, and its last error
    Show(Show),
    /// Resend dead letters to their original topic; they also stay in the dead-letter topic
    Resend(Resend),
    /// Write a group's dead letters as JSON, one per line
    Export(Export),
}

/// `dlq show`.
#[derive(Debug, Args)]
pub struct Show {
    /// The group
    pub group: String,
    /// Maximum number of dead letters to show, the newest ones
    #[arg(long, default_value = "32", value_name = "N")]
    pub max: usize,
}

/// `dlq resend`.
#[derive(Debug, Args)]
pub struct Resend {
    /// The group
    pub group: String,
    /// Unique ids of the messages, if not --all
    #[arg(value_name = "ID", conflicts_with = "all", value_parser = |id: &str| Ok::<_, Infallible>(MessageId::of(id)))]
    pub ids: Vec<MessageId>,
    /// Send all dead letters that the group has now
    #[arg(long)]
    pub all: bool,
}

/// `dlq export`.
#[derive(Debug, Args)]
pub struct Export {
    /// The group
    pub group: String,
    /// Write to this new file [default: stdout]
    #[arg(long, value_name = "PATH")]
    pub file: Option<PathBuf>,
}
