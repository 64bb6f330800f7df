//! Options shared by several subcommands: the cluster, the load, and what is monitored besides it.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ringmq::Tls;
use serde::Serialize;

pub use crate::values::SendRate;
use crate::values::{as_ms, body_bytes, duration, rate, rate_as_text};

/// Max total body bytes of a batch.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// The cluster, and the folder for results.
#[derive(Debug, Clone, Args, Serialize)]
pub struct TargetArgs {
    /// Name servers, host:port, `;` between several
    #[arg(long, env = "NAMESRV_ADDR", default_value = "127.0.0.1:9876")]
    pub namesrv: String,
    /// Topic, created with --queues if it does not exist; `consume` needs one that has messages
    /// [default: a new one, deleted afterwards]
    #[arg(long)]
    pub topic: Option<String>,
    /// Queues per broker of a new topic
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub queues: u32,
    /// Directory for run.json, histograms and report.html
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Threads of the client; 1 saves wake-ups between threads
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Connections to each broker and shard: this many clients share the load
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// From the environment, or from the flags of `ringmq bench`.
    #[arg(skip)]
    #[serde(skip)]
    pub tls: Option<Tls>,
}

/// What is measured besides the load.
#[derive(Debug, Clone, Args, Serialize)]
pub struct BrokerCpuAndDiskArgs {
    /// A broker's process on this host, to measure its CPU too [default: the only broker's, if it
    /// listens on the loopback]
    #[arg(long, value_name = "PID")]
    pub broker_pid: Option<u32>,
    /// Directory on the broker's disk, which is named in the report; `produce` and `e2e` measure it
    /// with --with-limits
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub dir: PathBuf,
}

/// What is sent, and how.
#[derive(Debug, Clone, Args, Serialize)]
pub struct LoadArgs {
    /// Messages per second (open loop: sent when due, however slow the responses), or `max`
    #[arg(long, default_value = "max", value_parser = rate)]
    #[serde(serialize_with = "rate_as_text")]
    pub rate: SendRate,
    /// Requests in flight over all producers (closed loop, only with --rate max)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub in_flight: u32,
    /// Stop after this many messages
    #[arg(long)]
    pub count: Option<u64>,
    /// Stop after this time, warm-up included [default: 10s, without --count]
    #[arg(long, value_parser = duration)]
    #[serde(rename = "duration_ms", serialize_with = "as_ms")]
    pub duration: Option<Duration>,
    /// Warm-up time, excluded from the results [default: 1s, with --count 0s]
    #[arg(long, value_parser = duration)]
    #[serde(rename = "warmup_ms", serialize_with = "as_ms")]
    pub warmup: Option<Duration>,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024, value_parser = body_bytes)]
    #[serde(rename = "size_bytes")]
    pub size: usize,
    /// Messages in a request: 1 sends single messages (the client may still batch them), more sends
    /// batches
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Durability asked for: `sync` survives power loss
    #[arg(long, value_enum, default_value_t = FlushMode::Sync)]
    pub flush: FlushMode,
    /// Streams of messages, each in order
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub producers: u32,
}

/// Durability asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FlushMode {
    /// Acknowledged when the message survives power loss
    Sync,
    /// Acknowledged when the message survives a crash of the broker, before the flush
    Async,
}

impl From<FlushMode> for ringmq::Flush {
    fn from(mode: FlushMode) -> ringmq::Flush {
        match mode {
            FlushMode::Sync => ringmq::Flush::Sync,
            FlushMode::Async => ringmq::Flush::Async,
        }
    }
}

impl LoadArgs {
    /// Whether it is a closed loop with many requests in flight.
    pub fn is_pipelined_closed_loop(&self) -> bool {
        self.rate == SendRate::Max && self.in_flight > 1
    }

    /// Rejects options that contradict each other or exceed a limit.
    pub fn validate(&self) -> Result<(), String> {
        let batch = self.batch as usize;
        let size = self.size;
        if batch > 1 && batch.saturating_mul(size) > BATCH_BYTES_MAX {
            let max = BATCH_BYTES_MAX / size;
            return Err(format!("a batch has at most 4 MiB: {max} messages of {size} bytes"));
        }
        Ok(())
    }
}
