//! Counts the requests that are in flight at each pop target, and decides whether another may be
//! sent.
//!
//! Invariants:
//! - a target has no more requests than the consumer has calls of `receive`. Responses can overtake
//!   each other, so this is what keeps a queue in order for calls that follow each other;
//! - a target has no more long polls than there are waiting calls, and at most [`LONG_POLLS_MAX`].

use super::targets::PopTargetKey;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of pending long polls at a shard.
const LONG_POLLS_MAX: usize = 8;

/// Whether a request returns at once or waits at the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PopRequestKind {
    /// Gets an immediate response: a pop that does not wait, or a release of messages.
    Immediate,
    LongPoll,
}

/// What a finished request shows about its pop target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PopOutcome {
    /// The response was full: there may be more messages.
    Full,
    /// There are no more messages.
    Drained,
    Failed,
    /// Messages were released.
    Released,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct TargetRequests {
    long_polls: usize,
    immediate_requests: usize,
    /// The last response was full.
    has_more: bool,
    /// The response to an immediate request is overdue.
    is_overdue: bool,
    /// The last long poll failed.
    has_failed: bool,
}

/// The requests that one simple consumer has in flight, by pop target.
#[derive(Debug, Default)]
pub(super) struct InFlightPops {
    targets: HashMap<PopTargetKey, TargetRequests>,
    /// Number of calls of `receive`.
    pub(super) receive_calls: usize,
    /// Number of `receive` calls that wait for long polls.
    pub(super) long_polling_receive_calls: usize,
}

impl InFlightPops {
    fn state_of(&self, target: &PopTargetKey) -> TargetRequests {
        self.targets.get(target).copied().unwrap_or_default()
    }

    fn update(&mut self, target: &PopTargetKey, change: impl FnOnce(&mut TargetRequests)) {
        let mut state = self.state_of(target);
        change(&mut state);
        if state == TargetRequests::default() {
            self.targets.remove(target);
        } else {
            self.targets.insert(target.clone(), state);
        }
    }

    fn has_capacity(&self, state: TargetRequests) -> bool {
        state.long_polls + state.immediate_requests < self.receive_calls
    }

    pub(super) fn begin(&mut self, target: &PopTargetKey, kind: PopRequestKind) {
        self.update(target, |state| match kind {
            PopRequestKind::Immediate => state.immediate_requests += 1,
            PopRequestKind::LongPoll => state.long_polls += 1,
        });
    }

    pub(super) fn end(&mut self, target: &PopTargetKey, kind: PopRequestKind, outcome: PopOutcome) {
        self.update(target, |state| {
            match kind {
                PopRequestKind::Immediate => state.immediate_requests -= 1,
                PopRequestKind::LongPoll => state.long_polls -= 1,
            }
            state.is_overdue = false;
            state.has_failed |= kind == PopRequestKind::LongPoll && outcome == PopOutcome::Failed;
            if outcome != PopOutcome::Released {
                state.has_more = outcome == PopOutcome::Full;
            }
        });
    }

    /// Marks a target as overdue, so that nobody waits for it again before it has responded.
    pub(super) fn mark_overdue(&mut self, target: &PopTargetKey) {
        self.update(target, |state| state.is_overdue = state.immediate_requests > 0);
    }

    /// Allows a long poll at a target where the last one failed.
    pub(super) fn clear_failure(&mut self, target: &PopTargetKey) {
        self.update(target, |state| state.has_failed = false);
    }

    /// Whether an immediate request may be sent. A target with a waiting long poll has no messages,
    /// unless its last response was full.
    pub(super) fn may_short_poll(&self, target: &PopTargetKey) -> bool {
        let state = self.state_of(target);
        !state.is_overdue && self.has_capacity(state) && (state.long_polls == 0 || state.has_more)
    }

    /// Whether an immediate request has to end before another is sent, and is expected to do so
    /// soon.
    pub(super) fn must_await_immediate_request(&self, target: &PopTargetKey) -> bool {
        let state = self.state_of(target);
        !state.is_overdue && state.immediate_requests > 0 && !self.has_capacity(state)
    }

    /// Whether an immediate request would probably bring messages.
    pub(super) fn has_more(&self, target: &PopTargetKey) -> bool {
        self.state_of(target).has_more && self.may_short_poll(target)
    }

    pub(super) fn may_long_poll(&self, target: &PopTargetKey) -> bool {
        let state = self.state_of(target);
        let is_wanted = state.long_polls < self.long_polling_receive_calls.min(LONG_POLLS_MAX);
        is_wanted && self.has_capacity(state) && !state.has_more && !state.has_failed
    }

    pub(super) fn has_long_polls(&self, target: &PopTargetKey) -> bool {
        self.state_of(target).long_polls > 0
    }

    pub(super) fn has_requests(&self, target: &PopTargetKey) -> bool {
        let state = self.state_of(target);
        state.long_polls + state.immediate_requests > 0
    }

    /// Whether the response of any target is overdue.
    pub(super) fn has_overdue(&self) -> bool {
        self.targets.values().any(|state| state.is_overdue)
    }

    /// The brokers that owe the response to an immediate request.
    pub(super) fn brokers_owing_response(&self) -> impl Iterator<Item = Arc<str>> {
        self.targets
            .iter()
            .filter(|(_, state)| state.immediate_requests > 0)
            .map(|(target, _)| Arc::clone(&target.0))
    }

    /// Whether any target has an immediate request in flight.
    pub(super) fn has_immediate(&self) -> bool {
        self.targets.values().any(|state| state.immediate_requests > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> PopTargetKey {
        ("broker-a".into(), 1, 0, None)
    }

    #[test]
    fn a_single_call_sends_nothing_while_a_request_is_in_flight() {
        for kind in [PopRequestKind::Immediate, PopRequestKind::LongPoll] {
            let mut requests = InFlightPops {
                receive_calls: 1,
                long_polling_receive_calls: 1,
                ..InFlightPops::default()
            };
            requests.begin(&target(), kind);
            requests.end(&target(), kind, PopOutcome::Full);
            assert!(requests.has_more(&target()) && !requests.may_long_poll(&target()));
            requests.begin(&target(), kind);
            assert!(!requests.may_short_poll(&target()) && !requests.has_more(&target()));
            requests.mark_overdue(&target());
            assert!(
                !requests.must_await_immediate_request(&target())
                    && !requests.may_long_poll(&target())
            );
            requests.end(&target(), kind, PopOutcome::Drained);
            assert!(requests.may_short_poll(&target()) && requests.may_long_poll(&target()));
            assert!(requests.targets.is_empty(), "nothing is kept of an idle place");
        }
    }

    #[test]
    fn several_calls_poll_concurrently_up_to_the_limit() {
        let mut requests = InFlightPops {
            receive_calls: 20,
            long_polling_receive_calls: 20,
            ..InFlightPops::default()
        };
        let mut polls = 0;
        while requests.may_long_poll(&target()) {
            requests.begin(&target(), PopRequestKind::LongPoll);
            polls += 1;
        }
        assert_eq!(polls, LONG_POLLS_MAX);
        assert!(!requests.may_short_poll(&target()));
        requests.end(&target(), PopRequestKind::LongPoll, PopOutcome::Full);
        assert!(requests.may_short_poll(&target()));
    }
}
