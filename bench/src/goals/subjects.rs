//! The subjects of the benchmark `goals` that guard against regressions, with the options of their
//! limits.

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

const UNKNOWN: &str = "the cause has not been profiled";

/// All of them, in the order of the page.
pub const SUBJECTS: [Subject; 35] = [
    Subject {
        why_missed: "each segment also has an index and a change of names, which are synced",
        ..subject("write", "The log alone")
    },
    subject("padding", "Padding in the log"),
    subject("catch-up", "A consumer that reads everything from disk"),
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
    subject("throughput", "Consuming stored messages"),
    subject("one", "One durable message in flight"),
    subject("stalls", "Stalls of lone messages, and those of the host"),
    subject("produce", "Batches of 100 at full speed"),
    Subject {
        command: "produce",
        options: &["--batch", "900", "--in-flight", "8"],
        ..subject("large", "Batches of 1 MiB at full speed")
    },
    subject("singles", "Single durable messages on many connections"),
    Subject { why_missed: UNKNOWN, ..subject("sending", "Ways to send with the client crate") },
    Subject { why_missed: UNKNOWN, ..subject("noise", "Beside a noisy client") },
    subject("tail", "A consumer of messages in memory"),
    subject("connections", "A thousand connections"),
    subject("small", "Messages of 64 bytes"),
    subject("cpu", "CPU of the broker for each message"),
    subject("load", "Tail latency at 70 % of full speed"),
    Subject { why_missed: UNKNOWN, ..subject("idle", "A broker without work") },
    subject("runtimes", "The portable runtime"),
    subject("replicas", "Two replicas of each message"),
    subject("moves", "Moving a queue"),
    Subject { why_missed: UNKNOWN, ..subject("backup", "Continuous backup") },
    subject("access", "Access control and TLS"),
    Subject {
        why_missed: "each message passes the gateway, which decodes it and encodes it again",
        ..subject("rocketmq", "RocketMQ's Java client")
    },
    subject("http", "Sending by HTTP"),
    subject("mirror", "Copying from RocketMQ"),
    Subject {
        why_missed: "queries take a whole core at this rate; the memory has not been profiled",
        ..subject("routes", "A name server of 100 000 topics")
    },
    subject("devices", "Devices with MQTT at one gateway"),
    Subject { why_missed: UNKNOWN, ..subject("fleet", "MQTT reconnects and retained publishes") },
];

impl Subject {
    /// The arguments of the benchmark that measure it.
    pub fn arguments(&self) -> Vec<&'static str> {
        [&[self.command][..], self.options].concat()
    }
}
