//! The goals of RingMQ: each figure beside the least code that does the same work, in one run.
//!
//! `cargo bench -p ringmq-benchmarks --bench goals -- NAME [--options]` measures a subject. Its sides
//! take turns, because a machine drifts by more than the difference that matters; a figure is the
//! median of the rounds. Data lies in a temporary folder below `--dir`, which should be on the disk
//! to measure.
//!
//! Broker and name server are processes of their own. The broker's executor stays on the first CPU
//! and the client on the second, where that matters. Two clients are measured: the bare one, which
//! sends requests made before and does not look at records, and the client crate.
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

/// The list of subjects. Each has a file of its own.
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
    mod one;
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

    use crate::rig::place::Place;
    use clap::{Parser, Subcommand};
    use ringmq_bench::goals::Results;
    use ringmq_load::json::write_json;
    use std::path::PathBuf;

    #[derive(Debug, Subcommand)]
    enum Subject {
        /// The log alone against raw sequential writes
        Write(write::Options),
        /// Padding in the log with single messages in flight
        Padding(padding::Options),
        /// One consumer reads everything from disk, against bare sendfile of the same files
        CatchUp(catch_up::Options),
        /// Many queues against one
        Queues(queues::Options),
        /// From start to ready, with a full log
        Restart(restart::Options),
        /// Look-ups by key, from disk
        Lookup(lookup::Options),
        /// Memory of a shard with many messages
        Memory(memory::Options),
        /// Messages that one CPU examines for a filter
        Filter(filter::Options),
        /// Messages that one CPU examines with a filter function, and sends beside endless loops
        Functions(functions::Options),
        /// Delayed messages: how late they are, and their memory
        Timers(timers::Options),
        /// Pop against push on the same messages
        Throughput(throughput::Options),
        /// One durable message in flight, against a raw durable write and a round trip
        One(one::Options),
        /// Batches at full speed, against one stream over the loopback
        Produce(produce::Options),
        /// Single durable messages on many connections, against an echo of the same frames
        Singles(singles::Options),
        /// Single messages, idempotent producers and transactions, with the client crate
        Sending(sending::Options),
        /// A durable message beside a noisy client, against the noise on another broker
        Noise(noise::Options),
        /// One consumer of messages in memory, against one stream over the loopback
        Tail(tail::Options),
        /// A thousand connections against one
        Connections(connections::Options),
        /// Messages of 64 bytes, in and out
        Small(small::Options),
        /// Stalls of lone messages, and those of the host
        Stalls(stalls::Options),
        /// CPU of the broker for each message
        Cpu(cpu::Options),
        /// Tail latency at most of the full load, beside a consumer that catches up
        Load(load::Options),
        /// A broker without work, and how soon it is ready
        Idle(idle::Options),
        /// The portable runtime against io_uring
        Runtimes(runtimes::Options),
        /// A sync_master with one slave, against a single broker
        Replicas(replicas::Options),
        /// A queue that moves to another broker: its speed, and what producers notice
        Moves(moves::Options),
        /// A continuous backup: its uploads, time and memory, and what producers notice
        Backup(backup::Options),
        /// Access control and TLS, against neither
        Access(access::Options),
        /// RocketMQ's Java client on RingMQ with a gateway, against RocketMQ
        Rocketmq(rocketmq::Options),
        /// `ringmq mirror`, against RocketMQ's own consumer
        Mirror(mirror::Options),
        /// The client crate on RingMQ, against Kafka, NATS JetStream and RocketMQ with their clients
        Peers(peers::Options),
        /// Durable sends through the HTTP API, against gRPC
        Http(http::Options),
        /// A name server of 100 000 topics
        Routes(routes::Options),
        /// Devices with MQTT at a gateway
        Devices(devices::Options),
        /// MQTT sessions that reconnect at once, and retained publishes, against mosquitto
        Fleet(fleet::Options),
        /// A gateway with ten times the topics or clients of another
        Scale(scale::Options),
    }

    impl Subject {
        fn measure(&self, place: &Place) -> anyhow::Result<Results> {
            match self {
                Subject::Write(options) => write::run(place, options),
                Subject::Padding(options) => padding::run(place, options),
                Subject::CatchUp(options) => catch_up::run(place, options),
                Subject::Queues(options) => queues::run(place, options),
                Subject::Restart(options) => restart::run(place, options),
                Subject::Functions(options) => functions::run(place, options),
                Subject::Lookup(options) => lookup::run(place, options),
                Subject::Memory(options) => memory::run(options),
                Subject::Filter(options) => filter::run(options),
                Subject::Timers(options) => timers::run(place, options),
                Subject::Throughput(options) => throughput::run(place, options),
                Subject::One(options) => one::run(place, options),
                Subject::Produce(options) => produce::run(place, options),
                Subject::Singles(options) => singles::run(place, options),
                Subject::Sending(options) => sending::run(place, options),
                Subject::Noise(options) => noise::run(place, options),
                Subject::Tail(options) => tail::run(place, options),
                Subject::Connections(options) => connections::run(place, options),
                Subject::Small(options) => small::run(place, options),
                Subject::Stalls(options) => stalls::run(place, options),
                Subject::Cpu(options) => cpu::run(place, options),
                Subject::Load(options) => load::run(place, options),
                Subject::Idle(options) => idle::run(place, options),
                Subject::Runtimes(options) => runtimes::run(place, options),
                Subject::Moves(options) => moves::run(place, options),
                Subject::Replicas(options) => replicas::run(place, options),
                Subject::Backup(options) => backup::run(place, options),
                Subject::Access(options) => access::run(place, options),
                Subject::Rocketmq(options) => rocketmq::run(place, options),
                Subject::Mirror(options) => mirror::run(place, options),
                Subject::Peers(options) => peers::run(place, options),
                Subject::Http(options) => http::run(place, options),
                Subject::Routes(options) => routes::run(options),
                Subject::Devices(options) => devices::run(place, options),
                Subject::Fleet(options) => fleet::run(place, options),
                Subject::Scale(options) => scale::run(place, options),
            }
        }
    }

    /// The goals of RingMQ, each beside the least code that does the same work.
    #[derive(Debug, Parser)]
    struct Arguments {
        #[command(subcommand)]
        subject: Subject,
        #[command(flatten)]
        place: Place,
        /// Folder for the results as JSON
        #[arg(long, global = true, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Given by `cargo bench`
        #[arg(long, hide = true, global = true)]
        bench: bool,
    }

    pub(super) fn main() -> anyhow::Result<()> {
        let Arguments { subject, place, out, .. } = Arguments::parse();
        let results = subject.measure(&place)?;
        print!("{}", results.table());
        if let Some(out) = out {
            write_json(&out, &format!("{}.json", results.subject), &results)?;
        }
        Ok(())
    }
}
