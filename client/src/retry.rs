//! Repeating requests that failed for a temporary reason.

use crate::error::{Error, ErrorKind, Result};
use std::time::{Duration, Instant};

/// First and longest pause before a request is repeated, if the server names none.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// Returns the pause after this many failed attempts, if the server named none.
pub(crate) fn pause_after(tries: u32) -> Duration {
    (PAUSE.0 * 2u32.saturating_pow(tries.saturating_sub(1).min(8))).min(PAUSE.1)
}

/// Repeats a request until a deadline, while the server cannot be reached or refuses it for a
/// temporary reason. Neither attempt had an effect, so a retry is always safe.
#[derive(Debug)]
pub(crate) struct Patience {
    limit: Duration,
    deadline: Instant,
    tries: u32,
}

impl Patience {
    pub(crate) fn new(limit: Duration) -> Patience {
        Patience { limit, deadline: Instant::now() + limit, tries: 0 }
    }

    /// Time that is left of the limit.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The error for a server that was not reached within the limit.
    pub(crate) fn over(&self, operation: &'static str, target: &str) -> Error {
        let text = format!("no response within {:?}", self.limit);
        Error::new(ErrorKind::Unreachable, operation, text).on(target)
    }

    /// Waits before the next attempt. Returns the error if a retry cannot help, or the limit would
    /// be over.
    pub(crate) async fn after(&mut self, error: Error) -> Result<()> {
        self.tries += 1;
        let pause = error.retry_after().unwrap_or_else(|| pause_after(self.tries));
        let is_passing = match error.kind() {
            ErrorKind::Busy => error.status().is_some(),
            ErrorKind::Unreachable => true,
            _ => false,
        };
        if !is_passing || pause >= self.left() {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::error::Status;

    #[tokio::test]
    async fn only_temporary_refusals_are_repeated_and_only_within_the_limit() {
        let mut patience = Patience::new(Duration::from_secs(60));
        let refused = |status| Error::of_status("ask", status);
        assert!(patience.after(refused(Status::NotReady)).await.is_ok());
        assert!(patience.after(refused(Status::DiskFull)).await.is_ok());
        let unreachable = Error::new(ErrorKind::Unreachable, "ask", "it restarts");
        assert!(patience.after(unreachable).await.is_ok());
        assert!(patience.after(refused(Status::BadName)).await.is_err());
        assert!(patience.after(Error::new(ErrorKind::Unknown, "ask", "broke")).await.is_err());
        let mut patience = Patience::new(Duration::from_millis(1));
        assert!(patience.after(refused(Status::NotReady)).await.is_err(), "no time is left");
    }
}
