//! Arguments of `ringmq cluster clients`.

use clap::Args;

/// `cluster clients`.
#[derive(Debug, Args)]
pub struct ClusterClientsArgs {
    /// Only clients that consume this topic
    #[arg(long)]
    pub topic: Option<String>,
    /// Only clients with consumers or producers in this group
    #[arg(long)]
    pub group: Option<String>,
    /// Only clients that are connected to this broker
    #[arg(long, value_name = "NAME")]
    pub broker: Option<String>,
    /// Maximum number of clients to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
}
