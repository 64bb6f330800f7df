//! Arguments of `ringmq dlq`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

/// `dlq`.
#[derive(Debug, Subcommand)]
pub enum DlqVerb {
    /// List the groups that have dead letters, with the number of unhandled ones
    Ls,
    /// Show a group's dead letters: where each came from, its attempts, and its last error
    Show(DlqShowArgs),
    /// Redeliver dead letters to their group alone, each once, and mark them as handled
    ///
    /// A message gets all its attempts again. If it fails them, it becomes a new dead letter.
    Retry(DlqSelectionArgs),
    /// Discard dead letters: mark them as handled without redelivering them
    Rm(DlqSelectionArgs),
    /// Resend dead letters to their original topic, where every consumer group gets them again
    ///
    /// They stay unhandled, so a second run sends them again. `dlq retry` has neither effect.
    Resend(DlqSelectionArgs),
    /// Write a group's dead letters as JSON, one per line
    Export(DlqExportArgs),
}

/// `dlq show`.
#[derive(Debug, Args)]
pub struct DlqShowArgs {
    /// The group
    pub group: String,
    /// Maximum number of dead letters to show, the newest ones
    #[arg(long, default_value = "32", value_name = "N")]
    pub max: usize,
    /// Include dead letters that were retried or discarded
    #[arg(long)]
    pub include_handled: bool,
}

/// `dlq retry`, `dlq rm` and `dlq resend`.
#[derive(Debug, Args)]
pub struct DlqSelectionArgs {
    /// The group
    pub group: String,
    /// Unique ids of the messages, if not --all
    #[arg(value_name = "ID", conflicts_with = "all")]
    pub ids: Vec<String>,
    /// All unhandled dead letters of the group
    #[arg(long)]
    pub all: bool,
}

/// `dlq export`.
#[derive(Debug, Args)]
pub struct DlqExportArgs {
    /// The group
    pub group: String,
    /// Write to this new file [default: stdout]
    #[arg(long, value_name = "PATH")]
    pub file: Option<PathBuf>,
    /// Include dead letters that were retried or discarded
    #[arg(long)]
    pub include_handled: bool,
}
