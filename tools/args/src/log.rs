//! Arguments of `ringmq log`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::values::{self, QueuePositionArg};

/// `log`.
#[derive(Debug, Subcommand)]
pub enum LogVerb {
    /// Show what each segment holds, or the restore points of a backup
    Inspect {
        /// A broker's data directory, one shard's folder in it, or the URL of a backup
        dir: PathBuf,
        /// For a URL.
        #[command(flatten)]
        access: ObjectStoreAuthArgs,
    },
    /// Verify all checksums; exits with 1 if durable data is corrupt
    Verify {
        /// A broker's data directory, one shard's folder in it, or the URL of a backup
        dir: PathBuf,
        /// For a URL.
        #[command(flatten)]
        access: ObjectStoreAuthArgs,
    },
    /// Back up a broker's data directory, even while the broker is running, or restore it
    Copy(LogBackupRestoreArgs),
    /// Move a shard of a stopped broker to a directory on another disk
    Move(MoveShardToDiskArgs),
    /// Let a stopped broker without replicas start without a lost disk
    Salvage(SalvageLostDiskArgs),
    /// Turn a stopped learner's data directory into a master's, after the first site is lost
    Promote(PromoteLearnerArgs),
    /// Compare the logs of two brokers of a replica set; exits with 1 if they differ
    Diff {
        /// Data directory of one broker, or one shard's folder in it
        first: PathBuf,
        /// Data directory or shard folder of the other broker
        second: PathBuf,
    },
    /// Repair corrupt ranges in a stopped broker's log from another broker of its replica set
    Repair {
        /// The broker's data directory
        dir: PathBuf,
        /// HOST:PORT of a running broker of the same replica set
        #[arg(long, value_name = "HOST:PORT")]
        from: String,
    },
    /// List the records of a segment; `-o wide` also lists padding and unit headers
    Dump(LogDumpArgs),
    /// List or export the messages that a replica saved before it truncated its log
    Truncated(ListTruncatedMessagesArgs),
    /// List or export the messages in a broker's trash, even while the broker is running
    Trash(LogTrashArgs),
}

/// `log trash`.
#[derive(Debug, Args)]
pub struct LogTrashArgs {
    /// A broker's data directory, or one shard's folder in it
    pub dir: PathBuf,
    /// Write the messages of this topic as JSON lines, for `topic produce --input json`
    #[arg(long, value_name = "TOPIC")]
    pub export: Option<String>,
    /// Kind of messages to export
    #[arg(long, value_enum, default_value_t, requires = "export")]
    pub kind: ExportedMessageKind,
}

/// `log truncated`.
#[derive(Debug, Args)]
pub struct ListTruncatedMessagesArgs {
    /// The replica's data directory, or a copy of the folder `truncated` in it
    pub dir: PathBuf,
    /// Only messages stored at or after this time
    #[arg(long, value_parser = values::time, allow_hyphen_values = true, value_name = "TIME")]
    pub from: Option<QueuePositionArg>,
    /// Write the messages of this topic as JSON lines, for `topic produce --input json`
    #[arg(long, value_name = "TOPIC")]
    pub export: Option<String>,
    /// Kind of messages to export
    #[arg(long, value_enum, default_value_t, requires = "export")]
    pub kind: ExportedMessageKind,
}

/// The state of a message when it was truncated or trashed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ExportedMessageKind {
    /// Messages of a queue, including those of committed transactions
    #[default]
    Normal,
    /// Delayed messages, with their delivery time as `deliver_ms`
    Delayed,
    /// Half messages, whose transactions may have been rolled back
    Half,
}

