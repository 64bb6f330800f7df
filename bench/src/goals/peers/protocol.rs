//! Requests to a load generator, and its responses: one line each.
//!
//! `bench/peers` implements this in Java, Go and Rust, and the benchmark for the client crate.

use anyhow::{Context as _, bail};

/// The length of every body.
pub const BODY_BYTES: usize = 1024;
/// Max single messages in flight.
pub const CALLERS: u64 = 64;

/// What to do with a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GeneratorRequest {
    /// Creates the topic.
    Create,
    /// Deletes the topic. Used only for Kafka.
    Delete,
    /// Creates the consumer group that will read the topic. Used only for RingMQ.
    Subscribe,
    /// Lets the topic's consumers read before the flush. Used only for RingMQ.
    ReadUnflushed,
    /// Queries the broker for the number of messages in the topic.
    CountStored,
    /// Sends in a closed loop until either limit. Latencies are those of a single caller only.
    Send {
        /// Batches in flight.
        callers: u64,
        /// Messages of a batch.
        batch: u64,
        /// Max duration.
        millis: u64,
        /// Max number of messages.
        messages_max: u64,
    },
    /// Reads this many messages and compares their bodies. Time counts from the first message.
    Read(u64),
    /// Waits until a consumer has received [`CALLERS`] messages, and then sends at a fixed rate.
    /// Latency counts from when a message was due until the consumer has it.
    EndToEnd {
        /// Messages a second.
        rate: u64,
        /// Messages that are measured.
        messages: u64,
    },
}

impl GeneratorRequest {
    /// The line for a generator.
    pub fn to_line(self, topic: &str) -> String {
        match self {
            GeneratorRequest::Create => format!("create {topic}"),
            GeneratorRequest::Delete => format!("delete {topic}"),
            GeneratorRequest::Subscribe => format!("subscribe {topic}"),
            GeneratorRequest::ReadUnflushed => format!("unflushed {topic}"),
            GeneratorRequest::CountStored => format!("stored {topic}"),
            GeneratorRequest::Send { callers, batch, millis, messages_max } => {
                format!("send {topic} {callers} {batch} {millis} {messages_max}")
            }
            GeneratorRequest::Read(messages) => format!("read {topic} {messages}"),
            GeneratorRequest::EndToEnd { rate, messages } => {
                format!("e2e {topic} {rate} {messages}")
            }
        }
    }

    /// The topic and the request of a [`GeneratorRequest::to_line`].
    pub fn parse(line: &str) -> Option<(&str, GeneratorRequest)> {
        let mut words = line.split_whitespace();
        let verb = words.next()?;
        let topic = words.next()?;
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let request = match (verb, &numbers[..]) {
            ("create", []) => GeneratorRequest::Create,
            ("delete", []) => GeneratorRequest::Delete,
            ("subscribe", []) => GeneratorRequest::Subscribe,
            ("unflushed", []) => GeneratorRequest::ReadUnflushed,
            ("stored", []) => GeneratorRequest::CountStored,
            ("send", &[callers, batch, millis, messages_max]) => {
                GeneratorRequest::Send { callers, batch, millis, messages_max }
            }
            ("read", &[messages]) => GeneratorRequest::Read(messages),
            ("e2e", &[rate, messages]) => GeneratorRequest::EndToEnd { rate, messages },
            _ => return None,
        };
        Some((topic, request))
    }
}

/// What a generator measured. What does not apply is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GeneratorResponse {
    /// Messages that were acknowledged, stored or received.
    pub messages: u64,
    /// How long the request took.
    pub elapsed_ns: u64,
    /// All samples, so that percentiles can be pooled over turns.
    pub latencies_ns: Vec<u64>,
}

impl GeneratorResponse {
    /// The latencies may be in any order.
    pub fn new(messages: u64, elapsed_ns: u64, latencies_ns: Vec<u64>) -> GeneratorResponse {
        GeneratorResponse { messages, elapsed_ns, latencies_ns }
    }

    /// The line of a generator: `RESULT MESSAGES ELAPSED LATENCY...`.
    pub fn to_line(&self) -> String {
        let numbers = [&self.messages, &self.elapsed_ns].into_iter().chain(&self.latencies_ns);
        format!("RESULT {}", Vec::from_iter(numbers.map(u64::to_string)).join(" "))
    }

