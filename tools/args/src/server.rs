//! Arguments of `ringmq dev`, and of the commands that run a server.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use clap::Args;
use ringmq_terminal::options::{FlushArg, RuntimeArg};

/// `dev`.
#[derive(Debug, Args)]
pub struct DevClusterArgs {
    /// Directory for the messages
    #[arg(long, default_value = "ringmq-data", value_name = "DIR")]
    pub data: PathBuf,
    /// Address to listen on; any other than loopback needs --insecure
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::LOCALHOST), value_name = "IP")]
    pub listen: IpAddr,
    /// Allow non-loopback addresses without authentication
    #[arg(long)]
    pub insecure: bool,
    /// HOST or HOST:PORT at which clients reach the broker [default: the host at which they reach
    /// the name server]
    #[arg(long, env = "RINGMQ_ADVERTISE", hide_env_values = true, value_name = "HOST")]
    pub advertise: Option<String>,
    /// For mapped ports: wait up to 60 s until this file has the lines broker = "IP:PORT" and
    /// gateway = "IP:PORT", and advertise these addresses
    #[arg(long, value_name = "FILE", conflicts_with_all = ["advertise", "brokers"])]
    pub advertise_file: Option<PathBuf>,
    /// Create the topics, groups and users of this file before the cluster is ready, as `ringmq apply`
    /// does
    #[arg(long, value_name = "FILE")]
    pub apply: Option<PathBuf>,
    /// Port of the name server; 0 picks a free one
    #[arg(long, default_value_t = 9876)]
    pub namesrv_port: u16,
    /// Number of brokers, each a separate process that replicates every message. If the master is
    /// killed, another broker takes over
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=5), value_name = "N")]
    pub brokers: u16,
    /// Port of the broker; 0 picks a free one. More brokers take the next ports
    #[arg(long, default_value_t = 10911)]
    pub broker_port: u16,
    /// Port of metrics and health checks; 0 picks a free one
    #[arg(long, default_value_t = 5557)]
    pub http_port: u16,
    /// Port of the gateway for RocketMQ's clients, which also takes the ports next to it; 0 picks
    /// free ones [default: 10920, or 0 with --broker-port 0]
    #[arg(long)]
    pub gateway_port: Option<u16>,
    /// Port of the gateway for RocketMQ's gRPC clients; 0 disables it [default: 8081, or a free
    /// one with --broker-port 0]
    #[arg(long)]
    pub grpc_port: Option<u16>,
    /// Port for MQTT clients; 0 disables it [default: 1883, or a free one with --broker-port 0]
    #[arg(long)]
    pub mqtt_port: Option<u16>,
    /// Mapping of MQTT topics to RingMQ topics, as in 'orders/#=orders;#=mqtt'
    #[arg(long, value_name = "PATTERNS", default_value = "#=mqtt")]
    pub mqtt_topics: String,
    /// Port for JMS clients (AMQP 1.0); 0 disables it [default: 5672, or a free one with
    /// --broker-port 0]
    #[arg(long)]
    pub amqp_port: Option<u16>,
    /// Port of the HTTP API, which sends and receives messages; 0 disables it [default: 8083, or a
    /// free one with another --broker-port]
    #[arg(long)]
    pub http_api_port: Option<u16>,
    /// Port of the dashboard [default: 8082, or a free one with --broker-port 0]
    #[arg(long)]
    pub dashboard_port: Option<u16>,
    /// Number of shards in a new data directory [default: up to one per CPU, at most 8]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub shards: Option<u16>,
    /// Runtime of the broker; auto takes io_uring if the host allows it, otherwise portable
    #[arg(long, value_enum, default_value_t = RuntimeArg::Auto, env = "RINGMQ_RUNTIME", hide_env_values = true)]
    pub runtime: RuntimeArg,
    /// Acknowledge messages once they are durable (sync) or before they are flushed (async)
    #[arg(long, value_enum, default_value_t = FlushArg::Sync)]
    pub flush: FlushArg,
}

/// `broker`, `namesrv` and `gateway`.
#[derive(Debug, Args)]
pub struct PassThroughServerArgs {
    /// Flags of the server: its --help lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
    pub arguments: Vec<OsString>,
}
