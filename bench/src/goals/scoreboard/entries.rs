//! The rows of the scoreboard: their targets, and the runs of the benchmark that measure them.

use crate::goals::GoalBound::{self, AtLeast, AtMost};
use crate::goals::peers::SUBJECT as PEERS;

/// The definition of one row of the scoreboard.
#[derive(Debug)]
pub struct ScoreboardEntry {
    /// The number that selects the row. Rows that are measured together may share one.
    pub number: u8,
    /// The row's name on the page and in the chart.
    pub title: &'static str,
    /// The subject of the benchmark, and its options. Except for `peers`, these are the arguments
    /// of a regression check, so that one run gives the results of both.
    pub benchmark_args: &'static [&'static str],
    /// The row's name in the results of that subject.
    pub result_name: &'static str,
    /// A lower bound is for speed, an upper one for cost.
    pub target: GoalBound,
}

const DURABLE: &[&str] = &[PEERS, "--setups=durable"];
const ASYNC: &[&str] = &[PEERS, "--setups=async"];
const REPLICATED: &[&str] = &[PEERS, "--setups=replicated"];
const CPU: &[&str] = &["cpu"];
const ROCKETMQ: &[&str] = &["rocketmq", "--rounds=5"];
const REPLICAS: &[&str] = &["replicas"];
const CATCH_UP: &[&str] = &["catch-up"];
const THROUGHPUT: &[&str] = &["throughput", "--rounds=5"];
const ACCESS: &[&str] = &["access", "--rounds=5"];
const CONNECTIONS: &[&str] = &["connections", "--rounds=7"];

/// The subject `peers` compares this row with the raw disk.
const BYTES_WRITTEN: &str = "ASYNC, bytes of records written";

const fn entry(
    number: u8,
    run: &'static [&'static str],
    title: &'static str,
    target: GoalBound,
) -> ScoreboardEntry {
    ScoreboardEntry { number, title, benchmark_args: run, result_name: title, target }
}

/// All rows, in the order of the page. The rows of a run are adjacent.
pub static ENTRIES: [ScoreboardEntry; 26] = [
    entry(1, DURABLE, "durable, one in flight, p50", AtLeast(1.8)),
    entry(2, DURABLE, "durable, one in flight, p99.9", AtLeast(1.0)),
    entry(3, DURABLE, "durable, 64 callers", AtLeast(8.0)),
    entry(4, DURABLE, "durable, 8 × batches of 100", AtLeast(2.9)),
    entry(5, DURABLE, "durable, end to end, p50", AtLeast(1.2)),
    entry(6, DURABLE, "durable, end to end, p99", AtLeast(2.0)),
    entry(7, ASYNC, "ASYNC, one in flight, p50", AtLeast(1.3)),
    entry(8, ASYNC, "ASYNC, one in flight, p99.9", AtLeast(1.2)),
    entry(9, ASYNC, "ASYNC, 64 callers", AtLeast(1.6)),
    entry(10, ASYNC, "ASYNC, 8 × batches of 100", AtLeast(1.0)),
    entry(11, ASYNC, "ASYNC, end to end, p50", AtLeast(0.53)),
    entry(11, ASYNC, "ASYNC, end to end before the flush, p50", AtLeast(1.4)),
    entry(12, ASYNC, "ASYNC, end to end, p99", AtLeast(0.28)),
    entry(12, ASYNC, "ASYNC, end to end before the flush, p99", AtLeast(1.0)),
    entry(13, ASYNC, "ASYNC, backlog of an existing group", AtLeast(1.7)),
    entry(13, ASYNC, "ASYNC, backlog of a new group", AtLeast(1.25)),
    entry(14, ASYNC, BYTES_WRITTEN, AtLeast(0.75)),
    ScoreboardEntry {
        result_name: "SYNC, in and out once",
        ..entry(15, CPU, "broker CPU per SYNC message", AtMost(1.2))
    },
    ScoreboardEntry {
        result_name: "CPU, 32 threads",
        ..entry(16, ROCKETMQ, "CPU with RocketMQ's client, 32 threads", AtMost(0.2))
    },
    ScoreboardEntry {
        result_name: "CPU, one message in flight",
        ..entry(17, ROCKETMQ, "CPU with RocketMQ's client, one in flight", AtMost(0.3))
    },
    ScoreboardEntry {
        result_name: "one durable message in flight, p50",
        ..entry(18, REPLICAS, "sync_master, one in flight, p50", AtMost(2.0))
    },
    ScoreboardEntry {
        result_name: "client crate, 1 queue",
        ..entry(19, CATCH_UP, "reading from disk, Rust client", AtLeast(0.9))
    },
    ScoreboardEntry {
        result_name: "pop",
        ..entry(20, THROUGHPUT, "consuming by pop", AtLeast(0.65))
    },
    ScoreboardEntry {
        result_name: "messages read, with TLS",
        ..entry(21, ACCESS, "consuming with TLS", AtLeast(0.6))
    },
    ScoreboardEntry {
        result_name: "p99 at 10000 messages/s, 1000 connections",
        ..entry(22, CONNECTIONS, "p99 of 1 000 connections", AtMost(1.5))
    },
    entry(23, REPLICATED, "three replicas, 64 callers", AtLeast(1.0)),
];

impl ScoreboardEntry {
    /// Whether an argument of `reproduce` selects this row.
    pub fn is_selected_by(&self, name: &str) -> bool {
        name == super::NAME
            || name == PEERS && self.compares_with_other_brokers()
            || name.parse() == Ok(self.number)
    }

    /// Whether the subject `peers` measures this row.
    pub fn compares_with_other_brokers(&self) -> bool {
        self.benchmark_args[0] == PEERS
    }

    /// Whether the row's baseline is another broker. In the chart, the cost of a feature such as
    /// TLS would look like a loss to one.
    pub fn is_charted(&self) -> bool {
        self.benchmark_args == ROCKETMQ
            || self.compares_with_other_brokers() && self.title != BYTES_WRITTEN
    }
}
