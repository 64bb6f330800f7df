//! Arguments of `ringmq dashboard`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::values;

/// `dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Address to listen on; any other than loopback needs --https-cert or --insecure
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST), value_name = "IP")]
    pub listen: IpAddr,
    /// Port; 0 picks a free one
    #[arg(long, default_value_t = 8082)]
    pub port: u16,
    /// Allow non-loopback addresses without authentication and TLS
    #[arg(long)]
    pub insecure: bool,
    /// Certificate file for serving HTTPS
    #[arg(long, value_name = "FILE", requires = "https_key")]
    pub https_cert: Option<PathBuf>,
    /// File with the private key of that certificate
    #[arg(long, value_name = "FILE", requires = "https_cert")]
    pub https_key: Option<PathBuf>,
    /// Allow changes to the cluster, within the permissions of the signed-in user
    #[arg(long)]
    pub writable: bool,
    /// Show visitors who have not signed in what this user may see; its password is given as for --user
    #[arg(long, value_name = "NAME")]
    pub anonymous_user: Option<String>,
    /// Sign users out after this idle time
    #[arg(long, default_value = "30m", value_parser = values::duration, value_name = "TIME")]
    pub idle: Duration,
    /// Maximum number of signed-in users; beyond it, the longest-idle session is signed out
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub sessions: usize,
    /// Path prefix of the dashboard behind a reverse proxy, as in /ringmq
    #[arg(long, default_value = "", hide_default_value = true, value_name = "PATH")]
    pub base_path: String,
    /// Host name at which browsers reach the dashboard, besides localhost; may be repeated
    #[arg(long = "host", value_name = "NAME")]
    pub hosts: Vec<String>,
    /// A group is lagging when its oldest unconsumed message is older than this
    #[arg(long, default_value = "1m", value_parser = values::duration, value_name = "TIME")]
    pub late_after: Duration,
    /// Maximum number of messages that the message browser reads for one page
    #[arg(long, default_value_t = 20_000, value_name = "N")]
    pub browse_messages: usize,
    /// Maximum size of the messages that it reads for one page
    #[arg(long, default_value = "64MiB", value_parser = values::byte_count, value_name = "SIZE")]
    pub browse_bytes: u64,
    /// Maximum time for which it reads for one page
    #[arg(long, default_value = "3s", value_parser = values::duration, value_name = "TIME")]
    pub browse_time: Duration,
    /// Maximum number of queues that it merges into one list
    #[arg(long, default_value_t = 512, value_name = "N")]
    pub browse_queues: usize,
    /// Maximum number of topics in which a key is looked up if the search names no topic
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub search_topics: usize,
    /// Maximum time for such a search
    #[arg(long, default_value = "5s", value_parser = values::duration, value_name = "TIME")]
    pub search_time: Duration,
}
