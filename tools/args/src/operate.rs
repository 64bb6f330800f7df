//! Arguments of `ringmq top`, `ringmq bundle` and `ringmq config`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::values;

/// `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Show one table and exit
    #[arg(long)]
    pub once: bool,
    /// Refresh interval, over which rates are calculated
    #[arg(long, default_value = "2s", value_parser = values::duration)]
    pub every: Duration,
    /// Maximum number of rows in each table
    #[arg(long, default_value_t = 10, value_name = "N")]
    pub rows: usize,
}

/// `bundle`.
#[derive(Debug, Args)]
pub struct SupportBundleArgs {
    /// The file to write [default: ringmq-bundle-TIME.tar.gz]
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Add the end of this log file; may be repeated
    #[arg(long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    /// Data directory of a broker on this host, to include checks of its disk
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// `config`.
#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Show the settings of a running broker, and where each comes from
    Show {
        /// Name of the broker
        broker: String,
        /// Names of settings [default: all]
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
        /// Show only settings that differ from the default
        #[arg(long)]
        set: bool,
    },
    /// Change settings of a running broker; the changes persist across restarts
    #[command(
        after_help = "The value `default` reverts a change. A change applies to all brokers of \
                      the replica set.\n\
                      A time needs its unit. If messages would be kept for much less time, the command asks first.\n\
                      `ringmq config show BROKER -o wide` says which settings can change while a broker runs."
    )]
    Set {
        /// Name of the broker; omit it with --cluster
        broker: String,
        /// New values, as in retention=24h
        #[arg(required_unless_present = "cluster", value_name = "KEY=VALUE", value_parser = values::property)]
        settings: Vec<(String, String)>,
        /// Set retention, retention_bytes or keep_deleted_keys for all brokers, also offline and future ones
        #[arg(long)]
        cluster: bool,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
    },
    /// Convert a RocketMQ broker.conf to ringmq-broker settings, and list keys with no equivalent
    #[cfg(target_os = "linux")]
    Import {
        /// The file
        #[arg(value_name = "broker.conf")]
        file: PathBuf,
    },
}
