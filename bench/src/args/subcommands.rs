//! The options of each subcommand.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ringmq::Tls;
use ringmq_load::args::{BrokerCpuAndDiskArgs, FlushMode, LoadArgs, TargetArgs};
use ringmq_load::values::{
    SendRate, as_ms, body_bytes, duration, in_ms, percent, scale, tolerance,
};
use serde::Serialize;

use crate::slo::LatencySlo;

/// `produce`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct ProduceArgs {
    /// The cluster.
    #[command(flatten)]
    #[serde(flatten)]
    pub target: TargetArgs,
    /// The load.
    #[command(flatten)]
    #[serde(flatten)]
    pub load: LoadArgs,
    /// Do not read back what was stored
    #[arg(long)]
    pub no_check: bool,
    /// Measure raw disk and loopback interleaved with the load, and print the ratios
    #[arg(long)]
    pub with_limits: bool,
    /// The broker process and the disk to measure.
    #[command(flatten)]
    #[serde(flatten)]
    pub watch: BrokerCpuAndDiskArgs,
}

/// `consume`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct ConsumeArgs {
    /// The cluster.
    #[command(flatten)]
    #[serde(flatten)]
    pub target: TargetArgs,
    /// How messages are received
    #[arg(long, value_enum, default_value_t = ConsumerMode::Push)]
    pub mode: ConsumerMode,
    /// Consumer group [default: a new one]
    #[arg(long)]
    pub group: Option<String>,
    /// Concurrent listener calls (push)
    #[arg(long, default_value_t = 64)]
    pub concurrency: usize,
    /// Stop after this many messages [default: at the end of the topic]
    #[arg(long)]
    pub count: Option<u64>,
    /// The broker process and the disk to measure.
    #[command(flatten)]
    #[serde(flatten)]
    pub watch: BrokerCpuAndDiskArgs,
}

/// `e2e`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct EndToEndArgs {
    /// The cluster.
    #[command(flatten)]
    #[serde(flatten)]
    pub target: TargetArgs,
    /// The load.
    #[command(flatten)]
    #[serde(flatten)]
    pub load: LoadArgs,
    /// Members of the consuming group
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub consumers: u32,
    /// Concurrent listener calls per consumer
    #[arg(long, default_value_t = 64)]
    pub concurrency: usize,
    /// Measure raw disk and loopback interleaved with the load, and print the ratios
    #[arg(long)]
    pub with_limits: bool,
    /// The broker process and the disk to measure.
    #[command(flatten)]
    #[serde(flatten)]
    pub watch: BrokerCpuAndDiskArgs,
}

/// `sweep`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct RateSweepArgs {
    /// The cluster.
    #[command(flatten)]
    #[serde(flatten)]
    pub target: TargetArgs,
    /// Bounds that must all hold, as in 'p99.9<10ms,p50<1ms'; latency counts from when a message
    /// was due
    #[arg(long, value_name = "BOUNDS")]
    pub slo: LatencySlo,
    /// Latency that is bounded
    #[arg(long, value_enum, default_value_t = SweepLatency::Produce)]
    pub of: SweepLatency,
    /// Lowest rate, messages per second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub min_rate: u64,
    /// Highest rate, messages per second
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub max_rate: u64,
    /// Resolution of the result
    #[arg(long, default_value = "5%", value_parser = percent)]
    #[serde(rename = "resolution_ratio")]
    pub resolution: f64,
    /// Duration of each step, warm-up included
    #[arg(long, default_value = "10s", value_parser = duration)]
    #[serde(rename = "step_duration_ms", serialize_with = "in_ms")]
    pub step_duration: Duration,
    /// Duration of the step that confirms the result [default: twice a step]
    #[arg(long, value_parser = duration)]
    #[serde(rename = "confirm_duration_ms", serialize_with = "as_ms")]
    pub confirm_duration: Option<Duration>,
    /// Warm-up time of each step, excluded from the results
    #[arg(long, default_value = "1s", value_parser = duration)]
    #[serde(rename = "warmup_ms", serialize_with = "in_ms")]
    pub warmup: Duration,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024, value_parser = body_bytes)]
    #[serde(rename = "size_bytes")]
    pub size: usize,
    /// Messages in a request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Durability asked for: `sync` survives power loss
    #[arg(long, value_enum, default_value_t = FlushMode::Sync)]
    pub flush: FlushMode,
    /// Streams of messages, each in order
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub producers: u32,
    /// Members of the consuming group (--of e2e)
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub consumers: u32,
    /// The broker process and the disk to measure.
    #[command(flatten)]
    #[serde(flatten)]
    pub watch: BrokerCpuAndDiskArgs,
}

