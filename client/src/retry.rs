//! Retries requests that failed for a transient reason.

use crate::error::{Error, ErrorKind, Result};
use ringmq_addresses::Backoff;
use std::time::{Duration, Instant};

/// Backoff before a retry, if the server suggests none.
pub(crate) const BACKOFF: Backoff =
    Backoff { first: Duration::from_millis(20), max: Duration::from_millis(500) };
/// An attempt with less time than this can run out although the server is healthy.
const SHORT_ATTEMPT: Duration = Duration::from_secs(1);

/// Retries a request until a deadline, while the server cannot be reached or rejects it for a
/// temporary reason. Neither attempt had an effect, so a retry is always safe.
#[derive(Debug)]
pub(crate) struct RetryDeadline {
    timeout: Duration,
    deadline: Instant,
    tries: u32,
    /// Why the attempt before failed, if the running one is short.
    previous_error: Option<Error>,
}

impl RetryDeadline {
    pub(crate) fn new(timeout: Duration) -> RetryDeadline {
        RetryDeadline {
            timeout,
            deadline: crate::deadline::after(timeout),
            tries: 0,
            previous_error: None,
        }
    }

    /// For attempts that end at this deadline by themselves.
    pub(crate) fn until(deadline: Instant) -> RetryDeadline {
        let timeout = deadline.saturating_duration_since(Instant::now());
        RetryDeadline { timeout, deadline, tries: 0, previous_error: None }
    }

    /// Time left until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// The error for a server that was not reached within the timeout.
    pub(crate) fn timeout_error(&self, operation: &'static str, target: &str) -> Error {
        let text = format!("no response within {:?}", self.timeout);
        Error::new(ErrorKind::Unreachable, operation, text).on(target)
    }

    /// Waits before the next attempt. Returns the error if a retry cannot help, or the deadline
    /// would pass. A short attempt that the deadline ended does not know the reason, so the error
    /// is that of the attempt before.
    pub(crate) async fn back_off(&mut self, error: Error) -> Result<()> {
        if error.kind() == ErrorKind::Unreachable && self.remaining().is_zero() {
            return Err(self.previous_error.take().unwrap_or(error));
        }
        self.tries += 1;
        let backoff = error.retry_after().unwrap_or_else(|| BACKOFF.delay_after(self.tries));
        let is_transient = match error.kind() {
            ErrorKind::Busy => error.status().is_some(),
            ErrorKind::Unreachable => true,
            _ => false,
        };
        // A last attempt without time for its response would turn a known error into an unknown outcome.
        let reserve = (self.timeout / 10).min(BACKOFF.max);
        if !is_transient || backoff >= self.remaining().saturating_sub(reserve) {
            return Err(error);
        }
        tokio::time::sleep(backoff).await;
        // A sleep can last longer than requested. A request without time would have an unknown
        // outcome.
        let left = self.remaining();
        if left.is_zero() {
            return Err(error);
        }
        self.previous_error = (left < SHORT_ATTEMPT).then_some(error);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_schema::error::Status;

    #[tokio::test]
    async fn only_transient_errors_are_retried_and_only_within_the_timeout() {
        let mut retry = RetryDeadline::new(Duration::from_secs(60));
        let rejected = |status| Error::from_status("ask", status);
        assert!(retry.back_off(rejected(Status::NotReady)).await.is_ok());
        assert!(retry.back_off(rejected(Status::DiskFull)).await.is_ok());
        let unreachable = Error::new(ErrorKind::Unreachable, "ask", "it restarts");
        assert!(retry.back_off(unreachable).await.is_ok());
        assert!(retry.back_off(rejected(Status::BadName)).await.is_err());
        assert!(retry.back_off(Error::new(ErrorKind::Unknown, "ask", "broke")).await.is_err());
        let mut retry = RetryDeadline::new(Duration::from_millis(1));
        assert!(retry.back_off(rejected(Status::NotReady)).await.is_err(), "no time is left");
    }

    #[tokio::test]
    async fn no_attempt_begins_without_time_for_its_response() {
        let mut retry = RetryDeadline::new(Duration::from_secs(60));
        retry.deadline = Instant::now() + BACKOFF.max;
        assert!(retry.back_off(offline()).await.is_err());
    }

    fn offline() -> Error {
        Error::new(ErrorKind::Unreachable, "send", "broker-b is offline")
    }

    /// A first attempt, and a second one that lasts until the deadline.
    async fn fail_twice_until_deadline(timeout: Duration) -> Result<()> {
        let mut retry = RetryDeadline::new(timeout);
        retry.back_off(offline()).await?;
        retry.deadline = Instant::now();
        retry.back_off(retry.timeout_error("send", "name server")).await
    }

    #[tokio::test]
    async fn an_attempt_that_the_deadline_cut_short_does_not_hide_the_reason() {
        let error = fail_twice_until_deadline(SHORT_ATTEMPT).await.unwrap_err();
        assert!(error.to_string().contains("broker-b"), "{error}");
        let error = fail_twice_until_deadline(Duration::from_secs(600)).await.unwrap_err();
        assert!(error.to_string().contains("no response"), "the attempt had enough time: {error}");

        let mut retry = RetryDeadline {
            previous_error: Some(offline()),
            ..RetryDeadline::until(Instant::now())
        };
        let error = retry.back_off(Error::new(ErrorKind::Unknown, "send", "broke")).await;
        assert_eq!(error.unwrap_err().kind(), ErrorKind::Unknown, "it may have had an effect");
    }

    #[tokio::test]
    async fn no_attempt_begins_after_a_backoff_that_outlasts_the_deadline() {
        let timeout = BACKOFF.first * 5;
        let mut retry = RetryDeadline::new(timeout);
        let busy_thread = async { std::thread::sleep(timeout) };
        let (ended, ()) = tokio::join!(biased; retry.back_off(offline()), busy_thread);
        assert!(ended.is_err_and(|error| error.to_string().contains("broker-b")));
    }
}
