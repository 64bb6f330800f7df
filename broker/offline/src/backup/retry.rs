//! What an object store's errors mean: which are retried and for how long, and what to advise.
//!
//! Invariant: a request is given up only after a time without progress, never after a number of
//! attempts. The library retries nothing.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use object_store::Error;
use object_store::client::HttpError;

use crate::error::{OfflineError, OfflineErrorKind};
use crate::report::{Reporter, age};

/// The default of `--retry-for`.
const RETRY_TIME: Duration = Duration::from_secs(15 * 60);
/// A store that has never responded probably has another address.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(2);
/// A continuous backup repeats a failed round anyway, and counts it in its metrics.
const ROUND_RETRY_TIME_MAX: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// For how long a request may fail without progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryLimits {
    before_first_response: Duration,
    afterwards: Duration,
}

impl RetryLimits {
    /// A restore also waits for a store that is offline when it starts.
    pub(super) fn for_restore(flag: Option<Duration>) -> RetryLimits {
        RetryLimits::for_command(flag.or(Some(RETRY_TIME)))
    }

    pub(super) fn for_rounds(flag: Option<Duration>, every: Duration) -> RetryLimits {
        RetryLimits::for_command(flag.or(Some(every.min(ROUND_RETRY_TIME_MAX))))
    }

    pub(super) fn for_command(flag: Option<Duration>) -> RetryLimits {
        RetryLimits {
            before_first_response: flag.unwrap_or(FIRST_CONTACT_TIME),
            afterwards: flag.unwrap_or(RETRY_TIME),
        }
    }
}

/// What the requests to one store share.
pub(super) struct StoreRetries {
    url: String,
    limits: RetryLimits,
    reporter: Reporter,
    has_responded: AtomicBool,
    warned_at: Mutex<Option<Instant>>,
}

/// The attempts of one request.
pub(super) struct RequestBackoff<'a> {
    retries: &'a StoreRetries,
    progressed_at: Instant,
    delay: Duration,
}

impl StoreRetries {
    pub(super) fn new(url: &str, limits: RetryLimits, reporter: Reporter) -> StoreRetries {
        let (has_responded, warned_at) = Default::default();
        StoreRetries { url: url.to_owned(), limits, reporter, has_responded, warned_at }
    }

    pub(super) fn backoff(&self) -> RequestBackoff<'_> {
        RequestBackoff { retries: self, progressed_at: Instant::now(), delay: Duration::ZERO }
    }

    /// Repeats a request that makes no progress short of its success.
    pub(super) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, OfflineError> {
        let mut backoff = self.backoff();
        loop {
            match request().await {
                Ok(response) => {
                    backoff.record_progress();
                    return Ok(response);
                }
                Err(error) => backoff.wait_or_give_up(error).await?,
            }
        }
    }

    fn warn_unless_recent(&self, message: &str, left: Duration) {
        let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            self.reporter.warn(&format!("{message}; retrying for up to {}", age(left)));
        }
    }
}

impl RequestBackoff<'_> {
    pub(super) fn record_progress(&mut self) {
        self.retries.has_responded.store(true, Relaxed);
        (self.progressed_at, self.delay) = (Instant::now(), Duration::ZERO);
    }

    /// Returns when the request should be repeated.
    pub(super) async fn wait_or_give_up(&mut self, error: Error) -> Result<(), OfflineError> {
        let StoreRetries { url, limits, has_responded, .. } = self.retries;
        let mut failure = store_error(url, &error);
        if !is_transient(&error) {
            return Err(failure);
        }
        let limit = match has_responded.load(Relaxed) {
            true => limits.afterwards,
            false => limits.before_first_response,
        };
        let left = limit.saturating_sub(self.progressed_at.elapsed());
        if left.is_zero() {
            failure.message += &format!("; no progress for {} (--retry-for)", age(limit));
            return Err(failure);
        }
        if !self.delay.is_zero() {
            self.retries.warn_unless_recent(&failure.message, left);
        }
        tokio::time::sleep(self.delay.min(left)).await;
        self.delay = (2 * self.delay).clamp(BACKOFF_MIN, BACKOFF_MAX);
        Ok(())
    }
}

/// An error as text. The library has the status and the body of a response nowhere else.
struct ErrorText(String);

