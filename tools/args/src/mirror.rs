//! Arguments of `ringmq mirror`.

use crate::values;
use clap::{Args, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// `mirror`.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct MirrorArgs {
    /// What to do instead of copying.
    #[command(subcommand)]
    pub verb: Option<MirrorVerb>,
    /// Name servers of the RocketMQ cluster: host:port, separated by `;`
    #[arg(required = true)]
    pub from: Option<String>,
    /// Exit after copying everything that exists at the start
    #[arg(long)]
    pub until_end: bool,
    /// Skip messages that exceed the limits of this cluster, and report each one
    #[arg(long)]
    pub skip_invalid: bool,
    /// Exit when a server has been unreachable for this long [default: never, or 1m with --until-end]
    #[arg(long, value_parser = values::duration, value_name = "TIME")]
    pub max_outage: Option<Duration>,
    /// Copy the retries of a group that has had no consumer in either cluster for this long
    #[arg(long, value_parser = values::duration, value_name = "TIME", default_value = "1m")]
    pub idle_group: Duration,
    /// Serve /metrics, /healthz and /readyz at this address
    #[arg(long, value_name = "HOST:PORT")]
    pub http_listen: Option<SocketAddr>,
    /// File with a bearer token that /metrics requires
    #[arg(long, value_name = "FILE", requires = "http_listen")]
    pub metrics_token_file: Option<PathBuf>,
    /// What is read, and how.
    #[command(flatten)]
    pub source: MirrorSourceArgs,
}

/// The verbs of `mirror`.
#[derive(Debug, Subcommand)]
pub enum MirrorVerb {
    /// Compare both clusters; exit with 0 only if the next step is safe
    ///
    /// Compares the ID and body of every message, and the offsets of every group. Reports each place where the source
    /// can hold any as copied, empty, left behind or cannot tell. It changes nothing.
    Check {
        /// Name servers of the RocketMQ cluster: host:port, separated by `;`
        from: String,
        /// The step that you are about to take
        #[arg(long, value_enum, default_value_t = MirrorStep::Stop, value_name = "STEP")]
        before: MirrorStep,
        /// How long to wait for the step to become safe [default: 30s, plus a check-back round of RocketMQ 4.x]
        #[arg(long, value_parser = values::duration, value_name = "TIME")]
        wait: Option<Duration>,
        /// Accept the loss of what the mirror cannot copy from these places, as the check names them
        #[arg(long, value_delimiter = ',', value_name = "PLACE,...")]
        accept: Vec<String>,
    },
}

/// The steps of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MirrorStep {
    /// Start the consumers in this cluster
    Consumers,
    /// Start stopped producers in this cluster, with the order of each key kept
    Producers,
    /// Stop the mirror and the source
    Stop,
}

/// How the source is read.
#[derive(Debug, Args)]
#[command(next_help_heading = "Source")]
pub struct MirrorSourceArgs {
    /// Topic to copy; may be repeated [default: all except RocketMQ's system topics]
    #[arg(long = "topic", global = true, value_name = "TOPIC")]
    pub topics: Vec<String>,
    /// File with an access key and its secret, each on a line
    #[arg(long, global = true, value_name = "FILE")]
    pub source_key_file: Option<PathBuf>,
    /// Consumer group as which the source is read; nothing is committed for it
    #[arg(long, global = true, value_name = "GROUP", default_value = "ringmq-mirror")]
    pub source_group: String,
    /// Use TLS: file with the CA certificates to trust, or `system`
    #[arg(long, global = true, value_name = "FILE")]
    pub source_tls_ca: Option<PathBuf>,
    /// Host name that the servers' certificates have [default: the host of each address]
    #[arg(long, global = true, value_name = "HOST", requires = "source_tls_ca")]
    pub source_tls_name: Option<String>,
    /// Client certificate file, for mutual TLS
    #[arg(long, global = true, value_name = "FILE", requires_all = ["source_tls_ca", "source_tls_key"])]
    pub source_tls_cert: Option<PathBuf>,
    /// File with the private key of that certificate
    #[arg(long, global = true, value_name = "FILE", requires = "source_tls_cert")]
    pub source_tls_key: Option<PathBuf>,
    /// Broker that was removed from the source for good; may be repeated
    #[arg(long = "removed-broker", global = true, value_name = "BROKER")]
    pub removed_brokers: Vec<String>,
}
