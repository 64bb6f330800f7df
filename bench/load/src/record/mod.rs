//! Latencies and rates of a run.
//!
//! Invariants:
//! - one histogram for a whole run, merged from samples, never from percentiles;
//! - a message in a batch counts as much as a single one;
//! - messages that were due during the warm-up are excluded from the results.

mod latencies;
mod sparse_histogram;

use serde::{Deserialize, Serialize};

pub use latencies::{LatencyHistogram, LatencySummary, PERCENTILES};
pub use sparse_histogram::{SparseHistogram, percentile_ns};

/// Statistics of one second of a run. Seconds of the warm-up are included.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct SecondStats {
    pub second: u64,
    pub messages: u64,
    pub bytes: u64,
    pub failed: u64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub max_us: f64,
}

/// The measured samples of one second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IntervalHistogram {
    /// The second on the run's clock.
    pub second: u64,
    /// Response times, without messages of the warm-up.
    pub response: SparseHistogram,
}

/// One finished request.
#[derive(Debug, Clone, Copy)]
pub struct RequestSample {
    /// When the request was scheduled to start.
    pub due_ns: u64,
    /// When the request was sent.
    pub sent_ns: u64,
    /// When the request completed.
    pub done_ns: u64,
    /// Messages in the request.
    pub messages: u64,
    /// Bytes of their bodies.
    pub bytes: u64,
}

/// Collects the latencies and throughput of a run's sends, or of its deliveries.
#[derive(Debug)]
pub struct SampleRecorder {
    warm_until_ns: u64,
    /// Response times: measured from when a request was due.
    pub response_times: LatencyHistogram,
    /// Service times: measured from when a request was sent.
    pub service_times: LatencyHistogram,
    seconds: Vec<SecondStats>,
    intervals: Vec<IntervalHistogram>,
    current: LatencyHistogram,
    current_warm_up: LatencyHistogram,
    current_second: u64,
    current_bytes: u64,
    current_failed: u64,
    messages: u64,
    bytes: u64,
    last_done_ns: u64,
}

impl SampleRecorder {
    /// Creates a recorder whose warm-up ends at `warm_until_ns`.
    pub fn new(warm_until_ns: u64) -> SampleRecorder {
        SampleRecorder {
            warm_until_ns,
            response_times: LatencyHistogram::default(),
            service_times: LatencyHistogram::default(),
            seconds: Vec::new(),
            intervals: Vec::new(),
            current: LatencyHistogram::default(),
            current_warm_up: LatencyHistogram::default(),
            current_second: 0,
            current_bytes: 0,
            current_failed: 0,
            messages: 0,
            bytes: 0,
            last_done_ns: 0,
        }
    }

    /// Sets the end of the warm-up. Only allowed before the first measured sample.
    pub fn set_warm_up_end(&mut self, warm_until_ns: u64) {
        debug_assert_eq!(self.messages, 0, "what was counted stays counted");
        self.warm_until_ns = warm_until_ns;
    }

    /// Records a finished request.
    pub fn record(&mut self, sample: RequestSample) {
        let response_ns = sample.done_ns.saturating_sub(sample.due_ns);
        self.advance_to(sample.done_ns / 1_000_000_000);
        self.current_bytes += sample.bytes;
        if sample.due_ns < self.warm_until_ns {
            self.current_warm_up.add(response_ns, sample.messages);
            return;
        }
        self.current.add(response_ns, sample.messages);
        self.response_times.add(response_ns, sample.messages);
        self.service_times.add(sample.done_ns.saturating_sub(sample.sent_ns), sample.messages);
        self.messages += sample.messages;
        self.bytes += sample.bytes;
        self.last_done_ns = self.last_done_ns.max(sample.done_ns);
    }

    /// Records messages that failed.
    pub fn record_failed(&mut self, at_ns: u64, messages: u64) {
        self.advance_to(at_ns / 1_000_000_000);
        self.current_failed += messages;
    }

    /// Messages counted, without the warm-up.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// Bytes of bodies counted, without the warm-up.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// From the end of the warm-up to the last request's end.
    pub fn measured_ns(&self) -> u64 {
        self.last_done_ns.saturating_sub(self.warm_until_ns)
    }

    /// The series of seconds so far, the last one included.
    pub fn per_second_stats(&mut self) -> &[SecondStats] {
        self.close_second();
        &self.seconds
    }

