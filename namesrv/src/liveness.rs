//! When each broker was last seen, so that silent ones can be dropped.
//!
//! The time is a parameter, in ms since some start, so this needs no clock.

use crate::route::SessionId;
use std::collections::HashMap;

/// Tracks the last activity of each broker session, and expires silent ones.
#[derive(Debug)]
pub struct SessionLiveness {
    expiry_ms: u64,
    last_seen_ms: HashMap<SessionId, u64>,
}

impl SessionLiveness {
    /// Sessions expire after `expiry_ms` without a heartbeat.
    pub fn new(expiry_ms: u64) -> SessionLiveness {
        SessionLiveness { expiry_ms, last_seen_ms: HashMap::new() }
    }

    /// Records that a broker's session has sent a request.
    pub fn mark_alive(&mut self, session: SessionId, now_ms: u64) {
        self.last_seen_ms.insert(session, now_ms);
    }

    /// Stops tracking a session that has ended.
    pub fn remove(&mut self, session: SessionId) {
        self.last_seen_ms.remove(&session);
    }

    /// Returns the time since the session was last seen.
    pub fn idle_ms(&self, session: SessionId, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(*self.last_seen_ms.get(&session)?))
    }

    /// Removes the sessions that were silent for too long, and returns them.
    pub fn remove_expired(&mut self, now_ms: u64) -> Vec<SessionId> {
        let silent = self
            .last_seen_ms
            .extract_if(|_, seen_ms| now_ms.saturating_sub(*seen_ms) >= self.expiry_ms);
        let mut gone = Vec::from_iter(silent.map(|(session, _)| session));
        gone.sort_unstable();
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_silent_sessions_expire() {
        let mut liveness = SessionLiveness::new(10_000);
        liveness.mark_alive(1, 0);
        liveness.mark_alive(2, 4_000);
        assert!(liveness.remove_expired(9_999).is_empty());
        liveness.mark_alive(1, 9_999);
        assert_eq!(liveness.remove_expired(14_000), [2]);
        assert_eq!(liveness.idle_ms(1, 14_000), Some(4_001));
        assert_eq!(liveness.idle_ms(2, 14_000), None);
        liveness.remove(1);
        assert!(liveness.remove_expired(u64::MAX).is_empty());
    }

    #[test]
    fn a_clock_that_stands_still_expires_nobody() {
        let mut liveness = SessionLiveness::new(10);
        liveness.mark_alive(1, 100);
        assert!(liveness.remove_expired(50).is_empty());
        assert_eq!(liveness.idle_ms(1, 50), Some(0));
    }
}
