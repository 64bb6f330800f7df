//! When a name server stands for election as the controller's leader.
//!
//! The Raft library's own timer is off, because its timeout is fixed. Every round begins with a
//! pre-vote, which changes nothing unless a majority misses the leader too.
//!
//! Invariants:
//! - time in which this thread did not run is no silence of the leader;
//! - elections that follow each other closely double the timeout. Rounds that end with their
//!   pre-vote do not, so a long outage does not delay the first election after it.

use super::node::Controller;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How often the timer advances in one `election_timeout`.
const TICKS_PER_TIMEOUT: u32 = 12;
/// The timeout doubles at most this often.
const DOUBLINGS_MAX: u32 = 3;
/// One doubling is undone after this many times `election_timeout` without an election.
const CALM_TIMEOUTS: u32 = 16;
/// An isolated name server waits this many times `election_timeout` more, so that another wins.
const ISOLATED_TIMEOUTS: u32 = 1 << DOUBLINGS_MAX;

/// What a name server knows at one tick of its [`ElectionTimer`].
#[derive(Debug, Clone, Copy, Default)]
struct TimerTick {
    /// Time since the previous tick.
    elapsed: Duration,
    term: u64,
    /// This name server is the leader, or has heard from it since the previous tick.
    has_leader: bool,
    /// It has denied its vote to a candidate with a shorter log since the previous tick.
    has_denied_stale_candidate: bool,
    /// Other name servers or the replicas cannot reach it.
    is_isolated: bool,
    /// The timeout that its disk and its network need.
    timeout_min: Duration,
    /// Chooses the wait between a half and a whole timeout.
    random: u8,
}

/// Decides when a round of an election begins. No I/O; the time is a parameter.
#[derive(Debug, Default)]
struct ElectionTimer {
    election_timeout: Duration,
    silence: Duration,
    /// The others deny their votes for one `election_timeout` after the leader's last heartbeat.
    awaits_lease: bool,
    jitter: u8,
    term: Option<u64>,
    recent_elections: u32,
    /// Time since `recent_elections` last changed.
    calm: Duration,
}

impl ElectionTimer {
    fn new(election_timeout: Duration) -> ElectionTimer {
        ElectionTimer { election_timeout, ..ElectionTimer::default() }
    }

    fn tick_interval(&self) -> Duration {
        self.election_timeout / TICKS_PER_TIMEOUT
    }

    /// Returns whether a round begins.
    fn advance(&mut self, tick: TimerTick) -> bool {
        let elapsed = tick.elapsed.min(2 * self.tick_interval());
        self.silence += elapsed;
        self.calm += elapsed;
        let previous_term = self.term.replace(tick.term);
        if previous_term != Some(tick.term) {
            let elections = self.recent_elections + u32::from(previous_term.is_some());
            self.recent_elections = elections.min(DOUBLINGS_MAX + 1);
            (self.silence, self.calm, self.jitter) = (Duration::ZERO, Duration::ZERO, tick.random);
        } else if self.calm >= self.election_timeout * CALM_TIMEOUTS {
            self.recent_elections = self.recent_elections.saturating_sub(1);
            self.calm = Duration::ZERO;
        }
        // Such a candidate has no pre-vote, and no backoff either. It cannot win, but its term
        // would always be ahead of that of a slower candidate.
        if tick.has_denied_stale_candidate {
            self.recent_elections = 0;
        }
        if tick.has_leader {
            (self.silence, self.awaits_lease) = (Duration::ZERO, true);
        }
        let doublings = self.recent_elections.saturating_sub(1);
        let timeout = tick.timeout_min.max(self.election_timeout * 2_u32.pow(doublings));
        let wait = timeout / 2 + timeout / 2 * u32::from(self.jitter) / u32::from(u8::MAX);
        let extra = u32::from(self.awaits_lease) + ISOLATED_TIMEOUTS * u32::from(tick.is_isolated);
        let is_due = self.silence >= wait + self.election_timeout * extra;
        if is_due {
            (self.silence, self.awaits_lease, self.jitter) = (Duration::ZERO, false, tick.random);
        }
        is_due
    }
}

