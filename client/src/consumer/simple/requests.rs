//! Counts the requests that are in flight at each place, and decides whether another may be sent.
//!
//! Invariants:
//! - a place has no more requests than the consumer has calls of `receive`. Responses can overtake
//!   each other, so this is what keeps a queue in order for calls that follow each other;
//! - a place has no more long polls than there are waiting calls, and at most [`POLLS`].

use super::places::TopicShardKey;
use std::collections::HashMap;
use std::sync::Arc;

/// Most long polls that wait at a shard.
const POLLS: usize = 8;

/// How long a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It is answered at once: a pop that does not wait, or a release of messages.
    Brief,
    /// A long poll.
    Poll,
}

/// What a request says about its place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The response was full: there may be more messages.
    Full,
    /// There are no more messages.
    Drained,
    Failed,
    /// Messages were released.
    Released,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct AtPlace {
    polls: usize,
    brief: usize,
    /// The last response was full.
    has_more: bool,
    /// A brief request is late.
    is_silent: bool,
    /// The last long poll failed.
    has_failed: bool,
}

/// The requests of one consumer.
#[derive(Debug, Default)]
pub(super) struct Requests {
    places: HashMap<TopicShardKey, AtPlace>,
    /// Number of calls of `receive`.
    pub(super) calls: usize,
    /// Number of those that wait for long polls.
    pub(super) waiting: usize,
}

impl Requests {
    fn at(&self, place: &TopicShardKey) -> AtPlace {
        self.places.get(place).copied().unwrap_or_default()
    }

    fn change(&mut self, place: &TopicShardKey, change: impl FnOnce(&mut AtPlace)) {
        let mut at = self.at(place);
        change(&mut at);
        if at == AtPlace::default() {
            self.places.remove(place);
        } else {
            self.places.insert(place.clone(), at);
        }
    }

    fn has_room(&self, at: AtPlace) -> bool {
        at.polls + at.brief < self.calls
    }

    pub(super) fn begin(&mut self, place: &TopicShardKey, kind: Kind) {
        self.change(place, |at| match kind {
            Kind::Brief => at.brief += 1,
            Kind::Poll => at.polls += 1,
        });
    }

    pub(super) fn end(&mut self, place: &TopicShardKey, kind: Kind, outcome: Outcome) {
        self.change(place, |at| {
            match kind {
                Kind::Brief => at.brief -= 1,
                Kind::Poll => at.polls -= 1,
            }
            at.is_silent = false;
            at.has_failed |= kind == Kind::Poll && outcome == Outcome::Failed;
            if outcome != Outcome::Released {
                at.has_more = outcome == Outcome::Full;
            }
        });
    }

    /// Notes that a place is late, so that nobody waits for it again before it has responded.
    pub(super) fn note_silent(&mut self, place: &TopicShardKey) {
        self.change(place, |at| at.is_silent = at.brief > 0);
    }

    /// Allows a long poll at a place where the last one failed.
    pub(super) fn forget_failure(&mut self, place: &TopicShardKey) {
        self.change(place, |at| at.has_failed = false);
    }

    /// Whether a brief request may be sent. A place with a waiting long poll has no messages, unless
    /// its last response was full.
    pub(super) fn may_ask(&self, place: &TopicShardKey) -> bool {
        let at = self.at(place);
        !at.is_silent && self.has_room(at) && (at.polls == 0 || at.has_more)
    }

    /// Whether a brief request has to end before another is sent, and is expected to do so soon.
    pub(super) fn is_busy(&self, place: &TopicShardKey) -> bool {
        let at = self.at(place);
        !at.is_silent && at.brief > 0 && !self.has_room(at)
    }

    /// Whether a brief request would probably bring messages.
    pub(super) fn has_more(&self, place: &TopicShardKey) -> bool {
        self.at(place).has_more && self.may_ask(place)
    }

    pub(super) fn may_poll(&self, place: &TopicShardKey) -> bool {
        let at = self.at(place);
        let is_wanted = at.polls < self.waiting.min(POLLS);
        is_wanted && self.has_room(at) && !at.has_more && !at.has_failed
    }

    pub(super) fn has_polls(&self, place: &TopicShardKey) -> bool {
        self.at(place).polls > 0
    }

    pub(super) fn has_requests(&self, place: &TopicShardKey) -> bool {
        let at = self.at(place);
        at.polls + at.brief > 0
    }

    /// Whether any place is late.
    pub(super) fn has_silent(&self) -> bool {
        self.places.values().any(|at| at.is_silent)
    }

    /// The brokers that owe the response to a brief request.
    pub(super) fn awaited_brokers(&self) -> impl Iterator<Item = Arc<str>> {
        self.places.iter().filter(|(_, at)| at.brief > 0).map(|(place, _)| Arc::clone(&place.0))
    }

    /// Whether any place has a brief request.
    pub(super) fn has_brief(&self) -> bool {
        self.places.values().any(|at| at.brief > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place() -> TopicShardKey {
        ("broker-a".into(), 1, 0, None)
    }

    #[test]
    fn one_call_sends_nothing_beside_a_request_in_flight() {
        for kind in [Kind::Brief, Kind::Poll] {
            let mut requests = Requests { calls: 1, waiting: 1, ..Requests::default() };
            requests.begin(&place(), kind);
            requests.end(&place(), kind, Outcome::Full);
            assert!(requests.has_more(&place()) && !requests.may_poll(&place()));
            requests.begin(&place(), kind);
            assert!(!requests.may_ask(&place()) && !requests.has_more(&place()));
            requests.note_silent(&place());
            assert!(!requests.is_busy(&place()) && !requests.may_poll(&place()));
            requests.end(&place(), kind, Outcome::Drained);
            assert!(requests.may_ask(&place()) && requests.may_poll(&place()));
            assert!(requests.places.is_empty(), "nothing is kept of an idle place");
        }
    }

    #[test]
    fn several_calls_poll_side_by_side_up_to_the_limit() {
        let mut requests = Requests { calls: 20, waiting: 20, ..Requests::default() };
        let mut polls = 0;
        while requests.may_poll(&place()) {
            requests.begin(&place(), Kind::Poll);
            polls += 1;
        }
        assert_eq!(polls, POLLS);
        assert!(!requests.may_ask(&place()));
        requests.end(&place(), Kind::Poll, Outcome::Full);
        assert!(requests.may_ask(&place()));
    }
}