    /// The measured samples of each second. Merged, they equal [`SampleRecorder::response_times`].
    pub fn per_second_histograms(&mut self) -> &[IntervalHistogram] {
        self.close_second();
        &self.intervals
    }

    /// The last completed second, for a progress display.
    pub fn last_second(&self) -> Option<&SecondStats> {
        self.seconds.last()
    }

    /// Samples of several threads come nearly in order. One of an earlier second counts in the
    /// current one.
    fn advance_to(&mut self, second: u64) {
        if second > self.current_second {
            self.close_second();
            self.current_second = second;
        }
    }

    fn close_second(&mut self) {
        let measured = self.current.count();
        let messages = measured + self.current_warm_up.count();
        if messages + self.current_failed == 0 {
            return;
        }
        if measured > 0 {
            let response = self.current.to_sparse();
            self.intervals.push(IntervalHistogram { second: self.current_second, response });
        }
        if messages > measured {
            self.current.merge(&self.current_warm_up);
            self.current_warm_up.clear();
        }
        let us = |percentile| self.current.percentile_ns(percentile) as f64 / 1_000.0;
        self.seconds.push(SecondStats {
            second: self.current_second,
            messages,
            bytes: self.current_bytes,
            failed: self.current_failed,
            p50_us: us(50.0),
            p99_us: us(99.0),
            max_us: us(100.0),
        });
        self.current.clear();
        (self.current_bytes, self.current_failed) = (0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const S: u64 = 1_000 * MS;

    fn sample(due_ns: u64, sent_ns: u64, done_ns: u64) -> RequestSample {
        RequestSample { due_ns, sent_ns, done_ns, messages: 1, bytes: 10 }
    }

    fn near(measured: f64, expected: f64) -> bool {
        (measured - expected).abs() <= expected * 0.002
    }

    #[test]
    fn response_counts_from_due_and_service_from_sent() {
        let mut recorder = SampleRecorder::new(0);
        recorder.record(sample(MS, 3 * MS, 4 * MS));
        assert!(near(recorder.response_times.summary().max_us, 3_000.0));
        assert!(near(recorder.service_times.summary().max_us, 1_000.0));
    }

    #[test]
    fn the_warm_up_counts_only_in_the_time_series() {
        let mut recorder = SampleRecorder::new(S);
        recorder.record(sample(S - MS, S - MS, S + 500 * MS));
        recorder.record(sample(S, S, S + 501 * MS));
        recorder.record(sample(2 * S, 2 * S, 2 * S + MS));
        assert_eq!((recorder.messages(), recorder.bytes()), (2, 20));
        assert_eq!(recorder.measured_ns(), S + MS);
        let series: Vec<_> =
            recorder.per_second_stats().iter().map(|s| (s.second, s.messages, s.bytes)).collect();
        assert_eq!(series, [(1, 2, 20), (2, 1, 10)]);
        assert_eq!(recorder.response_times.count(), 2);
        let measured: Vec<_> = recorder
            .per_second_histograms()
            .iter()
            .map(|i| (i.second, i.response.count()))
            .collect();
        assert_eq!(measured, [(1, 1), (2, 1)]);
    }

    #[test]
    fn merged_intervals_equal_the_full_histogram() {
        let mut recorder = SampleRecorder::new(S);
        for at in 0..5_000 {
            recorder.record(sample(at * MS, at * MS, at * MS + 1_000 + at * at));
        }
        recorder.record_failed(7 * S, 3);
        let merged: LatencyHistogram =
            recorder.per_second_histograms().iter().map(|i| i.response.clone()).collect();
        assert_eq!(merged.to_sparse(), recorder.response_times.to_sparse());
        let last = recorder.per_second_stats().last().expect("a second with failures only").clone();
        assert_eq!((last.second, last.messages, last.failed), (7, 0, 3));
    }

    #[test]
    fn a_batch_weighs_its_messages() {
        let mut recorder = SampleRecorder::new(0);
        recorder.record(RequestSample { messages: 99, ..sample(0, 0, MS) });
        recorder.record(sample(0, 0, 100 * MS));
        let summary = recorder.response_times.summary();
        assert_eq!(summary.samples, 100);
        assert!(near(summary.p99_us, 1_000.0), "{summary:?}");
        assert!(near(summary.max_us, 100_000.0), "{summary:?}");
    }
}
