//! Repeating requests that failed for a temporary reason.

use crate::error::{Error, ErrorKind, Result};
use ringmq_addresses::Backoff;
use std::time::{Duration, Instant};

/// Before a request is repeated, if the server names no pause.
pub(crate) const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(20), max: Duration::from_millis(500) };
/// An attempt with less time than this can run out although the server is healthy.
const SHORT_ATTEMPT: Duration = Duration::from_secs(1);

/// Repeats a request until a deadline, while the server cannot be reached or refuses it for a
/// temporary reason. Neither attempt had an effect, so a retry is always safe.
#[derive(Debug)]
pub(crate) struct RetryDeadline {
    limit: Duration,
    deadline: Instant,
    tries: u32,
    /// Why the attempt before failed, if the running one is short.
    earlier: Option<Error>,
}

impl RetryDeadline {
    pub(crate) fn new(limit: Duration) -> RetryDeadline {
        RetryDeadline { limit, deadline: crate::deadline::after(limit), tries: 0, earlier: None }
    }

    /// For attempts that end at this deadline by themselves.
    pub(crate) fn until(deadline: Instant) -> RetryDeadline {
        let limit = deadline.saturating_duration_since(Instant::now());
        RetryDeadline { limit, deadline, tries: 0, earlier: None }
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
    /// be over. A short attempt that the deadline ended does not know the reason, so the error is
    /// that of the attempt before.
    pub(crate) async fn after(&mut self, error: Error) -> Result<()> {
        if error.kind() == ErrorKind::Unreachable && self.left().is_zero() {
            return Err(self.earlier.take().unwrap_or(error));
        }
        self.tries += 1;
        let pause = error.retry_after().unwrap_or_else(|| BACKOFF.after(self.tries));
        let is_passing = match error.kind() {
            ErrorKind::Busy => error.status().is_some(),
            ErrorKind::Unreachable => true,
            _ => false,
        };
        // A last attempt without time for its response would turn a known error into an unknown outcome.
        let reserve = (self.limit / 10).min(BACKOFF.max);
        if !is_passing || pause >= self.left().saturating_sub(reserve) {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        // A pause can last longer than asked. A request without time would have an unknown outcome.
        let left = self.left();
        if left.is_zero() {
            return Err(error);
        }
        self.earlier = (left < SHORT_ATTEMPT).then_some(error);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::error::Status;

    #[tokio::test]
    async fn only_temporary_refusals_are_repeated_and_only_within_the_limit() {
        let mut retry = RetryDeadline::new(Duration::from_secs(60));
        let refused = |status| Error::of_status("ask", status);
        assert!(retry.after(refused(Status::NotReady)).await.is_ok());
        assert!(retry.after(refused(Status::DiskFull)).await.is_ok());
        let unreachable = Error::new(ErrorKind::Unreachable, "ask", "it restarts");
        assert!(retry.after(unreachable).await.is_ok());
        assert!(retry.after(refused(Status::BadName)).await.is_err());
        assert!(retry.after(Error::new(ErrorKind::Unknown, "ask", "broke")).await.is_err());
        let mut retry = RetryDeadline::new(Duration::from_millis(1));
        assert!(retry.after(refused(Status::NotReady)).await.is_err(), "no time is left");
    }

    #[tokio::test]
    async fn no_attempt_begins_without_time_for_its_response() {
        let mut retry = RetryDeadline::new(Duration::from_secs(60));
        retry.deadline = Instant::now() + BACKOFF.max;
        assert!(retry.after(offline()).await.is_err());
    }

    fn offline() -> Error {
        Error::new(ErrorKind::Unreachable, "send", "broker-b is offline")
    }

    /// A first attempt, and a second one that lasts until the deadline.
    async fn cut_short(limit: Duration) -> Result<()> {
        let mut retry = RetryDeadline::new(limit);
        retry.after(offline()).await?;
        retry.deadline = Instant::now();
        retry.after(retry.over("send", "name server")).await
    }

    #[tokio::test]
    async fn an_attempt_that_the_deadline_cut_short_does_not_hide_the_reason() {
        let error = cut_short(SHORT_ATTEMPT).await.unwrap_err();
        assert!(error.to_string().contains("broker-b"), "{error}");
        let error = cut_short(Duration::from_secs(600)).await.unwrap_err();
        assert!(error.to_string().contains("no response"), "the attempt had enough time: {error}");

        let mut retry =
            RetryDeadline { earlier: Some(offline()), ..RetryDeadline::until(Instant::now()) };
        let error = retry.after(Error::new(ErrorKind::Unknown, "send", "broke")).await;
        assert_eq!(error.unwrap_err().kind(), ErrorKind::Unknown, "it may have had an effect");
    }

    #[tokio::test]
    async fn no_attempt_begins_after_a_pause_that_outlasts_the_deadline() {
        let limit = BACKOFF.first * 5;
        let mut retry = RetryDeadline::new(limit);
        let busy_thread = async { std::thread::sleep(limit) };
        let (ended, ()) = tokio::join!(biased; retry.after(offline()), busy_thread);
        assert!(ended.is_err_and(|error| error.to_string().contains("broker-b")));
    }
}
