//! When requests are due.
//!
//! In an open loop request *i* is due at `t0 + i / rate`, however long earlier ones took. Latency
//! counts from then, so it includes the time that a request waited because the system was slow. A
//! closed loop leaves that out.
//!
//! Invariants:
//! - due times never drift, because they are computed from *i* and not added up;
//! - a generator that does not keep its schedule reports that: its results do not describe the
//!   system under test.

/// A request counts as late if it starts later than this after it was due.
pub const LATE_AFTER_NS: u64 = 1_000_000;

/// A generator is saturated if more than one request in this many was late (0.1 %).
const LATE_ONE_IN: u64 = 1_000;

/// Due times at a fixed rate.
#[derive(Debug, Clone, Copy)]
pub struct SendSchedule {
    start_ns: u64,
    messages_per_second: u64,
    messages_per_request: u64,
}

impl SendSchedule {
    /// Requests of `messages_per_request` from `start_ns` on. Both numbers are at least 1.
    pub fn new(start_ns: u64, messages_per_second: u64, messages_per_request: u64) -> SendSchedule {
        SendSchedule {
            start_ns,
            messages_per_second: messages_per_second.max(1),
            messages_per_request: messages_per_request.max(1),
        }
    }

    /// When request `index` is due.
    pub fn due_ns(&self, index: u64) -> u64 {
        let scaled = u128::from(index) * u128::from(self.messages_per_request) * 1_000_000_000;
        let after = scaled / u128::from(self.messages_per_second);
        self.start_ns.saturating_add(u64::try_from(after).unwrap_or(u64::MAX))
    }

    /// The number of requests that are due in the first `duration_ns`: those with `due < start +
    /// duration`.
    pub fn requests_in(&self, duration_ns: u64) -> u64 {
        let scaled = u128::from(duration_ns) * u128::from(self.messages_per_second);
        let per_request = u128::from(self.messages_per_request) * 1_000_000_000;
        u64::try_from(scaled.div_ceil(per_request)).unwrap_or(u64::MAX)
    }
}

/// How well the generator kept the schedule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScheduleAdherence {
    /// Requests that were due. Those that were never started count as late.
    pub due_requests: u64,
    /// Requests that were over [`LATE_AFTER_NS`] late.
    pub late_requests: u64,
    /// Late requests that would have been on time if the client's window had not been full. Then
    /// the system was slow, not the generator.
    pub late_by_backpressure: u64,
    /// The worst delay.
    pub late_ns_max: u64,
}

impl ScheduleAdherence {
    /// Records the start of a request. `held_ns` is how long requests have waited for space in the
    /// client's window since one was last on time.
    pub fn record(&mut self, due_ns: u64, started_ns: u64, held_ns: u64) {
        let delay_ns = started_ns.saturating_sub(due_ns);
        let late = delay_ns > LATE_AFTER_NS;
        self.due_requests += 1;
        self.late_requests += u64::from(late);
        self.late_by_backpressure +=
            u64::from(late && delay_ns.saturating_sub(held_ns) <= LATE_AFTER_NS);
        self.late_ns_max = self.late_ns_max.max(delay_ns);
    }

    /// Records requests that were never started. The first was due at `due_ns`, and they were given
    /// up at `now_ns`.
    pub fn record_missed(&mut self, requests: u64, due_ns: u64, now_ns: u64, held_ns: u64) {
        let held = now_ns.saturating_sub(due_ns).saturating_sub(held_ns) <= LATE_AFTER_NS;
        self.due_requests += requests;
        self.late_requests += requests;
        self.late_by_backpressure += if held { requests } else { 0 };
    }

    /// Adds the counts of another generator.
    pub fn merge(&mut self, other: ScheduleAdherence) {
        self.due_requests += other.due_requests;
        self.late_requests += other.late_requests;
        self.late_by_backpressure += other.late_by_backpressure;
        self.late_ns_max = self.late_ns_max.max(other.late_ns_max);
    }

    /// Whether more than 0.1 % of the requests were late because of the generator. Then the results
    /// do not describe the system under test.
    pub fn is_generator_saturated(&self) -> bool {
        let own = self.late_requests - self.late_by_backpressure;
        own.saturating_mul(LATE_ONE_IN) > self.due_requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_times_do_not_drift() {
        let schedule = SendSchedule::new(1_000, 3, 1);
        assert_eq!(schedule.due_ns(0), 1_000);
        assert_eq!(schedule.due_ns(1), 1_000 + 333_333_333);
        assert_eq!(schedule.due_ns(3), 1_000 + 1_000_000_000);
        assert_eq!(schedule.due_ns(3_000_000_000), 1_000 + 1_000_000_000_000_000_000);
    }

    #[test]
    fn a_batch_spaces_its_requests() {
        let schedule = SendSchedule::new(0, 10_000, 100);
        assert_eq!(schedule.due_ns(1), 10_000_000);
        assert_eq!(schedule.requests_in(1_000_000_000), 100);
    }

    #[test]
    fn requests_in_a_duration_are_those_due_before_its_end() {
        for rate in [1, 3, 7, 1_000, 333_333] {
            let schedule = SendSchedule::new(0, rate, 1);
            let count = schedule.requests_in(2_000_000_000);
            assert!(schedule.due_ns(count - 1) < 2_000_000_000, "rate {rate}");
            assert!(schedule.due_ns(count) >= 2_000_000_000 - 1, "rate {rate}");
        }
        assert_eq!(SendSchedule::new(0, 5, 1).requests_in(0), 0);
    }

    #[test]
    fn more_than_one_in_a_thousand_late_is_saturated() {
        let mut punctuality = ScheduleAdherence::default();
        for _ in 0..999 {
            punctuality.record(0, LATE_AFTER_NS, 0);
        }
        assert_eq!(punctuality.late_requests, 0);
        punctuality.record(0, LATE_AFTER_NS + 1, 0);
        assert!(!punctuality.is_generator_saturated(), "one in a thousand is allowed");
        punctuality.record(0, 5 * LATE_AFTER_NS, 0);
        assert!(punctuality.is_generator_saturated());
        assert_eq!(punctuality.late_ns_max, 5 * LATE_AFTER_NS);
    }

    #[test]
    fn backpressure_makes_requests_late_without_saturation() {
        let mut punctuality = ScheduleAdherence::default();
        punctuality.record(0, 50 * LATE_AFTER_NS, 49 * LATE_AFTER_NS);
        punctuality.record_missed(10, 0, 60 * LATE_AFTER_NS, 60 * LATE_AFTER_NS);
        assert_eq!((punctuality.late_requests, punctuality.late_by_backpressure), (11, 11));
        assert!(!punctuality.is_generator_saturated());
        punctuality.record(0, 50 * LATE_AFTER_NS, 40 * LATE_AFTER_NS);
        assert!(punctuality.is_generator_saturated(), "it was late beyond what it had to wait");
    }

    #[test]
    fn an_early_start_is_not_late() {
        let mut punctuality = ScheduleAdherence::default();
        punctuality.record(10, 5, 0);
        assert_eq!((punctuality.late_requests, punctuality.late_ns_max), (0, 0));
        assert!(!ScheduleAdherence::default().is_generator_saturated());
    }
}
