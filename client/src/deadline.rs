//! Deadlines.
//!
//! Invariants:
//! - no timeout overflows a deadline: `Duration::MAX` means no timeout;
//! - a server is not blamed for a stall, a time in which the client's task could not run because
//!   the application blocked the runtime or the process was paused.

use std::pin::Pin;
use std::time::{Duration, Instant};

/// Longer timeouts are capped at this, as Tokio does.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// A timer that fires later than this shows a stall. Shorter delays are ordinary scheduling.
const STALL_MIN: Duration = Duration::from_millis(100);
/// A wait checks this many times for a stall, so that one stall costs at most this share of it.
/// Opening a connection with TLS and authentication takes about half as many steps.
pub(crate) const STALL_CHECKS: u32 = 16;

/// Returns a timeout that can be added to any time.
pub(crate) fn capped(timeout: Duration) -> Duration {
    timeout.min(TIMEOUT_MAX)
}

/// Returns the deadline for a timeout that starts now.
pub(crate) fn after(timeout: Duration) -> Instant {
    Instant::now() + capped(timeout)
}

/// Returns the length of the stall, if a task that was due at `due` had one.
pub(crate) fn runtime_stall_duration(due: Instant, now: Instant) -> Option<Duration> {
    (now > due).then(|| now - due).filter(|delay| *delay > STALL_MIN)
}

/// Waits for a future until the deadline, and postpones the deadline by every stall.
pub(crate) async fn timeout_excluding_stalls<F: Future>(
    deadline: &mut Instant,
    mut future: Pin<&mut F>,
) -> Result<F::Output, tokio::time::error::Elapsed> {
    let mut now = Instant::now();
    let step = deadline.saturating_duration_since(now) / STALL_CHECKS;
    loop {
        let due = (now + step).min(*deadline).max(now);
        let result = tokio::time::timeout_at(due.into(), future.as_mut()).await;
        now = Instant::now();
        *deadline += runtime_stall_duration(due, now).unwrap_or_default();
        if result.is_ok() || now >= *deadline {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[test]
    fn the_longest_timeout_does_not_overflow() {
        assert!(after(Duration::MAX) + capped(Duration::MAX) > Instant::now() + TIMEOUT_MAX);
    }

    #[tokio::test]
    async fn stalls_do_not_count_and_other_time_does() {
        let timeout = STALL_MIN * 2;
        let blocking = async {
            for _ in 0..3 {
                std::thread::sleep(timeout);
                tokio::task::yield_now().await;
            }
        };
        assert!(timeout_excluding_stalls(&mut after(timeout), pin!(blocking)).await.is_ok());
        assert!(
            timeout_excluding_stalls(&mut after(timeout), pin!(std::future::pending::<()>()))
                .await
                .is_err()
        );
    }
}
