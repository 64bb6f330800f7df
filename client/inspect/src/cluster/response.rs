//! Requests whose failure is a result: what a server does not say is unknown, never empty.

use ringmq::ErrorKind;
use std::time::Duration;

/// Why something is unknown.
#[derive(Debug, Clone)]
pub struct NoResponse {
    /// The kind of the error.
    pub kind: ErrorKind,
    /// The error with its causes, in one line.
    pub why: String,
}

/// What a server said, or why that is unknown.
pub type Response<T> = Result<T, NoResponse>;

impl From<ringmq::Error> for NoResponse {
    fn from(error: ringmq::Error) -> NoResponse {
        NoResponse { kind: error.kind(), why: format!("{error:?}") }
    }
}

impl NoResponse {
    /// The server responds, but not to this user, or its release does not know the request.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, ErrorKind::Denied | ErrorKind::Unsupported)
    }
}

/// Waits at most `limit`. Without one, only the client's timeout for each request applies.
pub(super) async fn within<T>(
    limit: Option<Duration>,
    asking: impl Future<Output = ringmq::Result<T>>,
) -> Response<T> {
    let Some(limit) = limit else { return Ok(asking.await?) };
    match tokio::time::timeout(limit, asking).await {
        Ok(response) => Ok(response?),
        Err(_) => {
            let why = format!("no response within {limit:?}");
            Err(NoResponse { kind: ErrorKind::Timeout, why })
        }
    }
}
