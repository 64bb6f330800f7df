//! The options that `ringmq` and `ringmq-quickstart` both take.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

/// When a message is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FlushArg {
    /// When it survives power loss
    Sync,
    /// When it survives a crash of the broker, before the flush
    Async,
}

impl From<FlushArg> for ringmq::Flush {
    fn from(flush: FlushArg) -> ringmq::Flush {
        match flush {
            FlushArg::Sync => ringmq::Flush::Sync,
            FlushArg::Async => ringmq::Flush::Async,
        }
    }
}

/// What a broker's executors run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RuntimeArg {
    /// io_uring where the host allows it, portable elsewhere
    Auto,
    /// The fastest; most containers deny it
    #[value(name = "io_uring")]
    IoUring,
    /// Works everywhere, and takes more CPU
    Portable,
}

/// `quickstart`.
#[derive(Debug, Args)]
pub struct QuickstartArgs {
    /// Number of messages
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub count: u64,
    /// Size of each message
    #[arg(long, default_value = "1KiB", value_parser = ringmq_units::parse_bytes, value_name = "BYTES")]
    pub size: u64,
    /// Number of queues
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub queues: u32,
    /// Number of shards [default: up to one per CPU, at most 8]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub shards: Option<u16>,
    /// Runtime of the broker; auto takes io_uring if the host allows it, otherwise portable
    #[arg(long, value_enum, default_value_t = RuntimeArg::Auto, env = "RINGMQ_RUNTIME", hide_env_values = true)]
    pub runtime: RuntimeArg,
    /// Acknowledge messages once they are durable (sync) or before they are flushed (async)
    #[arg(long, value_enum, default_value_t = FlushArg::Sync)]
    pub flush: FlushArg,
    /// Number of requests in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub in_flight: u32,
    /// Messages per request; with 1, the client batches single messages itself
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Afterwards, send single messages at 1 000/s for this long; 0 skips this
    #[arg(long, default_value = "3s", value_parser = duration)]
    pub calm: Duration,
    /// Directory for the temporary files, which also decides which disk is used [default: the
    /// system's]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

/// Parses a duration, as in `72h` or `1h 30m`. If it is ambiguous, prints a note on how it is
/// interpreted.
pub fn duration(text: &str) -> Result<Duration, String> {
    if text.trim_start().starts_with('-') {
        return Err("a duration is not negative: write 5s, 10m or 72h".to_owned());
    }
    let time = ringmq_units::parse_duration(text)?;
    if let Some(doubt) = ringmq_units::ambiguous_duration_warning(text) {
        eprintln!("note: {doubt}");
    }
    Ok(time)
}

/// The log level for this number of `-v` flags.
pub fn log_filter(verbose: u8) -> &'static str {
    match verbose {
        0 => "error",
        1 => "info",
        _ => "debug",
    }
}
