//! Tells errors that pass by themselves from those that end the mirror.

use ringmq::ErrorKind;
use ringmq_gateway_rocketmq::codec::codes::answer;
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Pause after an error that may pass.
const PAUSE: Duration = Duration::from_secs(1);
/// How often an outage is logged while it lasts.
const REMINDERS: Duration = Duration::from_secs(30);

/// An error that no further attempt changes.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Permanent(pub(super) String);

/// An error response of RocketMQ.
#[derive(Debug, thiserror::Error)]
#[error("RocketMQ at {address} responded with code {code}: {remark}")]
pub(super) struct Rejected {
    pub(super) address: String,
    pub(super) code: i32,
    pub(super) remark: String,
}

/// The code of RocketMQ's response, if that is the error.
pub(super) fn code_of(error: &anyhow::Error) -> Option<i32> {
    error.downcast_ref::<Rejected>().map(|rejected| rejected.code)
}

pub(super) fn is_permanent(error: &anyhow::Error) -> bool {
    let is_final = |error: &ringmq::Error| {
        matches!(error.kind(), ErrorKind::Denied | ErrorKind::Invalid | ErrorKind::Unsupported)
            && !error.is_retryable()
    };
    error.is::<Permanent>()
        || error.downcast_ref().is_some_and(is_final)
        || code_of(error) == Some(answer::REQUEST_CODE_NOT_SUPPORTED)
}

/// When each cause was logged last. Thousands of queues can fail for the same one.
pub(super) type Logged = Rc<RefCell<HashMap<String, Instant>>>;

/// The errors of one task since it last succeeded.
#[derive(Debug)]
pub(super) struct Outage {
    /// After this time, an error ends the mirror.
    limit: Option<Duration>,
    begun: Option<Instant>,
    logged: Logged,
}

impl Outage {
    pub(super) fn new(limit: Option<Duration>, logged: &Logged) -> Outage {
        Outage { limit, begun: None, logged: Rc::clone(logged) }
    }

    pub(super) fn end(&mut self) {
        self.begun = None;
    }

    /// Pauses before the next attempt, or returns the error if there is to be none.
    pub(super) async fn after(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if is_permanent(&error) {
            return Err(error);
        }
        let begun = self.begun.get_or_insert_with(Instant::now);
        if let Some(limit) = self.limit.filter(|limit| begun.elapsed() >= *limit) {
            let text = format!("still failing after {} s (--max-outage)", limit.as_secs());
            return Err(error.context(text));
        }
        self.logged.borrow_mut().retain(|_, at| at.elapsed() < REMINDERS);
        self.logged.borrow_mut().entry(error.root_cause().to_string()).or_insert_with(|| {
            tracing::warn!("{error:#}; trying again");
            Instant::now()
        });
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }

    /// Makes attempts until one succeeds.
    pub(super) async fn outlast<T>(
        &mut self,
        mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        loop {
            match attempt().await {
                Ok(done) => {
                    self.end();
                    return Ok(done);
                }
                Err(error) => self.after(error).await?,
            }
        }
    }
}

/// Keeps one of the errors of steps that do not depend on each other: a permanent one if there is any.
#[derive(Debug, Default)]
pub(super) struct Errors(Option<anyhow::Error>);

impl Errors {
    pub(super) fn note<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        let error = match result {
            Ok(done) => return Some(done),
            Err(error) => error,
        };
        if self.0.is_none() || is_permanent(&error) {
            self.0 = Some(error);
        }
        None
    }

    pub(super) fn result(self) -> anyhow::Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}