impl RateSweepArgs {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.min_rate > self.max_rate {
            return Err(format!(
                "--min-rate {} is above --max-rate {}",
                self.min_rate, self.max_rate
            ));
        }
        if self.warmup >= self.step_duration {
            return Err("--step-duration includes --warmup: nothing is left to measure".to_owned());
        }
        self.load(self.min_rate, self.step_duration).validate()
    }

    /// The load of one step.
    pub fn load(&self, rate: u64, duration: Duration) -> LoadArgs {
        LoadArgs {
            rate: SendRate::PerSecond(rate),
            in_flight: 1,
            count: None,
            duration: Some(duration),
            warmup: Some(self.warmup),
            size: self.size,
            batch: self.batch,
            flush: self.flush,
            producers: self.producers,
        }
    }
}

/// The latency that a sweep bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SweepLatency {
    /// From due to acknowledged
    Produce,
    /// From due to received
    E2e,
}

/// `workload`.
#[derive(Debug, Clone, Args, Serialize)]
pub struct WorkloadArgs {
    /// The file, which has topics, rates, sizes and durations
    pub file: PathBuf,
    /// Name servers, host:port, `;` between several
    #[arg(long, env = "NAMESRV_ADDR", default_value = "127.0.0.1:9876")]
    pub namesrv: String,
    /// Directory for run.json, histograms and report.html
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Multiply durations and backlog of the file by this: 0.01 turns 15 min into 9 s
    #[arg(long, default_value_t = 1.0, value_parser = scale)]
    pub duration_scale: f64,
    /// Durability asked for: `sync` survives power loss
    #[arg(long, value_enum, default_value_t = FlushMode::Sync)]
    pub flush: FlushMode,
    /// Messages in a request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Requests in flight over all producers, if the file asks for the highest rate
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub in_flight: u32,
    /// Threads of the client; 1 saves wake-ups between threads
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Connections to each broker and shard: this many clients share the load
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// They do not change the work, so they are no parameters of the result.
    #[command(flatten)]
    #[serde(skip)]
    pub limits: WorkloadLimits,
    /// From the environment, or from the flags of `ringmq bench`.
    #[arg(skip)]
    #[serde(skip)]
    pub tls: Option<Tls>,
    /// The broker process and the disk to measure.
    #[command(flatten)]
    #[serde(flatten)]
    pub watch: BrokerCpuAndDiskArgs,
}

/// The size of the largest workload that is run.
#[derive(Debug, Clone, Args)]
pub struct WorkloadLimits {
    /// Reject a file with more topics
    #[arg(long, value_name = "N", default_value_t = WorkloadLimits::default().max_topics)]
    pub max_topics: u32,
    /// Reject a file with more producers over all topics; at a fixed rate, each is a thread
    #[arg(long, value_name = "N", default_value_t = WorkloadLimits::default().max_producers)]
    pub max_producers: u32,
    /// Reject a file with more consumers over all topics and subscriptions
    #[arg(long, value_name = "N", default_value_t = WorkloadLimits::default().max_consumers)]
    pub max_consumers: u32,
}

impl Default for WorkloadLimits {
    fn default() -> WorkloadLimits {
        WorkloadLimits { max_topics: 10_000, max_producers: 1_024, max_consumers: 1_024 }
    }
}

/// `compare`.
#[derive(Debug, Clone, Args)]
pub struct CompareArgs {
    /// Result before: its directory or run.json; repeats separated by commas, or a directory of
    /// them
    #[arg(value_name = "A")]
    pub before: String,
    /// Result after, in the same form
    #[arg(value_name = "B")]
    pub after: String,
    /// A change for the worse up to this is not a regression
    #[arg(long, default_value = "5%", value_parser = tolerance)]
    pub tolerance: f64,
    /// Compare runs of different parameters, and runs that failed
    #[arg(long)]
    pub force: bool,
    /// Directory for compare.json and report.html
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// `limits`.
#[derive(Debug, Clone, Args)]
pub struct HardwareLimitsArgs {
    /// Directory on the disk to measure
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub dir: PathBuf,
    /// Duration of each measurement
    #[arg(long, default_value = "3s", value_parser = duration)]
    pub duration: Duration,
    /// Directory for limits.json
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// `reproduce`.
#[derive(Debug, Clone, Args)]
pub struct ReproduceArgs {
    /// Subjects to measure, as `--list` names them; the page keeps the results of the others
    /// [default: all]
    pub subjects: Vec<String>,
    /// List the subjects, and measure nothing
    #[arg(long)]
    pub list: bool,
    /// Write the page from the results that are kept, and measure nothing
    #[arg(long)]
    pub page_only: bool,
    /// Checkout of RingMQ: its benchmarks are built and run there
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub checkout: PathBuf,
    /// Directory on the disk to measure
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Directory with iggy-server; adds Iggy to the subject `peers`
    #[arg(long, value_name = "DIR")]
    pub iggy: Option<PathBuf>,
}

/// Kind of consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ConsumerMode {
    /// A listener is called
    Push,
    /// The consumer polls
    Pull,
    /// Messages are received one by one, each acknowledged
    Pop,
}
