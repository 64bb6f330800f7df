//! Arguments of `ringmq trash`.

use clap::Subcommand;

/// `trash`.
#[derive(Debug, Subcommand)]
pub enum TrashVerb {
    /// List the trash of all brokers; `ringmq topic restore` brings a topic back
    Ls {
        /// List only the topic or group of this name
        name: Option<String>,
    },
    /// Permanently remove a topic or group from the trash
    Rm {
        /// The topic or group
        name: String,
        /// NAME is a consumer group
        #[arg(long)]
        group: bool,
        /// Only on this broker
        #[arg(long, value_name = "NAME")]
        broker: Option<String>,
    },
}