    /// Parses a [`GeneratorResponse::to_line`]. `None` for other lines, which clients log.
    pub fn parse(line: &str) -> anyhow::Result<Option<GeneratorResponse>> {
        let Some(words) = line.strip_prefix("RESULT ") else { return Ok(None) };
        let numbers: Result<Vec<u64>, _> = words.split_whitespace().map(str::parse).collect();
        let numbers = numbers.with_context(|| format!("parsing {line:.100}"))?;
        let [messages, elapsed_ns, ref latencies_ns @ ..] = numbers[..] else {
            bail!("expected at least two numbers in {line:?}");
        };
        Ok(Some(GeneratorResponse::new(messages, elapsed_ns, latencies_ns.to_vec())))
    }

    /// Adds another turn of the same workload.
    pub fn pool(&mut self, turn: GeneratorResponse) {
        self.messages += turn.messages;
        self.elapsed_ns += turn.elapsed_ns;
        self.latencies_ns.extend(turn.latencies_ns);
    }

    /// A percentile of the latencies by nearest rank, given in thousandths; 0 without any.
    pub fn percentile_ns(&self, permille: usize) -> u64 {
        let rank = (self.latencies_ns.len() * permille).div_ceil(1000);
        let mut latencies = self.latencies_ns.clone();
        rank.checked_sub(1).map_or(0, |index| *latencies.select_nth_unstable(index).1)
    }

    /// Messages a second.
    pub fn rate(&self) -> f64 {
        self.messages as f64 * 1e9 / self.elapsed_ns as f64
    }
}

/// The body that all generators send: the high bytes of a linear congruential generator.
pub fn body() -> Vec<u8> {
    let next = |state: &u32| Some(state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    let states = std::iter::successors(Some(1), next).skip(1);
    states.take(BODY_BYTES).map(|state| (state >> 24) as u8).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_parsed_logs_skipped_and_malformed_lines_rejected() {
        let response = GeneratorResponse::parse("RESULT 300 2000000000 1 2 3").unwrap().unwrap();
        assert_eq!((response.rate(), &response.latencies_ns[..]), (150.0, &[1, 2, 3][..]));
        assert_eq!(response.to_line(), "RESULT 300 2000000000 1 2 3");
        assert_eq!(GeneratorResponse::parse("WARN no logger").unwrap(), None);
        for line in ["RESULT 1", "RESULT 1 2 -3 4 5"] {
            assert!(GeneratorResponse::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn requests_are_parsed_as_they_are_written() {
        for line in [
            "create t",
            "delete t",
            "subscribe t",
            "unflushed t",
            "stored t",
            "send t 1 2 3 4",
            "read t 1",
            "e2e t 1 2",
        ] {
            let (topic, request) = GeneratorRequest::parse(line).unwrap();
            assert_eq!(request.to_line(topic), line);
            assert_eq!(GeneratorRequest::parse(&format!("{line} 9")), None);
        }
        assert_eq!(["", "create", "read t x", "drop t"].map(GeneratorRequest::parse), [None; 4]);
    }

    #[test]
    fn percentiles_are_by_nearest_rank() {
        let percentiles = |latencies| {
            let response = GeneratorResponse::new(0, 0, latencies);
            [500, 990, 999].map(|permille| response.percentile_ns(permille))
        };
        assert_eq!(percentiles((1..=1000).rev().collect()), [500, 990, 999]);
        assert_eq!((percentiles(vec![7]), percentiles(vec![])), ([7; 3], [0; 3]));
    }

    #[test]
    fn one_stall_does_not_decide_the_percentile_of_pooled_turns() {
        let turn =
            |last| GeneratorResponse::new(500, 1_000_000_000, [vec![1; 499], vec![last]].concat());
        let mut pooled = turn(9_000);
        assert_eq!(pooled.percentile_ns(999), 9_000);
        (0..3).for_each(|_| pooled.pool(turn(2)));
        assert_eq!((pooled.percentile_ns(999), pooled.rate()), (2, 500.0));
    }
}
