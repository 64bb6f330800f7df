//! Tells transient errors from permanent ones, which end the mirror.

use ringmq::ErrorKind;
use ringmq_gateway_rocketmq::codec::codes::response;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Backoff after a transient error.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// How often an outage is logged while it lasts.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// An error that retries cannot fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct PermanentError(pub(super) String);

/// An error response of RocketMQ.
#[derive(Debug, thiserror::Error)]
#[error("RocketMQ at {address} responded with code {code}: {remark}")]
pub(super) struct RemotingError {
    pub(super) address: String,
    pub(super) code: i32,
    pub(super) remark: String,
}

/// The code of RocketMQ's response, if that is the error.
pub(super) fn response_code(error: &anyhow::Error) -> Option<i32> {
    error.downcast_ref::<RemotingError>().map(|rejected| rejected.code)
}

pub(super) fn is_permanent(error: &anyhow::Error) -> bool {
    let is_final = |error: &ringmq::Error| {
        matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::Unsupported)
            && !error.is_retryable()
    };
    error.is::<PermanentError>()
        || error.downcast_ref().is_some_and(is_final)
        || response_code(error) == Some(response::REQUEST_CODE_NOT_SUPPORTED)
}

/// When each cause was logged last. Thousands of queues can fail for the same one.
pub(super) type ErrorLogTimes = Rc<RefCell<HashMap<String, Instant>>>;

/// Tracks how long a task has been failing, and decides whether it retries.
#[derive(Debug)]
pub(super) struct OutageTracker {
    /// After this time, an error ends the mirror.
    max_outage: Option<Duration>,
    failing_since: Option<Instant>,
    error_log_times: ErrorLogTimes,
}

impl OutageTracker {
    pub(super) fn new(max_outage: Option<Duration>, logged: &ErrorLogTimes) -> OutageTracker {
        OutageTracker { max_outage, failing_since: None, error_log_times: Rc::clone(logged) }
    }

    pub(super) fn reset(&mut self) {
        self.failing_since = None;
    }

    /// Pauses before the next attempt, or returns the error if there is to be none.
    pub(super) async fn back_off_or_give_up(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if is_permanent(&error) {
            return Err(error);
        }
        let started_at = self.failing_since.get_or_insert_with(Instant::now);
        if let Some(max_outage) =
            self.max_outage.filter(|max_outage| started_at.elapsed() >= *max_outage)
        {
            let text = format!("still failing after {} s (--max-outage)", max_outage.as_secs());
            return Err(error.context(text));
        }
        self.error_log_times.borrow_mut().retain(|_, at| at.elapsed() < LOG_INTERVAL);
        self.error_log_times.borrow_mut().entry(error.root_cause().to_string()).or_insert_with(
            || {
                tracing::warn!("{error:#}; trying again");
                Instant::now()
            },
        );
        tokio::time::sleep(RETRY_BACKOFF).await;
        Ok(())
    }

    /// Makes attempts until one succeeds.
    pub(super) async fn retry<T>(
        &mut self,
        mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        loop {
            match attempt().await {
                Ok(done) => {
                    self.reset();
                    return Ok(done);
                }
                Err(error) => self.back_off_or_give_up(error).await?,
            }
        }
    }
}

/// Keeps one of the errors of steps that do not depend on each other: a permanent one if there is any.
#[derive(Debug, Default)]
pub(super) struct MostSevereError(Option<anyhow::Error>);

impl MostSevereError {
    pub(super) fn record<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        let error = match result {
            Ok(done) => return Some(done),
            Err(error) => error,
        };
        if self.0.is_none() || is_permanent(&error) {
            self.0 = Some(error);
        }
        None
    }

    pub(super) fn into_result(self) -> anyhow::Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}