/// `log copy`.
#[derive(Debug, Args)]
pub struct LogBackupRestoreArgs {
    /// A broker's data directory, or the URL of a backup to restore
    pub from: PathBuf,
    /// A new or empty directory, that of an incomplete restore, or the URL of an incremental backup: `s3://BUCKET/PREFIX` or `file:///DIR`
    pub to: PathBuf,
    /// Keep running, and make a restore point at this interval
    #[arg(long, value_parser = values::duration, value_name = "TIME")]
    pub every: Option<Duration>,
    /// Delete the restore points that are older than this; without it, none is deleted
    #[arg(long, value_parser = duration_with_unit, value_name = "TIME")]
    pub keep: Option<Duration>,
    /// Continue a backup that was made on another host, or of another or a longer log
    #[arg(long)]
    pub take_over: bool,
    /// Restore the newest point at or before this time: -10m or 2026-01-31T12:00:00Z
    #[arg(long, value_parser = values::time, allow_hyphen_values = true, value_name = "TIME")]
    pub at: Option<QueuePositionArg>,
    /// Restore for the replica with this ID, instead of the one that was backed up
    #[arg(long, value_name = "N")]
    pub broker_id: Option<u32>,
    /// URL of another broker's backup that you restore too: fail if the two points would lose a moved queue
    #[arg(long, value_name = "URL")]
    pub with_backup: Vec<String>,
    /// Serve /metrics, /healthz and /readyz at this address
    #[arg(long, value_name = "HOST:PORT", requires = "every")]
    pub http_listen: Option<SocketAddr>,
    /// File with a bearer token that /metrics requires
    #[arg(long, value_name = "FILE", requires = "http_listen")]
    pub metrics_token_file: Option<PathBuf>,
    /// For a URL.
    #[command(flatten)]
    pub access: ObjectStoreAuthArgs,
}

/// Parses `--keep`. A bare number may be meant as days or restore points, and would delete nearly
/// all restore points.
fn duration_with_unit(text: &str) -> Result<Duration, String> {
    match text.trim().parse::<f64>() {
        Ok(_) => Err("expected a time with its unit, as in 24h or 7d".to_owned()),
        Err(_) => ringmq_units::parse_deletion_time(text),
    }
}

/// How a command reaches an object store.
#[derive(Debug, Args)]
pub struct ObjectStoreAuthArgs {
    /// Without AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, use the role of this host or pod for S3
    #[arg(long)]
    pub instance_credentials: bool,
    /// Give up after the object store has failed for this long without progress [default: 15m; with --every, up to 10s]
    #[arg(long, value_parser = values::duration, value_name = "TIME")]
    pub retry_for: Option<Duration>,
}

/// `log move`.
#[derive(Debug, Args)]
pub struct MoveShardToDiskArgs {
    /// The broker's data directory
    pub dir: PathBuf,
    /// Number of the shard
    #[arg(long, value_name = "N")]
    pub shard: u16,
    /// Directory that gets the shard's folder: one of the broker's `extra_data_dirs`, or its data directory
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
}

/// `log salvage`.
#[derive(Debug, Args)]
pub struct SalvageLostDiskArgs {
    /// The broker's data directory; a new one if that was on the lost disk
    pub dir: PathBuf,
    /// With a new data directory: all of the broker's `extra_data_dirs` that are left
    pub extra_dirs: Vec<PathBuf>,
    /// Give up the messages and offsets of the lost shards; without it, they are only named
    #[arg(long)]
    pub accept_loss: bool,
}

/// `log promote`.
#[derive(Debug, Args)]
pub struct PromoteLearnerArgs {
    /// The learner's data directory
    pub dir: PathBuf,
    /// Give up what the learner has not replicated; without it, only show up to when it is complete
    #[arg(long)]
    pub accept_loss: bool,
}

/// `log dump`.
#[derive(Debug, Args)]
pub struct LogDumpArgs {
    /// The segment: a file DIR/shard-NNNN/NUMBER.log
    pub segment: PathBuf,
    /// Start at this position of the log
    #[arg(long, value_name = "POSITION", default_value_t = 0, hide_default_value = true)]
    pub from: u64,
    /// Stop after this many lines
    #[arg(long, value_name = "N")]
    pub limit: Option<u64>,
}