impl ErrorText {
    fn new(error: &Error) -> ErrorText {
        let text = error.to_string();
        // Only the innermost error tells a refused connection from a bad certificate.
        let cause = anyhow::Chain::new(error).next_back().map(ToString::to_string);
        match cause.filter(|cause| !text.contains(cause)) {
            Some(cause) => ErrorText(format!("{text}: {cause}")),
            None => ErrorText(text),
        }
    }

    fn status(&self) -> Option<u16> {
        self.0.split_once("status code: ")?.1.get(..3)?.parse().ok()
    }

    fn s3_code(&self) -> Option<&str> {
        Some(self.0.split_once("<Code>")?.1.split_once("</Code>")?.0)
    }

    fn is_transient_response(&self) -> bool {
        matches!(self.status(), Some(408 | 429 | 500 | 502..=504 | 520..))
            || matches!(
                self.s3_code(),
                Some("RequestTimeout" | "IncompleteBody" | "OperationAborted" | "SlowDown")
            )
    }

    fn advice(&self) -> &'static str {
        let names = |word: &str| self.0.to_ascii_lowercase().contains(word);
        match (self.s3_code(), self.status()) {
            (Some("InvalidObjectState"), _) => {
                "the object is archived: retrieve the prefix from the archive, and exclude it from \
                 the bucket's lifecycle rules"
            }
            (Some("RequestTimeTooSkewed"), _) => "set this host's clock",
            (Some("ExpiredToken" | "TokenRefreshRequired"), _) => {
                "renew the keys and AWS_SESSION_TOKEN, or use --instance-credentials"
            }
            (Some("SecondLevelDomainForbidden" | "PathStyleDomainForbidden"), _) => {
                "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true and AWS_ENDPOINT_URL=https://BUCKET.HOST"
            }
            (_, Some(400)) if names("x-amz-checksum") || names("content-md5") => {
                "the store requires a checksum, as with Object Lock: set \
                 AWS_CHECKSUM_ALGORITHM=sha256"
            }
            (_, Some(401 | 403)) => {
                "check the keys, and that they may list, get, put and delete objects"
            }
            _ if self.is_transient_response() => {
                "repeat the command when the store works again, or raise --retry-for"
            }
            _ => "check that the bucket or directory exists and has space, and AWS_REGION",
        }
    }
}

fn is_unreachable(error: &Error) -> bool {
    anyhow::Chain::new(error).any(|cause| cause.is::<HttpError>() || cause.is::<reqwest::Error>())
}

pub(super) fn is_transient(error: &Error) -> bool {
    let text = ErrorText::new(error);
    text.is_transient_response()
        || is_unreachable(error) && !text.0.contains("invalid peer certificate")
}

pub(super) fn store_error(url: &str, error: &Error) -> OfflineError {
    let text = ErrorText::new(error);
    let (kind, advice) = match text.status() {
        Some(401 | 403) => (OfflineErrorKind::Denied, text.advice()),
        None if is_unreachable(error) => (
            OfflineErrorKind::Unreachable,
            "check AWS_ENDPOINT_URL; SSL_CERT_FILE names a private CA, and AWS_TIMEOUT=10m gives a \
             slow upload more time",
        ),
        _ => (OfflineErrorKind::Failed, text.advice()),
    };
    OfflineError { kind, message: format!("{url}: {}", text.0), advice: advice.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_outlasts_ten_minutes_of_outage_and_counts_from_its_last_progress() {
        let unavailable = || Error::Generic { store: "S3", source: "status code: 503".into() };
        let retries = StoreRetries::new("s3://b", RetryLimits::for_restore(None), Reporter::SILENT);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let mut backoff = retries.backoff();
        let mut fail_after = |outage: Duration, has_progressed: bool| {
            backoff.progressed_at = Instant::now() - outage;
            if has_progressed {
                backoff.record_progress();
            }
            runtime.block_on(backoff.wait_or_give_up(unavailable()))
        };
        fail_after(Duration::from_secs(11 * 60), false).unwrap();
        fail_after(RETRY_TIME, true).unwrap();
        let failure = fail_after(RETRY_TIME, false).unwrap_err();
        assert!(failure.message.contains("--retry-for"), "{failure:?}");
    }
}
