//! Queries whose failure is kept as a result: what a server does not report is unknown, never
//! empty.

use ringmq::ErrorKind;
use std::time::Duration;

/// Why a query to a server failed.
#[derive(Debug, Clone)]
pub struct QueryFailure {
    /// The kind of the error.
    pub kind: ErrorKind,
    /// The error with its causes, in one line.
    pub reason: String,
}

/// A server's response, or why there is none.
pub type QueryResult<T> = Result<T, QueryFailure>;

impl From<ringmq::Error> for QueryFailure {
    fn from(error: ringmq::Error) -> QueryFailure {
        QueryFailure { kind: error.kind(), reason: format!("{error:?}") }
    }
}

/// Waits at most `timeout`. Without one, only the client's timeout for each request applies.
pub(super) async fn with_timeout<T>(
    timeout: Option<Duration>,
    query: impl Future<Output = ringmq::Result<T>>,
) -> QueryResult<T> {
    let Some(timeout) = timeout else { return Ok(query.await?) };
    match tokio::time::timeout(timeout, query).await {
        Ok(response) => Ok(response?),
        Err(_) => {
            let reason = format!("no response within {timeout:?}");
            Err(QueryFailure { kind: ErrorKind::Timeout, reason })
        }
    }
}
