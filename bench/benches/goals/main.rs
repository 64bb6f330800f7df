//! Benchmarks of RingMQ's performance goals: each result beside a minimal baseline that does the
//! same work, in one run.
//!
//! `cargo bench -p ringmq-benchmarks --bench goals -- NAME [--options]` runs one benchmark. RingMQ
//! and its baseline are interleaved, because a machine drifts by more than the difference that
//! matters; a result is the median of the rounds. Data is stored in a temporary directory below
//! `--dir`, which should be on the disk to measure.
//!
//! Broker and name server are processes of their own. The broker's executor is pinned to the first
//! CPU and the client to the second, where that matters. Two clients are measured: the bare one,
//! which sends prebuilt requests and does not parse records, and the client crate.
#![allow(missing_docs, unreachable_pub, reason = "a benchmark is not a library")]

#[cfg(target_os = "linux")]
mod baseline;
#[cfg(target_os = "linux")]
mod rig;

#[cfg(not(target_os = "linux"))]
fn main() {
    eprintln!("the broker runs on Linux only");
}

#[cfg(target_os = "linux")]
fn main() -> anyhow::Result<()> {
    subjects::main()
}

/// The benchmarks, one per file.
#[cfg(target_os = "linux")]
mod subjects {
    mod access;
    mod backup;
    mod catch_up;
    mod connections;
    mod cpu;
    mod devices;
    mod filter;
    mod fleet;
    mod functions;
    mod http;
    mod idle;
    mod load;
    mod lookup;
    mod memory;
    mod mirror;
    mod moves;
    mod noise;
    mod one_in_flight;
    mod padding;
    mod peers;
    mod produce;
    mod queues;
    mod replicas;
    mod restart;
    mod rocketmq;
    mod routes;
    mod runtimes;
    mod scale;
    mod sending;
    mod singles;
    mod small;
    mod stalls;
    mod tail;
    mod throughput;
    mod timers;
    mod write;

    use crate::rig::bench_env::BenchEnv;
    use clap::{Parser, Subcommand};
    use ringmq_bench::goals::GoalBenchmarkResults;
    use ringmq_load::json::write_json;
    use std::path::PathBuf;

    #[derive(Debug, Subcommand)]
    enum GoalBenchmark {
        /// The log alone against raw sequential writes
        Write(write::LogWriteBenchArgs),
        /// Padding in the log with single messages in flight
        Padding(padding::LogPaddingBenchArgs),
        /// One consumer reads everything from disk, against bare sendfile of the same files
        CatchUp(catch_up::CatchUpBenchArgs),
        /// Many queues against one
        Queues(queues::ManyQueuesBenchArgs),
        /// From start to ready, with a full log
        Restart(restart::RestartArgs),
        /// Look-ups by key, from disk
        Lookup(lookup::LookupArgs),
        /// Memory of a shard with many messages
        Memory(memory::MemoryArgs),
        /// Messages that one CPU examines for a filter
        Filter(filter::FilterBenchArgs),
        /// Messages that one CPU examines with a filter function, and sends beside endless loops
        Functions(functions::FunctionsBenchArgs),
        /// Delayed messages: how late they are, and their memory
        Timers(timers::TimersArgs),
        /// Pop against push on the same messages
        Throughput(throughput::PopVsPushBenchArgs),
        /// One durable message in flight, against a raw durable write and a round trip
        One(one_in_flight::OneInFlightArgs),
        /// Batches at full speed, against one stream over the loopback
        Produce(produce::ProduceArgs),
        /// Single durable messages on many connections, against an echo of the same frames
        Singles(singles::SingleSendsBenchArgs),
        /// Single messages, idempotent producers and transactions, with the client crate
        Sending(sending::SendModesBenchArgs),
        /// A durable message beside a noisy client, against the noise on another broker
        Noise(noise::NoisyNeighborArgs),
        /// One consumer of messages in memory, against one stream over the loopback
        Tail(tail::TailReadBenchArgs),
        /// A thousand connections against one
        Connections(connections::ConnectionsBenchArgs),
        /// Messages of 64 bytes, in and out
        Small(small::SmallMessagesArgs),
        /// Stalls of lone messages, and those of the host
        Stalls(stalls::StallsArgs),
        /// CPU of the broker for each message
        Cpu(cpu::CpuBenchArgs),
        /// Tail latency at most of the full load, beside a consumer that catches up
        Load(load::LoadBenchArgs),
        /// A broker without work, and how soon it is ready
        Idle(idle::IdleBenchArgs),
        /// The portable runtime against io_uring
        Runtimes(runtimes::PortableVsIoUringArgs),
        /// A sync_master with one slave, against a single broker
        Replicas(replicas::ReplicasArgs),
        /// A queue that moves to another broker: its speed, and what producers notice
        Moves(moves::MovesArgs),
        /// A continuous backup: its uploads, time and memory, and what producers notice
        Backup(backup::BackupBenchArgs),
        /// Access control and TLS, against neither
        Access(access::AccessBenchArgs),
        /// RocketMQ's Java client on RingMQ with a gateway, against RocketMQ
        Rocketmq(rocketmq::RocketMqArgs),
        /// `ringmq mirror`, against RocketMQ's own consumer
        Mirror(mirror::MirrorArgs),
        /// The client crate on RingMQ, against Kafka, NATS JetStream and RocketMQ with their clients
        Peers(peers::BrokerComparisonArgs),
        /// Durable sends through the HTTP API, against gRPC
        Http(http::HttpBenchArgs),
        /// A name server of 100 000 topics
        Routes(routes::RoutesArgs),
        /// Devices with MQTT at a gateway
        Devices(devices::DevicesBenchArgs),
        /// MQTT sessions that reconnect at once, and retained publishes, against mosquitto
        Fleet(fleet::FleetBenchArgs),
        /// A gateway with ten times the topics or clients of another
        Scale(scale::TopicAndClientScalingArgs),
    }

