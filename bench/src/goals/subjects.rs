//! The subjects of the benchmark `goals` that guard against regressions, with the options that
//! their goals apply to.

use super::scoreboard::{ENTRIES, ScoreboardEntry};

/// One call of the benchmark.
#[derive(Debug)]
pub struct GoalBenchmarkDefinition {
    /// The name in `reproduce`, and of the file in `bench/results`.
    pub name: &'static str,
    /// The benchmark's subcommand. Two subjects may differ only in options.
    pub command: &'static str,
    /// What is measured.
    pub title: &'static str,
    /// Options that the goals are for.
    pub options: &'static [&'static str],
    /// Why the subject misses goals. Review this when it is measured again.
    pub miss_reason: &'static str,
}

const fn subject(name: &'static str, title: &'static str) -> GoalBenchmarkDefinition {
    GoalBenchmarkDefinition { name, command: name, title, options: &[], miss_reason: "" }
}

/// All subjects, in the order of the page.
pub const SUBJECTS: [GoalBenchmarkDefinition; 35] = [
    GoalBenchmarkDefinition {
        miss_reason: "each segment also has an index and a change of names, which are synced",
        ..subject("write", "The log alone")
    },
    subject("padding", "Padding in the log"),
    subject("catch-up", "A consumer that reads everything from disk"),
    subject("queues", "Many queues"),
    GoalBenchmarkDefinition {
        options: &["--mib", "10240"],
        ..subject("restart", "Start with 10 GiB of log")
    },
    GoalBenchmarkDefinition {
        options: &["--mib", "10240", "--lookups", "1000"],
        ..subject("lookup", "Messages by key in 10 GiB, from disk")
    },
    GoalBenchmarkDefinition {
        options: &["--millions", "100"],
        ..subject("memory", "Memory of a shard with 100 million messages")
    },
    subject("filter", "Messages that one CPU examines for a filter"),
    GoalBenchmarkDefinition {
        miss_reason: "an interpreter runs them, and counts their fuel",
        ..subject("functions", "Filter functions")
    },
    subject("timers", "Delayed messages"),
    GoalBenchmarkDefinition {
        options: &["--rounds=5"],
        ..subject("throughput", "Consuming stored messages")
    },
    subject("one", "One durable message in flight"),
    subject("stalls", "Stalls of lone messages, and those of the host"),
    GoalBenchmarkDefinition {
        miss_reason: "only ASYNC batches miss it, which are also copied into the staging ring",
        ..subject("produce", "Batches of 100 at full speed")
    },
    GoalBenchmarkDefinition {
        command: "produce",
        options: &["--batch", "900", "--in-flight", "8"],
        ..subject("large", "Batches of 1 MiB at full speed")
    },
    subject("singles", "Single durable messages on many connections"),
    subject("sending", "Ways to send with the client crate"),
    subject("noise", "Beside a noisy client"),
    subject("tail", "A consumer of messages in memory"),
    GoalBenchmarkDefinition {
        options: &["--rounds=7"],
        miss_reason: "a thousand connections are faster than with the bare server, but one \
                      connection is faster still",
        ..subject("connections", "A thousand connections")
    },
    subject("small", "Messages of 64 bytes"),
    subject("cpu", "CPU of the broker for each message"),
    subject("load", "Tail latency at 70 % of full speed"),
    subject("idle", "A broker without work"),
    GoalBenchmarkDefinition {
        miss_reason: "a lone ASYNC message waits for wake-ups, while the CPUs are mostly halted",
        ..subject("runtimes", "The portable runtime")
    },
    subject("replicas", "Two replicas of each message"),
    subject("moves", "Moving a queue"),
    subject("backup", "Continuous backup"),
    GoalBenchmarkDefinition {
        options: &["--rounds=5"],
        miss_reason: "a broker polls while it waits for the disk, and durable writes were slower \
                      for that broker; the one with both access control and TLS is within the limit",
        ..subject("access", "Access control and TLS")
    },
    GoalBenchmarkDefinition {
        options: &["--rounds=5"],
        miss_reason: "each message passes the gateway, which decodes it and encodes it again",
        ..subject("rocketmq", "RocketMQ's Java client")
    },
    subject("http", "Sending by HTTP"),
    subject("mirror", "Copying from RocketMQ"),
    GoalBenchmarkDefinition {
        miss_reason: "queries take most of a core at this rate, and each of a million registrations \
                      is kept for its broker and for its topic",
        ..subject("routes", "A name server of 100 000 topics")
    },
    subject("devices", "Devices with MQTT at one gateway"),
    subject("fleet", "MQTT reconnects and retained publishes"),
];

impl GoalBenchmarkDefinition {
    /// The arguments of the benchmark that measure this subject.
    pub fn arguments(&self) -> Vec<&'static str> {
        [&[self.command][..], self.options].concat()
    }

    /// The rows of the scoreboard that a run of this subject measures.
    pub fn scoreboard_entries(&self) -> Vec<&'static ScoreboardEntry> {
        ENTRIES.iter().filter(|entry| entry.benchmark_args == self.arguments()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_scoreboard_without_peers_belongs_to_one_subject() {
        let rows = SUBJECTS.iter().flat_map(GoalBenchmarkDefinition::scoreboard_entries);
        let mut numbers = Vec::from_iter(rows.map(|entry| entry.number));
        numbers.sort_unstable();
        let expected = ENTRIES.iter().filter(|entry| !entry.compares_with_other_brokers());
        assert_eq!(numbers, Vec::from_iter(expected.map(|entry| entry.number)));
    }
}
