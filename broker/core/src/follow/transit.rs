//! Tells a slave that its master's responses arrive late, as over a slow link.
//!
//! Each response has the master's log end at the time of sending, so one that has waited in transit
//! makes the slave seem to be caught up.

/// Two clocks drift apart by less than one part in this many.
const CLOCK_DRIFT_DIVISOR: u64 = 10;

/// How much longer than the fastest one the last response of a connection took.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TransitDelay {
    /// When the last response was sent by the master's clock, and received by the slave's.
    last_sent_and_received_us: Option<(u64, u64)>,
    delay_us: u64,
}

impl TransitDelay {
    /// Another master has another clock. The delay stays until a response says otherwise.
    pub(super) fn begin_connection(&mut self) {
        self.last_sent_and_received_us = None;
    }

    pub(super) fn record_response(&mut self, sent_us: u64, now_us: u64) {
        let before = self.last_sent_and_received_us.replace((sent_us, now_us));
        self.delay_us = before.map_or(0, |(sent_before_us, received_before_us)| {
            let passed_us = now_us.saturating_sub(received_before_us);
            let delay_us = self.delay_us + passed_us - passed_us / CLOCK_DRIFT_DIVISOR;
            delay_us.saturating_sub(sent_us.saturating_sub(sent_before_us))
        });
    }

    pub(super) fn delay_us(self) -> u64 {
        self.delay_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_in_transit_counts_until_it_is_gone_and_clock_drift_does_not() {
        let mut transit = TransitDelay::default();
        (0..100).for_each(|step| transit.record_response(step * 1_000, 77 + step * 1_050));
        assert_eq!(transit.delay_us(), 0);
        transit.begin_connection();
        (0..=10).for_each(|step| transit.record_response(step * 400, step * 1_000));
        assert_eq!(transit.delay_us(), 5_000);
        transit.record_response(10_000, 10_010);
        assert_eq!(transit.delay_us(), 0);
    }
}
