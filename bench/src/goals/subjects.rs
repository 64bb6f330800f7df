//! What `reproduce` measures: the subjects of the benchmark `goals`, with the options of their
//! goals.

/// One call of the benchmark.
#[derive(Debug)]
pub struct Subject {
    /// Its name for `reproduce`, and of its file in `bench/results`.
    pub name: &'static str,
    /// Its name in the benchmark: two subjects may differ in options only.
    pub command: &'static str,
    /// What is measured.
    pub title: &'static str,
    /// Options that the goals are for.
    pub options: &'static [&'static str],
    /// Why goals of it are missed. Check it when the subject is measured again.
    pub why_missed: &'static str,
}

const fn subject(name: &'static str, title: &'static str) -> Subject {
    Subject { name, command: name, title, options: &[], why_missed: "" }
}

const LEAST_CODE: &str = "the least code that does the same work misses the goal too";
const DISK: &str = "the disk is the limit";
const UNKNOWN: &str = "the cause has not been profiled";

/// All of them, in the order of the page.
pub const SUBJECTS: [Subject; 36] = [
    Subject {
        why_missed: "each segment also has an index and a change of names, which are synced",
        ..subject("write", "The log alone")
    },
    subject("padding", "Padding in the log"),
    Subject {
        why_missed: "the client crate verifies and decodes every record on one thread",
        ..subject("catch-up", "A consumer that reads everything from disk")
    },
    subject("beside", "Appending while a consumer catches up"),
    Subject { why_missed: UNKNOWN, ..subject("queues", "Many queues") },
    Subject {
        options: &["--mib", "10240"],
        why_missed: UNKNOWN,
        ..subject("restart", "Start with 10 GiB of log")
    },
    Subject {
        options: &["--mib", "10240", "--lookups", "1000"],
        ..subject("lookup", "Messages by key in 10 GiB, from disk")
    },
    Subject {
        options: &["--millions", "100"],
        ..subject("memory", "Memory of a shard with 100 million messages")
    },
    subject("filter", "Messages that one CPU examines for a filter"),
    Subject {
        why_missed: "an interpreter runs them, and counts their fuel",
        ..subject("functions", "Filter functions")
    },
    subject("timers", "Delayed messages"),
    Subject { options: &["--loops", "16"], ..subject("latency", "From due to received") },
    Subject { why_missed: UNKNOWN, ..subject("throughput", "Consuming stored messages") },
    subject("one", "One durable message in flight"),
    subject("stalls", "Stalls of lone messages, and those of the host"),
    Subject { why_missed: DISK, ..subject("produce", "Batches of 100 at full speed") },
    Subject {
        command: "produce",
        options: &["--batch", "900", "--in-flight", "8"],
        why_missed: DISK,
        ..subject("large", "Batches of 1 MiB at full speed")
    },
    Subject {
        why_missed: DISK,
        ..subject("singles", "Single durable messages on many connections")
    },
    Subject { why_missed: UNKNOWN, ..subject("sending", "Ways to send with the client crate") },
    Subject { why_missed: UNKNOWN, ..subject("noise", "Beside a noisy client") },
    Subject { why_missed: LEAST_CODE, ..subject("tail", "A consumer of messages in memory") },
    Subject { why_missed: UNKNOWN, ..subject("connections", "A thousand connections") },
    Subject { why_missed: LEAST_CODE, ..subject("small", "Messages of 64 bytes") },
    Subject {
        why_missed: "it includes new memory for the growing tail cache, and the bare server \
                     misses the goal too",
        ..subject("cpu", "CPU of the broker for each message")
    },
    Subject { why_missed: LEAST_CODE, ..subject("load", "Tail latency at 70 % of full speed") },
    Subject { why_missed: UNKNOWN, ..subject("idle", "A broker without work") },
    subject("runtimes", "The portable runtime"),
    Subject {
        why_missed: "both replicas write to one disk",
        ..subject("replicas", "Two replicas of each message")
    },
    subject("moves", "Moving a queue"),
    Subject {
        why_missed: "TLS encrypts and copies every byte",
        ..subject("access", "Access control and TLS")
    },
    Subject {
        why_missed: "each message passes the gateway, which decodes it and encodes it again",
        ..subject("rocketmq", "RocketMQ's Java client")
    },
    Subject {
        why_missed: "the mirror and both brokers share two cores, while the consumer only counts",
        ..subject("mirror", "Copying from RocketMQ")
    },
    Subject {
        why_missed: "the host stalls a busy machine every 100 ms, the disk takes no writes while it \
                     flushes, and the client shares two cores with the broker",
        ..subject(super::peers::SUBJECT, "Beside Kafka, NATS JetStream, RocketMQ and Iggy")
    },
    Subject {
        why_missed: "queries take a whole core at this rate; the memory has not been profiled",
        ..subject("routes", "A name server of 100 000 topics")
    },
    subject("devices", "Devices with MQTT at one gateway"),
    Subject { why_missed: UNKNOWN, ..subject("fleet", "MQTT reconnects and retained publishes") },
];

impl Subject {
    /// The arguments of cargo that measure it.
    pub fn arguments(&self) -> Vec<&'static str> {
        let head = ["bench", "-p", "ringmq-benchmarks", "--bench", "goals", "--", self.command];
        head.into_iter().chain(self.options.iter().copied()).collect()
    }
}
