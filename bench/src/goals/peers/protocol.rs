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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GeneratorResponse {
    /// Messages that were acknowledged, stored or received.
    pub messages: u64,
    /// How long the request took.
    pub elapsed_ns: u64,
    /// p50, p99 and p99.9, by nearest rank.
    pub percentiles_ns: [u64; 3],
}

impl GeneratorResponse {
    /// Computes the percentiles from unsorted latencies.
    pub fn new(messages: u64, elapsed_ns: u64, mut latencies_ns: Vec<u64>) -> GeneratorResponse {
        latencies_ns.sort_unstable();
        let percentiles_ns = [500, 990, 999].map(|permille| {
            let rank = (latencies_ns.len() * permille).div_ceil(1000);
            rank.checked_sub(1).map_or(0, |index| latencies_ns[index])
        });
        GeneratorResponse { messages, elapsed_ns, percentiles_ns }
    }

    /// Parses `RESULT MESSAGES ELAPSED P50 P99 P99.9`. `None` for other lines, which clients log.
    pub fn parse(line: &str) -> anyhow::Result<Option<GeneratorResponse>> {
        let Some(words) = line.strip_prefix("RESULT ") else { return Ok(None) };
        let numbers: Result<Vec<u64>, _> = words.split_whitespace().map(str::parse).collect();
        let numbers = numbers.with_context(|| format!("parsing {line:?}"))?;
        let [messages, elapsed_ns, p50, p99, p999] = numbers[..] else {
            bail!("expected five numbers in {line:?}");
        };
        Ok(Some(GeneratorResponse { messages, elapsed_ns, percentiles_ns: [p50, p99, p999] }))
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
        assert_eq!((response.rate(), response.percentiles_ns), (150.0, [1, 2, 3]));
        assert_eq!(GeneratorResponse::parse("WARN no logger").unwrap(), None);
        for line in ["RESULT 1 2 3 4", "RESULT 1 2 3 4 5 6", "RESULT 1 2 -3 4 5"] {
            assert!(GeneratorResponse::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn requests_are_parsed_as_they_are_written() {
        for line in [
            "create t",
            "delete t",
            "subscribe t",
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
        let percentiles = |latencies| GeneratorResponse::new(0, 0, latencies).percentiles_ns;
        assert_eq!(percentiles((1..=1000).rev().collect()), [500, 990, 999]);
        assert_eq!((percentiles(vec![7]), percentiles(vec![])), ([7; 3], [0; 3]));
    }
}