impl Controller {
    /// Begins a round of an election whenever one is due.
    pub(super) async fn campaign(self: Arc<Controller>) {
        // Raft's metrics have the stored term and members only after a first call.
        let _ = self.raft().is_initialized().await;
        let me = self.node_id();
        let mut timer = ElectionTimer::new(self.election_timeout());
        let (mut ticked_at, mut known_contact) = (Instant::now(), None);
        loop {
            let (term, is_leader, contact) = {
                let metrics = self.raft().metrics();
                let metrics = metrics.borrow_watched();
                let is_leader = metrics.current_leader == Some(me);
                (metrics.current_term, is_leader, metrics.last_leader_contact)
            };
            let is_isolated = self.health().reachability.is_isolated();
            let tick = TimerTick {
                elapsed: ticked_at.elapsed(),
                term,
                has_leader: is_leader || (contact.is_some() && contact != known_contact),
                has_denied_stale_candidate: self
                    .has_denied_stale_candidate
                    .swap(false, Ordering::Relaxed),
                is_isolated,
                timeout_min: self.adapted_election_timeout(),
                random: uuid::Uuid::new_v4().as_bytes()[0],
            };
            (ticked_at, known_contact) = (Instant::now(), contact);
            let is_only_voter = !is_leader && self.voters().into_keys().eq([me]);
            let may_stand = self.health().copy.as_ref().is_none_or(|copy| copy.has_newest_log);
            if (timer.advance(tick) || is_only_voter) && may_stand {
                // An error means that the library has stopped, which the leader's loop reports.
                let _ = self.raft().trigger().elect(true).await;
            }
            sleep(timer.tick_interval()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(600);

    /// A tick on time, which chooses the shortest wait.
    fn tick(term: u64) -> TimerTick {
        TimerTick { elapsed: TIMEOUT / TICKS_PER_TIMEOUT, term, ..TimerTick::default() }
    }

    fn follower(first: TimerTick) -> ElectionTimer {
        let mut timer = ElectionTimer::new(TIMEOUT);
        assert!(!timer.advance(TimerTick { has_leader: true, ..first }));
        timer
    }

    /// Repeats a tick until a round begins, and returns the time that has passed.
    fn wait_ms(timer: &mut ElectionTimer, tick: TimerTick) -> u128 {
        let ticks = (1..10_000_u128).find(|_| timer.advance(tick)).unwrap();
        ticks * tick.elapsed.as_millis()
    }

    fn elect(timer: &mut ElectionTimer, term: u64) {
        assert!(!timer.advance(tick(term)));
    }

    #[test]
    fn a_silent_leader_is_replaced_after_one_and_a_half_to_two_timeouts() {
        assert_eq!(wait_ms(&mut follower(tick(1)), tick(1)), 900);
        let late = TimerTick { random: u8::MAX, ..tick(1) };
        assert_eq!(wait_ms(&mut follower(late), late), 1_200);
    }

    #[test]
    fn a_stall_of_this_name_server_is_no_silence_of_the_leader() {
        let mut timer = follower(tick(1));
        assert!(!timer.advance(TimerTick { elapsed: 100 * TIMEOUT, ..tick(1) }));
        assert_eq!(wait_ms(&mut timer, tick(1)), 800);
    }

    #[test]
    fn a_slow_disk_lengthens_the_wait() {
        let slow = TimerTick { timeout_min: Duration::from_millis(1_600), ..tick(1) };
        let mut timer = follower(slow);
        assert_eq!([wait_ms(&mut timer, slow), wait_ms(&mut timer, slow)], [1_400, 800]);
    }

    #[test]
    fn an_isolated_name_server_stands_last() {
        let isolated = TimerTick { is_isolated: true, ..tick(1) };
        assert_eq!(wait_ms(&mut follower(isolated), isolated), 5_700);
    }

    #[test]
    fn failed_pre_votes_do_not_lengthen_the_timeout() {
        let mut timer = follower(tick(1));
        wait_ms(&mut timer, tick(1));
        assert!((0..100).all(|_| wait_ms(&mut timer, tick(1)) == 300));
    }

    #[test]
    fn repeated_elections_double_the_timeout_until_a_leader_lasts() {
        let mut timer = ElectionTimer::new(TIMEOUT);
        elect(&mut timer, 1);
        for (term, expected_ms) in (2..).zip([300, 600, 1_200, 2_400, 2_400]) {
            elect(&mut timer, term);
            assert_eq!(wait_ms(&mut timer, tick(term)), expected_ms);
        }
        for _ in 0..DOUBLINGS_MAX * CALM_TIMEOUTS * TICKS_PER_TIMEOUT {
            assert!(!timer.advance(TimerTick { has_leader: true, ..tick(6) }));
        }
        assert_eq!(wait_ms(&mut timer, tick(6)), 900);
    }

    #[test]
    fn a_candidate_that_cannot_win_ends_the_backoff() {
        let mut timer = ElectionTimer::new(TIMEOUT);
        (1..6).for_each(|term| elect(&mut timer, term));
        let denial = TimerTick { has_denied_stale_candidate: true, ..tick(5) };
        assert_eq!(wait_ms(&mut timer, denial), 300);
    }
}