    impl GoalBenchmark {
        fn measure(&self, env: &BenchEnv) -> anyhow::Result<GoalBenchmarkResults> {
            match self {
                GoalBenchmark::Write(options) => write::run(env, options),
                GoalBenchmark::Padding(options) => padding::run(env, options),
                GoalBenchmark::CatchUp(options) => catch_up::run(env, options),
                GoalBenchmark::Queues(options) => queues::run(env, options),
                GoalBenchmark::Restart(options) => restart::run(env, options),
                GoalBenchmark::Functions(options) => functions::run(env, options),
                GoalBenchmark::Lookup(options) => lookup::run(env, options),
                GoalBenchmark::Memory(options) => memory::run(options),
                GoalBenchmark::Filter(options) => filter::run(options),
                GoalBenchmark::Timers(options) => timers::run(env, options),
                GoalBenchmark::Throughput(options) => throughput::run(env, options),
                GoalBenchmark::One(options) => one_in_flight::run(env, options),
                GoalBenchmark::Produce(options) => produce::run(env, options),
                GoalBenchmark::Singles(options) => singles::run(env, options),
                GoalBenchmark::Sending(options) => sending::run(env, options),
                GoalBenchmark::Noise(options) => noise::run(env, options),
                GoalBenchmark::Tail(options) => tail::run(env, options),
                GoalBenchmark::Connections(options) => connections::run(env, options),
                GoalBenchmark::Small(options) => small::run(env, options),
                GoalBenchmark::Stalls(options) => stalls::run(env, options),
                GoalBenchmark::Cpu(options) => cpu::run(env, options),
                GoalBenchmark::Load(options) => load::run(env, options),
                GoalBenchmark::Idle(options) => idle::run(env, options),
                GoalBenchmark::Runtimes(options) => runtimes::run(env, options),
                GoalBenchmark::Moves(options) => moves::run(env, options),
                GoalBenchmark::Replicas(options) => replicas::run(env, options),
                GoalBenchmark::Backup(options) => backup::run(env, options),
                GoalBenchmark::Access(options) => access::run(env, options),
                GoalBenchmark::Rocketmq(options) => rocketmq::run(env, options),
                GoalBenchmark::Mirror(options) => mirror::run(env, options),
                GoalBenchmark::Peers(options) => peers::run(env, options),
                GoalBenchmark::Http(options) => http::run(env, options),
                GoalBenchmark::Routes(options) => routes::run(options),
                GoalBenchmark::Devices(options) => devices::run(env, options),
                GoalBenchmark::Fleet(options) => fleet::run(env, options),
                GoalBenchmark::Scale(options) => scale::run(env, options),
            }
        }
    }

    /// The goals of RingMQ, each beside the least code that does the same work.
    #[derive(Debug, Parser)]
    struct GoalsArgs {
        #[command(subcommand)]
        subject: GoalBenchmark,
        #[command(flatten)]
        place: BenchEnv,
        /// Folder for the results as JSON
        #[arg(long, global = true, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Given by `cargo bench`
        #[arg(long, hide = true, global = true)]
        bench: bool,
    }

    pub(super) fn main() -> anyhow::Result<()> {
        let GoalsArgs { subject, place, out, .. } = GoalsArgs::parse();
        let results = subject.measure(&place)?;
        print!("{}", results.table());
        if let Some(out) = out {
            write_json(&out, &format!("{}.json", results.subject), &results)?;
        }
        Ok(())
    }
}
