//! When each broker was last seen, so that silent ones can be dropped.
//!
//! The time is a parameter, in ms since some start, so this needs no clock. The server calls
//! [`SessionLiveness::remove_expired`] no later than [`SessionLiveness::next_expiry_ms`].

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
        let expiry_ms = self.expiry_ms;
        let silent = |seen_ms: u64| now_ms.saturating_sub(seen_ms) >= expiry_ms;
        let mut gone: Vec<_> = self
            .last_seen_ms
            .iter()
            .filter(|(_, seen_ms)| silent(**seen_ms))
            .map(|(s, _)| *s)
            .collect();
        gone.sort_unstable();
        for session in &gone {
            self.last_seen_ms.remove(session);
        }
        gone
    }

    /// Returns when the next session expires, if it stays silent.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.last_seen_ms.values().min().map(|seen_ms| seen_ms + self.expiry_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_silent_sessions_expire() {
        let mut liveness = SessionLiveness::new(10_000);
        assert_eq!(liveness.next_expiry_ms(), None);
        liveness.mark_alive(1, 0);
        liveness.mark_alive(2, 4_000);
        assert_eq!(liveness.next_expiry_ms(), Some(10_000));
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
